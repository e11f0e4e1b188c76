//! Acts on admission decisions: starts, skips or parks waiting runs, and wakes them when the state changes.
//!
//! Every run begins in the waiting state, and admission decides whether it may start. A run that may not is
//! "parked" until something changes. Work items are queued pieces of work in the replicated state, which let
//! a change wake many runs over several Raft log entries. Runs that lack only capacity wait in their job's
//! queue, in the order of their logical dates (the scheduled times that they stand for).
//!
//! A parked run records the kind of change that it waits for ([`RunWait`]). Each such change enqueues work items,
//! which evaluate [`crate::State::admission`] again:
//!
//! ```text
//!   Queued     a run of the job finished          Dispatch: the head of the queue
//!              permits were released              OfferPermits: the heads of the queues that need them
//!   Runs       a run or scheduled time finished   Admit: the runs that depend on its logical date
//!              a time became a gap                Admit, when its timer fires
//!   Inputs     a time window changed              Check: the runs of that window
//!   Paused     the job or batch was resumed       Admit: all waiting runs of the job
//!   Until      its timer fired
//!   Interval   the leader proposed `SetIntervals`
//!   any        a timetable was edited             Retime, and then Admit: all waiting runs of the job
//! ```

use std::ops::RangeInclusive;
use std::sync::Arc;

use crate::runs::values::{fix_previous, fix_variables};
use berth_types::command::event::StateEvent;
use berth_types::id::{JobHandle, RunHandle, StepHandle};
use berth_types::job_spec;
use berth_types::job_spec::{JobSpec, Overlap};
use berth_types::model::transition::Phased;
use berth_types::model::{
    CancelCause, Interval, Job, ParamsKey, PostponedWork, Run, RunState, RunWait, StepState, Timer, WorkItem,
};
use berth_types::reason::{EndReason, SkipReason};
use berth_types::time::{Millis, Timestamp};

use super::past::depends_on_past;
use super::{Admission, Hold, admission_cost, busy_cost, next_gap, running_outside_batches};
use crate::runs::control::awaited::wake_waiters;
use crate::runs::ledger::outdate_ledger;
use crate::runs::outcomes::record::record_run;
use crate::runs::outcomes::{Timezone, is_ad_hoc};
use crate::runs::retry::resume_step;
use crate::runs::run::step::fail_waiting_step;
use crate::runs::run::stop::{cancel_runs, existing_runs};
use crate::runs::run::timeout::{arm_queue_timeout, arm_run_timeout, disarm_timeouts};
use crate::runs::run::{cancel_run, create_steps, recharge_run, spend_on_steps, timezone_for};
use crate::runs::specs::{intern_spec, release_spec, retain_spec};
use crate::runs::tables;
use crate::store::{Change, Memory};
use crate::{hooks, store};

pub const ALL_DATES: RangeInclusive<Timestamp> = Timestamp(0)..=Timestamp::MAX;
/// How far ahead a run's check for a gap may be. Nothing disarms that timer, so it must not outlast its run for long.
const RECHECK_MAX: Millis = Millis::from_secs(3600);
/// Those checks are due at multiples of this, which bounds a run's timers however often an edit moves its gap.
const RECHECK_STEP: Millis = Millis::from_secs(60);

/// A waiting run's place in its job's queue.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Turn {
    /// No queued run is ahead of it.
    Next,
    /// It has to go through the queue, unless its start is forced.
    Later,
}

/// Starts, skips or parks a waiting run.
pub(crate) fn admit(cx: &mut Change<'_>, handle: RunHandle) {
    let job = cx.state.run(handle).job;

    // Queued runs start in order, so this run must not overtake them.
    let turn = if cx.state.index.has_queued_runs(job) { Turn::Later } else { Turn::Next };
    act_on_admission(cx, handle, turn);
    dispatch_later(cx, job);
}

/// Like `admit`, for a run that was woken and may no longer be waiting. It starts through its job's
/// queue, so that runs that are woken together start in order.
pub(crate) fn readmit(cx: &mut Change<'_>, handle: RunHandle) {
    let Some(run) = cx.state.tables.runs().get(handle) else { return };
    let RunState::Waiting(_) = &run.state else { return };
    let job = run.job;

    act_on_admission(cx, handle, Turn::Later);
    dispatch_later(cx, job);
}

/// Considers the head of a job's queue. Runs of backfills and repairs go only when no other run can. Returns
/// true if a run left the queue.
pub(crate) fn dispatch_queue(cx: &mut Change<'_>, job: JobHandle) -> bool {
    for is_batch in [false, true] {
        let Some(head) = cx.state.index.queued_runs_of(job, is_batch).next() else { continue };
        act_on_admission(cx, head, Turn::Next);
        if cx.state.run(head).state != RunState::Waiting(RunWait::Queued) {
            fill_free_slots(cx, job);
            return true;
        }
    }
    false
}

