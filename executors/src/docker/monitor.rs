//! The Docker monitor: a thread that owns the engine connection, runs the async tasks of all attempts, and lists containers by label.
//!
//! An attempt is one execution of a task, here as a container. The executor queues a `Request` for each call
//! from the agent, and wakes this thread. Calls to the engine run in spawned tasks that return a
//! `TaskOutcome`, so a hung engine does not block the loop. Only recovery waits for it, briefly.
//!
//! Two timers also drive the loop. A probe checks the engine's health. A sweep lists the containers, and
//! removes orphans: those that have belonged to no known attempt in several consecutive listings.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::mpsc::{Receiver, SyncSender, TryRecvError, TrySendError};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use berth_shim::record::FailureSource;
use berth_types::id::AttemptHandle;
use berth_types::reason::EndReason;
use berth_types::time::{Millis, Timestamp};
use bollard::models::{ContainerSummary, ContainerSummaryStateEnum};
use tokio::runtime;
use tokio::select;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tracing::Instrument as _;

use super::attempt::Attempt;
use super::attempt::record::ContainerRecord;
use super::disconnect::DisconnectEnforcer;
use super::engine::{self, Connection};
use super::ownership::{self, Owners};
use super::recovery::{self, RecordedAttempt, Recovery};
use super::{Shared, container, orphans};
use crate::executor::{Event, Health, Launch, Recovered, Registration, exit};

pub(super) const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// Total time allowed for inspecting containers after an agent restart. It is short because the agent must
/// connect before its lease expires. Containers that are not inspected in time are assumed to be running
/// until their async tasks determine the actual state.
const RECOVERY_BUDGET: Duration = Duration::from_millis(500);
/// Number of container listings in which an unknown container must appear before it is removed. The delay
/// protects containers that are still starting.
const ORPHAN_SWEEPS: u32 = 3;
/// Maximum number of concurrent container starts. More concurrency barely improves the engine's throughput.
const MAX_CONCURRENT_STARTS: usize = 8;
const MAX_CONCURRENT_REMOVALS: usize = 2;
const IMAGE_GC_INTERVAL: Duration = Duration::from_secs(3600);

/// A request from the executor to the monitor.
#[derive(Debug)]
pub(super) enum Request {
    /// Starts an attempt.
    Start(Box<Launch>),
    /// Rejects a second start of a known attempt.
    RejectDuplicate { attempt: AttemptHandle },
    /// Stops an attempt, killing it after the grace period.
    Stop { attempt: AttemptHandle, grace: Millis },
    /// Removes the container of an attempt whose result has been acknowledged.
    Remove { name: String },
    /// The agent has registered with a cluster.
    Registered(Registration),
    /// Determines the state of these attempts after a restart.
    Recover { known: Vec<RecordedAttempt>, reply: SyncSender<Vec<Recovered>> },
}

#[derive(Debug)]
pub(super) struct Monitor {
    shared: Arc<Shared>,
    connection: Arc<Connection>,
    /// Notified when the first engine health check has finished.
    probed: Option<SyncSender<()>>,
    /// True while an engine health check is in flight.
    probing: bool,
    /// True while a container listing is in flight.
    listing: bool,
    requests: Receiver<Request>,
    wake: Arc<Notify>,
    health: watch::Sender<Health>,
    tasks: JoinSet<TaskOutcome>,
    /// The channel on which each unfinished attempt receives stop requests, as `Some(grace period)`.
    attempts: HashMap<AttemptHandle, watch::Sender<Option<Millis>>>,
    /// Container names of attempts that are started but not yet acknowledged, by attempt name.
    containers: BTreeMap<String, String>,
    /// Containers whose removal failed. Removal is retried after each engine health check.
    pending_removals: BTreeSet<String>,
    /// Containers that belong to no known attempt, with the number of listings in which each has appeared.
    /// `None` until recovery has supplied the known attempts.
    unknown: Option<BTreeMap<String, u32>>,
    /// The cluster and node registration under which new attempts are started.
    home: Option<Registration>,
    starting: Arc<Semaphore>,
    removing: Arc<Semaphore>,
    enforcer: DisconnectEnforcer,
    /// Time of the last image garbage collection.
    last_image_gc: Option<Instant>,
}

/// Signals that the executor was dropped, so the monitor must exit.
struct Shutdown;

