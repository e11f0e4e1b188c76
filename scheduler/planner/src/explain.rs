//! Explains why a task is pending and what would unblock it, and finds tasks that can never be placed.
//!
//! Explanations are computed from the state on demand and never stored.
//!
//! A run has one *step* for each entry in its spec's task list, and a step has one *task* per array index.
//! The checks follow the order in which a task gets to start, and report the first obstacle: the admission of
//! its run, its dependencies and condition, `max_parallel`, semaphores, the tenant's quota, and finally the
//! nodes.
//!
//! Steps can be nested in a *group*. The group's *entry* is a synthetic step that must succeed before any
//! member starts, so a member that waits for it reports the entry's reason.

mod advice;
mod reserved;
mod unschedulable;
mod nodes;
mod disconnection;
mod size;
mod summary;
mod trials;
#[cfg(test)]
mod tests;

use berth_state::{QueueKey, State};
use berth_types::id::{StepHandle, TaskHandle, TenantHandle};
use berth_types::job_spec::{JobSpec, Permission};
use berth_types::model::{AttemptState, BlockedOn, NodeState, Run, RunState, Step, StepState, TaskState};
use berth_types::reason::{EndReason, WaitReason};
use berth_types::time::Timestamp;

use crate::health;

pub use disconnection::{Disconnection, attempt_disconnection, step_disconnection};
pub use nodes::ExcludedNodes;
pub use summary::{Explanation, explain_step, explain_step_with};
pub use trials::Trials;
pub use unschedulable::{
    Obstacle, UnschedulableTask, lasting_obstacle, tasks_over_limit, unknown_names, unmatched_constraints,
    unschedulable_tasks,
};

/// The wait reason shown for all pending work in a restored cluster that has not been resumed yet.
pub const AWAITING_RESUME: &str = "the cluster was restored from a backup and will not start any tasks until you run `berth \
            operator resume`";

/// Returns the reason a step's next task is pending, or `None` if all its tasks are running or the step or
/// run has finished.
pub fn step_wait_reason(state: &State, handle: StepHandle) -> Option<WaitReason> {
    let step = state.step(handle);
    let run = state.run(step.run);
    match run.state {
        RunState::Active => {}
        RunState::Cancelling { .. } if state.may_run(step) || state.cancels_remote_jobs(step) => {}
        RunState::Waiting(_) if step.is_ended() => return None,
        // The run has not been admitted. That is the reason for a step without unfinished dependencies, and
        // the other steps name their dependencies.
        RunState::Waiting(_) if step.waits_for == 0 || step.state == StepState::Open => {
            return health::run_wait_reason(state, run);
        }
        RunState::Waiting(_)
            if let Some(entry) = state.entry_of(step)
                && step.waits_for == 1
                && !entry.is_ended() =>
        {
            return step_wait_reason(state, run.step(entry.position));
        }
        RunState::Waiting(_) => return Some(dependency(state, run, step)),
        RunState::Cancelling { .. } | RunState::Ended { .. } => return None,
    }

    // A retried run repeats its setup steps first, and all other steps wait for them.
    if let Some(setup) = run.current_setup()
        && setup != step.position
        && !step.is_ended()
    {
        let steps = [state.spec(run.spec).tasks[usize::from(setup)].name.clone()].into();
        return Some(WaitReason::Dependency { steps });
    }

    // A member of a group that has not started waits for the same thing as the group.
    if let Some(entry) = state.entry_of(step)
        && entry.state == StepState::Waiting
    {
        return step_wait_reason(state, run.step(entry.position));
    }

    match step.state {
        StepState::Waiting if step.awaits_condition => Some(WaitReason::Condition),
        StepState::Waiting => Some(dependency(state, run, step)),
        StepState::Open if step.live > 0 && state.task_spec(step).control().is_some() => {
            state.index().open_tasks_of(step).find_map(|task| health::control_wait_reason(state, task))
        }
        StepState::Open if step.ready() > 0 => ready(state, run, step),
        StepState::Open if step.backoff > 0 => first_retry(state, step),
        StepState::Open if step.blocked > 0 => Some(blocked(state, run, step, None)),
        StepState::Open | StepState::Succeeded | StepState::Failed | StepState::Skipped => None,
    }
}

