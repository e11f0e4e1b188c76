//! Deletes files where the caller can do nothing about a failure, which is therefore logged. A missing file is no failure.

use std::path::Path;
use std::{fs, io};

pub(crate) fn remove_file(path: &Path) {
    log_failure(path, fs::remove_file(path));
}

pub(crate) fn remove_dir_all(path: &Path) {
    log_failure(path, fs::remove_dir_all(path));
}

fn log_failure(path: &Path, result: io::Result<()>) {
    if let Err(error) = result
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(path = %path.display(), %error, "cannot delete a file or directory");
    }
}
