//! The agent daemon: the threads, sockets, clocks and executors around the [`Supervisor`](crate::supervisor::Supervisor).
//!
//! ```text
//! thread agent.performer:  EffectThread { journal, executors }
//!    ▲ a batch of effects        │ done
//!    │                           ▼
//! thread agent.supervisor: Driver { Supervisor }  <── requests ── sessions, executors' events, handles
//!    └─ one task a connection: the session's stream, and the stream of logs beside it
//! ```
//! The driver never waits for another part of the agent, so every other part may wait for the driver:
//! executors until there is room for their events, the performer until an executor has finished. A circle of
//! waiting would have to include the driver, so there is none.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::Duration;

use berth_daemon::metrics::Registry;
use berth_daemon::tasks::{OnFailure, Tasks};
use berth_executors::executor::{Event, EventSink, Executor};
use berth_proto::bearer::Bearer;
use berth_tls::Dialer;
use berth_types::id::{AttemptHandle, JournalId};
use berth_types::job_spec::ExecutorKind;
use berth_types::model::NodeFacts;
use berth_types::time::Millis;
use tokio::runtime;
use tokio::sync::{Mutex, mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use crate::clock::Now;
use crate::disk::retention::Retention;
use crate::disk::{Files, quota};
use crate::effect::Answer;
use crate::effect::runner::{EffectRunner, Paths};
use crate::inventory::{Capacity, Inventory, SharedDir};
use crate::journal;
use crate::supervisor::{self, Figures, Input, Located, Opened, Writers};
use connection::inspect::InspectHandler;
pub use connection::secrets::SecretClient;
use connection::{log_upload, restore};
use contact::ContactFile;
use disk_quota::DiskQuotas;
use driver::Driver;
use effect_thread::EffectThread;

mod connection;
mod contact;
mod disk_quota;
mod driver;
mod effect_thread;
mod metrics;
mod run_dirs;

/// The most events of executors, and the most other requests, that wait in a queue. When it is full, senders
/// wait.
const QUEUE: usize = 1024;
/// Where the directories of runs are in the data directory, if the node has no shared directory.
const RUNS: &str = "runs";

#[derive(Debug, Clone)]
pub struct Config {
    /// The node's name; unique in the cluster.
    pub node: String,
    /// The release of the program, shown to people.
    pub version: String,
    /// Where servers listen for agents, `host:port` or `unix:/path`; at least one.
    pub servers: Vec<String>,
    /// Shows the servers that this is an agent. It is not needed at the socket of a server of this machine, or with keys.
    pub bearer: Bearer,
    /// Connects to servers on other machines.
    pub dialer: Dialer,
    /// The way on which executors get the secrets of attempts.
    pub secrets: Option<SecretClient>,
    /// The data directory. It exists, and no other process uses it.
    pub data_dir: PathBuf,
    /// What the node offers, as far as the operator sets it.
    pub capacity: Capacity,
    /// The operator's own facts about the node.
    pub attributes: BTreeMap<String, String>,
    /// A directory that other nodes see too. It holds the directories of runs.
    pub shared_dir: Option<SharedDir>,
    /// How long the logs of an attempt stay after the server has forgotten the attempt.
    pub retention: Retention,
    /// How tenants share the disk of the data directory; `None` for no budgets.
    pub disk: Option<quota::Settings>,
    /// True: the agent stops all attempts when it ends, and waits for them, as `berth dev` needs. False: they
    /// run on, and the next agent finds them.
    pub stop_tasks_at_end: bool,
}

impl Config {
    /// The defaults for everything that is not a parameter.
    pub fn new(node: impl Into<String>, servers: Vec<String>, data_dir: impl Into<PathBuf>) -> Config {
        Config {
            node: node.into(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            servers,
            bearer: Bearer::default(),
            dialer: Dialer::Plain,
            secrets: None,
            data_dir: data_dir.into(),
            capacity: Capacity::default(),
            attributes: BTreeMap::new(),
            shared_dir: None,
            retention: Retention::default(),
            disk: None,
            stop_tasks_at_end: false,
        }
    }
}

/// Why an agent cannot start.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The configuration names no server.
    #[error("the agent needs the address of at least one server")]
    NoServers,
    /// A directory cannot be made or found.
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
    #[error("cannot start a thread of the agent")]
    Thread(#[source] io::Error),
}

/// A request to the driver.
#[derive(Debug)]
enum Request {
    Input(Box<Input>),
    /// The performer has finished a batch of effects, with these answers.
    Performed(Vec<Answer>),
    Locate(AttemptHandle, oneshot::Sender<Option<Located>>),
    Writers(u64, oneshot::Sender<Writers>),
    Figures(oneshot::Sender<Figures>),
    /// The disk needs a look within this time.
    Upkeep(Duration),
}

/// Sends requests to a running agent. Cheap to clone.
#[derive(Debug, Clone)]
pub struct AgentHandle {
    requests: mpsc::Sender<Request>,
}

impl AgentHandle {
    /// Returns where an attempt's logs are; `None` when the agent does not know the attempt or has ended.
    pub async fn locate(&self, attempt: AttemptHandle) -> Option<Located> {
        let (answer, answered) = oneshot::channel();
        self.requests.send(Request::Locate(attempt, answer)).await.ok()?;
        answered.await.ok().flatten()
    }

    /// Returns the present figures; `None` when the agent has ended.
    pub async fn figures(&self) -> Option<Figures> {
        let (answer, answered) = oneshot::channel();
        self.requests.send(Request::Figures(answer)).await.ok()?;
        answered.await.ok()
    }

    async fn writers(&self, cursor: u64) -> Option<Writers> {
        let (answer, answered) = oneshot::channel();
        self.requests.send(Request::Writers(cursor, answer)).await.ok()?;
        answered.await.ok()
    }

    async fn input(&self, input: Input) -> bool {
        self.requests.send(Request::Input(Box::new(input))).await.is_ok()
    }
}

/// Makes the queue for events from the executors to the agent. An executor is made with the sink. The queue
/// is bounded; when it is full, the threads of the executors wait.
pub fn executor_events() -> (EventSink, Receiver<Event>) {
    sync_channel(QUEUE)
}

/// Makes executors that the node does not offer. See [`Parts::retired`].
pub type RetiredExecutors = Box<dyn FnMut(ExecutorKind) -> Option<Box<dyn Executor>> + Send>;

/// Returns the id of the journal in a data directory, and begins a journal if there is none. Where several
/// agents share something, such as a container engine, the id tells them apart; the names of their nodes may
/// be equal. No other process may use the directory.
///
/// # Errors
/// The journal cannot be used.
pub fn identity(data_dir: &Path) -> Result<JournalId, Error> {
    Ok(journal::identity(&mut Files::new(data_dir.to_owned()), JournalId(random()?))?)
}

/// What [`start`] needs in addition to the configuration.
pub struct Parts {
    /// The executors that the node offers, at most one for each kind.
    pub executors: Vec<Box<dyn Executor>>,
    /// Makes the executor of a kind that the node does not offer; `None` if there can be none. The agent
    /// needs it when the journal has attempts of that kind: the operator may have changed the configuration
    /// while they ran.
    pub retired: RetiredExecutors,
    /// The events of the executors; see [`executor_events`].
    pub events: Receiver<Event>,
    /// For `/metrics`.
    pub registry: Registry,
}

impl fmt::Debug for Parts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kinds: Vec<ExecutorKind> = self.executors.iter().map(|executor| executor.kind()).collect();
        f.debug_struct("Parts").field("executors", &kinds).finish_non_exhaustive()
    }
}

