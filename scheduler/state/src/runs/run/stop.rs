//! Stopping a run because it was cancelled or has timed out. See `docs/design/jobs.md#stopping`.
//!
//! `stop_reason` is the only place that decides whether a step may continue. Opening a step, placing a
//! task, retrying a task and sweeping a run all ask it. A step that outlasts a cancellation or the run's
//! `timeout` gets a time limit of its own, so the run always finishes.
//!
//! A step is one entry of a spec's `tasks`, `on_failure` or `finally` within a run. Stopping is not
//! immediate: `terminate_run` sets the state to `Cancelling`, and `sweep_run` "sweeps" the steps, which ends
//! their waiting tasks and asks nodes to stop the running ones. The `finally` steps then clean up, provided
//! that any task had started. The run ends with its last step, and `outcome_of` gives its result.

use std::ops::Range;

use berth_types::command::event::StateEvent;
use berth_types::id::{JobHandle, RunHandle, StepHandle};
use berth_types::job_spec::{CLEANUP_TIMEOUT, TaskRole};
use berth_types::model::{
    CancelCause, RootCause, Run, RunCause, RunState, RunWait, Step, StepState, Timer, WorkItem,
};
use berth_types::reason::EndReason;
use berth_types::time::Timestamp;

use super::timeout::is_timed_out;
use super::{cancel_run, spend_on_steps, sweep_step};
use crate::runs::admission::admit::{dispatch_later, set_run_state};
use crate::runs::results::upstream_steps;
use crate::runs::{remote_job, tables};
use crate::store::Change;
use crate::{State, hooks};

/// The length of the longest chain of triggered runs that is followed to its cause.
const UPSTREAM_RUNS_MAX: usize = 16;

/// Why a run is terminated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Termination {
    Cancel {
        skip_finally: bool,
    },
    /// No task was placed in time, so the run counts as failed.
    QueueTimeout,
}

/// Returns the handles of all runs created so far.
pub(crate) fn existing_runs(cx: &Change<'_>) -> Range<RunHandle> {
    RunHandle(0)..RunHandle(cx.state.tables.header.next.run)
}

/// Cancels those of a job's `runs` to which `cause` applies, on behalf of the user `by` if there is one. A work
/// item cancels the runs that exceed the budget, on behalf of the cause.
pub(crate) fn cancel_runs(
    cx: &mut Change<'_>,
    job: JobHandle,
    mut runs: Range<RunHandle>,
    cause: CancelCause,
    by: Option<&str>,
) {
    let by = match (by, cause) {
        (Some(user), _) => user.to_owned(),
        (None, CancelCause::NewerRun(_)) => "a newer run (overlap: cancel_other)".to_owned(),
        (None, CancelCause::Backfill(id) | CancelCause::Repair(id)) => format!("batch {id}"),
    };

    while let Some(handle) = cx.state.index.next_active_run(job, runs.start)
        && handle < runs.end
    {
        if !cx.has_budget() {
            return cx.enqueue_work(WorkItem::CancelRuns { job, from: handle, until: runs.end, cause });
        }

        cx.spend_on_reads(1);
        if applies_to(cx.state, cause, handle) {
            cx.spend_saturating(1);
            cancel_run(cx, handle, &by);
        }
        runs.start = RunHandle(handle.0 + 1);
    }
}

/// Terminates a run on behalf of `by`. For a run that is already being cancelled, this can only cancel
/// the `finally` tasks as well.
pub(in crate::runs) fn terminate_run(
    cx: &mut Change<'_>,
    handle: RunHandle,
    by: &str,
    termination: Termination,
) {
    let skip_finally = termination == Termination::Cancel { skip_finally: true };
    let run = cx.state.run(handle);
    let runs_finally = match run.state {
        RunState::Active => !skip_finally && run.step_handles().any(|step| cx.state.step(step).attempts > 0),
        RunState::Waiting(_) => false,
        RunState::Cancelling { runs_finally: true, .. } if skip_finally => false,
        RunState::Cancelling { .. } | RunState::Ended { .. } => return,
    };

    let timed_out = termination == Termination::QueueTimeout;
    set_run_state(cx, handle, RunState::Cancelling { by: by.to_owned(), timed_out, runs_finally });
    cx.emit(StateEvent::RunCancelling(handle));

    // The run may have been at the head of its job's queue, waiting for a semaphore that the next one does not need.
    dispatch_later(cx, cx.state.run(handle).job);

    for step in cx.state.run(handle).step_handles() {
        cx.state.index.requeue(&cx.state.tables, step);
    }
    sweep_run(cx, handle, Timer::Cancel(handle));
}

