//! Invariants of jobs, runs, steps, tasks and attempts.
//!
//! The property tests and the simulation run these checks. A run has one step for each
//! entry of its job's `tasks`, a step has one task for each array index, and an attempt is one execution of a
//! task. There are three kinds of checks:
//!
//! - Consistency: cached counters agree with the records that they count.
//! - Progress: whatever waits has a cause, or a timer or queued work item that will wake it.
//! - Transitions: the states `before` and `after` a command differ only in legal ways. `unshared` skips the
//!   records that the two copy-on-write tables have in common.

mod control;
mod details;
mod flow;
mod images;
mod shares;
mod templates;

use std::collections::{BTreeMap, BTreeSet};

use berth_types::id::{RunHandle, StepHandle};
use berth_types::model::transition::Phased;
use berth_types::model::{
    AttemptState, PostponedWork, RunState, RunWait, Step, StepState, TaskState, Timer, WorkItem,
};
use berth_types::reason::{EndReason, SkipReason};

use self::control::control_tasks_can_progress;
use self::details::{compacted_tasks, detail_counters_match};
use self::flow::{awaits_items, blocked_tasks_have_causes, only_allowed_failures_are_tolerated};
use self::images::attempts_run_pinned_images;
use self::shares::{
    only_borrowers_are_preempted, only_waiting_tasks_keep_capacity, usage_grows_only_within_limits,
};
use self::templates::{instances_match_their_version, outdated_instances_are_revisited, templates_never_run};
use super::admission::{holds, queue_head};
use super::results::decide;
use crate::State;
use crate::store::{Check, ensure};

/// The number of a step's task records in each state.
#[derive(Clone, Copy, Default)]
struct TaskCounts {
    blocked: u32,
    ready: u32,
    live: u32,
    backoff: u32,
    succeeded: u32,
    skipped: u32,
    failed: u32,
    // These count some of the failed and skipped tasks again, by cause.
    not_run: u32,
    rejected: u32,
    not_approved: u32,
}

fn count_tasks(state: &State) -> BTreeMap<StepHandle, TaskCounts> {
    let mut by_step: BTreeMap<StepHandle, TaskCounts> = BTreeMap::new();
    for (handle, task) in state.tables.tasks().iter() {
        let step = state.tables.steps().get(task.step);
        // Skip tasks from before the step was retried, which the step's counters no longer include.
        if !step.is_some_and(|step| (step.task(0)..step.task(step.size)).contains(&handle)) {
            continue;
        }

        let counts = by_step.entry(task.step).or_default();
        match &task.state {
            TaskState::Ready => counts.ready += 1,
            TaskState::Blocked(_) => counts.blocked += 1,
            TaskState::Live => counts.live += 1,
            TaskState::Backoff { .. } => counts.backoff += 1,
            TaskState::Ended(EndReason::Skipped(_)) => counts.skipped += 1,
            TaskState::Ended(reason) if reason.is_success() => counts.succeeded += 1,
            TaskState::Ended(_) => counts.failed += 1,
        }

        match task.state {
            TaskState::Ended(EndReason::UpstreamFailed) => counts.not_run += 1,
            TaskState::Ended(EndReason::Rejected(_)) => counts.rejected += 1,
            TaskState::Ended(EndReason::Skipped(SkipReason::NotApproved)) => counts.not_approved += 1,
            _ => {}
        }
    }
    by_step
}

fn step_counters_match_tasks(state: &State) -> Check {
    let by_step = count_tasks(state);
    for (handle, step) in state.tables.steps().iter() {
        // Skip runs that are being compacted, because their records are deleted incrementally.
        if !has_details(state, step.run) {
            continue;
        }

        let counts = by_step.get(&handle).copied().unwrap_or_default();
        let causes = [counts.not_run, counts.rejected, counts.not_approved];
        ensure(
            "a step counts why its tasks did not run",
            [step.not_run, step.rejected, step.not_approved] == causes,
            || format!("{handle:?} {step:?} has {causes:?}"),
        )?;
        ensure(
            "a gang restarts once its tasks are ready",
            !step.restarting || step.live + step.backoff > 0,
            || format!("{handle:?} {step:?}"),
        )?;

        state_counters_match(state, handle, step, counts)?;
    }
    Ok(())
}