/// The result of an async task.
#[derive(Debug)]
enum TaskOutcome {
    /// The attempt finished, or the event receiver was dropped.
    Attempt(AttemptHandle),
    /// Removing the container failed.
    NotRemoved(String),
    /// An operation finished, and its result needs no handling.
    Other,
    Probed(Health),
    /// A request to list containers finished. The list has this agent's containers and the orphaned
    /// containers on its node.
    Listed(Result<Vec<ContainerSummary>, engine::Error>),
}

impl Monitor {
    pub(super) fn new(
        shared: Arc<Shared>,
        connection: Connection,
        requests: Receiver<Request>,
        wake: Arc<Notify>,
        health: watch::Sender<Health>,
    ) -> Monitor {
        Monitor {
            shared,
            connection: Arc::new(connection),
            probed: None,
            probing: false,
            listing: false,
            requests,
            wake,
            health,
            tasks: JoinSet::new(),
            attempts: HashMap::new(),
            containers: BTreeMap::new(),
            pending_removals: BTreeSet::new(),
            unknown: None,
            home: None,
            starting: Arc::new(Semaphore::new(MAX_CONCURRENT_STARTS)),
            removing: Arc::new(Semaphore::new(MAX_CONCURRENT_REMOVALS)),
            enforcer: DisconnectEnforcer::default(),
            last_image_gc: None,
        }
    }

    /// Runs the monitor until the executor is dropped. Notifies `probed` after the first engine health check.
    pub(super) fn run(mut self, probed: SyncSender<()>) {
        let runtime = runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.expect("cannot create the Docker monitor's runtime");
        runtime.block_on(async {
            self.probed = Some(probed);
            self.probe();

            let mut probes = interval(PROBE_INTERVAL);
            let mut sweeps = interval(self.shared.config.sweep_interval);
            probes.set_missed_tick_behavior(MissedTickBehavior::Delay);
            sweeps.set_missed_tick_behavior(MissedTickBehavior::Delay);

            // An interval would otherwise tick at once.
            probes.reset();
            sweeps.reset();

            let wake = Arc::clone(&self.wake);
            loop {
                select! {
                    () = wake.notified() => if let Err(Shutdown) = self.handle_requests().await { return },
                    _ = probes.tick() => self.probe(),
                    _ = sweeps.tick() => self.list(),
                    Some(done) = self.tasks.join_next() => match done {
                        Ok(done) => self.handle_outcome(done),
                        Err(error) => tracing::error!(%error, "container monitoring task failed"),
                    },
                }
            }
        });
    }

    fn handle_outcome(&mut self, done: TaskOutcome) {
        match done {
            TaskOutcome::Attempt(attempt) => {
                // A restarted service keeps its attempt handle, so the entry may already belong to the new
                // async task. Remove it only if its receiver is gone.
                if self.attempts.get(&attempt).is_some_and(watch::Sender::is_closed) {
                    self.attempts.remove(&attempt);
                }
            }
            TaskOutcome::NotRemoved(container) => {
                self.pending_removals.insert(container);
            }
            TaskOutcome::Other => {}
            TaskOutcome::Probed(now) => self.handle_probe(&now),
            TaskOutcome::Listed(listed) => {
                self.listing = false;
                match listed {
                    Ok(listed) => self.sweep(&listed),
                    // Many nodes have no engine, and the health check reports one that has failed.
                    Err(error) => tracing::debug!(%error, "cannot list containers"),
                }
            }
        }
    }

    /// Starts an engine health check, unless one is already in flight.
    fn probe(&mut self) {
        if self.probing {
            return;
        }
        self.probing = true;

        let connection = Arc::clone(&self.connection);
        self.tasks.spawn(async move { TaskOutcome::Probed(connection.probe().await) });
    }

    fn handle_probe(&mut self, now: &Health) {
        self.probing = false;
        if !self.attempts.is_empty() {
            self.ensure_enforcer();
        }

        let before = self.health.send_replace(now.clone());
        match (&before, now) {
            (Health::Ready { .. }, Health::Unavailable { reason }) => {
                tracing::warn!(reason, "Docker is unavailable")
            }
            (Health::Unavailable { .. }, Health::Ready { detail, .. }) => {
                tracing::info!(detail, "Docker is ready");
                // Wake the attempts, which may be waiting on requests that the engine lost while it was
                // unavailable.
                self.wake_attempts();
            }
            (Health::Ready { .. }, Health::Ready { .. })
            | (Health::Unavailable { .. }, Health::Unavailable { .. }) => {}
        }

        if let Some(probed) = self.probed.take() {
            // Ignore errors, because the executor may have stopped waiting for the first health check.
            let _ = probed.try_send(());
        }
        self.retry_removals();
    }

