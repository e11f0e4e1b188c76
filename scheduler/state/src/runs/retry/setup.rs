//! Setup tasks: a retry first recreates what the run's `finally` tasks have removed.
//!
//! Suppose that a setup task creates a database, `load` and `report` use it, and a `finally` task drops it.
//! If `report` has failed, retrying it alone would find no database. The retry therefore repeats the setup
//! task, then `report`, and then the `finally` task, while `load` keeps its result. A step is one such task
//! within a run.
//!
//! The setup steps are repeated one at a time, while [`Run::allows`] holds all other steps. Their results do not
//! propagate through the graph, so downstream steps that have succeeded are kept.
//!
//! Run-scoped services are setup steps too, which are complete as soon as they are ready.

use std::sync::Arc;

use berth_types::command::reply::Rejection;
use berth_types::id::{RunHandle, StepHandle};
use berth_types::job_spec::{Count, TaskRole, TaskSpec};
use berth_types::model::{Run, RunState, Step, StepState, Timer};

use super::plan::StepAction;
use crate::State;
use crate::runs::admission::admit::start_steps;
use crate::runs::run::spend_on_steps;
use crate::runs::run::stop::sweep_run;
use crate::runs::tables;
use crate::store::Change;

/// Returns true if the run's latest retry had to repeat this step, and has not done so successfully.
pub(super) fn is_pending(run: &Run, step: &Step) -> bool {
    step.mark.is_none()
        && run.retries.as_ref().is_some_and(|retries| retries.setup.binary_search(&step.position).is_ok())
}

/// Adds to a retry the setup steps upstream of what it retries, and the `finally` steps downstream of those. Returns the
/// positions of the setup steps.
pub(super) fn plan(
    state: &State,
    run: &Run,
    tasks: &[TaskSpec],
    actions: &mut [StepAction],
) -> Result<Vec<u16>, Rejection> {
    let is_needed = upstream_of_retried(state, run, tasks, actions);
    let mut setup = Vec::new();

    // For each position, whether the step is a repeated setup step or is downstream of one.
    let mut is_affected = vec![false; tasks.len()];

    // In a run that is in progress, nothing has been removed as long as all `finally` steps are still
    // waiting.
    let mut finally = run.step_handles().zip(tasks).filter(|(_, task)| task.role == TaskRole::Finally);
    let has_cleaned_up = run.state != RunState::Active
        || finally.any(|(step, _)| state.step(step).state != StepState::Waiting);

    for (position, task) in (0u16..).zip(tasks) {
        let at = usize::from(position);
        let step = state.step(run.step(position));
        let was_set_up = task.flow.setup && step.succeeded > 0 && step.mark.is_none();
        let is_torn_down = (was_set_up && has_cleaned_up) || is_stopped_service(task, step);
        is_affected[at] = task.after.iter().any(|upstream| is_affected[usize::from(*upstream)]);

        // A repeated setup task may write another list, so an array over that list cannot keep some of its items.
        let is_reset = |at: &u16| actions[usize::from(*at)] == StepAction::Reset;
        let kept = std::iter::once(&position).chain(&task.flow.after_each).find(|at| !is_reset(at));
        if let (&Count::LengthOf { task: source, .. }, Some(kept)) = (&task.count, kept)
            && actions[at] != StepAction::Keep
            && setup.binary_search(&source).is_ok()
        {
            return Err(Rejection::Invalid(format!(
                "cannot retry run {}: the indexes of `{name}` come from a setup task and may change; to rerun all of them, add `--from {name}`",
                run.id,
                name = tasks[usize::from(*kept)].name
            )));
        }

        // Repeat a step as setup if a retried task needs what it had set up, or if the previous retry did not
        // get it done. A step that this retry reruns anyway goes through the graph as usual.
        if actions[at] == StepAction::Keep && ((is_needed[at] && is_torn_down) || is_pending(run, step)) {
            setup.push(position);
            is_affected[at] = true;
        } else if is_affected[at] && task.role == TaskRole::Finally {
            actions[at] = StepAction::Reset;
        }
    }

    for position in &setup {
        actions[usize::from(*position)] = StepAction::Reset;
    }
    Ok(setup)
}

fn is_stopped_service(task: &TaskSpec, step: &Step) -> bool {
    task.service.is_some() && step.state != StepState::Skipped && (step.is_ended() || step.released)
}

/// Returns for each position whether that step is upstream of a main task that runs again.
fn upstream_of_retried(state: &State, run: &Run, tasks: &[TaskSpec], actions: &[StepAction]) -> Vec<bool> {
    let mut is_needed = vec![false; tasks.len()];

    // A step comes after its upstream steps, so one pass in reverse reaches them all.
    for step in run.step_handles().rev().map(|step| state.step(step)) {
        let at = usize::from(step.position);
        let task = &tasks[at];
        let runs_again = actions[at] != StepAction::Keep || is_pending(run, step);
        if is_needed[at] || (task.role == TaskRole::Main && runs_again) {
            for upstream in &task.after {
                is_needed[usize::from(*upstream)] = true;
            }
        }
    }
    is_needed
}

pub(in crate::runs) fn is_repeated_setup(cx: &Change<'_>, handle: StepHandle) -> bool {
    let step = cx.state.step(handle);
    is_pending(cx.state.run(step.run), step)
}

/// Moves on from the setup steps that have finished: to the next one, to the retried steps, or after a failure to the
/// `on_failure` and `finally` steps.
pub(in crate::runs) fn continue_setup(cx: &mut Change<'_>, handle: RunHandle) {
    let before = cx.state.run(handle).current_setup();
    while let Some(position) = cx.state.run(handle).current_setup()
        && let step = cx.state.step(cx.state.run(handle).step(position))
        && (step.is_ended() || step.was_ready)
    {
        let has_failed = step.state == StepState::Failed && !step.tolerated;
        tables::runs::update(cx.state, handle, |run| {
            let retries = Arc::make_mut(run.retries.as_mut().expect("only a retry repeats setup steps"));
            retries.setup_failed = has_failed;
            if !has_failed {
                retries.setup.remove(0);
            }
        });
        if has_failed {
            sweep_run(cx, handle, Timer::Cancel(handle));
        }
    }

    if cx.state.run(handle).current_setup() != before {
        spend_on_steps(cx, handle);
        start_steps(cx, handle);
    }
}
