//! The time limit of tasks that are placed together.

use berth_types::id::StepHandle;
use berth_types::job_spec::GANG_MAX;
use berth_types::model::{Step, Timer};
use berth_types::reason::EndReason;

use super::Change;

impl Change<'_> {
    /// Returns the size that a step is about to get, or why a gang cannot have it.
    pub(super) fn check_gang_size(&self, step: &Step, size: u32) -> Result<u32, EndReason> {
        match size > GANG_MAX && self.state.task_spec(step).placing.gang.is_some() {
            true => Err(EndReason::StartFailed(
                format!("it has {size} tasks, and a gang has at most {GANG_MAX}").into(),
            )),
            false => Ok(size),
        }
    }

    /// Arms the timer of a step that begins to wait, if it is a gang.
    pub(super) fn limit_gang(&mut self, step: StepHandle) {
        if let Some(timeout) = self.state.task_spec(self.state.step(step)).placing.gang {
            self.arm(self.now + timeout, self.gang_timer(step));
        }
    }

    pub(super) fn check_gang_timeout(&mut self, handle: StepHandle, timer: Timer) {
        if self.state.queue_key(handle).is_none() || timer != self.gang_timer(handle) {
            return;
        }
        let why = "the gang found no room for all its tasks within its `gang_timeout`";
        if !self.sweep_step(handle, &EndReason::StartFailed(why.into())) {
            self.arm(self.now, timer);
        }
    }

    fn gang_timer(&self, handle: StepHandle) -> Timer {
        let step = self.state.step(handle);
        Timer::GangTimeout {
            step: handle,
            attempts: step.attempts,
            retried: self.state.run(step.run).times_retried(),
        }
    }
}
