//! Data lineage: links jobs by their declared inputs and outputs, records which time windows of each dataset
//! are materialized, propagates staleness and runs repairs.
//!
//! A change to a window only enqueues work items, so a change that affects a million windows does not block other
//! commands (`docs/adr/0045`).

mod link;
mod notify;
mod record;
mod repair;
mod run;
mod start;

use std::ops::Range;

use berth_types::id::{DatasetHandle, RunHandle};
use berth_types::model::{
    Materialization, RevisionId, Run, RunState, RunWait, Stale, StaleCause, Window, WorkItem,
};
use berth_types::time::{Millis, Timestamp};

use super::Change;
use crate::lineage::ALL_WINDOWS;

impl Change<'_> {
    /// Re-evaluates all pending time windows of a dataset after its job, or its links to other datasets, have
    /// changed.
    pub(super) fn recheck_dataset(&mut self, dataset: DatasetHandle) {
        self.recheck_windows(dataset, ALL_WINDOWS);
        self.recheck_queued(dataset);
    }

    /// Enqueues a `Check` for each window in the range that has a pending run or repair, and a `Start` for each
    /// stale one if the job rebuilds those.
    pub(super) fn recheck_windows(&mut self, dataset: DatasetHandle, mut numbers: Range<u32>) {
        let rebuilds = self.auto_rebuilds(dataset);
        while let Some(window) = self.first_to_recheck(dataset, numbers.clone()) {
            if !self.has_budget() {
                return self.enqueue_work(WorkItem::Recheck { from: window, until: numbers.end });
            }
            self.spend_on_reads(4);
            if self.state.runs_for(window).next().is_some() || self.state.rebuilds_of(window).next().is_some()
            {
                self.enqueue_work(WorkItem::Check(window));
            }
            if rebuilds && self.state.is_stale(window) {
                self.enqueue_work(WorkItem::Start(window));
            }
            numbers.start = window.number + 1;
        }
    }

    /// Returns the first window in the range that has a run, is part of a repair, or is stale and should be rebuilt.
    fn first_to_recheck(&self, dataset: DatasetHandle, numbers: Range<u32>) -> Option<Window> {
        let Range { start, end } = Window::range(dataset, numbers.clone());
        let rebuild = self.state.tables.rebuilds.range((start, 0)..(end, 0)).next();
        let run = self.state.index.links.runs.range((start, RunHandle(0))..(end, RunHandle(0))).next();
        let stale = self.state.stale_in(dataset, numbers).next().filter(|_| self.auto_rebuilds(dataset));
        [rebuild.map(|(key, _)| key.0), run.map(|key| key.0), stale].into_iter().flatten().min()
    }

    /// Returns a strictly increasing timestamp at or slightly after the current time.
    pub(super) fn unique_timestamp(&mut self) -> Timestamp {
        let last = &mut self.state.tables.header.data_time;
        *last = self.now.max(*last + Millis(1));
        *last
    }

    /// Calls `visit` for each dataset revision that reads `input`, beginning with `from`. If the budget runs out,
    /// returns the revision with which to continue.
    fn visit_readers(
        &mut self,
        input: DatasetHandle,
        mut from: RevisionId,
        mut visit: impl FnMut(&mut Self, RevisionId),
    ) -> Option<RevisionId> {
        loop {
            let reader = self.state.revisions_reading(input, from).next()?;
            if !self.has_budget() {
                return Some(reader);
            }
            self.spend_on_reads(self.state.revision(reader.dataset, reader.number).reads.len());
            visit(self, reader);
            from = match reader.number.checked_add(1) {
                Some(number) => RevisionId { number, ..reader },
                None => RevisionId { dataset: DatasetHandle(reader.dataset.0 + 1), number: 0 },
            };
        }
    }

    pub(super) fn mark_readers(&mut self, input: Window, from: RevisionId) {
        let rest = self.visit_readers(input.dataset, from, |change, reader| {
            let readers = [reader];
            change.spend_on_reads(change.state.count_readers(input, &readers));
            let dependents = change.state.dependents_of_window(input, &readers);
            let outdated: Vec<(Window, Timestamp)> =
                dependents.filter(|(_, started)| change.state.has_changed_since(input, *started)).collect();
            for (window, started) in outdated {
                change.mark_stale(window, Stale { since: started, cause: StaleCause::Input(input) });
            }
        });
        if let Some(from) = rest {
            self.enqueue_work(WorkItem::MarkReaders { window: input, from });
        }
    }

    fn mark_readers_later(&mut self, window: Window) {
        self.enqueue_work(WorkItem::MarkReaders { window, from: RevisionId::FIRST });
    }

    fn wake_readers_later(&mut self, window: Window, starts: bool) {
        self.enqueue_work(WorkItem::Wake { window, starts, from: RevisionId::FIRST });
    }

    /// Marks a dataset's time window as stale, and enqueues a work item to propagate this to its downstream
    /// windows.
    fn mark_stale(&mut self, window: Window, stale: Stale) {
        let before = self.state.tables.stale.get(&window).copied();
        if before.is_none_or(|before| before.since < stale.since) {
            self.state.tables.stale.insert(window, stale);
        }
        if before.is_none() {
            self.mark_readers_later(window);
            self.notify_stale(window);
        }
    }

    pub(super) fn wake_readers(&mut self, input: Window, starts: bool, from: RevisionId) {
        // An input that a user marked as fresh, without a run producing it, does not trigger runs for missing
        // downstream windows.
        let has_run =
            self.state.materializations(input).iter().any(|record| record.run != Materialization::ACCEPTED);
        let rest = self.visit_readers(input.dataset, from, |change, reader| {
            let ranges: Vec<Range<u32>> =
                change.state.readers_of(input, &[reader]).map(|(_, numbers, _)| numbers).collect();
            for numbers in ranges {
                if starts && has_run {
                    change.start_later(reader.dataset, numbers.clone());
                }
                change.recheck_windows(reader.dataset, numbers);
            }
        });
        if let Some(from) = rest {
            return self.enqueue_work(WorkItem::Wake { window: input, starts, from });
        }
        if let Some(job) = self.state.dataset(input.dataset).job {
            // These are the logical dates whose runs materialize the window.
            let Range { start, end } =
                self.state.grid(input.dataset).range_of(&(input.number + 1..input.number + 3));
            self.wake_downstream(job, start..=end);
        }
    }

    fn spend_on_inputs(&mut self, window: Window) {
        self.spend_on_reads(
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

    pub(super) fn check_window(&mut self, window: Window) {
        self.spend_on_inputs(window);
        let runs: Vec<RunHandle> = self.state.runs_for(window).collect();
        self.spend_on_reads(runs.len());
        for handle in runs {
            if self.state.run(handle).state != RunState::Waiting(RunWait::Inputs) {
                continue;
            }
            if self.has_budget() { self.admit(handle) } else { self.enqueue_work(WorkItem::Admit(handle)) }
        }
        self.check_rebuilds(window);
        self.wake_window_waiters(window);
    }
}