/// Returns the reason a task is pending, whether or not it has a record. Returns `None` if it is running,
/// finished or unknown.
pub fn task_wait_reason(state: &State, handle: TaskHandle) -> Option<WaitReason> {
    let step = state.step(state.step_of(handle)?);
    let run = state.run(step.run);
    if !(state.may_run(step) || state.cancels_remote_jobs(step)) || step.state != StepState::Open {
        return None;
    }

    match state.tables().tasks().get(handle).map(|task| &task.state) {
        Some(TaskState::Blocked(BlockedOn::Condition)) => Some(WaitReason::Condition),
        Some(TaskState::Blocked(BlockedOn::Upstream)) => {
            Some(blocked(state, run, step, Some(state.task(handle).index)))
        }
        // Task records are created lazily. For a task without one, go by the step's counters.
        None if step.blocked > 0 => Some(blocked(state, run, step, None)),
        None | Some(TaskState::Ready) => ready(state, run, step),
        Some(TaskState::Backoff { until }) => Some(retry(state, handle, *until)),
        Some(TaskState::Live) => health::control_wait_reason(state, handle),
        Some(TaskState::Ended(_)) => None,
    }
}

/// Finds the first task that needs a permission that no node's policy grants to its tenant. Lost nodes count,
/// since they may return. Returns `None` if the cluster has no nodes.
pub fn find_forbidden(state: &State, spec: &JobSpec) -> Option<(u16, Permission)> {
    let nodes = || {
        state
            .tables()
            .nodes()
            .iter()
            .filter(|(_, node)| matches!(node.state, NodeState::Ready | NodeState::Lost { .. }))
    };

    // A template runs only as its instances, which belong to other tenants.
    if nodes().next().is_none() || spec.is_template() {
        return None;
    }

    for (position, task) in (0u16..).zip(&spec.tasks) {
        for permission in task.permissions() {
            let is_granted = nodes().any(|(_, node)| node.facts.grants(&permission, &spec.tenant));
            if !is_granted {
                return Some((position, permission));
            }
        }
    }
    None
}

/// Counts the tenant's tasks that are queued ahead of a new task with this priority.
pub fn tasks_ahead(state: &State, tenant: TenantHandle, priority: u8) -> u64 {
    // The queue is sorted by rank, which falls as the priority rises. The range covers equal and higher
    // priorities.
    let first = QueueKey { tenant, rank: 0, step: StepHandle(0) };
    let last = QueueKey { tenant, rank: u8::MAX - 1 - priority, step: StepHandle(u64::MAX) };
    let steps = state.index().queue().range(first..=last);
    steps.map(|key| u64::from(state.placeable(state.step(key.step)))).sum()
}

/// Names the upstream steps that a step is waiting for.
fn dependency(state: &State, run: &Run, step: &Step) -> WaitReason {
    let tasks = &state.spec(run.spec).tasks;
    let spec = state.task_spec(step);

    let unsettled = spec.dependencies().filter(|&before| !state.step(run.step(before)).is_settled_for(spec));
    let other_sources = state.unfinished_sources(step).filter(|source| !spec.after.contains(source));

    let steps =
        unsettled.chain(other_sources).map(|before| tasks[usize::from(before)].name.clone()).collect();
    WaitReason::Dependency { steps }
}

/// Explains why the task at `index`, or any blocked task of the step, is not ready.
///
/// A task is blocked while it waits for the same index of an upstream array, for its group's `max_parallel`,
/// or for its condition to be evaluated. They are checked in that order.
fn blocked(state: &State, run: &Run, step: &Step, index: Option<u32>) -> WaitReason {
    let mut steps = Vec::new();
    for position in state.task_spec(step).flow.after_each.iter() {
        let upstream = state.step(run.step(*position));
        let spec = state.task_spec(upstream);
        if spec.is_entry() {
            continue;
        }

        match index {
            Some(index) if state.item_result(upstream, index).is_none() => {
                steps.push(format!("{}[{index}]", spec.name));
            }
            None if !upstream.is_ended() => steps.push(spec.name.clone()),
            _ => {}
        }
    }
    if !steps.is_empty() {
        return WaitReason::Dependency { steps };
    }

    let is_held_back =
        state.last_admitted_item(step).is_some_and(|last| index.unwrap_or(step.size - 1) > last);
    match state.group_limit(step) {
        Some(limit) if is_held_back => WaitReason::MaxParallel { limit },
        _ => WaitReason::Condition,
    }
}

