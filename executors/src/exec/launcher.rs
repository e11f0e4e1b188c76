//! Launches attempts: finds or creates a slot, writes the launch spec and passes it to the shim.
//!
//! The *shim* is the process that builds a task's sandbox and supervises the task, and the *launch spec* is
//! the file that tells it what to run. A *slot* is a shim with its cgroups and network, which consecutive
//! tasks of a run can reuse.
//!
//! Launching can block, for example while secrets are fetched, so it happens on dedicated threads. Each takes
//! attempts from the launch queue, and hands either the shim or the error to the watcher thread, which
//! follows the attempt from then on.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use berth_shim::fault;
use berth_shim::process::Pidfd;
use berth_shim::record::{FailureSource, LAUNCH_SPEC_FILE, LaunchSpec, Record};
use berth_shim::supervisor::fork_server::ForkedShim;
use berth_types::reason::EndReason;

use super::request::{QueuedLaunch, Request, Spawned, WatcherHandle};
use super::slots::{self, HeldSlot, IdleSlot, ReusableShim, SlotKey};
use super::{Host, endpoint, identities, python, read_grants};
use crate::cgroups::{self, CgroupLimits, Cgroups};
use crate::container::ports;
use crate::executor::{self, Kind, Launch, exit, function};
use crate::images::store::UnpackedImage;
use crate::secrets::SecretError;
use crate::{devices, discovery, networks, volumes};
use container::ContainerPlan;
pub(super) use container::install_init;

