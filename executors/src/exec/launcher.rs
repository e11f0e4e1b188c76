//! Launches attempts: creates the cgroup, writes the launch spec and spawns the shim.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use berth_shim::cgroup::CgroupSet;
use berth_shim::process::Pidfd;
use berth_shim::record::{FailureSource, LAUNCH_SPEC_FILE, LaunchSpec, Record};
use berth_shim::supervisor::fork_server::ForkedShim;
use berth_types::reason::EndReason;
use nix::poll::{PollFd, PollFlags, poll};

use super::idle_shims::{ReusableShim, ReuseKey};
use super::request::{LaunchQueue, QueuedLaunch, Request, Spawned, WatcherHandle};
use super::{Host, endpoint, python};
use crate::cgroups::{self, CgroupLimits, Cgroups};
use crate::container::ports;
use crate::devices;
use crate::executor::{self, Kind, Launch, exit, function};
use crate::images::store::UnpackedImage;
use crate::secrets::SecretError;
use container::ContainerPlan;
pub(super) use container::install_init;

mod container;
mod launch_spec;

/// Minimum memory limit, in bytes, for a task to reuse resources set up for an earlier task. In a reused
/// sandbox, running out of memory during startup makes system calls fail instead of triggering an OOM kill,
/// which would hide the cause.
const MIN_MEMORY_FOR_REUSE: u64 = 4 << 20;
/// Maximum wait for an array task to start before the launcher moves on to the next one.
const START_STAGGER_MS: u16 = 30;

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
    Network(String),
    #[error("directory name {0} is not valid UTF-8")]
    DirName(String),
    #[error("{0}")]
    Group(#[from] cgroups::Error),
    #[error("cannot create {LAUNCH_SPEC_FILE}: {0}")]
    LaunchSpec(io::Error),
    #[error("cannot write {LAUNCH_SPEC_FILE}: {0}")]
    Write(io::Error),
    #[error("cannot start the task's supervisor process: {0}")]
    Spawn(io::Error),
}

impl Error {
    fn no_sandbox(what: &str) -> Error {
        Error::Refused(format!("{what} a sandbox, which this node's agent cannot create"))
    }

    fn failure_source(&self) -> FailureSource {
        match self {
            Error::StartedBefore | Error::NotExec | Error::NoCommand | Error::DirName(_) => {
                FailureSource::Task
            }
            Error::Devices(devices::Error::Fractional(_)) | Error::Container(_) => FailureSource::Task,
            Error::Refused(_) | Error::Ports(_) => FailureSource::MissingProgram,
            Error::Python(error) => error.failure_source(),
            Error::Secrets(missing) => missing.failure_source(),
            Error::Devices(_)
            | Error::Network(_)
            | Error::Group(_)
            | Error::LaunchSpec(_)
            | Error::Write(_)
            | Error::Spawn(_) => FailureSource::Node,
        }
    }

