//! Builds an agent's executors from its configuration.

use std::path::PathBuf;
use std::sync::Arc;
use std::thread;

use berth_agent::{disk, journal};
use berth_daemon::open_files;
use berth_executors::devices::Devices;
use berth_executors::discovery::Registry;
use berth_executors::docker::{self, DisconnectConfig, ImageConfig, VolumeConfig};
use berth_executors::exec::{self, IsolationChoice};
use berth_executors::executor::{self, EventSink, Executor, Isolation};
use berth_executors::fake::{FakeExecutor, World};
use berth_executors::networks::Firewall;
use berth_executors::runtimes::{self, Runtimes};
use berth_executors::secrets::Secrets;
use berth_shim::process::Process;
use berth_shim::record::LogSizes;
use berth_types::id::JournalId;
use berth_types::job_spec::ExecutorKind;

use crate::failure::Failure;
use crate::{config, transfer_program};

/// Task launcher threads per core.
const LAUNCHERS_PER_CORE: usize = 2;
/// Directory under the agent's data directory that tracks the disconnect timeouts of containers.
const DISCONNECT_TIMEOUTS: &str = "disconnect-timeouts";
/// Empty mount point for the root filesystems of tasks, under the agent's data directory.
const ROOT: &str = "root";
/// Directory of mount points that give a container's user access to its volumes while the container starts.
const VOLUME_MOUNTS: &str = "places";
/// Directory under the agent's data directory that records pulled images.
const IMAGES: &str = "images";
/// Directory under the agent's data directory that records which devices are assigned to which attempts.
const DEVICES: &str = "devices";

/// What all executors of a node share.
pub(super) struct Node<'a> {
    pub(super) config: &'a config::Agent,
    pub(super) policy: &'a config::Policy,
    pub(super) name: &'a str,
    pub(super) secrets: Secrets,
    pub(super) firewall: Arc<Firewall>,
    /// Connects tasks to services.
    pub(super) registry: Arc<dyn Registry>,
}

/// Creates executors. If an executor's engine is missing, the executor is still created and reports itself as
/// unavailable.
pub(super) struct ExecutorFactory {
    runtimes: runtimes::Config,
    has_fake: bool,
    sink: EventSink,
}

impl ExecutorFactory {
    /// Creates a factory from the agent's configuration. `journal` is the ID of the agent's journal. If
    /// `end_with` is set, tasks stop when that process exits.
    pub(super) fn new(
        node: &Node<'_>,
        journal: JournalId,
        end_with: Option<Process>,
        sink: EventSink,
    ) -> Result<ExecutorFactory, Failure> {
        let is_enabled = |kind: &ExecutorKind| node.config.executors.iter().any(|name| name == kind.as_str());
        let runtimes = runtimes::Config {
            kinds: [ExecutorKind::Exec, ExecutorKind::Container].into_iter().filter(is_enabled).collect(),
            sandbox: exec_config(node, end_with)?,
            engine: docker_config(node, journal)?,
        };
        Ok(ExecutorFactory { runtimes, has_fake: is_enabled(&ExecutorKind::Fake), sink })
    }

    /// Creates the configured executors.
    pub(super) fn create_all(&self) -> Vec<Box<dyn Executor>> {
        let mut executors = Vec::new();

        // One executor serves all real kinds.
        if let Some(&kind) = self.runtimes.kinds.first() {
            executors.push(self.create(kind));
        }
        if self.has_fake {
            executors.push(self.create(ExecutorKind::Fake));
        }
        executors
    }

    /// Creates the executor for a kind. All real kinds share one, so it must be created only once.
    pub(super) fn create(&self, kind: ExecutorKind) -> Box<dyn Executor> {
        let sink = self.sink.clone();
        match kind {
            ExecutorKind::Exec | ExecutorKind::Transfer | ExecutorKind::Container => {
                Box::new(Runtimes::new(self.runtimes.clone(), sink))
            }
            ExecutorKind::Fake => Box::new(FakeExecutor::real_time(World::real_time(), sink)),
        }
    }
}

fn devices(config: &config::Agent) -> Devices {
    // This cannot fail, because the configuration has been validated.
    let all = config.other_resources().map(|(_, devices)| devices).unwrap_or_default();
    Devices { dir: config.data_dir.join(DEVICES), all }
}

