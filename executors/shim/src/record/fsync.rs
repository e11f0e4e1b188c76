//! Makes new files durable with as few fsync(2) calls as the filesystem allows.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use nix::sys::statfs::{BTRFS_SUPER_MAGIC, EXT4_SUPER_MAGIC, FsType, XFS_SUPER_MAGIC, fstatfs};

use crate::OUTPUT_FILE;

/// Maximum size of a task's output file, in bytes. A task with more output fails.
pub const OUTPUT_MAX: u64 = 64 << 20;
/// File systems on which fsyncing a new file also persists its directory entry. POSIX does not guarantee
/// that.
const SYNCS_DIR_ENTRY: [FsType; 3] = [EXT4_SUPER_MAGIC, XFS_SUPER_MAGIC, BTRFS_SUPER_MAGIC];

/// Fsyncs a newly created file at `path`, so that both its contents and its directory entry are durable. The
/// file must not have been synced before.
///
/// # Errors
/// Returns an error if an fsync fails.
pub fn sync_new(file: &File, path: &Path) -> io::Result<()> {
    file.sync_all()?;
    if persists_new_entries(file) { Ok(()) } else { sync_parent(path) }
}

/// Returns true if, on the file system of `file`, syncing a new file also persists its name and any new directories above it.
pub fn persists_new_entries(file: &File) -> bool {
    fstatfs(file).is_ok_and(|found| SYNCS_DIR_ENTRY.contains(&found.filesystem_type()))
}

/// Opens the task's output file in an attempt directory, or returns `None` if there is none. The task
/// controls that path, so this neither follows a symlink nor blocks on a FIFO.
///
/// # Errors
/// Returns an error if the file cannot be opened, unless it is missing or not a regular file.
pub fn open_output(dir: &Path) -> io::Result<Option<File>> {
    let path = dir.join(OUTPUT_FILE);
    let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK;
    let file = match OpenOptions::new().read(true).custom_flags(flags).open(&path) {
        Ok(file) => file,
        Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ENOTDIR)) => return Ok(None),
        // The task has left a lease on the file, so this is not a node error. See `F_SETLEASE` in fcntl(2).
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
            return Err(io::Error::other("another process holds a lease on it"));
        }
        // Symlinks, sockets and devices each fail with a different error.
        Err(_) if path.symlink_metadata().is_ok_and(|found| !found.is_file()) => return Ok(None),
        Err(error) => return Err(error),
    };

    Ok(file.metadata()?.is_file().then_some(file))
}

/// Fsyncs the directory that contains `path`.
pub(crate) fn sync_parent(path: &Path) -> io::Result<()> {
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    File::open(parent.unwrap_or(Path::new(".")))?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreadable_output_is_not_taken_for_missing() {
        let home = tempfile::tempdir().unwrap();
        let path = home.path().join(OUTPUT_FILE);
        assert!(open_output(home.path()).unwrap().is_none());

        std::fs::create_dir(path.parent().unwrap()).unwrap();
        std::os::unix::fs::symlink("/etc/passwd", &path).unwrap();
        assert!(open_output(home.path()).unwrap().is_none());

        let too_long = home.path().join("x".repeat(5000));
        assert!(open_output(&too_long).is_err());
    }
}
