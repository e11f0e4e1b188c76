//! Lookups that tell a missing file from one that cannot be examined.
//!
//! [`Path::exists`] and its relatives return false after any error, such as `EIO` or `EMFILE`, so that the caller acts on
//! a guess. Clippy forbids them in favor of these functions (`docs/design/agent.md#io-errors`).

use std::fs::{self, Metadata};
use std::io;
use std::path::Path;

/// Turns the result of an operation on a path into `None` if that path does not exist.
///
/// # Errors
/// Returns every other error, because it leaves open whether the path exists.
pub fn if_exists<T>(result: Result<T, impl Into<io::Error>>) -> io::Result<Option<T>> {
    match result.map_err(Into::into) {
        Ok(value) => Ok(Some(value)),
        // A path cannot exist if one of its ancestors is not a directory.
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

/// Returns whether a path exists, following symlinks.
///
/// # Errors
/// Fails if that is unknown.
pub fn exists(path: impl AsRef<Path>) -> io::Result<bool> {
    Ok(if_exists(fs::metadata(path))?.is_some())
}

/// Returns whether a path leads to a directory.
///
/// # Errors
/// Fails if that is unknown.
pub fn is_dir(path: impl AsRef<Path>) -> io::Result<bool> {
    Ok(if_exists(fs::metadata(path))?.as_ref().is_some_and(Metadata::is_dir))
}

/// Returns whether a path leads to a regular file.
///
/// # Errors
/// Fails if that is unknown.
pub fn is_file(path: impl AsRef<Path>) -> io::Result<bool> {
    Ok(if_exists(fs::metadata(path))?.as_ref().is_some_and(Metadata::is_file))
}

/// Returns whether a path is a symlink, whose target need not exist.
///
/// # Errors
/// Fails if that is unknown.
pub fn is_symlink(path: impl AsRef<Path>) -> io::Result<bool> {
    Ok(if_exists(fs::symlink_metadata(path))?.as_ref().is_some_and(Metadata::is_symlink))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn only_a_missing_path_is_absent() {
        let root = tempfile::tempdir().unwrap();
        let [file, missing, cycle] = ["file", "missing", "cycle"].map(|name| root.path().join(name));
        fs::write(&file, "").unwrap();
        symlink(&cycle, &cycle).unwrap();

        assert!(exists(&file).unwrap() && is_file(&file).unwrap() && !is_dir(&file).unwrap());
        assert!(!exists(&missing).unwrap() && !exists(file.join("below")).unwrap());
        assert!(is_symlink(&cycle).unwrap() && !is_symlink(&missing).unwrap());
        assert!(exists(&cycle).is_err() && is_dir(&cycle).is_err() && is_file(&cycle).is_err());
    }
}
