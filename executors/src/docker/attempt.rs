//! The lifecycle of one attempt, from the image pull to the exit record. `start` creates and starts the container, `record`
//! prevents a second start, and `usage` samples its resource usage.
//!
//! An attempt is one execution of a task, here as a Docker container. Once that has started, or a restarted
//! agent has recovered it, `watch` copies its output, carries out stop requests, and waits for its exit. It
//! then syncs the task's files, writes the result to disk, and only afterward reports it to the agent.
//!
//! The engine can hang or restart at any time, so signals are repeated until it confirms them, and only an
//! inspection decides whether the container has exited. A container that went down with the engine ends as
//! `Disconnected`, which does not use up one of the task's retries.

pub(super) mod record;
mod start;
mod start_error;
pub(super) mod usage;

use std::future::pending;
use std::io;
use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;
use std::sync::mpsc::TrySendError;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use berth_shim::durable_dirs::DurableDirs;
use berth_shim::log::masking;
use berth_shim::monitor::DISCONNECTED_FILE;
use berth_shim::project::{Comparison, Project};
use berth_shim::record::{ExitRecord, FailureSource, Outcome};
use berth_shim::{TASK_DIR, clock, fault};
use berth_types::reason::EndReason;
use berth_types::time::{Millis, Timestamp};
use tokio::select;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, sleep_until};

use super::container::init::{Ending, STOP_REQUEST};
use super::engine::phase::{Exit, Phase, parse_phase};
use super::output_log::OutputLog;
use super::ownership::{self, Owners};
use super::{Shared, engine, storage};
use crate::executor::{AttemptResult, Event, Kind, Launch, PublishedPort, Registration, exit};
use crate::{staging, volumes};
use record::ContainerRecord;
use usage::Usage;

/// Retry delay for calls that must eventually succeed.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Delay before inspecting a container again if it is still running after the engine's wait request returned.
const RECHECK_DELAY: Duration = Duration::from_millis(100);
const KILL_INTERVAL: Duration = Duration::from_secs(10);
/// Retry delay when the event channel is full.
const SINK_RETRY_DELAY: Duration = Duration::from_millis(5);
/// Maximum delay between a container's exit and the engine reporting the OOM kill.
const OOM_REPORT_DELAY: Duration = Duration::from_millis(300);
/// The exit code that the engine reports for a container whose exit it did not observe.
const EXIT_CODE_UNKNOWN: i32 = 255;
pub(super) const KILLED: Outcome = Outcome::Signaled(9);

/// State of the async task that drives one attempt. The task stops when the attempt finishes or the executor
/// is dropped.
#[derive(Debug)]
pub(super) struct Attempt {
    pub(super) shared: Arc<Shared>,
    pub(super) launch: Launch,
    pub(super) container: String,
    /// The cluster and node registration under which the attempt is started. `None` for a recovered attempt.
    pub(super) home: Option<Registration>,
    /// Receives stop requests, as `Some(grace period)`. Any update on this channel also causes the container
    /// to be inspected.
    pub(super) stop_request: watch::Receiver<Option<Millis>>,
    /// The container was asked to stop, so exit code 0 no longer implies that it completed its work.
    pub(super) stopped: bool,
    /// The engine was unreachable at some point since the container was last seen running.
    pub(super) missed_engine: bool,
    /// Host ports published for the container.
    pub(super) ports: Vec<PublishedPort>,
    /// Progress socket, bound before the container starts.
    pub(super) socket: OnceLock<UnixDatagram>,
    /// Opened before the container starts, because a sync reports only the writes that were lost since then. Empty
    /// for a recovered attempt.
    pub(super) durable_dirs: OnceLock<DurableDirs>,
}

/// The event receiver was dropped because the agent is shutting down.
#[derive(Debug)]
pub(super) struct SinkClosed;

impl Attempt {
    fn container_record(&self, started: Option<Timestamp>) -> ContainerRecord {
        let container = self.container.clone();
        let boot_id = self.shared.boot_id.clone();
        ContainerRecord { container, boot_id, started, stopped: self.stopped, ports: self.ports.clone() }
    }

