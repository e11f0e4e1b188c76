//! Launches attempts: makes the control group, writes the order, and starts the shim.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use berth_core::job_spec::{CAPABILITIES, Network};
use berth_core::orders::TRANSFER_DIR;
use berth_core::reason::EndReason;
use berth_shim::group::Groups;
use berth_shim::image::Image;
use berth_shim::process::Pidfd;
use berth_shim::record::{Fault, ORDER_FILE, Record, SandboxOrder, ShimOrder, VolumeOrder};
use berth_shim::{DEFAULT_PATH, OUTPUT_FILE, PROGRESS_SOCKET, SOCKET_IN_SANDBOX, TMP_DIR, WORK_DIR};

use super::queue::Queue;
use super::request::{Request, Spawned, WatcherHandle, Work};
use super::{Machine, images};
use crate::cgroups::{self, GroupLimits};
use crate::ending;
use crate::executor::{self, Kind, Launch};
use crate::secrets::Missing;
use crate::{devices, files, networks, uploads};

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
    ShimOrder(io::Error),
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
            | Error::ShimOrder(_)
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
            // This comes first, because somebody may stop the task while its image is unpacked.
            let image = images::of(&self.machine, &launch).map_err(Error::Refused);
            let command = if stopped.load(Ordering::Acquire) {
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
                    ending::record_not_started(&launch.dir, &error.to_string(), error.fault());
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
        file.lock().map_err(Error::ShimOrder)?;
        let devices = self.machine.config.devices.take(Kind::Exec, launch.attempt, &launch.what.resources)?;
        order.environment.extend(devices.variables);
        if let Some(sandbox) = &mut order.sandbox {
            sandbox.devices.extend(devices.paths.iter().map(PathBuf::from));
            sandbox.groups = devices.groups;
        }
        order.secrets = self.machine.config.secrets.prepare(launch)?;
        if let Some(cgroups) = self.machine.cgroups() {
            order.groups = cgroups.create(&launch.name, &limits(&launch.what.limits))?;
            order.shim_groups = cgroups.shim_groups();
        }
        // A shim that was started and ended again can have begun the task. So after either error, the watcher
        // clears the group before it reports the end.
        file.write_all(&order.encode()).map_err(Error::Write)?;
        self.spawn(launch, file).map_err(Error::Spawn)
    }

    fn order(&self, launch: &Launch, image: Option<Image>) -> Result<ShimOrder, Error> {
        let transfer = &self.machine.config.transfer_program;
        let command = match (&launch.what.program, transfer) {
            (executor::Program::Exec { command, .. }, _) => command.clone(),
            (executor::Program::Transfer, Some(program)) => {
                vec![program.display().to_string(), TRANSFER_DIR.to_owned()]
            }
            (executor::Program::Transfer, None) => {
                return Err(Error::Refused(
                    "the program berth-transfer is not on the node any more".to_owned(),
                ));
            }
            _ => return Err(Error::NotExec),
        };
        if command.first().is_none_or(String::is_empty) {
            return Err(Error::NoCommand);
        }
        let dir = launch.dir.to_str().ok_or_else(|| Error::DirName(launch.dir.display().to_string()))?;
        let config = &self.machine.config;
        if launch.what.upload.is_some() && !self.machine.isolation.sandbox {
            return Err(Error::no_sandbox("uploaded files need"));
        }
        // A user namespace of an ordinary user has no other users, and no rights on the machine.
        let has_users = self.machine.isolation.sandbox && launch.user().is_some();
        if !launch.what.rights.is_usual() && !has_users {
            return Err(Error::no_sandbox("`rights` need an agent that is root and"));
        }
        if let Some(refusal) = config.policy.refusal(&launch.what.rights) {
            return Err(Error::Refused(refusal));
        }
        if let Some(device) = launch.what.rights.devices.iter().find(|path| !Path::new(path).exists()) {
            return Err(Error::Refused(format!("the node has no device {device}")));
        }
        let upload = launch.what.upload.as_ref().map(|name| uploads::folder(&config.uploads.join(name)));
        if !launch.what.volumes.is_empty() && !has_users {
            return Err(Error::no_sandbox("volumes need an agent that is root and"));
        }
        let (network, no_network) = self.network(launch)?;
        let volumes = launch.what.volumes.iter().map(|volume| VolumeOrder {
            from: config.volumes.join(&volume.dir),
            at: PathBuf::from(&volume.path),
            read_only: volume.read_only,
        });
        let upload = upload.transpose().map_err(Error::Upload)?;
        let own_program =
            transfer.iter().filter(|_| matches!(launch.what.program, executor::Program::Transfer));
        let sandbox = self.machine.isolation.sandbox.then(|| SandboxOrder {
            no_network,
            upload,
            name_servers: network.as_ref().and_then(|_| networks::name_servers()),
            network,
            volumes: volumes.collect(),
            root: config.root_dir.clone(),
            image: image.as_ref().map(|image| image.root.clone()),
            shows: config.policy.host_paths.iter().chain(own_program).cloned().collect(),
            shares: config.policy.writable_paths.clone(),
            shares_owner: launch.files_user(),
            user: launch.what.rights.user.or(launch.user()),
            owner: launch.user(),
            groups: Vec::new(),
            capabilities: launch.what.rights.capabilities.iter().filter_map(|name| number_of(name)).collect(),
            devices: launch.what.rights.devices.iter().map(PathBuf::from).collect(),
            all_system_calls: launch.what.rights.all_system_calls,
        });
        let environment = environment(launch, dir, sandbox.is_some(), image);
        Ok(ShimOrder {
            attempt: launch.attempt.0,
            name: launch.name.clone(),
            boot_id: self.machine.boot_id.clone(),
            command,
            environment,
            run_dir: launch.what.run_dir.as_ref().map(PathBuf::from),
            needs_run_dir: launch.what.needs_run_dir,
            namespaces: self.machine.isolation.namespaces,
            sandbox,
            files: files::orders(&launch.what.files),
            secrets: None,
            groups: Groups::default(),
            shim_groups: Vec::new(),
            end_with: config.end_with,
            leash: launch.leash_order(),
            open_files: config.open_files,
            log: config.log,
        })
    }

    /// Finds the network of a task: one of its own, none, or `None` for that of the node.
    fn network(&self, launch: &Launch) -> Result<(Option<PathBuf>, bool), Error> {
        let isolation = &self.machine.isolation;
        let own = || match &isolation.networks {
            Some(networks) => {
                let user = launch.user().unwrap_or_default();
                networks.take(&launch.name, user).map(Some).map_err(Error::Network)
            }
            None => Ok(None),
        };
        match launch.what.handling.network {
            Some(Network::None) if isolation.sandbox => Ok((None, true)),
            Some(Network::None) => Err(Error::no_sandbox("`network: none` needs")),
            Some(Network::Outbound) if isolation.networks.is_none() => Err(Error::Refused(
                "`network: outbound` needs a network for the task, and the agent of this node cannot make one"
                    .to_owned(),
            )),
            None | Some(Network::Outbound) => Ok((own()?, false)),
            Some(Network::Host) if self.machine.config.policy.host_network => Ok((None, false)),
            Some(Network::Host) => Err(Error::Refused(
                "`network: host` is not allowed on this node: its policy would need `host_network = true`"
                    .to_owned(),
            )),
        }
    }

    /// Starts the shim. No code of this process runs between fork and exec, so a large agent does not make it
    /// slow. The shim's environment is empty; that of the task is in the order.
    fn spawn(&self, launch: &Launch, order: File) -> io::Result<Spawned> {
        let (said, says) = io::pipe()?;
        if let Some(nursery) = &self.machine.nursery {
            let dir = std::path::absolute(&launch.dir)?;
            if let Some(shim) = nursery.bear(&dir, &order, &says)? {
                return Ok(Spawned { pid: None, shim, said });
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
        Ok(Spawned { pid: Some(pid), shim, said })
    }
}

/// The variables of the job, then those of the image, then those that every program expects. Nothing comes from the
/// agent's own environment, because a task must not depend on how its agent was started.
fn environment(launch: &Launch, dir: &str, has_sandbox: bool, image: Option<Image>) -> Vec<(String, String)> {
    let (socket, tmp) = match has_sandbox {
        true => (SOCKET_IN_SANDBOX.to_owned(), "/tmp".to_owned()),
        false => (format!("{dir}/{PROGRESS_SOCKET}"), format!("{dir}/{TMP_DIR}")),
    };
    let usual = [
        ("BERTH_OUTPUT", format!("{dir}/{OUTPUT_FILE}")),
        ("PATH", DEFAULT_PATH.to_owned()),
        ("HOME", format!("{dir}/{WORK_DIR}")),
        ("TMPDIR", tmp),
        ("BERTH_SOCK", socket.clone()),
        ("NOTIFY_SOCKET", socket),
    ];
    // The task could not write to a home in the image.
    let of_image = image.into_iter().flat_map(|image| image.environment).filter(|(key, _)| key != "HOME");
    let mut environment = launch.what.env.clone();
    for (key, value) in of_image.chain(usual.map(|(key, value)| (key.to_owned(), value))) {
        if environment.iter().all(|(set, _)| *set != key) {
            environment.push((key, value));
        }
    }
    environment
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
        Err(error) => Err(Error::ShimOrder(error)),
    }
}

/// The number of a capability.
fn number_of(name: &str) -> Option<u8> {
    u8::try_from(CAPABILITIES.iter().position(|known| *known == name)?).ok()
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