/// Compares the number of tasks in each state, including the tasks that have no record.
fn state_counters_match(state: &State, handle: StepHandle, step: &Step, counts: TaskCounts) -> Check {
    let TaskCounts { blocked, ready, live, backoff, skipped, failed, .. } = counts;
    let succeeded = counts.succeeded + compacted_tasks(state, step);

    // Records are created lazily, so the indexes from `opened` on have none. They count as waiting while the
    // step is unfinished, and as failed once it has ended.
    let unopened = step.size - step.opened;
    let waits = if step.is_ended() { 0 } else { ready + unopened };
    let abandoned = if step.is_ended() { unopened } else { 0 };

    let waiting_match = step.state != StepState::Open || step.ready() + step.blocked == waits + blocked;
    let is_per_item = state.task_spec(step).is_per_item();
    let ready_match = !is_per_item || step.ready() == ready;

    // `to_retry` counts failed records that a retry has taken out of `failed`, but has not requeued yet.
    let started_match = (step.live, step.backoff, step.succeeded, step.failed + step.to_retry())
        == (live, backoff, succeeded, failed + abandoned);

    // A cancelled step counts its never-placed tasks as failed right away, even while some attempts are
    // still running.
    let cancelled = step.state == StepState::Open
        && (step.live, step.backoff, step.succeeded, step.failed)
            == (live, backoff, succeeded, failed + unopened)
        && step.ready() == ready;

    ensure(
        "step counters match task states",
        step.skipped == skipped && ((started_match && waiting_match && ready_match) || cancelled),
        || {
            format!(
                "{handle:?} {step:?}: task counts are {ready} ready, {live} live, {backoff} in backoff, \
        {succeeded} succeeded, {failed} failed"
            )
        },
    )
}

fn kept_results_name_steps(state: &State) -> Check {
    for (handle, run) in state.tables.runs().iter() {
        let Some(retries) = &run.retries else { continue };
        let steps = run.step_handles().count();

        let is_ordered = retries.kept.is_sorted_by(|left, right| left < right);
        let is_in_range = retries.kept.iter().all(|kept| usize::from(kept.position) < steps);
        ensure("kept results are sorted, distinct steps of their run", is_ordered && is_in_range, || {
            format!("{handle:?} {retries:?}")
        })?;
    }
    Ok(())
}

/// Returns true if a run still has all its steps and tasks, because its compaction to a summary has not
/// begun.
fn has_details(state: &State, run: RunHandle) -> bool {
    state.tables.runs().get(run).is_some_and(|record| state.index.run_ids().get(&record.id) == Some(&run))
}

fn only_latest_attempt_is_live(state: &State) -> Check {
    for (handle, attempt) in state.tables.attempts().iter() {
        let Some(task) = state.tables.tasks().get(attempt.task) else {
            return ensure("every attempt belongs to a task", false, || format!("{handle:?}"));
        };

        let latest = task.latest == handle;
        let should_live = latest && task.state == TaskState::Live;
        ensure(
            "an attempt is live if and only if it is the latest attempt of a live task",
            attempt.is_live() == should_live,
            || format!("{handle:?} {attempt:?} of {task:?}"),
        )?;
        ensure(
            "a live attempt is on a known node",
            !attempt.is_live() || state.tables.nodes().get(attempt.node).is_some(),
            || format!("{handle:?} {attempt:?}"),
        )?;
    }
    Ok(())
}

