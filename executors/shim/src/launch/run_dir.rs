//! The directory that the tasks of a run share.

use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::Path;

use nix::unistd::{Gid, Uid, chown};

use crate::fault;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The run's directory no longer exists, so the files that earlier tasks wrote are lost.
    #[error(
        "the run's directory {0} is gone, along with the files of earlier tasks; rerun them with \
         `berth run retry RUN --from TASK`"
    )]
    Gone(String),
    #[error("cannot create the run's directory {dir}: {source}")]
    Create { dir: String, source: io::Error },
}

/// Creates the directory if necessary, accessible only to `user`. `None` means this process's user. If
/// `needs_files` is set, the directory must already exist.
///
/// # Errors
/// See [`Error`].
pub fn create(dir: &Path, needs_files: bool, user: Option<u32>) -> Result<(), Error> {
    let failed = |source| Error::Create { dir: dir.display().to_string(), source };
    if needs_files && !berth_durable::exists(dir).map_err(failed)? {
        return Err(Error::Gone(dir.display().to_string()));
    }
    if let Some(parent) = dir.parent() {
        fault::create_dir_all(parent).map_err(failed)?;
    }
    match DirBuilder::new().mode(0o700).create(dir) {
        Ok(()) => {}
        // Another task of the run may have created the directory but not changed its owner yet.
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
        Err(error) => return Err(failed(error)),
    }
    chown_to(dir, user).map_err(failed)
}

/// Makes the directory group-writable, so that a task that runs as a custom user can write to it through the
/// run's group. New files inherit that group, which lets the run's other tasks read them.
///
/// # Errors
/// See [`Error`].
pub fn make_group_writable(dir: &Path) -> Result<(), Error> {
    let failed = |source| Error::Create { dir: dir.display().to_string(), source };
    add_permissions(dir, 0o2770).map_err(failed)
}

/// Lets every user of a container write to the directory, provided that one of its ancestors keeps the host's users
/// out. The agent's data directory does.
pub(super) fn open_to_all_users(dir: &Path) -> io::Result<()> {
    for ancestor in dir.canonicalize()?.ancestors().skip(1) {
        if ancestor.metadata()?.permissions().mode() & 0o001 == 0 {
            return add_permissions(dir, 0o777);
        }
    }
    Ok(())
}

fn add_permissions(dir: &Path, bits: u32) -> io::Result<()> {
    fs::set_permissions(dir, Permissions::from_mode(dir.metadata()?.permissions().mode() | bits))
}

/// Changes the owner of a path to `user` and the group with the same ID.
///
/// # Errors
/// Returns an error if this process lacks permission to change the owner.
pub fn chown_to(path: &Path, user: Option<u32>) -> io::Result<()> {
    match user {
        Some(user) => Ok(chown(path, Some(Uid::from_raw(user)), Some(Gid::from_raw(user)))?),
        None => Ok(()),
    }
}