    /// Ensures that disconnect timeouts are enforced even if this process exits.
    fn ensure_enforcer(&mut self) {
        let socket = super::socket_path(&self.shared.host);
        if let (Some(config), Ok(socket)) = (&self.shared.config.disconnect_timeouts, socket) {
            self.enforcer.ensure_running(config, &socket);
        }
    }

    async fn handle_requests(&mut self) -> Result<(), Shutdown> {
        loop {
            match self.requests.try_recv() {
                Ok(request) => self.handle_request(request).await,
                Err(TryRecvError::Empty) => return Ok(()),
                Err(TryRecvError::Disconnected) => return Err(Shutdown),
            }
        }
    }

    async fn handle_request(&mut self, request: Request) {
        match request {
            Request::Start(launch) => self.start_attempt(*launch),
            Request::RejectDuplicate { attempt } => {
                let reason = EndReason::StartFailed("the attempt was already started".into());
                let end = exit::not_started(reason, FailureSource::Task);
                let shared = Arc::clone(&self.shared);
                self.tasks.spawn(async move {
                    let _ = shared.emit(Event::Ended { attempt, end }).await;
                    TaskOutcome::Other
                });
            }
            Request::Stop { attempt, grace } => {
                if let Some(stop_request) = self.attempts.get(&attempt) {
                    stop_request.send_replace(Some(grace));
                }
            }
            Request::Remove { name } => {
                let containers = self.containers.remove(&name);
                self.remove(containers.unwrap_or_else(|| container::name(&self.shared.config, &name)));
            }
            Request::Registered(home) => self.home = Some(home),
            Request::Recover { known, reply } => {
                let found = self.recover(known).await;
                if let Err(TrySendError::Full(found) | TrySendError::Disconnected(found)) =
                    reply.try_send(found)
                {
                    self.emit_recovered(found);
                }
            }
        }
    }

    fn start_attempt(&mut self, launch: Launch) {
        if launch.params.disconnect_timeout.is_some() {
            self.ensure_enforcer();
        }

        let starting = Arc::clone(&self.starting);
        let handle = launch.attempt;
        let span = launch.span();
        let container = container::name_of(&self.shared.config, &launch);
        let attempt = self.register_attempt(launch, container, None);
        self.tasks.spawn(async move {
            // An error means that the event receiver was dropped, so there is nothing left to do.
            let _ = Box::pin(attempt.start(starting)).instrument(span).await;
            TaskOutcome::Attempt(handle)
        });
    }

    /// Registers an attempt. Its container is retained until the result is acknowledged.
    fn register_attempt(
        &mut self,
        launch: Launch,
        container: String,
        record: Option<ContainerRecord>,
    ) -> Attempt {
        let (sender, stop_request) = watch::channel(None);
        self.attempts.insert(launch.attempt, sender);
        self.containers.insert(launch.name.clone(), container.clone());

        // Only a recovered attempt has a record already.
        let stopped = record.as_ref().is_some_and(|record| record.stopped);
        let ports = record.map(|record| record.ports).unwrap_or_default();

        Attempt {
            shared: Arc::clone(&self.shared),
            launch,
            container,
            home: self.home,
            stop_request,
            stopped,
            missed_engine: false,
            ports,
            socket: OnceLock::new(),
            durable_dirs: OnceLock::new(),
        }
    }

    async fn recover(&mut self, known: Vec<RecordedAttempt>) -> Vec<Recovered> {
        let results = recovery::recover_all(&self.shared, &known, RECOVERY_BUDGET).await;
        let mut found = Vec::with_capacity(known.len());
        for (known, Recovery { found: state, started_at }) in known.into_iter().zip(results) {
            match state {
                None => continue,
                Some(Recovered::Running { attempt, .. }) => self.adopt(known, started_at, attempt),
                Some(Recovered::Ended { .. }) => {
                    self.containers.insert(known.launch.name, known.container);
                }
            }
            found.extend(state);
        }

        // All attempts are known now, so sweeps may start to look for orphans.
        self.unknown.get_or_insert_default();
        found
    }

