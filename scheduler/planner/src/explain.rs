//! Explains why something waits and what would unblock it, and finds tasks that no node can ever take.
//!
//! Nothing is stored: the reason is read from the state on request.

mod advice;
mod kept;
mod misfit;
mod place;
mod silence;
mod size;
mod why;
#[cfg(test)]
mod tests;

use berth_state::{QueueKey, State};
use berth_types::id::{StepHandle, TaskHandle, TenantHandle};
use berth_types::job_spec::{JobSpec, Permission};
use berth_types::model::{AttemptState, NodeState, Run, RunState, RunWait, Step, StepState, TaskState};
use berth_types::reason::{EndReason, WaitReason};
use berth_types::time::Timestamp;

pub use misfit::{Misfit, Obstacle, misfits, unknown_names};
pub use place::RuledOut;
pub use silence::{Silence, silence_of, silence_of_step};
pub use why::{Why, why};

/// Why nothing happens in a restored cluster.
pub const WAITS_FOR_RESUME: &str =
    "the cluster was restored, and starts nothing before `berth operator resume`";

/// Explains why the next index of a step waits. Returns `None` if no index waits: all of them run, or the
/// step or its run is over.
pub fn step_waits(state: &State, handle: StepHandle) -> Option<WaitReason> {
    let step = state.step(handle);
    let run = state.run(step.run);
    match run.state {
        RunState::Active => {}
        RunState::Waiting(wait) if step.waits_for == 0 => return run_waits(state, run, wait),
        RunState::Waiting(_) => return Some(dependency(state, run, step)),
        RunState::Cancelling { .. } | RunState::Ended { .. } => return None,
    }
    match step.state {
        StepState::Waiting => Some(dependency(state, run, step)),
        StepState::Open if step.ready() > 0 => Some(ready(state, run, step)),
        StepState::Open if step.backoff > 0 => first_retry(state, step),
        StepState::Open | StepState::Succeeded | StepState::Failed | StepState::Skipped => None,
    }
}

fn run_waits(state: &State, run: &Run, wait: RunWait) -> Option<WaitReason> {
    match wait {
        RunWait::Until(at) => Some(WaitReason::Fire { at }),
        RunWait::Period { from } => {
            let (job, succeeded, runs) = state.period_lacks(run.job, from, run.nominal)?;
            let what = format!("{succeeded} of {runs} runs of job {job} in its window have succeeded");
            Some(WaitReason::Window { what })
        }
        RunWait::Inputs => {
            Some(WaitReason::Window { what: state.blocker_of_run(run)?.words_for(state, Some(run)) })
        }
        RunWait::Turn => {
            let first = state.runs_at_work(run.job).next()?;
            Some(WaitReason::Turn { run: state.run(first).id })
        }
    }
}

/// Explains why a task waits, with or without a record. Returns `None` if it runs, is over or belongs to no
/// step.
pub fn task_waits(state: &State, handle: TaskHandle) -> Option<WaitReason> {
    let step = state.step(state.step_of(handle)?);
    let run = state.run(step.run);
    if run.state != RunState::Active || step.state != StepState::Open {
        return None;
    }
    match state.tables().tasks.get(handle).map(|task| &task.state) {
        None | Some(TaskState::Ready) => Some(ready(state, run, step)),
        Some(TaskState::Backoff { until }) => Some(retry(state, handle, *until)),
        Some(TaskState::Live | TaskState::Ended(_)) => None,
    }
}

/// Finds the first task of a spec that no node may run, because no policy allows it what it needs. Without nodes nothing is
/// known. A node that is lost may come back.
pub fn forbidden(state: &State, spec: &JobSpec) -> Option<(u16, Permission)> {
    let nodes = || {
        state
            .tables()
            .nodes
            .iter()
            .filter(|(_, node)| matches!(node.state, NodeState::Ready | NodeState::Lost { .. }))
    };
    nodes().next()?;
    (0u16..).zip(&spec.tasks).find_map(|(place, task)| {
        let mut needed = task.permissions().into_iter();
        let forbidden = needed.find(|permission| {
            let attribute = permission.attribute();
            nodes().all(|(_, node)| !node.facts.attributes.contains_key(&attribute))
        });
        Some((place, forbidden?))
    })
}

/// Counts the tasks of a tenant that would be placed before a task that is submitted now with this priority.
pub fn ahead(state: &State, tenant: TenantHandle, priority: u8) -> u64 {
    let first = QueueKey { tenant, behind: 0, step: StepHandle(0) };
    let last = QueueKey { tenant, behind: u8::MAX - 1 - priority, step: StepHandle(u64::MAX) };
    let steps = state.index().queue.range(first..=last);
    steps.map(|key| u64::from(state.step(key.step).ready())).sum()
}

fn dependency(state: &State, run: &Run, step: &Step) -> WaitReason {
    let tasks = &state.spec(run.spec).tasks;
    let steps = tasks[usize::from(step.position)]
        .after
        .iter()
        .filter(|&&before| !state.step(run.step(before)).is_ended())
        .map(|&before| tasks[usize::from(before)].name.clone())
        .collect();
    WaitReason::Dependency { steps }
}

fn ready(state: &State, run: &Run, step: &Step) -> WaitReason {
    if state.stands_still() {
        return WaitReason::Placement { what: WAITS_FOR_RESUME.to_owned() };
    }
    let handle = run.step(step.position);
    if let Some(what) = state.tables().reservations.get(&handle).and_then(|own| kept::describe(state, own)) {
        return WaitReason::Placement { what };
    }
    let kept = kept::Kept::from(state, handle);
    match kept.excess(state, step) {
        Some(excess) if advice::is_pause(&excess) => {
            WaitReason::Quota { what: format!("tenant {} is paused: its `max_running` is 0", excess.tenant) }
        }
        Some(excess) if kept.adds_to(state, &excess) => WaitReason::Quota {
            what: format!("{excess}; what is reserved for a task before it counts as used"),
        },
        Some(excess) => WaitReason::Quota { what: excess.to_string() },
        None => WaitReason::Placement { what: place::explain(state, step, &kept) },
    }
}

fn first_retry(state: &State, step: &Step) -> Option<WaitReason> {
    let retries = state.index().open_tasks_of(step).filter_map(|task| match state.task(task).state {
        TaskState::Backoff { until } => Some((until, task)),
        TaskState::Ready | TaskState::Live | TaskState::Ended(_) => None,
    });
    retries.min().map(|(at, task)| retry(state, task, at))
}

fn retry(state: &State, task: TaskHandle, at: Timestamp) -> WaitReason {
    let latest = state.task(task).latest;
    let said = state.tables().progress.get(&latest).map(|said| said.note.clone()).unwrap_or_default();
    let after = match &state.attempt(latest).state {
        AttemptState::Ended { reason, .. } => reason.clone(),
        AttemptState::Starting | AttemptState::Running | AttemptState::Stopping(_) => EndReason::Succeeded,
    };
    WaitReason::Retry { at, after, said }
}