/// Returns the reason why an unfinished step must stop or must not open, or `None` if it may run.
pub(crate) fn stop_reason(cx: &Change<'_>, step: &Step) -> Option<EndReason> {
    // The step is a service that the run no longer needs, so stopping is its normal end.
    if step.released {
        return Some(EndReason::Succeeded);
    }

    let run = cx.state.run(step.run);
    let role = cx.state.task_spec(step).role;
    if !run.state.allows(role) {
        return run.state.cancel_reason();
    }
    if role == TaskRole::Main && run.retries.as_ref().is_some_and(|retries| retries.setup_failed) {
        return Some(EndReason::UpstreamFailed);
    }

    let is_overdue = match step.cleanup_until {
        Some(until) => until <= cx.now,
        None if role != TaskRole::Main || !is_timed_out(cx.state, run, cx.now) => false,
        // After the timeout, a regular step runs only if it, or its group, opens in response to a failure.
        None if cx.state.entry_of(step).is_some_and(|entry| entry.cleanup_until.is_some()) => false,
        None => {
            step.state == StepState::Open
                || cx.state.task_spec(step).trigger.forbids_failure()
                || upstream_steps(cx.state, step).all(|upstream| upstream.first_failure.is_none())
        }
    };
    if is_overdue {
        return Some(EndReason::TimedOut);
    }

    hooks::service_failure(cx.state, run, step)
}

/// Starts the `cleanup_timeout` of a step that may run, if its run was cancelled or has timed out.
pub(super) fn arm_cleanup_timeout(cx: &mut Change<'_>, handle: StepHandle) {
    let step = cx.state.step(handle);
    let run = cx.state.run(step.run);
    let is_stopping = matches!(run.state, RunState::Cancelling { .. }) || is_timed_out(cx.state, run, cx.now);
    if is_stopping && step.cleanup_until.is_none() && cx.state.may_run(step) {
        let until = cx.now + cx.state.spec(run.spec).cleanup_timeout.unwrap_or(CLEANUP_TIMEOUT);
        cx.arm(until, Timer::Timeout(step.run));
        tables::steps::update(cx.state, handle, |step| step.cleanup_until = Some(until));
    }
}

/// Ends the steps of a run that must stop, and limits the open ones that may continue. If the Raft log
/// entry's work budget runs out, arms `resume` to continue.
pub(crate) fn sweep_run(cx: &mut Change<'_>, handle: RunHandle, resume: Timer) {
    if !sweep_steps(cx, handle) {
        cx.arm(cx.now, resume);
    }
    // Charge afterwards, so that a large run cannot use up the budget without making progress.
    spend_on_steps(cx, handle);
}

/// Returns false if the budget ran out.
fn sweep_steps(cx: &mut Change<'_>, handle: RunHandle) -> bool {
    let Some(run) = cx.state.tables.runs().get(handle) else { return true };

    // Go in reverse, so that a step that never started is marked as cancelled instead of as an upstream
    // failure.
    for handle in run.step_handles().rev() {
        // Ending the last step may delete the run's records.
        let Some(step) = cx.state.tables.steps().get(handle) else { return true };

        // Leave two kinds of waiting steps alone. One that the run's state still allows may yet start in
        // response to a failure, so its trigger rule decides. The exit step of a group waits until the
        // members have stopped, so that the `finally` tasks after the group do not start too early.
        let awaits_members = cx.state.task_spec(step).is_exit() && step.waits_for > 0;
        let keeps_waiting = step.state == StepState::Waiting && (awaits_members || cx.state.may_run(step));
        if step.is_ended() || keeps_waiting || remote_job::may_cancel_jobs(cx, step) {
            continue;
        }

        let gives_up = cx.state.cancels_remote_jobs(step);
        let reason =
            if gives_up { Some(remote_job::reason_after_cancel(cx, step)) } else { stop_reason(cx, step) };
        let Some(reason) = reason else {
            arm_cleanup_timeout(cx, handle);
            continue;
        };
        if !sweep_step(cx, handle, &reason) {
            return false;
        }
    }
    true
}

