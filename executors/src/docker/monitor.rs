//! The Docker monitor: a thread that owns the engine connection, runs the async tasks of all attempts, and lists containers by label.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::mpsc::{Receiver, SyncSender, TryRecvError, TrySendError};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use berth_shim::record::Fault;
use berth_types::id::AttemptHandle;
use berth_types::reason::EndReason;
use berth_types::time::{Millis, Timestamp};
use bollard::models::{ContainerSummary, ContainerSummaryStateEnum};
use tokio::runtime;
use tokio::select;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval};

use super::attempt::Attempt;
use super::attempt::record::ContainerRecord;
use super::disconnect::DisconnectEnforcer;
use super::engine::{self, Connection};
use super::recovery::{self, Answer};
use super::{Shared, container, orphans};
use crate::executor::{Event, Found, Health, Home, Launch, exit};

/// How often the engine is probed.
pub(super) const PROBE_EVERY: Duration = Duration::from_secs(5);
/// How long containers are checked after a restart of the agent, all together, because the agent must dial
/// within its lease. The rest count as running, and their async tasks find out more.
const LOOKING_MAX: Duration = Duration::from_millis(500);
/// How many lists must show a container of no known attempt before it is removed. It may still be starting.
const STRAY_SWEEPS: u32 = 3;
/// The most containers that are made and started at the same time. An engine does little more at once.
const STARTING_MAX: usize = 8;
/// The most containers that are removed at the same time.
const REMOVING_MAX: usize = 2;
/// How often the keeper looks for images that nobody needs.
const TIDY_EVERY: Duration = Duration::from_secs(3600);

/// What the executor asks of the keeper.
#[derive(Debug)]
pub(super) enum Request {
    /// Starts an attempt.
    Start(Box<Launch>),
    /// Refuses a second start of a known attempt.
    RefuseTwice { attempt: AttemptHandle },
    /// Asks an attempt to end, after this grace at most.
    Stop { attempt: AttemptHandle, grace: Millis },
    /// The end of the attempt with this name is acknowledged.
    Remove { name: String },
    /// A cluster has accepted the agent as its node.
    Welcomed(Home),
    /// Finds out what became of these attempts.
    Recover { known: Vec<Launch>, reply: SyncSender<Vec<Found>> },
}

#[derive(Debug)]
pub(super) struct Monitor {
    shared: Arc<Shared>,
    connection: Arc<Connection>,
    /// Gets a message after the first probe of the engine.
    probed: Option<SyncSender<()>>,
    /// Whether a probe of the engine, or a list of its containers, is under way.
    probing: bool,
    listing: bool,
    requests: Receiver<Request>,
    wake: Arc<Notify>,
    health: watch::Sender<Health>,
    tasks: JoinSet<Done>,
    attempts: HashMap<AttemptHandle, watch::Sender<Option<Millis>>>,
    /// The containers of attempts that are started and not yet acknowledged, by the attempts' names.
    held: BTreeMap<String, String>,
    /// Containers whose removal failed. It is tried again after each probe.
    leaving: BTreeSet<String>,
    /// Containers of no known attempt, and how many lists have shown each of them. `None` until the agent has
    /// said which attempts it knows.
    strays: Option<BTreeMap<String, u32>>,
    /// The cluster and registration for which attempts are started.
    home: Option<Home>,
    starting: Arc<Semaphore>,
    removing: Arc<Semaphore>,
    leashes: DisconnectEnforcer,
    /// When images were last looked at.
    tidied: Option<Instant>,
}

/// The executor is gone.
struct Gone;

