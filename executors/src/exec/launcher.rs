//! Launches attempts: makes the control group, writes the order, and starts the shim.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use berth_shim::process::Pidfd;
use berth_shim::record::{Fault, ORDER_FILE, Record};
use berth_shim::sandbox::image::Image;
use berth_shim::supervisor::fork_server::ForkedShim;
use berth_types::reason::EndReason;
use nix::poll::{PollFd, PollFlags, poll};

use super::idle_shims::Stay;
use super::request::{Queue, Request, Spawned, WatcherHandle, Work};
use super::{Machine, images};
use crate::cgroups::{self, GroupLimits};
use crate::devices;
use crate::executor::{self, Array, Kind, Launch, exit};
use crate::secrets::Missing;

mod launch_spec;

/// A task with fewer bytes of memory gets everything new. On a base, the kernel does not kill a start that lacks memory: its
/// calls fail, and that would look like a fault of the node.
const REUSE_MEMORY_MIN: u64 = 4 << 20;
/// How long a launcher waits for a task of an array to begin before it launches the next one.
const START_PATIENCE_MS: u16 = 30;

/// Why a launch failed.
#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("it was started once already: its directory holds {ORDER_FILE}")]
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
    Secrets(#[from] Missing),
    #[error("cannot make a network for the task: {0}")]
    Network(String),
    #[error("cannot unpack the uploaded files: {0}")]
    Upload(io::Error),
    #[error("the directory {0} has a name that is no text")]
    DirName(String),
    #[error("{0}")]
    Group(#[from] cgroups::Error),
    #[error("cannot make {ORDER_FILE}: {0}")]
    LaunchSpec(io::Error),
    #[error("cannot write {ORDER_FILE}: {0}")]
    Write(io::Error),
    #[error("cannot start the supervisor: {0}")]
    Spawn(io::Error),
}

impl Error {
    fn no_sandbox(what: &str) -> Error {
        Error::Refused(format!("{what} a sandbox, and the agent of this node cannot make one"))
    }

    fn fault(&self) -> Fault {
        match self {
            Error::StartedBefore | Error::NotExec | Error::NoCommand | Error::DirName(_) => Fault::Task,
            Error::Devices(devices::Error::Part(_)) => Fault::Task,
            Error::Refused(_) => Fault::Lacking,
            Error::Secrets(missing) => missing.fault(),
            Error::Devices(_)
            | Error::Network(_)
            | Error::Upload(_)
            | Error::Group(_)
            | Error::LaunchSpec(_)
            | Error::Write(_)
            | Error::Spawn(_) => Fault::Node,
        }
    }

    /// Returns true when the attempt's own group was made before this error, so that something may be in it.
    fn leaves_group(&self, machine: &Machine) -> bool {
        machine.cgroups().is_some() && matches!(self, Error::Write(_) | Error::Spawn(_))
    }
}

/// A thread that launches.
#[derive(Debug)]
pub(super) struct Launcher {
    machine: Arc<Machine>,
    watcher: WatcherHandle,
}

impl Launcher {
    pub(super) fn new(machine: Arc<Machine>, watcher: WatcherHandle) -> Launcher {
        Launcher { machine, watcher }
    }

    /// Launches until the executor is gone.
    pub(super) fn run(self, queue: &Queue) {
        while let Some(Work { launch, stopped }) = queue.next() {
            let attempt = launch.attempt;
            // Somebody may also stop the task while its image is unpacked.
            let is_stopped = || stopped.load(Ordering::Acquire);
            let image = if is_stopped() {
                Ok(None)
            } else {
                images::of(&self.machine, &launch).map_err(Error::Refused)
            };
            let command = if is_stopped() {
                let reason = EndReason::Cancelled("a stop before it began".into());
                Request::NotStarted { attempt, reason, fault: Fault::Task, leaves_group: false }
            } else {
                self.outcome(&launch, image.and_then(|image| self.launch(&launch, image)))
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
                    // With this record, readers of the log and a restarted agent know the end as well.
                    exit::record_not_started(&launch.dir, &error.to_string(), error.fault());
                }
                let reason = EndReason::StartFailed(error.to_string().into());
                let leaves_group = error.leaves_group(&self.machine);
                if !leaves_group {
                    self.machine.give_network_back(&launch.name);
                    self.machine.config.secrets.remove(Kind::Exec, &launch.name);
                    if !matches!(error, Error::StartedBefore) {
                        self.machine.config.devices.give_back(attempt);
                    }
                }
                Request::NotStarted { attempt, reason, fault: error.fault(), leaves_group }
            }
        }
    }

    fn launch(&self, launch: &Launch, image: Option<Image>) -> Result<Spawned, Error> {
        let mut order = self.order(launch, image)?;
        // If the file exists, this attempt was started before. The lock is held from here until the shim is
        // gone, because it belongs to the open file, which the shim inherits.
        let mut file = create_order(launch)?;
        file.lock().map_err(Error::LaunchSpec)?;
        let devices = self.machine.config.devices.take(Kind::Exec, launch.attempt, &launch.what.resources)?;
        order.environment.extend(devices.variables);
        if let Some(sandbox) = &mut order.sandbox {
            sandbox.devices.extend(devices.paths.iter().map(PathBuf::from));
            sandbox.groups.extend(devices.groups);
        }
        order.secrets = self.machine.config.secrets.prepare(launch)?;
        let has_memory = launch.what.limits.memory_max.is_none_or(|bytes| bytes >= REUSE_MEMORY_MIN);
        let array = launch.array().filter(|_| has_memory);
        if let Some(cgroups) = self.machine.cgroups() {
            let limits = limits(&launch.what.limits);
            order.groups = match &array {
                Some(array) => cgroups.create_for(array.clone(), &launch.name, &limits)?,
                None => cgroups.create(&launch.name, &limits)?,
            };
            order.shim_groups = cgroups.shim_groups();
        }
        // A shim that was started and ended again can have begun the task. So after either error, the watcher
        // clears the group before it reports the end.
        file.write_all(&order.encode()).map_err(Error::Write)?;
        // A shim that stays costs more for the first task, and only arrays gain that back.
        let array = array.filter(|_| order.may_have_base());
        let spawned = self.spawn(launch, file, array).map_err(Error::Spawn)?;
        if spawned.stay.is_some() {
            // If all tasks of a burst began at once, each would need a shim, and all would end at once.
            let _ = poll(&mut [PollFd::new(spawned.said.as_fd(), PollFlags::POLLIN)], START_PATIENCE_MS);
        }
        Ok(spawned)
    }

    /// Starts the shim. No code of this process runs between fork and exec, so a large agent does not make it
    /// slow. The shim's environment is empty; that of the task is in the order. It may stay for further tasks of the `array`.
    fn spawn(&self, launch: &Launch, order: File, array: Option<Array>) -> io::Result<Spawned> {
        let (said, says) = io::pipe()?;
        if let Some(nursery) = &self.machine.nursery {
            let dir = std::path::absolute(&launch.dir)?;
            while let Some((shim, stay)) =
                array.as_ref().and_then(|array| self.machine.free_shims.take(array))
            {
                if stay.line.give(&dir, &order, &says) {
                    return Ok(Spawned { pid: None, shim, said, stay: Some(stay) });
                }
            }
            if let Some(ForkedShim { shim, line }) = nursery.bear(&dir, &order, &says, array.is_some())? {
                let stay = array.zip(line).map(|(array, line)| Stay { array, line });
                return Ok(Spawned { pid: None, shim, said, stay });
            }
        }
        let child = Command::new(&self.machine.config.shim_program)
            .arg(berth_shim::SHIM)
            .arg(&launch.dir)
            .env_clear()
            .stdin(order)
            .stdout(says)
            .stderr(Stdio::null())
            .spawn()?;
        let (pid, shim) = handle_on(child, Pidfd::of_child)?;
        Ok(Spawned { pid: Some(pid), shim, said, stay: None })
    }
}