/// Checks that only finished runs have a compaction timer, because a run that is being retried still needs
/// its steps and tasks.
fn only_finished_runs_are_compacted(state: &State) -> Check {
    for ((at, timer), ()) in state.tables.timers().iter() {
        let Timer::CompactRun(handle) = timer else { continue };
        let ended = state.tables.runs().get(*handle).and_then(|run| match run.state {
            RunState::Ended { at, .. } => Some(at),
            RunState::Waiting(_) | RunState::Active | RunState::Cancelling { .. } => None,
        });
        ensure("only finished runs are compacted", ended.is_some_and(|ended| ended <= *at), || {
            format!("{handle:?} at {at:?}, ended {ended:?}")
        })?;
    }
    Ok(())
}

fn timed_waits_have_timers(state: &State) -> Check {
    let armed = |at, timer| state.tables.timers().get(&(at, timer)).is_some();
    for (handle, task) in state.tables.tasks().iter() {
        if let TaskState::Backoff { until } = task.state {
            ensure("a task in backoff has a timer", armed(until, Timer::Retry(handle)), || {
                format!("{handle:?}")
            })?;
        }
    }

    if let Some((next, run)) = state.next_to_compact() {
        let armed = armed(next, Timer::ExpireDetails);
        ensure("the next run to compact has a timer", armed, || format!("{run:?} {next:?}"))?;
    }

    for (handle, job) in state.tables.jobs().iter() {
        if let Some(next) = job.due_at() {
            ensure("a schedule has a timer", armed(next, Timer::Fire(handle)), || format!("{handle:?}"))?;
        }
    }
    Ok(())
}

fn drafts_start_only_on_request(state: &State) -> Check {
    for (handle, job) in state.tables.jobs().iter().filter(|(_, job)| job.draft) {
        let is_inactive = job.cursor.is_none()
            && state.event_queue(handle).is_none()
            && state.tables.joins().iter().all(|(&(owner, _), _)| owner != handle);
        ensure("the triggers of a draft are inactive", is_inactive, || format!("{job:?}"))?;
    }
    Ok(())
}

fn open_step_counts_match(state: &State) -> Check {
    for (handle, run) in state.tables.runs().iter() {
        if !has_details(state, handle) {
            continue;
        }

        let open = run.step_handles().filter(|&step| !state.step(step).is_ended()).count();
        let ended = matches!(run.state, RunState::Ended { .. });
        ensure(
            "a run is finished if and only if all its steps are",
            usize::from(run.steps_open) == open && ended == (open == 0),
            || format!("{handle:?} {run:?} has {open} open steps"),
        )?;
    }
    Ok(())
}

/// Checks that no wakeup was lost: once all work items are processed, whatever a run is parked for still holds it.
fn waiting_runs_are_held(state: &State) -> Check {
    if !state.tables.work_items().is_empty() {
        return Ok(());
    }

    for (handle, run) in state.tables.runs().iter() {
        let RunState::Waiting(wait) = run.state else { continue };
        let is_polled =
            |work| state.tables.timers().iter().any(|((_, timer), ())| *timer == Timer::Postponed(work));

        // Runs with semaphores also wait for the runs ahead of them, which may be held for another reason.
        let is_behind_held_run = || {
            let Some(head) = queue_head(state, run) else { return false };
            let needs_semaphores = [head, run].iter().any(|run| !state.spec(run.spec).semaphores.is_empty());
            needs_semaphores && holds(state, head).any(|hold| hold.wait() == wait)
        };

        let is_held = match wait {
            RunWait::Until(at) => state.tables.timers().get(&(at, Timer::Start(handle))).is_some(),
            RunWait::Queued if is_polled(PostponedWork::Dispatch(run.job)) || is_behind_held_run() => true,
            RunWait::Runs if is_polled(PostponedWork::Admit(handle)) => true,
            _ => holds(state, run).any(|hold| hold.wait() == wait) || state.job(run.job).stopping.is_some(),
        };
        ensure("a waiting run is held", is_held, || format!("{handle:?} {run:?}"))?;
    }
    Ok(())
}

