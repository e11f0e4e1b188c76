//! File operations that survive a power loss. A file is written under a temporary name, synced and renamed,
//! and then its directory is synced, because fsync(2) on a file does not persist its name.
//!
//! Every small file that a daemon needs after a restart is written with [`write_private_file`]. The Raft
//! log, the agent's journal and the log segments are append-heavy and have crash-safe formats of their own.
//!
//! [`if_exists`] is the one place that turns a missing file into `None`.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

pub use lookup::{exists, if_exists, is_dir, is_file, is_symlink};

mod lookup;

const TEMPORARY_SUFFIX: &str = ".new";

/// Atomically creates or replaces a file with mode 0600. The parent directory must exist.
///
/// # Errors
/// Fails on I/O errors, in which case the file has either its old or its new contents.
pub fn write_private_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temporary = temporary_path(path);
    let write_and_rename = || {
        let mut file =
            OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
        file.write_all(bytes)?;
        file.sync_all()?;
        fs::rename(&temporary, path)?;
        sync_parent(path)
    };
    write_and_rename().inspect_err(|_| {
        // The write has already failed, and a leftover temporary file is never read.
        let _ = fs::remove_file(&temporary);
    })
}

/// Creates a directory with mode 0700, and its missing parents with the default mode. An existing directory
/// is left unchanged.
///
/// # Errors
/// Fails on I/O errors, or if something other than a directory is in the way.
pub fn create_private_dir(path: &Path) -> io::Result<()> {
    let mut missing = Vec::new();
    for dir in path.ancestors() {
        if dir.as_os_str().is_empty() || is_dir(dir)? {
            break;
        }
        missing.push(dir);
    }

    for dir in missing.into_iter().rev() {
        match DirBuilder::new().mode(if dir == path { 0o700 } else { 0o777 }).create(dir) {
            Ok(()) => sync_parent(dir)?,
            // Another process has just created it.
            Err(_) if is_dir(dir)? => {}
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                return Err(io::ErrorKind::NotADirectory.into());
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Removes a file, if it exists.
///
/// # Errors
/// Fails on I/O errors.
pub fn remove_file(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.and_then(|()| sync_parent(path)),
    }
}

/// Removes the temporary files that interrupted writes of `path` have left. No write of it may be in progress.
///
/// # Errors
/// Fails on I/O errors.
pub fn remove_temporary_files(path: &Path) -> io::Result<()> {
    let Some((dir, name)) = path.parent().zip(path.file_name()) else { return Ok(()) };
    let prefix = format!("{}.", name.display());
    for entry in fs::read_dir(dir)? {
        let found = entry?.file_name();
        if found.to_str().is_some_and(|found| found.starts_with(&prefix) && found.ends_with(TEMPORARY_SUFFIX))
        {
            remove_file(&dir.join(found))?;
        }
    }
    Ok(())
}

/// Persists the creation, renaming or removal of `path`.
///
/// # Errors
/// Fails if its directory cannot be opened or synced.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    File::open(parent.unwrap_or(Path::new(".")))?.sync_all()
}

/// Returns a name next to `path` that no other process or thread uses.
fn temporary_path(path: &Path) -> PathBuf {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let mut name = path.as_os_str().to_owned();
    name.push(format!(".{}-{}{TEMPORARY_SUFFIX}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed)));
    name.into()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;
    use std::thread;

    use super::*;

    #[test]
    fn removes_only_the_temporary_files_of_one_path() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("key");
        let other = root.path().join("keyring");
        let files = [temporary_path(&path), temporary_path(&other), path.clone()];
        for file in &files {
            fs::write(file, "").unwrap();
        }
        remove_temporary_files(&path).unwrap();
        assert_eq!(files.map(|file| exists(file).unwrap()), [false, true, true]);
    }

    #[test]
    fn concurrent_writers_never_expose_a_partial_file() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("servers");
        thread::scope(|scope| {
            for byte in 0..4 {
                let path = &path;
                scope.spawn(move || {
                    for _ in 0..5 {
                        write_private_file(path, &[byte; 50_000]).unwrap();
                        let read = fs::read(path).unwrap();
                        assert!(read.len() == 50_000 && read.iter().all(|found| *found == read[0]));
                    }
                });
            }
        });
        assert_eq!(fs::read_dir(root.path()).unwrap().count(), 1);
    }

    #[test]
    fn files_and_directories_are_private() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("a/keys");
        let file = root.path().join("a/keys/file");
        create_private_dir(&dir).unwrap();
        write_private_file(&file, b"x").unwrap();
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        assert_eq!((mode(&dir), mode(&file)), (0o700, 0o600));
        assert_eq!(create_private_dir(&file).unwrap_err().kind(), io::ErrorKind::NotADirectory);
        remove_file(&file).unwrap();
        remove_file(&file).unwrap();
    }
}
