//! The attempt lifecycle: applies the actions from reconciliation and handles executor events.
//!
//! ```text
//! start ──> on_started ──> (stop) ──> on_finished ──> forget
//! ```
//! Reconciliation compares the leader's assignments with this node's attempts, and yields `Action`s. The
//! methods here update the table of attempts, queue reports for the leader, and append effects (journal
//! writes and executor calls) to `out`, which are executed later and in order. An attempt that the node
//! refuses gets a result at once, from `finish_unstarted`, and never enters the journal.

use std::path::{Component, Path};

use berth_executors::executor::{AttemptResult, Event, PublishedPort, attempt_span};
use berth_proto::convert::report;
use berth_types::command::AttemptUpdate;
use berth_types::id::AttemptHandle;
use berth_types::model::Usage;
use berth_types::reason::{EndReason, FailureSource};
use berth_types::time::{Millis, Timestamp};

use super::{Output, Supervisor};
use crate::clock::{BootTime, Now};
use crate::effect::{Effect, Forgotten};
use crate::journal::{State, StopCause};
use crate::protocol::{Assignment, Intent, Launch};
use crate::supervisor::attempts::Attempt;
use crate::supervisor::reconcile::{Action, stop_grace};

impl Supervisor {
    /// Applies actions in order, except that starts are batched at the end so that their specs can be fsynced
    /// together.
    pub(super) fn apply(&mut self, actions: Vec<Action>, now: Now, out: &mut Vec<Output>) {
        let mut starts = Vec::new();
        for action in actions {
            match action {
                Action::Start(assignment) => starts.push(assignment),
                Action::RejectStart { attempt, name } => {
                    let cause = "the node already had an attempt with this ID or name";
                    self.finish_unstarted(attempt, name, None, EndReason::StartFailed(cause.into()), now);
                }
                Action::Stop { attempt, grace, cause } => self.stop(attempt, grace, cause, out),
                Action::Abandon { attempt } => self.abandon(attempt, out),
                Action::ReportNeverStarted { attempt, name, reason } => {
                    self.finish_unstarted(attempt, name, None, reason, now);
                }
                Action::ResendResult { attempt } => {
                    let end = self.attempts.get(attempt).and_then(|attempt| attempt.end.clone());
                    if let Some(end) = end {
                        self.reports.push(attempt, end);
                    }
                }
                Action::Forget { attempt } => self.forget(attempt, now, out),
            }
        }

        self.start(starts, now, out);
    }

    /// Stops an attempt whose result the servers no longer want.
    fn abandon(&mut self, handle: AttemptHandle, out: &mut Vec<Output>) {
        if let Some(attempt) = self.attempts.update(handle, |attempt| attempt.abandoned = true) {
            let _span = attempt.span(handle).entered();
            tracing::warn!(attempt = attempt.name, "stopping an attempt that the servers no longer track");
        }
        self.reports.withdraw(handle);

        let grace = stop_grace(&self.attempts, handle);
        self.stop(handle, grace, StopCause::Requested, out);
    }

    /// Accepts and starts attempts. A node that is shutting down reports them as preempted instead, so that
    /// the servers place them again.
    fn start(&mut self, assignments: Vec<Assignment>, now: Now, out: &mut Vec<Output>) {
        if self.stopping {
            for Assignment { attempt, name, intent } in assignments {
                if let Intent::Start(launch) = &intent {
                    let _span = attempt_span(attempt, Some(&launch.labels)).entered();
                    tracing::debug!("attempt handed back, because the node is shutting down");
                }
                self.finish_unstarted(attempt, name, None, EndReason::Preempted, now);
            }
            return;
        }

        let mut accepted = Vec::with_capacity(assignments.len());
        for assignment in assignments {
            let Intent::Start(launch) = &assignment.intent else { continue };
            if let Some(cause) = self.rejection_reason(launch) {
                let reason = EndReason::StartFailed(cause.into());
                let launch = Some(launch.clone());
                self.finish_unstarted(assignment.attempt, assignment.name, launch, reason, now);
                continue;
            }

            self.occupy(launch);
            self.started += 1;
            let attempt = Attempt {
                name: assignment.name.clone(),
                launch: Some(launch.clone()),
                journaled: true,
                state: State::default(),
                stopping: false,
                killing: false,
                abandoned: false,
                end: None,
            };
            attempt
                .span(assignment.attempt)
                .in_scope(|| tracing::debug!(name = assignment.name, "attempt accepted"));
            self.attempts.insert(assignment.attempt, attempt);
            accepted.push(assignment);
        }

        if !accepted.is_empty() {
            out.push(Output::Effect(Effect::Start(accepted)));
        }
    }

    /// Validates a launch spec independently of the server. Returns the reason if this node cannot run it.
    pub(super) fn rejection_reason(&self, launch: &Launch) -> Option<String> {
        let kind = launch.program.kind();
        if !self.config.kinds.contains(&kind) {
            return Some(format!("the node has no {} executor", kind.as_str()));
        }
        if let Some(reason) = self.occupant_rejection(launch).or(self.quota_rejection(launch)) {
            return Some(reason.to_owned());
        }

        let run_dir = Path::new(launch.run_dir.as_deref()?);
        if is_direct_child(run_dir, &self.config.run_dirs) {
            return None;
        }
        Some(format!(
            "the run's directory {} is outside the directory where this node keeps runs",
            run_dir.display()
        ))
    }

