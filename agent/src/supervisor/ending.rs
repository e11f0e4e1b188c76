//! Handles the events of executors.

use berth_executors::executor::{End, Event, Published};
use berth_proto::convert::report;
use berth_types::command::AttemptUpdate;
use berth_types::id::AttemptHandle;
use berth_types::model::Usage;
use berth_types::reason::{EndReason, Fault};
use berth_types::time::Timestamp;

use super::{Output, Supervisor};
use crate::clock::{Boot, Now};
use crate::effect::Effect;
use crate::journal::StopCause;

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
