//! The lifecycle of one attempt, from the image pull to the exit record. `start` creates and starts the container, `record`
//! prevents a second start, and `usage` samples its resource usage.

pub(super) mod record;
mod start;
mod start_error;
pub(super) mod usage;

use std::future::pending;
use std::os::unix::net::UnixDatagram;
use std::sync::mpsc::TrySendError;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use berth_shim::clock;
use berth_shim::disconnect::containers::DISCONNECTED_FILE;
use berth_shim::record::{ExitRecord, Fault, Outcome};
use berth_types::time::{Millis, Timestamp};
use tokio::select;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use super::engine::phase::{Over, Phase, see};
use super::output_log::OutputLog;
use super::{Shared, engine};
use crate::executor::{End, Event, Home, Kind, Launch, Published, exit};
use record::ContainerRecord;
use usage::Usage;

/// How soon a call that must succeed in the end is tried again.
const AGAIN: Duration = Duration::from_secs(1);
/// How soon a container is checked again that still runs although the wait for its end is over.
const RECHECK: Duration = Duration::from_millis(100);
/// The time between two kills.
const KILL_AGAIN: Duration = Duration::from_secs(10);
/// How soon an event is sent again when the channel is full.
const SINK_FULL: Duration = Duration::from_millis(5);
/// How long the engine may take to report that a container was killed for want of memory.
const OOM_NEWS_WITHIN: Duration = Duration::from_millis(300);

/// One attempt. Its async task ends with it, or with the executor.
#[derive(Debug)]
pub(super) struct Attempt {
    pub(super) shared: Arc<Shared>,
    pub(super) launch: Launch,
    pub(super) container: String,
    /// The cluster and registration for which it is started; `None` for an attempt that was started before.
    pub(super) home: Option<Home>,
    /// `Some`: the keeper wants the attempt to end, after this grace at most. The container is checked each time this is sent.
    pub(super) wish: watch::Receiver<Option<Millis>>,
    /// It was told to stop, so an exit code of 0 no longer means that the work is done.
    pub(super) stopped: bool,
    /// Ports of the node that lead to it.
    pub(super) ports: Vec<Published>,
    /// Where the container says how far it is, from before its start on.
    pub(super) socket: OnceLock<UnixDatagram>,
}

/// Nothing receives events any more, because the agent is ending.
#[derive(Debug)]
pub(super) struct Unheard;

impl Attempt {
    fn trace(&self, started: Option<Timestamp>) -> ContainerRecord {
        let (container, boot_id) = (self.container.clone(), self.shared.boot_id.clone());
        ContainerRecord { container, boot_id, started, stopped: self.stopped, ports: self.ports.clone() }
    }

    /// Follows an attempt that the agent takes for running to its end. `began` is when it began, if that is
    /// certain. If the container is gone, it was killed when `began` is known, and never began otherwise.
    pub(super) async fn watch(mut self, began: Option<Timestamp>) -> Result<(), Unheard> {
        let mut log = OutputLog::resume(&self.launch.dir, self.shared.config.log);
        log.hide(self.shared.config.secrets.of(Kind::Docker, &self.launch.name));
        let (mut usage, socket) = (Usage::default(), self.socket.take());
        let sight = {
            let (engine, container) = (self.shared.engine.clone(), self.container.clone());
            select! {
                sight = self.wait_for_end(began) => sight,
                () = log.follow(&engine, &container, socket) => None,
                () = usage.follow(&engine, &container) => None,
            }
        };
        let end = match sight {
            Some(Phase::Over(over)) => {
                let seen = (over, usage, self.stopped);
                conclude(&self.shared, &self.launch, &self.container, log, seen).await
            }
            Some(Phase::NotStarted(_)) => {
                self.make_sure_it_never_runs().await;
                vanished(&self.launch, None, log)
            }
            Some(Phase::Running { .. }) | None => vanished(&self.launch, began, log),
        };
        self.tell(end).await
    }

    /// Removes the container. The engine may still be carrying out the start that a former agent asked for.
    async fn make_sure_it_never_runs(&self) {
        while let Err(error) = self.shared.engine.remove(&self.container).await {
            tracing::debug!(container = self.container, %error, "a container is removed later");
            sleep(AGAIN).await;
        }
    }

