//! The docker executor: attempts as containers of a Docker engine on this machine.
//!
//! ```text
//! start, stop, remove, recover --> monitor thread -one task per attempt-> engine's socket
//!                                    |  probes the engine, sweeps by label      |
//!  agent <--Started, Ended ----------+      log/stdout.N, log/stderr.N <--------+
//! ```
//!
//! The engine and the disk hold the truth about an attempt: the container with its labels, `container.rec`
//! (it was begun), and `exit.rec` (it is over). A container is removed when its end is acknowledged, never
//! before. Its output is pumped into the same segments that shims write, so it stays when the container is
//! gone. The engine adds a line break to a last line that has none.
//!
//! An image that the engine does not have is pulled, once for all attempts that wait for it. Containers are in a network
//! of Berth's own, in which they reach other machines and not each other. Every container runs under an init, without capabilities and without new privileges, on a read-only root with a
//! private `/tmp`. Its user is that of the run, whatever its image says. It can write to the run's
//! directory and to its own. In its own directory is the working directory, unless the image has one.
//!
//! The engine reports an exit by signal n as code 128 + n, like a program that exits with that code. This
//! executor reports both as the signal. It reports an OOM only when the engine does.
//!
//! Containers of this agent that belong to no attempt are removed. So are those that an earlier data
//! directory of the same node in the same cluster has left behind (`docs/adr/0013`).
//!
//! A slow or silent engine delays only what it is asked for. No call of the executor waits for it longer than
//! half a second, and the monitor keeps serving requests meanwhile.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use berth_shim::process::boot_id;
use berth_shim::record::LogSizes;
use berth_types::id::AttemptHandle;
use berth_types::time::Millis;
use tokio::sync::{Notify, watch};

use crate::devices::Devices;
use crate::executor::{EventSink, Executor, Found, Health, Home, Kind, Launch};
use crate::inspect::Inspector;
use crate::policy::Policy;
use crate::secrets::Secrets;

use container::path_checks::Layouts;
use engine::Engine;
use images::Images;
use inspect::DockerInspector;
use monitor::{Monitor, Request};

use container::volumes;
pub use container::volumes::VolumeConfig;
pub use disconnect::DisconnectConfig;
pub use images::gc::ImageConfig;

mod attempt;
mod container;
mod disconnect;
mod engine;
mod images;
mod inspect;
mod monitor;
mod orphans;
mod output_log;
mod recovery;

/// The usual socket of an engine.
const USUAL_SOCKET: &str = "/var/run/docker.sock";
/// The most requests that wait for the keeper. When the queue is full, senders wait.
const REQUESTS_QUEUED: usize = 4096;
/// How long the start waits for the first probe of the engine. The agent must dial within its lease, whatever
/// the engine does.
const FIRST_PROBE: Duration = Duration::from_millis(500);
/// How long the keeper may take to say what became of earlier attempts. It waits for the engine much shorter
/// than that; the rest is for reading files.
const RECOVERY: Duration = Duration::from_secs(10);

/// The usual time between two lists of all containers.
pub const SWEEP_EVERY: Duration = Duration::from_secs(30);

#[derive(Debug, Clone)]
pub struct Config {
    pub secrets: Secrets,
    /// The engine's socket, as `unix:///path` or a plain path. `None`: the value of `DOCKER_HOST`, or else
    /// `/var/run/docker.sock`.
    pub host: Option<String>,
    /// Identifies the agent in the names and labels of its containers. It is the id of the agent's journal,
    /// so that two agents with one engine never take each other's containers for their own, whatever their
    /// nodes are called.
    pub agent: String,
    /// The node's name, for a label.
    pub node: String,
    /// The file with the logins for registries, in the form of Docker's `config.json`.
    pub logins: Option<PathBuf>,
    pub images: ImageConfig,
    pub policy: Policy,
    pub devices: Devices,
    pub volumes: VolumeConfig,
    /// Where the folders are that came along with specs.
    pub uploads: PathBuf,
    /// How leashes hold while no agent runs; `None` when they do not.
    pub leashes: Option<DisconnectConfig>,
    /// The limits of the logs. The engine's own copy has the same limits.
    pub log: LogSizes,
    /// How often all containers are listed, in case a wait misses something. A container of no known attempt
    /// is removed when three lists have shown it, because it may still be starting at the first one. The same
    /// holds for a container that an earlier data directory of this node has left behind.
    pub sweep_every: Duration,
}

/// What the async tasks of all attempts share. Nothing in it changes.
#[derive(Debug)]
struct Shared {
    config: Config,
    engine: Engine,
    images: Images,
    layouts: Layouts,
    /// The engine's socket, as it was configured.
    host: String,
    sink: EventSink,
    /// The present boot of the machine; `None` when the kernel does not tell it.
    boot_id: Option<String>,
}

/// Runs attempts as containers. See the documentation of the module. Containers stay as they are when the
/// executor is dropped.
#[derive(Debug)]
pub struct DockerExecutor {
    engine: Engine,
    devices: Devices,
    secrets: Secrets,
    health: watch::Receiver<Health>,
    /// `None` once the executor is being dropped, which tells the keeper to end.
    requests: Option<SyncSender<Request>>,
    wake: Arc<Notify>,
    keeper: Option<JoinHandle<()>>,
    /// The attempts that this executor knows, until they are removed.
    known: HashMap<AttemptHandle, String>,
}

