//! Data lineage: datasets, their windows, staleness and repairs. The commands are in `lineage/windows.rs`.
//!
//! ```text
//!   job with data ──> dataset ──> revisions: the datasets it reads
//!                        └──────> windows ──> materializations: run, revision and time
//!                                    └──────> staleness: time and cause
//! ```
//! Edges are not stored but derived: a window depends on the producer windows that overlap it
//! (`docs/design/schedules.md#lineage`).

mod address;
mod blocker;
mod edges;
mod freshness;
mod graph;
mod invariants;
mod links;
mod plan;
pub mod subject;
mod tables;
mod tally;
#[cfg(test)]
mod tests;
mod windows;

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use berth_types::id::{DatasetHandle, JobHandle, RunHandle, TenantHandle};
use berth_types::model::{
    Dataset, DatasetRevision, Materialization, Rebuild, RebuildState, StaleCause, WINDOWS_PER_PAGE, Window,
};
use berth_types::time::window::Grid;

use crate::State;
use crate::store::{Change, Shift};

pub use self::blocker::{Blocker, blocked_inputs, blocker_excluding, is_about_to_be_built, window_blocker};
pub use self::edges::lost_input;
pub use self::graph::{Graph, Vertex};
pub use self::plan::RepairPlan;
pub use self::tally::Tally;
pub use self::windows::start::has_new_input;

pub(crate) use self::blocker::{blocker_of_run, uris_to_check};
pub(crate) use self::edges::{inputs_of, windows_at};
pub(crate) use self::invariants::data_waits_have_blockers;
pub(crate) use self::plan::select_windows;
pub(crate) use self::tables::{OwnIndexes, OwnTables};
pub(crate) use self::windows::erasure::{erase_dataset_record, erase_store};
pub(crate) use self::windows::link::{
    declare_data, forget_store, link, relink_inherited, relink_variable, set_store, unlink_job,
};
pub(crate) use self::windows::notify::notify_repair_ended;
pub(crate) use self::windows::record::accept;
pub(crate) use self::windows::repair::{
    abandon_rebuilds, advance_repair, delete_rebuilds, repair, repair_after, requeue_failed_windows,
};
pub(crate) use self::windows::run::{
    begin_window, blocker_of_target, end_window, is_wait_satisfied, target_window_for,
};
pub(crate) use self::windows::start::{recheck_queued, start_queued, start_window};
pub(crate) use self::windows::{
    check_window, files_arrived, mark_readers, recheck_dataset, recheck_windows, superseding_repair,
    wake_readers,
};

/// A range that covers every time window of a dataset.
pub const ALL_WINDOWS: Range<u32> = 0..u32::MAX;

impl State {
    pub fn dataset(&self, handle: DatasetHandle) -> &Dataset {
        self.tables.datasets().get(&handle).expect("datasets are never removed")
    }

    /// Returns the dataset that a job produces, or `None` if the job declares no inputs or outputs.
    pub fn dataset_of(&self, job: JobHandle) -> Option<DatasetHandle> {
        let record = self.job(job);
        datasets_named(self, record.tenant, &record.name)
            .find(|dataset| self.dataset(*dataset).job == Some(job))
    }

    pub fn grid(&self, handle: DatasetHandle) -> Grid<'_> {
        let dataset = self.dataset(handle);
        Grid::new(dataset.size, self.tables.zones().get(&dataset.timezone).map_or(&[], |offsets| offsets))
    }

    pub fn revision(&self, dataset: DatasetHandle, number: u16) -> &Arc<DatasetRevision> {
        self.tables.dataset_revisions().get(&(dataset, number)).expect("dataset revisions are never removed")
    }

    pub fn current_revision(&self, dataset: DatasetHandle) -> &Arc<DatasetRevision> {
        self.revision(dataset, self.dataset(dataset).revision)
    }

    /// Returns all materializations of a dataset, ordered by window and then by time.
    pub fn materializations_in(
        &self,
        dataset: DatasetHandle,
    ) -> impl DoubleEndedIterator<Item = (Window, &Materialization)> {
        self.tables.materializations().range((dataset, 0)..=(dataset, u32::MAX)).flat_map(
            move |((_, page), records)| {
                records.iter().map(move |record| {
                    (Window { dataset, number: page * WINDOWS_PER_PAGE + u32::from(record.slot) }, record)
                })
            },
        )
    }

    pub fn stale_in(&self, dataset: DatasetHandle, numbers: Range<u32>) -> impl Iterator<Item = Window> {
        self.tables.stale().range(Window::range(dataset, numbers)).map(|(window, _)| *window)
    }

    pub fn is_stale(&self, window: Window) -> bool {
        self.tables.stale().get(&window).is_some()
    }

    /// Returns all windows that a repair covers, each with its rebuild state.
    pub fn rebuilds(&self, id: u64) -> impl Iterator<Item = (Window, RebuildState)> {
        let from = self.index.rebuild_states().range((id, RebuildState::Waiting, Window::FIRST)..);
        from.take_while(move |key| key.0 == id).map(|(_, state, window)| (*window, *state))
    }

    /// Returns the given datasets and everything upstream of them, in topological order with producers first.
    pub fn with_upstream(
        &self,
        datasets: impl DoubleEndedIterator<Item = DatasetHandle>,
    ) -> Vec<DatasetHandle> {
        let mut stack: Vec<(DatasetHandle, bool)> = datasets.rev().map(|dataset| (dataset, false)).collect();
        let mut seen = BTreeSet::new();
        let mut order = Vec::new();
        while let Some((dataset, expanded)) = stack.pop() {
            if expanded {
                order.push(dataset);
            } else if seen.insert(dataset) {
                stack.push((dataset, true));
                stack.extend(self.current_revision(dataset).producers().map(|producer| (producer, false)));
            }
        }
        order
    }

    /// Formats a dataset name, such as `acme/clean`.
    pub fn dataset_name(&self, handle: DatasetHandle) -> String {
        let dataset = self.dataset(handle);
        format!("{}/{}", self.tenant(dataset.tenant).name, dataset.name)
    }

    pub fn stale_reason(&self, window: Window) -> Option<String> {
        Some(match self.tables.stale().get(&window)?.cause {
            StaleCause::Input(input) if self.is_stale(input) => {
                format!("its input {} is stale", window_name(self, input))
            }
            StaleCause::Input(input) => format!("its input {} has changed", window_name(self, input)),
            StaleCause::NewerInput(input) => {
                format!("its input {} has changed, and its next run will read that", window_name(self, input))
            }
            StaleCause::Overlap(input) => {
                format!("its input {} was rewritten while it was being read", window_name(self, input))
            }
            StaleCause::Repair(id) => format!("repair {id} marked it for rebuilding"),
            StaleCause::LateFile => {
                "a file that it reads has arrived or changed since it was built".to_owned()
            }
            StaleCause::Moved => "its location or its inputs have changed since it was built".to_owned(),
            StaleCause::Failed => "its last run failed and may have modified its data".to_owned(),
        })
    }
}

