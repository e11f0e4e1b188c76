//! Gangs restart as a unit, and can time out while they wait for capacity (`docs/design/placement.md#gangs`).
//!
//! A gang is a step (an array of tasks) whose tasks must all run at the same time. If one has to run again,
//! `restart_gang` sets `restarting` and stops the others. Nothing is placed until all are ready, at which
//! point `finish_restart` clears the flag.
//!
//! The hard part is deciding whether a failure uses up a retry. If the node of task 0 dies, task 1 may exit
//! with a connection error before the servers notice the loss. So the decision takes two steps:
//!
//! 1. `defer_failure` requeues task 1 and adds its attempt to `uncounted`, the attempts that are exempt from
//!    the retry limit. The gang begins to stop.
//! 2. When all attempts have ended, `judge_failure` looks at their results. If one was lost with its node,
//!    the restart is free. Otherwise the failure is counted after all, and fails the gang if no retry is
//!    left.

use berth_types::id::{AttemptHandle, StepHandle, TaskHandle};
use berth_types::model::{AttemptState, Step, StepState, TaskState, Timer};
use berth_types::reason::EndReason;

use super::{apply_retry_policy, may_stop, requeue_uncounted, set_task_state, stop_attempt};
use crate::State;
use crate::runs::run::stop::stop_reason;
use crate::runs::run::sweep_step;
use crate::runs::tables;
use crate::store::Change;

impl State {
    /// Returns the attempts that stop if this one is preempted: those of its gang, or only itself.
    pub fn stopped_together(&self, attempt: AttemptHandle) -> Vec<AttemptHandle> {
        let step = self.step_of_attempt(attempt);
        if self.task_spec(step).placement.gang { self.stoppable_attempts(step) } else { vec![attempt] }
    }

    /// If an attempt is the first of a gang's restart, returns its step and the number of finished tasks that the restart
    /// has left out. Returns `None` if there are none.
    pub fn partial_restart(&self, handle: AttemptHandle) -> Option<(&Step, usize)> {
        let attempt = self.tables.attempts().get(handle).filter(|attempt| attempt.number > 1)?;
        let step = self.tables.steps().get(self.tables.tasks().get(attempt.task)?.step)?;
        self.tables.runs().get(step.run)?;
        if step.succeeded + step.skipped == 0 || !self.task_spec(step).placement.gang {
            return None;
        }

        // Attempts that are placed together have consecutive handles.
        let tasks = step.task(0)..step.task(step.size);
        let preceding = self.tables.attempts().get(AttemptHandle(handle.0.checked_sub(1)?));
        if preceding.is_some_and(|other| other.placed == attempt.placed && tasks.contains(&other.task)) {
            return None;
        }

        let left_out =
            (0..step.size).filter(|index| self.latest_attempt(step, *index) < Some(handle)).count();
        (left_out > 0).then_some((step, left_out))
    }

    fn stoppable_attempts(&self, step: &Step) -> Vec<AttemptHandle> {
        let tasks = self.index.open_tasks_of(step).map(|task| self.task(task));
        let live = tasks.filter(|task| task.state == TaskState::Live).map(|task| task.latest);
        live.filter(|attempt| !self.index.stopping().contains(attempt)).collect()
    }
}

/// Returns whether a step is a gang that has lost a task for good. None of its other tasks runs again, because it would
/// wait for that one forever.
pub(super) fn is_incomplete(state: &State, step: &Step) -> bool {
    step.failed > 0 && state.task_spec(step).placement.gang
}

/// Returns whether a task could end like this merely because a peer has disappeared.
fn is_process_failure(reason: &EndReason) -> bool {
    matches!(reason, EndReason::FailedExit(_) | EndReason::FailedSignal(_))
}

/// Returns whether a task of a gang has failed while another one is on a disconnected node, which is the likely cause.
pub(super) fn is_caused_by_disconnection(state: &State, step: &Step, reason: &EndReason) -> bool {
    state.task_spec(step).placement.gang
        && is_process_failure(reason)
        && state.nodes_of(step).any(|node| state.node(node).disconnected_since().is_some())
}

