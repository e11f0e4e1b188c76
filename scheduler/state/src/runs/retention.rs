//! Retention of finished runs: its settings, compaction of runs and array tasks, and expiry of summaries.
//!
//! The replicated state is held in memory, so a finished run shrinks in three stages:
//!
//! 1. After a minute, `compact_step` replaces the records of successful array tasks with small `DoneTask`s.
//!    The run can still be retried.
//! 2. After its retention period, or earlier if finished runs use too much memory, `compact_run` replaces the
//!    run and its "details" (steps, tasks and attempts) with a summary.
//! 3. The summary is deleted after 90 days, or earlier if there are too many.
//!
//! Records are only ever deleted by replicated commands, so all members agree on which ones exist.

#[cfg(test)]
mod tests;

use berth_types::command::RetentionUpdate;
use berth_types::command::event::StateEvent;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::id::{AttemptHandle, RunHandle, RunId, StepHandle, TaskHandle};
use berth_types::model::{
    Attempt, AttemptState, BlobHolder, DoneTask, Retention, RunState, RunSummary, Step, Task, TaskState,
    TimeGap, Timer,
};
use berth_types::reason::EndReason;
use berth_types::time::{Millis, Timestamp};

use super::history::{ATTEMPT_BYTES, DONE_TASK_BYTES, Details, RunEnd, TASK_BYTES};
use super::job::control::purge_deleted_job;
use super::run::spend_on_steps;
use super::specs::release_spec;
use super::tables;
use crate::store::{Change, EVICTIONS_PER_INSERT};
use crate::{State, cluster, hooks, store};

/// Minimum time to keep a finished run's steps, tasks and attempts, even if finished runs exceed their memory
/// limit.
pub(crate) const DETAILS_RETENTION_MIN: Millis = Millis::from_secs(60);
/// Retention of a run summary, measured from the end of the run.
pub(crate) const SUMMARY_RETENTION: Millis = Millis::from_secs(90 * 24 * 3600);
/// Stepping over this many keys of an index costs about as much as reading one record.
const KEYS_PER_READ: usize = 8;

/// Updates the retention settings for finished runs. Fields that are `None` are left unchanged.
pub(crate) fn set_retention(cx: &mut Change<'_>, change: RetentionUpdate) -> Result<Reply, Rejection> {
    let current = cx.state.retention();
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

    cx.state.tables.header.retention = Some(retention);
    Ok(Reply::Done)
}

/// Moves the compaction timer if the command has changed when the next run is compacted. `before` is that time
/// at the start of the command.
pub(crate) fn rearm_compaction(cx: &mut Change<'_>, before: Option<Timestamp>) {
    let after = cx.state.next_to_compact().map(|(at, _)| at);
    if before != after
        && let Some(at) = before
    {
        cx.disarm(at, Timer::ExpireDetails);
    }

    // The timer may have fired in this command without finishing its work.
    if let Some(at) = after
        && cx.state.tables.timers().get(&(at, Timer::ExpireDetails)).is_none()
    {
        cx.arm(at, Timer::ExpireDetails);
    }
}

/// Compacts the runs whose retention period has expired, or whose detailed records exceed the size limit.
pub(crate) fn compact_expired_runs(cx: &mut Change<'_>) {
    while let Some((at, run)) = cx.state.next_to_compact()
        && at <= cx.now
        && cx.try_spend()
    {
        compact_run(cx, run);
    }
}

/// Replaces a run's steps and tasks with a summary. The summary is written first, because deleting the
/// records of a large run spans several entries.
pub(crate) fn compact_run(cx: &mut Change<'_>, handle: RunHandle) {
    let Some(run) = cx.state.tables.runs().get(handle).cloned() else { return };
    let RunState::Ended { reason, at } = run.state.clone() else { return };

    if !run.compacting {
        cx.state.index.refund_run(&cx.state.tables, handle);
        tables::runs::update(cx.state, handle, |run| run.compacting = true);

        let sum =
            |count: &dyn Fn(&Step) -> u32| cx.state.task_steps(&run).map(|step| u64::from(count(step))).sum();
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
            failed: sum(&Step::own_failures),
            skipped: sum(&|step| step.skipped),
            tolerated: sum(&|step| cx.state.tolerated_failures(step)),
        };

        store_summary(cx, run.id, summary);
        cx.emit(StateEvent::RunCompacted { run: handle, id: run.id });
        spend_on_steps(cx, handle);
    }

    // Delete from the end, lowering `Run::steps` and `Step::opened` along the way. They then tell a later log
    // entry where to continue if this one runs out of budget.
    for step in run.step_handles().collect::<Vec<_>>().into_iter().rev() {
        if !remove_step(cx, handle, step) {
            cx.arm(cx.now, Timer::CompactRun(handle));
            return;
        }
    }
    while cluster::release_one_blob(cx.state, BlobHolder::Run(handle)) {
        if !cx.try_spend() {
            cx.arm(cx.now, Timer::CompactRun(handle));
            return;
        }
    }

    tables::run_images::remove(cx.state, &handle);
    tables::run_values::remove(cx.state, &handle);
    tables::runs::remove(cx.state, handle);
    release_spec(cx.state, run.spec);
    purge_deleted_job(cx, run.job);
}

