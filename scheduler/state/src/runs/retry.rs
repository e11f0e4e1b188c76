//! The `RetryRun` command: discards some results of a run, and lets the evaluator continue from the rest
//! (`docs/design/jobs.md#retries-and-marks`). A finished run goes through admission again.
//!
//! A step is one entry of the job's `tasks` within a run, and an item is one index of an array. A retry
//! changes the run in place. `Plan::new` first chooses an action for each step without modifying anything,
//! and `restart_run` then carries them out. From there, the evaluator applies the same trigger rules as in a
//! first run to decide what starts. The effect on each step is:
//!
//! ```text
//!   step succeeded            unchanged
//!   some of its tasks failed  reopens; only the failed tasks get new attempts
//!   follows retried items     reopens; only those items run again, whatever their results were
//!   step never opened         waits for its upstream steps again
//!   retried in full           also waits; its tasks get new records and its outputs are deleted
//! ```
//!
//! An array can have more failed tasks than one Raft log entry may requeue. A reopened step therefore records
//! how many are left (`to_retry`) and the index reached, and a timer calls `continue_retry` until none is
//! left.

mod advice;
mod kept;
pub(super) mod mark;
mod plan;
pub(super) mod setup;
mod versions;

use std::collections::BTreeSet;
use std::sync::Arc;

use super::per_node::watch_nodes;
use super::successes::withdraw_success;
use super::values::fix_variables;
use berth_types::command::RetryRun;
use berth_types::command::event::StateEvent;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::id::{RunHandle, RunId, StepHandle, TaskHandle};
use berth_types::model::transition::Phased;
use berth_types::model::{
    BlockedOn, Outcome, OutcomeKind, Outputs, Run, RunCause, RunRetries, RunState, RunWait, Step, StepState,
    StepTimes, TaskState, Timer,
};
use berth_types::reason::EndReason;

use self::plan::{DirAction, Plan, StepAction};
use super::admission::admit::{admit, start_run};
use super::admission::covers_date;
use super::affinity::pin_check;
use super::groups::limiting_exit;
use super::history::RunEnd;
use super::images::expire_pins;
use super::outcomes::is_current;
use super::outcomes::record::{is_outcome, record_run};
use super::results::{has_rejection, item_end_reason};
use super::retention::{recount_details, restore_task};
use super::run::flow::{item_dependents_of, release_all_items, set_awaits_condition};
use super::run::timeout::is_timed_out;
use super::run::{check_run_capacity, spend_on_steps};
use super::specs::{release_spec, retain_spec};
use super::tables;
use super::task::gang::arm_gang_timeout;
use crate::hooks;
use crate::store::Change;

/// Maximum number of manual retries per run.
const RETRIES_MAX: u32 = 1_000;
/// Scanning this many tasks costs about as much as one state transition.
const SCANS_PER_TRANSITION: u32 = 16;

/// What has caused a retry.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Initiator {
    User,
    /// The retry of an upstream run.
    Upstream,
}

pub(crate) fn retry_run(cx: &mut Change<'_>, retry: &RetryRun) -> Result<Reply, Rejection> {
    if retry.from.is_empty() {
        let handle = retryable_run(cx, retry.run)?;
        check_not_replaced(cx, handle)?;
    }
    retry_despite_other_runs(cx, retry)
}

