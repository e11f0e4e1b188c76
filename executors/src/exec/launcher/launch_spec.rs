//! Validates a launch against the node's policy and capabilities, and builds the launch spec for its shim.
//!
//! A `Launch` describes an attempt as the servers have assigned it. A `LaunchSpec` translates that into this
//! node's terms (command line, environment, mounts, users and network) for the shim, the process that builds
//! the sandbox and supervises the task. Building the spec has side effects: it acquires a network namespace,
//! opens volumes and creates the tenant's writable directories.

use std::collections::HashSet;
use std::io;
use std::path::{Path, PathBuf};

use berth_shim::cgroup::CgroupSet;
use berth_shim::fault::if_visible;
use berth_shim::record::{FileSpec, LaunchSpec, SandboxSpec, VolumeSpec};
use berth_shim::{
    DEFAULT_PATH, OUTPUT_FILE, PROGRESS_SOCKET, SANDBOX_DIR, SOCKET_IN_SANDBOX, TMP_DIR, WORK_DIR,
};
use berth_types::assignment::TRANSFER_DIR;
use berth_types::job_spec::{CAPABILITIES, Network};

use super::{ContainerPlan, Error, Launcher};
use crate::exec::egress::Egress;
use crate::exec::{python, read_grants};
use crate::executor::{self, Launch};
use crate::{staging, volumes};

/// Returns `berth-transfer` and the connectors next to it: `berth-connect` and `berth-connect-NAME`.
fn with_connectors(program: &Path) -> Result<Vec<PathBuf>, Error> {
    let mut programs =
        connectors_in(program.parent().unwrap_or(program)).map_err(Error::host("list the connectors"))?;
    programs.push(program.to_owned());
    Ok(programs)
}

fn connectors_in(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut connectors = Vec::new();
    for entry in if_visible(dir.read_dir())?.into_iter().flatten() {
        let path = entry?.path();
        let suffix = path.file_name().and_then(|name| name.to_str()?.strip_prefix("berth-connect"));
        if suffix.is_some_and(|suffix| suffix.is_empty() || suffix.starts_with('-'))
            && berth_durable::is_file(&path)?
        {
            connectors.push(path);
        }
    }
    Ok(connectors)
}

/// The network that a task gets on this node.
enum TaskNetwork {
    Disabled,
    Host,
    /// A network namespace of its own, at this path.
    Private(PathBuf),
}

