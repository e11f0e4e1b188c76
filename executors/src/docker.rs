//! The Docker executor: runs attempts as containers through the local Docker Engine API.
//!
//! ```text
//! start, stop, remove, recover --> monitor thread -one task per attempt-> engine's socket
//!                                    |  probes the engine, sweeps by label      |
//!  agent <--Started, Ended ----------+      log/stdout.N, log/stderr.N <--------+
//! ```
//!
//! The engine and the disk are the source of truth for an attempt: the labeled container, `container.rec`
//! (started) and `exit.rec` (finished). A container is removed only after its result is acknowledged. Its
//! output is copied into the same log segments that shims write, so it outlives the container. The engine
//! appends a newline to an unterminated last line.
//!
//! A missing image is pulled once for all attempts that need it. Containers join a dedicated network, from
//! which they can reach other hosts but not each other. Every container runs under Berth's own init. For a tenant that
//! the policy's `docker_engine` names, the image's user and Docker's default capabilities apply. For any other, the
//! container is restricted: it runs as the run's user, with no capabilities and `no-new-privileges`.
//!
//! The engine reports death by signal n as exit code 128 + n, which is indistinguishable from exiting with
//! that code. This executor reports both as the signal. It reports an OOM kill only if the engine does. A
//! container that went down with the engine is reported as lost, which costs its task no retry.
//!
//! Orphaned containers of this agent are removed, as are containers left by a previous data directory of the
//! same node in the same cluster (`docs/design/sandbox.md#orphaned-containers`).
//!
//! A slow or unresponsive engine delays only the operations that depend on it. No executor method blocks on
//! it for more than half a second, and the monitor keeps serving requests in the meantime.

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use berth_shim::fault;
use berth_shim::process::boot_id;
use berth_shim::record::{EXIT_FILE, LogSizes};
use berth_types::id::AttemptHandle;
use berth_types::time::Millis;
use tokio::sync::{Notify, watch};

use crate::devices::Devices;
use crate::discovery;
use crate::executor::exit::UnreadableDirs;
use crate::executor::{BoxError, Eraser, EventSink, Executor, Health, Kind, Launch, Recovered, Registration};
use crate::images::TenantLimits;
use crate::images::store::Store;
use crate::inspect::Inspector;
use crate::networks::{self, Firewall};
use crate::policy::Policy;
use crate::secrets::Secrets;

use attempt::record::ContainerRecord;
use container::image_files;
use engine::Engine;
use images::Pulls;
use inspect::DockerInspector;
use monitor::{Monitor, Request};
use recovery::RecordedAttempt;

use container::volumes;
pub use container::volumes::VolumeConfig;
pub use disconnect::DisconnectConfig;
pub(crate) use handle::EngineHandle;
pub(crate) use images::Error as EngineImageError;
pub use images::gc::ImageConfig;
pub use ownership::restore_ownership_with_default_engine;
pub use storage::{ENGINE_DIRS_FILE, engine_dirs};

mod attempt;
mod container;
mod disconnect;
mod encryption;
mod engine;
mod erasure;
mod handle;
mod images;
mod inspect;
mod monitor;
mod orphans;
mod output_log;
mod ownership;
mod recovery;
mod storage;

const DEFAULT_SOCKET: &str = "/var/run/docker.sock";
/// Capacity of the monitor's request queue. Senders block when it is full.
const REQUEST_QUEUE_CAPACITY: usize = 4096;
/// Maximum time to wait for the first Docker engine health check at startup. Even if the engine hangs, the
/// agent must connect to the servers before its lease expires.
const FIRST_PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum time to wait for the monitor thread to recover previous attempts. The monitor waits only briefly
/// for the engine; the rest of this time is for recording the containers that have disappeared.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(10);