fn applies_to(state: &State, cause: CancelCause, handle: RunHandle) -> bool {
    let run = state.run(handle);
    match cause {
        CancelCause::NewerRun(newer) => {
            let overlaps = matches!(run.state, RunState::Active | RunState::Waiting(RunWait::Queued));
            overlaps && handle != newer && !run.cause.root().is_batch()
        }
        CancelCause::Backfill(id) => is_caused_by_backfill(state, run, id),
        // A repair lists its runs one by one, because a retry that it includes has a different cause.
        CancelCause::Repair(_) => true,
    }
}

/// Returns true if a run of a backfill's job, or of a job downstream of it, was caused by that backfill. If the runs in
/// between have been compacted, a downstream run is recognized by its date.
pub(crate) fn is_caused_by_backfill(state: &State, run: &Run, id: u64) -> bool {
    let is_triggered = |run: &Run| run.cause == RunCause::After(RootCause::Backfill);

    // Follow the chain of triggers back as far as its runs still exist.
    let mut first = run;
    for _ in 1..UPSTREAM_RUNS_MAX {
        if !is_triggered(first) {
            break;
        }
        let Some(upstream) = first.upstream.and_then(|handle| state.tables.runs().get(handle)) else { break };
        first = upstream;
    }

    first.cause.batch() == Some(id) || (is_triggered(first) && is_downstream_by_date(state, run, id))
}

/// Returns true if a backfill could have triggered a run of another job, judging by its logical date and creation time.
fn is_downstream_by_date(state: &State, run: &Run, id: u64) -> bool {
    let Some(batch) = state.tables.batches().get(&id) else { return false };
    let Some(backfill) = batch.backfill() else { return false };
    if backfill.job == run.job || backfill.no_downstream {
        return false;
    }

    // The dates may be in descending order.
    let Some(first) = backfill.dates.first().map(|date| date.0) else { return false };
    let Some(last) = backfill.dates.last().map(|date| date.0) else { return false };
    let dates = first.min(last)..=first.max(last);
    run.created >= batch.created && dates.contains(&run.logical_date)
}

impl State {
    /// Returns whether the state of a step's run allows the step to run.
    pub fn may_run(&self, step: &Step) -> bool {
        self.run(step.run).allows(step, self.task_spec(step).role)
    }
}

/// Returns the result that a run has at the time `now`, judging only by `steps`.
pub(in crate::runs) fn outcome_of(
    state: &State,
    run: &Run,
    steps: impl Iterator<Item = StepHandle>,
    now: Timestamp,
) -> EndReason {
    let steps = steps.map(|step| state.step(step)).filter(|step| !state.is_tolerated(step));
    let failures = Vec::from_iter(steps.filter_map(|step| step.first_failure.as_ref()));

    // Report the first failure that is not just the consequence of another. That need not be the first in
    // spec order, because with `fail_fast` a later step's failure also stops items of earlier steps.
    let cause = failures.iter().find(|failure| ***failure != EndReason::UpstreamFailed);
    let Some(&first) = cause.or(failures.first()) else { return EndReason::Succeeded };

    if let Some(reason) = run.state.cancel_reason() {
        return reason;
    }
    if is_timed_out(state, run, now) && failures.contains(&&EndReason::TimedOut) {
        return EndReason::TimedOut;
    }
    first.clone()
}
