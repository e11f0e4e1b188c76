use berth_planner::explain;
use berth_proto::convert::reason;
use berth_proto::v1;
use berth_state::State;
use berth_types::id::{JobHandle, RunHandle, RunId, StepHandle};
use berth_types::job_spec::{Count, Upon};
use berth_types::model::{RunCause, RunState, RunSummary, Step, StepState};
use berth_types::reason::EndReason;

use super::task::silence;
use crate::api::runs::list::FoundRun;

/// The most jobs that are listed as held up by a run.
const HELD_UP_MAX: usize = 20;

/// A run without its steps.
pub(in crate::api) fn run(state: &State, handle: RunHandle) -> v1::RunView {
    let run = state.run(handle);
    let job = state.job(run.job);
    let steps = || run.step_handles().filter_map(|step| state.tables().steps.get(step));
    let sum = |count: fn(&Step) -> u32| steps().map(|step| u64::from(count(step))).sum();
    let sizes = steps().filter_map(|step| known_size(step, &state.task_spec(step).count)).map(u64::from);
    let (run_state, end, cancelled_by, ended_ms) = match &run.state {
        RunState::Waiting(_) => (v1::RunState::Waiting, None, String::new(), None),
        RunState::Active => (v1::RunState::Active, None, String::new(), None),
        RunState::Cancelling { by, .. } => (v1::RunState::Cancelling, None, by.clone(), None),
        RunState::Ended { reason, at } => (v1::RunState::Ended, Some(reason), String::new(), Some(at.0)),
    };
    let window = run.making.as_ref().map(|making| making.window);
    v1::RunView {
        id: run.id.to_string(),
        tenant: state.tenant(job.tenant).name.clone(),
        job: job.name.clone(),
        version: run.version,
        state: run_state.into(),
        reason: end.map(reason::to_proto),
        cancelled_by,
        cause: cause(run.cause).to_owned(),
        nominal_ms: run.nominal.0,
        created_ms: run.created.0,
        ended_ms,
        tasks: sizes.sum(),
        tasks_succeeded: sum(|step| step.succeeded),
        tasks_failed: sum(|step| step.failed),
        tasks_running: sum(|step| step.live),
        stale: run.outdated,
        newer_version: if job.version > run.version { job.version } else { 0 },
        window: window.map(|window| state.grid(window.stage).name(&window.numbers())).unwrap_or_default(),
        follows: run
            .follows
            .and_then(|run| state.tables().runs.get(run))
            .map(|run| run.id.to_string())
            .unwrap_or_default(),
        params: run.params.iter().flat_map(|params| (**params).clone()).collect(),
        retries: run.retries.as_ref().map(|retries| v1::RunRetries {
            count: retries.count,
            at_ms: retries.at.0,
            by: retries.by.clone(),
        }),
        ..Default::default()
    }
}

pub(in crate::api) fn run_with_steps(state: &State, handle: RunHandle) -> v1::RunView {
    let steps = state.run(handle).step_handles().filter(|handle| state.tables().steps.get(*handle).is_some());
    let steps = steps.map(|handle| step(state, handle)).collect();
    v1::RunView { steps, holds_up: held_up_by(state, handle), ..run(state, handle) }
}

/// The jobs that do not start, or wait, because a run has failed: those that follow its job, directly or through
/// others.
fn held_up_by(state: &State, handle: RunHandle) -> Vec<String> {
    let run = state.run(handle);
    match &run.state {
        RunState::Ended { reason, .. } if !reason.is_success() && !run.alone => {}
        RunState::Ended { .. } | RunState::Active | RunState::Cancelling { .. } | RunState::Waiting(_) => {
            return Vec::new();
        }
    }
    let mut found: Vec<JobHandle> = Vec::new();
    let mut left = vec![run.job];
    while let Some(job) = left.pop() {
        for follower in state.followers_of(job) {
            let after = state.spec(state.job(follower).spec).after.as_ref();
            let waits = after.is_some_and(|after| after.on == Upon::Succeeded);
            if waits && !found.contains(&follower) && found.len() < HELD_UP_MAX {
                found.push(follower);
                left.push(follower);
            }
        }
    }
    found.into_iter().map(|job| state.job(job).name.clone()).collect()
}

