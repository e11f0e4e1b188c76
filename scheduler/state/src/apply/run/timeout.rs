//! Run timeouts.
//!
//! A run that times out fails. After `timeout`, its failure handlers still run.

use berth_types::id::RunHandle;
use berth_types::model::{Run, RunState, Step, StepState, Timer};
use berth_types::reason::EndReason;
use berth_types::time::Timestamp;

use crate::apply::Change;

impl Change<'_> {
    /// Notes that a run begins, and arms the timer for its `timeout`.
    pub(super) fn limit_run(&mut self, handle: RunHandle) {
        let now = self.now;
        self.state.tables.runs.update(handle, |run| run.begun = Some(now));
        if let Some(instant) = self.times_out_at(self.state.run(handle)) {
            self.arm(instant, Timer::Timeout(handle));
        }
    }

    /// Arms the timer for the `queue_timeout` of a new run.
    pub(super) fn limit_queue(&mut self, handle: RunHandle) {
        let run = self.state.run(handle);
        if let Some(limit) = self.state.spec(run.spec).queue_timeout {
            self.arm(run.created + limit, Timer::QueueTimeout(handle));
        }
    }

    /// Disarms the timers of a run that is over.
    pub(super) fn forget_limits(&mut self, handle: RunHandle) {
        let run = self.state.run(handle);
        let (created, times_out) = (run.created, self.times_out_at(run));
        if let Some(limit) = self.state.spec(run.spec).queue_timeout {
            self.disarm(created + limit, Timer::QueueTimeout(handle));
        }
        if let Some(instant) = times_out {
            self.disarm(instant, Timer::Timeout(handle));
        }
    }

    pub(in crate::apply) fn check_timeout(&mut self, handle: RunHandle) {
        let Some(run) = self.state.tables.runs.get(handle) else { return };
        // The run may have begun again since the timer was armed.
        if run.state != RunState::Active || !self.is_too_late(run) {
            return;
        }
        for step in run.step_handles() {
            let ends = self.state.tables.steps.get(step).is_some_and(|record| self.has_limit(record));
            if ends && !self.sweep_step(step, &EndReason::TimedOut) {
                self.arm(self.now, Timer::Timeout(handle));
                return;
            }
        }
    }

    /// True if the `timeout` of the run ends the tasks of this step. Tasks that handle the ends of others go on.
    fn has_limit(&self, step: &Step) -> bool {
        step.state == StepState::Open && !self.state.task_spec(step).trigger.handles_failures()
    }

    /// True if a task of this step is not tried again, because its run has reached its `timeout`.
    pub(in crate::apply) fn is_over_time(&self, step: &Step) -> bool {
        self.has_limit(step) && self.is_too_late(self.state.run(step.run))
    }

    /// True if a step does not open any more, because its run has reached its `timeout`.
    pub(super) fn opens_too_late(&self, step: &Step) -> bool {
        self.is_too_late(self.state.run(step.run)) && !self.state.task_spec(step).trigger.handles_failures()
    }

    fn is_too_late(&self, run: &Run) -> bool {
        self.times_out_at(run).is_some_and(|at| at <= self.now)
    }

    pub(in crate::apply) fn check_queue_timeout(&mut self, handle: RunHandle) {
        let Some(run) = self.state.tables.runs.get(handle) else { return };
        let waits = match run.state {
            RunState::Waiting(_) => true,
            RunState::Active => {
                run.retries.is_none() && run.step_handles().all(|step| self.state.step(step).opened == 0)
            }
            RunState::Cancelling { .. } | RunState::Ended { .. } => false,
        };
        if waits {
            self.end_for(handle, "its queue_timeout", true);
        }
    }

    fn times_out_at(&self, run: &Run) -> Option<Timestamp> {
        Some(run.begun? + self.state.spec(run.spec).timeout?)
    }
}