    /// Monitors an attempt that the agent considers running until it finishes. `started_at` is its start
    /// time, if known. A missing container counts as killed if `started_at` is set, and as never started
    /// otherwise.
    pub(super) async fn watch(mut self, started_at: Option<Timestamp>) -> Result<(), SinkClosed> {
        let (shared, launch) = (Arc::clone(&self.shared), self.launch.clone());
        let opened = self.durable_dirs.take();
        // A recovered attempt opens its directories in the background, because a hung mount must not keep a stop from the container.
        let durable_dirs = spawn_blocking(move || match opened {
            Some(durable_dirs) => Ok(durable_dirs),
            None => fault::retry(|| open_durable_dirs(&shared, &launch)),
        });

        let config = &self.shared.config;
        let mut log =
            OutputLog::resume(&self.launch.dir, config.log).masking(&config.secrets, &self.launch.name);
        let mut usage = Usage::default();
        let socket = self.socket.take();

        // Copy the output and sample the usage for as long as the container runs.
        let phase = {
            let engine = self.shared.engine.clone();
            let container = self.container.clone();
            select! {
                phase = self.wait_for_exit(started_at) => phase,
                () = log.follow(&engine, &container, socket) => None,
                () = usage.sample(&engine, &container) => None,
            }
        };

        let end = match phase {
            Some(Phase::Exited(mut exited)) => {
                match self.is_lost(&exited).await {
                    Ok(false) => {}
                    Ok(true) => exited.outcome = Outcome::Disconnected,
                    Err(error) => {
                        let cause =
                            format!("cannot check whether the container was stopped from outside: {error}");
                        exited.outcome = Outcome::Failed { cause };
                    }
                }
                let durable_dirs = durable_dirs.await.expect("the blocking task does not panic");
                self.record_exit(log, exited, usage, durable_dirs).await
            }
            Some(Phase::NotStarted(_)) => {
                self.force_remove().await;
                record_removed(&self.launch, None, KILLED, log)
            }
            Some(Phase::Running { .. }) | None => {
                let outcome = if self.missed_engine { Outcome::Disconnected } else { KILLED };
                record_removed(&self.launch, started_at, outcome, log)
            }
        };
        self.report_end(end).await
    }

    /// Ends a recovered attempt whose start gate is closed. Its command has not run, so the start can be repeated.
    pub(super) async fn end_interrupted_start(self) -> Result<(), SinkClosed> {
        self.force_remove().await;

        let cause = "the agent restarted before the container's command started";
        exit::record_not_started(&self.launch.dir, cause, FailureSource::AgentRestart);
        let end = exit::not_started(EndReason::StartFailed(cause.into()), FailureSource::AgentRestart);
        self.report_end(end).await
    }

    /// Returns true if the container was ended by its disconnect timeout or by the engine, whatever its exit code is.
    async fn is_lost(&self, exited: &Exit) -> io::Result<bool> {
        let shared = Arc::clone(&self.shared);
        let dir = self.launch.dir.clone();
        let read = move || {
            shared.read_result(&dir, || {
                Ok((Ending::of(&dir)?, berth_durable::exists(dir.join(DISCONNECTED_FILE))?))
            })
        };
        let (ending, is_disconnected) =
            spawn_blocking(read).await.expect("the blocking task does not panic")?;

        if !self.stopped && is_lost_with_engine(exited, ending, self.missed_engine) {
            tracing::warn!(
                container = self.container,
                "container was stopped by the Docker engine or lost with it"
            );
            return Ok(true);
        }
        Ok(is_disconnected)
    }

