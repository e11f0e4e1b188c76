//! Retention: the retention settings, deletion of expired records, and compaction of finished runs and array
//! tasks.
//!
//! Records are only ever deleted by replicated commands, so all members agree on which ones exist.

use berth_types::command::RetentionUpdate;
use berth_types::command::event::StateEvent;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::id::{AttemptHandle, RequestId, RunHandle, RunId, StepHandle, TaskHandle};
use berth_types::model::{BlobHolder, DoneTask, RequestRecord, Retention, RunState, RunSummary, Step, Timer};
use berth_types::time::{Millis, Timestamp};

use super::Change;
use crate::Details;
use crate::shares::STATE_MEMORY_MIN;
use crate::state::{DETAILS_RETENTION_MIN, RunEnd};

/// Retention of a run summary, measured from the end of the run.
pub(crate) const SUMMARY_RETENTION: Millis = Millis::from_secs(90 * 24 * 3600);
/// Retention of cached replies to requests with an idempotency key.
pub(crate) const REPLY_RETENTION: Millis = Millis::from_secs(24 * 3600);
/// Evicting more than one entry lets a cache shrink gradually after its capacity was lowered.
const EVICTIONS_PER_INSERT: usize = 2;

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
        self.state.tables.header.retention = Some(retention);
        Ok(Reply::Done)
    }

    /// Sets the capacity from which tenants' shares are derived. A lower value deletes nothing at once.
    pub(super) fn set_state_memory(&mut self, bytes: u64) -> Result<Reply, Rejection> {
        if bytes < STATE_MEMORY_MIN {
            return Err(Rejection::Invalid("the state memory must be at least 1Mi".into()));
        }
        self.state.tables.header.state_memory = Some(bytes);
        Ok(Reply::Done)
    }

    /// Moves the compaction timer if the command has changed when the next run is compacted. `before` is that time
    /// at the start of the command.
    pub(super) fn rearm_compaction(&mut self, before: Option<Timestamp>) {
        let after = self.state.next_to_compact().map(|(at, _)| at);
        if let Some(at) = before.filter(|_| before != after) {
            self.disarm(at, Timer::ExpireDetails);
        }
        // The timer may have fired in this command without finishing its work.
        if let Some(at) =
            after.filter(|at| self.state.tables.timers.get(&(*at, Timer::ExpireDetails)).is_none())
        {
            self.arm(at, Timer::ExpireDetails);
        }
    }

    /// Compacts the runs whose retention period has expired, or whose detailed records exceed the size limit.
    pub(super) fn compact_expired_runs(&mut self) {
        while let Some((at, run)) = self.state.next_to_compact()
            && at <= self.now
            && self.try_spend()
        {
            self.compact_run(run);
        }
    }

    /// Replaces a run's steps and tasks with a summary. The summary is written first, because deleting the
    /// records of a large run spans several entries.
    pub(super) fn compact_run(&mut self, handle: RunHandle) {
        let Some(run) = self.state.tables.runs.get(handle).cloned() else { return };
        let RunState::Ended { reason, at } = run.state.clone() else { return };
        if !run.compacting {
            self.state.index.refund_run(&self.state.tables, handle);
            self.state.tables.runs.update(handle, |run| run.compacting = true);
            self.state.index.runs.remove(&run.id);
            self.state.index.runs_of_job.remove(&(run.job, run.created, handle));
            self.state.index.compacting_runs.insert((run.job, handle));
            let sum = |count: &dyn Fn(&Step) -> u32| {
                self.state.task_steps(&run).map(|step| u64::from(count(step))).sum()
            };
            let summary = RunSummary {
                job: run.job,
                version: run.version,
                cause: run.cause,
                started_by: run.started_by.clone(),
                logical_date: run.logical_date,
                created: run.created,
                ended: at,
                reason,
                tasks: sum(&|step| step.size),
                succeeded: sum(&|step| step.succeeded),
                skipped: sum(&|step| step.skipped),
                tolerated: sum(&|step| self.state.tolerated_failures(step)),
            };
            self.store_summary(run.id, summary);
            self.emit(StateEvent::RunCompacted { run: handle, id: run.id });
            self.spend_on_steps(handle);
        }
        for step in run.step_handles().collect::<Vec<_>>().into_iter().rev() {
            if !self.remove_step(handle, step) {
                self.arm(self.now, Timer::CompactRun(handle));
                return;
            }
        }
        while self.state.release_one_blob(BlobHolder::Run(handle)) {
            if !self.try_spend() {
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
            let mut attempt = record.and_then(|task| task.latest_attempt());
            while let Some(handle) = attempt {
                attempt = self.delete_attempt(handle);
            }
            self.state.tables.outputs.remove(&task);
            self.state.tables.control_attempts.remove(&task);
            self.state.tables.steps.update(handle, |step| step.opened = last);
        }
        self.state.tables.steps.remove(handle);
        self.state.tables.runs.update(run, |run| run.steps -= 1);
        self.spend_on_reads(8);
        true
    }

    /// Deletes the records of a finished attempt, and returns the attempt before it.
    pub(super) fn delete_attempt(&mut self, handle: AttemptHandle) -> Option<AttemptHandle> {
        self.spend_on_reads(4);
        self.state.tables.usages.remove(&handle);
        self.state.tables.progress.remove(&handle);
        self.state.tables.preemptions.remove(&handle);
        self.state.tables.attempts.remove(handle)?.previous.get()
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
        let (tenant, index) = (self.state.job(job).tenant, &mut self.state.index);
        index.ledger.summaries.insert(&index.quotas, Some(tenant), (created, id), 1);
        self.arm(ended + SUMMARY_RETENTION, Timer::ExpireRun(id));
        let surplus =
            self.state.index.summaries_of(job).count().saturating_sub(self.state.limits.summaries_per_job);
        let oldest: Vec<RunId> = self.state.index.summaries_of(job).take(surplus).collect();
        for id in oldest {
            self.delete_summary(id);
        }
        for _ in 0..EVICTIONS_PER_INSERT {
            let Some((_, id)) = self.state.index.ledger.summaries.victim(self.state.cache_capacity()) else {
                break;
            };
            self.delete_summary(id);
        }
    }

    pub(super) fn delete_summary(&mut self, id: RunId) {
        if let Some(summary) = self.state.tables.summaries.remove(&id) {
            self.state.index.summaries_of_job.remove(&(summary.job, summary.created, id));
            self.state.index.summaries_by_age.remove(&(summary.created, id));
            let (tenant, index) = (self.state.job(summary.job).tenant, &mut self.state.index);
            index.ledger.summaries.remove(&index.quotas, Some(tenant), &(summary.created, id));
            self.disarm(summary.ended + SUMMARY_RETENTION, Timer::ExpireRun(id));
            self.purge_deleted_job(summary.job);
        }
    }

    /// Caches the reply to a request until it expires or is evicted.
    pub(super) fn cache_reply(&mut self, key: RequestId, record: RequestRecord) {
        let index = &mut self.state.index;
        index.ledger.replies.insert(&index.quotas, record.payer, (record.at, key), 1);
        self.arm(record.at + REPLY_RETENTION, Timer::ExpireRequest(key));
        self.state.tables.requests.insert(key, record);
        for _ in 0..EVICTIONS_PER_INSERT {
            let Some((_, key)) = self.state.index.ledger.replies.victim(self.state.cache_capacity()) else {
                break;
            };
            self.delete_cached_reply(key);
        }
    }

    pub(super) fn delete_cached_reply(&mut self, key: RequestId) {
        if let Some(record) = self.state.tables.requests.remove(&key) {
            let index = &mut self.state.index;
            index.ledger.replies.remove(&index.quotas, record.payer, &(record.at, key));
            self.disarm(record.at + REPLY_RETENTION, Timer::ExpireRequest(key));
        }
    }

    /// Arms a compaction timer for each array of a finished run. The delay lets watchers fetch the full task
    /// records first.
    pub(super) fn schedule_array_compaction(&mut self, run: RunHandle) {
        let Some(end) = RunEnd::of(self.state.run(run)) else { return };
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
        let has_failures = record.step_handles().any(|step| self.state.step(step).failed > 0);
        let mut done = 0;
        for index in from..opened {
            if !self.try_spend() {
                self.arm(self.now, Timer::CompactArray { step: handle, from: index });
                break;
            }
            if has_failures && self.may_repeat_item(handle, index) {
                continue;
            }
            let task = self.state.step(handle).task(index);
            done += u32::from(self.compact_task(run, task));
        }
        self.state.tables.steps.update(handle, |step| step.done += done);
        self.recount_details(run);
    }

    /// Returns true if a retry may need the record of a successful task, because its item may have failed upstream. Failed
    /// tasks keep their records, so this holds for everything downstream of them.
    fn may_repeat_item(&mut self, handle: StepHandle, index: u32) -> bool {
        self.spend_on_reads(self.state.task_spec(self.state.step(handle)).flow.after_each.len());
        self.state.item_upstream_steps(self.state.step(handle)).any(|upstream| {
            // The records of an entry are never compacted.
            index < upstream.opened
                && !self.state.task_spec(upstream).is_entry()
                && self.state.tables.tasks.get(upstream.task(index)).is_some()
        })
    }

    /// Recomputes the size of a finished run's detailed records, unless the run is being compacted.
    pub(super) fn recount_details(&mut self, handle: RunHandle) {
        let run = self.state.run(handle);
        let Some(end) = RunEnd::of(run).filter(|_| !run.compacting) else { return };
        let (tenant, bytes) = (self.state.job(run.job).tenant, Details::of(&self.state.tables, run).bytes);
        let index = &mut self.state.index;
        index.ledger.finished.insert(&index.quotas, Some(tenant), (end.failed, end.at, handle), bytes);
        self.spend_on_steps(handle);
    }

    /// Replaces a task's records with a compact one. Returns false if the task cannot be compacted.
    fn compact_task(&mut self, run: RunHandle, handle: TaskHandle) -> bool {
        let tables = &mut self.state.tables;
        let Some(task) = tables.tasks.get(handle) else { return false };
        let Some(attempt) = task.latest_attempt() else { return false };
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