/// Starts an agent: reads its journal, asks the executors what became of its attempts, and then connects to a
/// server. The agent runs until `tasks` is stopped. If the agent cannot write its journal, the process stops.
///
/// Blocks until earlier attempts are taken over. Must be called within a tokio runtime with more than one
/// thread.
///
/// # Errors
/// See [`Error`].
pub fn start(mut config: Config, mut parts: Parts, tasks: &Tasks) -> Result<AgentHandle, Error> {
    if config.servers.is_empty() {
        return Err(Error::NoServers);
    }
    config.bearer.epoch = restore::known_epoch(&config.data_dir);
    let inventory = inventory(&config)?;
    let offered: BTreeSet<ExecutorKind> = parts.executors.iter().map(|executor| executor.kind()).collect();
    let health = parts.executors.iter().flat_map(|executor| executor.offers());
    let (data_dir, boot_id) = (directory(config.data_dir.clone())?, boot_id()?);
    let contact = ContactFile::open(identity(&data_dir)?, &data_dir, &boot_id);
    let paths = Paths { data_dir: data_dir.clone(), contact: contact.path().to_owned() };
    let run_dirs = run_dirs::RunDirs::new(inventory.run_dirs.clone());
    let own_run_dirs = config.shared_dir.is_none();
    let budgets = config.disk.map(|disk| {
        DiskQuotas::open(disk, data_dir.clone(), run_dirs.clone(), own_run_dirs, &parts.registry)
    });
    let over_budget = budgets.as_ref().map(DiskQuotas::barred_before).unwrap_or_default();
    let opened = Opened::open(
        supervisor::Config {
            node: config.node.clone(),
            version: config.version.clone(),
            servers: config.servers.clone(),
            incarnation: random()?,
            fresh_journal: JournalId(random()?),
            boot_id,
            seed: u64::try_from(random()? >> 64).unwrap_or(0),
            paths: paths.clone(),
            run_dirs: inventory.run_dirs.clone(),
            kinds: offered.clone(),
            facts: NodeFacts { over_budget, ..inventory.facts(health) },
            retention: config.retention,
        },
        Files::new(config.data_dir.clone()),
    )?;
    for kind in [ExecutorKind::Exec, ExecutorKind::Docker, ExecutorKind::Fake] {
        let left = if offered.contains(&kind) { 0 } else { opened.known(kind).len() };
        if left > 0 {
            tracing::warn!(
                executor = kind.word(),
                left,
                "there are attempts of a kind that is not offered any more"
            );
            parts.executors.extend((parts.retired)(kind));
        }
    }
    let hosts = parts.executors.iter().filter_map(|executor| Some((executor.kind(), executor.visits()?)));
    let hosts = hosts.collect();
    let found = parts.executors.iter_mut().flat_map(|executor| {
        let known = opened.known(executor.kind());
        executor.recover(known)
    });
    let found = found.collect();
    let (supervisor, journal) = opened.resume(found, contact.read(), Now::read());
    let figures = supervisor.figures();
    tracing::info!(node = config.node, attempts = figures.live, "the agent is up");

    let (requests, inbox) = mpsc::channel(QUEUE);
    let handle = AgentHandle { requests };
    driver::forward(parts.events, handle.clone(), tasks).map_err(Error::Thread)?;
    let (performer, batches) = sync_channel(1);
    let performing = EffectThread {
        performer: EffectRunner::new(journal, parts.executors, paths),
        batches,
        handle: handle.clone(),
        offered,
        inventory: inventory.clone(),
    };
    tasks.spawn_thread("agent.performer", move || performing.run()).map_err(Error::Thread)?;
    watch_disk(data_dir, handle.clone(), tasks);
    let driver = Driver::new(driver::Deps {
        supervisor,
        performer,
        contact,
        run_dirs,
        budgets: Arc::new(Mutex::new(budgets)),
        shipping: log_upload::start(config.node.clone(), handle.clone(), tasks),
        config,
        reception: InspectHandler::new(handle.clone(), hosts, inventory.run_dirs),
        meters: metrics::Metrics::new(&parts.registry),
        handle: handle.clone(),
        tasks: tasks.clone(),
    });
    let (stop, runtime) = (tasks.token(), runtime::Handle::current());
    let run = move || runtime.block_on(driver.run(inbox, stop));
    tasks.spawn_thread("agent.supervisor", run).map_err(Error::Thread)?;
    Ok(handle)
}

