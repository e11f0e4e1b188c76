//! Two-phase directory removal: rename into the trash now, delete later.
//!
//! A tree left by a task can have any size and depth, and permissions that prevent deletion.
//! Latency-sensitive code therefore only calls [`discard`], which renames. [`empty`] deletes in the
//! background and resumes after a restart.
//!
//! An entry is named `ORIGIN~SUFFIX`, where `ORIGIN` is the name of the discarded directory and the suffix
//! makes the name unique. Subdirectories that move to the top level inherit the origin, so the erasure of a
//! tenant can tell whether any of its files remain.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// Ends the original name in the name of a trash entry.
const SEPARATOR: char = '~';
/// The longest original name that leaves room for a number within `NAME_MAX`.
const ORIGIN_BYTES_MAX: usize = 230;

/// The result of [`empty`].
#[derive(Debug, Default)]
pub struct EmptyStats {
    /// Number of files and directories deleted or moved.
    pub steps: u64,
    /// Number of directories that could not be deleted.
    pub stuck: u64,
    /// True if everything that was in the trash has been deleted.
    pub is_complete: bool,
}

/// Moves a directory into the trash, if it exists. The trash is created if necessary and must be on the same
/// file system.
///
/// # Errors
/// Returns an error if the directory cannot be moved and remains in place.
pub fn discard(dir: &Path, trash: &Path) -> io::Result<()> {
    let Some(name) = dir.file_name().and_then(|name| name.to_str()) else {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "the directory has no name"));
    };
    let inode = match fs::symlink_metadata(dir) {
        Ok(metadata) => metadata.ino(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
    };
    create_trash_dir(trash)?;

    // Restarted services discard many directories of the same name. With the inode number in the new name,
    // the first candidate is almost always free.
    move_to_free_name(dir, |number| trash.join(format!("{name}{SEPARATOR}{inode}.{number}")))
}

/// Returns the name of the discarded directory that a trash entry is, or was a part of. It is empty if unknown.
pub(crate) fn origin(entry: &str) -> &str {
    match entry.rsplit_once(SEPARATOR) {
        Some((name, _)) if name.len() <= ORIGIN_BYTES_MAX => name,
        Some(_) | None => "",
    }
}

/// Deletes the contents of the trash until `stop` returns true. Entries that cannot be deleted are left for
/// the next call.
///
/// Only a directory's immediate files are deleted in place; its subdirectories are first moved to the top
/// level of the trash. This bounds memory use, open files and path length regardless of the size of the tree.
pub fn empty(trash: &Path, stop: impl Fn() -> bool) -> EmptyStats {
    let mut stats = EmptyStats::default();
    let mut next_id = 0;

    loop {
        let mut progress = 0;
        let mut stuck = 0;
        let mut error = None;

        let entries = match fs::read_dir(trash) {
            Ok(entries) => entries,
            // The trash is created when it is first used.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return stats,
            Err(error) => {
                tracing::warn!(path = %trash.display(), %error, "cannot list the trash");
                return stats;
            }
        };
        for path in entries.flatten().map(|entry| entry.path()) {
            if stop() {
                return stats;
            }
            if let Err(cause) = delete(&path, trash, &mut next_id, &mut progress, &stop) {
                stuck += 1;
                error.get_or_insert((path, cause));
            }
        }
        stats.steps += progress;

        // Each pass can add subdirectories to the trash, so continue until one changes nothing.
        if progress == 0 {
            if let Some((path, error)) = error {
                tracing::warn!(stuck, path = %path.display(), %error, "cannot delete directories in the trash");
            }
            return EmptyStats { stuck, is_complete: stuck == 0 && !stop(), ..stats };
        }
    }
}

pub(crate) fn create_trash_dir(trash: &Path) -> io::Result<()> {
    match fs::DirBuilder::new().mode(0o700).create(trash) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        created => created,
    }
}

