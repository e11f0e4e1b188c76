//! The task and attempt lifecycle. The submodules apply placements, agent reports, node faults and volume bindings.

mod fault;
mod placement;
mod report;
mod volume;

use std::sync::Arc;

use berth_types::command::event::Event;
use berth_types::encoding::hash;
use berth_types::id::{AttemptHandle, NodeHandle, StepHandle, TaskHandle};
use berth_types::model::transition::Phased;
use berth_types::model::{
    Attempt, AttemptState, Outputs, RUN_OUTPUT_BYTES_MAX, RunState, Step, Task, TaskState, Timer,
};
use berth_types::reason::{EndReason, Fault};
use berth_types::time::{Millis, Timestamp};

use super::Change;
use crate::state::tenant_of;
use fault::TRIED_AGAIN_AFTER;

/// A task ends if it is lost with its node this many times within a day. It may be the cause of the losses.
const LOST_IN_A_DAY_MAX: usize = 16;
const A_DAY: Millis = Millis::from_secs(86_400);

/// What is known about the end of an attempt.
pub(super) struct End<'a> {
    pub(super) reason: EndReason,
    pub(super) started: Option<Timestamp>,
    pub(super) at: Timestamp,
    pub(super) output: &'a [u8],
    pub(super) fault: Fault,
    /// True if the attempt ended after the signal to stop was sent.
    pub(super) stopped: bool,
}

impl End<'_> {
    /// The end of an attempt of which only the reason is known.
    pub(super) fn of(reason: EndReason) -> End<'static> {
        End { reason, started: None, at: Timestamp(0), output: &[], fault: Fault::Task, stopped: false }
    }
}

/// Counts a task in its step when the task enters a state.
fn enter(step: &mut Step, state: &TaskState) {
    match state {
        TaskState::Ready => {}
        TaskState::Live => (step.live, step.attempts) = (step.live + 1, step.attempts + 1),
        TaskState::Backoff { .. } => step.backoff += 1,
        TaskState::Ended(reason) if reason.is_success() => step.succeeded += 1,
        TaskState::Ended(reason) => {
            step.failed += 1;
            step.first_failure.get_or_insert_with(|| reason.clone());
        }
    }
}

fn leave(step: &mut Step, state: &TaskState) {
    match state {
        TaskState::Ready | TaskState::Ended(_) => {}
        TaskState::Live => step.live -= 1,
        TaskState::Backoff { .. } => step.backoff -= 1,
    }
}