/// Default interval between sweeps. A sweep lists all containers to detect missed exits and orphans.
pub const SWEEP_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Debug, Clone)]
pub struct Config {
    pub secrets: Secrets,
    /// Connects tasks to services. `None` leaves them without names.
    pub registry: Option<Arc<dyn discovery::Registry>>,
    pub firewall: Arc<Firewall>,
    /// The engine's socket, as `unix:///path` or a plain path. Defaults to `DOCKER_HOST`, then
    /// `/var/run/docker.sock`.
    pub host: Option<String>,
    /// Identifies the agent in container names and labels. This is the ID of the agent's journal, so two
    /// agents that share an engine never adopt each other's containers, regardless of their node names.
    pub agent: String,
    /// The node's name, which is added to containers as a label.
    pub node: String,
    pub images: ImageConfig,
    /// The directory of the images that Berth pulls itself. It is on the file system of the attempts' directories.
    pub layers: PathBuf,
    pub policy: Policy,
    pub devices: Devices,
    pub volumes: VolumeConfig,
    /// Directory that holds the files uploaded with job specs.
    pub uploads: PathBuf,
    /// The directory in which the agent deletes files, which may belong to a container's users.
    pub trash: PathBuf,
    /// Settings for enforcing disconnect timeouts while the agent is down. `None` disables that enforcement.
    pub disconnect_timeouts: Option<DisconnectConfig>,
    /// Log size limits. They also apply to the Docker engine's own copy of the log.
    pub log: LogSizes,
    /// Interval between sweeps, which list all containers in case a wait request missed an exit. An unknown
    /// container is removed only after three sweeps, because it may still be starting during the first. The
    /// same applies to containers left by a previous data directory of this node.
    pub sweep_interval: Duration,
}

/// State shared by the async tasks of all attempts.
#[derive(Debug)]
struct Shared {
    config: Config,
    engine: Engine,
    pulls: Pulls,
    store: Arc<Store>,
    image_files: image_files::Cache,
    /// The engine's socket, as configured.
    host: String,
    sink: EventSink,
    /// The host's current boot ID, if the kernel provides one.
    boot_id: Option<String>,
    unreadable: UnreadableDirs,
}

impl Shared {
    /// Like [`fault::retry`], for the result of the attempt in `dir`. A failure also requests a self-test. Blocks.
    fn read_result<T>(&self, dir: &Path, read: impl Fn() -> io::Result<T>) -> io::Result<T> {
        let mut has_failed = false;
        fault::retry(|| {
            read().inspect_err(|error| {
                self.unreadable.insert(dir);
                if !has_failed {
                    tracing::warn!(dir = %dir.display(), %error, "cannot read the attempt's result");
                }
                has_failed = true;
            })
        })
    }

    /// Returns true if the container of the attempt in `dir` is frozen.
    fn is_frozen(&self, dir: &Path) -> io::Result<bool> {
        let Some(timeouts) = &self.config.disconnect_timeouts else { return Ok(false) };
        let Some(record) = ContainerRecord::load(dir)? else { return Ok(false) };
        Ok(timeouts.frozen_cgroups(&record.container)?.is_some())
    }
}

/// Runs attempts as containers. Dropping the executor leaves its containers running.
#[derive(Debug)]
pub struct DockerExecutor {
    shared: Arc<Shared>,
    health: watch::Receiver<Health>,
    /// Set to `None` on drop, which shuts down the monitor.
    requests: Option<SyncSender<Request>>,
    wake: Arc<Notify>,
    monitor: Option<JoinHandle<()>>,
    /// Names of all attempts that have not been removed yet.
    known: HashMap<AttemptHandle, String>,
}

