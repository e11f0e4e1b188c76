//! The user of a container, and its write access to the mounted directories.
//!
//! Before a Docker container starts, the agent prepares the host directories that it mounts: private ones for
//! this attempt (one execution of a task), and the run directory, which all tasks of a run share.
//!
//! An agent that is root gives the private directories to the container's user. Any other agent cannot change
//! owners, and opens up their modes instead. The run directory keeps its owner, so a container with another
//! user gets access through a supplementary group.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use berth_shim::launch::run_dir;
use berth_shim::project::Project;
use berth_shim::record::SecretDir;
use berth_shim::{Owner, TASK_DIR, TMP_DIR, WORK_DIR};
use berth_types::assignment::{LaunchFile, Part};
use berth_types::job_spec::upload::UPLOAD_DIR;
use nix::unistd::{Gid, Uid, chown};

use super::init;
use crate::executor::Launch;
use crate::staging;

const OWNER_ONLY: u32 = 0o700;
const WORLD_WRITABLE: u32 = 0o777;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("cannot make {path} writable for the container: {source}")]
    Make { path: PathBuf, source: io::Error },
    #[error("{0}")]
    RunDir(#[from] run_dir::Error),
}

/// The directories that a container can write to. They have the same paths inside the container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Writable {
    /// The attempt's directory.
    dir: PathBuf,
    pub(crate) run: Option<PathBuf>,
    /// If true, the run directory must already exist.
    needs_run: bool,
    /// The run's UID, or `None` if this process cannot change file ownership.
    owner: Option<u32>,
}

/// Returns the directory of the progress socket, within the attempt directory `dir`.
pub(crate) fn progress_dir(dir: &Path) -> PathBuf {
    dir.join("said")
}

impl Writable {
    pub(crate) fn of(launch: &Launch) -> io::Result<Writable> {
        let run = launch.params.run_dir.as_ref().map(std::path::absolute).transpose()?;
        let needs_run = launch.params.needs_run_dir;
        Ok(Writable { dir: std::path::absolute(&launch.dir)?, run, needs_run, owner: launch.user() })
    }

    /// Returns `true` if `path` is in the attempt's directory, which only the agent writes to before the start.
    pub(crate) fn contains(&self, path: &Path) -> bool {
        path.starts_with(&self.dir)
    }

    /// The task's private directory.
    pub(crate) fn private_dir(&self) -> PathBuf {
        self.dir.join(TASK_DIR)
    }

    pub(crate) fn work(&self) -> PathBuf {
        self.dir.join(WORK_DIR)
    }

    /// Directory of the progress socket and the init. It is read-only in the container, so only the agent can
    /// create or replace them.
    pub(crate) fn progress_dir(&self) -> PathBuf {
        progress_dir(&self.dir)
    }

    /// The generated `/etc/passwd` for the container.
    pub(crate) fn passwd_file(&self) -> PathBuf {
        self.dir.join("users")
    }

    /// The supplementary group that gives `user` access to the run directory, or `None` if `user` owns it.
    pub(crate) fn supplementary_group(&self, user: User) -> Option<u32> {
        let current = (Uid::effective().as_raw(), Gid::effective().as_raw());
        let (owner, group) = self.owner.map_or(current, |owner| (owner, owner));
        if owner == user.id {
            return None;
        }

        let needs_group = user.is_restricted || self.run.is_some();
        needs_group.then_some(group)
    }

    /// The directory mounted at `/tmp`.
    pub(crate) fn tmp(&self) -> PathBuf {
        self.dir.join(TMP_DIR)
    }

    /// Creates the directories and the task's files, writable by `user`. Can block on an unresponsive mount.
    pub(crate) fn prepare(
        &self,
        user: User,
        files: &[LaunchFile],
        project: Option<Project>,
        secrets: Option<&SecretDir>,
    ) -> Result<(), Error> {
        for path in [self.private_dir(), self.work(), self.tmp()] {
            fs::create_dir_all(&path)
                .and_then(|()| grant_access(&path, user))
                .map_err(|source| Error::Make { path, source })?;
        }

        // Create the mount point for uploaded files here. The engine cannot create it, because its parent is
        // read-only in the container.
        let path = self.progress_dir().join(Path::new(UPLOAD_DIR).file_name().unwrap_or_default());
        fs::create_dir_all(&path).map_err(|source| Error::Make { path, source })?;

        init::install(&self.progress_dir())
            .map_err(|source| Error::Make { path: self.progress_dir(), source })?;
        user.write_passwd(&self.passwd_file(), &self.work())
            .map_err(|source| Error::Make { path: self.passwd_file(), source })?;

        // Only a root agent can give the files to the container's user.
        let file_owner = self.owner.is_some().then_some((user.id, user.group));
        let files = staging::file_specs(files);
        let failed = |source| Error::Make { path: self.work(), source };
        berth_shim::launch::files::write_inline(&self.work(), &files, file_owner, secrets, None)
            .map_err(failed)?;
        if let Some(project) = project {
            project.copy(file_owner).map_err(failed)?;
        }

        let Some(run) = &self.run else { return Ok(()) };
        run_dir::create(run, self.needs_run, self.owner)?;
        if self.supplementary_group(user).is_some() {
            run_dir::make_group_writable(run)?;
        }
        Ok(())
    }