mod container;
mod launch_spec;

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("the attempt was already started: its directory contains {LAUNCH_SPEC_FILE}")]
    StartedBefore,
    #[error("the exec executor cannot run this kind of program")]
    NotExec,
    #[error("the command is empty")]
    NoCommand,
    #[error("{0}")]
    Refused(String),
    #[error("{0}")]
    Devices(#[from] devices::Error),
    #[error("{0}")]
    Secrets(#[from] SecretError),
    #[error("{0}")]
    Python(#[from] python::Error),
    #[error("{0}")]
    Container(#[from] crate::container::Error),
    #[error("{0}")]
    Ports(#[from] ports::Error),
    #[error("cannot create the task's network: {0}")]
    Network(#[source] networks::Error),
    #[error("cannot create the task's network: {0}")]
    Endpoint(#[source] discovery::Error),
    #[error("{0}")]
    HostPorts(#[source] discovery::Error),
    #[error(transparent)]
    Identity(#[from] identities::Error),
    #[error(transparent)]
    ReadGrant(#[from] read_grants::Error),
    #[error(transparent)]
    Volume(#[from] volumes::Error),
    #[error("{0}")]
    Unusable(String),
    #[error("cannot {what}: {source}")]
    Host { what: &'static str, source: io::Error },
    #[error("directory name {0} is not valid UTF-8")]
    DirName(String),
    #[error("{0}")]
    Group(#[from] cgroups::Error),
    #[error("cannot create {LAUNCH_SPEC_FILE}: {0}")]
    LaunchSpec(#[source] io::Error),
    #[error("cannot write {LAUNCH_SPEC_FILE}: {0}")]
    Write(#[source] io::Error),
    #[error("cannot start the task's supervisor process: {0}")]
    Spawn(#[source] io::Error),
}

impl Error {
    /// `what` starts the sentence and includes its verb, as in "uploaded files require".
    fn no_sandbox(what: &str) -> Error {
        Error::Refused(format!("{what} a sandbox, which this node's agent cannot create"))
    }

    fn host(what: &'static str) -> impl Fn(io::Error) -> Error {
        move |source| Error::Host { what, source }
    }

    fn failure_source(&self) -> FailureSource {
        fault::blame(self, self.suspect())
    }

    fn suspect(&self) -> FailureSource {
        match self {
            Error::StartedBefore | Error::NotExec | Error::NoCommand | Error::DirName(_) => {
                FailureSource::Task
            }
            Error::Devices(devices::Error::Fractional(_)) | Error::Container(_) => FailureSource::Task,
            // `MissingProgram` stands for anything that this task needs and a healthy node lacks or refuses.
            // Another node may provide it.
            Error::Refused(_)
            | Error::Ports(_)
            | Error::HostPorts(_)
            | Error::Identity(_)
            | Error::ReadGrant(_)
            | Error::Volume(_) => FailureSource::MissingProgram,
            Error::Python(error) => error.suspect(),
            Error::Secrets(missing) => missing.suspect(),
            Error::Devices(_)
            | Error::Unusable(_)
            | Error::Host { .. }
            | Error::Network(_)
            | Error::Endpoint(_)
            | Error::Group(_)
            | Error::LaunchSpec(_)
            | Error::Write(_)
            | Error::Spawn(_) => FailureSource::Node,
        }
    }
}

/// A launcher thread.
#[derive(Debug)]
pub(super) struct Launcher {
    host: Arc<Host>,
    watcher: WatcherHandle,
}

impl Launcher {
    pub(super) fn new(host: Arc<Host>, watcher: WatcherHandle) -> Launcher {
        Launcher { host, watcher }
    }

    /// Launches queued attempts until the executor is dropped.
    pub(super) fn run(self) {
        while let Some(QueuedLaunch { launch, image, stopped }) = self.host.launches.next() {
            let _span = launch.span().entered();
            let attempt = launch.attempt;
            let command = if stopped.load(Ordering::Acquire) {
                let reason = EndReason::Cancelled("stopped before it started".into());
                Request::NotStarted { attempt, reason, fault: FailureSource::Task }
            } else {
                self.outcome(&launch, self.launch(&launch, image))
            };
            self.watcher.send(command);
        }
    }

    /// Turns the result of a launch into a message for the watcher.
    fn outcome(&self, launch: &Launch, launched: Result<Option<Spawned>, Error>) -> Request {
        let attempt = launch.attempt;
        match launched {
            Ok(Some(spawned)) => Request::Spawned { attempt, spawned },
            Ok(None) => Request::MaybeSpawned { attempt },
            Err(error) => {
                if !matches!(error, Error::StartedBefore) {
                    // Record the result so that log readers and a restarted agent see it too.
                    exit::record_not_started(&launch.dir, &error.to_string(), error.failure_source());
                }
                let reason = EndReason::StartFailed(error.to_string().into());
                Request::NotStarted { attempt, reason, fault: error.failure_source() }
            }
        }
    }

    /// Prepares everything that an attempt needs, and hands it to a shim.
    ///
    /// This does not clean up after an error, because a shim may already have started the task. The watcher
    /// kills whatever runs in the slot, and then removes the slot.
    ///
    /// Returns `None` if it is unknown whether the shim has started.
    fn launch(&self, launch: &Launch, image: Option<UnpackedImage>) -> Result<Option<Spawned>, Error> {
        // An existing file means that the attempt was already started. The lock belongs to the open file
        // description, which the shim inherits, so it is held until the shim has finished the attempt.
        let mut file = create_spec_file(launch)?;
        file.lock().map_err(Error::LaunchSpec)?;

        // The servers may have placed the attempt before they learned of this.
        if let Some(reason) = &self.host.isolation().unusable {
            return Err(Error::Unusable(reason.clone()));
        }

        let mut key = SlotKey::of(launch);
        let idle = self.acquire_slot(launch, key.as_ref());
        let slot = idle.as_ref().map_or(&launch.name, |idle| &idle.name);
        let mut spec = self.prepare(launch, slot, image)?;
        if let Some(cgroups) = self.host.cgroups() {
            add_cgroups(&cgroups, launch, &mut spec)?;
            self.host.slots.hold(&launch.name, HeldSlot::of(&spec));
        }

        // Only the complete spec shows whether another task may follow this one in the slot. If not, the shim
        // exits with the task, and a preloader (a Python fork server for later tasks) would be of no use.
        spec.may_reuse_slot = key.is_some() && slots::can_reuse_slot(launch, &spec);
        if !spec.may_reuse_slot {
            key = None;
            spec.preloader = None;
        }
        spec.warning = python::preload_warning(launch, &spec);

        file.write_all(&spec.encode()).map_err(Error::Write)?;
        self.spawn(launch, file, key, idle).map_err(Error::Spawn)
    }

    /// Takes an idle slot that matches `key`, or returns `None` if the attempt needs a new one.
    ///
    /// Slots whose cgroups may have recorded an OOM kill are discarded, because the next task in them would be
    /// reported as OOM-killed.
    fn acquire_slot(&self, launch: &Launch, key: Option<&SlotKey>) -> Option<IdleSlot> {
        loop {
            let idle = self.host.slots.acquire(launch, key)?;
            if self.host.groups_of(&launch.name).is_none_or(|groups| matches!(groups.oom_kills(), Ok(0))) {
                return Some(idle);
            }
            self.host.slots.end(&launch.name);
        }
    }

    /// Provides the task's network, devices and secrets, and returns its launch spec without the cgroups.
    fn prepare(
        &self,
        launch: &Launch,
        slot: &str,
        image: Option<UnpackedImage>,
    ) -> Result<LaunchSpec, Error> {
        let container =
            image.as_ref().map(|image| ContainerPlan::new(&self.host.config, launch, image)).transpose()?;
        let mut spec = self.build_spec(launch, slot, container.as_ref())?;
        function::expect_result(launch, &spec.command).map_err(Error::Write)?;

        launch.reserve_host_ports(self.host.config.registry.as_deref()).map_err(Error::HostPorts)?;
        endpoint::attach(&self.host, launch, &mut spec).map_err(Error::Endpoint)?;
        if let Some(container) = container {
            container.apply(&self.host.config, launch, &mut spec)?;
            self.host.add_container(&spec, image);
        }

        let devices =
            self.host.config.devices.allocate(Kind::Exec, launch.attempt, &launch.params.resources)?;
        spec.environment.extend(devices.variables);
        if let Some(sandbox) = &mut spec.sandbox {
            sandbox.devices.extend(devices.paths.iter().map(PathBuf::from));
            sandbox.groups.extend(devices.groups);
        }

        spec.secrets = self.host.config.secrets.prepare(Kind::Exec, launch)?;
        self.host.identities.provide(launch, &mut spec)?;
        Ok(spec)
    }

    /// Hands the locked launch spec `file` to a shim, using the first of these that is available:
    ///
    /// 1. The shim of the `idle` slot, if it is still alive.
    /// 2. A new shim from the fork server. If `key` is set, that shim may take further tasks.
    /// 3. A new child process with an empty environment; the task's environment is in the launch spec. No
    ///    code runs between fork and exec, so spawning is fast regardless of the agent's memory size.
    fn spawn(
        &self,
        launch: &Launch,
        file: File,
        key: Option<SlotKey>,
        idle: Option<IdleSlot>,
    ) -> io::Result<Option<Spawned>> {
        let (status_reader, status_writer) = io::pipe()?;
        if let Some(fork_server) = &self.host.fork_server {
            let dir = std::path::absolute(&launch.dir)?;
            if let Some(IdleSlot { shim, reusable, .. }) = idle
                && reusable.channel.send_attempt(&dir, &file, &status_writer)
            {
                return Ok(Some(Spawned {
                    pid: None,
                    shim,
                    status: status_reader,
                    reusable: Some(reusable),
                }));
            }
            if let Some(forked) = fork_server.spawn_shim(&dir, &file, &status_writer, key.is_some())? {
                let ForkedShim::Running { shim, channel } = forked else { return Ok(None) };
                let reusable = key.zip(channel).map(|(key, channel)| ReusableShim { key, channel });
                return Ok(Some(Spawned { pid: None, shim, status: status_reader, reusable }));
            }
        }

        let child = Command::new(&self.host.config.shim_program)
            .arg(berth_shim::SHIM)
            .arg(&launch.dir)
            .env_clear()
            .stdin(file)
            .stdout(status_writer)
            .stderr(Stdio::null())
            .spawn()?;
        let (pid, shim) = open_pidfd(child, Pidfd::of_child)?;
        Ok(Some(Spawned { pid: Some(pid), shim, status: status_reader, reusable: None }))
    }
}

/// Returns the PID of a newly spawned child and a pidfd for it. The PID cannot be reused until the watcher
/// reaps the child. Without a pidfd its exit would go unnoticed, so on failure the child is killed, along
/// with its task.
fn open_pidfd(mut child: Child, open: impl FnOnce(i32) -> io::Result<Pidfd>) -> io::Result<(i32, Pidfd)> {
    let pid = i32::try_from(child.id()).map_err(io::Error::other);
    let handle = pid.and_then(|pid| Ok((pid, open(pid)?)));
    if handle.is_err() {
        let _ = child.kill();
        let _ = child.wait();
    }
    handle
}

fn create_spec_file(launch: &Launch) -> Result<File, Error> {
    let path = launch.dir.join(LAUNCH_SPEC_FILE);
    match OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(path) {
        Ok(file) => Ok(file),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Err(Error::StartedBefore),
        Err(error) => Err(Error::LaunchSpec(error)),
    }
}

/// Adds the cgroups of the spec's slot, and creates them for its first attempt.
fn add_cgroups(cgroups: &Cgroups, launch: &Launch, spec: &mut LaunchSpec) -> Result<(), cgroups::Error> {
    spec.shim_cgroups = cgroups.shim_groups();

    // A slot is named after its first attempt.
    let reuses_slot = spec.slot != launch.name;
    if reuses_slot {
        spec.cgroups = cgroups.groups(&spec.slot);
        spec.earlier_cpu_us = spec.cgroups.cpu_us();
        return Ok(());
    }

    let limits = limits(&launch.params.limits);
    cgroups.assign_tenant(&spec.slot, &launch.params.labels.tenant, &limits)?;
    spec.cgroups = cgroups.create(&spec.slot, &limits)?;
    Ok(())
}

fn limits(limits: &executor::Limits) -> CgroupLimits {
    CgroupLimits {
        cpu_milli: limits.cpu_milli.unwrap_or(0),
        cpu_max: limits.cpu_max,
        memory_max: limits.memory_max,
        pids_max: limits.pids,
    }
}

#[cfg(test)]
mod tests {
    use berth_shim::process::Process;

    use super::*;

    #[test]
    fn kills_shim_if_pidfd_cannot_be_opened() {
        let child = Command::new("/bin/sleep").arg("300").spawn().unwrap();
        let process = Process::from_pid(i32::try_from(child.id()).unwrap()).unwrap();
        let result = open_pidfd(child, |_| Err(io::Error::from_raw_os_error(libc_emfile())));
        assert_eq!(result.unwrap_err().raw_os_error(), Some(libc_emfile()));
        assert_ne!(Process::from_pid(process.pid).ok(), Some(process), "the child is killed and reaped");
    }

    fn libc_emfile() -> i32 {
        nix::errno::Errno::EMFILE as i32
    }
}
