//! Retention: the retention settings, deletion of expired records, and compaction of finished runs and array
//! tasks.
//!
//! Records are only ever deleted by replicated commands, so all members agree on which ones exist.

use berth_types::command::RetentionUpdate;
use berth_types::command::event::StateEvent;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::id::{RequestId, RunHandle, RunId, StepHandle, TaskHandle};
use berth_types::model::{DoneTask, Retention, RunState, RunSummary, Step, Timer};
use berth_types::time::Millis;

use super::Change;
use crate::state::{DETAILS_RETENTION_MIN, RunEnd};
use crate::{Details, State};

/// Retention of a run summary, measured from the end of the run.
pub(crate) const SUMMARY_RETENTION: Millis = Millis::from_secs(90 * 24 * 3600);
/// Retention of cached replies to requests with an idempotency key.
pub(crate) const REPLY_RETENTION: Millis = Millis::from_secs(24 * 3600);

impl Change<'_> {
    /// Updates the retention settings for finished runs. Fields that are `None` are left unchanged.
    pub(super) fn set_retention(&mut self, change: RetentionUpdate) -> Result<Reply, Rejection> {
        let current = self.state.retention();
        let retention = Retention {
            succeeded: change.succeeded.unwrap_or(current.succeeded),
            failed: change.failed.unwrap_or(current.failed),
            bytes: change.bytes.unwrap_or(current.bytes),
        };
        if retention.succeeded.min(retention.failed) < DETAILS_RETENTION_MIN {
            return Err(Rejection::Invalid(format!(
                "retention of run details must be at least {DETAILS_RETENTION_MIN}"
            )));
        }
        self.update_history(|state| state.tables.header.retention = Some(retention));
        Ok(Reply::Done)
    }

    /// Adds a finished run to the history, which retains its details until they expire.
    pub(super) fn retain_run(&mut self, handle: RunHandle) {
        let run = self.state.run(handle);
        let Some(end) = RunEnd::of(run) else { return };
        let details = Details::of(&self.state.tables, run);
        self.update_history(|state| state.index.history.insert(end, handle, details));
        self.schedule_array_compaction(handle, end);
    }

    /// Reverses [`Change::retain_run`] when the run is retried or compacted.
    pub(super) fn remove_from_history(&mut self, handle: RunHandle) {
        let Some(end) = RunEnd::of(self.state.run(handle)) else { return };
        self.update_history(|state| state.index.history.remove(end, handle));
    }

    /// Applies a change that may affect which run is compacted next, and re-arms the timer if needed.
    pub(super) fn update_history(&mut self, change: impl FnOnce(&mut State)) {
        let next = |state: &State| state.next_to_compact().map(|(at, _)| at);
        let before = next(self.state);
        change(self.state);
        let after = next(self.state);
        if before != after {
            before.into_iter().for_each(|at| self.disarm(at, Timer::ExpireDetails));
            after.into_iter().for_each(|at| self.arm(at, Timer::ExpireDetails));
        }
    }

    /// Compacts the runs whose retention period has expired, or whose detailed records exceed the size limit.
    pub(super) fn compact_expired_runs(&mut self) {
        while let Some((at, run)) = self.state.next_to_compact() {
            if at > self.now || !self.try_spend() {
                // Re-arm the timer for the remaining runs, because it was disarmed when it fired.
                self.arm(at, Timer::ExpireDetails);
                return;
            }
            self.compact_run(run);
        }
    }

    /// Replaces a run's steps and tasks with a summary. The summary is written first, because deleting the
    /// records of a large run spans several entries.
    pub(super) fn compact_run(&mut self, handle: RunHandle) {
        let Some(run) = self.state.tables.runs.get(handle).cloned() else { return };
        let RunState::Ended { reason, at } = run.state.clone() else { return };
        if !run.compacting {
            self.remove_from_history(handle);
            self.state.tables.runs.update(handle, |run| run.compacting = true);
            self.state.index.runs.remove(&run.id);
            self.state.index.runs_of_job.remove(&(run.job, run.created, handle));
            self.state.index.compacting_runs.insert((run.job, handle));
            let (mut tasks, mut succeeded) = (0u64, 0u64);
            for step in run.step_handles() {
                let step = self.state.step(step);
                tasks += u64::from(step.size);
                succeeded += u64::from(step.succeeded);
            }
            let summary = RunSummary {
                job: run.job,
                version: run.version,
                cause: run.cause,
                logical_date: run.logical_date,
                created: run.created,
                ended: at,
                reason,
                tasks,
                succeeded,
            };
            self.store_summary(run.id, summary);
            self.emit(StateEvent::RunCompacted { run: handle, id: run.id });
        }
        for step in run.step_handles().collect::<Vec<_>>().into_iter().rev() {
            if !self.remove_step(handle, step) {
                self.arm(self.now, Timer::CompactRun(handle));
                return;
            }
        }
        self.state.tables.runs.remove(handle);
        self.state.index.compacting_runs.remove(&(run.job, handle));
        self.state.index.free_user(&run);
        self.state.release_spec(run.spec);
        self.purge_deleted_job(run.job);
    }

    /// Deletes a step's tasks, attempts and outputs in descending index order, then the step itself. Returns
    /// false if the Raft log entry's budget ran out first.
    fn remove_step(&mut self, run: RunHandle, handle: StepHandle) -> bool {
        while let Some(last) = self.last_task(handle) {
            if !self.try_spend() {
                return false;
            }
            let task = self.state.step(handle).task(last);
            let record = self.state.tables.tasks.remove(task);
            if record.is_none() {
                self.state
                    .tables
                    .done_tasks
                    .remove(task)
                    .expect("every task without a full record has a compact one");
            }
            let mut attempt = record.map(|task| task.latest);
            while let Some(handle) = attempt {
                self.state.tables.usages.remove(&handle);
                self.state.tables.progress.remove(&handle);
                self.state.tables.preemptions.remove(&handle);
                attempt =
                    self.state.tables.attempts.remove(handle).and_then(|attempt| attempt.previous.get());
            }
            self.state.tables.outputs.remove(&task);
            self.state.tables.steps.update(handle, |step| step.opened = last);
        }
        self.state.tables.steps.remove(handle);
        self.state.tables.runs.update(run, |run| run.steps -= 1);
        true
    }

    /// Returns the highest array index of a step that still has a task record. Once the step's current task
    /// records are all deleted, continues with the records from before the step was retried.
    fn last_task(&mut self, handle: StepHandle) -> Option<u32> {
        let step = self.state.step(handle);
        if step.opened == 0 && !step.previous_tasks().is_empty() {
            self.state.tables.steps.update(handle, Step::restore_previous_tasks);
        }
        self.state.step(handle).opened.checked_sub(1)
    }

    fn store_summary(&mut self, id: RunId, summary: RunSummary) {
        let (job, created, ended) = (summary.job, summary.created, summary.ended);
        self.state.tables.summaries.insert(id, summary);
        self.state.index.summaries_of_job.insert((job, created, id));
        self.state.index.summaries_by_age.insert((created, id));
        self.arm(ended + SUMMARY_RETENTION, Timer::ExpireRun(id));
        let surplus =
            self.state.index.summaries_of(job).count().saturating_sub(self.state.limits.summaries_per_job);
        let oldest: Vec<RunId> = self.state.index.summaries_of(job).take(surplus).collect();
        for id in oldest {
            self.delete_summary(id);
        }
        if self.state.tables.summaries.len() > self.state.limits.summaries {
            let oldest = self.state.index.summaries_by_age.get_min().map(|(_, id)| *id);
            self.delete_summary(oldest.expect("the summary table is not empty"));
        }
    }

    pub(super) fn delete_summary(&mut self, id: RunId) {
        if let Some(summary) = self.state.tables.summaries.remove(&id) {
            self.state.index.summaries_of_job.remove(&(summary.job, summary.created, id));
            self.state.index.summaries_by_age.remove(&(summary.created, id));
            self.disarm(summary.ended + SUMMARY_RETENTION, Timer::ExpireRun(id));
            self.purge_deleted_job(summary.job);
        }
    }

    /// Arms the expiry timer for a cached reply, evicting the oldest reply if the cache is full.
    pub(super) fn retain_reply(&mut self, key: RequestId) {
        self.state.index.requests_by_age.insert((self.now, key));
        self.arm(self.now + REPLY_RETENTION, Timer::ExpireRequest(key));
        if self.state.tables.requests.len() > self.state.limits.requests {
            let oldest = self.state.index.requests_by_age.get_min().map(|(_, key)| *key);
            self.delete_cached_reply(oldest.expect("the reply cache is not empty"));
        }
    }

    pub(super) fn delete_cached_reply(&mut self, key: RequestId) {
        if let Some(record) = self.state.tables.requests.remove(&key) {
            self.state.index.requests_by_age.remove(&(record.at, key));
            self.disarm(record.at + REPLY_RETENTION, Timer::ExpireRequest(key));
        }
    }

    /// Arms a compaction timer for each array of a finished run. The delay lets watchers fetch the full task
    /// records first.
    pub(super) fn schedule_array_compaction(&mut self, run: RunHandle, end: RunEnd) {
        for step in self.state.run(run).step_handles() {
            let record = self.state.step(step);
            if record.size > 1 && record.succeeded > 0 {
                self.arm(end.at + DETAILS_RETENTION_MIN, Timer::CompactArray { step, from: 0 });
            }
        }
    }

    /// Compacts a step's task records, starting at index `from`. A timer resumes any work beyond the Raft log
    /// entry's budget. Does nothing if the run has been retried.
    pub(super) fn compact_step(&mut self, handle: StepHandle, from: u32) {
        let Some(step) = self.state.tables.steps.get(handle) else { return };
        let (run, opened) = (step.run, step.opened);
        let record = self.state.run(run);
        let is_due = RunEnd::of(record).is_some_and(|end| end.at + DETAILS_RETENTION_MIN <= self.now);
        if !is_due || record.compacting {
            return;
        }
        let mut done = 0;
        for index in from..opened {
            if !self.try_spend() {
                self.arm(self.now, Timer::CompactArray { step: handle, from: index });
                break;
            }
            let task = self.state.step(handle).task(index);
            done += u32::from(self.compact_task(run, task));
        }
        self.state.tables.steps.update(handle, |step| step.done += done);
        self.recount_details(run);
    }

    /// Recomputes the size of a finished run's detailed records, unless the run is being compacted.
    pub(super) fn recount_details(&mut self, handle: RunHandle) {
        let run = self.state.run(handle);
        let Some(end) = RunEnd::of(run).filter(|_| !run.compacting) else { return };
        let details = Details::of(&self.state.tables, run);
        self.update_history(|state| {
            state.index.history.remove(end, handle);
            state.index.history.insert(end, handle, details);
        });
    }

    /// Replaces a task's records with a compact one. Returns false if the task cannot be compacted.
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