impl DockerExecutor {
    /// Starts the thread, and waits for the engine for half a second at most. A slower engine is ready later.
    /// Without an engine, the executor is unavailable until there is one.
    pub fn new(config: Config, sink: EventSink) -> DockerExecutor {
        volumes::clear(&config.volumes);
        let host = config.host.clone().or_else(|| std::env::var("DOCKER_HOST").ok());
        let host = host.unwrap_or_else(|| USUAL_SOCKET.to_owned());
        let (requests, queue) = sync_channel(REQUESTS_QUEUED);
        let (probed, first_probe) = sync_channel(1);
        let wake = Arc::new(Notify::new());
        let not_yet =
            Health::Unavailable { reason: format!("the Docker engine at {host} was not heard yet") };
        let (told, health) = watch::channel(not_yet);
        let (engine, connection) = Engine::new(&host, config.policy.host_network);
        let (own_engine, devices, secrets) = (engine.clone(), config.devices.clone(), config.secrets.clone());
        let shared = Arc::new(Shared {
            config,
            engine,
            images: Images::default(),
            layouts: Layouts::default(),
            host,
            sink,
            boot_id: boot_id().ok(),
        });
        let keeper = Monitor::new(shared, connection, queue, Arc::clone(&wake), told);
        let keeper = thread::Builder::new()
            .name("docker-keep".to_owned())
            .spawn(move || keeper.run(probed))
            .expect("threads can be started at start-up");
        let _ = first_probe.recv_timeout(FIRST_PROBE);
        let known = HashMap::new();
        DockerExecutor {
            engine: own_engine,
            devices,
            secrets,
            health,
            requests: Some(requests),
            wake,
            keeper: Some(keeper),
            known,
        }
    }

    fn send(&self, request: Request) {
        // The keeper runs until this queue is closed.
        if let Some(requests) = &self.requests {
            let _ = requests.send(request);
        }
        self.wake.notify_one();
    }
}

impl Executor for DockerExecutor {
    fn kind(&self) -> Kind {
        Kind::Docker
    }

    fn health(&self) -> Health {
        self.health.borrow().clone()
    }

    fn visits(&self) -> Option<Arc<dyn Inspector>> {
        Some(Arc::new(DockerInspector(self.engine.clone())))
    }

    fn recover(&mut self, known: Vec<Launch>) -> Vec<Found> {
        let (reply, answer) = sync_channel(1);
        self.send(Request::Recover { known: known.clone(), reply });
        let found = answer.recv_timeout(RECOVERY).unwrap_or_else(|_| {
            // If attempts that were begun counted as lost, they would be started a second time elsewhere. The
            // keeper reports their ends when it knows them.
            tracing::error!("the keeper of containers does not answer: what was begun is taken for running");
            let boot_id = boot_id().ok();
            let answers = known.iter().map(|launch| recovery::without_engine(launch, boot_id.as_deref()));
            answers.filter_map(|answer| answer.found).collect()
        });
        let names: HashMap<_, _> = known.into_iter().map(|launch| (launch.attempt, launch.name)).collect();
        let live = found.iter().filter(|found| matches!(found, Found::Running { .. })).map(Found::attempt);
        let live: Vec<AttemptHandle> = live.collect();
        let of_live = live.iter().filter_map(|live| names.get(live)).map(String::as_str);
        self.secrets.keep(Kind::Docker, &of_live.collect());
        self.devices.keep(Kind::Docker, &live);
        for one in &found {
            let (Found::Running { attempt, .. } | Found::Ended { attempt, .. }) = one;
            self.known.extend(names.get(attempt).map(|name| (*attempt, name.clone())));
        }
        found
    }

    fn start(&mut self, launch: Launch) {
        if self.known.contains_key(&launch.attempt) {
            self.send(Request::RefuseTwice { attempt: launch.attempt });
            return;
        }
        self.known.insert(launch.attempt, launch.name.clone());
        self.send(Request::Start(Box::new(launch)));
    }

    fn welcomed(&mut self, home: Home) {
        self.send(Request::Welcomed(home));
    }

    fn stop(&mut self, attempt: AttemptHandle, grace: Millis) {
        self.send(Request::Stop { attempt, grace });
    }

    fn remove(&mut self, attempt: AttemptHandle) {
        if let Some(name) = self.known.remove(&attempt) {
            self.send(Request::Remove { name });
        }
    }
}

impl Drop for DockerExecutor {
    fn drop(&mut self) {
        self.requests = None;
        self.wake.notify_one();
        // The next executor must be the only writer of the logs, so this waits for the keeper. The keeper
        // itself waits only for files.
        let _ = self.keeper.take().map(JoinHandle::join);
    }
}

/// Returns the path of the socket that a host names, or what is wrong with it.
fn socket_of(host: &str) -> Result<PathBuf, String> {
    let path = host.strip_prefix("unix://").unwrap_or(host);
    if path.starts_with('/') {
        Ok(path.into())
    } else {
        Err(format!(
            "`{host}` is not a socket of this machine, and containers of another one could not use its files: \
             give a path as in unix://{USUAL_SOCKET}"
        ))
    }
}
