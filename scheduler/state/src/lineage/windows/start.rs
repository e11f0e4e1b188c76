//! Starts runs when inputs are materialized: for missing windows, and for stale windows if the job sets
//! `on_stale: rebuild`.
//!
//! A job's output (its dataset) is divided into time windows, and a run writes ("materializes") one of them.
//! When a run has written a window, `start_later` enqueues a `Start` work item for the windows that read it.
//! `start_window` drops the item if another input is not ready, because that input will enqueue a new one. If
//! the job itself cannot start a run, because it is paused, stopped or at a limit, the window goes into the
//! dataset's queue. `start_queued` empties that queue, oldest window first, as the job gets room.

use std::ops::Range;

use crate::lineage::blocker_excluding;
use crate::lineage::freshness::is_lookup;
use berth_types::id::{DatasetHandle, RunId};
use berth_types::job_spec::JobSpec;
use berth_types::model::{Materialization, PostponedWork, RunCause, Window, WorkItem};
use berth_types::time::Timestamp;

use super::spend_on_inputs;
use crate::lineage::blocker::Blocker;
use crate::lineage::edges::{has_lost_input, inputs_of};
use crate::lineage::{ALL_WINDOWS, is_materialized, materializations, rebuilds_of, tables};
use crate::runs::RunRequest;
use crate::store::Change;
use crate::{State, runs, store};

/// Maximum number of queued windows per dataset. Additional windows stay missing until a repair selects them.
const QUEUED_MAX: u32 = 100_000;

/// Returns the spec of a dataset's job, unless the job is a draft, which never starts by itself.
fn applied_spec(state: &State, dataset: DatasetHandle) -> Option<&JobSpec> {
    let job = state.job(state.dataset(dataset).job?);
    let spec: &JobSpec = state.spec(job.spec);
    (!job.draft).then_some(spec)
}

/// Returns the time windows in the range for which the job may start a run automatically.
fn start_candidates(
    cx: &Change<'_>,
    dataset: DatasetHandle,
    numbers: Range<u32>,
) -> impl Iterator<Item = Window> {
    let by_inputs = applied_spec(cx.state, dataset).is_some_and(JobSpec::is_input_triggered);
    let all = by_inputs.then(|| numbers.clone().map(move |number| Window { dataset, number }));
    let missing = all.into_iter().flatten().filter(|window| !is_materialized(cx.state, *window));

    let stale = auto_rebuilds(cx, dataset).then(|| cx.state.stale_in(dataset, numbers));
    missing.chain(stale.into_iter().flatten())
}

/// Enqueues a `Start` for each candidate in the range. If the tenant's work queue is full, missing windows stay
/// missing until a repair selects them.
pub(super) fn start_later(cx: &mut Change<'_>, dataset: DatasetHandle, numbers: Range<u32>) {
    if store::is_queue_full(cx, cx.state.dataset(dataset).tenant) {
        return;
    }

    cx.spend_on_reads(numbers.len());
    let windows: Vec<Window> = start_candidates(cx, dataset, numbers).collect();
    for window in windows {
        cx.enqueue_work(WorkItem::Start(window));
    }
}

/// Starts a run for a window that needs one, or queues the window if its job cannot start a run now.
pub(crate) fn start_window(cx: &mut Change<'_>, window: Window) {
    spend_on_inputs(cx, window);

    // `NoJob` includes a stopped job, whose windows are queued below until it is resumed.
    // A table will not ask for this window again, so the window gets its run, which waits for the table.
    let is_table = |input: Window| is_lookup(cx.state, input.dataset, window.dataset);
    let is_blocked =
        || blocker_excluding(cx.state, window, is_table).is_some_and(|blocker| blocker != Blocker::NoJob);
    if rebuilds_of(cx.state, window).next().is_some() || is_blocked() || !needs_run(cx, window) {
        return;
    }

    cx.spend_on_reads(cx.state.dataset(window.dataset).job.map_or(0, |job| runs::busy_cost(cx.state, job)));
    if may_start(cx, window.dataset) && !postpone_queue_if_full(cx, window.dataset) {
        run_window(cx, window, |at| RunCause::Inputs { at });
    } else {
        queue_window(cx, window);
    }
}

