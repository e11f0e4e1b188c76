//! Notifications about stale windows, rebuilt windows and finished repairs.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use berth_types::id::DatasetHandle;
use berth_types::job_spec::NotificationTrigger;
use berth_types::model::{
    BatchState, DatasetEvent, NotificationEvent, RebuildState, Repair, StaleCause, Window,
};
use berth_types::time::Millis;
use berth_types::time::window::format::to_template;

use crate::apply::Change;
use crate::lineage::ALL_WINDOWS;

/// Minimum interval between staleness notifications for a dataset that still has stale windows.
const STALE_NOTIFY_INTERVAL: Millis = Millis::from_secs(3600);

impl Change<'_> {
    /// Sends a notification about a stale time window, unless it will be rebuilt automatically.
    pub(super) fn notify_stale(&mut self, window: Window) {
        let has_failed =
            self.state.tables.stale.get(&window).is_some_and(|stale| stale.cause == StaleCause::Failed);
        let is_rebuilt =
            self.auto_rebuilds(window.dataset) && !has_failed && !self.state.has_lost_input(window);
        let recently_notified = || {
            self.state.dataset(window.dataset).notified + STALE_NOTIFY_INTERVAL > self.now
                && self.state.stale_in(window.dataset, ALL_WINDOWS).nth(1).is_some()
        };
        if !is_rebuilt && self.state.rebuilds_of(window).next().is_none() && !recently_notified() {
            self.notify_stale_dataset(window);
        }
    }

    /// Handles notifications after a time window changes state within a repair. Sends one if the window was
    /// left stale, and another if the repair has now finished all windows of that dataset.
    pub(super) fn notify_rebuild_state(&mut self, id: u64, window: Window, state: RebuildState) {
        if state == RebuildState::LeftStale && self.state.is_stale(window) {
            self.notify_stale(window);
        }
        if state.is_finished() && self.first_unfinished(id, window.dataset).is_none() {
            self.notify_rebuilds_done(id, window.dataset);
        }
    }

    fn first_unfinished(&self, id: u64, dataset: DatasetHandle) -> Option<Window> {
        let open = [RebuildState::Failed, RebuildState::Waiting, RebuildState::Ready, RebuildState::Running];
        open.into_iter().find_map(|state| self.state.rebuilds_of_dataset(id, state, dataset).next())
    }

    fn notify_rebuilds_done(&mut self, id: u64, dataset: DatasetHandle) {
        let done = || self.state.rebuilds_of_dataset(id, RebuildState::Done, dataset);
        let ends = done().next().zip(done().next_back());
        if let Some((first, last)) = ends {
            self.notify_rebuilt(dataset, &(first.number..last.number + 1));
        }
    }

    fn notify_stale_dataset(&mut self, window: Window) {
        let (dataset, now) = (window.dataset, self.now);
        self.state.tables.datasets.update(&dataset, |dataset| dataset.notified = now);
        let (name, reason) = (
            self.state.grid(dataset).name(&window.numbers()),
            self.state.stale_reason(window).unwrap_or_default(),
        );
        let command = format!("berth repair {} --stale --dry-run", self.state.dataset_name(dataset));
        self.notify_data(
            dataset,
            &window.numbers(),
            NotificationTrigger::Stale,
            format!("has stale windows, such as {name}: {reason}"),
            command,
        );
    }

    pub(super) fn notify_rebuilt(&mut self, dataset: DatasetHandle, numbers: &Range<u32>) {
        let name = self.state.grid(dataset).name(numbers);
        let command = format!("berth lineage {} --window {name}", self.state.dataset_name(dataset));
        self.notify_data(
            dataset,
            numbers,
            NotificationTrigger::Rebuilt,
            format!("has new data for {name}"),
            command,
        );
    }

    pub(in crate::apply) fn notify_repair_ended(&mut self, id: u64, state: BatchState, repair: &Repair) {
        self.spend_on_reads(self.state.rebuilds(id).count());
        let open = self.state.rebuilds(id).filter(|(_, state)| !state.is_finished());
        let unfinished: BTreeSet<DatasetHandle> = open.map(|(window, _)| window.dataset).collect();
        for dataset in unfinished {
            self.notify_rebuilds_done(id, dataset);
            let left = self
                .first_unfinished(id, dataset)
                .filter(|window| dataset != repair.dataset && self.state.is_stale(*window));
            left.into_iter().for_each(|window| self.notify_stale_dataset(window));
        }
        let count = |state| self.state.rebuilds_in(id, state).count();
        let (word, done, left) = (state.as_str(), count(RebuildState::Done), count(RebuildState::LeftStale));
        let (all, failed) = (self.state.rebuilds(id).count() - left, count(RebuildState::Failed));
        let message = format!(
            "finished repair {id} ({word}): {done} of {all} windows rebuilt, {failed} failed, \
             {left} more left stale"
        );
        self.notify_data(
            repair.dataset,
            &(repair.from..repair.until),
            NotificationTrigger::RepairEnded,
            message,
            format!("berth batch show {id}"),
        );
    }

    fn notify_data(
        &mut self,
        dataset: DatasetHandle,
        numbers: &Range<u32>,
        trigger: NotificationTrigger,
        message: String,
        command: String,
    ) {
        let Some(job) = self.state.dataset(dataset).job else { return };
        let Range { start: from, end: until } = self.state.grid(dataset).range_of(numbers);
        let outputs =
            self.state.current_revision(dataset).writes.iter().map(|write| to_template(&write.uri)).collect();
        self.notify(
            job,
            &NotificationEvent::Data(Arc::new(DatasetEvent {
                trigger,
                from,
                until,
                outputs,
                description: message,
                command,
            })),
        );
    }
}
