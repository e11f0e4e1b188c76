//! Summarizes a repair per dataset: progress and estimated remaining time.
//!
//! A dataset is the output of one job, divided into time windows. A repair rebuilds some windows and
//! everything downstream of them, with one run per window, so it usually spans several datasets.

use std::collections::BTreeMap;

use berth_types::id::DatasetHandle;
use berth_types::model::{Rebuild, RebuildState, Window};
use berth_types::time::Millis;

use super::materializations;
use crate::State;

/// The progress of a repair in one dataset: the rebuild state of each window, by window number.
#[derive(Debug)]
pub struct Tally {
    pub dataset: DatasetHandle,
    pub windows: BTreeMap<u32, RebuildState>,
}

impl State {
    /// Returns true if a repair is done with a window that nobody has rebuilt, because its inputs have kept their versions.
    pub fn is_spared(&self, repair: u64, window: Window) -> bool {
        let is_done = |rebuild: &Rebuild| rebuild.state == RebuildState::Done && rebuild.run.is_none();
        let built = materializations(self, window).last();
        !self.is_at_level_1()
            && self.tables.rebuilds().get(&(window, repair)).is_some_and(is_done)
            && built
                .zip(self.tables.batches().get(&repair))
                .is_some_and(|(built, batch)| built.ended <= batch.created)
    }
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

    /// Returns the windows whose rebuild is in this state.
    pub fn in_state(&self, filter: RebuildState) -> impl Iterator<Item = Window> {
        let numbers = self.windows.iter().filter(move |(_, rebuild)| **rebuild == filter);
        numbers.map(|(number, _)| Window { dataset: self.dataset, number: *number })
    }
}
