//! Validates a launch against the node's policy and capabilities, and builds the launch spec for its shim.

use std::path::{Path, PathBuf};

use berth_shim::cgroup::CgroupSet;
use berth_shim::record::{LaunchSpec, SandboxSpec, VolumeSpec};
use berth_shim::sandbox::image::Image;
use berth_shim::{DEFAULT_PATH, OUTPUT_FILE, PROGRESS_SOCKET, SOCKET_IN_SANDBOX, TMP_DIR, WORK_DIR};
use berth_types::assignment::TRANSFER_DIR;
use berth_types::job_spec::{CAPABILITIES, Network};

use super::{Error, Launcher};
use crate::executor::{self, Launch};
use crate::networks::Networks;
use crate::staging;

impl Launcher {
    pub(super) fn order(&self, launch: &Launch, image: Option<Image>) -> Result<LaunchSpec, Error> {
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
        let upload = launch.what.upload.as_ref().map(|name| staging::folder(&config.uploads.join(name)));
        if !launch.what.volumes.is_empty() && !has_users {
            return Err(Error::no_sandbox("volumes need an agent that is root and"));
        }
        let (network, no_network) = self.network(launch)?;
        let volumes = launch.what.volumes.iter().map(|volume| VolumeSpec {
            from: config.volumes.join(&volume.dir),
            at: PathBuf::from(&volume.path),
            read_only: volume.read_only,
        });
        let upload = upload.transpose().map_err(Error::Upload)?;
        let own_program =
            transfer.iter().filter(|_| matches!(launch.what.program, executor::Program::Transfer));
        let sandbox = self.machine.isolation.sandbox.then(|| SandboxSpec {
            no_network,
            upload,
            name_servers: network
                .as_ref()
                .and(self.machine.isolation.networks.as_ref())
                .and_then(Networks::name_servers),
            network,
            volumes: volumes.collect(),
            root: config.root_dir.clone(),
            image: image.as_ref().map(|image| image.root.clone()),
            shows: config.policy.host_paths.iter().chain(own_program).cloned().collect(),
            shares: config.policy.writable_paths.clone(),
            shares_owner: launch.files_user(),
            user: launch.what.rights.user.or(launch.user()),
            owner: launch.user(),
            // Through this group, another user reaches the directory of the run.
            groups: Vec::from_iter(launch.what.rights.user.and(launch.user())),
            capabilities: launch.what.rights.capabilities.iter().filter_map(|name| number_of(name)).collect(),
            devices: launch.what.rights.devices.iter().map(PathBuf::from).collect(),
            all_system_calls: launch.what.rights.all_system_calls,
        });
        let environment = environment(launch, dir, sandbox.is_some(), image);
        Ok(LaunchSpec {
            attempt: launch.attempt.0,
            name: launch.name.clone(),
            boot_id: self.machine.boot_id.clone(),
            command,
            environment,
            run_dir: launch.what.run_dir.as_ref().map(PathBuf::from),
            needs_run_dir: launch.what.needs_run_dir,
            namespaces: self.machine.isolation.namespaces,
            sandbox,
            files: staging::orders(&launch.what.files),
            secrets: None,
            groups: CgroupSet::default(),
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

/// The number of a capability.
fn number_of(name: &str) -> Option<u8> {
    u8::try_from(CAPABILITIES.iter().position(|known| *known == name)?).ok()
}
