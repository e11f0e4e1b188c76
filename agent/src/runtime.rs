//! The agent daemon: the threads, sockets, clocks and executors around the [`Supervisor`](crate::supervisor::Supervisor).
//!
//! ```text
//! thread agent.effects:    EffectThread { journal, executors }
//!    ▲ batch of effects         │ results
//!    │                          ▼
//! thread agent.supervisor: Driver { Supervisor }  <── requests ── sessions, executor events, handles
//!    └─ one task per connection: the session stream and the log stream
//! ```
//! The driver never blocks on another part of the agent, so every other part may block on it: executors on
//! the event queue, and the effect thread on an executor. Any wait cycle would have to include the driver, so
//! deadlock is impossible.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::Duration;

use berth_daemon::metrics::{Health, Registry};
use berth_daemon::tasks::{OnFailure, Tasks};
use berth_executors::executor::{Event, EventSink, Executor, Recovered};
use berth_executors::inspect::Inspector;
use berth_proto::bearer::Bearer;
use berth_shim::fault;
use berth_tls::{Credentials, Dialer};
use berth_types::id::JournalId;
use berth_types::job_spec::ExecutorKind;
use berth_types::model::NodeFacts;
use berth_types::time::Millis;
use tokio::runtime;
use tokio::sync::{Mutex, mpsc};

use crate::cleanup::disk_quota::{self, DiskQuotas};
use crate::cleanup::run_dirs::RunDirs;
use crate::clock::Now;
use crate::disk::{FsDisk, quota};
use crate::effect::runner::{EffectRunner, Paths};
use crate::inventory::{Capacity, Inventory, SharedDir};
use crate::journal;
use crate::network::ServiceNetwork;
use crate::servers::{ServerFile, load_signed_epoch};
use crate::services::Monitors;
use crate::staging::{self, Stager};
use crate::supervisor::handle::{AgentHandle, Request};
use crate::supervisor::retention::Retention;
use crate::supervisor::{self, Recovery};
use connection::inspect::InspectHandler;
use connection::log_upload;
use connection::renewal::Renewer;
pub use connection::secrets::SecretClient;
use contact::ContactFile;
use driver::Driver;
use effect_thread::EffectThread;

mod connection;
mod contact;
mod driver;
mod effect_thread;
mod metrics;

/// Capacity of the executor event queue and of the request queue. Senders block when a queue is full.
const QUEUE_CAPACITY: usize = 1024;

#[derive(Debug, Clone)]
pub struct Config {
    /// The node's name; unique in the cluster.
    pub node: String,
    /// The agent's release, for display.
    pub version: String,
    /// Addresses of the servers to connect to, as `host:port` or `unix:/path`. Must not be empty.
    pub servers: Vec<String>,
    /// The metadata that the agent sends with each request.
    pub bearer: Bearer,
    /// Connects to remote servers.
    pub dialer: Dialer,
    /// The credentials that `dialer` presents, which the agent keeps renewed. `None` if it has never joined.
    pub keys: Option<Arc<Credentials>>,
    /// The client that executors use to fetch an attempt's secrets.
    pub secrets: Option<SecretClient>,
    /// Connects tasks to services. The executors must use it as their registry.
    pub network: Option<Arc<ServiceNetwork>>,
    /// The data directory. It must exist, and no other process may use it.
    pub data_dir: PathBuf,
    /// Operator overrides for the allocatable resources.
    pub capacity: Capacity,
    /// Operator-defined node attributes.
    pub attributes: BTreeMap<String, String>,
    /// Whether tenants may share the node even if it has no sandbox.
    pub no_sandbox: bool,
    /// A directory shared with other nodes, used for run directories.
    pub shared_dir: Option<SharedDir>,
    /// How long an attempt's logs are kept after the servers stop tracking the attempt.
    pub retention: Retention,
    /// Per-tenant disk quotas for the data directory; `None` disables them.
    pub disk: Option<quota::Settings>,
    /// If true, the agent stops all attempts on shutdown and waits for them, as `berth dev` requires.
    /// Otherwise they keep running and the next agent process adopts them.
    pub stop_tasks_on_exit: bool,
    /// Where the agent reports whether the servers accept its node.
    pub health: Health,
}