/// Evaluates a waiting run's admission and applies the result.
fn act_on_admission(cx: &mut Change<'_>, handle: RunHandle, turn: Turn) {
    switch_to_latest_version(cx, handle);
    adopt_latest_semaphores(cx, handle);

    let run = cx.state.run(handle);
    let job = run.job;
    let was_queued = cx.state.index.is_queued(handle, run);
    // A run that `job stop` is about to cancel must not start first.
    let is_stopping = cx.state.job(job).stopping.as_ref().is_some_and(|stopping| handle < stopping.until);
    let may_start = (turn == Turn::Next || run.is_forced_start()) && !is_stopping;

    let admission = cx.state.admission(run);
    cx.spend_on_reads(admission_cost(cx.state, run));
    match admission {
        Admission::Skip(reason) => skip_run(cx, handle, reason),
        Admission::Wait(hold) => {
            park(cx, handle, hold.wait());
            arm_recheck(cx, handle, hold);
            if was_queued && hold.wait() != RunWait::Queued {
                fill_free_slots(cx, job);
            }
        }
        Admission::Start if !may_start => park(cx, handle, RunWait::Queued),
        Admission::Start => match hooks::superseding_repair(cx, cx.state.run(handle)) {
            Some(id) => cancel_run(cx, handle, &format!("repair {id}, which uses the latest job version")),
            None => start_run(cx, handle),
        },
    }
}

/// Has a parked run checked again later, if its hold can end without a change that wakes it.
fn arm_recheck(cx: &mut Change<'_>, handle: RunHandle, hold: Hold) {
    let run = cx.state.run(handle);
    if let Hold::Services(_) = hold {
        // Too many kinds of change can make room for the run's services, so poll every few seconds.
        cx.postpone(PostponedWork::Dispatch(run.job));
    } else if let Hold::Upstream(_) = hold
        && let Some(gap) = next_gap(cx.state, run)
    {
        let horizon = Timestamp((cx.now.0 / RECHECK_MAX.0 + 1) * RECHECK_MAX.0);
        let due = Timestamp(gap.min(horizon).0.next_multiple_of(RECHECK_STEP.0));
        cx.arm(due, Timer::Postponed(PostponedWork::Admit(handle)));
    }
}

/// Lets queued runs, events and changed inputs use the slots that may have become free in a job.
pub(crate) fn fill_free_slots(cx: &mut Change<'_>, job: JobHandle) {
    dispatch_later(cx, job);
    hooks::slots_freed(cx, job);
}

pub(in crate::runs) fn dispatch_later(cx: &mut Change<'_>, job: JobHandle) {
    if cx.state.index.has_queued_runs(job) {
        cx.enqueue_work(WorkItem::Dispatch(job));
    }
}

/// Wakes the runs of the same job that may have waited for a finished run: those for its logical date, and
/// those of its batch.
pub(in crate::runs) fn wake_siblings(cx: &mut Change<'_>, finished: RunHandle) {
    let Run { job, logical_date, cause, .. } = *cx.state.run(finished);
    let dates = if cause.batch().is_some() { ALL_DATES } else { logical_date..=logical_date };
    wake_runs(cx, job, dates, |run| {
        let waits_in_same_batch =
            run.state == RunState::Waiting(RunWait::Runs) && run.cause.batch() == cause.batch();
        run.logical_date == logical_date || waits_in_same_batch
    });
}

/// Wakes the next runs after a logical date, if the job has `depends_on_past`. Later ones wait for those.
pub(in crate::runs) fn wake_successors(cx: &mut Change<'_>, job: JobHandle, date: Timestamp) {
    if !depends_on_past(cx.state, job) {
        return;
    }

    let mut reads = 0;
    let later = cx.state.index.waiting_runs_of(job, date + Millis(1)..=Timestamp::MAX);
    let next = later
        .map(|run| cx.state.run(run))
        .inspect(|_| reads += 1)
        .find(|run| !is_ad_hoc(cx.state, run))
        .map(|run| run.logical_date);
    cx.spend_on_reads(reads);
    let Some(next) = next else { return };

    // Runs that inherit different parameters from upstream runs form separate sequences. The next run of this
    // sequence need not be the job's next run, so wake all later ones.
    let spec = cx.state.spec(cx.state.job(job).spec);
    let may_inherit_params = spec.after.is_some() && !spec.params.is_empty();
    let last = if may_inherit_params { Timestamp::MAX } else { next };
    wake_runs(cx, job, next..=last, |run| run.state == RunState::Waiting(RunWait::Runs));
}

