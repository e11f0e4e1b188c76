//! Data lineage: links jobs by their declared inputs and outputs, records which time windows of each dataset
//! are materialized, propagates staleness and runs repairs.
//!
//! A dataset is the output of one job, and a window is the hour, day or other period of it that one run
//! writes ("materializes"). A window is stale if it was marked as bad or an input has changed since it was
//! built. A revision is one version of a dataset's resolved inputs and outputs.
//!
//! A change to a window only enqueues work items, so a change that affects a million windows does not block other
//! commands (`docs/design/schedules.md#repairs`).
//!
//! A work item is a queued piece of work in the replicated state. Each Raft log entry has a budget, and an
//! item that exhausts it enqueues itself again with the position at which to continue. The main items are:
//!
//! - `MarkReaders` marks the windows that were built from a changed window as stale, and so on downstream.
//! - `Wake` finds the windows that may have been waiting for an input, and enqueues the next two for them.
//! - `Check` re-evaluates the runs and repairs that already exist for a window.
//! - `Start` creates a run for a missing or stale window, if its job does that automatically.

pub(super) mod erasure;
pub(super) mod link;
pub(super) mod notify;
pub(super) mod record;
pub(super) mod repair;
pub(super) mod run;
pub(super) mod start;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use super::freshness::{has_moved, is_lookup, is_stale_in_vain, is_under_repair, stale_cause};
use berth_types::id::{DatasetHandle, JobHandle, RunHandle};
use berth_types::model::{
    Materialization, RevisionId, Run, RunState, RunWait, Stale, StaleCause, Window, WorkItem,
};
use berth_types::time::Timestamp;

use self::notify::notify_stale;
use self::repair::check_rebuilds;
use self::start::{auto_rebuilds, recheck_queued, start_later};
use super::edges::{
    count_readers, dependents_of_window, inputs_of, readers_of, revisions_reading, windows_at, writer_of,
};
use super::{ALL_WINDOWS, materializations, rebuilds_of, runs_for, tables};
use crate::store::Change;
use crate::{runs, store, triggers};

/// The cost of finding a window and looking up its runs, its repairs and its staleness.
const READS_PER_RECHECK: usize = 4;
/// The cost of deciding whether an input has outdated a window.
const READS_PER_VERDICT: usize = 8;

/// Re-evaluates all pending time windows of a dataset after its job, or its links to other datasets, have
/// changed.
pub(crate) fn recheck_dataset(cx: &mut Change<'_>, dataset: DatasetHandle) {
    recheck_windows(cx, dataset, ALL_WINDOWS);
    recheck_queued(cx, dataset);
}

/// Enqueues a `Check` for each window in the range that has a pending run or repair, and a `Start` for each
/// stale one if the job rebuilds those and the mark still holds.
pub(crate) fn recheck_windows(cx: &mut Change<'_>, dataset: DatasetHandle, mut numbers: Range<u32>) {
    let rebuilds = auto_rebuilds(cx, dataset);
    while let Some(window) = first_to_recheck(cx, dataset, numbers.clone()) {
        if !cx.has_budget() {
            return cx.enqueue_work(WorkItem::Recheck { from: window, until: numbers.end });
        }

        cx.spend_on_reads(READS_PER_RECHECK);
        if !cx.state.is_at_level_1() {
            clear_mark_set_in_vain(cx, window);
        }

        let is_pending =
            runs_for(cx.state, window).next().is_some() || rebuilds_of(cx.state, window).next().is_some();
        if is_pending {
            cx.enqueue_work(WorkItem::Check(window));
        }
        if rebuilds && cx.state.is_stale(window) {
            cx.enqueue_work(WorkItem::Start(window));
        }
        numbers.start = window.number + 1;
    }
}

/// Returns the first window in the range that has a run, is part of a repair, or is stale. Level 1 skips a stale one
/// that is not rebuilt automatically.
fn first_to_recheck(cx: &Change<'_>, dataset: DatasetHandle, numbers: Range<u32>) -> Option<Window> {
    let Range { start, end } = Window::range(dataset, numbers.clone());
    let rebuild = cx.state.tables.rebuilds().range((start, 0)..(end, 0)).next();
    let run = cx.state.index.runs_of_window().range((start, RunHandle(0))..(end, RunHandle(0))).next();
    let stale = match cx.state.stale_in(dataset, numbers).next() {
        Some(window) if !cx.state.is_at_level_1() || auto_rebuilds(cx, dataset) => Some(window),
        Some(_) | None => None,
    };

    [rebuild.map(|(key, _)| key.0), run.map(|key| key.0), stale].into_iter().flatten().min()
}

