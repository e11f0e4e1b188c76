//! The event loop that owns the supervisor, feeds it executor events, and carries out its outputs. It never blocks: slow work
//! goes to the effect thread, one batch at a time.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender};
use std::time::Duration;

use berth_daemon::tasks::Tasks;
use berth_executors::executor::Event;
use tokio::sync::{Mutex, mpsc};
use tokio::time::{Instant, sleep_until};

use super::connection::inspect::InspectHandler;
use super::connection::log_upload::UploadChannel;
use super::connection::{Connection, ConnectionContext};
use super::contact::ContactFile;
use super::disk_quota::DiskQuotas;
use super::metrics::Metrics;
use super::run_dirs::RunDirs;
use super::{AgentHandle, Cancel, Config, Request, until};
use crate::clock::Now;
use crate::effect::Effect;
use crate::protocol::wire;
use crate::session::SessionId;
use crate::supervisor::{Input, Output, Supervisor};

mod cleanup;

/// How often the trash is emptied.
const UPKEEP_EVERY: Duration = Duration::from_secs(30);
/// How long the agent waits at most when it stops all attempts; longer than their longest grace.
const STOP_MAX: Duration = Duration::from_secs(8);
/// How long the agent waits at its end until the leader has acknowledged the last reports.
const FAREWELL_MAX: Duration = Duration::from_secs(1);

pub(super) struct Deps {
    pub(super) supervisor: Supervisor,
    /// Takes one batch of effects while the performer works on the one before.
    pub(super) performer: SyncSender<Vec<Effect>>,
    pub(super) contact: ContactFile,
    pub(super) run_dirs: RunDirs,
    /// The running upkeep holds the lock: a slow upkeep delays only the next one.
    pub(super) budgets: Arc<Mutex<Option<DiskQuotas>>>,
    pub(super) shipping: UploadChannel,
    pub(super) config: Config,
    pub(super) reception: InspectHandler,
    pub(super) meters: Metrics,
    pub(super) handle: AgentHandle,
    pub(super) tasks: Tasks,
}

pub(super) struct Driver {
    deps: Deps,
    connection: Option<Connection>,
    /// The effects to hand over when the present batch is done. At most a few for each attempt.
    effects: Vec<Effect>,
    /// The performer works on a batch.
    performing: bool,
    upkeep_at: Instant,
    upkeep_turn: u64,
}

impl Driver {
    pub(super) fn new(deps: Deps) -> Driver {
        Driver {
            deps,
            connection: None,
            effects: Vec::new(),
            performing: false,
            upkeep_at: Instant::now() + Duration::from_secs(5),
            upkeep_turn: 0,
        }
    }

