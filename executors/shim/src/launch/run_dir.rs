//! The directory that the tasks of a run share.

use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::Path;

use nix::unistd::{Gid, Uid, chown};

/// Why there is no directory for the run.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// What earlier tasks have left is gone.
    #[error(
        "the run's directory {0} is gone with the files of earlier tasks; `berth run retry RUN --from TASK` repeats them"
    )]
    Gone(String),
    #[error("cannot make the run's directory {dir}: {source}")]
    Make { dir: String, source: io::Error },
}

/// Makes the directory if it does not exist. Only `user` can use it then; `None` means the user of this process. A
/// task that needs the files of earlier tasks does not begin without them.
///
/// # Errors
/// See [`Error`].
pub fn make(dir: &Path, needs_files: bool, user: Option<u32>) -> Result<(), Error> {
    let failed = |source| Error::Make { dir: dir.display().to_string(), source };
    if needs_files && fs::metadata(dir).is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
        return Err(Error::Gone(dir.display().to_string()));
    }
    if let Some(above) = dir.parent() {
        fs::create_dir_all(above).map_err(failed)?;
    }
    match DirBuilder::new().mode(0o700).create(dir) {
        Ok(()) => {}
        // Another task of the run may have made it and not yet given it to the user.
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
        Err(error) => return Err(failed(error)),
    }
    give(dir, user).map_err(failed)
}

/// Lets the group of a run write to its directory. A task that asks for a certain user is in that group.
///
/// # Errors
/// See [`Error`].
pub fn open_to_group(dir: &Path) -> Result<(), Error> {
    let failed = |source| Error::Make { dir: dir.display().to_string(), source };
    fs::set_permissions(dir, Permissions::from_mode(0o770)).map_err(failed)
}

/// Gives a file or directory to a user, with the group of the same number.
///
/// # Errors
/// This process may not do that.
pub fn give(path: &Path, user: Option<u32>) -> io::Result<()> {
    match user {
        Some(user) => Ok(chown(path, Some(Uid::from_raw(user)), Some(Gid::from_raw(user)))?),
        None => Ok(()),
    }
}