/// Rejects the retry of a finished run whose date another run has done since, or is about to do. The command may come
/// from an old notification, and would repeat that work.
fn check_not_replaced(cx: &mut Change<'_>, handle: RunHandle) -> Result<(), Rejection> {
    let state = &*cx.state;
    let run = state.run(handle);
    let Run { id, job, logical_date: date, .. } = *run;
    let RunState::Ended { at: ended, .. } = run.state else { return Ok(()) };

    // A parent needs its own child, and downstream jobs need a run that triggers them.
    if !covers_date(state, run) || matches!(run.cause, RunCause::Parent { .. }) {
        return Ok(());
    }
    let is_substitute =
        |other: &&Run| covers_date(state, other) && (run.no_downstream || !other.no_downstream);

    if let Some(&Outcome { kind: OutcomeKind::Run(other), succeeded: true, .. }) = state.outcome(job, date)
        && let Some(other) = state.run_with_id(other).map(|other| state.run(other)).filter(is_substitute)
        && matches!(other.state, RunState::Ended { at, .. } if at > ended)
        && is_current(state, job, date)
    {
        return Err(Rejection::InUse(format!(
            "cannot retry run {id}: run {} has succeeded for the same date since; to repeat that work, add `--from TASK`",
            other.id
        )));
    }

    // A span keeps no ID. Had this run ended later, the date would not have succeeded.
    let is_folded_success = |outcome: &Outcome| {
        outcome.kind == OutcomeKind::Run(Outcome::EARLIER_RUN)
            && (run.no_downstream || !outcome.no_downstream)
    };
    let has_failed = state.run_result(id).is_some_and(|reason| !reason.is_success());
    if has_failed && state.outcome(job, date).is_some_and(is_folded_success) && is_current(state, job, date) {
        return Err(Rejection::InUse(format!(
            "cannot retry run {id}: another run has succeeded for the same date since; to repeat that work, add `--from TASK`"
        )));
    }

    let mut reads = 0;
    let rival = (state.index.running_runs_on(job, date).chain(state.index.waiting_runs_of(job, date..=date)))
        .inspect(|_| reads += 1)
        .map(|other| state.run(other))
        .find(is_substitute)
        .map(|other| other.id);
    cx.spend_on_reads(reads);

    let Some(rival) = rival else { return Ok(()) };
    Err(Rejection::InUse(format!(
        "cannot retry run {id}: run {rival} is waiting or running for the same date; see `berth why {rival}`, or cancel it first"
    )))
}

/// Like [`retry_run`], whatever other runs there are for the same date.
pub(crate) fn retry_despite_other_runs(cx: &mut Change<'_>, retry: &RetryRun) -> Result<Reply, Rejection> {
    let handle = retryable_run(cx, retry.run)?;
    if retry.repair.is_some() && cx.state.run(handle).state == RunState::Active {
        return Err(Rejection::RunNotFinished(retry.run));
    }

    let mut plan = Plan::new(cx.state, cx.state.run(handle), retry)?;
    if cx.state.spec(plan.spec).data != cx.state.spec(cx.state.run(handle).spec).data {
        return Err(Rejection::SpecDiffers {
            version: plan.version,
            what: "its data declaration has changed".into(),
        });
    }

    let run = cx.state.run(handle);
    if retry.current && run.state == RunState::Active && cx.state.tables.run_images().get(&handle).is_some() {
        return Err(plan::reject(run, "it cannot resolve its images again before it has finished"));
    }

    if let Some(scope) = retry.repair {
        hooks::repair_after(cx, handle, scope)?;
    }
    if retry.current {
        tables::run_images::update(cx.state, &handle, expire_pins);

        let mut reads = 0;
        let current = cx.state.spec(plan.spec);
        let newly_kept = kept::newly_kept(cx.state, cx.state.run(handle), current, &plan.actions, &mut reads);
        plan.kept.extend(newly_kept);
        cx.spend_on_reads(reads);
    }

    restart_run(cx, handle, &plan, Initiator::User);
    Ok(Reply::Done)
}

/// Retries all tasks of a run because its upstream run was retried. If that is not possible, or would ask again for an
/// approval that was rejected, the run stays marked as outdated.
pub(crate) fn retry_downstream(cx: &mut Change<'_>, handle: RunHandle) {
    spend_on_steps(cx, handle);
    let Some(run) = cx.state.tables.runs().get(handle).map(|run| run.id) else { return };
    let Ok(handle) = retryable_run(cx, run) else { return };
    let record = cx.state.run(handle);
    if record.state == RunState::Active || has_rejection(cx.state, record) {
        return;
    }

    let first = cx.state.spec(record.spec).tasks.iter().filter(|task| task.after.is_empty());
    let from = first.map(|task| task.name.clone()).collect();
    let retry = RetryRun { run, from, current: false, downstream: true, repair: None };
    if let Ok(plan) = Plan::new(cx.state, record, &retry) {
        // Besides its steps, this changes the run and the outcome of its date.
        cx.spend_saturating(2);
        restart_run(cx, handle, &plan, Initiator::Upstream);
    }
}