/// Enqueues some of a job's waiting runs for readmission.
pub(crate) fn wake_runs(
    cx: &mut Change<'_>,
    job: JobHandle,
    dates: RangeInclusive<Timestamp>,
    is_affected: impl Fn(&Run) -> bool,
) {
    wake_runs_from(cx, job, dates, RunHandle(0), is_affected);
}

/// Like `wake_runs`, but skips the runs of the first date that come before `from`. If the budget runs
/// out, a work item wakes all remaining runs in `dates`, which is harmless for those that are not affected.
pub(crate) fn wake_runs_from(
    cx: &mut Change<'_>,
    job: JobHandle,
    dates: RangeInclusive<Timestamp>,
    from: RunHandle,
    is_affected: impl Fn(&Run) -> bool,
) {
    let (first, until) = dates.into_inner();
    let mut next = cx.state.index.next_waiting_run(job, first, from);
    while let Some((date, run)) = next
        && date <= until
    {
        if !cx.has_budget() {
            return cx.enqueue_work(WorkItem::WakeRuns { job, date, from: run, until });
        }

        cx.spend_on_reads(1);
        if is_affected(cx.state.run(run)) {
            cx.enqueue_work(WorkItem::Admit(run));
        }
        next = cx.state.index.next_waiting_run(job, date, RunHandle(run.0 + 1));
    }
}

/// Reconsiders everything that waits for a job, after the job was changed or resumed.
pub(in crate::runs) fn wake_job(cx: &mut Change<'_>, job: JobHandle) {
    wake_runs(cx, job, ALL_DATES, |_| true);
    hooks::wake_downstream(cx, job, ALL_DATES);
    fill_free_slots(cx, job);
}

/// Makes everything that was derived from a job's timetable outdated, after an edit at the time `at`. That includes the
/// timetables of its downstream jobs.
pub(crate) fn retime(cx: &mut Change<'_>, job: JobHandle, at: Timestamp) {
    // The job may be reachable by several paths.
    if cx.state.tables.jobs().get(job).is_none_or(|job| job.deleted || job.retimed >= at) {
        return;
    }

    tables::jobs::update_unindexed(cx.state, job, |job| job.retimed = at);
    outdate_ledger(cx, job);
    wake_runs(cx, job, ALL_DATES, |_| true);
    wake_waiters(cx, job, ALL_DATES);
    for downstream in Vec::from_iter(cx.state.downstream_of(job)) {
        cx.enqueue_work(WorkItem::Retime { job: downstream, at });
    }
}

/// Applies a job's overlap policy to a scheduled run that is due, and returns the reason if it must be
/// skipped. Cancels earlier runs if the policy requires it. `run` is the handle that the run has or will get.
pub(crate) fn apply_overlap_policy(
    cx: &mut Change<'_>,
    job: JobHandle,
    run: RunHandle,
) -> Result<(), SkipReason> {
    let spec = cx.state.spec(cx.state.job(job).spec);
    let Some(schedule) = &spec.schedule else { return Ok(()) };
    let Some(limit) = spec.run_limit() else { return Ok(()) };

    // `allowed` is the number of running or queued runs that the job may have, including the new one.
    let overlap = schedule.overlap;
    let allowed = match overlap {
        Overlap::AllowAll | Overlap::BufferAll => return Ok(()),
        Overlap::Skip | Overlap::CancelOther => limit.runs as usize,
        Overlap::BufferOne => limit.runs as usize + 1,
    };

    cx.spend_on_reads(busy_cost(cx.state, job));
    let earlier = || running_outside_batches(cx.state, job).chain(cx.state.index.queued_runs_of(job, false));
    let has_free_slot = earlier().nth(allowed - 1).is_none();
    if has_free_slot {
        return Ok(());
    }
    if overlap != Overlap::CancelOther {
        return Err(SkipReason::Overlap);
    }

    cancel_runs(cx, job, existing_runs(cx), CancelCause::NewerRun(run), None);
    Ok(())
}

/// Ends the jitter delay of a scheduled run. The overlap policy applies only now.
pub(crate) fn end_jitter(cx: &mut Change<'_>, handle: RunHandle) {
    let Some(run) = cx.state.tables.runs().get(handle) else { return };
    let RunState::Waiting(RunWait::Until(_)) = &run.state else { return };

    let job = run.job;
    match apply_overlap_policy(cx, job, handle) {
        Ok(()) => {
            park(cx, handle, RunWait::Queued);
            cx.enqueue_work(WorkItem::Admit(handle));
        }
        Err(reason) => skip_run(cx, handle, reason),
    }
}