impl DockerExecutor {
    /// Starts the monitor thread and waits up to half a second for the engine. The executor is unavailable
    /// until the engine responds.
    pub fn new(config: Config, sink: EventSink) -> DockerExecutor {
        volumes::clear(&config.volumes);

        let host = config.host.clone().unwrap_or_else(default_host);
        let (requests, queue) = sync_channel(REQUEST_QUEUE_CAPACITY);
        let (probed, first_probe) = sync_channel(1);
        let wake = Arc::new(Notify::new());
        let (health_tx, health) = watch::channel(unprobed(&host));

        let (engine, connection) =
            Engine::new(&host, Arc::clone(&config.firewall), config.policy.host_network.tenants.is_all());
        let store = Store {
            program: config.volumes.shim_program.clone(),
            dir: config.layers.clone(),
            bytes_max: config.images.bytes_max,
            limits: TenantLimits::default(),
        };
        let shared = Arc::new(Shared {
            store: Arc::new(store),
            config,
            engine,
            pulls: Pulls::default(),
            image_files: image_files::Cache::default(),
            host,
            sink,
            boot_id: fault::retry(boot_id).ok(),
            unreadable: UnreadableDirs::default(),
        });

        let monitor = Monitor::new(Arc::clone(&shared), connection, queue, Arc::clone(&wake), health_tx);
        let monitor = thread::Builder::new()
            .name("docker-keep".to_owned())
            .spawn(move || monitor.run(probed))
            .expect("cannot spawn the Docker monitor thread");

        // After a timeout, the monitor updates the health as soon as the engine responds.
        let _ = first_probe.recv_timeout(FIRST_PROBE_TIMEOUT);
        let known = HashMap::new();
        DockerExecutor { shared, health, requests: Some(requests), wake, monitor: Some(monitor), known }
    }

    pub(crate) fn handle(&self) -> EngineHandle {
        EngineHandle { shared: Arc::clone(&self.shared), health: self.health.clone() }
    }

    fn send(&self, request: Request) {
        // The monitor runs until this queue is closed.
        if let Some(requests) = &self.requests {
            let _ = requests.send(request);
        }
        self.wake.notify_one();
    }
}

impl Executor for DockerExecutor {
    fn kinds(&self) -> &'static [Kind] {
        &[Kind::Container]
    }

    fn health(&self) -> Health {
        self.health.borrow().clone()
    }

    fn self_test(&mut self) -> Result<(), BoxError> {
        Ok(self.shared.unreadable.read_again(ContainerRecord::load)?)
    }

    fn needs_self_test(&self) -> bool {
        !self.shared.unreadable.is_empty()
    }

    fn eraser(&self) -> Option<Arc<dyn Eraser>> {
        Some(Arc::new(self.handle()))
    }

    fn inspector(&self) -> Option<Arc<dyn Inspector>> {
        Some(Arc::new(DockerInspector(Arc::clone(&self.shared))))
    }

    fn recover(&mut self, known: Vec<Launch>) -> io::Result<Vec<Recovered>> {
        let boot_id = self.shared.boot_id.as_deref();
        if boot_id.is_none() && !known.is_empty() {
            return Err(io::Error::other("cannot read the boot ID"));
        }

        let read = |launch| {
            fault::retry(|| RecordedAttempt::read(&self.shared.config, Launch::clone(launch), boot_id))
        };
        let known: Vec<RecordedAttempt> = known.iter().map(read).collect::<io::Result<_>>()?;

        // This comes first, because the monitor may report the end of a container at any time from here on.
        if let Some(registry) = &self.shared.config.registry {
            for known in known.iter().filter(|known| known.may_be_running(boot_id)) {
                container::endpoint::recover(registry.as_ref(), &known.launch)?;
            }
        }

        let (reply, response) = sync_channel(1);
        self.send(Request::Recover { known: known.clone(), reply });
        let found = response.recv_timeout(RECOVERY_TIMEOUT).unwrap_or_else(|_| {
            // Report started attempts as running. Reporting them as lost would make them run a second time on
            // another node. The monitor sends their results once it has them.
            tracing::error!("Docker monitor is not responding; assuming that started containers are running");
            let results = known.iter().map(|known| recovery::without_engine(known, boot_id));
            results.filter_map(|response| response.found).collect()
        });

        // Release the secrets and devices of the attempts that ended while no agent was running.
        let names: HashMap<_, _> =
            known.into_iter().map(|RecordedAttempt { launch, .. }| (launch.attempt, launch.name)).collect();
        let running =
            found.iter().filter(|found| matches!(found, Recovered::Running { .. })).map(Recovered::attempt);
        let live: Vec<AttemptHandle> = running.collect();
        let live_names = live.iter().filter_map(|attempt| names.get(attempt)).map(String::as_str);
        self.shared.config.secrets.retain(Kind::Container, &live_names.collect());
        self.shared.config.devices.retain(Kind::Container, &live);

        for attempt in found.iter().map(Recovered::attempt) {
            if let Some(name) = names.get(&attempt) {
                self.known.insert(attempt, name.clone());
            }
        }
        Ok(found)
    }

    fn start(&mut self, launch: Launch) {
        if self.known.contains_key(&launch.attempt) {
            self.send(Request::RejectDuplicate { attempt: launch.attempt });
            return;
        }

        self.known.insert(launch.attempt, launch.name.clone());
        self.send(Request::Start(Box::new(launch)));
    }

    fn on_registered(&mut self, home: Registration) {
        self.send(Request::Registered(home));
    }

    fn stop(&mut self, attempt: AttemptHandle, grace: Millis) {
        self.send(Request::Stop { attempt, grace });
    }

    fn is_executing(&mut self, _attempt: AttemptHandle, dir: &Path) -> bool {
        let is_at_rest =
            || io::Result::Ok(self.shared.is_frozen(dir)? || berth_durable::exists(dir.join(EXIT_FILE))?);
        // A replacement may start soon, so an attempt that is not known to be at rest must be stopped.
        !fault::retry_briefly(is_at_rest).unwrap_or(false)
    }

    fn remove(&mut self, attempt: AttemptHandle) {
        let Some(name) = self.known.remove(&attempt) else { return };

        if let Some(registry) = &self.shared.config.registry {
            registry.detach(&name);
        }
        self.send(Request::Remove { name });
    }
}