fn datasets_named(state: &State, tenant: TenantHandle, name: &str) -> impl Iterator<Item = DatasetHandle> {
    let key = |dataset| (tenant, name.to_owned(), DatasetHandle(dataset));
    state.index.dataset_names().range(key(0)..=key(u32::MAX)).map(|(.., dataset)| *dataset)
}

fn datasets_of(state: &State, tenant: TenantHandle) -> impl Iterator<Item = DatasetHandle> {
    let from = state.index.dataset_names().range((tenant, String::new(), DatasetHandle(0))..);
    from.take_while(move |key| key.0 == tenant).map(|key| key.2)
}

/// Returns a time window's materializations (one record for each time it was built), oldest first.
fn materializations(state: &State, window: Window) -> &[Materialization] {
    let page = state.tables.materializations().get(&window.page()).map_or(&[][..], |page| page);
    let rest = &page[page.partition_point(|record| record.slot < window.slot())..];
    &rest[..rest.partition_point(|record| record.slot == window.slot())]
}

pub fn is_materialized(state: &State, window: Window) -> bool {
    !materializations(state, window).is_empty()
}

pub(crate) fn is_fresh(state: &State, window: Window) -> bool {
    is_materialized(state, window) && !state.is_stale(window)
}

/// Returns the unfinished runs that materialize a time window.
pub fn runs_for(state: &State, window: Window) -> impl Iterator<Item = RunHandle> {
    state
        .index
        .runs_of_window()
        .range((window, RunHandle(0))..=(window, RunHandle(u64::MAX)))
        .map(|(_, run)| *run)
}

/// Returns the unfinished repairs that still have to rebuild a window.
fn rebuilds_of(state: &State, window: Window) -> impl Iterator<Item = (u64, Rebuild)> {
    let all = state
        .tables
        .rebuilds()
        .range((window, 0)..=(window, u64::MAX))
        .map(|((_, id), rebuild)| (*id, *rebuild));
    all.filter(|(id, rebuild)| {
        !rebuild.state.is_finished()
            && state.tables.batches().get(id).is_some_and(|repair| repair.ended.is_none())
    })
}

fn rebuilds_in(state: &State, id: u64, phase: RebuildState) -> impl Iterator<Item = Window> {
    state
        .index
        .rebuild_states()
        .range((id, phase, Window::FIRST)..=(id, phase, Window::LAST))
        .map(|key| key.2)
}

/// Returns the unfinished runs of a repair.
pub(crate) fn runs_of_repair(state: &State, id: u64) -> impl Iterator<Item = RunHandle> {
    let windows = rebuilds_in(state, id, RebuildState::Running);
    windows.filter_map(move |window| state.run_with_id(state.tables.rebuilds().get(&(window, id))?.run?))
}

fn rebuilds_of_dataset(
    state: &State,
    id: u64,
    phase: RebuildState,
    dataset: DatasetHandle,
) -> impl DoubleEndedIterator<Item = Window> {
    let Range { start, end } = Window::range(dataset, ALL_WINDOWS);
    state.index.rebuild_states().range((id, phase, start)..(id, phase, end)).map(|key| key.2)
}

/// Formats the name of a dataset's time window, such as `acme/clean 2026-03-01T05`.
pub(crate) fn window_name(state: &State, window: Window) -> String {
    if state.is_table(window.dataset) {
        return state.dataset_name(window.dataset);
    }
    format!("{} {}", state.dataset_name(window.dataset), state.grid(window.dataset).name(&window.numbers()))
}

pub(crate) fn rewind_lineage(cx: &mut Change<'_>, shift: Shift) {
    tables::datasets::rewrite(cx.state, |dataset| shift.move_event(&mut dataset.notified));
}