/// Stores the interval that the leader has computed for a run, unless the run has changed since.
pub(crate) fn set_run_interval(cx: &mut Change<'_>, run: RunHandle, version: u64, interval: Interval) {
    let Some(record) = cx.state.tables.runs().get(run) else { return };
    if record.state != RunState::Waiting(RunWait::Interval) || record.version != version {
        return;
    }

    set_interval(cx, run, Some(interval));
    park(cx, run, RunWait::Runs);
    cx.enqueue_work(WorkItem::Admit(run));
}

fn set_interval(cx: &mut Change<'_>, handle: RunHandle, interval: Option<Interval>) {
    let memory = |interval: Option<&Interval>| interval.map_or(0, Interval::memory);
    let run = cx.state.run(handle);
    let tenant = cx.state.job(run.job).tenant;
    let before = memory(run.interval.as_deref());

    cx.state.index.refund(tenant, before);
    cx.state.index.charge(tenant, memory(interval.as_ref()));
    tables::runs::update(cx.state, handle, |run| run.interval = interval.map(Arc::new));
}

/// Records what a waiting run waits for.
fn park(cx: &mut Change<'_>, handle: RunHandle, wait: RunWait) {
    if cx.state.run(handle).state != RunState::Waiting(wait) {
        set_run_state(cx, handle, RunState::Waiting(wait));
    } else {
        // A run that was just created or retried is not in its job's queues yet.
        cx.state.index.track_run(&cx.state.tables, handle);
    }

    if let RunWait::Until(at) = wait {
        cx.arm(at, Timer::Start(handle));
    }
}

/// Changes a run's state, and updates the indexes and the timer that depend on it.
pub(in crate::runs) fn set_run_state(cx: &mut Change<'_>, handle: RunHandle, state: RunState) {
    let before = tables::runs::update(cx.state, handle, |run| run.state.transition_to(state));
    cx.state.index.track_run(&cx.state.tables, handle);

    if let RunState::Waiting(RunWait::Until(at)) = before {
        cx.disarm(at, Timer::Start(handle));
    }
}

/// Ends a run that has not started, without running any of its steps.
pub(in crate::runs) fn skip_run(cx: &mut Change<'_>, handle: RunHandle, reason: SkipReason) {
    let steps = cx.state.run(handle).step_handles();
    // Go in reverse, so that no step is marked as an upstream failure.
    for step in steps.rev() {
        cx.try_spend();
        fail_waiting_step(cx, step, EndReason::Skipped(reason));
    }
}

/// Starts a waiting run. Only admission may call this, unless the run has no work left or is known to have
/// started before a restore.
pub(crate) fn start_run(cx: &mut Change<'_>, handle: RunHandle) {
    set_run_state(cx, handle, RunState::Active);

    // Only admission needs the lists of upstream times. Their ends tell later which results the run has read.
    if let Some(interval) = cx.state.run(handle).interval.as_deref() {
        let ends = |times: &Vec<Timestamp>| times.first().into_iter().chain(times.last()).copied().collect();
        let times =
            if cx.state.is_at_level_1() { Vec::new() } else { interval.times.iter().map(ends).collect() };
        let interval = Interval { from: interval.from, times, ..Interval::default() };
        set_interval(cx, handle, Some(interval));
    }

    spend_on_steps(cx, handle);
    arm_run_timeout(cx, handle);
    hooks::begin_window(cx, handle);
    fix_previous(cx, handle);

    // A starting run becomes the recorded result of its logical date, as not yet successful. The exception is
    // a run that restarts only because a user has overridden a task's result. It has no steps to execute, and
    // must not displace another run's success.
    if cx.state.run(handle).steps_open > 0 {
        record_run(cx, handle, false);
    }

    // The tasks that a retry keeps may be all that a downstream run needs.
    if let Run { job, logical_date, retries: Some(_), .. } = *cx.state.run(handle) {
        hooks::wake_downstream(cx, job, logical_date..=logical_date);
    }

    start_steps(cx, handle);
}

/// Queues the steps that wait for no other step for evaluation, and resumes those that a retry has reopened.
pub(in crate::runs) fn start_steps(cx: &mut Change<'_>, handle: RunHandle) {
    // `to_open` is a stack, so push in reverse to open the first steps first.
    cx.state.run(handle).step_handles().rev().for_each(|step| start_step(cx, step));
}

