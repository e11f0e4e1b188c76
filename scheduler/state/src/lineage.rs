//! Reads what was made from what. `apply/data.rs` writes it.
//!
//! ```text
//!   job with data ──> stage ──> recipes: which stages it reads
//!                       └─────> windows ──> made: by which run, with which recipe, when
//!                                   └─────> stale: since when, and why
//! ```
//! No edge is stored. A window was made from the windows of its producers that overlap it (`docs/adr/0044`).

pub(crate) mod address;
mod blocker;
mod edges;
mod plan;
pub mod subject;
mod tally;
mod trace;

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

pub use blocker::Blocker;
pub use plan::RepairPlan;
pub use tally::Tally;
pub use trace::{Graph, Vertex};

use berth_types::id::{JobHandle, RunHandle, StageHandle, TenantHandle};
use berth_types::model::{Made, PAGE, Rebuild, RebuildState, Recipe, Stage, StaleCause, Window};
use berth_types::time::window::Grid;

use crate::State;

/// The numbers of all windows.
pub const ALWAYS: Range<u32> = 0..u32::MAX;

impl State {
    pub fn stage(&self, handle: StageHandle) -> &Stage {
        self.tables.stages.get(&handle).expect("stages are never removed")
    }

    pub(crate) fn stages_named(&self, tenant: TenantHandle, name: &str) -> impl Iterator<Item = StageHandle> {
        let key = |stage| (tenant, name.to_owned(), StageHandle(stage));
        self.index.links.named.range(key(0)..=key(u32::MAX)).map(|(.., stage)| *stage)
    }

    pub fn stages_of(&self, tenant: TenantHandle) -> impl Iterator<Item = StageHandle> {
        let from = self.index.links.named.range((tenant, String::new(), StageHandle(0))..);
        from.take_while(move |key| key.0 == tenant).map(|key| key.2)
    }

    /// `None` if the job declares no data.
    pub fn stage_of(&self, job: JobHandle) -> Option<StageHandle> {
        let record = self.job(job);
        self.stages_named(record.tenant, &record.name).find(|stage| self.stage(*stage).job == Some(job))
    }

    pub fn grid(&self, handle: StageHandle) -> Grid<'_> {
        let stage = self.stage(handle);
        Grid::new(stage.size, self.tables.zones.get(&stage.timezone).map_or(&[], |offsets| offsets))
    }

    pub fn recipe(&self, stage: StageHandle, number: u16) -> &Arc<Recipe> {
        self.tables.recipes.get(&(stage, number)).expect("recipes are never removed")
    }

    pub fn present_recipe(&self, stage: StageHandle) -> &Arc<Recipe> {
        self.recipe(stage, self.stage(stage).recipe)
    }

    /// Each time that a window was made, the latest last.
    pub fn times_made(&self, window: Window) -> &[Made] {
        let page = self.tables.made.get(&window.page()).map_or(&[][..], |page| page);
        let rest = &page[page.partition_point(|made| made.slot < window.slot())..];
        &rest[..rest.partition_point(|made| made.slot == window.slot())]
    }

    /// All that a stage has made, by window and then by time.
    pub fn made_in(&self, stage: StageHandle) -> impl DoubleEndedIterator<Item = (Window, &Made)> {
        self.tables.made.range((stage, 0)..=(stage, u32::MAX)).flat_map(move |((_, page), records)| {
            records
                .iter()
                .map(move |made| (Window { stage, number: page * PAGE + u32::from(made.slot) }, made))
        })
    }

    pub fn stale_in(&self, stage: StageHandle, numbers: Range<u32>) -> impl Iterator<Item = Window> {
        self.tables.stale.range(Window::range(stage, numbers)).map(|(window, _)| *window)
    }

    pub fn is_made(&self, window: Window) -> bool {
        !self.times_made(window).is_empty()
    }

    pub fn is_stale(&self, window: Window) -> bool {
        self.tables.stale.get(&window).is_some()
    }

    pub fn is_fresh(&self, window: Window) -> bool {
        self.is_made(window) && !self.is_stale(window)
    }

    /// The runs for a window that are not over.
    pub(crate) fn runs_for(&self, window: Window) -> impl Iterator<Item = RunHandle> {
        self.index
            .links
            .runs
            .range((window, RunHandle(0))..=(window, RunHandle(u64::MAX)))
            .map(|(_, run)| *run)
    }

    /// The repairs that still have to make a window.
    pub(crate) fn rebuilds_of(&self, window: Window) -> impl Iterator<Item = (u64, Rebuild)> {
        let all = self
            .tables
            .rebuilds
            .range((window, 0)..=(window, u64::MAX))
            .map(|((_, id), rebuild)| (*id, *rebuild));
        all.filter(|(id, rebuild)| {
            !rebuild.state.is_over()
                && self.tables.repairs.get(id).is_some_and(|repair| repair.ended.is_none())
        })
    }

    pub(crate) fn rebuilds_in(&self, id: u64, state: RebuildState) -> impl Iterator<Item = Window> {
        self.index
            .links
            .rebuilds
            .range((id, state, Window::FIRST)..=(id, state, Window::LAST))
            .map(|key| key.2)
    }

    pub(crate) fn rebuilds_of_stage(
        &self,
        id: u64,
        state: RebuildState,
        stage: StageHandle,
    ) -> impl DoubleEndedIterator<Item = Window> {
        let Range { start, end } = Window::range(stage, ALWAYS);
        self.index.links.rebuilds.range((id, state, start)..(id, state, end)).map(|key| key.2)
    }

    /// All windows of a repair.
    pub fn rebuilds(&self, id: u64) -> impl Iterator<Item = (Window, RebuildState)> {
        let from = self.index.links.rebuilds.range((id, RebuildState::Waiting, Window::FIRST)..);
        from.take_while(move |key| key.0 == id).map(|(_, state, window)| (*window, *state))
    }

    /// These stages and all that they read, directly or not. Each comes after its producers.
    pub fn with_producers(&self, stages: impl DoubleEndedIterator<Item = StageHandle>) -> Vec<StageHandle> {
        let mut left: Vec<(StageHandle, bool)> = stages.rev().map(|stage| (stage, false)).collect();
        let (mut seen, mut order) = (BTreeSet::new(), Vec::new());
        while let Some((stage, has_producers)) = left.pop() {
            if has_producers {
                order.push(stage);
            } else if seen.insert(stage) {
                left.push((stage, true));
                left.extend(self.present_recipe(stage).producers().map(|producer| (producer, false)));
            }
        }
        order
    }

    /// `acme/clean`
    pub fn stage_name(&self, handle: StageHandle) -> String {
        let stage = self.stage(handle);
        format!("{}/{}", self.tenant(stage.tenant).name, stage.name)
    }

    /// `acme/clean 2026-03-01T05`
    pub fn window_name(&self, window: Window) -> String {
        format!("{} {}", self.stage_name(window.stage), self.grid(window.stage).name(&window.numbers()))
    }

    pub fn why_stale(&self, window: Window) -> Option<String> {
        Some(match self.tables.stale.get(&window)?.cause {
            StaleCause::Input(input) if self.is_stale(input) => {
                format!("its input {} is stale", self.window_name(input))
            }
            StaleCause::Input(input) => format!("its input {} has changed", self.window_name(input)),
            StaleCause::Repair(id) => format!("repair {id} has named it as bad"),
            StaleCause::Failed => "its last run has not succeeded, and may have changed it".to_owned(),
        })
    }
}
