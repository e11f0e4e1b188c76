//! The lifecycle of attempts: carries out the actions from reconciliation, and handles executor events.

use std::path::{Component, Path};

use berth_executors::executor::{End, Event, Published};
use berth_proto::convert::report;
use berth_types::command::AttemptUpdate;
use berth_types::id::AttemptHandle;
use berth_types::model::Usage;
use berth_types::reason::{EndReason, Fault};
use berth_types::time::{Millis, Timestamp};

use super::{Output, Supervisor};
use crate::clock::{Boot, Now};
use crate::effect::Effect;
use crate::journal::{State, StopCause};
use crate::protocol::{Intent, Launch, Order};
use crate::supervisor::attempts::{Attempt, Forgotten};
use crate::supervisor::reconcile::{Action, grace_of};

/// The longest grace for attempts that stop because the agent ends.
const GRACE_AT_END: Millis = Millis(5_000);

impl Supervisor {
    /// Performs the actions in sequence, except that all starts come last, so that their specs are made
    /// durable together.
    pub(super) fn act(&mut self, actions: Vec<Action>, now: Now, out: &mut Vec<Output>) {
        let mut starts = Vec::new();
        for action in actions {
            match action {
                Action::Start(order) => starts.push(order),
                Action::RefuseStart { attempt, name } => {
                    let cause = "there was an attempt with this identity on the node before";
                    self.end_unstarted(attempt, name, None, EndReason::StartFailed(cause.into()), now);
                }
                Action::Stop { attempt, grace, cause } => self.stop(attempt, grace, cause, out),
                Action::Abandon { attempt } => {
                    let name = self.attempts.get(attempt).map(|attempt| attempt.name.as_str());
                    tracing::warn!(
                        attempt = name,
                        "an attempt is stopped, because the servers do not know it or have given it up"
                    );
                    let grace = grace_of(&self.attempts, attempt);
                    self.attempts.update(attempt, |attempt| attempt.unwanted = true);
                    self.reports.withdraw(attempt);
                    self.stop(attempt, grace, StopCause::Ordered, out);
                }
                Action::ReportNeverStarted { attempt, name, reason } => {
                    self.end_unstarted(attempt, name, None, reason, now);
                }
                Action::ReportAgain { attempt } => {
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

    /// Takes on attempts and starts them. Does nothing when the agent is ending.
    fn start(&mut self, orders: Vec<Order>, now: Now, out: &mut Vec<Output>) {
        if self.stopping {
            return;
        }
        let mut taken = Vec::with_capacity(orders.len());
        for order in orders {
            let Intent::Start(launch) = &order.intent else { continue };
            if let Some(cause) = self.unfit(launch) {
                let (reason, launch) = (EndReason::StartFailed(cause.into()), Some(launch.clone()));
                self.end_unstarted(order.attempt, order.name, launch, reason, now);
                continue;
            }
            self.started += 1;
            let attempt = Attempt {
                name: order.name.clone(),
                launch: Some(launch.clone()),
                kept: true,
                state: State::default(),
                stopping: false,
                unwanted: false,
                end: None,
            };
            attempt.span(order.attempt).in_scope(|| tracing::debug!(name = order.name, "attempt accepted"));
            self.attempts.insert(order.attempt, attempt);
            taken.push(order);
        }
        if !taken.is_empty() {
            out.push(Output::Perform(Effect::Begin(taken)));
        }
    }

    /// Returns why this node cannot run the launch, whatever the server assumes; `None` when it can.
    fn unfit(&self, launch: &Launch) -> Option<String> {
        let kind = launch.program.kind();
        if !self.config.kinds.contains(&kind) {
            return Some(format!("the node has no {} executor", kind.word()));
        }
        if let Some(why) = self.budget_refusal(launch) {
            return Some(why.to_owned());
        }
        let run_dir = Path::new(launch.run_dir.as_deref()?);
        let named = run_dir.strip_prefix(&self.config.run_dirs).ok().and_then(|rest| {
            let mut parts = rest.components();
            let first = parts.next()?;
            (parts.next().is_none() && matches!(first, Component::Normal(_))).then_some(())
        });
        match named {
            Some(()) => None,
            None => Some(format!("the run's directory {} is not one of this node's", run_dir.display())),
        }
    }

    /// Notes and reports the end of an attempt that was never given to an executor.
    fn end_unstarted(
        &mut self,
        handle: AttemptHandle,
        name: String,
        launch: Option<Box<Launch>>,
        reason: EndReason,
        now: Now,
    ) {
        let result = reason.word();
        let end = AttemptUpdate::Ended {
            reason,
            started: None,
            at: now.wall,
            output: Vec::new(),
            usage: Usage::default(),
            fault: Fault::Task,
            stopped: false,
            progress: None,
        };
        self.reports.push(handle, end.clone());
        let attempt = Attempt {
            name,
            launch,
            kept: false,
            state: State::default(),
            stopping: false,
            unwanted: false,
            end: Some(end),
        };
        attempt.span(handle).in_scope(|| tracing::debug!(name = attempt.name, result, "attempt not started"));
        self.attempts.insert(handle, attempt);
    }

    /// Asks an attempt to stop. Only the cause of the first request counts.
    fn stop(&mut self, handle: AttemptHandle, grace: Millis, cause: StopCause, out: &mut Vec<Output>) {
        let Some(attempt) = self.attempts.get(handle).filter(|attempt| attempt.is_live()) else { return };
        attempt.span(handle).in_scope(|| tracing::debug!(?cause, grace_ms = grace.0, "stopping attempt"));
        let (name, mut state) = (attempt.name.clone(), attempt.state);
        if state.stop.is_none() {
            state.stop = Some(cause);
            out.push(Output::Perform(Effect::NoteState { name, state }));
        }
        let attempt = self.attempts.update(handle, |attempt| {
            attempt.state = state;
            attempt.stopping = true;
        });
        if let Some(kind) = attempt.and_then(Attempt::kind) {
            out.push(Output::Perform(Effect::Stop { kind, attempt: handle, grace }));
        }
    }

    pub(super) fn stop_all(&mut self, out: &mut Vec<Output>) {
        self.stopping = true;
        let live: Vec<AttemptHandle> = self
            .attempts
            .iter()
            .filter(|(_, attempt)| attempt.is_live() && !attempt.stopping)
            .map(|(handle, _)| handle)
            .collect();
        for attempt in live {
            let grace = grace_of(&self.attempts, attempt).min(GRACE_AT_END);
            self.stop(attempt, grace, StopCause::AgentEnds, out);
        }
    }

    /// Forgets an attempt that is over. Its logs stay for a while.
    pub(super) fn forget(&mut self, handle: AttemptHandle, now: Now, out: &mut Vec<Output>) {
        let Some(attempt) = self.attempts.take(handle) else { return };
        self.reports.withdraw(handle);
        let Some(kind) = attempt.kind().filter(|_| attempt.kept) else { return };
        let (failed, name, at) = (attempt.has_failed(), attempt.name, now.wall);
        out.push(Output::Perform(Effect::Forget { kind, attempt: handle, name: name.clone(), at }));
        self.attempts.insert_forgotten(handle, Forgotten { name, kind, at, failed });
    }
}

impl Supervisor {
    pub(super) fn executor(&mut self, event: Event, now: Now, out: &mut Vec<Output>) {
        match event {
            Event::Started { attempt, at, ports } => self.runs(attempt, (at, now.boot), ports, out),
            Event::Ended { attempt, end } => self.ended(attempt, end, now, out),
        }
    }

    /// Notes since when an attempt's program runs, by both clocks, and which ports of the node lead to it. Only the first call for an
    /// attempt counts.
    pub(super) fn runs(
        &mut self,
        handle: AttemptHandle,
        started: (Timestamp, Boot),
        ports: Vec<Published>,
        out: &mut Vec<Output>,
    ) {
        let fresh = self.attempts.get(handle).filter(|a| a.is_live() && a.state.started.is_none());
        let Some(attempt) = fresh else { return };
        attempt.span(handle).in_scope(|| tracing::debug!("attempt started"));
        let (name, mut state) = (attempt.name.clone(), attempt.state);
        state.started = Some(started);
        out.push(Output::Perform(Effect::NoteState { name, state }));
        let wanted =
            self.attempts.update(handle, |attempt| attempt.state = state).is_some_and(|a| !a.unwanted);
        if wanted {
            self.reports.push(handle, AttemptUpdate::Started { at: started.0, ports });
        }
    }

    /// Notes that an attempt is over. Only the first call for an attempt counts. The executor keeps what the
    /// next agent needs to report the end again, until the servers have taken the report.
    pub(super) fn ended(&mut self, handle: AttemptHandle, end: End, now: Now, out: &mut Vec<Output>) {
        let Some(attempt) = self.attempts.get(handle).filter(|attempt| attempt.is_live()) else { return };
        let failure = (end.fault == Fault::Node).then(|| end.reason.text().to_owned());
        let reason = true_reason(attempt.state.stop, &end);
        attempt.span(handle).in_scope(|| tracing::debug!(result = reason.word(), "attempt finished"));
        let update = report::bounded(AttemptUpdate::Ended {
            reason,
            started: end.started.or(attempt.state.started.map(|(at, _)| at)),
            at: end.finished,
            output: end.output,
            usage: Usage::new(end.memory_peak, end.cpu_ms),
            fault: end.fault,
            stopped: end.stopped,
            progress: end.progress,
        });
        let unwanted = attempt.unwanted;
        if attempt.kept {
            let (name, end) = (attempt.name.clone(), update.clone());
            out.push(Output::Perform(Effect::NoteEnd { name, attempt: handle, end }));
        }
        if failure.is_some_and(|reason| self.trouble.failed(reason, now.boot)) {
            self.tell_trouble();
        }
        self.attempts.update(handle, |attempt| attempt.end = Some(update.clone()));
        if unwanted {
            return self.forget(handle, now, out);
        }
        self.reports.push(handle, update);
    }

    /// Ends an attempt that did not begin, because the node could not take on its order.
    pub(super) fn not_begun(
        &mut self,
        attempt: AttemptHandle,
        cause: String,
        now: Now,
        out: &mut Vec<Output>,
    ) {
        self.attempts.update(attempt, |attempt| attempt.kept = false);
        self.ended(
            attempt,
            End::not_started(EndReason::StartFailed(cause.into()), Fault::Node, now.wall),
            now,
            out,
        );
    }
}

/// Returns why an attempt ended. If the agent itself asked it to stop, that is the reason, whatever the
/// program did then; unless the attempt ended by itself before the request reached it. If the server asked,
/// the executor's reason stays, because the server knows why it asked.
fn true_reason(stop: Option<StopCause>, end: &End) -> EndReason {
    // The kill can come from the agent itself, when the supervisor of the attempt does not answer.
    let by_itself = !end.stopped && !matches!(end.reason, EndReason::FailedSignal(_));
    match (stop, &end.reason) {
        (_, reason @ (EndReason::StartFailed(_) | EndReason::NodeLost)) => reason.clone(),
        (None | Some(StopCause::Ordered | StopCause::Cancelled | StopCause::RunTimedOut), reason) => {
            reason.clone()
        }
        (Some(_), reason) if by_itself => reason.clone(),
        (Some(StopCause::TimedOut), _) => EndReason::TimedOut,
        (Some(StopCause::DiskExceeded), _) => EndReason::DiskExceeded,
        (Some(StopCause::Disconnected), _) => EndReason::NodeLost,
        (Some(StopCause::AgentEnds), _) => EndReason::Preempted,
    }
}