/// Returns the pid of a child that was just started, and a handle on it. The pid stays taken until the
/// watcher has waited for the child. Without a handle the end of the child would not be noticed, so the child
/// is then killed, and its task with it.
fn handle_on(mut child: Child, open: impl FnOnce(i32) -> io::Result<Pidfd>) -> io::Result<(i32, Pidfd)> {
    let pid = i32::try_from(child.id()).map_err(io::Error::other);
    let handle = pid.and_then(|pid| Ok((pid, open(pid)?)));
    if handle.is_err() {
        let _ = child.kill();
        let _ = child.wait();
    }
    handle
}

fn create_order(launch: &Launch) -> Result<File, Error> {
    let path = launch.dir.join(ORDER_FILE);
    match OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(path) {
        Ok(file) => Ok(file),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Err(Error::StartedBefore),
        Err(error) => Err(Error::LaunchSpec(error)),
    }
}

fn limits(limits: &executor::Limits) -> GroupLimits {
    GroupLimits {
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
    fn a_supervisor_that_cannot_be_watched_is_ended_before_the_launch_is_called_failed() {
        let child = Command::new("/bin/sleep").arg("300").spawn().unwrap();
        let process = Process::of(i32::try_from(child.id()).unwrap()).unwrap();
        let refused = handle_on(child, |_| Err(io::Error::from_raw_os_error(libc_emfile())));
        assert_eq!(refused.unwrap_err().raw_os_error(), Some(libc_emfile()));
        assert_ne!(Process::of(process.pid).ok(), Some(process), "it is dead and buried");
    }

    fn libc_emfile() -> i32 {
        nix::errno::Errno::EMFILE as i32
    }
}
