//! Killing attempts without a grace period: the `KillRun` command, and drains with `force`.

use berth_types::command::event::StateEvent;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::id::{AttemptHandle, RunHandle, RunId};
use berth_types::model::{ChildStop, RunState, TaskState, Timer};
use berth_types::reason::EndReason;

use crate::apply::Change;

impl Change<'_> {
    /// Cancels a run without its `finally` tasks and kills its attempts, including those that are stopping.
    pub(in crate::apply) fn kill_run(&mut self, id: RunId) -> Result<Reply, Rejection> {
        let reply = self.cancel_run_with_id(id, true)?;
        if let Some(run) = self.state.run_with_id(id) {
            self.kill_attempts_of(run);
        }
        Ok(reply)
    }

    /// Kills the attempts of a cancelled run. A timer resumes the work that exceeds the log entry's budget.
    pub(in crate::apply) fn kill_attempts_of(&mut self, handle: RunHandle) {
        let state = &*self.state;
        let Some(run) = state.tables.runs.get(handle) else { return };
        // The run may have finished and been retried since the timer was set.
        let RunState::Cancelling { runs_finally: false, .. } = run.state else { return };
        let Some(reason) = run.state.cancel_reason() else { return };
        let tasks = run.step_handles().flat_map(|step| state.index.open_tasks_of(state.step(step)));
        let live = tasks.filter(|task| state.task(*task).state == TaskState::Live);
        let spared = live.filter(|task| match state.task(*task).latest_attempt() {
            Some(attempt) => !state.is_killed(attempt),
            None => self.may_stop_control_task(*task, ChildStop::Kill),
        });
        for task in spared.take(state.limits.transitions + 1).collect::<Vec<_>>() {
            if !self.try_spend() {
                return self.arm(self.now, Timer::Kill(handle));
            }
            match self.state.task(task).latest_attempt() {
                Some(attempt) => self.kill_attempt(attempt, reason.clone()),
                None => self.stop_control_task(task, reason.clone(), ChildStop::Kill),
            }
        }
    }

    /// Instructs a node to kill a live attempt. An attempt that is already stopping keeps its reason.
    pub(in crate::apply) fn kill_attempt(&mut self, attempt: AttemptHandle, reason: EndReason) {
        self.state.tables.killed.insert(attempt, ());
        if self.may_stop(attempt) {
            self.stop_attempt(attempt, reason);
        } else {
            self.emit(StateEvent::AttemptStopping { attempt, node: self.state.attempt(attempt).node });
        }
    }
}

impl crate::State {
    /// Returns true if a live attempt is to be killed without a grace period.
    pub(crate) fn is_killed(&self, attempt: AttemptHandle) -> bool {
        self.tables.killed.get(&attempt).is_some()
    }
}