/// Deletes a step's tasks, attempts and outputs in descending index order, then the step itself. Returns
/// false if the Raft log entry's budget ran out first.
fn remove_step(cx: &mut Change<'_>, run: RunHandle, handle: StepHandle) -> bool {
    while let Some(last) = last_task(cx, handle) {
        if !cx.try_spend() {
            return false;
        }

        let task = cx.state.step(handle).task(last);
        let record = tables::tasks::remove(cx.state, task);
        if record.is_none() {
            let done = tables::done_tasks::remove(cx.state, task)
                .expect("every task without a full record has a compact one");
            tables::attempt_images::remove(cx.state, &done.attempt);
        }

        let mut attempt = record.and_then(|task| task.latest_attempt());
        while let Some(handle) = attempt {
            attempt = delete_attempt(cx, handle);
        }

        tables::outputs::remove(cx.state, &task);
        hooks::delete_crashes(cx, task);
        tables::control_attempts::remove(cx.state, &task);
        tables::steps::update(cx.state, handle, |step| step.opened = last);
    }

    tables::step_nodes::remove(cx.state, &handle);
    tables::steps::remove(cx.state, handle);
    tables::runs::update(cx.state, run, |run| run.steps -= 1);
    cx.spend_on_reads(8);
    true
}

/// Deletes the records of a finished attempt, and returns the attempt before it.
pub(super) fn delete_attempt(cx: &mut Change<'_>, handle: AttemptHandle) -> Option<AttemptHandle> {
    cx.spend_on_reads(4);
    tables::usages::remove(cx.state, &handle);
    tables::attempt_images::remove(cx.state, &handle);
    tables::progress::remove(cx.state, &handle);
    tables::preemptions::remove(cx.state, &handle);
    tables::attempts::remove(cx.state, handle)?.previous.get()
}

/// Returns the highest array index of a step that still has a task record. Once the step's current task
/// records are all deleted, continues with the records from before the step was retried.
fn last_task(cx: &mut Change<'_>, handle: StepHandle) -> Option<u32> {
    let step = cx.state.step(handle);
    if step.opened == 0 && !step.previous_tasks().is_empty() {
        tables::steps::update(cx.state, handle, Step::restore_previous_tasks);
    }
    cx.state.step(handle).opened.checked_sub(1)
}

fn store_summary(cx: &mut Change<'_>, id: RunId, summary: RunSummary) {
    let job = summary.job;
    let ended = summary.ended;
    tables::summaries::insert(cx.state, id, summary);
    cx.arm(ended + SUMMARY_RETENTION, Timer::ExpireRun(id));

    // Enforce the job's limit on summaries first, and then the cluster's.
    let count = cx.state.index.summaries_of(job).count();
    cx.spend_on_reads(count / KEYS_PER_READ);
    let surplus = count.saturating_sub(cx.state.limits.summaries_per_job);
    let oldest: Vec<RunId> = cx.state.index.summaries_of(job).take(surplus).collect();
    for id in oldest {
        delete_summary(cx, id);
    }

    for _ in 0..EVICTIONS_PER_INSERT {
        let Some((_, id)) = cx.state.index.ledger.summaries.victim(store::cache_capacity(cx.state)) else {
            break;
        };
        delete_summary(cx, id);
    }
}

pub(crate) fn delete_summary(cx: &mut Change<'_>, id: RunId) {
    if let Some(summary) = tables::summaries::remove(cx.state, &id) {
        cx.disarm(summary.ended + SUMMARY_RETENTION, Timer::ExpireRun(id));
        purge_deleted_job(cx, summary.job);
    }
}

/// Arms a compaction timer for each array of a finished run. The delay lets watchers fetch the full task
/// records first.
pub(super) fn schedule_array_compaction(cx: &mut Change<'_>, run: RunHandle) {
    let Some(end) = RunEnd::of(cx.state.run(run)) else { return };
    for step in cx.state.run(run).step_handles() {
        let record = cx.state.step(step);
        if record.size > 1 && record.succeeded > 0 {
            cx.arm(end.at + DETAILS_RETENTION_MIN, Timer::CompactArray { step, from: 0 });
        }
    }
}

/// Compacts a step's task records, starting at index `from`. A timer resumes any work beyond the Raft log
/// entry's budget. Does nothing if the run has been retried.
pub(crate) fn compact_step(cx: &mut Change<'_>, handle: StepHandle, from: u32) {
    let Some(step) = cx.state.tables.steps().get(handle) else { return };
    let run = step.run;
    let opened = step.opened;
    let record = cx.state.run(run);
    let is_due = RunEnd::of(record).is_some_and(|end| end.at + DETAILS_RETENTION_MIN <= cx.now);
    if !is_due || record.compacting {
        return;
    }

    let mut done = 0;
    for index in from..opened {
        if !cx.try_spend() {
            cx.arm(cx.now, Timer::CompactArray { step: handle, from: index });
            break;
        }
        let task = cx.state.step(handle).task(index);
        done += u32::from(compact_task(cx, run, task));
    }

    tables::steps::update(cx.state, handle, |step| step.done += done);
    recount_details(cx, run);
}

