//! Invariants of per-item dependencies and tolerated failures.
//!
//! An array step can follow another item by item: its task 3 is `Blocked` until task 3 upstream has finished.
//! Nothing polls blocked tasks, so a missed wakeup would hang the run. A failure is "tolerated" if
//! `allow_failure` keeps it from failing the run. The property tests and the simulation run these checks.

use berth_types::id::StepHandle;
use berth_types::model::{BlockedOn, RunState, Step, StepState, Task, TaskState, Timer, WorkItem};

use super::has_details;
use crate::State;
use crate::runs::results::{decide_item, item_upstream_steps};
use crate::store::{Check, ensure};

/// Returns true if an unfinished upstream array or a work item will have the step reconsidered.
pub(super) fn awaits_items(state: &State, step: &Step) -> bool {
    item_upstream_steps(state, step).any(|upstream| !upstream.is_ended()) || is_release_queued(state, step)
}

fn is_release_queued(state: &State, step: &Step) -> bool {
    let handle = state.run(step.run).step(step.position);
    state
        .tables
        .work_items()
        .iter()
        .any(|((_, item), ())| matches!(item, WorkItem::Release { step, .. } if *step == handle))
}

/// Checks that no wakeup was lost: unless work for its step is pending, a blocked task has a record, and waits for its
/// condition or for an unfinished upstream task.
pub(super) fn blocked_tasks_have_causes(state: &State) -> Check {
    for (handle, step) in state.tables.steps().iter().filter(|(_, step)| step.blocked > 0) {
        ensure("only open steps have blocked tasks", step.state == StepState::Open, || format!("{step:?}"))?;

        if has_pending_timer(state, handle, step) || !state.may_run(step) || is_release_queued(state, step) {
            continue;
        }

        let mut tasks = state.index.open_tasks_of(step).map(|task| state.task(task));
        let stuck = tasks.find(|task| is_stuck(state, step, task));
        ensure("a blocked task waits for something", step.opened == step.size && stuck.is_none(), || {
            format!("{stuck:?} of {step:?}")
        })?;
    }
    Ok(())
}

/// Returns true if a timer will retry this step or an earlier one of its run, or if the run's timeout is due.
fn has_pending_timer(state: &State, handle: StepHandle, step: &Step) -> bool {
    state.tables.timers().iter().any(|((at, timer), ())| match timer {
        Timer::RetryStep(other) => (state.run(step.run).first_step..=handle).contains(other),
        Timer::Timeout(run) => *run == step.run && *at <= state.time(),
        _ => false,
    })
}

/// Returns true if a task is still blocked, although its upstream results are known and nothing else holds it.
fn is_stuck(state: &State, step: &Step, task: &Task) -> bool {
    if task.state != TaskState::Blocked(BlockedOn::Upstream) || decide_item(state, step, task.index).is_none()
    {
        return false;
    }

    // Stopping a step fails the items that a retry has yet to requeue all at once, without waking their
    // downstream tasks. Those are woken when that step ends, so they are not stuck while it is unfinished.
    let is_swept = item_upstream_steps(state, step).any(|upstream| {
        !upstream.is_ended()
            && upstream.failed > 0
            && state.run(step.run).retries.is_some()
            && state.item_result(upstream, task.index).is_some()
    });
    if is_swept {
        return false;
    }

    // A member of a group may also wait until the group admits its item.
    state.task_spec(step).boundary().is_some()
        || state.last_admitted_item(step).is_none_or(|last| task.index <= last)
}

pub(super) fn only_allowed_failures_are_tolerated(state: &State) -> Check {
    for (_, step) in state.tables.steps().iter().filter(|(_, step)| has_details(state, step.run)) {
        let run = state.run(step.run);
        let is_valid =
            if step.tolerated { may_be_tolerated(state, step) } else { !is_ignored_failure(state, step) };
        ensure("a run tolerates only the failures that its spec allows", is_valid, || {
            format!("{step:?} of {run:?}")
        })?;
    }
    Ok(())
}

/// Returns true if a step has failed within what its `allow_failure` permits.
fn may_be_tolerated(state: &State, step: &Step) -> bool {
    if step.state != StepState::Failed {
        return false;
    }

    // A retry can move the run to a version with another limit.
    if state.run(step.run).retries.is_some() {
        return true;
    }

    let allowed = state.task_spec(step).flow.allow_failure;
    allowed.is_some_and(|allowed| allowed.covers(step.failed, step.size))
}

/// Returns true if a step's run has succeeded, although the step failed and nothing tolerates that.
fn is_ignored_failure(state: &State, step: &Step) -> bool {
    if step.state != StepState::Failed || state.is_tolerated(step) {
        return false;
    }
    matches!(&state.run(step.run).state, RunState::Ended { reason, .. } if reason.is_success())
}