impl Launcher {
    /// Builds the spec of an attempt that will run in the named `slot` (a reusable set of cgroups and a
    /// network). The caller adds the cgroups, the allocated devices, the secrets and the hostname.
    pub(super) fn build_spec(
        &self,
        launch: &Launch,
        slot: &str,
        container: Option<&ContainerPlan<'_>>,
    ) -> Result<LaunchSpec, Error> {
        let command = self.command(launch, container)?;
        let dir = launch.dir.to_str().ok_or_else(|| Error::DirName(launch.dir.display().to_string()))?;
        let config = &self.host.config;

        // Other programs expect uploaded files at a fixed path, which only a sandbox can provide. A Python
        // program finds them through its own path and `PYTHONPATH`, wherever they are.
        let is_python = matches!(launch.params.program, executor::Program::Python { .. });
        let project =
            staging::project_dir(&config.uploads, launch).map_err(Error::host("read the upload"))?;
        if project.is_some() && !is_python && !self.host.isolation().sandbox {
            return Err(Error::no_sandbox("uploaded files require"));
        }
        self.check_permissions(launch)?;

        let upload = launch.params.upload.as_ref().map(|name| staging::upload_dir(&config.uploads, name));
        let mut sandbox = self.sandbox_spec(launch, slot, container, upload.as_deref())?;
        self.apply_read_grant(launch, sandbox.as_mut())?;

        let is_transfer = launch.params.program == executor::Program::Transfer;
        let environment = environment(launch, dir, sandbox.is_some(), container, config.policy.search_path());
        let secret_env = launch.params.secret_env.iter();
        let mut spec = LaunchSpec {
            attempt: launch.attempt.0,
            name: launch.name.clone(),
            boot_id: self.host.boot_id.clone(),
            command,
            environment,
            secret_environment: secret_env
                .map(|(key, parts)| (key.clone(), staging::record_parts(parts)))
                .collect(),
            node_variables: Vec::new(),
            run_dir: launch.params.run_dir.as_ref().map(PathBuf::from),
            needs_run_dir: launch.params.needs_run_dir,
            namespaces: self.host.isolation().namespaces,
            sandbox,
            files: staging::file_specs(&launch.params.files),
            // A transfer only reads the upload, so it needs no copy of its own.
            project: if is_transfer { None } else { project },
            venv: None,
            preloader: None,
            slot: slot.to_owned(),
            may_reuse_slot: false,
            is_built_in: is_transfer,
            warning: None,
            secrets: None,
            cgroups: CgroupSet::default(),
            earlier_cpu_us: 0,
            shim_cgroups: Vec::new(),
            stop_with: config.end_with,
            stop: launch.stop_spec(),
            disconnect_timeout: launch.disconnect_spec(),
            open_files: config.open_files,
            log: config.log,
        };

        let egress = || Egress::from_env(&config.policy, &launch.params.labels.tenant);
        if spec.files.iter().any(FileSpec::is_download) {
            let egress = egress();
            spec.node_variables = [egress.proxy_variables(), egress.ca_variables()].concat();
        }
        if is_transfer {
            egress().add_to_transfer(&mut spec);
        }
        if let executor::Program::Python { python, .. } = &launch.params.program {
            self.host.python.prepare(launch, python, upload.as_deref(), &egress(), &mut spec)?;
        }
        Ok(spec)
    }

    /// Returns the program that the shim runs, followed by its arguments.
    fn command(&self, launch: &Launch, container: Option<&ContainerPlan<'_>>) -> Result<Vec<String>, Error> {
        let transfer = &self.host.config.transfer_program;
        let command = match (&launch.params.program, transfer) {
            (executor::Program::Exec { command }, _) => command.clone(),
            (executor::Program::Python { args, .. }, _) => {
                [python::INTERPRETER.to_owned()].into_iter().chain(args.iter().cloned()).collect()
            }
            (executor::Program::Transfer, Some(program)) => {
                vec![program.display().to_string(), TRANSFER_DIR.to_owned()]
            }
            (executor::Program::Transfer, None) => {
                return Err(Error::Refused("berth-transfer is no longer installed on the node".to_owned()));
            }
            _ => container.ok_or(Error::NotExec)?.command.words.clone(),
        };

        if command.first().is_none_or(String::is_empty) {
            return Err(Error::NoCommand);
        }
        Ok(command)
    }

    /// Returns true if the task gets a sandbox with a user of its own. That needs a root agent, because an unprivileged
    /// user namespace maps only one user and grants no privileges on the host.
    fn has_own_user(&self, launch: &Launch) -> bool {
        self.host.isolation().sandbox && launch.user().is_some()
    }

    /// Checks that the node can and may give the task its `security` settings and its volumes.
    fn check_permissions(&self, launch: &Launch) -> Result<(), Error> {
        let security = &launch.params.security;
        if !security.is_default() && !self.has_own_user(launch) {
            return Err(Error::no_sandbox("`security` settings require a root agent and"));
        }
        if let Some(rejection) = self.host.config.policy.rejection(security, &launch.params.labels.tenant) {
            return Err(Error::Refused(rejection));
        }
        for device in &security.devices {
            if if_visible(Path::new(device).metadata()).map_err(Error::host("look up a device"))?.is_none() {
                return Err(Error::Refused(format!("device {device} not found on the node")));
            }
        }

        if !launch.params.volumes.is_empty() && !self.has_own_user(launch) {
            return Err(Error::no_sandbox("volumes require a root agent and"));
        }
        Ok(())
    }