impl Change<'_> {
    /// Moves a task to another state, and updates the counts of its step, its timer and the queue.
    fn move_task(&mut self, handle: TaskHandle, next: TaskState) {
        let (step, before) =
            self.state.tables.tasks.update(handle, |task| (task.step, task.state.become_(next.clone())));
        self.recount(step, &before, &next);
        let index = &mut self.state.index;
        match &next {
            TaskState::Ready => index.ready_tasks.insert(handle),
            TaskState::Live | TaskState::Backoff { .. } => index.ready_tasks.remove(handle),
            TaskState::Ended(_) => {
                index.ready_tasks.remove(handle);
                index.open_tasks.remove(handle);
            }
        }
        if let TaskState::Backoff { until } = before {
            self.disarm(until, Timer::Retry(handle));
        }
        match next {
            TaskState::Ready => self.emit(Event::TaskReady(handle)),
            TaskState::Live => {}
            TaskState::Backoff { until } => {
                self.arm(until, Timer::Retry(handle));
                self.emit(Event::TaskBackoff { task: handle, until });
            }
            TaskState::Ended(_) => {
                self.emit(Event::TaskEnded(handle));
                self.close_if_done(step);
            }
        }
    }

    /// Updates the counts of a step after a task has moved, and the step's entry in the queue.
    fn recount(&mut self, step: StepHandle, before: &TaskState, next: &TaskState) {
        let (waited, waits) = self.state.tables.steps.update(step, |step| {
            let waited = step.ready() > 0;
            leave(step, before);
            enter(step, next);
            (waited, step.ready() > 0)
        });
        // While other tasks of the step wait too, its entry in the queue does not change.
        if waited != waits {
            self.state.index.requeue(&self.state.tables, step);
        }
    }

    /// Ends a task that has no live attempt.
    pub(super) fn end_task(&mut self, handle: TaskHandle, reason: EndReason) {
        self.move_task(handle, TaskState::Ended(reason));
    }

    /// Lets a task be placed again.
    pub(super) fn ready_task(&mut self, handle: TaskHandle) {
        self.move_task(handle, TaskState::Ready);
    }

    /// Notes that a waiting task has a new attempt. The first attempt of an index also makes the task's
    /// record. Returns the attempt's number and the attempt before it.
    pub(super) fn enter_attempt(
        &mut self,
        step: StepHandle,
        handle: TaskHandle,
        attempt: AttemptHandle,
    ) -> (u32, Option<AttemptHandle>) {
        self.recount(step, &TaskState::Ready, &TaskState::Live);
        if self.state.tables.tasks.get(handle).is_some() {
            self.state.index.ready_tasks.remove(handle);
            return self.state.tables.tasks.update(handle, |task| {
                task.state.become_(TaskState::Live);
                task.attempts += 1;
                (task.attempts, Some(std::mem::replace(&mut task.latest, attempt)))
            });
        }
        let index = self.state.tables.steps.update(step, |step| {
            step.opened += 1;
            step.opened - 1
        });
        // Numbers of attempts go on if the step was retried, because nodes know attempts by their numbers.
        let record = self.state.step(step);
        let done = u32::from(self.state.done_task(record, index).is_some());
        let earlier = self.state.earlier_task(record, index);
        let (before, previous) = earlier.map_or((done, None), |task| (task.attempts, Some(task.latest)));
        let (attempts, state) = (before + 1, TaskState::Live);
        let task = Task { step, index, attempts, blameless: before, state, latest: attempt, lacked: 0 };
        self.state.tables.tasks.insert(handle, task);
        self.state.index.open_tasks.insert(handle);
        (attempts, previous)
    }

    /// True if the attempt is live and was not asked to stop yet.
    pub(super) fn may_stop(&self, attempt: AttemptHandle) -> bool {
        match self.state.attempt(attempt).state {
            AttemptState::Starting | AttemptState::Running => true,
            AttemptState::Stopping(_) | AttemptState::Ended { .. } => false,
        }
    }

    /// Asks an attempt's node to stop it.
    pub(super) fn stop_attempt(&mut self, handle: AttemptHandle, reason: EndReason) {
        let node = self.state.tables.attempts.update(handle, |attempt| {
            attempt.state.become_(AttemptState::Stopping(reason));
            attempt.node
        });
        self.state.index.stopping.insert(handle);
        self.emit(Event::AttemptStopping { attempt: handle, node });
    }

    /// Notes that an attempt's program runs.
    pub(super) fn attempt_started(&mut self, handle: AttemptHandle, at: Timestamp) {
        let (node, changed) = self.state.tables.attempts.update(handle, |attempt| {
            attempt.started.get_or_insert(at);
            let starts = attempt.state.may_become(&AttemptState::Running);
            if starts {
                attempt.state.become_(AttemptState::Running);
            }
            (attempt.node, starts)
        });
        self.has_begun(handle);
        if changed {
            self.use_volumes(handle);
            self.emit(Event::AttemptStarted { attempt: handle, node });
        }
    }

    /// Notes that a program of the attempt's step has begun somewhere.
    fn has_begun(&mut self, handle: AttemptHandle) {
        let step = self.state.task(self.state.attempt(handle).task).step;
        if !self.state.step(step).began {
            self.state.tables.steps.update(step, |step| step.began = true);
        }
    }

    /// Notes that a live attempt is over, and decides what becomes of its task.
    pub(super) fn attempt_ended(&mut self, handle: AttemptHandle, end: End<'_>) {
        let (node, fault) = (self.state.attempt(handle).node, end.fault);
        if end.started.is_some() {
            self.has_begun(handle);
        }
        let never_began = matches!(end.reason, EndReason::StartFailed(_)) && end.started.is_none();
        let (task, reason) = self.close_attempt(handle, end);
        if never_began {
            self.drop_unused_volumes(handle);
        } else {
            self.use_volumes(handle);
        }
        let next = self.after_attempt(task, node, reason, fault);
        self.move_task(task, next);
    }

    /// Gives up a live attempt of a node that is lost.
    pub(super) fn lose_attempt(&mut self, handle: AttemptHandle) {
        let end = End { at: self.now, ..End::of(EndReason::NodeLost) };
        self.attempt_ended(handle, end);
    }

    /// Ends a live attempt. Returns its task and the true reason for its end.
    fn close_attempt(&mut self, handle: AttemptHandle, end: End<'_>) -> (TaskHandle, EndReason) {
        let attempt = self.state.attempt(handle).clone();
        self.state.tables.published.remove(&handle);
        let (started, at) = (end.started, end.at);
        let reason = self.true_reason(&attempt, end);
        let tenant = tenant_of(&self.state.tables, attempt.task);
        self.state.index.release(&self.state.tables, handle, &attempt, tenant);
        let ended = AttemptState::Ended { reason: reason.clone(), at };
        self.state.tables.attempts.update(handle, |attempt| {
            attempt.started = attempt.started.or(started);
            attempt.state.become_(ended);
        });
        self.emit(Event::AttemptEnded { attempt: handle, node: attempt.node });
        (attempt.task, reason)
    }

    /// Finds out why an attempt ended. If a program ends after it was asked to stop, the reason is that of
    /// the stop, whatever its exit code is. If its output cannot be kept, the attempt did not succeed.
    fn true_reason(&mut self, attempt: &Attempt, end: End<'_>) -> EndReason {
        match (&attempt.state, end.reason) {
            (_, EndReason::NodeLost) => EndReason::NodeLost,
            (AttemptState::Stopping(cause), reason) if end.stopped || !reason.is_success() => cause.clone(),
            // The servers did not ask for this stop. The node stopped the program for a reason of its own.
            (_, EndReason::Succeeded) if end.stopped => EndReason::Preempted,
            (_, EndReason::Succeeded) if !end.output.is_empty() => {
                match self.keep_output(attempt.task, end.output) {
                    Ok(()) => EndReason::Succeeded,
                    Err(why) => EndReason::PostconditionFailed(format!("BERTH_OUTPUT: {why}").into()),
                }
            }
            (_, reason) => reason,
        }
    }

    fn after_attempt(
        &mut self,
        handle: TaskHandle,
        node: NodeHandle,
        reason: EndReason,
        fault: Fault,
    ) -> TaskState {
        let failed = !reason.is_success();
        let starts_nowhere =
            failed && fault == Fault::Node && self.seems_to_start_nowhere(handle, node, &reason);
        if failed && fault == Fault::Node && !starts_nowhere {
            self.set_aside(node, &reason);
        }
        let step = self.state.step(self.state.task(handle).step);
        if !failed
            || self.state.run(step.run).state != RunState::Active
            || self.is_over_time(step)
            || self.state.has_lost_its_files(step)
            || matches!(reason, EndReason::Cancelled(_))
        {
            return TaskState::Ended(reason);
        }
        match (&reason, fault) {
            (EndReason::NodeLost, _) if self.lost_lately(handle) >= LOST_IN_A_DAY_MAX => {
                TaskState::Ended(reason)
            }
            (_, Fault::Node) if starts_nowhere => {
                self.without_blame(handle);
                TaskState::Backoff { until: self.now + TRIED_AGAIN_AFTER }
            }
            (EndReason::NodeLost | EndReason::Preempted, _) | (_, Fault::Node | Fault::Restart) => {
                self.without_blame(handle)
            }
            (_, Fault::Lacking) => match self.lacks(handle, node, &reason) {
                None => self.without_blame(handle),
                Some(reason) => {
                    let next = self.after_a_try(handle, reason);
                    if matches!(next, TaskState::Backoff { .. }) {
                        self.forget_lacking(self.state.task(handle).step);
                    }
                    next
                }
            },
            (_, Fault::Task) => self.after_a_try(handle, reason),
        }
    }

    /// Decides whether the task is to blame that it could not start, rather than its node. It may not close one node after
    /// the other, and neither may the tasks of a step of which none has begun yet.
    fn seems_to_start_nowhere(&mut self, handle: TaskHandle, node: NodeHandle, reason: &EndReason) -> bool {
        let did_not_start = matches!(reason, EndReason::StartFailed(_));
        if did_not_start && self.failed_to_start_before(handle) {
            return true;
        }
        // A node that is set aside already tells nothing about the task.
        if !did_not_start || self.state.node(node).trouble.is_some() {
            return false;
        }
        let step = self.state.task(handle).step;
        self.state
            .tables
            .steps
            .update(step, |step| std::mem::replace(&mut step.closed_a_node, true) && !step.began)
    }

    /// True if the attempt before the latest one did not start.
    fn failed_to_start_before(&self, handle: TaskHandle) -> bool {
        let attempts = &self.state.tables.attempts;
        let latest = attempts.get(self.state.task(handle).latest);
        let before = latest.and_then(|latest| attempts.get(latest.previous.get()?));
        let state = before.map(|before| &before.state);
        matches!(state, Some(AttemptState::Ended { reason: EndReason::StartFailed(_), .. }))
    }

    /// Returns the task to the queue. The attempt does not use up a try.
    fn without_blame(&mut self, handle: TaskHandle) -> TaskState {
        self.state.tables.tasks.update(handle, |task| task.blameless += 1);
        TaskState::Ready
    }

    fn after_a_try(&mut self, handle: TaskHandle, reason: EndReason) -> TaskState {
        self.state.tables.tasks.update(handle, |task| task.lacked = 0);
        let task = self.state.task(handle);
        let counted = task.attempts - task.blameless;
        let retry = &self.state.task_spec(self.state.step(task.step)).retry;
        match counted < retry.max_attempts && retry.includes(&reason) {
            true => TaskState::Backoff { until: self.now + retry.backoff(counted, hash::of(&task.latest)) },
            false => TaskState::Ended(reason),
        }
    }

    /// Counts the attempts of the task that were lost with their nodes within a day, the latest included. After
    /// a person asked for another try, the count begins anew.
    fn lost_lately(&self, handle: TaskHandle) -> usize {
        let mut lost = 0;
        let run = self.state.run(self.state.step(self.state.task(handle).step).run);
        let since = run.retries.as_ref().map_or(Timestamp(0), |retries| retries.at);
        let mut next = Some(self.state.task(handle).latest);
        while let Some(attempt) = next.and_then(|handle| self.state.tables.attempts.get(handle)) {
            let AttemptState::Ended { reason, at } = &attempt.state else { break };
            if *at + A_DAY < self.now || *at < since || lost == LOST_IN_A_DAY_MAX {
                break;
            }
            lost += usize::from(*reason == EndReason::NodeLost);
            next = attempt.previous.get();
        }
        lost
    }

    /// Keeps the output of a task for later tasks. The error says what is wrong with the output.
    fn keep_output(&mut self, handle: TaskHandle, output: &[u8]) -> Result<(), String> {
        let outputs = Outputs::parse(output)?;
        let step = self.state.task(handle).step;
        let run = self.state.step(step).run;
        let total = self.state.run(run).output_bytes.saturating_add(outputs.bytes());
        if total > RUN_OUTPUT_BYTES_MAX {
            return Err(format!("the outputs of the whole run are larger than {RUN_OUTPUT_BYTES_MAX} bytes"));
        }
        self.state.tables.runs.update(run, |run| run.output_bytes = total);
        self.state.tables.outputs.insert(handle, Arc::new(outputs));
        Ok(())
    }
}