    /// Runs until it is told to stop.
    pub(super) async fn run(mut self, mut inbox: mpsc::Receiver<Request>, stop: Cancel) {
        self.handle(Input::Tick);
        loop {
            self.deps.meters.show(self.deps.supervisor.figures());
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                request = inbox.recv() => match request {
                    Some(request) => self.answer(request),
                    None => break,
                },
                () = sleep_until(self.wake()) => self.time_has_passed(),
            }
        }
        if self.deps.config.stop_tasks_at_end {
            self.stop_all(&mut inbox).await;
            self.deps.contact.remove();
        }
    }

    /// Stops every attempt. Waits until they are over and the leader has acknowledged their ends.
    async fn stop_all(&mut self, inbox: &mut mpsc::Receiver<Request>) {
        self.handle(Input::StopAll);
        let begun = Instant::now();
        let mut idle_since = None;
        loop {
            let supervisor = &self.deps.supervisor;
            if supervisor.is_idle() && idle_since.is_none() {
                idle_since = Some(Instant::now());
            }
            let farewell = idle_since.map(|since| since + FAREWELL_MAX);
            if idle_since.is_some() && supervisor.all_reported() {
                return;
            }
            let end = farewell.unwrap_or(begun + STOP_MAX);
            if Instant::now() >= end {
                let (live, reports) = (supervisor.figures().live, supervisor.figures().reports);
                tracing::warn!(
                    live,
                    reports,
                    "the agent ends before all its attempts were over and reported"
                );
                return;
            }
            tokio::select! {
                request = inbox.recv() => match request {
                    Some(request) => self.answer(request),
                    None => return,
                },
                () = sleep_until(self.wake().min(end)) => self.time_has_passed(),
            }
        }
    }

    fn wake(&self) -> Instant {
        (Instant::now() + until(self.deps.supervisor.wake())).min(self.upkeep_at)
    }

    fn answer(&mut self, request: Request) {
        match request {
            Request::Input(input) => self.handle(*input),
            Request::Performed(answers) => {
                self.performing = false;
                answers.into_iter().for_each(|answer| self.handle(Input::Answer(answer)));
                self.hand_over();
            }
            Request::Upkeep(within) => self.upkeep_at = self.upkeep_at.min(Instant::now() + within),
            // If the sender of the request is gone, it needs no answer.
            Request::Locate(attempt, answer) => drop(answer.send(self.deps.supervisor.locate(attempt))),
            Request::Writers(cursor, answer) => drop(answer.send(self.deps.supervisor.writers(cursor))),
            Request::Figures(answer) => drop(answer.send(self.deps.supervisor.figures())),
        }
    }

    fn time_has_passed(&mut self) {
        let now = Instant::now();
        if now >= self.upkeep_at {
            self.upkeep_at = now + UPKEEP_EVERY;
            self.look_after_leftovers();
        }
        self.handle(Input::Tick);
    }

    fn handle(&mut self, input: Input) {
        let mut inputs = vec![input];
        while let Some(input) = inputs.pop() {
            for output in self.deps.supervisor.handle(input, Now::read()) {
                inputs.extend(self.perform(output));
            }
        }
        self.hand_over();
    }

    /// Gives the performer all gathered effects, if it has finished the batch before.
    fn hand_over(&mut self) {
        if self.performing || self.effects.is_empty() {
            return;
        }
        // Notes wait with the reports, so that a short task needs only that of its end.
        if self.deps.supervisor.holds_reports(Now::read()) && self.effects.iter().all(Effect::can_wait) {
            return;
        }
        // There is room for one batch, and none is under way. If the performer is gone, the agent is ending.
        let _ = self.deps.performer.try_send(std::mem::take(&mut self.effects));
        self.performing = true;
    }

    /// Carries out an output of the supervisor; returns the input that follows from it at once, if any.
    fn perform(&mut self, output: Output) -> Option<Input> {
        match output {
            Output::Dial { session, address } => {
                let seat = ConnectionContext {
                    session,
                    address,
                    node: self.deps.config.node.clone(),
                    data_dir: self.deps.config.data_dir.clone(),
                    bearer: self.deps.config.bearer.clone(),
                    dialer: self.deps.config.dialer.clone(),
                    secrets: self.deps.config.secrets.clone(),
                    shipping: self.deps.shipping.clone(),
                    handle: self.deps.handle.clone(),
                    reception: self.deps.reception.clone(),
                    run_dirs: self.deps.run_dirs.clone(),
                    tasks: self.deps.tasks.clone(),
                };
                self.connection = Some(Connection::open(seat));
            }
            Output::Send { session, message } => {
                let connection = self.connection_of(session)?;
                if !connection.send(wire::to_leader(&message)) {
                    // The leader does not read. It gets the same messages again in a new session.
                    self.connection = None;
                    return Some(Input::Disconnected(session));
                }
            }
            Output::Welcomed { session, known } => {
                if let Some(connection) = self.connection_of(session) {
                    connection.welcomed(known);
                }
                let (node, term) = (&self.deps.config.node, known.term);
                tracing::info!(node, term, "the leader has welcomed the agent");
            }
            Output::HangUp { session } => {
                if self.connection_of(session).is_some() {
                    self.connection = None;
                }
            }
            Output::Contact(at) => self.deps.contact.note(at),
            Output::Perform(effect) => self.effects.push(effect),
        }
        None
    }

    fn connection_of(&mut self, session: SessionId) -> Option<&mut Connection> {
        self.connection.as_mut().filter(|connection| connection.session() == session)
    }
}

/// How often the thread checks whether the agent has ended.
const LOOK_EVERY: Duration = Duration::from_millis(200);

/// Starts the thread that forwards events. It ends with the driver, or with the last executor.
pub(super) fn forward(events: Receiver<Event>, handle: AgentHandle, tasks: &Tasks) -> io::Result<()> {
    let requests = handle.requests;
    tasks.spawn_thread("agent.events", move || {
        loop {
            match events.recv_timeout(LOOK_EVERY) {
                Ok(event) => {
                    let request = Request::Input(Box::new(Input::Executor(event)));
                    if requests.blocking_send(request).is_err() {
                        return;
                    }
                }
                Err(RecvTimeoutError::Timeout) if requests.is_closed() => return,
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    })
}
