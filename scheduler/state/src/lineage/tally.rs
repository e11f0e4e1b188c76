//! Summarizes a repair per dataset: progress, blockers and estimated remaining time.
//!
//! A dataset is the output of one job, divided into time windows. A repair rebuilds some windows and
//! everything downstream of them, with one run per window, so it usually spans several datasets.

use std::collections::BTreeMap;

use berth_types::id::{DatasetHandle, RunId};
use berth_types::job_spec::ProgramSpec;
use berth_types::model::{RebuildState, RunState, Window};
use berth_types::time::Millis;

use super::blocker::blocker_excluding;
use super::edges::lost_input;
use crate::State;

/// Maximum number of windows per dataset that [`Tally::note`] examines.
const EXAMINED_MAX: usize = 100;

/// The progress of a repair in one dataset: the rebuild state of each window, by window number.
#[derive(Debug)]
pub struct Tally {
    pub dataset: DatasetHandle,
    pub windows: BTreeMap<u32, RebuildState>,
}

impl Tally {
    /// Groups rebuilds by dataset, in topological order with producers first.
    pub fn of(state: &State, rebuilds: impl Iterator<Item = (Window, RebuildState)>) -> Vec<Tally> {
        let mut datasets: BTreeMap<DatasetHandle, BTreeMap<u32, RebuildState>> = BTreeMap::new();
        for (window, rebuild) in rebuilds {
            datasets.entry(window.dataset).or_default().insert(window.number, rebuild);
        }

        let order = state.with_upstream(datasets.keys().copied());
        order
            .into_iter()
            .filter_map(|dataset| Some(Tally { dataset, windows: datasets.remove(&dataset)? }))
            .collect()
    }

    pub fn count(&self, filter: RebuildState) -> usize {
        self.in_state(filter).count()
    }

    /// Estimates the duration of the remaining runs, assuming that datasets are rebuilt one at a time.
    pub fn estimated_duration(&self, state: &State, max_parallel: u32) -> Millis {
        let left = self.windows.values().filter(|rebuild| !rebuild.is_finished()).count() as u64;
        let rounds = left.div_ceil(max_parallel.max(1).into());
        let run_duration = state.dataset(self.dataset).cost.duration;
        Millis(run_duration.0.saturating_mul(rounds))
    }

    /// Explains why windows have failed, are left stale, or are waiting for something outside the repair.
    /// Only the first of these that applies is reported.
    ///
    /// `id` identifies the repair, and is `None` for one that is only planned. Inputs for which
    /// `is_in_repair` holds are not reported as blockers, because the repair itself will rebuild them.
    pub fn note(
        &self,
        state: &State,
        id: Option<u64>,
        is_in_repair: impl Fn(Window) -> bool,
    ) -> Option<String> {
        let run_of = |window| state.tables.rebuilds().get(&(window, id?))?.run;
        let first = |filter| self.in_state(filter).take(EXAMINED_MAX);

        if let Some(id) = id
            && let Some(run) = first(RebuildState::Failed).find_map(run_of)
        {
            return Some(format!("run {run} failed; fix the job, then run `berth batch resume {id}`"));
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
            && let Some(reason) = state.run_wait_reason(run)
        {
            return Some(format!("waiting: {reason}"));
        }

        let blocker = first(RebuildState::Waiting)
            .find_map(|window| blocker_excluding(state, window, &is_in_repair))?;
        Some(format!("waiting: {}", blocker.describe(state)))
    }

    fn in_state(&self, filter: RebuildState) -> impl Iterator<Item = Window> {
        let numbers = self.windows.iter().filter(move |(_, rebuild)| **rebuild == filter);
        numbers.map(|(number, _)| Window { dataset: self.dataset, number: *number })
    }
}

fn left_stale_reason(state: &State, window: Window) -> String {
    if state.dataset(window.dataset).job.is_none() {
        return "the job was deleted or its time windows have changed".to_owned();
    }

    match lost_input(state, window, |_, _| true) {
        Some(input) => format!(
            "{} no longer writes this job's input; once the input is correct, run `berth repair {} \
            --stale` to rebuild this job's data",
            state.dataset_name(input.dataset),
            state.dataset_name(window.dataset)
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