/// Looks up a run and checks that it can be retried.
fn retryable_run(cx: &Change<'_>, id: RunId) -> Result<RunHandle, Rejection> {
    let Some(handle) = cx.state.run_with_id(id) else {
        let summary = cx.state.tables.summaries().get(&id);
        return Err(summary.map_or(Rejection::UnknownRun(id), |_| Rejection::DetailsExpired(id)));
    };

    let run = cx.state.run(handle);
    let has_ended = matches!(run.state, RunState::Ended { .. });
    if !has_ended && !is_steady(cx, run) {
        return Err(Rejection::RunNotFinished(run.id));
    }

    let job = cx.state.job(run.job);
    if job.deleted {
        let tenant = cx.state.tenant(job.tenant).name.clone();
        return Err(Rejection::UnknownJob { tenant, job: job.name.clone() });
    }
    if run.retries.as_ref().is_some_and(|retries| retries.count >= RETRIES_MAX) {
        return Err(Rejection::Full { what: "retries per run".into(), limit: RETRIES_MAX.into() });
    }

    if !has_ended {
        return Ok(handle);
    }
    if let Some(blocker) = run.target.as_deref().and_then(|target| hooks::blocker_of_target(cx, *target)) {
        return Err(Rejection::InUse(format!("cannot retry the run yet: {}", blocker.describe(cx.state))));
    }
    check_run_capacity(cx, run.job)?;
    Ok(handle)
}

/// Returns true if a run is in progress, and is neither stopping some of its steps nor still beginning a retry.
fn is_steady(cx: &Change<'_>, run: &Run) -> bool {
    let is_steady = |step: &Step| {
        step.to_retry() == 0
            && !cx.state.cancels_remote_jobs(step)
            && (cx.state.task_spec(step).service.is_none() || step.size == 0 || step.first_failure.is_none())
    };
    run.state == RunState::Active
        && !is_timed_out(cx.state, run, cx.now)
        && run.retries.as_ref().is_none_or(|retries| retries.setup.is_empty())
        && run.step_handles().all(|step| is_steady(cx.state.step(step)))
}

/// Carries out a plan: records the retry, discards the planned results, and lets the run continue.
fn restart_run(cx: &mut Change<'_>, handle: RunHandle, plan: &Plan, initiator: Initiator) {
    let run = cx.state.run(handle);
    let is_live = run.state == RunState::Active;
    let steps: Vec<(StepHandle, &StepAction, u16)> = (0..)
        .zip(&plan.actions)
        .filter(|(_, action)| **action != StepAction::Keep)
        .map(|(position, action)| (run.step(position), action, plan.waits_for(cx.state, run, position)))
        .collect();
    let reopened = steps.iter().filter(|(step, ..)| cx.state.step(*step).is_ended()).count();

    hooks::revoke_unused_successes(cx, handle, |position| {
        plan.actions[usize::from(position)] != StepAction::Keep
    });

    record_retry(cx, handle, plan, reopened, initiator);

    // Downstream runs that have not started yet wait until the run succeeds again.
    if is_outcome(cx, handle) {
        record_run(cx, handle, false);
    }

    let run = cx.state.run(handle).clone();
    cx.emit(StateEvent::RunRetried { run: handle, id: run.id });
    cx.spend_saturating(steps.len());
    for &(step, action, waits_for) in &steps {
        match action {
            StepAction::Keep => {}
            StepAction::Reopen => reopen_step(cx, step),
            StepAction::Items(indexes) => repeat_items(cx, step, indexes),
            StepAction::Reset => reset_step(cx, step, waits_for),
        }
    }
    hooks::track_backfill_run(cx, handle);

    if is_live {
        resume_live_run(cx, &run, plan);
    } else if steps.is_empty() {
        // A run whose result was only marked has nothing to execute, so it needs no admission.
        start_run(cx, handle);
    } else {
        admit(cx, handle);
    }
}

