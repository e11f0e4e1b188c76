//! Starts runs when inputs are materialized: for missing windows, and for stale windows if the job sets
//! `on_stale: rebuild`.

use std::ops::Range;

use berth_types::id::{DatasetHandle, RunId};
use berth_types::model::{Materialization, PostponedWork, RunCause, Window, WorkItem};
use berth_types::time::Timestamp;

use crate::apply::Change;
use crate::apply::run::RunRequest;
use crate::lineage::{ALL_WINDOWS, Blocker};

/// Maximum number of queued windows per dataset. Additional windows stay missing until a repair selects them.
const QUEUED_MAX: u32 = 100_000;

impl Change<'_> {
    /// Returns the time windows in the range for which the job may start a run automatically.
    pub(super) fn start_candidates(
        &self,
        dataset: DatasetHandle,
        numbers: Range<u32>,
    ) -> impl Iterator<Item = Window> {
        let job = self.state.dataset(dataset).job.map(|job| self.state.job(job));
        let by_inputs = job.is_some_and(|job| self.state.spec(job.spec).is_input_triggered());
        let all = by_inputs.then(|| numbers.clone().map(move |number| Window { dataset, number }));
        let missing = all.into_iter().flatten().filter(|window| !self.state.is_materialized(*window));
        missing.chain(
            self.auto_rebuilds(dataset).then(|| self.state.stale_in(dataset, numbers)).into_iter().flatten(),
        )
    }

    /// Enqueues a `Start` for each candidate in the range. If the tenant's work queue is full, missing windows stay
    /// missing until a repair selects them.
    pub(super) fn start_later(&mut self, dataset: DatasetHandle, numbers: Range<u32>) {
        if self.is_queue_full(self.state.dataset(dataset).tenant) {
            return;
        }
        self.spend_on_reads(numbers.len());
        let windows: Vec<Window> = self.start_candidates(dataset, numbers).collect();
        windows.into_iter().for_each(|window| self.enqueue_work(WorkItem::Start(window)));
    }

    pub(in crate::apply) fn start_window(&mut self, window: Window) {
        self.spend_on_inputs(window);
        let is_blocked =
            || self.state.blocker_of_new_run(window).is_some_and(|blocker| blocker != Blocker::NoJob);
        if self.state.rebuilds_of(window).next().is_some() || is_blocked() || !self.needs_run(window) {
            return;
        }
        self.spend_on_reads(
            self.state.dataset(window.dataset).job.map_or(0, |job| self.state.busy_cost(job)),
        );
        if self.may_start(window.dataset) && !self.postpone_queue_if_full(window.dataset) {
            self.run_window(window, |at| RunCause::Inputs { at });
        } else if self.state.dataset(window.dataset).queued < QUEUED_MAX
            && self.state.tables.queued_windows.insert(window, ()).is_none()
        {
            self.state.tables.datasets.update(&window.dataset, |dataset| dataset.queued += 1);
        }
    }

    pub(in crate::apply) fn recheck_queued(&mut self, dataset: DatasetHandle) {
        if self.state.dataset(dataset).queued > 0 {
            self.enqueue_work(WorkItem::StartQueued(dataset));
        }
    }

    /// Starts a run for one queued time window, and enqueues a work item for the next. If the job no longer
    /// exists, the window is dropped.
    pub(in crate::apply) fn start_queued(&mut self, dataset: DatasetHandle) {
        let first = self
            .state
            .tables
            .queued_windows
            .range(Window::range(dataset, ALL_WINDOWS))
            .next()
            .map(|(window, ())| *window);
        let Some(window) =
            first.filter(|_| self.may_start(dataset) || self.state.dataset(dataset).job.is_none())
        else {
            return;
        };
        if self.postpone_queue_if_full(dataset) {
            return;
        }
        self.state.tables.queued_windows.remove(&window);
        self.state.tables.datasets.update(&dataset, |dataset| dataset.queued -= 1);
        self.start_window(window);
        self.recheck_queued(dataset);
    }

    fn postpone_queue_if_full(&mut self, dataset: DatasetHandle) -> bool {
        let record = self.state.dataset(dataset);
        self.postpone_if_full(record.tenant, record.job, PostponedWork::StartQueued(dataset))
    }

    pub(super) fn auto_rebuilds(&self, dataset: DatasetHandle) -> bool {
        let spec = self.state.dataset(dataset).job.map(|job| self.state.spec(self.state.job(job).spec));
        spec.and_then(|spec| spec.data.as_ref()).is_some_and(|data| data.rebuilds)
    }

    /// Creates a run for a time window that is no longer blocked. Jobs that list this job in `after` are
    /// triggered only the first time that a window is materialized.
    pub(super) fn run_window(&mut self, window: Window, cause: impl FnOnce(Timestamp) -> RunCause) -> RunId {
        let job =
            self.state.dataset(window.dataset).job.expect("runs start only for datasets that have a job");
        let end = self.state.grid(window.dataset).range(window.number).end;
        let request = RunRequest {
            no_downstream: self.state.is_materialized(window),
            ..RunRequest::new(cause(self.unique_timestamp()), end)
        };
        self.request_run(job, request)
    }

    fn needs_run(&self, window: Window) -> bool {
        let (state, dataset) = (&*self.state, self.state.dataset(window.dataset));
        if self.start_candidates(window.dataset, window.numbers()).next().is_none()
            || !state.grid(window.dataset).has(window.number)
        {
            return false;
        }
        // A missing window gets a run only if its input was first produced after the job was linked to it.
        // Repairing older data does not trigger a run.
        let is_new =
            |first: &Materialization| first.run != Materialization::ACCEPTED && first.ended > dataset.since;
        if state.is_materialized(window) {
            !state.has_lost_input(window)
        } else {
            state.inputs_of(window, dataset.revision).any(|(input, read)| {
                !read.optional && state.materializations(input).first().is_some_and(is_new)
            })
        }
    }

    fn may_start(&self, dataset: DatasetHandle) -> bool {
        self.state.dataset(dataset).job.is_some_and(|handle| {
            let job = self.state.job(handle);
            job.enabled && job.pause.is_none() && !self.state.is_busy(handle)
        })
    }
}