/// The result of an async task.
#[derive(Debug)]
enum Done {
    /// The attempt is over, or nothing receives its events any more.
    Attempt(AttemptHandle),
    /// The container could not be removed now.
    NotRemoved(String),
    /// Nothing follows from it.
    Other,
    Probed(Health),
    /// The containers of this agent, and those left behind on its node.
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
            held: BTreeMap::new(),
            leaving: BTreeSet::new(),
            strays: None,
            home: None,
            starting: Arc::new(Semaphore::new(STARTING_MAX)),
            removing: Arc::new(Semaphore::new(REMOVING_MAX)),
            leashes: DisconnectEnforcer::default(),
            tidied: None,
        }
    }

    /// Runs until the executor is gone. Sends a message to `probed` after the first probe.
    pub(super) fn run(mut self, probed: SyncSender<()>) {
        let runtime = runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.expect("descriptors are free at start-up");
        runtime.block_on(async {
            self.probed = Some(probed);
            self.probe();
            let (mut probes, mut sweeps) = (interval(PROBE_EVERY), interval(self.shared.config.sweep_every));
            probes.set_missed_tick_behavior(MissedTickBehavior::Delay);
            sweeps.set_missed_tick_behavior(MissedTickBehavior::Delay);
            probes.reset();
            sweeps.reset();
            let wake = Arc::clone(&self.wake);
            loop {
                select! {
                    () = wake.notified() => if let Err(Gone) = self.obey_all().await { return },
                    _ = probes.tick() => self.probe(),
                    _ = sweeps.tick() => self.list(),
                    Some(done) = self.tasks.join_next() => match done {
                        Ok(done) => self.done(done),
                        Err(error) => tracing::error!(%error, "the task of a container failed"),
                    },
                }
            }
        });
    }

    fn done(&mut self, done: Done) {
        match done {
            Done::Attempt(attempt) => {
                self.attempts.remove(&attempt);
            }
            Done::NotRemoved(container) => {
                self.leaving.insert(container);
            }
            Done::Other => {}
            Done::Probed(now) => self.has_probed(&now),
            Done::Listed(listed) => {
                self.listing = false;
                if let Ok(listed) = listed {
                    self.sweep(&listed);
                }
            }
        }
    }

    /// Starts a probe of the engine, unless one is under way.
    fn probe(&mut self) {
        if !std::mem::replace(&mut self.probing, true) {
            let connection = Arc::clone(&self.connection);
            self.tasks.spawn(async move { Done::Probed(connection.probe().await) });
        }
    }

    fn has_probed(&mut self, now: &Health) {
        self.probing = false;
        if !self.attempts.is_empty() {
            self.keep_leashes();
        }
        let before = self.health.send_replace(now.clone());
        match (&before, now) {
            (Health::Ready { .. }, Health::Unavailable { reason }) => {
                tracing::warn!(reason, "docker is gone")
            }
            (Health::Unavailable { .. }, Health::Ready { detail, .. }) => {
                tracing::info!(detail, "docker is ready");
                // The async tasks may wait for something that the engine has forgotten.
                self.look_at_all();
            }
            (Health::Ready { .. }, Health::Ready { .. })
            | (Health::Unavailable { .. }, Health::Unavailable { .. }) => {}
        }
        if let Some(probed) = self.probed.take() {
            // The receiver may be gone.
            let _ = probed.try_send(());
        }
        self.remove_leaving();
    }

    /// Makes sure that leashes hold when this process is gone.
    fn keep_leashes(&mut self) {
        let socket = super::socket_of(&self.shared.host);
        if let (Some(config), Ok(socket)) = (&self.shared.config.leashes, socket) {
            self.leashes.ensure(config, &socket);
        }
    }

    async fn obey_all(&mut self) -> Result<(), Gone> {
        loop {
            match self.requests.try_recv() {
                Ok(request) => self.obey(request).await,
                Err(TryRecvError::Empty) => return Ok(()),
                Err(TryRecvError::Disconnected) => return Err(Gone),
            }
        }
    }

    async fn obey(&mut self, request: Request) {
        match request {
            Request::Start(launch) => {
                if launch.what.leash.is_some() {
                    self.keep_leashes();
                }
                let starting = Arc::clone(&self.starting);
                let (handle, attempt) = self.attempt(*launch);
                self.tasks.spawn(async move {
                    // An error means that nothing receives events any more, so there is nothing left to do.
                    let _ = Box::pin(attempt.start(starting)).await;
                    Done::Attempt(handle)
                });
            }
            Request::RefuseTwice { attempt } => {
                let reason = EndReason::StartFailed("it was started once already".into());
                let (end, shared) = (exit::not_started(reason, Fault::Task), Arc::clone(&self.shared));
                self.tasks.spawn(async move {
                    let _ = shared.emit(Event::Ended { attempt, end }).await;
                    Done::Other
                });
            }
            Request::Stop { attempt, grace } => {
                if let Some(wish) = self.attempts.get(&attempt) {
                    wish.send_replace(Some(grace));
                }
            }
            Request::Remove { name } => {
                let held = self.held.remove(&name);
                self.remove(held.unwrap_or_else(|| container::name(&self.shared.config, &name)));
            }
            Request::Welcomed(home) => self.home = Some(home),
            Request::Recover { known, reply } => {
                let found = self.recover(known).await;
                if let Err(TrySendError::Full(found) | TrySendError::Disconnected(found)) =
                    reply.try_send(found)
                {
                    self.tell_late(found);
                }
            }
        }
    }

    /// Makes a new attempt, which is held until its end is acknowledged.
    fn attempt(&mut self, launch: Launch) -> (AttemptHandle, Attempt) {
        let handle = launch.attempt;
        let container = container::of_attempt(&self.shared.config, &launch);
        let (sender, wish) = watch::channel(None);
        self.attempts.insert(handle, sender);
        self.held.insert(launch.name.clone(), container.clone());
        let (shared, home) = (Arc::clone(&self.shared), self.home);
        let (stopped, ports) = ContainerRecord::find(&launch.dir)
            .flatten()
            .map(|trace| (trace.stopped, trace.ports))
            .unwrap_or_default();
        let socket = OnceLock::new();
        (handle, Attempt { shared, launch, container, home, wish, stopped, ports, socket })
    }

    async fn recover(&mut self, known: Vec<Launch>) -> Vec<Found> {
        let answers = recovery::look_at_all(&self.shared, &known, LOOKING_MAX).await;
        let mut found = Vec::with_capacity(known.len());
        for (launch, Answer { found: answer, began }) in known.into_iter().zip(answers) {
            match answer {
                None => continue,
                Some(Found::Running { attempt, .. }) => self.adopt(launch, began, attempt),
                Some(Found::Ended { .. }) => {
                    let container = container::of_attempt(&self.shared.config, &launch);
                    self.held.insert(launch.name, container);
                }
            }
            found.extend(answer);
        }
        self.strays.get_or_insert_default();
        found
    }

    /// Sends the ends that were found as events, because the caller has stopped waiting for them.
    fn tell_late(&mut self, found: Vec<Found>) {
        let shared = Arc::clone(&self.shared);
        self.tasks.spawn(async move {
            for one in found {
                let Found::Ended { attempt, end } = one else { continue };
                if shared.emit(Event::Ended { attempt, end }).await.is_err() {
                    break;
                }
            }
            Done::Other
        });
    }

    fn adopt(&mut self, launch: Launch, began: Option<Timestamp>, handle: AttemptHandle) {
        let (_, attempt) = self.attempt(launch);
        self.tasks.spawn(async move {
            let _ = attempt.watch(began).await;
            Done::Attempt(handle)
        });
    }

    /// Removes a container in the background, and tries again later if that fails.
    fn remove(&mut self, container: String) {
        let (shared, removing) = (Arc::clone(&self.shared), Arc::clone(&self.removing));
        self.tasks.spawn(async move {
            let _permit = removing.acquire().await;
            match shared.engine.remove(&container).await {
                Ok(()) => Done::Other,
                Err(error) => {
                    tracing::debug!(container, %error, "a container is removed later");
                    Done::NotRemoved(container)
                }
            }
        });
    }

    fn remove_leaving(&mut self) {
        for container in std::mem::take(&mut self.leaving) {
            self.remove(container);
        }
    }

    /// Wakes every attempt, so that it checks its container.
    fn look_at_all(&self) {
        self.attempts.values().for_each(|wish| wish.send_modify(|_| ()));
    }

    /// Lists all containers in the background, unless that is under way.
    fn list(&mut self) {
        if !std::mem::replace(&mut self.listing, true) {
            let (shared, home) = (Arc::clone(&self.shared), self.home);
            self.tasks.spawn(async move { Done::Listed(list(&shared, home).await) });
        }
    }

    /// Removes images that nobody needs, now and then.
    fn tidy_images(&mut self) {
        if self.tidied.is_none_or(|at| at.elapsed() >= TIDY_EVERY) {
            self.tidied = Some(Instant::now());
            let shared = Arc::clone(&self.shared);
            self.tasks.spawn(async move {
                shared.config.images.tidy(&shared.engine).await;
                Done::Other
            });
        }
    }

    /// Makes every attempt check its container, and removes containers of no known attempt.
    fn sweep(&mut self, listed: &[ContainerSummary]) {
        self.look_at_all();
        self.tidy_images();
        let Some(before) = &mut self.strays else { return };
        let mut strays = BTreeMap::new();
        let held: BTreeSet<&String> = self.held.values().collect();
        for (name, runs) in listed.iter().filter_map(named).filter(|(name, _)| !held.contains(name)) {
            let seen = before.get(&name).map_or(1, |seen| seen + 1);
            if seen == STRAY_SWEEPS {
                tracing::error!(container = name, runs, "a container of no known attempt is removed");
                self.leaving.insert(name);
            } else {
                strays.insert(name, seen);
            }
        }
        *before = strays;
        self.remove_leaving();
    }
}

async fn list(shared: &Shared, home: Option<Home>) -> Result<Vec<ContainerSummary>, engine::Error> {
    let mut listed = shared.engine.list(&container::labels_of_agent(&shared.config)).await?;
    if let Some(home) = home {
        listed.extend(orphans::list(shared, home).await?);
    }
    Ok(listed)
}

/// The name of a listed container, and whether it runs.
fn named(listed: &ContainerSummary) -> Option<(String, bool)> {
    Some((container::listed_name(listed)?, listed.state == Some(ContainerSummaryStateEnum::RUNNING)))
}