/// Updates the run's own record and its charges. `reopened` is the number of finished steps that the plan repeats.
fn record_retry(cx: &mut Change<'_>, handle: RunHandle, plan: &Plan, reopened: usize, initiator: Initiator) {
    withdraw_success(cx, handle);
    cx.state.index.refund_run(&cx.state.tables, handle);
    retain_spec(cx.state, plan.spec);
    release_spec(cx.state, cx.state.run(handle).spec);

    let at = cx.now;
    let by = cx.actor.clone();
    tables::runs::update(cx.state, handle, |run| {
        let is_live = run.state == RunState::Active;
        if !is_live {
            run.state.transition_to(RunState::Waiting(RunWait::Queued));
            run.started = None;
            run.interval = None;
            run.retry_pending = false;
        }

        run.spec = plan.spec;
        run.version = plan.version;
        run.steps_open += u16::try_from(reopened).expect("a run has at most 5,000 steps");
        if plan.directory == DirAction::Replace {
            run.files = None;
        }

        let before = run.retries.as_deref();
        run.retries = Some(Arc::new(RunRetries {
            count: before.map_or(0, |before| before.count).saturating_add(1),
            at,
            by,
            new_dirs: before.map_or(0, |before| before.new_dirs)
                + u32::from(plan.directory == DirAction::Replace),
            needs_dir: plan.directory == DirAction::Preserve
                || (is_live && before.is_some_and(|before| before.needs_dir)),
            downstream: plan.downstream || (is_live && before.is_some_and(|before| before.downstream)),
            automatic: initiator == Initiator::Upstream,
            setup: plan.setup.clone(),
            setup_failed: false,
            kept: plan.kept.iter().copied().collect(),
        }));
        run.outdated &= !plan.from_start;
    });
    cx.state.index.charge_run(&cx.state.tables, handle);
    fix_variables(cx, handle);
}

/// Continues the retried steps of a run that is still in progress, and therefore needs no admission.
fn resume_live_run(cx: &mut Change<'_>, run: &Run, plan: &Plan) {
    for position in (0..run.steps).rev() {
        let step = run.step(position);
        match &plan.actions[usize::from(position)] {
            // The timer of a queued gang includes the number of retries, so the gang needs a new one.
            StepAction::Keep if cx.state.step(step).ready() > 0 => arm_gang_timeout(cx, step),
            StepAction::Keep => {}
            StepAction::Reopen | StepAction::Items(_) => resume_step(cx, step),
            StepAction::Reset => cx.to_open.push(step),
        }
    }
}

/// Lets the finished tasks with these indexes wait again, and reopens their step if it has finished.
fn repeat_items(cx: &mut Change<'_>, handle: StepHandle, indexes: &BTreeSet<u32>) {
    tables::steps::update(cx.state, handle, |step| {
        step.state = StepState::Open;
        step.tolerated = false;
        step.missing_on = None;
        step.missing_everywhere = false;
    });

    for index in indexes {
        let task = cx.state.step(handle).task(*index);
        discard_result(cx, handle, *index);
        requeue_task(cx, task);
    }

    cx.state.index.requeue(&cx.state.tables, handle);
    cx.spend_saturating(indexes.len());
}

/// Removes the result of a finished task from its step's counters, and deletes its outputs.
fn discard_result(cx: &mut Change<'_>, step: StepHandle, index: u32) {
    restore_task(cx, step, index);

    let run = cx.state.step(step).run;
    let handle = cx.state.step(step).task(index);
    let task = cx.state.task(handle).clone();
    if let TaskState::Ended(reason) = task.state {
        tables::steps::update(cx.state, task.step, |step| {
            step.remove_result(&reason);
            step.remove_item_mark(index);
        });
    }
    remove_outputs(cx, run, handle);
}

/// Reopens a step in which some tasks run again.
fn reopen_step(cx: &mut Change<'_>, handle: StepHandle) {
    let is_per_item = cx.state.task_spec(cx.state.step(handle)).is_per_item();
    tables::steps::update(cx.state, handle, |step| {
        // `failed` includes the indexes from `opened` on, which never got a record. Resetting the counter
        // makes those wait again. Only the failed tasks with a record have to be requeued one by one.
        let with_record = step.failed - (step.size - step.opened);
        step.state = StepState::Open;
        step.times = StepTimes::default();
        step.failed = 0;
        step.tolerated = false;
        step.blocked = if is_per_item { step.size - step.opened } else { 0 };
        step.first_failure = None;
        step.missing_on = None;
        step.missing_everywhere = false;
        step.set_to_retry(with_record, 0);
    });
}