/// Checks that no step is stuck. Every open step of an active run must be queued, or have a task that is live
/// or in backoff. Every waiting step must have an unfinished upstream step. A step is exempt if a pending
/// timer will requeue its failed tasks or end it because its run was cancelled.
fn steps_can_progress(state: &State) -> Check {
    let in_progress = |step: &Step| step.live > 0 || step.backoff > 0 || awaits_items(state, step);
    for (handle, step) in state.tables.steps().iter() {
        let Some(run) = state.tables.runs().get(step.run) else { continue };

        // A setup step that is being repeated holds all other steps.
        if let Some(setup) = run.current_setup()
            && setup != step.position
            && !state.step(run.step(setup)).is_ended()
        {
            continue;
        }

        let has_cancel_timer =
            || state.tables.timers().iter().any(|((_, timer), ())| *timer == Timer::Cancel(step.run));
        let has_retry_timer =
            || state.tables.timers().iter().any(|((_, timer), ())| *timer == Timer::RetryStep(handle));
        let is_open_queued =
            || state.tables.work_items().get(&(state.job(run.job).tenant, WorkItem::Open(handle))).is_some();

        // The `finally` steps of a cancelled run progress like the steps of an active run.
        let may_run = state.may_run(step) || state.cancels_remote_jobs(step);
        let run_state = if may_run { &RunState::Active } else { &run.state };
        let ok = match (step.state, run_state) {
            (StepState::Open, RunState::Active) if step.to_retry() > 0 => has_retry_timer(),
            (StepState::Open, RunState::Active) => in_progress(step) || step.ready() + step.blocked > 0,
            (StepState::Open, RunState::Cancelling { .. }) => in_progress(step) || has_cancel_timer(),
            (StepState::Waiting, RunState::Active) => {
                let has_items =
                    !state.task_spec(step).flow.after_each.is_empty() && decide(state, step).is_some();
                (step.waits_for > 0 && !has_items)
                    || step.awaits_condition
                    || state.unfinished_sources(step).next().is_some()
                    || is_open_queued()
            }
            (StepState::Waiting | StepState::Open, RunState::Waiting(_)) => true,
            (StepState::Waiting, RunState::Cancelling { .. }) => {
                has_cancel_timer()
                    || (state.task_spec(step).is_exit() && (step.waits_for > 0 || is_open_queued()))
            }
            (StepState::Succeeded | StepState::Failed | StepState::Skipped, _) => true,
            (StepState::Open | StepState::Waiting, RunState::Ended { .. }) => false,
        };
        ensure("every step can make progress", ok, || format!("{handle:?} {step:?} of {run:?}"))?;
    }

    for (handle, _) in state.tables.remote_cancels().iter() {
        let is_open = state.tables.steps().get(*handle).is_some_and(|step| step.state == StepState::Open);
        ensure("only an open step cancels remote jobs", is_open, || format!("{handle:?}"))?;
    }
    Ok(())
}

/// Checks that a run is in the run index only if its `compacting` flag is unset. A member that loads a
/// snapshot rebuilds the index from this flag, so the two must agree.
fn compacting_runs_are_unindexed(state: &State) -> Check {
    for (handle, run) in state.tables.runs().iter() {
        let found = state.index.run_ids().get(&run.id) == Some(&handle);
        ensure("a run being compacted is not indexed", found != run.compacting, || format!("{handle:?}"))?;
    }
    Ok(())
}

fn permits_are_acquired_within_limits(before: &State, after: &State) -> Check {
    for ((tenant, name), semaphore) in after.tables.semaphores().iter() {
        let earlier: BTreeSet<_> = before.semaphore_holders(*tenant, name).collect();
        let has_new_holder = after.semaphore_holders(*tenant, name).any(|holder| !earlier.contains(&holder));
        let held = after.held_permits(*tenant, name);
        ensure(
            "permits are acquired only while they are free",
            !has_new_holder || held <= semaphore.permits.into(),
            || format!("{name} {semaphore:?}: {held} held"),
        )?;
    }
    Ok(())
}

