//! Gives the container's user the right to write where the container may write.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use berth_shim::launch::run_dir;
use berth_shim::launch::secrets::SecretDir;
use berth_shim::{OWN_DIR, TMP_DIR, WORK_DIR};
use berth_types::assignment::LaunchFile;
use berth_types::job_spec::upload::UPLOAD_DIR;
use nix::unistd::{Gid, Uid, chown};

use super::user::User;
use crate::executor::Launch;
use crate::files;

/// The permissions that give every user all rights.
const ALL: u32 = 0o777;

/// Why the paths could not be made ready.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("cannot make {path} writable for the container: {source}")]
    Make { path: PathBuf, source: io::Error },
    #[error("{0}")]
    RunDir(#[from] run_dir::Error),
}

/// The directories that an attempt's container may write to. They are the same inside the container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Writable {
    /// The attempt's directory.
    dir: PathBuf,
    pub(super) run: Option<PathBuf>,
    /// The run's directory must exist already.
    needs_run: bool,
    /// The user of the run; `None` if this process cannot give files to others.
    owner: Option<u32>,
}

/// The directory with the socket for progress, in that of the attempt.
pub(super) fn said(dir: &Path) -> PathBuf {
    dir.join("said")
}

impl Writable {
    /// The paths of an attempt.
    pub(super) fn of(launch: &Launch) -> io::Result<Writable> {
        let run = launch.what.run_dir.as_ref().map(std::path::absolute).transpose()?;
        let needs_run = launch.what.needs_run_dir;
        Ok(Writable { dir: std::path::absolute(&launch.dir)?, run, needs_run, owner: launch.user() })
    }

    /// The task's own directory.
    pub(super) fn own(&self) -> PathBuf {
        self.dir.join(OWN_DIR)
    }

    pub(super) fn work(&self) -> PathBuf {
        self.dir.join(WORK_DIR)
    }

    /// Where the container's socket for progress is. The container can only read this directory, so that nobody but the agent puts
    /// something under the socket's name.
    pub(super) fn said(&self) -> PathBuf {
        said(&self.dir)
    }

    /// The list of users for the container.
    pub(super) fn users(&self) -> PathBuf {
        self.dir.join("users")
    }

    /// The group through which a user reaches the directory of the run; `None` for its owner.
    pub(super) fn further_group(&self, user: User) -> Option<u32> {
        let itself = (Uid::effective().as_raw(), Gid::effective().as_raw());
        let (owner, group) = self.owner.map_or(itself, |owner| (owner, owner));
        (owner != user.id).then_some(group)
    }

    /// What is `/tmp` in the container.
    pub(super) fn tmp(&self) -> PathBuf {
        self.dir.join(TMP_DIR)
    }

    /// Makes the paths with the files of the task, and lets this user write to them. Any of them may be on a mount that does not answer.
    pub(super) fn prepare(
        &self,
        user: User,
        files: &[LaunchFile],
        secrets: Option<&SecretDir>,
    ) -> Result<(), Error> {
        for path in [self.own(), self.work(), self.tmp()] {
            fs::create_dir_all(&path)
                .and_then(|()| give(&path, user))
                .map_err(|source| Error::Make { path, source })?;
        }
        // The container cannot write there, so the engine cannot make the place for uploaded files itself.
        let path = self.said().join(Path::new(UPLOAD_DIR).file_name().unwrap_or_default());
        fs::create_dir_all(&path).map_err(|source| Error::Make { path, source })?;
        user.write_list(&self.users(), &self.work())
            .map_err(|source| Error::Make { path: self.users(), source })?;
        let to_user = self.owner.map(|_| (user.id, user.group));
        berth_shim::launch::files::place(&self.work(), &files::orders(files), to_user, secrets)
            .map_err(|source| Error::Make { path: self.work(), source })?;
        let Some(run) = &self.run else { return Ok(()) };
        run_dir::make(run, self.needs_run, self.owner)?;
        if self.further_group(user).is_some() {
            run_dir::open_to_group(run)?;
        }
        Ok(())
    }
}

/// Gives a directory to the user. If that is not allowed, every user may write to it. The attempt's directory above it keeps other
/// users of the machine out.
fn give(path: &Path, user: User) -> io::Result<()> {
    let given = chown(path, Some(Uid::from_raw(user.id)), Some(Gid::from_raw(user.group))).is_ok();
    fs::set_permissions(path, Permissions::from_mode(if given { 0o700 } else { ALL }))
}
