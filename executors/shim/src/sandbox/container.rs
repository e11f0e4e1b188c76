//! A sandbox that runs an image: a writable overlay as its root, and a user namespace in which the image's users
//! exist (`docs/design/sandbox.md#containers-in-the-sandbox`).
//!
//! The user namespace is entered last and owns no other namespace, so root in the container has power over its
//! files and processes, but not over its mounts or its network.
//!
//! `mounts` adds Berth's directories to the image, and `populate` fills empty volumes from it.

use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::unistd::Gid;

use super::idmap::{self, UserNamespace};
use super::overlay::Overlay;
use super::rootfs::Rootfs;
use super::seccomp;
use crate::cache::Lease;
use crate::fault::if_available;
use crate::ids::{ContainerIds, LAYER_OWNER, LentRange, Owner};
use crate::layout::{LAYER_DIR, WRITABLE_LAYER_DIR};
use crate::record::{ContainerSpec, FailureSource, LaunchSpec, SandboxSpec};
use crate::sys;
use mounts::Mounts;

mod mounts;
mod populate;

/// A failure to set up a container. The message is shown to the user.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("cannot mount the image: {0}")]
    Root(#[source] io::Error),
    #[error("cannot mount {} in the container: {source}", path.display())]
    Mount { path: PathBuf, source: io::Error },
    #[error("command `{0}` not found in the image")]
    NotFound(String),
    #[error("`{0}` in the image is not an executable file")]
    NotExecutable(String),
}

impl Error {
    pub(super) fn suspect(&self) -> FailureSource {
        match self {
            Error::Root(_) | Error::Mount { .. } => FailureSource::MissingProgram,
            Error::NotFound(_) | Error::NotExecutable(_) => FailureSource::Task,
        }
    }
}

/// A range of the host's user IDs, and leases that keep the image's layers in the cache. The shim holds them for as
/// long as the container has processes.
#[derive(Debug)]
pub(crate) struct Reservation {
    range: LentRange,
    _layers: Vec<Lease>,
}

impl Reservation {
    pub(crate) fn acquire(container: &ContainerSpec) -> io::Result<Reservation> {
        let range = LentRange::acquire()?;
        let leases = container.layers.iter().map(|entry| Lease::acquire(entry));
        Ok(Reservation { range, _layers: leases.collect::<Result<_, _>>()? })
    }
}

/// The root file system of a container, prepared before its process is cloned.
#[derive(Debug)]
pub(crate) struct ContainerRoot {
    mount_point: PathBuf,
    overlay: Overlay,
    /// Provides `/dev`, `/proc` and `/sys`.
    system: Rootfs,
    mounts: Mounts,
    program: String,
    /// The paths at which the program may be, in the order of `PATH`.
    candidates: Vec<PathBuf>,
}

impl ContainerRoot {
    /// Plans the container of the attempt in `dir`.
    pub(crate) fn plan(
        spec: &LaunchSpec,
        sandbox: &SandboxSpec,
        container: &ContainerSpec,
        dir: &Path,
        reservation: &Reservation,
    ) -> io::Result<(ContainerRoot, Credentials)> {
        let ids = ContainerIds {
            first_lent: reservation.range.first,
            large: &container.large_ids,
            start: container.user,
            task_user: sandbox.user.ok_or_else(|| io::Error::other("the agent does not run as root"))?,
        };
        let process_ids = ids.for_processes();
        let root_on_host = process_ids.get(Owner::ROOT).expect("every container has a root user");

        let own_groups = container.groups.iter().filter_map(|group| process_ids.groups.get(*group));
        let host_groups = own_groups.chain(sandbox.groups.iter().copied()).map(Gid::from_raw).collect();
        let namespace = UserNamespace::owned_by(sandbox.owner.unwrap_or(ids.task_user), &process_ids)?;
        let credentials = Credentials { namespace, user: container.user, host_groups };

        let layers: Vec<PathBuf> = container.layers.iter().map(|entry| entry.join(LAYER_DIR)).collect();
        let file_ids = UserNamespace::new(&ids.for_files(LAYER_OWNER))?;
        let root = ContainerRoot {
            mount_point: sandbox.root.clone(),
            overlay: Overlay::create(&layers, Some(&file_ids), &dir.join(WRITABLE_LAYER_DIR), root_on_host)?,
            system: Rootfs::plan_system(sandbox, spec)?,
            mounts: Mounts::plan(spec, sandbox, container, dir, &ids)?,
            program: container.program.clone(),
            candidates: program_candidates(spec, container),
        };
        Ok((root, credentials))
    }

