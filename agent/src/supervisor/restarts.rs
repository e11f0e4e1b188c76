//! Restarts the crashed processes of services, with or without the servers (`docs/design/services.md#restarts`).
//!
//! ```text
//! running ── exit ──> backoff ── due ──> running
//!                        └── stop, disconnect timeout ──> finished
//! ```
//! The attempt stays live throughout. The servers learn of its crashes from its health reports.
//!
//! One attempt of a service can thus span many processes. When one exits without having been told to stop,
//! `on_exit` counts a crash and begins a *backoff*, a delay that depends on the number of consecutive
//! crashes. The supervisor's timer calls `end_backoffs`, which starts the next process. Each step is recorded
//! in the journal, so a restarted agent continues where this one left off.

use berth_executors::executor::{AttemptResult, attempt_span};
use berth_types::id::AttemptHandle;
use berth_types::job_spec::Restart;
use berth_types::model::{Crashes, ProcessExit};
use berth_types::reason::{EndReason, FailureSource};
use berth_types::time::Millis;

use super::attempts::Attempt;
use super::{Output, Supervisor};
use crate::clock::{BootTime, Now};
use crate::effect::Effect;
use crate::journal::RestartState;
use crate::protocol::{Assignment, Intent};

/// After this many consecutive crashes, the backoff is at least [`BACKOFF_MIN`], because no tenant is charged for the
/// agent's work on a restart.
const FAST_RESTARTS_MAX: u32 = 10;
const BACKOFF_MIN: Millis = Millis::from_secs(1);
/// The delay before a restart that has failed is tried again.
const START_RETRY_DELAY: Millis = Millis::from_secs(5);

impl Supervisor {
    /// Handles the end of an attempt's process, which finishes the attempt unless it is the crash of a service.
    pub(super) fn on_exit(
        &mut self,
        handle: AttemptHandle,
        end: AttemptResult,
        now: Now,
        out: &mut Vec<Output>,
    ) {
        let Some(attempt) = self.attempts.get_live(handle) else { return };
        if end.stopped || attempt.state.stop.is_some() {
            return self.on_finished(handle, end, now, out);
        }

        // A restart that fails to start normally finishes the attempt, so that the servers can place the
        // service again. Without a session they cannot do that, so the node keeps trying instead.
        if let Some(crashes) = attempt.state.crashes()
            && matches!(end.reason, EndReason::StartFailed(_))
            && self.session.open_id().is_none()
        {
            attempt.span(handle).in_scope(|| {
                tracing::warn!(attempt = attempt.name, reason = %end.reason, "cannot restart a service; will retry");
            });
            return self.begin_backoff(handle, crashes, now.boot + START_RETRY_DELAY, out);
        }

        // Only services are restarted, and only if their process has actually exited.
        let Some((service, exit)) = attempt.service().zip(ProcessExit::of(&end.reason)) else {
            return self.on_finished(handle, end, now, out);
        };

        // After an agent restart, an executor reports the last exit again. That crash has been counted
        // already.
        if attempt.state.is_in_backoff() {
            return;
        }

        let earlier = attempt.state.restart.map(|restart| crashes_at(restart, now.boot));
        let crashes = Crashes::after(earlier, exit);
        let mut backoff = service.restart.backoff(crashes.consecutive);
        if crashes.consecutive > FAST_RESTARTS_MAX {
            backoff = backoff.max(BACKOFF_MIN);
        }
        attempt.span(handle).in_scope(|| {
            tracing::info!(attempt = attempt.name, ?exit, "a service has exited; restarting it in {backoff}");
        });

        // The process may have come and gone while no agent was running.
        if let (None, Some(at)) = (attempt.state.started, end.started) {
            self.on_started(handle, (at, now.boot), Vec::new(), out);
        }
        self.begin_backoff(handle, crashes, now.boot + backoff, out);
    }

    /// Like [`Supervisor::on_exit`], for an attempt of this boot that has no process when the agent starts.
    pub(super) fn recover_exit(
        &mut self,
        handle: AttemptHandle,
        end: AttemptResult,
        now: Now,
        out: &mut Vec<Output>,
    ) {
        // If the previous agent process ended during a backoff, or while it was starting the next process,
        // the service has not crashed again. Resume the recorded backoff without counting another crash.
        let was_start_interrupted = end.fault == FailureSource::Restart;
        match self.attempts.get(handle).and_then(|attempt| attempt.state.restart) {
            Some(RestartState { crashes, due, .. }) if crashes.in_backoff || was_start_interrupted => {
                self.begin_backoff(handle, crashes, due, out);
            }
            Some(_) | None => self.on_exit(handle, end, now, out),
        }
    }

