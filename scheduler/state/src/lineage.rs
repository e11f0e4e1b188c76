//! Data lineage queries. `apply/data.rs` maintains the underlying tables.
//!
//! ```text
//!   job with data ──> dataset ──> revisions: the datasets it reads
//!                        └──────> windows ──> materializations: run, revision and time
//!                                    └──────> staleness: time and cause
//! ```
//! Edges are not stored but derived: a window depends on the producer windows that overlap it
//! (`docs/adr/0044`).

pub(crate) mod address;
mod blocker;
mod edges;
mod plan;
pub mod subject;
mod tally;
mod graph;

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

pub use blocker::Blocker;
pub use graph::{Graph, Vertex};
pub use plan::RepairPlan;
pub use tally::Tally;

use berth_types::id::{DatasetHandle, JobHandle, RunHandle, TenantHandle};
use berth_types::model::{
    Dataset, DatasetRevision, Materialization, Rebuild, RebuildState, StaleCause, WINDOWS_PER_PAGE, Window,
};
use berth_types::time::window::Grid;

use crate::State;

/// A range that covers every time window of a dataset.
pub const ALL_WINDOWS: Range<u32> = 0..u32::MAX;

impl State {
    pub fn dataset(&self, handle: DatasetHandle) -> &Dataset {
        self.tables.datasets.get(&handle).expect("datasets are never removed")
    }

    pub(crate) fn datasets_named(
        &self,
        tenant: TenantHandle,
        name: &str,
    ) -> impl Iterator<Item = DatasetHandle> {
        let key = |dataset| (tenant, name.to_owned(), DatasetHandle(dataset));
        self.index.links.named.range(key(0)..=key(u32::MAX)).map(|(.., dataset)| *dataset)
    }

    pub fn datasets_of(&self, tenant: TenantHandle) -> impl Iterator<Item = DatasetHandle> {
        let from = self.index.links.named.range((tenant, String::new(), DatasetHandle(0))..);
        from.take_while(move |key| key.0 == tenant).map(|key| key.2)
    }

    /// Returns the dataset that a job produces, or `None` if the job declares no inputs or outputs.
    pub fn dataset_of(&self, job: JobHandle) -> Option<DatasetHandle> {
        let record = self.job(job);
        self.datasets_named(record.tenant, &record.name)
            .find(|dataset| self.dataset(*dataset).job == Some(job))
    }