/// Makes the failed tasks of a reopened step available for placement, once its run has been admitted.
pub(super) fn resume_step(cx: &mut Change<'_>, handle: StepHandle) {
    tables::steps::update(cx.state, handle, |step| step.times = StepTimes::ready_at(cx.now));
    pin_check(cx, handle);
    watch_nodes(cx, handle);
    arm_gang_timeout(cx, handle);
    cx.state.index.requeue(&cx.state.tables, handle);
    cx.emit(StateEvent::StepOpened(handle));
    continue_retry(cx, handle);
}

/// Discards all results of a step, so that it waits for its upstream steps again.
fn reset_step(cx: &mut Change<'_>, handle: StepHandle, waits_for: u16) {
    set_awaits_condition(cx, handle, false);
    tables::steps::update(cx.state, handle, |step| *step = step.reset(waits_for));
    continue_retry(cx, handle);
}

/// Deletes the outputs of a step's previous tasks and moves its failed tasks to the ready state. A timer
/// resumes any work beyond the Raft log entry's budget.
pub(crate) fn continue_retry(cx: &mut Change<'_>, handle: StepHandle) {
    let Some(run) = cx.state.tables.steps().get(handle).map(|step| step.run) else { return };
    let done = remove_earlier_outputs(cx, run, handle)
        && (!cx.state.may_run(cx.state.step(handle)) || ready_failed_tasks(cx, handle));
    if done {
        release_all_items(cx, handle);
    } else {
        cx.arm(cx.now, Timer::RetryStep(handle));
    }
}

/// Deletes the outputs of a step's tasks from before the retry. Returns false if the Raft log entry's
/// budget ran out first.
fn remove_earlier_outputs(cx: &mut Change<'_>, run: RunHandle, handle: StepHandle) -> bool {
    let mut has_removed = false;
    while let Some(task) = earlier_output(cx, handle)
        && cx.try_spend()
    {
        remove_outputs(cx, run, task);
        has_removed = true;
    }

    // The run may have been cancelled and have finished in the meantime.
    if has_removed {
        recount_details(cx, run);
    }
    earlier_output(cx, handle).is_none()
}

/// Replaces the outputs of a task whose success is not that of an attempt. Its run may have finished.
pub(super) fn assume_outputs(cx: &mut Change<'_>, task: TaskHandle, outputs: Outputs) {
    if cx.state.is_at_level_1() {
        return;
    }

    let run = cx.state.step(cx.state.task(task).step).run;
    remove_outputs(cx, run, task);

    let record = cx.state.run(run);
    if RunEnd::of(record).is_none() {
        cx.state.index.charge(cx.state.job(record.job).tenant, outputs.memory());
    }
    tables::runs::update(cx.state, run, |run| {
        run.output_bytes = run.output_bytes.saturating_add(outputs.bytes());
        run.output_memory += outputs.memory();
    });
    tables::outputs::insert(cx.state, task, Arc::new(outputs));
}

fn remove_outputs(cx: &mut Change<'_>, run: RunHandle, task: TaskHandle) {
    let Some(outputs) = tables::outputs::remove(cx.state, &task) else { return };
    let record = cx.state.run(run);
    let tenant = cx.state.job(record.job).tenant;
    let has_ended = RunEnd::of(record).is_some();

    tables::runs::update(cx.state, run, |run| {
        run.output_bytes = run.output_bytes.saturating_sub(outputs.bytes());
        run.output_memory = run.output_memory.saturating_sub(outputs.memory());
    });
    if !has_ended {
        cx.state.index.refund(tenant, outputs.memory());
    }
}

/// Returns a task from before the retry that still has outputs.
fn earlier_output(cx: &Change<'_>, handle: StepHandle) -> Option<TaskHandle> {
    let outputs = cx.state.tables.outputs();
    // Outputs from older retries have already been deleted.
    let mut newest_first = cx.state.step(handle).previous_tasks().iter().rev();
    newest_first.find_map(|earlier| outputs.range(earlier.handles()).next().map(|(task, _)| *task))
}