fn start_step(cx: &mut Change<'_>, handle: StepHandle) {
    let step = cx.state.step(handle);
    if !cx.state.may_run(step) || step.was_ready {
        return;
    }

    match step.state {
        StepState::Waiting if step.waits_for == 0 || !cx.state.task_spec(step).flow.after_each.is_empty() => {
            cx.to_open.push(handle)
        }
        StepState::Open => resume_step(cx, handle),
        StepState::Waiting | StepState::Succeeded | StepState::Failed | StepState::Skipped => {}
    }
}

/// Gives a run of an earlier job version the semaphores of the latest version. Semaphores are shared with
/// other jobs, and would not protect them if an old run could start without acquiring them.
fn adopt_latest_semaphores(cx: &mut Change<'_>, handle: RunHandle) {
    let own = cx.state.run(handle).spec;
    let latest = cx.state.job(cx.state.run(handle).job).spec;
    if own == latest {
        return;
    }

    cx.spend_on_reads(cx.state.spec(own).tasks.len() + cx.state.spec(latest).tasks.len());
    let Some(spec) = cx.state.spec(own).with_semaphores_of(cx.state.spec(latest)) else { return };
    cx.spend_saturating(spec.tasks.len());

    cx.state.index.runs.semaphores.dequeue_run(&cx.state.tables, handle);
    recharge_run(cx, handle, |cx| {
        let spec = intern_spec(cx.state, &Arc::new(spec));
        release_spec(cx.state, own);
        tables::runs::update(cx.state, handle, |run| run.spec = spec);
    });
    cx.state.index.track_run_spec(&cx.state.tables, handle);
}

/// Moves a run that has never started to its job's latest version. The run keeps its version if the new one
/// rejects its parameters or changes their [`ParamsKey`], would materialize a different time window, or has more
/// tasks while the tenant has used up its share of memory.
fn switch_to_latest_version(cx: &mut Change<'_>, handle: RunHandle) {
    let run = cx.state.run(handle);
    let Job { spec, version, .. } = *cx.state.job(run.job);
    if run.version == version || run.pinned || run.retries.is_some() {
        return;
    }

    let run = run.clone();
    let latest = Arc::clone(cx.state.spec(spec));
    let target = hooks::target_window_for(cx, run.job, spec, Some(handle), run.logical_date);
    let changes_window =
        target.map(|target| target.window) != run.target.as_ref().map(|target| target.window);
    if changes_window || !fits_version(cx, &run, &latest) {
        return;
    }

    // An unchanged deadline keeps its timer, so that it does not notify a second time.
    let moves_deadline = cx.state.spec(run.spec).deadline != latest.deadline;
    disarm_timeouts(cx, handle);
    if moves_deadline {
        hooks::disarm_deadline(cx, handle);
    }

    cx.spend_saturating(run.steps.into());
    cx.state.index.runs.semaphores.dequeue_run(&cx.state.tables, handle);
    recharge_run(cx, handle, |cx| {
        for step in run.step_handles() {
            tables::steps::remove(cx.state, step);
        }

        let (first_step, steps) = create_steps(cx, handle, &latest);
        retain_spec(cx.state, spec);
        release_spec(cx.state, run.spec);

        let timezone = timezone_for(cx, run.job, run.logical_date, Timezone::Inherited(run.timezone));
        tables::runs::update(cx.state, handle, |run| {
            run.spec = spec;
            run.version = version;
            run.timezone = timezone;
            run.first_step = first_step;
            run.steps = steps;
            run.steps_open = steps;
            run.target = target.map(Arc::new);
        });
    });

    cx.state.index.track_run_spec(&cx.state.tables, handle);
    fix_variables(cx, handle);
    set_interval(cx, handle, None);
    arm_queue_timeout(cx, handle);
    if moves_deadline {
        hooks::arm_deadline(cx, handle);
    }
    cx.emit(StateEvent::RunUpdated(handle));
}

/// Returns true if a run's parameters mean the same in `latest`, and its tenant has memory for any additional tasks.
fn fits_version(cx: &Change<'_>, run: &Run, latest: &JobSpec) -> bool {
    let params = run.params.as_deref().cloned().unwrap_or_default();
    if job_spec::params_error(&latest.params, &params).is_some() {
        return false;
    }

    let new_key = ParamsKey::of(latest, Some(&params));
    let old_key = ParamsKey::of(cx.state.spec(run.spec), Some(&params));
    if new_key != old_key {
        return false;
    }

    let adds_tasks = latest.tasks.len() > usize::from(run.steps);
    !adds_tasks || store::has_memory(cx.state, cx.state.job(run.job).tenant)
}