/// Explains why a task whose dependencies are met has not started.
fn ready(state: &State, run: &Run, step: &Step) -> Option<WaitReason> {
    if state.is_frozen() {
        return Some(WaitReason::Placement { what: AWAITING_RESUME.to_owned() });
    }

    if step.restarting {
        let mut what = "the gang restarts together, once its other tasks have stopped".to_owned();
        let finished = step.succeeded + step.skipped;
        if finished > 0 {
            what += &format!("; the {finished} that had finished will not run again");
        }
        return first_retry(state, step).or(Some(WaitReason::Placement { what }));
    }

    if let Some(limit) = state.task_spec(step).max_parallel()
        && state.placeable(step) == 0
    {
        return Some(WaitReason::MaxParallel { limit });
    }

    if state.task_spec(step).control().is_some() {
        return state.control_start_wait_reason(step);
    }
    if let Some(reason) = state.permit_wait_reason(step) {
        return Some(reason);
    }

    Some(blame_services(state, run, unplaced(state, run, step)))
}

/// Adds the run's own services to the reason why one of its tasks is not placed.
fn blame_services(state: &State, run: &Run, mut reason: WaitReason) -> WaitReason {
    let names: Vec<&str> = state.live_services(run).map(|step| state.task_spec(step).name.as_str()).collect();
    if let WaitReason::Quota { what } | WaitReason::Placement { what } = &mut reason
        && !names.is_empty()
    {
        let names = names.join(", ");
        let timeout = state.stall_timeout(run);
        *what +=
            &format!("; the run's services ({names}) hold resources, and fail if no task runs for {timeout}");
    }
    reason
}

/// Explains why placement has passed over a step: its own reservation, a quota, or the nodes.
fn unplaced(state: &State, run: &Run, step: &Step) -> WaitReason {
    let handle = run.step(step.position);
    if let Some(reservation) = state.tables().reservations().get(&handle)
        && let Some(what) = reserved::describe(state, reservation)
    {
        return WaitReason::Placement { what };
    }

    let reserved = reserved::ReservedCapacity::for_step(state, handle);
    match reserved.excess(state, step) {
        Some(excess) if advice::is_paused(&excess) => {
            WaitReason::Quota { what: format!("tenant {} is paused: its `max_running` is 0", excess.tenant) }
        }
        Some(excess) if reserved.contributes_to(state, &excess) => WaitReason::Quota {
            what: format!("{excess}; capacity reserved for earlier tasks counts as used"),
        },
        Some(excess) => WaitReason::Quota { what: excess.to_string() },
        None => WaitReason::Placement { what: nodes::explain(state, step, &reserved) },
    }
}

/// Describes the earliest retry among the step's tasks, or returns `None` if none is backing off.
fn first_retry(state: &State, step: &Step) -> Option<WaitReason> {
    let retries = state.index().open_tasks_of(step).filter_map(|task| match state.task(task).state {
        TaskState::Backoff { until } => Some((until, task)),
        TaskState::Blocked(_) | TaskState::Ready | TaskState::Live | TaskState::Ended(_) => None,
    });
    retries.min().map(|(at, task)| retry(state, task, at))
}

/// Describes a retry that is due at `at`, with the reason why the previous attempt ended.
fn retry(state: &State, task: TaskHandle, at: Timestamp) -> WaitReason {
    if let Some((after, _)) = state.control_attempt(task).and_then(|attempt| attempt.ended.clone()) {
        return WaitReason::Retry { at, after, message: String::new() };
    }

    let latest = state.task(task).latest;
    let message =
        state.tables().progress().get(&latest).map(|message| message.note.clone()).unwrap_or_default();
    let after = match &state.attempt(latest).state {
        AttemptState::Ended { reason, .. } => reason.clone(),
        AttemptState::Starting | AttemptState::Running | AttemptState::Stopping(_) => EndReason::Succeeded,
    };
    WaitReason::Retry { at, after, message }
}