/// Returns whether the failure of a live task is left to [`judge_failure`]. A task often notices the loss of a peer
/// before the servers do, so only the results of its peers show whether it is to blame.
pub(super) fn awaits_peers(state: &State, task: TaskHandle, reason: &EndReason) -> bool {
    let step = state.step(state.task(task).step);
    let spec = state.task_spec(step);
    spec.placement.gang && spec.flow.allow_failure.is_none() && step.live > 1 && is_process_failure(reason)
}

/// Requeues a failed task without counting the failure yet. If it has a retry left, its backoff begins now.
pub(super) fn defer_failure(cx: &mut Change<'_>, task: TaskHandle, reason: EndReason) -> TaskState {
    let if_counted = apply_retry_policy(cx, task, reason);
    let requeued = requeue_uncounted(cx, task);
    if matches!(if_counted, TaskState::Ended(_)) { requeued } else { if_counted }
}

/// Returns whether a task's gang is stopping because of a failure that [`judge_failure`] would count.
pub(super) fn has_uncounted_failure(state: &State, task: TaskHandle) -> bool {
    let step = state.step(state.task(task).step);
    step.restarting && find_own_failure(state, step).is_some()
}

/// Applies the retry policy to the failure that has stopped a gang, unless one of its tasks has turned out to be lost.
/// Call this when the last attempt of a restarting gang has ended.
pub(super) fn judge_failure(cx: &mut Change<'_>, handle: StepHandle) {
    let Some(step) = cx.state.tables.steps().get(handle) else { return };
    let tolerates_failures = cx.state.task_spec(step).flow.allow_failure.is_some();
    if tolerates_failures
        || step.state != StepState::Open
        || step.failed > 0
        || stop_reason(cx, step).is_some()
    {
        return;
    }
    let Some((task, reason)) = find_own_failure(cx.state, step) else { return };

    // `count_failures` adds the failure being judged by itself, so take back the exemption only afterward. If
    // a retry is left, `defer_failure` has already started the backoff.
    let next = apply_retry_policy(cx, task, reason);
    tables::tasks::update(cx.state, task, |task| task.uncounted -= 1);
    if matches!(next, TaskState::Ended(_)) {
        set_task_state(cx, task, next);
        stop_gang(cx, handle);
    }
}

/// Returns the task of a stopped gang whose failure has not been counted yet, or `None` if any task was lost.
fn find_own_failure(state: &State, step: &Step) -> Option<(TaskHandle, EndReason)> {
    let mut failure = None;
    for handle in state.index.open_tasks_of(step) {
        let task = state.task(handle);
        let attempt = state.tables.attempts().get(task.latest_attempt()?)?;
        let AttemptState::Ended { reason, .. } = &attempt.state else { continue };

        if *reason == EndReason::NodeLost {
            return None;
        }
        if task.uncounted > 0 && is_process_failure(reason) {
            failure = Some((handle, reason.clone()));
        }
    }
    failure
}

/// Reacts to the end of an attempt, if its step is a gang. `next` is the state that the task is about to
/// enter.
///
/// If the task will run again, the whole gang restarts. If it ends without its process having produced a
/// result, the other tasks would wait for it forever, so a timer stops them.
pub(super) fn on_member_ended(cx: &mut Change<'_>, handle: StepHandle, next: &TaskState) {
    let TaskState::Ended(reason) = next else { return restart_gang(cx, handle) };
    let is_abandoned =
        matches!(reason, EndReason::NodeLost | EndReason::Preempted | EndReason::StartFailed(_));
    if is_abandoned && cx.state.task_spec(cx.state.step(handle)).placement.gang {
        cx.arm(cx.now, Timer::StopGang(handle));
    }
}