    /// Opens the task's files to all users of a container that can switch users, or whose user this agent cannot make
    /// their owner.
    pub(crate) fn open_to_other_users(&self, user: User, secrets: Option<&SecretDir>) -> Result<(), Error> {
        let owns_files = self.owner.is_some() || user.id == Uid::effective().as_raw();
        if owns_files && user.id != 0 {
            return Ok(());
        }
        berth_shim::launch::files::open_to_all_users(&self.dir, self.run.as_deref(), secrets)
            .map_err(|source| Error::Make { path: self.private_dir(), source })
    }

    /// Writes the variables that contain secrets to the tmpfs, and returns the entries that stand for them in the
    /// container's configuration, which the engine stores on disk. The init replaces them.
    pub(crate) fn prepare_secret_env(
        &self,
        user: User,
        variables: &[(String, Vec<Part>)],
        secrets: Option<&SecretDir>,
    ) -> Result<Vec<String>, Error> {
        let Some(secrets) = secrets else { return Ok(Vec::new()) };
        if variables.is_empty() {
            return Ok(Vec::new());
        }

        let records: Vec<_> =
            variables.iter().map(|(name, parts)| (name.clone(), staging::record_parts(parts))).collect();
        let file = secrets
            .write_environment(&records, self.owner.map(|_| user.id))
            .map_err(|source| Error::Make { path: secrets.files(), source })?;

        let placeholders = variables.iter().map(|(name, _)| format!("{name}="));
        Ok(placeholders.chain([format!("BERTH_SECRET_ENV={}", file.display())]).collect())
    }
}

/// Changes a directory's owner to `user`, or makes it world-writable if that is not permitted. Other host
/// users still cannot access it, because they cannot enter the enclosing attempt directory.
fn grant_access(path: &Path, user: User) -> io::Result<()> {
    let chowned = chown(path, Some(Uid::from_raw(user.id)), Some(Gid::from_raw(user.group)));
    let is_owned = berth_shim::fault::if_available(chowned)?.is_some();
    let mode = if is_owned { OWNER_ONLY } else { WORLD_WRITABLE };
    fs::set_permissions(path, Permissions::from_mode(mode))
}

pub(crate) const PASSWD: &str = "/etc/passwd";

/// The user that a container starts as.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct User {
    pub(crate) id: u32,
    pub(crate) group: u32,
    /// If true, the image's `USER` is ignored: tenants control it, and it could name root or another run's user.
    pub(crate) is_restricted: bool,
}

impl User {
    /// Returns the user from the task's security settings, or else the run's user. Under an unprivileged
    /// agent, runs use the agent's user.
    pub(crate) fn restricted(launch: &Launch) -> User {
        let (id, group) = match launch.params.security.user.or(launch.user()) {
            Some(id) => (id, id),
            None => (Uid::effective().as_raw(), Gid::effective().as_raw()),
        };
        User { id, group, is_restricted: true }
    }

    pub(crate) fn owner(self) -> Owner {
        Owner { user: self.id, group: self.group }
    }

    /// Writes a passwd file. Images have no entry for the run's user, and software such as PostgreSQL and
    /// Spark fails without a user name and a home directory.
    pub(crate) fn write_passwd(self, path: &Path, home: &Path) -> io::Result<()> {
        let User { id, group, .. } = self;
        let home = home.display();
        let defaults = "root:x:0:0::/root:/bin/sh\nnobody:x:65534:65534::/nonexistent:/bin/false";
        fs::write(path, format!("berth:x:{id}:{group}::{home}:/bin/sh\n{defaults}\n"))?;
        fs::set_permissions(path, Permissions::from_mode(0o644))
    }
}