    /// Provides the task's network and directories, and describes its sandbox. Returns `None` on a node without sandboxes.
    fn sandbox_spec(
        &self,
        launch: &Launch,
        slot: &str,
        container: Option<&ContainerPlan<'_>>,
        upload: Option<&Path>,
    ) -> Result<Option<SandboxSpec>, Error> {
        let config = &self.host.config;
        let selected = self.network(launch, slot)?;
        let no_network = matches!(selected, TaskNetwork::Disabled);
        let network = match selected {
            TaskNetwork::Private(path) => Some(path),
            TaskNetwork::Disabled | TaskNetwork::Host => None,
        };

        let volumes = self.open_volumes(launch, container)?;
        config
            .policy
            .create_tenant_dirs(launch)
            .map_err(Error::host("create the tenant's writable directory"))?;
        if !self.host.isolation().sandbox {
            return Ok(None);
        }

        let resolv_conf = match &self.host.isolation().networks {
            Some(networks) if network.is_some() => {
                networks.name_servers().map_err(Error::host("provide a name server"))?
            }
            Some(_) | None => None,
        };
        let mut read_only_paths = config.policy.host_paths_for(launch);
        if launch.params.program == executor::Program::Transfer
            && let Some(program) = &config.transfer_program
        {
            read_only_paths.extend(with_connectors(program)?);
        }
        if container.is_none()
            && let Some(workstation) = &config.policy.workstation
        {
            read_only_paths.extend(workstation.program_paths.iter().cloned());
        }

        let security = &launch.params.security;
        Ok(Some(SandboxSpec {
            minimal_root: false,
            no_network,
            upload: upload.map(Path::to_path_buf),
            venv: None,
            resolv_conf,
            hosts: None,
            hostname: None,
            network,
            volumes,
            root: config.root_dir.clone(),
            container: None,
            shares_files: config.policy.shares_files(launch),
            read_only_paths,
            private_files: config.policy.private_files.clone(),
            reads_as_owner: config.policy.workstation.is_some(),
            writable_paths: config.policy.writable_paths_for(launch),
            writable_paths_owner: launch.files_user(),
            user: security.user.or(launch.user()),
            owner: launch.user(),
            // If `security.user` overrides the task's assigned user, the assigned ID becomes a supplementary
            // group, so that the task keeps its access to the run directory.
            groups: Vec::from_iter(security.user.and(launch.user())),
            capabilities: security.capabilities.iter().filter_map(|name| capability_number(name)).collect(),
            devices: security.devices.iter().map(PathBuf::from).collect(),
            disable_seccomp: security.disable_seccomp,
        }))
    }

    fn open_volumes(
        &self,
        launch: &Launch,
        container: Option<&ContainerPlan<'_>>,
    ) -> Result<Vec<VolumeSpec>, Error> {
        let config = &self.host.config;
        let mut volumes = Vec::new();
        for volume in &launch.params.volumes {
            let source = volumes::open(&config.volumes, volume, launch, container.map(ContainerPlan::owner))?;
            volumes.push(VolumeSpec {
                source,
                target: PathBuf::from(&volume.path),
                read_only: volume.read_only,
            });
        }
        Ok(volumes)
    }

    /// Restricts the sandbox of a transfer whose source is under a read grant. Does nothing for other tasks.
    ///
    /// A read grant is an entry of the node's policy that lets a tenant's transfers read a directory
    /// regardless of file permissions.
    fn apply_read_grant(&self, launch: &Launch, sandbox: Option<&mut SandboxSpec>) -> Result<(), Error> {
        let config = &self.host.config;
        let Some(paths) = read_grants::granted_paths(&config.policy, launch) else { return Ok(()) };
        let Some(program) = &config.transfer_program else { return Ok(()) };

        let sandbox = match sandbox {
            Some(sandbox) if self.has_own_user(launch) => sandbox,
            Some(_) | None => return Err(Error::no_sandbox("read grants require a root agent and")),
        };
        if !launch.params.security.is_default() {
            let reason = "a transfer that uses a read grant cannot have `security` settings; remove them";
            return Err(Error::Refused(reason.to_owned()));
        }

        let run_dir = launch.params.run_dir.as_ref().map(Path::new);
        Ok(read_grants::apply(sandbox, &paths, with_connectors(program)?, run_dir)?)
    }