/// Adds a window to its dataset's queue, unless it is already there or the queue is full.
fn queue_window(cx: &mut Change<'_>, window: Window) {
    if cx.state.dataset(window.dataset).queued < QUEUED_MAX
        && tables::queued_windows::insert(cx.state, window, ()).is_none()
    {
        tables::datasets::update(cx.state, &window.dataset, |dataset| dataset.queued += 1);
    }
}

pub(crate) fn recheck_queued(cx: &mut Change<'_>, dataset: DatasetHandle) {
    if cx.state.dataset(dataset).queued > 0 {
        cx.enqueue_work(WorkItem::StartQueued(dataset));
    }
}

/// Starts a run for one queued time window, and enqueues a work item for the next. If the job no longer
/// exists, the window is dropped.
pub(crate) fn start_queued(cx: &mut Change<'_>, dataset: DatasetHandle) {
    let first = cx
        .state
        .tables
        .queued_windows()
        .range(Window::range(dataset, ALL_WINDOWS))
        .next()
        .map(|(window, ())| *window);
    let Some(window) = first else { return };

    if !may_start(cx, dataset) && cx.state.dataset(dataset).job.is_some() {
        return;
    }
    if postpone_queue_if_full(cx, dataset) {
        return;
    }

    tables::queued_windows::remove(cx.state, &window);
    tables::datasets::update(cx.state, &dataset, |dataset| dataset.queued -= 1);
    start_window(cx, window);
    recheck_queued(cx, dataset);
}

/// Returns true if the tenant has no room for another run, and then has the queue retried in a few seconds.
fn postpone_queue_if_full(cx: &mut Change<'_>, dataset: DatasetHandle) -> bool {
    let record = cx.state.dataset(dataset);
    runs::postpone_if_full(cx, record.tenant, record.job, PostponedWork::StartQueued(dataset))
}

pub(super) fn auto_rebuilds(cx: &Change<'_>, dataset: DatasetHandle) -> bool {
    let spec = applied_spec(cx.state, dataset);
    spec.and_then(|spec| spec.data.as_ref()).is_some_and(|data| data.rebuilds)
}

/// Creates a run for a time window that is no longer blocked. Jobs that list this job in `after` are
/// triggered only the first time that a window is materialized.
pub(super) fn run_window(
    cx: &mut Change<'_>,
    window: Window,
    cause: impl FnOnce(Timestamp) -> RunCause,
) -> RunId {
    let job = cx.state.dataset(window.dataset).job.expect("runs start only for datasets that have a job");
    let cause = cause(store::unique_timestamp(cx));
    let request = if cx.state.is_table(window.dataset) {
        // A table has no date of its own, and each replacement is new data.
        RunRequest { no_downstream: cause.batch().is_some(), ..runs::dated_request(cx, job, cause, None) }
    } else {
        let end = cx.state.grid(window.dataset).range(window.number).end;
        RunRequest { no_downstream: is_materialized(cx.state, window), ..RunRequest::new(cause, end) }
    };
    runs::request_run(cx, job, request)
}

/// Returns true if a missing or stale window should get a run automatically. A stale one does not if no job
/// writes its changed input any longer, because the run would only read the old data again.
fn needs_run(cx: &Change<'_>, window: Window) -> bool {
    let state = &*cx.state;
    if start_candidates(cx, window.dataset, window.numbers()).next().is_none()
        || !state.grid(window.dataset).has(window.number)
    {
        return false;
    }

    if is_materialized(state, window) { !has_lost_input(state, window) } else { has_new_input(state, window) }
}

/// Returns true if a required input of a window was first produced after the job was linked to it. Only then does a
/// missing window get a run, so repairing older data triggers none.
pub fn has_new_input(state: &State, window: Window) -> bool {
    let dataset = state.dataset(window.dataset);
    let is_new =
        |first: &Materialization| first.run != Materialization::ACCEPTED && first.ended > dataset.since;
    inputs_of(state, window, dataset.revision)
        .filter(|(input, read)| !read.optional && !is_lookup(state, input.dataset, window.dataset))
        .any(|(input, _)| {
            let records = materializations(state, input);
            if state.is_table(input.dataset) { records.last() } else { records.first() }.is_some_and(is_new)
        })
}

fn may_start(cx: &Change<'_>, dataset: DatasetHandle) -> bool {
    cx.state.dataset(dataset).job.is_some_and(|handle| {
        let job = cx.state.job(handle);
        job.enabled && job.pause.is_none() && !runs::is_busy(cx.state, handle)
    })
}