    pub fn grid(&self, handle: DatasetHandle) -> Grid<'_> {
        let dataset = self.dataset(handle);
        Grid::new(dataset.size, self.tables.zones.get(&dataset.timezone).map_or(&[], |offsets| offsets))
    }

    pub fn revision(&self, dataset: DatasetHandle, number: u16) -> &Arc<DatasetRevision> {
        self.tables.dataset_revisions.get(&(dataset, number)).expect("dataset revisions are never removed")
    }

    pub fn current_revision(&self, dataset: DatasetHandle) -> &Arc<DatasetRevision> {
        self.revision(dataset, self.dataset(dataset).revision)
    }

    /// Returns a time window's materializations (one record for each time it was built), oldest first.
    pub fn materializations(&self, window: Window) -> &[Materialization] {
        let page = self.tables.materializations.get(&window.page()).map_or(&[][..], |page| page);
        let rest = &page[page.partition_point(|record| record.slot < window.slot())..];
        &rest[..rest.partition_point(|record| record.slot == window.slot())]
    }

    /// Returns all materializations of a dataset, ordered by window and then by time.
    pub fn materializations_in(
        &self,
        dataset: DatasetHandle,
    ) -> impl DoubleEndedIterator<Item = (Window, &Materialization)> {
        self.tables.materializations.range((dataset, 0)..=(dataset, u32::MAX)).flat_map(
            move |((_, page), records)| {
                records.iter().map(move |record| {
                    (Window { dataset, number: page * WINDOWS_PER_PAGE + u32::from(record.slot) }, record)
                })
            },
        )
    }

    pub fn stale_in(&self, dataset: DatasetHandle, numbers: Range<u32>) -> impl Iterator<Item = Window> {
        self.tables.stale.range(Window::range(dataset, numbers)).map(|(window, _)| *window)
    }

    pub fn is_materialized(&self, window: Window) -> bool {
        !self.materializations(window).is_empty()
    }

    pub fn is_stale(&self, window: Window) -> bool {
        self.tables.stale.get(&window).is_some()
    }

    pub fn is_fresh(&self, window: Window) -> bool {
        self.is_materialized(window) && !self.is_stale(window)
    }

    /// Returns the unfinished runs that materialize a time window.
    pub(crate) fn runs_for(&self, window: Window) -> impl Iterator<Item = RunHandle> {
        self.index
            .links
            .runs
            .range((window, RunHandle(0))..=(window, RunHandle(u64::MAX)))
            .map(|(_, run)| *run)
    }

    /// Returns the unfinished repairs that still have to rebuild a window.
    pub(crate) fn rebuilds_of(&self, window: Window) -> impl Iterator<Item = (u64, Rebuild)> {
        let all = self
            .tables
            .rebuilds
            .range((window, 0)..=(window, u64::MAX))
            .map(|((_, id), rebuild)| (*id, *rebuild));
        all.filter(|(id, rebuild)| {
            !rebuild.state.is_finished()
                && self.tables.batches.get(id).is_some_and(|repair| repair.ended.is_none())
        })
    }

    pub(crate) fn rebuilds_in(&self, id: u64, state: RebuildState) -> impl Iterator<Item = Window> {
        self.index
            .links
            .rebuilds
            .range((id, state, Window::FIRST)..=(id, state, Window::LAST))
            .map(|key| key.2)
    }

    /// Returns the unfinished runs of a repair.
    pub(crate) fn runs_of_repair(&self, id: u64) -> impl Iterator<Item = RunHandle> {
        let windows = self.rebuilds_in(id, RebuildState::Running);
        windows.filter_map(move |window| self.run_with_id(self.tables.rebuilds.get(&(window, id))?.run?))
    }

    pub(crate) fn rebuilds_of_dataset(
        &self,
        id: u64,
        state: RebuildState,
        dataset: DatasetHandle,
    ) -> impl DoubleEndedIterator<Item = Window> {
        let Range { start, end } = Window::range(dataset, ALL_WINDOWS);
        self.index.links.rebuilds.range((id, state, start)..(id, state, end)).map(|key| key.2)
    }

    /// Returns all windows that a repair covers, each with its rebuild state.
    pub fn rebuilds(&self, id: u64) -> impl Iterator<Item = (Window, RebuildState)> {
        let from = self.index.links.rebuilds.range((id, RebuildState::Waiting, Window::FIRST)..);
        from.take_while(move |key| key.0 == id).map(|(_, state, window)| (*window, *state))
    }

    /// Returns the given datasets and everything upstream of them, in topological order with producers first.
    pub fn with_upstream(
        &self,
        datasets: impl DoubleEndedIterator<Item = DatasetHandle>,
    ) -> Vec<DatasetHandle> {
        let mut stack: Vec<(DatasetHandle, bool)> = datasets.rev().map(|dataset| (dataset, false)).collect();
        let (mut seen, mut order) = (BTreeSet::new(), Vec::new());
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

    /// Formats the name of a dataset's time window, such as `acme/clean 2026-03-01T05`.
    pub fn window_name(&self, window: Window) -> String {
        format!("{} {}", self.dataset_name(window.dataset), self.grid(window.dataset).name(&window.numbers()))
    }

    pub fn stale_reason(&self, window: Window) -> Option<String> {
        Some(match self.tables.stale.get(&window)?.cause {
            StaleCause::Input(input) if self.is_stale(input) => {
                format!("its input {} is stale", self.window_name(input))
            }
            StaleCause::Input(input) => format!("its input {} has changed", self.window_name(input)),
            StaleCause::Repair(id) => format!("repair {id} marked it for rebuilding"),
            StaleCause::Failed => "its last run failed and may have modified its data".to_owned(),
        })
    }
}