    /// Returns `true` if the attempt's cgroup was created before this error and may contain processes.
    fn leaves_group(&self, host: &Host) -> bool {
        host.cgroups().is_some() && matches!(self, Error::Write(_) | Error::Spawn(_))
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
    pub(super) fn run(self, queue: &LaunchQueue) {
        while let Some(QueuedLaunch { launch, image, stopped }) = queue.next() {
            let attempt = launch.attempt;
            let command = if stopped.load(Ordering::Acquire) {
                let reason = EndReason::Cancelled("stopped before it started".into());
                Request::NotStarted { attempt, reason, fault: FailureSource::Task, leaves_group: false }
            } else {
                self.outcome(&launch, self.launch(&launch, image))
            };
            self.watcher.send(command);
        }
    }

    fn outcome(&self, launch: &Launch, launched: Result<Spawned, Error>) -> Request {
        let attempt = launch.attempt;
        match launched {
            Ok(spawned) => Request::Spawned { attempt, spawned },
            Err(error) => {
                if !matches!(error, Error::StartedBefore) {
                    // Record the result so that log readers and a restarted agent see it too.
                    exit::record_not_started(&launch.dir, &error.to_string(), error.failure_source());
                }
                let reason = EndReason::StartFailed(error.to_string().into());
                let leaves_group = error.leaves_group(&self.host);
                if !leaves_group {
                    self.host.release_network(&launch.name);
                    self.host.config.secrets.remove(Kind::Exec, &launch.name);
                    if !matches!(error, Error::StartedBefore) {
                        self.host.config.devices.release(attempt);
                    }
                }
                Request::NotStarted { attempt, reason, fault: error.failure_source(), leaves_group }
            }
        }
    }

    fn launch(&self, launch: &Launch, image: Option<UnpackedImage>) -> Result<Spawned, Error> {
        let has_memory = launch.params.limits.memory_max.is_none_or(|bytes| bytes >= MIN_MEMORY_FOR_REUSE);
        let key = ReuseKey::of(launch).filter(|_| has_memory);
        let idle = key.as_ref().and_then(|key| self.host.idle_shims.take(key));
        if let Some(networks) = &self.host.isolation.networks
            && let Some((_, ReusableShim { network: Some(network), .. })) = &idle
        {
            networks.prefer(&launch.name, network);
        }
        let container =
            image.as_ref().map(|image| ContainerPlan::new(&self.host.config, launch, image)).transpose()?;
        let mut spec = self.build_spec(launch, container.as_ref())?;
        // An existing file means that the attempt was already started. The lock belongs to the open file
        // description, which the shim inherits, so it is held until the shim exits.
        let mut file = create_spec_file(launch)?;
        file.lock().map_err(Error::LaunchSpec)?;
        function::expect_result(launch, &spec.command).map_err(Error::Write)?;
        launch.reserve_host_ports(self.host.config.registry.as_deref()).map_err(Error::Refused)?;
        endpoint::attach(&self.host, launch, &mut spec).map_err(Error::Network)?;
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
        self.host.identities.provide(launch, &mut spec).map_err(Error::Refused)?;
        if let Some(cgroups) = self.host.cgroups() {
            if let Some(preload) = &mut spec.preload
                && cgroups.mode() != cgroups::Mode::V1
            {
                preload.parking = cgroups.parking()?;
            }
            let slot = idle.as_ref().and_then(|(_, shim)| shim.slot.as_deref());
            spec.cgroups = provide_cgroups(cgroups, launch, key.as_ref(), slot)?;
            spec.earlier_cpu_us = slot.map_or(0, |_| spec.cgroups.cpu_us());
            spec.shim_cgroups = cgroups.shim_groups();
        }
        // If writing the spec or spawning the shim fails, the watcher empties the cgroup before reporting the
        // result, because a shim that was spawned and then killed may already have started the task.
        file.write_all(&spec.encode()).map_err(Error::Write)?;
        let key = key.filter(|_| spec.warm_sandbox_obstacle().is_none());
        let spawned = self.spawn(launch, &spec, file, key, idle).map_err(Error::Spawn)?;
        if spawned.reusable.is_some() {
            // Stagger the starts of array tasks so that they can reuse shims. If they all started together,
            // each would need its own shim, and they would all finish together.
            let _ = poll(&mut [PollFd::new(spawned.status.as_fd(), PollFlags::POLLIN)], START_STAGGER_MS);
        }
        Ok(spawned)
    }

    /// Spawns the shim. This process runs no code between fork and exec, so spawning is fast regardless of
    /// the agent's memory size. The shim gets an empty environment; the task's environment is in the launch
    /// spec. If `key` is set, the task can go to the `idle` shim, and its shim may be reused for further tasks.
    fn spawn(
        &self,
        launch: &Launch,
        spec: &LaunchSpec,
        file: File,
        key: Option<ReuseKey>,
        mut idle: Option<(Pidfd, ReusableShim)>,
    ) -> io::Result<Spawned> {
        let (status_reader, status_writer) = io::pipe()?;
        if let Some(fork_server) = &self.host.fork_server {
            let dir = std::path::absolute(&launch.dir)?;
            let network =
                spec.preload.as_ref().and(spec.sandbox.as_ref()).and_then(|sandbox| sandbox.network.clone());
            while let Some((shim, reusable)) =
                key.as_ref().and_then(|key| idle.take().or_else(|| self.host.idle_shims.take(key)))
            {
                if reusable.channel.send_attempt(&dir, &file, &status_writer) {
                    let reusable = Some(ReusableShim { network, ..reusable });
                    return Ok(Spawned { pid: None, shim, status: status_reader, reusable });
                }
            }
            if let Some(ForkedShim { shim, channel }) =
                fork_server.spawn_shim(&dir, &file, &status_writer, key.is_some())?
            {
                let reusable =
                    key.zip(channel).map(|(key, channel)| ReusableShim { key, network, slot: None, channel });
                return Ok(Spawned { pid: None, shim, status: status_reader, reusable });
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
        Ok(Spawned { pid: Some(pid), shim, status: status_reader, reusable: None })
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

/// Creates or reuses the cgroups of an attempt. `slot` is that of the idle shim which will run it.
fn provide_cgroups(
    cgroups: &Cgroups,
    launch: &Launch,
    key: Option<&ReuseKey>,
    slot: Option<&str>,
) -> Result<CgroupSet, cgroups::Error> {
    let limits = limits(&launch.params.limits);
    let tenant = &launch.params.labels.tenant;
    if launch.params.runtime.share_sandbox && cgroups.mode() != cgroups::Mode::V1 {
        return cgroups.acquire_slot(&launch.name, tenant, &limits, slot);
    }
    cgroups.assign_tenant(&launch.name, tenant, &limits)?;
    match key {
        Some(ReuseKey::Array(array)) => cgroups.create_for(array.clone(), &launch.name, &limits),
        Some(ReuseKey::Preload { .. }) | None => cgroups.create(&launch.name, &limits),
    }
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
