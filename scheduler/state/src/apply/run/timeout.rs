//! The timers of a run's `timeout` and `queue_timeout`. `stop` decides what happens when they expire.

use berth_types::id::RunHandle;
use berth_types::model::{Run, RunState, Timer};
use berth_types::time::Timestamp;

use super::stop::Termination;
use crate::State;
use crate::apply::Change;

impl Change<'_> {
    /// Records a run's start time and arms its `timeout` timer.
    pub(super) fn arm_run_timeout(&mut self, handle: RunHandle) {
        let now = self.now;
        self.state.tables.runs.update(handle, |run| run.started = Some(now));
        if let Some(at) = self.state.times_out_at(self.state.run(handle)) {
            self.arm(at, Timer::Timeout(handle));
        }
    }

    /// Arms the timer for the `queue_timeout` of a new run.
    pub(super) fn arm_queue_timeout(&mut self, handle: RunHandle) {
        let run = self.state.run(handle);
        if let Some(limit) = self.state.spec(run.spec).queue_timeout {
            self.arm(run.queued_since() + limit, Timer::QueueTimeout(handle));
        }
    }

    /// Disarms the timeout timers of a finished run.
    pub(super) fn disarm_timeouts(&mut self, handle: RunHandle) {
        let run = self.state.run(handle);
        let queued = run.queued_since();
        let times_out = self.state.times_out_at(run);
        if let Some(limit) = self.state.spec(run.spec).queue_timeout {
            self.disarm(queued + limit, Timer::QueueTimeout(handle));
        }
        if let Some(at) = times_out {
            self.disarm(at, Timer::Timeout(handle));
        }
        for step in self.state.run(handle).step_handles() {
            if let Some(at) = self.state.step(step).cleanup_until {
                self.disarm(at, Timer::Timeout(handle));
                self.state.tables.steps.update(step, |step| step.cleanup_until = None);
            }
        }
    }

    pub(in crate::apply) fn check_queue_timeout(&mut self, handle: RunHandle) {
        self.spend_on_steps(handle);
        let Some(run) = self.state.tables.runs.get(handle) else { return };
        let waits = match run.state {
            RunState::Waiting(_) => true,
            RunState::Active => {
                run.retries.is_none() && run.step_handles().all(|step| self.state.step(step).attempts == 0)
            }
            RunState::Cancelling { .. } | RunState::Ended { .. } => false,
        };
        if waits {
            self.terminate_run(handle, "its queue_timeout", Termination::QueueTimeout);
        }
    }
}

impl State {
    /// Returns whether the run's `timeout` has expired at the time `now`.
    pub(super) fn is_timed_out(&self, run: &Run, now: Timestamp) -> bool {
        self.times_out_at(run).is_some_and(|at| at <= now)
    }

    pub(in crate::apply) fn times_out_at(&self, run: &Run) -> Option<Timestamp> {
        Some(run.started? + self.spec(run.spec).timeout?)
    }
}