/// Checks that a schedule's cursor never moves backward while the schedule's generation stays the same.
pub(crate) fn cursors_are_monotonic(before: &State, after: &State) -> Check {
    for (handle, was) in before.tables.jobs().iter() {
        let cursors = was.cursor.zip(after.tables.jobs().get(handle).and_then(|job| job.cursor));
        let Some((was, is)) = cursors else { continue };
        let forward =
            was.generation < is.generation || (was.generation == is.generation && was.last <= is.last);
        ensure("schedule cursors are monotonic", forward, || format!("{handle:?} {was:?} {is:?}"))?;
    }
    Ok(())
}

/// Checks that each record changes state only in legal ways. One command may take a task or attempt through
/// several transitions. A finished record is immutable unless its run is retried.
pub(crate) fn transitions_are_legal(before: &State, after: &State) -> Check {
    attempt_transitions_are_legal(before, after)?;
    run_transitions_are_legal(before, after)?;
    step_transitions_are_legal(before, after)?;
    finished_tasks_are_immutable(before, after)
}

/// Returns true if a retry of the run began between the two states.
fn is_retried(before: &State, after: &State, run: RunHandle) -> bool {
    let retry_count = |state: &State| {
        let retries = state.tables.runs().get(run).and_then(|run| run.retries.as_ref());
        retries.map_or(0, |retries| retries.count)
    };
    retry_count(before) < retry_count(after)
}

fn attempt_transitions_are_legal(before: &State, after: &State) -> Check {
    for (handle, attempt) in before.tables.attempts().unshared(after.tables.attempts()) {
        let Some(next) = after.tables.attempts().get(handle) else { continue };
        let stays = matches!(attempt.state, AttemptState::Ended { .. });
        let legal = if stays {
            attempt == next
        } else {
            attempt.state == next.state
                || attempt.state.can_transition_to(&next.state)
                || matches!(next.state, AttemptState::Ended { .. })
        };
        ensure("attempt transitions are legal", legal, || format!("{handle:?} {attempt:?} {next:?}"))?;
    }
    Ok(())
}

fn run_transitions_are_legal(before: &State, after: &State) -> Check {
    for (handle, run) in before.tables.runs().unshared(after.tables.runs()) {
        let Some(next) = after.tables.runs().get(handle) else { continue };
        let legal = match run.state {
            RunState::Ended { .. } => run.state == next.state || is_retried(before, after, handle),
            RunState::Waiting(_) | RunState::Active | RunState::Cancelling { .. } => {
                // After a restore, one command that adopts recovered attempts can both finish a run and retry
                // it.
                run.state == next.state
                    || run.state.can_transition_to(&next.state)
                    || is_retried(before, after, handle)
            }
        };
        ensure("run transitions are legal", legal, || format!("{handle:?} {run:?} {next:?}"))?;
    }
    Ok(())
}

fn step_transitions_are_legal(before: &State, after: &State) -> Check {
    for (handle, step) in before.tables.steps().unshared(after.tables.steps()) {
        let Some(next) = after.tables.steps().get(handle) else { continue };
        let legal = match step.state {
            StepState::Waiting => true,
            StepState::Open => next.state != StepState::Waiting,
            StepState::Succeeded | StepState::Failed | StepState::Skipped => next.state == step.state,
        };

        // Compaction deletes a step's tasks before the step itself.
        let is_compacting = after.tables.runs().get(step.run).is_some_and(|run| run.compacting);
        let grows = step.opened <= next.opened || is_compacting;
        ensure(
            "step transitions are legal",
            (legal && grows) || is_retried(before, after, step.run),
            || format!("{handle:?} {step:?} {next:?}"),
        )?;
    }
    Ok(())
}