/// Deletes one trash entry, moving its subdirectories to the top level. Updates `progress` even on failure.
fn delete(
    path: &Path,
    trash: &Path,
    next_id: &mut u64,
    progress: &mut u64,
    stop: &impl Fn() -> bool,
) -> io::Result<()> {
    if !fs::symlink_metadata(path)?.is_dir() {
        fs::remove_file(path)?;
        *progress += 1;
        return Ok(());
    }

    let origin = path.file_name().and_then(|name| name.to_str()).map_or("", origin);
    let mut first_error = None;
    for entry in chmod_and_list(path)? {
        if stop() {
            return Ok(());
        }

        let entry = entry?;
        let done = if entry.file_type()?.is_dir() {
            move_to_free_name(&entry.path(), |_| {
                *next_id += 1;
                trash.join(format!("{origin}{SEPARATOR}{next_id}"))
            })
        } else {
            fs::remove_file(entry.path())
        };
        match done {
            Ok(()) => *progress += 1,
            Err(error) => {
                first_error.get_or_insert(error);
            }
        }
    }

    // After an error, the successful deletions still count as progress.
    if let Some(error) = first_error {
        return Err(error);
    }

    fs::remove_dir(path)?;
    *progress += 1;
    Ok(())
}

/// Lists a directory, after restoring the owner permissions that a task may have removed.
fn chmod_and_list(path: &Path) -> io::Result<fs::ReadDir> {
    if fs::symlink_metadata(path)?.permissions().mode() & 0o700 != 0o700 {
        fs::set_permissions(path, Permissions::from_mode(0o700))?;
    }
    fs::read_dir(path)
}

/// Renames a directory to the first unused path among `name(0)`, `name(1)`, and so on.
fn move_to_free_name(dir: &Path, mut name: impl FnMut(u64) -> PathBuf) -> io::Result<()> {
    let mut chmod_tried = false;
    let mut number = 0;
    loop {
        let Err(error) = fs::rename(dir, name(number)) else { return Ok(()) };
        match error.kind() {
            io::ErrorKind::DirectoryNotEmpty
            | io::ErrorKind::AlreadyExists
            | io::ErrorKind::NotADirectory => {
                number += 1;
            }
            // Moving a directory to another parent requires write permission on the directory itself.
            io::ErrorKind::PermissionDenied if !chmod_tried => {
                chmod_tried = true;
                drop(chmod_and_list(dir)?);
            }
            _ => return Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn never() -> bool {
        false
    }

    #[test]
    fn discards_and_deletes_read_only_trees() {
        let home = tempfile::tempdir().unwrap();
        let trash = home.path().join("trash");
        for _ in 0..2 {
            let dir = home.path().join("a1");
            fs::create_dir_all(dir.join("task/closed/inner")).unwrap();
            fs::write(dir.join("task/closed/inner/file"), "x").unwrap();
            std::os::unix::fs::symlink("/", dir.join("task/link")).unwrap();
            for closed in ["task/closed/inner", "task/closed", "task", ""] {
                fs::set_permissions(dir.join(closed), Permissions::from_mode(0o555)).unwrap();
            }

            discard(&dir, &trash).unwrap();
            assert!(!dir.exists());
            discard(&dir, &trash).unwrap();
        }
        assert_eq!(fs::read_dir(&trash).unwrap().count(), 2);

        let stats = empty(&trash, never);
        assert_eq!((stats.steps > 10, stats.stuck), (true, 0), "{stats:?}");
        assert_eq!(fs::read_dir(&trash).unwrap().count(), 0);
    }

    #[test]
    fn deletes_tree_deeper_than_path_max() {
        let home = tempfile::tempdir().unwrap();
        let trash = home.path().join("trash");
        let dir = home.path().join("deep");
        fs::create_dir(&dir).unwrap();
        // Build the tree from the inside out, because its full path exceeds `PATH_MAX`.
        let name = "d".repeat(200);
        for _ in 0..1_200 {
            let outer = home.path().join("outer");
            fs::create_dir(&outer).unwrap();
            fs::rename(&dir, outer.join(&name)).unwrap();
            fs::rename(&outer, &dir).unwrap();
        }
        discard(&dir, &trash).unwrap();
        let stats = empty(&trash, never);
        assert_eq!((stats.steps, stats.stuck), (2_401, 0), "{stats:?}");
        assert_eq!(fs::read_dir(&trash).unwrap().count(), 0);
    }

    #[test]
    fn empty_stops_on_request() {
        let home = tempfile::tempdir().unwrap();
        let trash = home.path().join("trash");
        for number in 0..10 {
            fs::create_dir_all(trash.join(number.to_string())).unwrap();
        }
        assert_eq!(empty(&trash, || true).steps, 0);
        assert_eq!(fs::read_dir(&trash).unwrap().count(), 10);
    }
}
