//! Killing attempts without a grace period: the `KillRun` command, and drains with `force`.

use berth_types::command::event::StateEvent;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::id::{AttemptHandle, RunHandle, RunId};
use berth_types::model::{ChildStop, RunState, TaskState, Timer};
use berth_types::reason::EndReason;

use super::cancel_run_with_id;
use crate::runs::control::lifecycle::{may_stop_control_task, stop_control_task};
use crate::runs::task::{may_stop, stop_attempt};
use crate::runs::{remote_job, tables};
use crate::store::Change;

/// Cancels a run without its `finally` tasks and kills its attempts, including those that are stopping.
pub(crate) fn kill_run(cx: &mut Change<'_>, id: RunId) -> Result<Reply, Rejection> {
    let reply = cancel_run_with_id(cx, id, true)?;
    if let Some(run) = cx.state.run_with_id(id) {
        kill_attempts_of(cx, run);
    }
    Ok(reply)
}

/// Kills the attempts of a cancelled run. A timer resumes the work that exceeds the log entry's budget.
pub(crate) fn kill_attempts_of(cx: &mut Change<'_>, handle: RunHandle) {
    let Some(run) = cx.state.tables.runs().get(handle) else { return };
    // The run may have finished and been retried since the timer was set.
    let RunState::Cancelling { runs_finally: false, .. } = run.state else { return };
    let Some(reason) = run.state.cancel_reason() else { return };

    remote_job::give_up_jobs(cx, handle);
    let state = &*cx.state;
    let run = state.run(handle);
    let tasks = run.step_handles().flat_map(|step| state.index.open_tasks_of(state.step(step)));
    let live = tasks.filter(|task| state.task(*task).state == TaskState::Live);
    let remaining = live.filter(|task| match state.task(*task).latest_attempt() {
        Some(attempt) => !state.is_killed(attempt),
        None => may_stop_control_task(cx, *task, ChildStop::Kill),
    });

    // One task more than the budget allows makes the loop arm the timer if work remains.
    let batch: Vec<_> = remaining.take(state.limits.transitions + 1).collect();
    for task in batch {
        if !cx.try_spend() {
            return cx.arm(cx.now, Timer::Kill(handle));
        }

        match cx.state.task(task).latest_attempt() {
            Some(attempt) => kill_attempt(cx, attempt, reason.clone()),
            None => stop_control_task(cx, task, reason.clone(), ChildStop::Kill),
        }
    }
}

/// Instructs a node to kill a live attempt. An attempt that is already stopping keeps its reason.
pub(in crate::runs) fn kill_attempt(cx: &mut Change<'_>, attempt: AttemptHandle, reason: EndReason) {
    tables::killed::insert(cx.state, attempt, ());
    if may_stop(cx, attempt) {
        stop_attempt(cx, attempt, reason);
    } else {
        cx.emit(StateEvent::AttemptStopping { attempt, node: cx.state.attempt(attempt).node });
    }
}

impl crate::State {
    /// Returns true if a live attempt is to be killed without a grace period.
    pub(crate) fn is_killed(&self, attempt: AttemptHandle) -> bool {
        self.tables.killed().get(&attempt).is_some()
    }
}
