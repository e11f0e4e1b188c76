//! Makes an attempt of one trace, as if the servers had placed it and the node had reported it. What follows from its
//! end follows by the usual rules. A trace that fits nowhere is dropped, and the node then stops the attempt.

mod run;

use std::sync::Arc;

use berth_types::command::{AttemptReport, AttemptUpdate, Trace};
use berth_types::id::{AttemptHandle, NodeHandle, StepHandle};
use berth_types::model::{Restore, TaskState};

use super::Change;
use super::traces::{cancel_key, run_key, task_key};

impl Change<'_> {
    /// Takes one step towards the adoption of a trace. Tasks get their records in the order of their indexes, so the step
    /// may be about a lower index.
    pub(super) fn adopt(&mut self, restore: &Restore, attempt: AttemptHandle) {
        let Some((node, trace)) = self.state.tables.traces.remove(&attempt) else { return };
        if self.state.tables.nodes.get(node).is_none() {
            return;
        }
        // It counts at the time when it happened. By the present time, its run may have reached its `timeout`.
        let present = self.state.time();
        self.now = trace.began().map_or(present, |began| began.min(present));
        self.is_old_news = trace.acknowledged;
        if self.state.tables.attempts.get(attempt).is_some() {
            self.replay(node, &trace);
        } else if let Some(step) = self.step_for(restore, &trace) {
            self.adopt_in_step(restore, step, node, Arc::clone(&trace));
        }
        // The cancel comes after the last trace of the run, so that what had succeeded counts.
        if self.state.tables.latest_traces.get(&cancel_key(&trace)).is_some()
            && self.waiting_trace(run_key(&trace)).is_none()
            && let Some(run) = self.state.run_with_id(trace.labels.run)
            && self.state.run(run).times_retried() == trace.retries()
        {
            self.cancel_run(run, Trace::CANCELLED_BY);
        }
        self.open_steps();
        (self.now, self.is_old_news) = (present, false);
    }

    fn adopt_in_step(&mut self, restore: &Restore, handle: StepHandle, node: NodeHandle, trace: Arc<Trace>) {
        let (step, index) = (self.state.step(handle), trace.labels.index);
        if index >= step.size || (index >= step.opened && step.ready() == 0) {
            return;
        }
        if index > step.opened {
            let lower = task_key(&trace, &trace.labels.task, Some(step.opened));
            match self.waiting_trace(lower) {
                Some(lower) => self.adopt(restore, lower),
                None => self.lose_next_index(handle, node),
            }
            self.state.tables.traces.insert(trace.attempt, (node, trace));
            return;
        }
        let task = step.task(index);
        if index < step.opened && !self.make_ready_for(handle, &trace) {
            return;
        }
        self.make_attempt(trace.attempt, handle, task, node);
        // The node knows attempts by their numbers, so the next one must have a higher one.
        let number = self.state.task(task).attempts.max(trace.labels.number.min(u32::MAX / 2));
        self.state.tables.tasks.update(task, |task| task.attempts = number);
        self.state.tables.attempts.update(trace.attempt, |attempt| attempt.number = number);
        self.replay(node, &trace);
    }

    /// The former servers have placed the next index of a step, but no node knows of it. It counts as lost, and runs again.
    fn lose_next_index(&mut self, handle: StepHandle, node: NodeHandle) {
        let (attempt, step) = (self.take_attempt_handle(), self.state.step(handle));
        self.make_attempt(attempt, handle, step.task(step.opened), node);
        self.lose_attempt(attempt);
    }

    /// Lets a task with a record wait for the attempt of this trace. Returns false if the task has come further.
    fn make_ready_for(&mut self, step: StepHandle, trace: &Trace) -> bool {
        let handle = self.state.step(step).task(trace.labels.index);
        let task = self.state.tables.tasks.get(handle);
        let Some(task) = task.filter(|task| task.attempts <= trace.labels.number) else { return false };
        match task.state {
            TaskState::Live if task.latest < trace.attempt => self.lose_attempt(task.latest),
            TaskState::Backoff { .. } => self.ready_task(handle),
            TaskState::Ready | TaskState::Live | TaskState::Ended(_) => {}
        }
        self.state.task(handle).state == TaskState::Ready
    }

    fn replay(&mut self, node: NodeHandle, trace: &Trace) {
        let begins = AttemptUpdate::Started { at: self.now, ports: Vec::new() };
        let update = trace.update.clone().unwrap_or(begins);
        if let AttemptUpdate::Ended { at, .. } = update {
            self.now = at.min(self.state.time());
        }
        self.take_attempt_report(node, AttemptReport { sequence: 0, attempt: trace.attempt, update });
    }
}
