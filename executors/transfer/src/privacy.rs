//! Keeps the output of a transfer as private as its source (ADR 244).
//!
//! A copy of a file or directory gets the mode of its source. This module covers what has no such counterpart:
//! temporary directories, files that are made from several others, and the destination directory itself.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use berth_transfer_spec::Store;
use tempfile::TempDir;

use crate::error::Error;
use crate::spec::TransferSpec;
use crate::spec::filter::Filter;
use crate::spec::location::{self, Endpoints};

/// The mode of a directory that only its owner can use.
pub(crate) const PRIVATE_DIR: u32 = 0o700;
const PRIVATE_FILE: u32 = 0o600;
/// The bit of a mode that lets all users read a file or list a directory.
const OTHERS_READ: u32 = 0o004;
/// The bit of a mode that lets all users reach the entries of a directory.
const OTHERS_ENTER: u32 = 0o001;

/// Returns `true` if the mode of a file keeps some users from reading it.
pub(crate) fn is_private_file(mode: u32) -> bool {
    mode & OTHERS_READ == 0
}

/// Returns `true` if the mode of a directory keeps some users from listing or entering it.
pub(crate) fn is_private_dir(mode: u32) -> bool {
    is_private_file(mode) || !can_be_entered(mode)
}

/// Returns `true` if the mode of a directory lets all users reach its entries.
pub(crate) fn can_be_entered(mode: u32) -> bool {
    mode & OTHERS_ENTER != 0
}

/// Creates a temporary directory that only this user can read.
pub(crate) fn temp_dir(prefix: &str) -> io::Result<TempDir> {
    tempfile::Builder::new().prefix(prefix).permissions(Permissions::from_mode(PRIVATE_DIR)).tempdir()
}

/// Makes `output` private if the source directory of `spec`, or anything that is selected in it, is private.
pub(crate) fn protect_output(spec: &TransferSpec, output: &Path) -> Result<(), Error> {
    if !has_private_source(spec)? {
        return Ok(());
    }

    fs::set_permissions(output, Permissions::from_mode(PRIVATE_FILE))
        .map_err(|error| Error::from_disk(format!("restrict access to {}", output.display()), &error))
}

fn has_private_source(spec: &TransferSpec) -> Result<bool, Error> {
    if !Store::of(&spec.from).is_some_and(Store::has_files) {
        return Ok(false);
    }

    let source = location::source(spec)?;
    if source.private_root()?.is_some() {
        return Ok(true);
    }

    let filter = Filter::new(&spec.options)?;
    let prune = filter.prune();
    for entry in filter.source_entries(&*source, spec) {
        let entry = entry?;
        let Some(mode) = entry.file_mode() else { continue };
        let is_private = if entry.is_dir() {
            is_private_dir(mode) && !prune.skips(&entry.path)
        } else {
            is_private_file(mode) && filter.matches(&entry)?
        };
        if is_private {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Reports a destination directory that is open to all users although the source directory is not. An existing
/// directory keeps its mode, because it may hold other files.
///
/// # Errors
/// Returns an error in that case if the transfer is `exact`.
pub(crate) fn report_open_destination(spec: &TransferSpec, endpoints: &Endpoints) -> Result<(), Error> {
    let Endpoints { source, sink, .. } = endpoints;
    if !sink.capabilities().directories || source.private_root()?.is_none() || !sink.is_open_to_all()? {
        return Ok(());
    }

    spec.report.warn(format_args!(
        "the source is private, but all users can enter {}; restrict it with `chmod o-rwx`",
        spec.to
    ));
    spec.report.ensure_exact()
}