    /// Records and reports the result of an attempt that never reached an executor.
    fn finish_unstarted(
        &mut self,
        handle: AttemptHandle,
        name: String,
        launch: Option<Box<Launch>>,
        reason: EndReason,
        now: Now,
    ) {
        let result = reason.as_str();
        let end = AttemptUpdate::Ended {
            reason,
            started: None,
            at: now.wall,
            output: Vec::new(),
            usage: Usage::default(),
            failure_source: FailureSource::Task,
            stopped: false,
            progress: None,
        };
        self.reports.push(handle, end.clone());

        let attempt = Attempt {
            name,
            launch,
            journaled: false,
            state: State::default(),
            stopping: false,
            killing: false,
            abandoned: false,
            end: Some(end),
        };
        attempt.span(handle).in_scope(|| tracing::debug!(name = attempt.name, result, "attempt not started"));
        self.attempts.insert(handle, attempt);
    }

    /// Asks an attempt to stop. Only the first request's cause is recorded.
    pub(super) fn stop(
        &mut self,
        handle: AttemptHandle,
        grace: Millis,
        cause: StopCause,
        out: &mut Vec<Output>,
    ) {
        let Some(attempt) = self.attempts.get_live(handle) else { return };

        // An attempt is frozen once the node has been out of contact for its disconnect timeout. It gets no
        // grace period, because a replacement may be running elsewhere, and even cleanup code could interfere
        // with that. A stop for `Disconnected` is exempt: the freeze may have failed, so the executor decides
        // about the grace.
        let is_frozen = cause != StopCause::Disconnected
            && attempt.is_freezable()
            && self.attempts.expired_at(handle).is_some();
        let grace = if is_frozen { Millis(0) } else { grace };

        attempt.span(handle).in_scope(|| tracing::debug!(?cause, grace_ms = grace.0, "stopping attempt"));
        let name = attempt.name.clone();
        let mut state = attempt.state;
        if state.stop.is_none() {
            state.stop = Some(cause);
            out.push(Output::Effect(Effect::RecordState { name, state }));
        }

        let attempt = self.attempts.update(handle, |attempt| {
            attempt.state = state;
            attempt.stopping = true;
            attempt.killing |= grace == Millis(0);
        });
        if let Some(kind) = attempt.and_then(Attempt::kind) {
            out.push(Output::Effect(Effect::Stop { kind, attempt: handle, grace }));
        }
    }

    pub(super) fn stop_all(&mut self, grace_max: Millis, out: &mut Vec<Output>) {
        if !self.stopping {
            self.stopping = true;
            self.awaits_last_assignments = true;
            self.update_health();
        }

        // The deadline also applies to attempts that are in a longer grace period already.
        let live: Vec<AttemptHandle> = self
            .attempts
            .iter_live()
            .filter(|(_, attempt)| !attempt.killing)
            .map(|(handle, _)| handle)
            .collect();
        for attempt in live {
            let grace = stop_grace(&self.attempts, attempt).min(grace_max);
            self.stop(attempt, grace, StopCause::AgentShutdown, out);
        }
    }

    /// Stops tracking a finished attempt. Its logs are kept until they exceed a retention limit.
    pub(super) fn forget(&mut self, handle: AttemptHandle, now: Now, out: &mut Vec<Output>) {
        let Some(attempt) = self.attempts.take(handle) else { return };
        self.reports.withdraw(handle);
        attempt.span(handle).in_scope(|| tracing::debug!("attempt forgotten"));

        // An attempt that never reached the journal has left nothing to clean up.
        if !attempt.journaled {
            return;
        }

        let failed = attempt.has_failed();
        let Some(launch) = attempt.launch else { return };
        let kind = launch.program.kind();
        let name = attempt.name;
        let at = now.wall;
        let tenant_id = launch.labels.tenant_id;
        let tenant = launch.labels.tenant;

        out.push(Output::Effect(Effect::Forget { kind, attempt: handle, name: name.clone(), at }));
        self.attempts.insert_forgotten(handle, Forgotten { name, tenant, tenant_id, kind, at, failed });
    }

    pub(super) fn on_executor_event(&mut self, event: Event, now: Now, out: &mut Vec<Output>) {
        match event {
            Event::Started { attempt, at, ports } => self.on_started(attempt, (at, now.boot), ports, out),
            Event::Ended { attempt, end } => self.on_exit(attempt, end, now, out),
        }
    }