    /// Builds the root file system and pivots into it. This process must be a fork with its own mount namespace.
    pub(crate) fn enter(&self, credentials: &Credentials) -> Result<(), Error> {
        self.system.assemble().map_err(|error| Error::Root(error.into()))?;
        let system = mounts::copy_system_dirs(&self.mount_point).map_err(Error::Root)?;
        self.overlay.enter(&self.mount_point).map_err(Error::Root)?;
        self.mounts.attach(&system, &credentials.namespace)?;

        // Look for the program now. Otherwise the init would exit with 126 or 127, which looks like a failure of the task.
        credentials.namespace.run_without_descriptors(|| self.find_program()).map_err(|error| {
            match error.kind() {
                io::ErrorKind::NotFound => Error::NotFound(self.program.clone()),
                io::ErrorKind::PermissionDenied => Error::NotExecutable(self.program.clone()),
                _ => Error::Root(error),
            }
        })
    }

    /// Fails as execvp(3) would: with `EACCES` if no existing candidate is executable, and with `ENOENT` if none exists.
    fn find_program(&self) -> io::Result<()> {
        let mut error = Errno::ENOENT;
        for candidate in &self.candidates {
            let Some(file) = if_available(candidate.metadata())? else { continue };
            let is_executable = file.permissions().mode() & 0o111 != 0;
            if file.is_file() && is_executable {
                return Ok(());
            }
            error = Errno::EACCES;
        }
        Err(error.into())
    }
}

/// Returns the paths that execvp(3) would try.
fn program_candidates(spec: &LaunchSpec, container: &ContainerSpec) -> Vec<PathBuf> {
    let ContainerSpec { program, work_dir, .. } = container;
    if program.contains('/') {
        return vec![work_dir.join(program)];
    }
    std::env::split_paths(spec.search_path()).map(|dir| work_dir.join(dir).join(program)).collect()
}

/// The user of a container's processes.
#[derive(Debug)]
pub(crate) struct Credentials {
    namespace: UserNamespace,
    user: Owner,
    /// Supplementary groups, as the host sees them. Those of devices need not exist in the container.
    host_groups: Vec<Gid>,
}

impl Credentials {
    /// Returns the credentials of a running container, given the PID of its init.
    pub(crate) fn of_init(pid: i32, container: &ContainerSpec) -> io::Result<Credentials> {
        let namespace = UserNamespace(fs::File::open(format!("/proc/{pid}/ns/user"))?.into());

        let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
        let groups = status.lines().find_map(|line| line.strip_prefix("Groups:")).unwrap_or_default();
        let host_groups = groups.split_whitespace().flat_map(str::parse).map(Gid::from_raw).collect();
        Ok(Credentials { namespace, user: container.user, host_groups })
    }

    /// Switches to the container's user. After exec, root has exactly `capabilities`, and others have none.
    ///
    /// As under Docker, `no_new_privs` stays off, so that `sudo` works. A set-user-ID file can grant only the
    /// container's own IDs, because the kernel ignores the bit for any other owner.
    pub(crate) fn assume(&self, capabilities: &[u8], has_filter: bool) -> Result<(), Errno> {
        self.namespace.enter_as_root(&self.host_groups)?;
        sys::drop_capabilities(capabilities);
        if has_filter {
            sys::install_filter(seccomp::container_program())?;
        }
        idmap::switch_to(self.user)
    }
}