/// Recomputes the size of a finished run's detailed records, unless the run is being compacted.
pub(super) fn recount_details(cx: &mut Change<'_>, handle: RunHandle) {
    let run = cx.state.run(handle);
    let Some(end) = RunEnd::of(run) else { return };
    if run.compacting {
        return;
    }

    let tenant = cx.state.job(run.job).tenant;
    let bytes = Details::of(&cx.state.tables, run).bytes;
    let index = &mut cx.state.index;
    index.ledger.finished.insert(&index.quotas, Some(tenant), (end.failed, end.at, handle), bytes);
    spend_on_steps(cx, handle);
}

/// Replaces a task's records with a compact one. Returns false if the task cannot be compacted.
fn compact_task(cx: &mut Change<'_>, run: RunHandle, handle: TaskHandle) -> bool {
    let tables = &cx.state.tables;
    let Some(task) = tables.tasks().get(handle) else { return false };
    let Some(attempt) = task.latest_attempt() else { return false };
    let usage = tables.usages().get(&attempt).copied().unwrap_or_default();
    let run = tables.runs().get(run).expect("a step's run exists");
    let record = tables.attempts().get(attempt).expect("a task's latest attempt exists");
    let Some(done) = DoneTask::of(run, task, record, usage) else { return false };

    tables::tasks::remove(cx.state, handle);
    tables::attempts::remove(cx.state, attempt);
    tables::usages::remove(cx.state, &attempt);
    tables::progress::remove(cx.state, &attempt);
    tables::preemptions::remove(cx.state, &attempt);
    tables::done_tasks::insert(cx.state, handle, done);
    true
}

/// Rebuilds the records of a compacted task, as far as they are known.
pub(super) fn expand_done_task(state: &State, handle: StepHandle, index: u32) -> Option<(Task, Attempt)> {
    let step = state.step(handle);
    let done = state.done_task(step, index)?;
    let (started, ended) = done.time_range(state.run(step.run));

    let task = Task::new(handle, index, TaskState::Ended(EndReason::Succeeded));
    let attempt = Attempt {
        task: step.task(index),
        number: 1,
        node: done.node,
        class: state.step_class(step),
        stop_after_s: 0,
        previous: None.into(),
        placed: started,
        started: Some(started),
        state: AttemptState::Ended { reason: EndReason::Succeeded, at: ended },
    };
    Some((Task { attempts: 1, latest: done.attempt, ..task }, attempt))
}

/// Gives a task its full records back if it was compacted, so that a retry or a mark can change its result.
pub(super) fn restore_task(cx: &mut Change<'_>, step: StepHandle, index: u32) {
    let handle = cx.state.step(step).task(index);
    let Some(done) = cx.state.tables.done_tasks().get(handle).copied() else { return };
    let (task, attempt) = expand_done_task(cx.state, step, index).expect("the task has a compact record");

    tables::done_tasks::remove(cx.state, handle);
    tables::tasks::insert(cx.state, handle, task);
    tables::attempts::insert(cx.state, done.attempt, attempt);
    if !done.usage().is_unknown() {
        tables::usages::insert(cx.state, done.attempt, done.usage());
    }
    tables::steps::update(cx.state, step, |step| step.done -= 1);

    // A finished run is charged for all of its records when it restarts.
    let run = cx.state.run(cx.state.step(step).run);
    if RunEnd::of(run).is_none() {
        let tenant = cx.state.job(run.job).tenant;
        cx.state.index.charge(tenant, TASK_BYTES + ATTEMPT_BYTES - DONE_TASK_BYTES);
    }
}

impl State {
    /// Returns the retention settings for finished runs.
    pub fn retention(&self) -> Retention {
        self.tables.header.retention.unwrap_or(Retention::DEFAULT)
    }

    /// Returns the next finished run to compact to a summary, and when to do so. If finished runs exceed
    /// their memory limit, the tenant that holds the most loses its oldest successful runs first.
    pub(crate) fn next_to_compact(&self) -> Option<(Timestamp, RunHandle)> {
        let retention = self.retention();

        // After a jump of the clock, expiry by age pauses, so that a wrong clock can be corrected before it
        // deletes runs.
        let held_until = self.tables.header.clock.gap.map_or(Timestamp(0), TimeGap::held_until);

        let by_age = [(false, retention.succeeded), (true, retention.failed)];
        let by_age = by_age.into_iter().filter_map(|(failed, duration)| {
            let &(has_failed, ended, run) =
                self.index.finished_runs().get_next(&(failed, Timestamp(0), RunHandle(0)))?;
            (has_failed == failed).then(|| (held_until.max(ended + duration), run))
        });

        let by_size = self.index.ledger.finished.victim(retention.bytes);
        by_age.chain(by_size.map(|(_, ended, run)| (ended + DETAILS_RETENTION_MIN, run))).min()
    }
}
