//! Data lineage: links jobs by their declared inputs and outputs, records which time windows of each dataset
//! are materialized, propagates staleness and runs repairs.
//!
//! A change to a window only enqueues work items. Every command ends by processing as many as its budget
//! allows, so a change that affects a million windows does not block other commands (`docs/adr/0045`).

mod link;
mod notify;
mod record;
mod repair;
mod run;
mod start;

use std::collections::BTreeSet;
use std::ops::Range;

use berth_types::id::{DatasetHandle, RunHandle, TenantHandle};
use berth_types::model::{
    Materialization, Run, RunState, RunWait, Stale, StaleCause, Timer, Window, WorkItem,
};
use berth_types::time::{Millis, Timestamp};

use super::Change;
use crate::lineage::ALL_WINDOWS;

const EDGES_PER_TRANSITION: usize = 16;
/// The interval at which a postponed work item is retried.
const POSTPONEMENT: Millis = Millis::from_secs(5);

impl Change<'_> {
    pub(super) fn process_work_items(&mut self) {
        while let Some(work_item) = self.next_work_item() {
            let must_wait = match work_item {
                WorkItem::EventQueue(_) | WorkItem::MarkReaders(_) => false,
                // After a restore, wait until the attempts reported by agents show which runs already exist.
                WorkItem::Wake { .. }
                | WorkItem::Check(_)
                | WorkItem::Admit(_)
                | WorkItem::Dispatch(_)
                | WorkItem::Batch(_)
                | WorkItem::Start(_)
                | WorkItem::StartQueued(_) => self.state.is_frozen(),
            };
            if must_wait {
                // Round up, so that all commands within the same second arm the same timer.
                return self.arm(Timestamp((self.now.0 + 1).next_multiple_of(1000)), Timer::WorkItems);
            }
            if !self.try_spend() {
                return self.arm(self.now, Timer::WorkItems);
            }
            self.state.tables.work_items.remove(&work_item);
            match work_item {
                WorkItem::MarkReaders(window) => self.mark_readers(window),
                WorkItem::Wake { window, starts } => self.wake_readers(window, starts),
                WorkItem::Check(window) => self.check_window(window),
                WorkItem::Admit(run) => self.readmit(run),
                WorkItem::Dispatch(job) => self.dispatch_queue(job),
                WorkItem::Batch(id) => self.advance_batch(id),
                WorkItem::Start(window) => self.start_window(window),
                WorkItem::StartQueued(dataset) => self.start_queued(dataset),
                WorkItem::EventQueue(job) => self.start_event_run(job),
            }
            self.open_steps();
        }
    }

    /// Postpones a work item that creates runs, and returns true, if its tenant has no room for them. The item leaves
    /// the queue meanwhile, so that it does not hold up those of other tenants.
    pub(super) fn postpone_if_full(&mut self, tenant: TenantHandle, work_item: WorkItem) -> bool {
        let is_full = self.state.check_room_for_run(tenant).is_err();
        if is_full {
            // Round up, so that postponing an item repeatedly arms one timer.
            self.arm(
                Timestamp((self.now.0 / POSTPONEMENT.0 + 1) * POSTPONEMENT.0),
                Timer::Postponed(work_item),
            );
        }
        is_full
    }

    /// Re-evaluates all pending time windows of a dataset after its job, or its links to other datasets, have
    /// changed.
    pub(super) fn recheck_dataset(&mut self, dataset: DatasetHandle) {
        let mut work_items: Vec<WorkItem> = self.checks_in(dataset, ALL_WINDOWS).collect();
        if self.auto_rebuilds(dataset) {
            work_items.extend(self.state.stale_in(dataset, ALL_WINDOWS).map(WorkItem::Start));
        }
        work_items.into_iter().for_each(|work_item| self.enqueue_work(work_item));
        self.recheck_queued(dataset);
    }

    fn next_work_item(&self) -> Option<WorkItem> {
        Some(&self.state.tables.work_items)
            .filter(|work_items| !work_items.is_empty())?
            .iter()
            .next()
            .map(|(work_item, ())| *work_item)
    }

    pub(super) fn enqueue_work(&mut self, work_item: WorkItem) {
        self.try_spend();
        self.state.tables.work_items.insert(work_item, ());
    }

    /// Returns a strictly increasing timestamp at or slightly after the current time.
    pub(super) fn unique_timestamp(&mut self) -> Timestamp {
        let last = &mut self.state.tables.header.data_time;
        *last = self.now.max(*last + Millis(1));
        *last
    }

    fn mark_readers(&mut self, input: Window) {
        self.spend_on_edges(self.state.count_readers(input, |_| true));
        let outdated = self
            .state
            .dependents_of_window(input, |_| true)
            .filter(|(_, started)| self.state.has_changed_since(input, *started));
        let outdated: Vec<(Window, Timestamp)> = outdated.collect();
        for (window, started) in outdated {
            self.mark_stale(window, Stale { since: started, cause: StaleCause::Input(input) });
        }
    }

    /// Marks a dataset's time window as stale, and enqueues a work item to propagate this to its downstream
    /// windows.
    fn mark_stale(&mut self, window: Window, stale: Stale) {
        let before = self.state.tables.stale.get(&window).copied();
        if before.is_none_or(|before| before.since < stale.since) {
            self.state.tables.stale.insert(window, stale);
        }
        if before.is_none() {
            self.enqueue_work(WorkItem::MarkReaders(window));
            self.notify_stale(window);
        }
    }

    fn wake_readers(&mut self, input: Window, starts: bool) {
        // An input that a user marked as fresh, without a run producing it, does not trigger runs for missing
        // downstream windows.
        let has_run =
            self.state.materializations(input).iter().any(|record| record.run != Materialization::ACCEPTED);
        self.spend_on_edges(self.state.count_readers(input, |_| starts));
        let mut work_items = BTreeSet::new();
        for (dataset, numbers, _) in self.state.readers_of(input) {
            work_items.extend(self.checks_in(dataset, numbers.clone()));
            if starts && has_run {
                work_items.extend(self.start_candidates(dataset, numbers).map(WorkItem::Start));
            } else if self.auto_rebuilds(dataset) {
                work_items.extend(self.state.stale_in(dataset, numbers).map(WorkItem::Start));
            }
        }
        work_items.into_iter().for_each(|work_item| self.enqueue_work(work_item));
        if let Some(job) = self.state.dataset(input.dataset).job {
            // These are the logical dates whose runs materialize the window.
            let Range { start, end } =
                self.state.grid(input.dataset).range_of(&(input.number + 1..input.number + 3));
            self.wake_downstream(job, start..=end);
        }
    }

    /// Returns a `Check` work item for each time window in the range that has a pending run or repair.
    fn checks_in(&self, dataset: DatasetHandle, numbers: Range<u32>) -> impl Iterator<Item = WorkItem> {
        let Range { start, end } = Window::range(dataset, numbers);
        let rebuilds = self.state.tables.rebuilds.range((start, 0)..(end, 0));
        let rebuilds = rebuilds.filter(|(_, rebuild)| !rebuild.state.is_finished()).map(|(key, _)| key.0);
        let runs = self.state.index.links.runs.range((start, RunHandle(0))..(end, RunHandle(0)));
        rebuilds.chain(runs.map(|key| key.0)).map(WorkItem::Check)
    }

    /// Charges the traversal of `edges` lineage edges to the work budget, to bound the time spent on one log
    /// entry.
    pub(super) fn spend_on_edges(&mut self, edges: usize) {
        self.spend_saturating(edges / EDGES_PER_TRANSITION);
    }

    fn spend_on_inputs(&mut self, window: Window) {
        self.spend_on_edges(
            self.state.inputs_of(window, self.state.dataset(window.dataset).revision).count(),
        );
    }

    /// Returns the ID of the repair that supersedes this run. Repairs use the latest job version, so a new run
    /// of an older version must not start on a time window that is being repaired.
    pub(super) fn superseding_repair(&self, run: &Run) -> Option<u64> {
        let target = run
            .target
            .as_ref()
            .filter(|_| run.retries.is_none() && run.version != self.state.job(run.job).version)?;
        self.state.rebuilds_of(target.window).next().map(|(id, _)| id)
    }

    fn check_window(&mut self, window: Window) {
        self.spend_on_inputs(window);
        let runs: Vec<RunHandle> = self.state.runs_for(window).collect();
        for handle in runs {
            if self.state.run(handle).state == RunState::Waiting(RunWait::Inputs) {
                self.admit(handle);
            }
        }
        self.check_rebuilds(window);
    }
}
