//! The user of a container, and its write access to the mounted directories.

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

use crate::executor::Launch;
use crate::staging;

/// The permissions that give every user all rights.
const ALL: u32 = 0o777;

/// Why the paths could not be made ready.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("cannot make {path} writable for the container: {source}")]
    Make { path: PathBuf, source: io::Error },
    #[error("{0}")]
    RunDir(#[from] run_dir::Error),
}

/// The directories that an attempt's container may write to. They are the same inside the container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Writable {
    /// The attempt's directory.
    dir: PathBuf,
    pub(crate) run: Option<PathBuf>,
    /// The run's directory must exist already.
    needs_run: bool,
    /// The user of the run; `None` if this process cannot give files to others.
    owner: Option<u32>,
}

/// The directory with the socket for progress, in that of the attempt.
pub(crate) fn said(dir: &Path) -> PathBuf {
    dir.join("said")
}

impl Writable {
    /// The paths of an attempt.
    pub(crate) fn of(launch: &Launch) -> io::Result<Writable> {
        let run = launch.what.run_dir.as_ref().map(std::path::absolute).transpose()?;
        let needs_run = launch.what.needs_run_dir;
        Ok(Writable { dir: std::path::absolute(&launch.dir)?, run, needs_run, owner: launch.user() })
    }

    /// The task's own directory.
    pub(crate) fn own(&self) -> PathBuf {
        self.dir.join(OWN_DIR)
    }

    pub(crate) fn work(&self) -> PathBuf {
        self.dir.join(WORK_DIR)
    }

    /// Where the container's socket for progress is. The container can only read this directory, so that nobody but the agent puts
    /// something under the socket's name.
    pub(crate) fn said(&self) -> PathBuf {
        said(&self.dir)
    }

    /// The list of users for the container.
    pub(crate) fn users(&self) -> PathBuf {
        self.dir.join("users")
    }

    /// The group through which a user reaches the directory of the run; `None` for its owner.
    pub(crate) fn further_group(&self, user: User) -> Option<u32> {
        let itself = (Uid::effective().as_raw(), Gid::effective().as_raw());
        let (owner, group) = self.owner.map_or(itself, |owner| (owner, owner));
        (owner != user.id).then_some(group)
    }

    /// What is `/tmp` in the container.
    pub(crate) fn tmp(&self) -> PathBuf {
        self.dir.join(TMP_DIR)
    }

    /// Makes the paths with the files of the task, and lets this user write to them. Any of them may be on a mount that does not answer.
    pub(crate) fn prepare(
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
        berth_shim::launch::files::place(&self.work(), &staging::orders(files), to_user, secrets)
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

/// The list of users in a container.
pub(crate) const USERS: &str = "/etc/passwd";

/// The user that a container runs as. Its image has no say: a tenant makes the image, and its `USER` could stand for root or
/// for another run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct User {
    pub(crate) id: u32,
    pub(crate) group: u32,
}

impl User {
    /// The one in the task's `rights`, or that of its run. The runs of an agent that is not root have the user of that agent.
    pub(crate) fn of(launch: &Launch) -> User {
        match launch.what.rights.user.or(launch.user()) {
            Some(id) => User { id, group: id },
            None => User { id: Uid::effective().as_raw(), group: Gid::effective().as_raw() },
        }
    }

    /// Writes a list of users to a path. No image knows the user of a run, and programs such as PostgreSQL and Spark refuse to run without
    /// a name and a home.
    pub(crate) fn write_list(self, path: &Path, home: &Path) -> io::Result<()> {
        let (User { id, group }, home) = (self, home.display());
        let usual = "root:x:0:0::/root:/bin/sh\nnobody:x:65534:65534::/nonexistent:/bin/false";
        fs::write(path, format!("berth:x:{id}:{group}::{home}:/bin/sh\n{usual}\n"))?;
        fs::set_permissions(path, Permissions::from_mode(0o644))
    }
}
