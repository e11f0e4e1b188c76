//! Gives the finished tasks of arrays small records, some time after the end of their run.

use berth_types::id::{RunHandle, StepHandle, TaskHandle};
use berth_types::model::{DoneTask, Timer};

use super::Change;
use crate::Details;
use crate::state::{DETAILS_KEPT_ALWAYS, End};

impl Change<'_> {
    /// Sets a timer for each array of a run that is over. Until then, watchers may still ask for its tasks.
    pub(super) fn compact_later(&mut self, run: RunHandle, end: End) {
        for step in self.state.run(run).step_handles() {
            let record = self.state.step(step);
            if record.size > 1 && record.succeeded > 0 {
                self.arm(end.at + DETAILS_KEPT_ALWAYS, Timer::Compact { step, from: 0 });
            }
        }
    }

    /// Gives the tasks of a step small records, beginning with index `from`. A timer continues if this entry has no
    /// more room. Does nothing if the run has begun again.
    pub(super) fn compact_step(&mut self, handle: StepHandle, from: u32) {
        let Some(step) = self.state.tables.steps.get(handle) else { return };
        let (run, opened) = (step.run, step.opened);
        let record = self.state.run(run);
        let is_due = End::of(record).is_some_and(|end| end.at + DETAILS_KEPT_ALWAYS <= self.now);
        if !is_due || record.collapsing {
            return;
        }
        let mut done = 0;
        for index in from..opened {
            if !self.spend() {
                self.arm(self.now, Timer::Compact { step: handle, from: index });
                break;
            }
            let task = self.state.step(handle).task(index);
            done += u32::from(self.compact_task(run, task));
        }
        self.state.tables.steps.update(handle, |step| step.done += done);
        self.count_details_again(run);
    }

    /// Counts the details of a run again, if it is over and still has them.
    pub(super) fn count_details_again(&mut self, handle: RunHandle) {
        let run = self.state.run(handle);
        let Some(end) = End::of(run).filter(|_| !run.collapsing) else { return };
        let details = Details::of(&self.state.tables, run);
        self.change_history(|state| {
            state.index.history.remove(end, handle);
            state.index.history.insert(end, handle, details);
        });
    }

    /// Returns false if the task keeps its records.
    fn compact_task(&mut self, run: RunHandle, handle: TaskHandle) -> bool {
        let tables = &mut self.state.tables;
        let Some(task) = tables.tasks.get(handle) else { return false };
        let attempt = task.latest;
        let usage = tables.usages.get(&attempt).copied().unwrap_or_default();
        let run = tables.runs.get(run).expect("a step's run exists");
        let record = tables.attempts.get(attempt).expect("a task's latest attempt exists");
        let Some(done) = DoneTask::of(run, task, record, usage) else { return false };
        tables.tasks.remove(handle);
        tables.attempts.remove(attempt);
        tables.usages.remove(&attempt);
        tables.progress.remove(&attempt);
        tables.preemptions.remove(&attempt);
        tables.done_tasks.insert(handle, done);
        true
    }
}