    /// Waits until the container does not run, and stops it when asked to; `None` when it is gone.
    async fn wait_for_end(&mut self, began: Option<Timestamp>) -> Option<Phase> {
        let mut kill_at: Option<Instant> = None;
        // `heard` is the stop that the container has received, `timed` the one whose grace is running.
        let (mut heard, mut timed) = (None, None);
        loop {
            let wanted = *self.wish.borrow_and_update();
            if let Some(grace) = wanted.filter(|_| timed != wanted) {
                let at = Instant::now() + Duration::from(grace);
                kill_at = Some(kill_at.map_or(at, |earlier| earlier.min(at)));
                timed = wanted;
            }
            if heard != wanted {
                if !self.stopped {
                    // This comes before the signal, so that the next agent knows of the stop.
                    self.stopped = true;
                    self.trace(began).update(&self.launch.dir);
                }
                match signal(&self.shared.engine, &self.container, "SIGTERM").await {
                    Signalled::Yes => heard = wanted,
                    Signalled::TooLate if heard.is_none() => (self.stopped, heard) = (false, wanted),
                    Signalled::TooLate => heard = wanted,
                    Signalled::Perhaps => {}
                }
            }
            let Attempt { shared, container, wish, .. } = self;
            let engine = &shared.engine;
            if kill_at.is_some_and(|at| at <= Instant::now()) {
                let killed = signal(engine, container, "SIGKILL").await != Signalled::Perhaps;
                kill_at = Some(Instant::now() + if killed { KILL_AGAIN } else { AGAIN });
            }
            match engine.inspect(container).await {
                Ok(answer) => match see(answer) {
                    Phase::Running { .. } => {}
                    over => return Some(self.with_late_news(over).await),
                },
                Err(error) if error.is_absent() => return None,
                Err(error) => {
                    tracing::debug!(container, %error, "asked again");
                    sleep(AGAIN).await;
                    continue;
                }
            }
            select! {
                () = engine.wait(container) => sleep(RECHECK).await,
                () = until(kill_at) => {}
                () = until((heard != wanted).then(|| Instant::now() + AGAIN)) => {}
                changed = wish.changed() => if changed.is_err() { pending::<()>().await },
            }
        }
    }

    /// Looks again at a container that was killed. The engine can report that memory ran out after it reports
    /// the end.
    async fn with_late_news(&self, phase: Phase) -> Phase {
        let killed = matches!(&phase, Phase::Over(Over { oom: false, outcome: Outcome::Signalled(9), .. }));
        if !killed || self.stopped || self.launch.what.limits.memory_max.is_none() {
            return phase;
        }
        sleep(OOM_NEWS_WITHIN).await;
        self.shared.engine.inspect(&self.container).await.map_or(phase, see)
    }

    async fn tell(&self, end: End) -> Result<(), Unheard> {
        self.shared.config.devices.give_back(self.launch.attempt);
        self.shared.config.secrets.remove(Kind::Docker, &self.launch.name);
        if let Some(leashes) = &self.shared.config.leashes {
            leashes.take_off(&self.container);
        }
        self.shared.emit(Event::Ended { attempt: self.launch.attempt, end }).await
    }
}

impl Shared {
    /// Sends an event. Waits while the channel is full, without stopping other attempts.
    pub(super) async fn emit(&self, mut event: Event) -> Result<(), Unheard> {
        loop {
            event = match self.sink.try_send(event) {
                Ok(()) => return Ok(()),
                Err(TrySendError::Full(event)) => event,
                Err(TrySendError::Disconnected(_)) => return Err(Unheard),
            };
            sleep(SINK_FULL).await;
        }
    }
}

/// Reads the rest of the log of a container that is over, and records its end.
async fn conclude(
    shared: &Shared,
    launch: &Launch,
    container: &str,
    mut log: OutputLog,
    (over, usage, stopped): (Over, Usage, bool),
) -> End {
    log.take_rest(&shared.engine, container).await;
    let outcome = match launch.dir.join(DISCONNECTED_FILE).exists() {
        true => Outcome::Disconnected,
        false => over.outcome,
    };
    let record = ExitRecord {
        outcome,
        oom: over.oom,
        started_ms: Some(over.started.0),
        finished_ms: over.finished.0,
        ran_ms: over.finished.since(over.started).0,
        memory_peak: usage.memory_peak,
        cpu_ms: usage.cpu_ms,
        log_lost: log.lost(),
        leftover: false,
        stopped,
        log_ends: log.ends(),
    };
    exit::write(&launch.dir, &record);
    exit::end(&launch.dir, record)
}

/// Returns the end of an attempt whose container was removed from outside. An engine removes a running
/// container only by force, which is a kill. The engine's log is gone with the container.
pub(super) fn vanished(launch: &Launch, started: Option<Timestamp>, mut log: OutputLog) -> End {
    if started.is_some() {
        log.lose_rest();
    }
    let finished_ms = clock::wall_ms();
    let outcome = match started {
        Some(_) => Outcome::Signalled(9),
        None => {
            let cause = "its container was never made, or removed before it began".to_owned();
            Outcome::NotStarted { cause, fault: Fault::Restart }
        }
    };
    let record = ExitRecord {
        started_ms: started.map(|started| started.0),
        ran_ms: started.map_or(0, |started| finished_ms.saturating_sub(started.0)),
        log_lost: log.lost(),
        log_ends: log.ends(),
        ..ExitRecord::bare(outcome, finished_ms)
    };
    exit::write(&launch.dir, &record);
    exit::end(&launch.dir, record)
}

/// Whether a signal has reached a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Signalled {
    Yes,
    /// The container does not run any more; the next check shows its end.
    TooLate,
    /// The engine has not confirmed it.
    Perhaps,
}

async fn signal(engine: &engine::Engine, container: &str, signal: &str) -> Signalled {
    match engine.kill(container, signal).await {
        Ok(()) => Signalled::Yes,
        Err(engine::Error::Refused { status: 404 | 409, .. }) => Signalled::TooLate,
        Err(error) => {
            tracing::debug!(container, signal, %error, "a container cannot be signalled yet");
            Signalled::Perhaps
        }
    }
}

async fn until(instant: Option<Instant>) {
    match instant {
        Some(instant) => sleep_until(instant).await,
        None => pending().await,
    }
}
