//! Estimates durations from finished runs, after Tsafrir, Etsion and Feitelson, "Backfilling Using System-Generated
//! Predictions Rather than User Runtime Estimates" (IEEE TPDS 2007).
//!
//! Backfilling lets a task use capacity that is reserved for another if it is expected to finish in time. For
//! a task without a timeout, that expectation comes from here. A *step* is one entry of a job's task list
//! within one run. It can be an array of tasks, or a *gang* whose tasks all start together. The estimates are
//! maxima, because an underestimate delays the task that holds the reservation.

use berth_state::State;
use berth_types::id::RunHandle;
use berth_types::model::{Step, StepState};
use berth_types::time::{Millis, Timestamp};

/// The number of the cluster's latest steps in which to look for durations.
const STEPS_EXAMINED: usize = 512;
/// The number of a job's earlier runs in which to look for durations.
const RUNS_EXAMINED: usize = 16;
/// Longer jobs get no estimate. They gain little from an early start, and an error delays others by hours.
const ESTIMATE_MAX: Millis = Millis::from_secs(3600);

/// Returns the step's longest duration in the latest runs of the same spec, if it has succeeded in one of them.
///
/// Returns `None` if there is no such run, or if the estimate exceeds `ESTIMATE_MAX`.
pub(super) fn usual_duration(state: &State, step: &Step) -> Option<Millis> {
    let run = state.run(step.run);
    let earlier = (run.job, Timestamp(0), RunHandle(0))..(run.job, run.created, step.run);
    let latest = state.index().runs_of_job().range(earlier).rev().take(RUNS_EXAMINED);
    let alike = latest.map(|(_, _, other)| state.run(*other)).filter(|other| other.spec == run.spec);

    let steps: Vec<_> = alike.map(|other| state.step(other.step(step.position))).collect();
    let finished = steps.iter().filter_map(|step| batch_duration(state, step)).max()?;

    // Short runs finish first, so finished runs alone would bias the estimate downward. Assume that the steps
    // which are running are halfway done: one that started 10 minutes ago counts as 20 minutes.
    let starts = steps.iter().filter(|step| step.live > 0).filter_map(|step| step.times.placed());
    let longest = starts.map(|placed| Millis(2 * state.time().since(placed).0)).fold(finished, Millis::max);
    (longest <= ESTIMATE_MAX).then_some(longest)
}

/// Returns the longest duration among the cluster's latest batch tasks and gangs.
pub(super) fn longest_recent_duration(state: &State) -> Millis {
    let handles = (0..state.tables().header.next.run).rev().take(STEPS_EXAMINED);
    let runs =
        handles.filter_map(|run| state.tables().runs().get(RunHandle(run))).filter(|run| !run.compacting);
    let steps = runs.flat_map(|run| run.step_handles()).take(STEPS_EXAMINED).map(|step| state.step(step));

    // An array can take much longer than any of its tasks.
    let at_once = steps.filter(|step| runs_at_once(state, step));
    at_once.filter_map(|step| batch_duration(state, step)).max().unwrap_or_default()
}

/// Returns whether a step is a single task or a gang.
pub(super) fn runs_at_once(state: &State, step: &Step) -> bool {
    step.size == 1 || state.task_spec(step).placement.gang
}

/// Returns the time from the first placement of a successful batch step to the end of its last task.
fn batch_duration(state: &State, step: &Step) -> Option<Millis> {
    let spec = state.task_spec(step);
    if step.state != StepState::Succeeded || spec.service.is_some() || spec.control().is_some() {
        return None;
    }
    step.times.duration()
}
