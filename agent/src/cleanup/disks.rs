//! Remembers which directories have a disk of their own, to tell an empty directory from one whose disk is not mounted.
//!
//! An erasure would otherwise find nothing to delete, and the files would come back with the disk.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use berth_durable::if_exists;
use berth_executors::volumes::FILES;
use serde::{Deserialize, Serialize};

use crate::disk::VOLUMES;

/// The subdirectory of the data directory with the records.
const RECORDS: &str = "disks";
pub(crate) const RUN_DIRS: &str = "run-dirs";

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    #[serde(rename = "dir")]
    dir: PathBuf,
    #[serde(rename = "mount_point")]
    mount_point: PathBuf,
}

/// Checks that `dir` is on the disk on which it was last seen, and records a new one under `name`. This blocks on a hung
/// mount.
pub(crate) fn check_mounted(data_dir: &Path, name: &str, dir: &Path) -> io::Result<()> {
    let path = data_dir.join(RECORDS).join(name);
    let known =
        if_exists(std::fs::read(&path))?.map(|bytes| serde_json::from_slice::<Record>(&bytes)).transpose()?;
    let found = Record { dir: dir.to_owned(), mount_point: mount_point_of(dir)? };

    if let Some(known) = &known
        && known.dir == dir
        && is_missing(&known.mount_point, &found.mount_point, &data_dir.canonicalize()?)
    {
        return Err(io::Error::other(format!(
            "the disk at {} is not mounted; mount it, or delete {} if its files are gone",
            known.mount_point.display(),
            path.display()
        )));
    }

    // A disk that holds the data directory is never missing while the agent has its records.
    if known.as_ref() == Some(&found) || data_dir.canonicalize()?.starts_with(&found.mount_point) {
        return Ok(());
    }
    berth_durable::create_private_dir(&data_dir.join(RECORDS))?;
    berth_durable::write_private_file(&path, &serde_json::to_vec(&found)?)
}

/// Records the disk of all volumes, and that of each which has its own.
pub(crate) fn record_volumes(data_dir: &Path) -> io::Result<()> {
    let root = data_dir.join(VOLUMES);
    check_mounted(data_dir, VOLUMES, &root)?;
    let Some(entries) = if_exists(std::fs::read_dir(&root))? else { return Ok(()) };

    let device = root.metadata()?.dev();
    for entry in entries {
        let entry = entry?;
        let files = entry.path().join(FILES);
        if if_exists(files.metadata())?.is_some_and(|files| files.dev() != device) {
            check_mounted(data_dir, &entry.file_name().to_string_lossy(), &files)?;
        }
    }
    Ok(())
}

/// Checks that a volume which has had a disk of its own has it now.
pub(super) fn check_volume(data_dir: &Path, name: &str) -> io::Result<()> {
    if !berth_durable::exists(data_dir.join(RECORDS).join(name))? {
        return Ok(());
    }
    check_mounted(data_dir, name, &data_dir.join(VOLUMES).join(name).join(FILES))
}

/// Without its disk, a directory is on one further up, or else is a dangling symlink in the data directory.
fn is_missing(known: &Path, found: &Path, data_dir: &Path) -> bool {
    known != found && (known.starts_with(found) || data_dir.starts_with(found))
}

/// Returns the root of the file system that has a path, or its nearest ancestor that exists.
fn mount_point_of(path: &Path) -> io::Result<PathBuf> {
    for candidate in path.ancestors() {
        let Some(mut root) = if_exists(candidate.canonicalize())? else { continue };
        let device = root.metadata()?.dev();
        while let Some(parent) = root.parent()
            && parent.metadata()?.dev() == device
        {
            root.pop();
        }
        return Ok(root);
    }
    Err(io::ErrorKind::NotFound.into())
}