/// Calls `visit` for each dataset revision that reads `input`, beginning with `from`. If the budget runs out,
/// returns the revision with which to continue.
fn visit_readers(
    cx: &mut Change<'_>,
    input: DatasetHandle,
    mut from: RevisionId,
    mut visit: impl FnMut(&mut Change<'_>, RevisionId),
) -> Option<RevisionId> {
    loop {
        let reader = revisions_reading(cx.state, input, from).next()?;
        if !cx.has_budget() {
            return Some(reader);
        }

        cx.spend_on_reads(cx.state.revision(reader.dataset, reader.number).reads.len());
        visit(cx, reader);

        from = match reader.number.checked_add(1) {
            Some(number) => RevisionId { number, ..reader },
            None => RevisionId { dataset: DatasetHandle(reader.dataset.0 + 1), number: 0 },
        };
    }
}

/// Marks as stale the windows that read `input` before it last changed, beginning with the revision `from`.
pub(crate) fn mark_readers(cx: &mut Change<'_>, input: Window, from: RevisionId) {
    let rest = visit_readers(cx, input.dataset, from, |cx, reader| {
        // Of a table's readers with time windows, only a repair outdates those that have finished.
        let has_failed =
            || cx.state.tables.stale().get(&input).is_some_and(|stale| stale.cause == StaleCause::Failed);
        if is_lookup(cx.state, input.dataset, reader.dataset)
            && (!is_under_repair(cx.state, input) || has_failed())
        {
            return;
        }

        let readers = [reader];
        cx.spend_on_reads(count_readers(cx.state, input, &readers));
        let dependents = dependents_of_window(cx.state, input, &readers);
        let mark = |(window, since)| {
            Some((window, Stale { since, cause: stale_cause(cx.state, input, window, since)? }))
        };
        let marks = Vec::from_iter(dependents.filter_map(mark));
        if !cx.state.is_at_level_1() {
            cx.spend_on_reads(READS_PER_VERDICT * marks.len());
        }
        for (window, stale) in marks {
            mark_stale(cx, window, stale);
        }
    });

    if let Some(from) = rest {
        cx.enqueue_work(WorkItem::MarkReaders { window: input, from });
    }
}

/// Marks as stale the windows of a job that read one of these files, unless they were started after it arrived. Each
/// file comes with the time of its event. That includes the window whose run the events have just requested, which may
/// never succeed.
pub(crate) fn files_arrived(cx: &mut Change<'_>, job: JobHandle, files: &[(String, Timestamp)]) {
    let Some(dataset) = cx.state.dataset_of(job) else { return };
    if cx.state.is_at_level_1() {
        return;
    }

    // The events are in order of arrival, so each range keeps its latest time.
    let mut arrivals = BTreeMap::new();
    let revision = Arc::clone(cx.state.current_revision(dataset));
    cx.spend_on_reads(files.len() * revision.reads.len());
    for (uri, at) in files {
        for read in &revision.reads {
            if let Some(Range { start, end }) = windows_at(cx.state, dataset, read, uri) {
                arrivals.insert((start, end.saturating_add(read.lookback)), *at);
            }
        }
    }

    for ((start, end), at) in arrivals {
        cx.spend_on_reads((start..end).len());
        for window in (start..end).map(|number| Window { dataset, number }) {
            let built = materializations(cx.state, window).last().map(|record| record.started);
            let building = writer_of(cx.state, window).and_then(|(_, target)| target.started);
            if built.into_iter().chain(building).any(|started| started < at) {
                mark_stale(cx, window, Stale { since: at, cause: StaleCause::LateFile });
                start_later(cx, dataset, window.numbers());
            }
        }
    }
}

fn mark_readers_later(cx: &mut Change<'_>, window: Window) {
    cx.enqueue_work(WorkItem::MarkReaders { window, from: RevisionId::FIRST });
}

fn wake_readers_later(cx: &mut Change<'_>, window: Window, starts: bool) {
    cx.enqueue_work(WorkItem::Wake { window, starts, from: RevisionId::FIRST });
}

/// Marks a dataset's time window as stale, and enqueues a work item to propagate this to its downstream
/// windows.
fn mark_stale(cx: &mut Change<'_>, window: Window, stale: Stale) {
    // If the window was unreliable before, its readers already know.
    let was_unreliable = cx.state.is_unreliable(window);
    store_mark(cx, window, stale);
    if !was_unreliable && cx.state.is_unreliable(window) {
        mark_readers_later(cx, window);
        notify_stale(cx, window);
    }
}

/// Marks a table as stale if its data was built for another place than its current revision names.
fn mark_if_moved(cx: &mut Change<'_>, dataset: DatasetHandle) {
    if !cx.state.is_table(dataset) {
        return;
    }

    let window = Window { dataset, number: cx.state.grid(dataset).before(cx.now) };
    if materializations(cx.state, window)
        .last()
        .is_some_and(|built| has_moved(cx.state, dataset, built.revision))
    {
        let since = store::unique_timestamp(cx);
        mark_stale(cx, window, Stale { since, cause: StaleCause::Moved });
    }
}

/// Stores a mark, or combines it with the one that a window has.
fn store_mark(cx: &mut Change<'_>, window: Window, mut stale: Stale) {
    if let Some(&before) = cx.state.tables.stale().get(&window) {
        // Only a run that starts after `since` clears the mark, so the later time is the one to keep. The cause decides
        // whether the mark can be taken back without a run.
        let is_ranked = !cx.state.is_at_level_1();
        let weight = |mark: &Stale| (is_ranked.then(|| mark.cause.rank()), mark.since);
        let cause = if weight(&stale) > weight(&before) { stale.cause } else { before.cause };
        stale = Stale { since: stale.since.max(before.since), cause };
    }
    tables::stale::insert(cx.state, window, stale);
}

/// Takes back a window's mark if its inputs have been rebuilt with the same versions, and so on downstream.
fn clear_mark_set_in_vain(cx: &mut Change<'_>, window: Window) {
    let mut reads = READS_PER_VERDICT;
    if is_stale_in_vain(cx.state, window, &mut reads) {
        tables::stale::remove(cx.state, &window);
        cx.enqueue_work(WorkItem::Check(window));
        wake_readers_later(cx, window, true);
    }
    cx.spend_on_reads(reads);
}

/// Rechecks the windows that read `input`, beginning with the revision `from`. With `starts`, also triggers their runs.
pub(crate) fn wake_readers(cx: &mut Change<'_>, input: Window, starts: bool, from: RevisionId) {
    // An input that a user marked as fresh, without a run producing it, does not trigger runs for missing
    // downstream windows.
    let has_run =
        materializations(cx.state, input).iter().any(|record| record.run != Materialization::ACCEPTED);

    let rest = visit_readers(cx, input.dataset, from, |cx, reader| {
        let ranges: Vec<Range<u32>> =
            readers_of(cx.state, input, &[reader]).map(|(_, numbers, _)| numbers).collect();
        if !cx.state.is_at_level_1() {
            cx.spend_on_reads(READS_PER_VERDICT);
        }

        // A table says nothing about which time windows are due.
        let is_lookup = is_lookup(cx.state, input.dataset, reader.dataset);
        for numbers in ranges {
            let numbers = if is_lookup { ALL_WINDOWS } else { numbers };

            if starts && has_run && !is_lookup {
                start_later(cx, reader.dataset, numbers.clone());
            }
            recheck_windows(cx, reader.dataset, numbers);
        }
    });
    if let Some(from) = rest {
        return cx.enqueue_work(WorkItem::Wake { window: input, starts, from });
    }

    if let Some(job) = cx.state.dataset(input.dataset).job {
        // Also wake the jobs that depend on this one through `after`, which wait for logical dates rather
        // than windows. A run writes the last window that has ended by its logical date, so those dates
        // follow the window. Waking too many runs is harmless.
        let Range { start, end } =
            cx.state.grid(input.dataset).range_of(&(input.number + 1..input.number + 3));
        triggers::wake_downstream(cx, job, start..=end);
    }
}

fn spend_on_inputs(cx: &mut Change<'_>, window: Window) {
    cx.spend_on_reads(inputs_of(cx.state, window, cx.state.dataset(window.dataset).revision).count());
}

/// Returns the ID of the repair that supersedes this run. Repairs use the latest job version, so a new run
/// of an older version must not start on a time window that is being repaired.
pub(crate) fn superseding_repair(cx: &Change<'_>, run: &Run) -> Option<u64> {
    let target = run.target.as_ref()?;
    if run.retries.is_some() || run.version == cx.state.job(run.job).version {
        return None;
    }

    rebuilds_of(cx.state, target.window).next().map(|(id, _)| id)
}

/// Re-evaluates the runs, repairs and tasks that wait for a window or for its inputs.
pub(crate) fn check_window(cx: &mut Change<'_>, window: Window) {
    spend_on_inputs(cx, window);

    let runs: Vec<RunHandle> = runs_for(cx.state, window).collect();
    cx.spend_on_reads(runs.len());
    for handle in runs {
        if cx.state.run(handle).state != RunState::Waiting(RunWait::Inputs) {
            continue;
        }
        if cx.has_budget() { runs::admit(cx, handle) } else { cx.enqueue_work(WorkItem::Admit(handle)) }
    }

    check_rebuilds(cx, window);
    runs::wake_window_waiters(cx, window);
}