impl Drop for DockerExecutor {
    fn drop(&mut self) {
        self.requests = None;
        self.wake.notify_one();

        // Wait for the monitor thread to exit, so that it cannot write to the logs at the same time as the
        // next executor. It blocks only on file I/O.
        let _ = self.monitor.take().map(JoinHandle::join);
    }
}

/// Returns true if the engine may have a container for the attempt in `dir`.
pub(crate) fn has_attempt(dir: &Path) -> io::Result<bool> {
    ContainerRecord::exists(dir)
}

/// Removes the default engine's network for tasks, and with it the engine's firewall rules for that network, if no agent
/// is left on the host. Only root can tell, so this does nothing for other users.
pub async fn remove_unused_network() {
    if nix::unistd::geteuid().is_root() && networks::has_container_bridge() && networks::is_host_restored() {
        let (_, connection) = Engine::new(&default_host(), Firewall::new("", Vec::new(), Vec::new()), true);
        connection.remove_network().await;
    }
}

fn default_host() -> String {
    std::env::var("DOCKER_HOST").unwrap_or_else(|_| DEFAULT_SOCKET.to_owned())
}

/// Returns the health of an engine before its first health check.
fn unprobed(host: &str) -> Health {
    Health::Unavailable { reason: format!("the Docker engine at {host} has not responded yet") }
}

/// Parses a `DOCKER_HOST` value into a local socket path.
fn socket_path(host: &str) -> Result<PathBuf, String> {
    let path = host.strip_prefix("unix://").unwrap_or(host);
    if path.starts_with('/') {
        Ok(path.into())
    } else {
        Err(format!(
            "`{host}` is not a local socket, and containers on a remote Docker engine cannot access this \
            host's files; use a path such as unix://{DEFAULT_SOCKET}"
        ))
    }
}
