//! Makes new files durable.

use std::fs::File;
use std::io;
use std::path::Path;

use nix::sys::statfs::{BTRFS_SUPER_MAGIC, EXT4_SUPER_MAGIC, FsType, XFS_SUPER_MAGIC, fstatfs};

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

/// Makes the names in a file's directory durable.
pub(crate) fn sync_parent(path: &Path) -> io::Result<()> {
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    File::open(parent.unwrap_or(Path::new(".")))?.sync_all()
}