    /// Drains the log of an exited container and records its result.
    async fn record_exit(
        &self,
        mut log: OutputLog,
        exited: Exit,
        usage: Usage,
        durable_dirs: io::Result<DurableDirs>,
    ) -> AttemptResult {
        let Attempt { shared, launch, .. } = self;
        log.drain(&shared.engine, &self.container).await;
        ownership::restore_ownership(&shared.engine, &launch.dir.join(TASK_DIR), Owners::All).await;
        if let Some(run_dir) = &launch.params.run_dir {
            ownership::restore_ownership(&shared.engine, run_dir.as_ref(), Owners::Root).await;
        }

        // The comparison only leads to a warning, so a task goes without it if its upload stays unreadable.
        let project =
            fault::retry_briefly(|| staging::project(&shared.config.uploads, launch)).ok().flatten();
        let comparing = spawn_blocking(move || project.map(Project::compare));
        let comparison = comparing.await.expect("the blocking task does not panic");
        if let Some(warning) = comparison.as_ref().and_then(Comparison::warning) {
            log.append_message(&warning);
        }

        let mut record = ExitRecord {
            outcome: exited.outcome,
            oom: exited.oom,
            started_ms: Some(exited.started.0),
            finished_ms: exited.finished.0,
            ran_ms: exited.finished.since(exited.started).0,
            memory_peak: usage.memory_peak,
            cpu_ms: usage.cpu_ms,
            log_lost: log.lost(),
            has_survivors: false,
            stopped: self.stopped,
            log_ends: log.ends(),
        };
        let shared = Arc::clone(shared);
        let launch = launch.clone();
        let writing = spawn_blocking(move || {
            masking::screen_outputs(&launch.dir, fault::retry(|| log.matcher()), &mut record);
            write_result(&shared, &launch, record, comparison, durable_dirs)
        });
        writing.await.expect("the blocking task does not panic")
    }

    /// Removes the container, retrying until it succeeds. This prevents a late start if the engine is still
    /// processing a start request from a previous agent process.
    async fn force_remove(&self) {
        while let Err(error) = self.shared.engine.remove(&self.container).await {
            tracing::debug!(container = self.container, %error, "cannot remove container; retrying");
            sleep(RETRY_DELAY).await;
        }
    }

    /// Waits until the container is not running, and stops it on request. Returns `None` if it no longer
    /// exists.
    async fn wait_for_exit(&mut self, started_at: Option<Timestamp>) -> Option<Phase> {
        let mut kill_at: Option<Instant> = None;
        // `delivered` is the last stop request that the init has received. `timed` is the last stop request
        // for which a kill deadline was set.
        let mut delivered: Option<Millis> = None;
        let mut timed = None;
        loop {
            let requested = *self.stop_request.borrow_and_update();
            if let Some(grace) = requested
                && timed != requested
            {
                // A later request can shorten the grace period, but not extend it.
                let at = Instant::now() + Duration::from(grace);
                kill_at = Some(kill_at.map_or(at, |earlier| earlier.min(at)));
                timed = requested;
            }

            if delivered != requested {
                let is_first = delivered.is_none();
                if self.request_stop(started_at, is_first).await != SignalOutcome::Unconfirmed {
                    delivered = requested;
                }
            }

            let Attempt { shared, launch, container, stop_request, missed_engine, .. } = self;
            let engine = &shared.engine;
            if kill_at.is_some_and(|at| at <= Instant::now()) {
                let killed = signal(shared, container, "SIGKILL").await != SignalOutcome::Unconfirmed;
                kill_at = Some(Instant::now() + if killed { KILL_INTERVAL } else { RETRY_DELAY });
            }

            match engine.inspect(container).await {
                Ok(response) => {
                    storage::record(launch, &response);
                    match parse_phase(response) {
                        Phase::Running { .. } => *missed_engine = false,
                        exited => return Some(self.recheck_oom(exited).await),
                    }
                }
                Err(error) if error.is_not_found() => return None,
                Err(error) => {
                    tracing::debug!(container, %error, "cannot inspect container; retrying");
                    *missed_engine = true;
                    sleep(RETRY_DELAY).await;
                    continue;
                }
            }

            let resend_at = (delivered != requested).then(|| Instant::now() + RETRY_DELAY);
            select! {
                () = engine.wait(container) => sleep(RECHECK_DELAY).await,
                () = until(kill_at) => {}
                () = until(resend_at) => {}
                changed = stop_request.changed() => if changed.is_err() { pending::<()>().await },
            }
        }
    }