/// If the step is a gang, stops its attempts, because one of its live tasks has to run again.
pub(super) fn restart_gang(cx: &mut Change<'_>, handle: StepHandle) {
    let step = cx.state.step(handle);
    if !cx.state.task_spec(step).placement.gang || step.restarting || stop_reason(cx, step).is_some() {
        return;
    }

    tables::steps::update(cx.state, handle, |step| step.restarting = true);
    cx.state.index.requeue(&cx.state.tables, handle);
    stop_attempts(cx, handle);
}

/// Ends the tasks of an incomplete gang, or continues to stop those of one that restarts.
pub(crate) fn stop_gang(cx: &mut Change<'_>, handle: StepHandle) {
    let Some(step) = cx.state.tables.steps().get(handle) else { return };
    if step.state != StepState::Open || !is_incomplete(cx.state, step) {
        return stop_attempts(cx, handle);
    }

    let reason = stop_reason(cx, step).unwrap_or(EndReason::Preempted);
    if !sweep_step(cx, handle, &reason) {
        cx.arm(cx.now, Timer::StopGang(handle));
    }
}

/// Stops the attempts of a restarting gang. A timer resumes the work that exceeds the log entry's budget.
fn stop_attempts(cx: &mut Change<'_>, handle: StepHandle) {
    let Some(step) = cx.state.tables.steps().get(handle).filter(|step| step.restarting) else { return };
    for attempt in cx.state.stoppable_attempts(step) {
        // The attempt that caused the restart may have ended already.
        if !may_stop(cx, attempt) {
            continue;
        }
        if !cx.try_spend() {
            return cx.arm(cx.now, Timer::StopGang(handle));
        }
        stop_attempt(cx, attempt, EndReason::Preempted);
    }
}

/// Makes a restarting gang placeable once all of its unfinished tasks are ready.
pub(super) fn finish_restart(cx: &mut Change<'_>, handle: StepHandle) {
    let step = cx.state.step(handle);
    if step.restarting && step.live == 0 && step.backoff == 0 {
        tables::steps::update(cx.state, handle, |step| step.restarting = false);
        arm_gang_timeout(cx, handle);
    }
}

/// Counts the failures of all tasks of a gang, including the one that is being recorded. They share one retry limit,
/// because each failure restarts them all.
pub(super) fn count_failures(state: &State, step: &Step) -> u32 {
    let tasks = state.index.open_tasks_of(step).map(|task| state.task(task));
    let counted: u32 = tasks.map(|task| task.attempts - task.uncounted).sum();

    // The sum includes the current attempt of each live task. Remove those, and add the failure being
    // recorded.
    counted.saturating_sub(step.live) + 1
}

/// Arms the gang timeout for a step that starts waiting, if it is a gang.
pub(in crate::runs) fn arm_gang_timeout(cx: &mut Change<'_>, step: StepHandle) {
    if let Some(timeout) = cx.state.task_spec(cx.state.step(step)).placement.gang_timeout {
        cx.arm(cx.now + timeout, gang_timer(cx, step));
    }
}

/// Fails a gang whose timeout has fired, if it has been waiting for placement since `timer` was armed.
pub(crate) fn check_gang_timeout(cx: &mut Change<'_>, handle: StepHandle, timer: Timer) {
    if cx.state.queue_key(handle).is_none() || timer != gang_timer(cx, handle) {
        return;
    }
    let reason = "cannot place all tasks of the gang within `gang_timeout`";
    if !sweep_step(cx, handle, &EndReason::StartFailed(reason.into())) {
        cx.arm(cx.now, timer);
    }
}

/// Returns the timer for a gang's current wait. A placement or a retry changes the counts in it, so a timer
/// from an earlier wait no longer compares equal, and is ignored.
fn gang_timer(cx: &Change<'_>, handle: StepHandle) -> Timer {
    let step = cx.state.step(handle);
    Timer::GangTimeout {
        step: handle,
        attempts: step.attempts,
        retried: cx.state.run(step.run).times_retried(),
    }
}