    /// Sends the results of recovered attempts as events. Used when the caller of `recover` has stopped
    /// waiting for the reply.
    fn emit_recovered(&mut self, found: Vec<Recovered>) {
        let shared = Arc::clone(&self.shared);
        self.tasks.spawn(async move {
            for one in found {
                let Recovered::Ended { attempt, end } = one else { continue };
                if shared.emit(Event::Ended { attempt, end }).await.is_err() {
                    break;
                }
            }
            TaskOutcome::Other
        });
    }

    fn adopt(&mut self, known: RecordedAttempt, started_at: Option<Timestamp>, handle: AttemptHandle) {
        let span = known.launch.span();
        let is_gate_closed = known.is_gate_closed;
        let attempt = self.register_attempt(known.launch, known.container, known.record);
        self.tasks.spawn(async move {
            let _ = if is_gate_closed {
                Box::pin(attempt.end_interrupted_start()).instrument(span).await
            } else {
                attempt.watch(started_at).instrument(span).await
            };
            TaskOutcome::Attempt(handle)
        });
    }

    /// Removes a container in the background, and retries later on failure.
    fn remove(&mut self, container: String) {
        let shared = Arc::clone(&self.shared);
        let removing = Arc::clone(&self.removing);
        self.tasks.spawn(async move {
            let _permit = removing.acquire().await;
            match shared.engine.remove(&container).await {
                Ok(()) => TaskOutcome::Other,
                Err(error) => {
                    tracing::debug!(container, %error, "cannot remove container; retrying later");
                    TaskOutcome::NotRemoved(container)
                }
            }
        });
    }

    fn retry_removals(&mut self) {
        for container in std::mem::take(&mut self.pending_removals) {
            self.remove(container);
        }
    }

    /// Wakes every attempt so that it inspects its container.
    fn wake_attempts(&self) {
        // A modification notifies the receiver even if it leaves the value as it is.
        self.attempts.values().for_each(|stop_request| stop_request.send_modify(|_| ()));
    }

    /// Lists all containers in the background, unless a listing is in flight.
    fn list(&mut self) {
        if self.listing {
            return;
        }
        self.listing = true;

        let shared = Arc::clone(&self.shared);
        let home = self.home;
        self.tasks.spawn(async move { TaskOutcome::Listed(list(&shared, home).await) });
    }

    /// Removes unused images and makes the agent's trash deletable, if that is due.
    fn collect_images(&mut self) {
        if self.last_image_gc.is_none_or(|at| at.elapsed() >= IMAGE_GC_INTERVAL) {
            self.last_image_gc = Some(Instant::now());
            let shared = Arc::clone(&self.shared);
            self.tasks.spawn(async move {
                shared.config.images.collect_garbage(&shared.engine).await;
                ownership::restore_ownership(&shared.engine, &shared.config.trash, Owners::All).await;
                TaskOutcome::Other
            });
        }
    }

    /// Handles a container listing: makes every attempt recheck its container, and removes containers that
    /// belong to no known attempt.
    fn sweep(&mut self, listed: &[ContainerSummary]) {
        self.wake_attempts();
        self.collect_images();

        let Some(before) = &mut self.unknown else { return };
        let mut unknown = BTreeMap::new();
        let containers: BTreeSet<&String> = self.containers.values().collect();
        for summary in listed {
            let Some(name) = container::listed_name(summary) else { continue };
            if containers.contains(&name) {
                continue;
            }

            let seen = before.get(&name).map_or(1, |seen| seen + 1);
            if seen == ORPHAN_SWEEPS {
                let is_running = summary.state == Some(ContainerSummaryStateEnum::RUNNING);
                tracing::error!(container = name, is_running, "removing orphaned container");
                self.pending_removals.insert(name);
            } else {
                unknown.insert(name, seen);
            }
        }
        *before = unknown;
        self.retry_removals();
    }
}

async fn list(shared: &Shared, home: Option<Registration>) -> Result<Vec<ContainerSummary>, engine::Error> {
    let mut listed = shared.engine.list(&container::agent_labels(&shared.config)).await?;
    if let Some(home) = home {
        listed.extend(orphans::list(shared, home).await?);
    }
    Ok(listed)
}