    /// Asks the container's init to stop the task. `is_first` is true if no earlier request has reached it.
    async fn request_stop(&mut self, started_at: Option<Timestamp>, is_first: bool) -> SignalOutcome {
        if !self.stopped {
            // Persist the stop request before sending the signal, so that a restarted agent knows about it.
            self.stopped = true;
            self.container_record(started_at).update(&self.launch.dir);
        }

        let outcome = signal(&self.shared, &self.container, STOP_REQUEST).await;
        if outcome == SignalOutcome::NotRunning && is_first {
            // The container finished before any request reached it, so its exit code is the task's real
            // result.
            self.stopped = false;
        }
        outcome
    }

    /// Inspects a killed container again, because the engine can report an OOM kill after the exit.
    async fn recheck_oom(&self, phase: Phase) -> Phase {
        let killed = matches!(&phase, Phase::Exited(Exit { oom: false, outcome: Outcome::Signaled(9), .. }));
        if !killed || self.stopped || self.launch.params.limits.memory_max.is_none() {
            return phase;
        }

        sleep(OOM_REPORT_DELAY).await;
        self.shared.engine.inspect(&self.container).await.map_or(phase, parse_phase)
    }

    async fn report_end(&self, end: AttemptResult) -> Result<(), SinkClosed> {
        if let Some(registry) = self.shared.config.registry.clone() {
            let name = self.launch.name.clone();
            let _ = spawn_blocking(move || registry.detach(&name)).await;
        }
        self.shared.config.devices.release(self.launch.attempt);
        self.shared.config.secrets.remove(Kind::Container, &self.launch.name);
        if let Some(disconnect_timeouts) = &self.shared.config.disconnect_timeouts {
            disconnect_timeouts.unregister(&self.container);
        }

        self.shared.emit(Event::Ended { attempt: self.launch.attempt, end }).await
    }
}

impl Shared {
    /// Sends an event. If the channel is full, waits without blocking other attempts.
    pub(super) async fn emit(&self, mut event: Event) -> Result<(), SinkClosed> {
        loop {
            event = match self.sink.try_send(event) {
                Ok(()) => return Ok(()),
                Err(TrySendError::Full(event)) => event,
                Err(TrySendError::Disconnected(_)) => return Err(SinkClosed),
            };
            sleep(SINK_RETRY_DELAY).await;
        }
    }
}

/// Returns `true` if the engine, rather than the task, ended a container that the agent did not stop. An
/// engine that shuts down or restarts asks its containers to stop, so even exit code 0 may be a loss.
///
/// `ending` comes from the markers that the container's init (PID 1) leaves when it is stopped from outside
/// and when it exits. Without either, the init was killed. Unless that was an OOM kill, the engine is blamed
/// if it did not observe the exit, or if the kill coincided with an outage.
fn is_lost_with_engine(exit: &Exit, ending: Ending, missed_engine: bool) -> bool {
    match ending {
        Ending::Stopped => true,
        Ending::Exited => false,
        Ending::Unknown if exit.oom => false,
        Ending::Unknown => {
            exit.outcome == Outcome::Exited(EXIT_CODE_UNKNOWN) || (missed_engine && exit.outcome == KILLED)
        }
    }
}

fn open_durable_dirs(shared: &Shared, launch: &Launch) -> io::Result<DurableDirs> {
    let writable = launch.params.volumes.iter().filter(|volume| !volume.read_only);
    let volumes: Vec<PathBuf> =
        writable.map(|volume| volumes::files_dir(&shared.config.volumes.dir, volume)).collect();
    DurableDirs::open(launch.params.run_dir.as_ref().map(AsRef::as_ref), volumes.iter().map(PathBuf::as_path))
}

/// Makes the task's files and then its exit record durable, and returns its result. Blocks.
fn write_result(
    shared: &Shared,
    launch: &Launch,
    mut record: ExitRecord,
    comparison: Option<Comparison>,
    durable_dirs: io::Result<DurableDirs>,
) -> AttemptResult {
    if record.outcome == Outcome::Exited(0)
        && let Some(comparison) = &comparison
        && let Err(error) = comparison.add_to_outputs(&launch.dir)
    {
        tracing::warn!(attempt = launch.name, %error, "cannot report the files that the task left behind");
    }

    match durable_dirs {
        Ok(durable_dirs) => durable_dirs.sync_before(&mut record, &launch.dir),
        Err(error) => DurableDirs::fail(&mut record, &error),
    }
    exit::write(&launch.dir, &record);

    // Delete the copies only after writing the result. A restarted agent that finds no result compares the files again,
    // and would report them as deleted by the task.
    if let Some(comparison) = comparison {
        comparison.remove_unchanged();
    }

    let end = shared.read_result(&launch.dir, || exit::end(&launch.dir, record.clone()));
    end.unwrap_or_else(|error| exit::unreadable(&error, record.started_ms.map(Timestamp)))
}