/// Moves the tasks that failed before the retry to the ready state. Returns false if the Raft log entry's
/// budget ran out first.
///
/// Tasks are scanned in index order, so the failed tasks ahead of the cursor are all from before the
/// retry, even if others have failed again since.
pub(super) fn ready_failed_tasks(cx: &mut Change<'_>, handle: StepHandle) -> bool {
    let step = cx.state.step(handle).clone();
    let Some(retries) = step.retries.filter(|retries| retries.remaining > 0) else { return true };

    let mut left = retries.remaining;
    let mut index = retries.from;
    while left > 0 {
        let task = TaskHandle(step.first_task.0 + u64::from(index));
        // Failed tasks always have a full record, because only successful tasks are compacted.
        let failure = match cx.state.tables.tasks().get(task).map(|task| &task.state) {
            Some(TaskState::Ended(reason)) if reason.is_failure() => Some(reason.clone()),
            _ => None,
        };
        if (failure.is_some() || index.is_multiple_of(SCANS_PER_TRANSITION)) && !cx.try_spend() {
            break;
        }

        if let Some(reason) = failure {
            tables::steps::update(cx.state, handle, |step| {
                step.remove_retried_failure(&reason);
                step.remove_item_mark(index);
            });
            requeue_task(cx, task);
            repeat_item_downstream(cx, handle, index);
            left -= 1;
        }
        index += 1;
    }

    tables::steps::update(cx.state, handle, |step| step.set_to_retry(left, index));
    cx.state.index.requeue(&cx.state.tables, handle);
    left == 0
}

/// Requeues an item in the arrays that follow `origin` item by item, because it is being retried in `origin`.
///
/// Only successes and skips are discarded here. Where the item has failed downstream too, that step's own
/// `ready_failed_tasks` requeues it. This ignores the budget: if it were split over log entries, a
/// cancellation in between could leave results that were derived from the discarded failure.
fn repeat_item_downstream(cx: &mut Change<'_>, origin: StepHandle, index: u32) {
    let mut pending = item_dependents_of(cx, origin);
    while let Some(handle) = pending.pop() {
        let step = cx.state.step(handle);
        if step.state != StepState::Open || index >= step.opened {
            continue;
        }
        let task = step.task(index);
        if item_end_reason(cx.state, step, index).is_none_or(EndReason::is_failure) {
            continue;
        }

        discard_result(cx, handle, index);
        requeue_task(cx, task);
        cx.spend_saturating(1);
        pending.extend(item_dependents_of(cx, handle));
    }
}

/// Returns a step in which a retry may still discard results that the items of `step` depend on.
/// Adds the number of records visited to `reads`.
pub(super) fn requeuing_step(cx: &Change<'_>, step: &Step, reads: &mut usize) -> Option<StepHandle> {
    let run = cx.state.run(step.run);
    let was_retried = run.retries.is_some();
    if !was_retried {
        return None;
    }

    let last = limiting_exit(cx.state, step).unwrap_or(step).position;
    let mut steps = (0..=last).map(|at| run.step(at)).inspect(|_| *reads += 1);
    steps.find(|step| cx.state.step(*step).to_retry() > 0)
}

/// Lets a finished task wait again and resets its retry count. Attempt numbers keep increasing.
fn requeue_task(cx: &mut Change<'_>, handle: TaskHandle) {
    let step = cx.state.task(handle).step;
    let is_per_item = cx.state.task_spec(cx.state.step(step)).is_per_item();
    let next = if is_per_item { TaskState::Blocked(BlockedOn::Upstream) } else { TaskState::Ready };
    tables::tasks::update(cx.state, handle, |task| {
        task.state.transition_to(next);
        task.uncounted = task.attempts;
        task.reset_uncounted_failures();
    });

    if is_per_item {
        tables::steps::update(cx.state, step, |step| step.blocked += 1);
    } else {
        cx.emit(StateEvent::TaskReady(handle));
    }
}