/// Has the driver look at the disk at once when it fills fast.
fn watch_disk(data_dir: PathBuf, handle: AgentHandle, tasks: &Tasks) {
    // If the queue is full, the next regular look finds the same.
    let look = move || drop(handle.requests.try_send(Request::Upkeep(Duration::ZERO)));
    tasks.spawn_until_stop("agent.disk", OnFailure::Log, disk_quota::watch(data_dir, look));
}

fn inventory(config: &Config) -> Result<Inventory, Error> {
    let (run_dirs, shared) = match &config.shared_dir {
        Some(shared) => (directory(shared.path.clone())?, Some(shared.name.clone())),
        None => (directory(config.data_dir.join(RUNS))?, None),
    };
    let (capacity, attributes) = (config.capacity.clone(), config.attributes.clone());
    let data_dir = config.data_dir.clone();
    Ok(Inventory { capacity, attributes, data_dir, run_dirs, shared })
}

/// Makes a directory if it does not exist, and returns its absolute path.
fn directory(path: PathBuf) -> Result<PathBuf, Error> {
    let made = fs::create_dir_all(&path).and_then(|()| path.canonicalize());
    made.map_err(|source| Error::Directory { path, source })
}

fn random() -> Result<u128, Error> {
    let mut bytes = [0; 16];
    let read = File::open("/dev/urandom").and_then(|mut file| file.read_exact(&mut bytes));
    read.map_err(|source| Error::Kernel { what: "random numbers", source })?;
    Ok(u128::from_be_bytes(bytes))
}

fn boot_id() -> Result<String, Error> {
    berth_shim::process::boot_id().map_err(|source| Error::Kernel { what: "the id of this boot", source })
}

type Cancel = CancellationToken;

/// The time from now to an instant of the boot clock; at least 1 ms.
fn until(wake: crate::clock::Boot) -> Duration {
    let now = Now::read().boot;
    Duration::from(wake.since(now)).max(Duration::from(Millis(1)))
}

#[cfg(test)]
mod tests;