impl Config {
    /// Creates a configuration with defaults for all other settings.
    pub fn new(node: impl Into<String>, servers: Vec<String>, data_dir: impl Into<PathBuf>) -> Config {
        Config {
            node: node.into(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            servers,
            bearer: Bearer::default(),
            dialer: Dialer::Plain,
            keys: None,
            secrets: None,
            network: None,
            data_dir: data_dir.into(),
            capacity: Capacity::default(),
            attributes: BTreeMap::new(),
            no_sandbox: false,
            shared_dir: None,
            retention: Retention::default(),
            disk: None,
            stop_tasks_on_exit: false,
            health: Health::new(),
        }
    }
}

/// An agent startup error.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("the agent needs the address of at least one server")]
    NoServers,
    #[error("cannot use the directory {path}")]
    Directory {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error(transparent)]
    Journal(#[from] journal::Error),
    #[error("cannot read {what} from the kernel")]
    Kernel {
        what: &'static str,
        #[source]
        source: io::Error,
    },
    /// It is unknown which tasks are running. They are left alone, for the next agent process to adopt.
    #[error("cannot find out what has become of the node's tasks")]
    Recovery(#[source] io::Error),
    #[error("cannot spawn an agent thread")]
    Thread(#[source] io::Error),
}

/// Creates the channel for executor events. Pass the sink to each executor. The channel is bounded, and
/// executor threads block when it is full.
pub fn executor_events() -> (EventSink, Receiver<Event>) {
    sync_channel(QUEUE_CAPACITY)
}

/// Creates executors that are disabled in the configuration. See [`Deps::disabled`].
pub type DisabledExecutorFactory = Box<dyn FnMut(ExecutorKind) -> Option<Box<dyn Executor>> + Send>;

/// Returns the ID of the journal in a data directory, creating the journal if necessary. The ID distinguishes
/// agents that share a resource such as a container engine, even if their node names are equal. No other
/// process may use the directory.
///
/// # Errors
/// Returns an error if the journal is unusable.
pub fn journal_id(data_dir: &Path) -> Result<JournalId, Error> {
    Ok(journal::load_or_create_id(&mut FsDisk::new(data_dir.to_owned()), JournalId(random()?))?)
}

/// The dependencies of [`start`].
pub struct Deps {
    /// The enabled executors, at most one per kind.
    pub executors: Vec<Box<dyn Executor>>,
    /// Creates an executor of a disabled kind, or returns `None` if that is impossible. Called when the
    /// journal has attempts of that kind, because the operator may have changed the configuration while they
    /// were running.
    pub disabled: DisabledExecutorFactory,
    /// Executor events; see [`executor_events`].
    pub events: Receiver<Event>,
    /// The registry for the metrics served at `/metrics`.
    pub registry: Registry,
}

impl fmt::Debug for Deps {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kinds: Vec<ExecutorKind> =
            self.executors.iter().flat_map(|executor| executor.kinds()).copied().collect();
        f.debug_struct("Deps").field("executors", &kinds).finish_non_exhaustive()
    }
}

/// Starts an agent: reads the journal, recovers its attempts from the executors, and connects to a server.
/// The agent runs until `tasks` is stopped. A journal write failure stops the process.
///
/// Blocks until existing attempts are adopted. Must be called from a multi-threaded Tokio runtime.
///
/// # Errors
/// See [`Error`].
pub fn start(mut config: Config, mut deps: Deps, tasks: &Tasks) -> Result<AgentHandle, Error> {
    if config.servers.is_empty() {
        return Err(Error::NoServers);
    }

    config.bearer.epoch = fault::retry(|| load_signed_epoch(&config.data_dir))
        .map_err(|source| Error::Directory { path: config.data_dir.clone(), source })?;
    let mut inventory = inventory(&config)?;
    if let Some(network) = &config.network {
        network.adopt_proxy();
        network.advertise(&mut inventory.attributes);
    }

    let offered: BTreeSet<ExecutorKind> =
        deps.executors.iter().flat_map(|executor| executor.offered_kinds()).map(|(kind, _)| kind).collect();
    let health = || deps.executors.iter().flat_map(|executor| executor.offered_kinds());
    let facts = fault::retry(|| inventory.facts(health()))
        .map_err(|source| Error::Kernel { what: "the host's capacity", source })?;

    let data_dir = ensure_dir(config.data_dir.clone())?;
    let boot_id = boot_id()?;
    let contact = ContactFile::open(journal_id(&data_dir)?, &data_dir, &boot_id);
    let paths = Paths { data_dir: data_dir.clone(), contact: contact.path().to_owned() };

    let run_dirs = RunDirs::new(inventory.run_dirs.clone(), data_dir.clone());
    let own_run_dirs = config.shared_dir.is_none();
    let quotas = config
        .disk
        .map(|disk| DiskQuotas::open(disk, data_dir.clone(), run_dirs.clone(), own_run_dirs, &deps.registry));
    let over_quota = quotas.as_ref().map(DiskQuotas::previously_blocked).unwrap_or_default();

    // Read the journal, which lists the attempts that the previous agent process had accepted.
    let recovery = Recovery::open(
        supervisor::Config {
            node: config.node.clone(),
            version: config.version.clone(),
            servers: config.servers.clone(),
            incarnation: random()?,
            new_journal_id: JournalId(random()?),
            boot_id: boot_id.clone(),
            seed: u64::try_from(random()? >> 64).unwrap_or(0),
            paths: paths.clone(),
            run_dirs: inventory.run_dirs.clone(),
            kinds: offered.clone(),
            facts: NodeFacts { over_disk_quota: over_quota, ..facts.clone() },
            no_sandbox: config.no_sandbox,
            retention: config.retention,
        },
        FsDisk::new(config.data_dir.clone()),
    )?;
    add_disabled_executors(&mut deps, &offered, &recovery);

    // Wrap the executors in the stager, which fetches inputs before a start and stores outputs after an exit.
    // This precedes recovery, because an attempt that ended while no agent ran may have outputs to store.
    let (requests, receiver) = mpsc::channel(QUEUE_CAPACITY);
    let handle = AgentHandle { requests };
    let upload_channel = log_upload::start(config.node.clone(), handle.clone(), tasks);
    let stager = Stager::new(staging::Deps {
        sessions: upload_channel.subscribe(),
        data_dir: &config.data_dir,
        network: config.network.clone(),
        stop_tasks_on_exit: config.stop_tasks_on_exit,
        agent: handle.clone(),
        tasks: tasks.clone(),
        boot_id,
    });
    deps.executors = deps.executors.into_iter().map(|executor| stager.wrap(executor)).collect();

    // Adopt the surviving tasks. The network starts afterward, because it removes whatever no known task
    // uses.
    let (found, inspectors) = recover_attempts(&mut deps.executors, &recovery).map_err(Error::Recovery)?;
    let last_contact = contact.read().map_err(Error::Recovery)?;
    let erasers = deps.executors.iter().filter_map(|executor| executor.eraser()).collect();
    let monitors = Monitors::spawn(inspectors.clone(), config.network.clone(), handle.clone(), tasks);
    if let Some(network) = &config.network {
        network.start(tasks);
    }

    let (supervisor, journal) = recovery.resume(found, last_contact, Now::read());
    let stats = supervisor.stats();
    tracing::info!(node = config.node, attempts = stats.live, "agent started");

    // Start the threads: the forwarder of executor events, the effect thread, and finally the driver.
    driver::forward_events(deps.events, stager, handle.clone(), tasks).map_err(Error::Thread)?;

    let (batch_sender, batches) = sync_channel(1);
    let effect_thread = EffectThread {
        effect_runner: EffectRunner::new(journal, deps.executors, paths),
        batches,
        handle: handle.clone(),
        enabled: offered,
        inventory: inventory.clone(),
        last_facts: facts,
        network: config.network.clone(),
    };
    tasks.spawn_thread("agent.effects", move || effect_thread.run()).map_err(Error::Thread)?;
    watch_disk(data_dir, handle.clone(), tasks);

    let driver = Driver::new(driver::Deps {
        supervisor,
        batch_sender,
        contact,
        run_dirs,
        quotas: Arc::new(Mutex::new(quotas)),
        erasers,
        run_dirs_erasure: Arc::default(),
        upload_channel,
        server_file: ServerFile::spawn(config.keys.as_deref().map(Credentials::dir), tasks),
        renewer: Renewer::new(config.keys.clone(), &deps.registry),
        config,
        inspect_handler: InspectHandler::new(
            handle.clone(),
            inspectors,
            inventory.run_dirs,
            monitors.clone(),
        ),
        monitors,
        metrics: metrics::Metrics::new(&deps.registry),
        handle: handle.clone(),
        tasks: tasks.clone(),
    });

    let stop = tasks.token();
    let runtime = runtime::Handle::current();
    let run = move || runtime.block_on(driver.run(receiver, stop));
    tasks.spawn_thread("agent.supervisor", run).map_err(Error::Thread)?;
    Ok(handle)
}

type Inspectors = BTreeMap<ExecutorKind, Arc<dyn Inspector>>;

/// Has each executor look for the processes of the attempts that the journal lists. Returns what they found, and
/// their inspectors.
fn recover_attempts(
    executors: &mut [Box<dyn Executor>],
    recovery: &Recovery<FsDisk>,
) -> io::Result<(Vec<Recovered>, Inspectors)> {
    let mut found = Vec::new();
    let mut inspectors = BTreeMap::new();
    for executor in executors {
        let kinds = executor.kinds();
        let journaled = kinds.iter().flat_map(|kind| recovery.launches(*kind)).collect();
        found.extend(executor.recover(journaled)?);
        inspectors.extend(kinds.iter().filter_map(|kind| Some((*kind, executor.inspector()?))));
    }
    Ok((found, inspectors))
}

/// Adds the executors that the operator has disabled since they started attempts, so that those can still finish.
fn add_disabled_executors(deps: &mut Deps, offered: &BTreeSet<ExecutorKind>, recovery: &Recovery<FsDisk>) {
    for kind in [ExecutorKind::Exec, ExecutorKind::Container, ExecutorKind::Fake] {
        if offered.contains(&kind) {
            continue;
        }
        let remaining = recovery.launches(kind).len();
        if remaining == 0 {
            continue;
        }

        tracing::warn!(
            executor = kind.as_str(),
            remaining,
            "found attempts that belong to an executor that is no longer enabled"
        );
        if !deps.executors.iter().any(|executor| executor.kinds().contains(&kind)) {
            deps.executors.extend((deps.disabled)(kind));
        }
    }
}

/// Triggers an immediate cleanup when the disk is filling quickly.
fn watch_disk(data_dir: PathBuf, handle: AgentHandle, tasks: &Tasks) {
    // If the queue is full, the next periodic cleanup handles it.
    let request_cleanup = move || drop(handle.requests.try_send(Request::Cleanup(Duration::ZERO)));
    tasks.spawn_until_stop("agent.disk", OnFailure::Log, disk_quota::watch(data_dir, request_cleanup));
}

fn inventory(config: &Config) -> Result<Inventory, Error> {
    let (run_dirs, shared) = match &config.shared_dir {
        Some(shared) => (ensure_dir(shared.path.clone())?, Some(shared.name.clone())),
        None => (ensure_dir(config.data_dir.join(journal::RUNS))?, None),
    };

    let capacity = config.capacity.clone();
    let attributes = config.attributes.clone();
    let data_dir = config.data_dir.clone();
    Ok(Inventory { capacity, attributes, data_dir, run_dirs, shared })
}

/// Creates a directory if necessary and returns its canonical path.
fn ensure_dir(path: PathBuf) -> Result<PathBuf, Error> {
    let created = fs::create_dir_all(&path).and_then(|()| path.canonicalize());
    created.map_err(|source| Error::Directory { path, source })
}

fn random() -> Result<u128, Error> {
    let mut bytes = [0; 16];
    let read = File::open("/dev/urandom").and_then(|mut file| file.read_exact(&mut bytes));
    read.map_err(|source| Error::Kernel { what: "random numbers", source })?;
    Ok(u128::from_be_bytes(bytes))
}

fn boot_id() -> Result<String, Error> {
    fault::retry(berth_shim::process::boot_id).map_err(|source| Error::Kernel { what: "the boot ID", source })
}

/// Returns the time remaining until `wake`, but at least 1 ms.
fn duration_until(wake: crate::clock::BootTime) -> Duration {
    let now = Now::read().boot;
    Duration::from(wake.since(now)).max(Duration::from(Millis(1)))
}

#[cfg(test)]
mod tests;
