//! Notifications about stale windows, rebuilt windows and finished repairs.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use berth_types::id::StageHandle;
use berth_types::job_spec::Occasion;
use berth_types::model::{DataNews, News, RebuildState, Repair, StaleCause, Window};
use berth_types::time::Millis;
use berth_types::time::window::format::shown;

use crate::apply::Change;
use crate::lineage::ALWAYS;

/// Further stale windows of a stage are no news for this time.
const QUIET: Millis = Millis::from_secs(3600);

impl Change<'_> {
    /// Says nothing if the window will be made again without a person.
    pub(super) fn tell_of_stale(&mut self, window: Window) {
        let has_failed =
            self.state.tables.stale.get(&window).is_some_and(|stale| stale.cause == StaleCause::Failed);
        let is_rebuilt =
            self.rebuilds_by_itself(window.stage) && !has_failed && !self.state.has_lost_input(window);
        let is_known = || {
            self.state.stage(window.stage).told + QUIET > self.now
                && self.state.stale_in(window.stage, ALWAYS).nth(1).is_some()
        };
        if !is_rebuilt && self.state.rebuilds_of(window).next().is_none() && !is_known() {
            self.tell_of_stale_stage(window);
        }
    }

    /// A window has got a new state in a repair. When all of its stage are over, their consumers are told.
    pub(super) fn tell_of_rebuild(&mut self, id: u64, window: Window, state: RebuildState) {
        if state == RebuildState::LeftStale && self.state.is_stale(window) {
            self.tell_of_stale(window);
        }
        if state.is_over() && self.first_open(id, window.stage).is_none() {
            self.tell_of_done(id, window.stage);
        }
    }

    fn first_open(&self, id: u64, stage: StageHandle) -> Option<Window> {
        let open = [RebuildState::Failed, RebuildState::Waiting, RebuildState::Ready, RebuildState::Running];
        open.into_iter().find_map(|state| self.state.rebuilds_of_stage(id, state, stage).next())
    }

    fn tell_of_done(&mut self, id: u64, stage: StageHandle) {
        let done = || self.state.rebuilds_of_stage(id, RebuildState::Done, stage);
        let ends = done().next().zip(done().next_back());
        if let Some((first, last)) = ends {
            self.tell_of_rebuilt(stage, &(first.number..last.number + 1));
        }
    }

    fn tell_of_stale_stage(&mut self, window: Window) {
        let (stage, now) = (window.stage, self.now);
        self.state.tables.stages.update(&stage, |stage| stage.told = now);
        let (name, why) = (
            self.state.grid(stage).name(&window.numbers()),
            self.state.why_stale(window).unwrap_or_default(),
        );
        let command = format!("berth repair {} --stale --dry-run", self.state.stage_name(stage));
        self.tell_of_data(
            stage,
            &window.numbers(),
            Occasion::Stale,
            format!("has stale windows, such as {name}: {why}"),
            command,
        );
    }

    pub(super) fn tell_of_rebuilt(&mut self, stage: StageHandle, numbers: &Range<u32>) {
        let name = self.state.grid(stage).name(numbers);
        let command = format!("berth lineage {} --window {name}", self.state.stage_name(stage));
        self.tell_of_data(stage, numbers, Occasion::Rebuilt, format!("has new data for {name}"), command);
    }

    pub(super) fn tell_of_repair(&mut self, id: u64, repair: &Repair) {
        let open = self.state.rebuilds(id).filter(|(_, state)| !state.is_over());
        let unfinished: BTreeSet<StageHandle> = open.map(|(window, _)| window.stage).collect();
        for stage in unfinished {
            self.tell_of_done(id, stage);
            let left = self
                .first_open(id, stage)
                .filter(|window| stage != repair.stage && self.state.is_stale(*window));
            left.into_iter().for_each(|window| self.tell_of_stale_stage(window));
        }
        let count = |state| self.state.rebuilds_in(id, state).count();
        let (word, done, left) =
            (repair.state.word(), count(RebuildState::Done), count(RebuildState::LeftStale));
        let (all, failed) = (self.state.rebuilds(id).count() - left, count(RebuildState::Failed));
        let what = format!(
            "has ended repair {id} as {word}: {done} of {all} windows made, {failed} failed, {left} more left stale"
        );
        self.tell_of_data(
            repair.stage,
            &(repair.from..repair.until),
            Occasion::RepairEnded,
            what,
            format!("berth repair show {id}"),
        );
    }

    fn tell_of_data(
        &mut self,
        stage: StageHandle,
        numbers: &Range<u32>,
        occasion: Occasion,
        what: String,
        command: String,
    ) {
        let Some(job) = self.state.stage(stage).job else { return };
        let Range { start: from, end: until } = self.state.grid(stage).span_of(numbers);
        let outputs = self.state.present_recipe(stage).writes.iter().map(|write| shown(&write.uri)).collect();
        self.tell(job, &News::Data(Arc::new(DataNews { occasion, from, until, outputs, what, command })));
    }
}
