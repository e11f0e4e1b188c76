//! Says why a backfill or a repair does not proceed.

use berth_state::State;
use berth_state::lineage::{self, Tally};
use berth_state::runs::ALL_DATES;
use berth_types::id::RunId;
use berth_types::job_spec::ProgramSpec;
use berth_types::model::{BatchState, DateState, RebuildState, Run, RunCause, RunState, Window};

use super::diagnosis::Remedy;
use super::waits::run_wait_reason;

/// Maximum number of windows per dataset that [`repair_note`] examines.
const EXAMINED_MAX: usize = 100;

/// Explains why a backfill has failed, or why none of its runs is in progress.
pub fn backfill_note(state: &State, id: u64) -> Option<String> {
    let batch = state.tables().batches().get(&id)?;
    let backfill = batch.backfill()?;

    if batch.state == BatchState::Failed {
        let (date, _) = backfill.dates.iter().find(|(_, state)| *state == DateState::Failed)?;
        let resume = Remedy::ResumeBatch(id).describe(state);
        return Some(format!("the run for {} failed; fix the job, then run {resume}", date.rfc3339()));
    }

    let is_own = |run: &&Run| matches!(run.cause, RunCause::Backfill { id: own, .. } if own == id);
    if state.index().running_runs_of(backfill.job).any(|run| is_own(&state.run(run))) {
        return None;
    }

    let waiting = state.index().waiting_runs_of(backfill.job, ALL_DATES);
    let first_waiting = waiting.map(|run| state.run(run)).find(is_own)?;
    let reason = run_wait_reason(state, first_waiting)?;
    Some(format!("waiting: {reason}"))
}

/// Explains why windows of one dataset have failed, are left stale, or are waiting for something outside the repair.
/// Only the first of these that applies is reported.
///
/// `id` identifies the repair, and is `None` for one that is only planned. Inputs for which `is_in_repair` holds are not
/// reported as blockers, because the repair itself will rebuild them.
pub fn repair_note(
    state: &State,
    tally: &Tally,
    id: Option<u64>,
    is_in_repair: impl Fn(Window) -> bool,
) -> Option<String> {
    let run_of = |window| state.tables().rebuilds().get(&(window, id?))?.run;
    let first = |filter| tally.in_state(filter).take(EXAMINED_MAX);

    if let Some(id) = id
        && let Some(run) = first(RebuildState::Failed).find_map(run_of)
    {
        return Some(format!(
            "run {run} failed; fix the job, then run {}",
            Remedy::ResumeBatch(id).describe(state)
        ));
    }

    if let Some(window) = first(RebuildState::LeftStale).next() {
        return Some(format!("remains stale because {}", left_stale_reason(state, window)));
    }

    let mut running = first(RebuildState::Running).filter_map(run_of);
    if let Some(run) = running.find(|run| waits_for_external(state, *run)) {
        return Some(format!(
            "waiting for a condition or an external input; run `berth run show {run}` for details"
        ));
    }

    let first_run = first(RebuildState::Running).find_map(|window| state.run_with_id(run_of(window)?));
    if let Some(run) = first_run.map(|run| state.run(run))
        && matches!(run.state, RunState::Waiting(_))
        && let Some(reason) = run_wait_reason(state, run)
    {
        return Some(format!("waiting: {reason}"));
    }

    let blocker = first(RebuildState::Waiting)
        .find_map(|window| lineage::blocker_excluding(state, window, &is_in_repair))?;
    Some(format!("waiting: {}", blocker.describe(state)))
}

fn left_stale_reason(state: &State, window: Window) -> String {
    if state.dataset(window.dataset).job.is_none() {
        return "the job was deleted or its time windows have changed".to_owned();
    }

    match lineage::lost_input(state, window, |_, _| true) {
        Some(input) => format!(
            "{} no longer writes this job's input; once the input is correct, run {} to rebuild this job's data",
            state.dataset_name(input.dataset),
            Remedy::RepairStale(window.dataset).describe(state)
        ),
        None => {
            "the repair is not authorized to run this job; the job's tenant is notified instead".to_owned()
        }
    }
}

fn waits_for_external(state: &State, run: RunId) -> bool {
    let run = state.run_with_id(run).map(|run| state.run(run));
    let mut steps = run.iter().flat_map(|run| run.step_handles()).map(|step| state.step(step));
    steps.any(|step| step.live > 0 && matches!(state.task_spec(step).program, ProgramSpec::Wait(_)))
}
