//! Makes new files durable with as few fsync(2) calls as the filesystem allows.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use nix::sys::statfs::{BTRFS_SUPER_MAGIC, EXT4_SUPER_MAGIC, FsType, XFS_SUPER_MAGIC, fstatfs};

use crate::OUTPUT_FILE;

/// The most bytes of output. A task with more fails.
pub const OUTPUT_MAX: u64 = 64 << 10;
/// These write the name of a new file when they sync the file. POSIX does not promise that.
const SYNC_NAMES: [FsType; 3] = [EXT4_SUPER_MAGIC, XFS_SUPER_MAGIC, BTRFS_SUPER_MAGIC];

/// Makes the content and the name of a file durable. The file has this path, and was never synced before.
///
/// # Errors
/// The disk fails.
pub fn sync_new(file: &File, path: &Path) -> io::Result<()> {
    file.sync_all()?;
    let has_name = fstatfs(file).is_ok_and(|found| SYNC_NAMES.contains(&found.filesystem_type()));
    if has_name { Ok(()) } else { sync_parent(path) }
}

/// Opens the output of the task in an attempt's directory; `None` if it has written none. The task decides what is at that
/// path, so this follows no link and waits for no pipe.
pub fn open_output(dir: &Path) -> Option<File> {
    let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK;
    let file = OpenOptions::new().read(true).custom_flags(flags).open(dir.join(OUTPUT_FILE)).ok()?;
    file.metadata().is_ok_and(|found| found.is_file()).then_some(file)
}

/// Makes that output durable. This comes before the record of the end, or a loss of power could leave a success with a part of
/// its output.
pub fn sync_output(dir: &Path) {
    // To sync more could take any time.
    let is_small = |file: &File| file.metadata().is_ok_and(|found| found.len() <= OUTPUT_MAX);
    // A disk that fails here does not take the record either.
    let _ = open_output(dir).filter(is_small).map(|file| sync_new(&file, &dir.join(OUTPUT_FILE)));
}

/// Makes the names in a file's directory durable.
pub(crate) fn sync_parent(path: &Path) -> io::Result<()> {
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    File::open(parent.unwrap_or(Path::new(".")))?.sync_all()
}