/// Records the result of an attempt whose container no longer exists, which is `outcome` if it had started.
/// The engine's log is lost with the container.
pub(super) fn record_removed(
    launch: &Launch,
    started: Option<Timestamp>,
    outcome: Outcome,
    mut log: OutputLog,
) -> AttemptResult {
    if started.is_some() {
        log.mark_truncated();
    }

    let finished_ms = clock::wall_ms();
    let outcome = match started {
        Some(_) => outcome,
        None => {
            let cause = "the container was never created, or was removed before it started".to_owned();
            Outcome::NotStarted { cause, source: FailureSource::AgentRestart }
        }
    };
    let mut record = ExitRecord {
        started_ms: started.map(|started| started.0),
        ran_ms: started.map_or(0, |started| finished_ms.saturating_sub(started.0)),
        log_lost: log.lost(),
        log_ends: log.ends(),
        ..ExitRecord::new(outcome, finished_ms)
    };
    if started.is_some() {
        masking::screen_outputs(&launch.dir, log.matcher(), &mut record);
    }
    exit::write(&launch.dir, &record);

    // This runs on the monitor's thread, and the attempt has not succeeded anyway.
    fault::retry_briefly(|| exit::end(&launch.dir, record.clone()))
        .unwrap_or_else(|error| exit::unreadable(&error, started))
}

/// Outcome of sending a signal to a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SignalOutcome {
    Delivered,
    /// The container has already exited. The next inspection returns its result.
    NotRunning,
    /// The engine did not confirm delivery.
    Unconfirmed,
}

/// Signals a container's init. A frozen container is killed instead, and not through the engine, which with cgroup v1
/// would thaw all of its processes after signaling only the init.
async fn signal(shared: &Shared, container: &str, signal: &str) -> SignalOutcome {
    if let Some(timeouts) = &shared.config.disconnect_timeouts {
        let killed = timeouts
            .frozen_cgroups(container)
            .and_then(|frozen| frozen.map(|cgroups| cgroups.kill(Duration::ZERO)).transpose());
        match killed {
            Ok(Some(_)) => return SignalOutcome::Delivered,
            Err(error) if fault::is_node_error(&error) => return SignalOutcome::Unconfirmed,
            Ok(None) | Err(_) => {}
        }
    }

    match shared.engine.kill(container, signal).await {
        Ok(()) => SignalOutcome::Delivered,
        Err(engine::Error::Refused { status: 404 | 409, .. }) => SignalOutcome::NotRunning,
        Err(error) => {
            tracing::debug!(container, signal, %error, "cannot signal container; retrying");
            SignalOutcome::Unconfirmed
        }
    }
}

async fn until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => pending().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TERMINATED: Outcome = Outcome::Signaled(nix::libc::SIGTERM);

    #[test]
    fn only_exits_that_the_engine_caused_are_losses() {
        for (outcome, ending, missed_engine, is_lost) in [
            (TERMINATED, Ending::Stopped, false, true),
            (Outcome::Exited(0), Ending::Stopped, false, true),
            (Outcome::Exited(EXIT_CODE_UNKNOWN), Ending::Unknown, false, true),
            (KILLED, Ending::Unknown, true, true),
            (KILLED, Ending::Unknown, false, false),
            (Outcome::Exited(EXIT_CODE_UNKNOWN), Ending::Exited, true, false),
            (TERMINATED, Ending::Exited, true, false),
            (Outcome::Exited(0), Ending::Unknown, true, false),
        ] {
            let exit = Exit { started: Timestamp(1), finished: Timestamp(2), outcome, oom: false };
            assert_eq!(is_lost_with_engine(&exit, ending, missed_engine), is_lost, "{exit:?} {ending:?}");
        }
    }
}