    /// Records an attempt's start time on both the wall clock and the boot clock, and reports the start along
    /// with the published ports. Repeated calls are ignored.
    pub(super) fn on_started(
        &mut self,
        handle: AttemptHandle,
        started: (Timestamp, BootTime),
        ports: Vec<PublishedPort>,
        out: &mut Vec<Output>,
    ) {
        let Some(attempt) = self.attempts.get_live(handle) else { return };
        if attempt.state.has_process() || attempt.state.is_in_backoff() {
            return;
        }
        if attempt.state.restarts() > 0 {
            // Only the ports of the latest process matter, so reports do not pile up during an outage.
            self.reports.withdraw(handle);
        }

        attempt.span(handle).in_scope(|| tracing::debug!("attempt started"));
        let name = attempt.name.clone();
        let mut state = attempt.state;
        state.started = Some(started);
        if let Some(restart) = &mut state.restart {
            restart.has_started = true;
        }
        out.push(Output::Effect(Effect::RecordState { name, state }));

        let updated = self.attempts.update(handle, |attempt| attempt.state = state);
        if updated.is_some_and(|attempt| !attempt.abandoned) {
            self.reports.push(handle, AttemptUpdate::Started { at: started.0, ports });
            self.start_checks(handle, out);
        }
    }

    /// Records an attempt's result. Repeated calls are ignored. Until the servers acknowledge the report, the
    /// executor keeps enough state to report it again after an agent restart.
    pub(super) fn on_finished(
        &mut self,
        handle: AttemptHandle,
        end: AttemptResult,
        now: Now,
        out: &mut Vec<Output>,
    ) {
        let Some(attempt) = self.attempts.get_live(handle) else { return };
        let reason = effective_reason(attempt.state.stop, &end);
        attempt.span(handle).in_scope(|| tracing::debug!(result = reason.as_str(), "attempt finished"));

        let update = report::bounded(AttemptUpdate::Ended {
            reason,
            started: end.started.or(attempt.state.started.map(|(at, _)| at)),
            at: end.finished,
            output: end.output,
            usage: Usage::new(end.memory_peak, end.cpu_ms).with_log_lost(end.log_lost),
            failure_source: end.fault,
            stopped: end.stopped,
            progress: end.progress,
        });

        let abandoned = attempt.abandoned;
        if attempt.journaled {
            let name = attempt.name.clone();
            let end = update.clone();
            out.push(Output::Effect(Effect::RecordResult { name, attempt: handle, end }));
        }

        if end.fault == FailureSource::Node {
            self.health.request_test();
        }

        self.attempts.update(handle, |attempt| attempt.end = Some(update.clone()));
        self.stop_checks(handle, out);

        if abandoned {
            return self.forget(handle, now, out);
        }
        self.reports.push(handle, update);
    }

    /// Fails an attempt whose assignment or restart the node could not persist.
    pub(super) fn on_start_failed(
        &mut self,
        attempt: AttemptHandle,
        cause: String,
        now: Now,
        out: &mut Vec<Output>,
    ) {
        // A first start that failed has left nothing in the journal. After a failed restart, the directory
        // with the earlier log remains and must be cleaned up later, so the attempt stays `journaled`.
        self.attempts.update(attempt, |attempt| {
            if attempt.state.restart.is_none() {
                attempt.journaled = false;
            }
        });

        let not_started =
            AttemptResult::not_started(EndReason::StartFailed(cause.into()), FailureSource::Node, now.wall);
        self.on_finished(attempt, not_started, now, out);
    }
}

/// Returns true if `path` is `parent` followed by one name other than `..`.
fn is_direct_child(path: &Path, parent: &Path) -> bool {
    let Ok(rest) = path.strip_prefix(parent) else { return false };
    let mut components = rest.components();
    matches!(components.next(), Some(Component::Normal(_))) && components.next().is_none()
}

/// Determines why an attempt ended. If the agent initiated the stop, the agent's cause overrides the exit
/// status, unless the attempt exited before the request reached it. If the server requested the stop, the
/// executor's reason is kept, because the server already knows the cause.
fn effective_reason(stop: Option<StopCause>, end: &AttemptResult) -> EndReason {
    // A fatal signal may have come from the agent, which kills the attempt if its shim is unresponsive.
    let exited_on_its_own = !end.stopped && !matches!(end.reason, EndReason::FailedSignal(_));

    match (stop, &end.reason) {
        // A shutdown also makes tasks fail by interrupting their start, or by stopping a neighbor that they need.
        (Some(StopCause::AgentShutdown), reason) if !reason.is_success() => EndReason::Preempted,
        // The servers do not know of this stop, and would blame the task for a start that it has interrupted.
        (Some(StopCause::Disconnected), EndReason::StartFailed(_) | EndReason::Cancelled(_)) => {
            EndReason::NodeLost
        }
        (_, reason @ (EndReason::StartFailed(_) | EndReason::NodeLost)) => reason.clone(),
        (None | Some(StopCause::Requested | StopCause::Cancelled | StopCause::RunTimedOut), reason) => {
            reason.clone()
        }
        (Some(_), reason) if exited_on_its_own => reason.clone(),
        (Some(StopCause::TimedOut), _) => EndReason::TimedOut,
        (Some(StopCause::DiskExceeded), _) => EndReason::DiskExceeded,
        (Some(StopCause::Disconnected), _) => EndReason::NodeLost,
        (Some(StopCause::AgentShutdown), _) => EndReason::Preempted,
    }
}