fn docker_config(node: &Node<'_>, journal: JournalId) -> Result<docker::Config, Failure> {
    let &Node { config, policy, name, .. } = node;
    let disconnect_timeouts = DisconnectConfig {
        shim_program: std::env::current_exe()?,
        dir: config.data_dir.join(DISCONNECT_TIMEOUTS),
    };

    Ok(docker::Config {
        secrets: node.secrets.clone(),
        registry: Some(Arc::clone(&node.registry)),
        firewall: Arc::clone(&node.firewall),
        disconnect_timeouts: Some(disconnect_timeouts),
        host: config.docker_socket.clone(),
        images: ImageConfig {
            dir: Some(config.data_dir.join(IMAGES)),
            retention: config.image_retention.get(),
            // This cannot fail, because the configuration has been validated.
            bytes_max: config.image_bytes().unwrap_or(u64::MAX),
        },
        layers: std::path::absolute(config.data_dir.join(journal::LAYERS))?,
        policy: policy.clone(),
        devices: devices(config),
        volumes: VolumeConfig {
            shim_program: std::env::current_exe()?,
            dir: std::path::absolute(config.data_dir.join(disk::VOLUMES))?,
            staging_dir: std::path::absolute(config.data_dir.join(VOLUME_MOUNTS))?,
        },
        uploads: std::path::absolute(config.data_dir.join(journal::UPLOADS))?,
        trash: config.data_dir.join(disk::TRASH),
        agent: journal.to_string(),
        node: name.to_owned(),
        log: LogSizes::default(),
        sweep_interval: docker::SWEEP_INTERVAL,
    })
}

fn exec_config(node: &Node<'_>, end_with: Option<Process>) -> Result<exec::Config, Failure> {
    let &Node { config, policy, name, .. } = node;
    let root_dir = std::path::absolute(config.data_dir.join(ROOT))?;
    let cores = thread::available_parallelism().map_or(1, usize::from);

    Ok(exec::Config {
        secrets: node.secrets.clone(),
        registry: Some(Arc::clone(&node.registry)),
        firewall: Arc::clone(&node.firewall),
        transfer_program: transfer_program::locate(),
        shim_program: std::env::current_exe()?,
        cgroup_root: config.cgroup_root(name),
        isolation: IsolationChoice::Best,
        root_dir,
        policy: policy.clone(),
        devices: devices(config),
        volumes: std::path::absolute(config.data_dir.join(disk::VOLUMES))?,
        uploads: std::path::absolute(config.data_dir.join(journal::UPLOADS))?,
        python: python_config(config)?,
        end_with,
        // Only the agent needs the raised open file limit. Tasks get the original limit.
        open_files: Some(open_files::raise()?),
        log: LogSizes::default(),
        launchers: cores * LAUNCHERS_PER_CORE,
    })
}

fn python_config(config: &config::Agent) -> Result<exec::PythonConfig, Failure> {
    let config::Python { index, extra_indexes, find_links, ca_file, retention: _ } = config.python.clone();
    let dir = |variable: &str| std::env::var_os(variable).map(PathBuf::from).filter(|dir| dir.is_absolute());
    let data_home = dir("XDG_DATA_HOME").or_else(|| Some(dir("HOME")?.join(".local/share")));
    let search_path = std::env::var_os("PATH").unwrap_or_else(|| berth_shim::DEFAULT_PATH.into());

    Ok(exec::PythonConfig {
        cache: std::path::absolute(config.data_dir.join(journal::VENVS))?,
        search_path: std::env::split_paths(&search_path).collect(),
        interpreters: dir("UV_PYTHON_INSTALL_DIR").or_else(|| Some(data_home?.join("uv/python"))),
        index,
        extra_indexes,
        find_links,
        ca_file: ca_file.map(std::path::absolute).transpose()?,
    })
}

fn exec_health(executors: &[Box<dyn Executor>]) -> Option<executor::Health> {
    let mut offers = executors.iter().flat_map(|executor| executor.offered_kinds());
    offers.find_map(|(kind, health)| (kind == ExecutorKind::Exec).then_some(health))
}

/// Warnings about reduced isolation of `exec` tasks; empty if there are none.
pub(super) fn isolation_warnings(executors: &[Box<dyn Executor>]) -> Vec<String> {
    match exec_health(executors) {
        Some(executor::Health::Ready { missing, detail, .. }) if !missing.is_empty() => vec![detail],
        Some(executor::Health::Unavailable { reason }) => vec![format!("exec tasks cannot run: {reason}")],
        Some(executor::Health::Ready { .. }) | None => Vec::new(),
    }
}

/// Summarizes what `exec` tasks lack because the agent is not root. Returns `None` for a root agent, or if
/// they lack nothing or cannot run at all.
pub(super) fn rootless_summary(executors: &[Box<dyn Executor>]) -> Option<String> {
    if nix::unistd::geteuid().is_root() {
        return None;
    }
    let executor::Health::Ready { missing, .. } = exec_health(executors)? else { return None };

    let features = [
        (Isolation::Cgroups, "resource limits"),
        (Isolation::Sandbox, "a sandbox"),
        (Isolation::Network, "network isolation"),
    ];
    let lacking: Vec<&str> =
        features.iter().filter(|(feature, _)| missing.contains(feature)).map(|(_, text)| *text).collect();

    let (last, others) = lacking.split_last()?;
    let list =
        if others.is_empty() { (*last).to_owned() } else { format!("{} or {last}", others.join(", ")) };
    Some(format!("not running as root, so tasks run without {list}"))
}