/// A run without its steps, or its summary.
pub(in crate::api) fn found_run(state: &State, found: FoundRun) -> v1::RunView {
    match found {
        FoundRun::Kept(handle) => run(state, handle),
        FoundRun::Summary(id) => {
            let record = state.tables().summaries.get(&id).expect("a summary that was found exists");
            summary(state, id, record)
        }
    }
}

/// The summary that is kept of an old run.
pub(in crate::api) fn summary(state: &State, id: RunId, summary: &RunSummary) -> v1::RunView {
    let job = state.job(summary.job);
    v1::RunView {
        id: id.to_string(),
        tenant: state.tenant(job.tenant).name.clone(),
        job: job.name.clone(),
        version: summary.version,
        state: v1::RunState::Ended.into(),
        reason: Some(reason::to_proto(&summary.reason)),
        cause: cause(summary.cause).to_owned(),
        nominal_ms: summary.nominal.0,
        created_ms: summary.created.0,
        ended_ms: Some(summary.ended.0),
        tasks: summary.tasks,
        tasks_succeeded: summary.succeeded,
        tasks_failed: summary.tasks - summary.succeeded,
        collapsed: true,
        ..Default::default()
    }
}

/// A step with its counts, and with the reason for its waiting, if it waits.
pub(in crate::api) fn step(state: &State, handle: StepHandle) -> v1::StepView {
    let step = state.step(handle);
    let spec = state.task_spec(step);
    let step_state = match step.state {
        StepState::Waiting => v1::StepState::Waiting,
        StepState::Open => v1::StepState::Open,
        StepState::Succeeded => v1::StepState::Succeeded,
        StepState::Skipped => v1::StepState::Skipped,
        StepState::Failed => match step.first_failure {
            Some(EndReason::Cancelled(_)) => v1::StepState::Cancelled,
            _ => v1::StepState::Failed,
        },
    };
    v1::StepView {
        name: spec.name.clone(),
        state: step_state.into(),
        size: known_size(step, &spec.count),
        ready: step.ready(),
        live: step.live,
        backoff: step.backoff + step.to_retry(),
        succeeded: step.succeeded,
        failed: step.failed,
        wait: explain::step_waits(state, handle).as_ref().map(reason::wait_to_proto),
        first_failure: step.first_failure.as_ref().map(reason::to_proto),
        array: spec.count != Count::Single,
        silence: explain::silence_of_step(state, handle).map(|one| silence(state, one)),
        mark: step.mark.as_ref().map(|mark| v1::TaskMark {
            by: mark.by.clone(),
            note: mark.note.clone(),
            at_ms: mark.at.0,
        }),
        note: state.last_note(step).filter(|_| step.is_ended()).unwrap_or_default().to_owned(),
    }
}

/// The size of a step; `None` if it is not known yet. The spec may know the size before the step opens, or if
/// it never opens.
fn known_size(step: &Step, count: &Count) -> Option<u32> {
    let opened = match step.state {
        StepState::Waiting | StepState::Skipped => false,
        StepState::Open | StepState::Succeeded => true,
        // A step that fails because an earlier one failed was never opened. A step without tasks succeeds, so
        // its size 0 does not matter here.
        StepState::Failed => step.size > 0,
    };
    match count {
        _ if opened => Some(step.size),
        Count::Single => Some(1),
        Count::Fixed(size) => Some(*size),
        Count::Each(values) => u32::try_from(values.len()).ok(),
        Count::LengthOf { .. } => None,
    }
}

fn cause(cause: RunCause) -> &'static str {
    match cause {
        RunCause::Manual(_) => "manual",
        RunCause::Schedule { .. } => "schedule",
        RunCause::After => "after",
        RunCause::Backfill { .. } => "backfill",
        RunCause::Inputs { .. } => "inputs",
        RunCause::Repair { .. } => "repair",
        RunCause::Arrivals { .. } => "events",
    }
}