    fn begin_backoff(
        &mut self,
        handle: AttemptHandle,
        crashes: Crashes,
        due: BootTime,
        out: &mut Vec<Output>,
    ) {
        let crashes = Crashes { in_backoff: true, ..crashes };
        let restart = RestartState { crashes, due, has_started: false, ready_since: None };
        self.record_restart_state(handle, restart, out);

        self.stop_checks(handle, out);
        self.report_journaled_crashes(handle);
    }

    /// Restarts or finishes the attempts whose backoff is over.
    pub(super) fn end_backoffs(&mut self, now: Now, out: &mut Vec<Output>) {
        let due = self.attempts.backoffs().take_while(|(due, _)| *due <= now.boot);
        for (_, handle) in due.collect::<Vec<_>>() {
            match self.result_instead_of_restart(handle, now) {
                Some(end) => self.on_finished(handle, end, now, out),
                None => self.restart(handle, out),
            }
        }
    }

    /// Returns the result with which to finish an attempt in backoff, or `None` if it may restart. It must
    /// not restart if it was told to stop, its disconnect timeout has expired, or the node would now reject
    /// it.
    fn result_instead_of_restart(&self, handle: AttemptHandle, now: Now) -> Option<AttemptResult> {
        let attempt = self.attempts.get(handle)?;
        let launch = attempt.launch.as_ref()?;
        let stopped = attempt.state.stop.is_some();

        let reason = if stopped {
            attempt.state.crashes()?.last.reason()
        } else if self.attempts.expired_at(handle).is_some() {
            EndReason::NodeLost
        } else {
            EndReason::StartFailed(self.rejection_reason(launch)?.into())
        };
        Some(AttemptResult { stopped, ..AttemptResult::not_started(reason, FailureSource::Task, now.wall) })
    }

    fn restart(&mut self, handle: AttemptHandle, out: &mut Vec<Output>) {
        let attempt = self.attempts.update(handle, |attempt| {
            if let Some(restart) = &mut attempt.state.restart {
                restart.crashes.in_backoff = false;
            }
        });
        let Some(Attempt { name, launch: Some(launch), state, .. }) = attempt.cloned() else { return };

        let _span = attempt_span(handle, Some(&launch.labels)).entered();
        tracing::debug!(restarts = state.restarts(), "restarting attempt");

        let assignment = Assignment { attempt: handle, name, intent: Intent::Start(launch) };
        out.push(Output::Effect(Effect::Restart { assignment, state }));
        self.report_journaled_crashes(handle);
    }

    /// Records since when a restarted process is ready, because staying ready resets its backoff.
    pub(super) fn track_recovery(
        &mut self,
        handle: AttemptHandle,
        is_ready: bool,
        now: BootTime,
        out: &mut Vec<Output>,
    ) {
        let Some(restart) = self.attempts.get(handle).and_then(|attempt| attempt.state.restart) else {
            return;
        };
        if is_ready == restart.ready_since.is_some() {
            return;
        }

        let crashes = crashes_at(restart, now);
        let ready_since = is_ready.then_some(now);
        self.record_restart_state(handle, RestartState { crashes, ready_since, ..restart }, out);
    }

    fn record_restart_state(&mut self, handle: AttemptHandle, restart: RestartState, out: &mut Vec<Output>) {
        if let Some(attempt) = self.attempts.update(handle, |attempt| attempt.state.restart = Some(restart)) {
            out.push(Output::Effect(Effect::RecordState {
                name: attempt.name.clone(),
                state: attempt.state,
            }));
        }
    }
}

/// Returns an attempt's crash counts. The count of consecutive crashes, which determines the backoff, is
/// reset once the process has stayed ready for `Restart::RESET_AFTER`.
fn crashes_at(restart: RestartState, now: BootTime) -> Crashes {
    let has_recovered = restart.ready_since.is_some_and(|since| since + Restart::RESET_AFTER <= now);
    if has_recovered { Crashes { consecutive: 0, ..restart.crashes } } else { restart.crashes }
}
