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
pub fn open_output(dir: &Path) -> Option<File> {
    let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK;
    let file = OpenOptions::new().read(true).custom_flags(flags).open(dir.join(OUTPUT_FILE)).ok()?;
    file.metadata().is_ok_and(|found| found.is_file()).then_some(file)
}

/// Makes the task's output file durable. Call this before writing the exit record, or a power failure could
/// leave a successful result with truncated output.
pub fn sync_output(dir: &Path) {
    // Skip an oversized output file, because syncing it could take arbitrarily long.
    let is_small = |file: &File| file.metadata().is_ok_and(|found| found.len() <= OUTPUT_MAX);
    // Ignore errors: if the disk is failing, writing the exit record will fail too.
    let _ = open_output(dir).filter(is_small).map(|file| sync_new(&file, &dir.join(OUTPUT_FILE)));
}

/// Fsyncs the directory that contains `path`.
pub(crate) fn sync_parent(path: &Path) -> io::Result<()> {
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    File::open(parent.unwrap_or(Path::new(".")))?.sync_all()
}