    /// Selects the task's network, and acquires a namespace if it gets its own.
    fn network(&self, launch: &Launch, slot: &str) -> Result<TaskNetwork, Error> {
        let isolation = self.host.isolation();
        let tenant = &launch.params.labels.tenant;
        let private = || match &isolation.networks {
            Some(networks) => {
                let virtual_ip = launch.instance_name().map(|name| name.virtual_ip);
                networks.acquire(slot, tenant, virtual_ip).map(TaskNetwork::Private).map_err(Error::Network)
            }
            None => Ok(TaskNetwork::Host),
        };

        match launch.params.runtime.network {
            Some(Network::None) if isolation.sandbox => Ok(TaskNetwork::Disabled),
            Some(Network::None) => Err(Error::no_sandbox("`network: none` requires")),
            Some(Network::Outbound) if isolation.networks.is_none() => Err(Error::Refused(
                "`network: outbound` requires a task network, which this node's agent cannot create"
                    .to_owned(),
            )),
            None | Some(Network::Outbound) => private(),
            Some(Network::Host) if self.host.config.policy.host_network.tenants.includes(tenant) => Ok(TaskNetwork::Host),
            Some(Network::Host) => Err(Error::Refused(
                "`network: host` is not allowed on this node; its policy must grant `host_network` to the tenant"
                    .to_owned(),
            )),
        }
    }
}

/// Builds the environment from the job's variables, then the image's, then the defaults, in order of
/// precedence. Nothing is inherited from the agent, because a task must not depend on how its agent was
/// started.
fn environment(
    launch: &Launch,
    dir: &str,
    has_sandbox: bool,
    container: Option<&ContainerPlan<'_>>,
    host_search_path: &str,
) -> Vec<(String, String)> {
    let (socket, tmp) = if has_sandbox {
        (SOCKET_IN_SANDBOX.to_owned(), "/tmp".to_owned())
    } else {
        (format!("{dir}/{PROGRESS_SOCKET}"), format!("{dir}/{TMP_DIR}"))
    };
    let dir = if has_sandbox && container.is_none() { SANDBOX_DIR } else { dir };
    let own = [
        ("BERTH_OUTPUT", format!("{dir}/{OUTPUT_FILE}")),
        ("BERTH_SOCK", socket.clone()),
        ("NOTIFY_SOCKET", socket),
    ];
    let defaults = match container {
        Some(container) => container.variables(),
        // Without a locale, Java and others write `?` for every character outside ASCII.
        None => vec![
            ("HOME", format!("{dir}/{WORK_DIR}")),
            ("TMPDIR", tmp),
            ("LANG", "C.UTF-8".to_owned()),
            ("PATH", host_search_path.to_owned()),
        ],
    };

    let params = &launch.params;
    let mut environment = params.env.clone();
    let mut names: HashSet<&str> = params.env.iter().map(|(name, _)| name.as_str()).collect();
    names.extend(params.secret_env.iter().map(|(name, _)| name.as_str()));
    for (name, value) in own.into_iter().chain(defaults).chain([("PATH", DEFAULT_PATH.to_owned())]) {
        if names.insert(name) {
            environment.push((name.to_owned(), value));
        }
    }
    environment
}

/// Returns the kernel's number for a capability, which is its position in `CAPABILITIES`.
pub(super) fn capability_number(name: &str) -> Option<u8> {
    u8::try_from(CAPABILITIES.iter().position(|known| *known == name)?).ok()
}