fn finished_tasks_are_immutable(before: &State, after: &State) -> Check {
    for (handle, task) in before.tables.tasks().unshared(after.tables.tasks()) {
        let Some(next) = after.tables.tasks().get(handle) else { continue };
        // The retry may have begun in an earlier command, with a timer still requeuing the failed tasks.
        let retried = before.tables.steps().get(task.step).is_some_and(|step| {
            let mut steps = (0..=step.position).map(|at| before.step(before.run(step.run).step(at)));
            is_retried(before, after, step.run)
                || (next.uncounted == task.attempts && steps.any(|step| step.to_retry() > 0))
        });
        let stays = matches!(task.state, TaskState::Ended(_)) && !retried;
        ensure("finished tasks are immutable", !stays || task == next, || {
            format!("{handle:?} {task:?} {next:?}")
        })?;
    }
    Ok(())
}

/// Checks that every usage or progress record belongs to an existing, finished attempt.
fn usages_belong_to_attempts(state: &State) -> Check {
    let is_finished = |handle| state.tables.attempts().get(handle).is_some_and(|attempt| !attempt.is_live());
    for (handle, usage) in state.tables.usages().iter() {
        ensure("usage belongs to a finished attempt", is_finished(*handle), || {
            format!("{handle:?} {usage:?}")
        })?;
    }
    for (handle, progress) in state.tables.progress().iter() {
        ensure("progress belongs to a finished attempt", is_finished(*handle), || {
            format!("{handle:?} {progress:?}")
        })?;
    }
    Ok(())
}

/// Checks the invariants of this subsystem in a single state.
pub(crate) fn check_runs(state: &State) -> Check {
    step_counters_match_tasks(state)?;
    detail_counters_match(state)?;
    kept_results_name_steps(state)?;
    only_latest_attempt_is_live(state)?;
    timed_waits_have_timers(state)?;
    only_finished_runs_are_compacted(state)?;
    open_step_counts_match(state)?;
    drafts_start_only_on_request(state)?;
    steps_can_progress(state)?;
    blocked_tasks_have_causes(state)?;
    only_allowed_failures_are_tolerated(state)?;
    control_tasks_can_progress(state)?;
    waiting_runs_are_held(state)?;
    templates_never_run(state)?;
    instances_match_their_version(state)?;
    outdated_instances_are_revisited(state)?;
    only_waiting_tasks_keep_capacity(state)?;
    usages_belong_to_attempts(state)?;
    attempts_run_pinned_images(state)?;
    super::successes::values_have_owners(state)?;
    compacting_runs_are_unindexed(state)
}

/// Checks that a transition has respected limits, guarantees and semaphores.
pub(crate) fn check_run_transition(before: &State, after: &State) -> Check {
    usage_grows_only_within_limits(before, after)?;
    only_borrowers_are_preempted(before, after)?;
    gangs_start_together(before, after)?;
    permits_are_acquired_within_limits(before, after)
}

/// Checks that no task of a gang is placed while an earlier attempt of that gang is live.
fn gangs_start_together(before: &State, after: &State) -> Check {
    // A restored cluster may have found only a part of a gang on its nodes.
    if after.restore().is_some() {
        return Ok(());
    }

    let mut is_starting: BTreeMap<StepHandle, bool> = BTreeMap::new();
    for attempt in after.index.live_attempts() {
        let handle = after.task(after.attempt(attempt).task).step;
        let step = after.step(handle);
        if !after.task_spec(step).placement.gang {
            continue;
        }

        let is_new = before.tables.attempts().get(attempt).is_none();
        let is_like_peers = *is_starting.entry(handle).or_insert(is_new) == is_new;
        ensure("the tasks of a gang start together", is_like_peers, || format!("{attempt:?} of {step:?}"))?;
    }
    Ok(())
}
