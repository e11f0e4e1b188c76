//! Derives lineage edges: which time windows a given window reads from, and which windows read from it.
//!
//! A dataset is the output of one job. Its grid divides time into numbered windows, and a run writes
//! ("materializes") one of them. Edges between windows are not stored. They are computed by converting a
//! window to a time range, and that range to windows of the other dataset. If a daily job reads an hourly
//! dataset with a `lookback` of 1, its window for March 2 reads the 48 hours of March 1 and 2. Conversely,
//! each hour of March 1 is read by the windows for March 1 and 2.
//!
//! A dataset gets a new revision when its inputs, their producers or its outputs change. Each materialization
//! records its revision, so the edges of old windows can be computed as they were at the time.

use std::collections::BTreeSet;
use std::ops::Range;

use super::ALL_WINDOWS;
use super::freshness::{has_changed_since, is_lookup};
use berth_types::id::DatasetHandle;
use berth_types::id::RunHandle;
use berth_types::job_spec::address::directory;
use berth_types::model::{DatasetInput, RevisionId, Run, RunState, TargetWindow, Window};
use berth_types::time::Timestamp;
use berth_types::time::window::format;

use super::{materializations, runs_for};
use crate::State;

/// The number of blocking windows of one input that a table lists. One is enough to block it.
const DECISIVE_MAX: usize = 100;

/// Returns the time range that `window` reads from an input, including the input's lookback.
fn range_read(state: &State, window: Window, read: &DatasetInput) -> Range<Timestamp> {
    state.grid(window.dataset).range_of(&(window.number.saturating_sub(read.lookback)..window.number + 1))
}

impl State {
    /// Returns the URIs that `window` reads from an input. Time placeholders are expanded in the producing
    /// job's time zone.
    pub fn uris_read(&self, window: Window, read: &DatasetInput) -> impl Iterator<Item = String> {
        let grid = self.grid(read.producers.first().copied().unwrap_or(window.dataset));
        let uri = if self.is_table(window.dataset) { undated_part(&read.uri) } else { &read.uri };
        grid.expand(uri, range_read(self, window, read))
    }

    pub fn uris_written(&self, window: Window, revision: u16) -> impl Iterator<Item = String> {
        let grid = self.grid(window.dataset);
        let writes = &self.revision(window.dataset, revision).writes;
        writes.iter().flat_map(move |write| grid.expand(&write.uri, grid.range(window.number)))
    }
}

/// Returns the directory that holds all windows of a URI, or the URI itself if it has none.
fn undated_part(uri: &str) -> &str {
    let directories = uri.rmatch_indices('/').map(|(at, _)| &uri[..=at]);
    std::iter::once(uri).chain(directories).find(|part| format::size(part).is_none()).unwrap_or_default()
}

/// Returns the windows of `dataset` that cover the time encoded in an input's `uri`. Returns `None` if
/// the URI does not match the input or has no time component.
pub(crate) fn windows_at(
    state: &State,
    dataset: DatasetHandle,
    read: &DatasetInput,
    uri: &str,
) -> Option<Range<u32>> {
    if state.is_table(dataset) {
        return None;
    }

    let grid = state.grid(read.producers.first().copied().unwrap_or(dataset));
    Some(state.grid(dataset).covering(&grid.locate(directory(&read.uri), directory(uri))?))
}

/// Returns the input windows of `window` under the given dataset revision, whether or not they are
/// materialized.
pub(crate) fn inputs_of(
    state: &State,
    window: Window,
    revision: u16,
) -> impl Iterator<Item = (Window, &DatasetInput)> {
    let reads = state.revision(window.dataset, revision).reads.iter();
    reads.flat_map(move |read| windows_read(state, window, read).map(move |input| (input, read)))
}

fn windows_read(state: &State, window: Window, read: &DatasetInput) -> impl Iterator<Item = Window> {
    let range = range_read(state, window, read);
    read.producers.iter().flat_map(move |&dataset| {
        let grid = state.grid(dataset);
        let (covered, decisive) = if state.is_table(window.dataset) && !state.is_table(dataset) {
            (0..0, decisive_windows(state, dataset))
        } else {
            (grid.covering(&range), BTreeSet::new())
        };
        covered
            .filter(move |number| grid.has(*number))
            .chain(decisive)
            .map(move |number| Window { dataset, number })
    })
}

/// Returns the windows of a dataset that decide whether a table can be built from all of them: the newest, those that are
/// stale, and those that are being written.
fn decisive_windows(state: &State, dataset: DatasetHandle) -> BTreeSet<u32> {
    let newest = state.materializations_in(dataset).next_back().map(|(window, _)| window.number);
    let newest = newest.unwrap_or_else(|| state.grid(dataset).before(state.time()));
    let written = windows_with_runs(state, dataset).filter(|window| writer_of(state, *window).is_some());
    let blocking = state.stale_in(dataset, ALL_WINDOWS).take(DECISIVE_MAX).chain(written.take(DECISIVE_MAX));
    blocking.map(|window| window.number).chain([newest]).collect()
}

fn windows_with_runs(state: &State, dataset: DatasetHandle) -> impl DoubleEndedIterator<Item = Window> {
    let Range { start, end } = Window::range(dataset, ALL_WINDOWS);
    state.index.runs_of_window().range((start, RunHandle(0))..(end, RunHandle(0))).map(|(window, _)| *window)
}

/// Returns the range of a dataset's windows that have been built, or have a run.
fn built_range(state: &State, dataset: DatasetHandle) -> Range<u32> {
    let built = || state.materializations_in(dataset).map(|(window, _)| window);
    let first = built().next().into_iter().chain(windows_with_runs(state, dataset).next()).min();
    let last = built().next_back().into_iter().chain(windows_with_runs(state, dataset).next_back()).max();
    first.zip(last).map_or(0..0, |(first, last)| first.number..last.number + 1)
}

/// Returns the dataset revisions that read a dataset, beginning with `from`.
pub(super) fn revisions_reading(
    state: &State,
    dataset: DatasetHandle,
    from: RevisionId,
) -> impl Iterator<Item = RevisionId> {
    let links = state.index.read_by().range((dataset, from)..);
    links.take_while(move |(producer, _)| *producer == dataset).map(|(_, reader)| *reader)
}

/// Returns the downstream windows that would read `window` under these revisions of their datasets. The
/// returned ranges may overlap.
pub(super) fn readers_of<'a>(
    state: &'a State,
    window: Window,
    revisions: &[RevisionId],
) -> impl Iterator<Item = (DatasetHandle, Range<u32>, &'a DatasetInput)> {
    let range = state.grid(window.dataset).range(window.number);
    let mut seen = BTreeSet::new();
    let reads = revisions.iter().flat_map(move |&RevisionId { dataset, number }| {
        let reads = state.revision(dataset, number).reads.iter();
        reads.filter(move |read| read.producers.contains(&window.dataset)).map(move |read| (dataset, read))
    });

    // Most revisions of a dataset have the same inputs, which need only one visit.
    let distinct = reads.filter(move |(dataset, read)| seen.insert((*dataset, &read.address, read.lookback)));
    distinct.map(move |(dataset, read)| {
        if is_lookup(state, window.dataset, dataset) {
            return (dataset, built_range(state, dataset), read);
        }
        let Range { start, end } = state.grid(dataset).covering(&range);
        (dataset, start..end + read.lookback, read)
    })
}

/// Counts the revisions and downstream windows that `dependents_of_window` would visit.
pub(super) fn count_readers(state: &State, window: Window, revisions: &[RevisionId]) -> usize {
    revisions.len() + readers_of(state, window, revisions).map(|(_, numbers, _)| numbers.len()).sum::<usize>()
}

/// Finds an orphaned input of a time window: an input that has changed since the window was built, but
/// whose location is no longer written by any job. Rebuilding the window would only read the old data
/// again.
///
/// `has_changed` is called with the input and the start time of the window's last run.
pub fn lost_input(
    state: &State,
    window: Window,
    has_changed: impl Fn(Window, Timestamp) -> bool,
) -> Option<Window> {
    let started = materializations(state, window).last()?.started;
    unlinked_inputs(state, window).find(|input| has_changed(*input, started))
}

/// Returns the windows that a window was built from and whose location is no longer written by any job.
pub(super) fn unlinked_inputs(state: &State, window: Window) -> impl Iterator<Item = Window> {
    let current = state.current_revision(window.dataset);

    // Only a window that was built under an earlier revision can have lost a producer.
    let built = materializations(state, window).last().map(|record| record.revision);
    let built = built.filter(|revision| *revision != state.dataset(window.dataset).revision);
    let reads = built.into_iter().flat_map(move |revision| &state.revision(window.dataset, revision).reads);

    reads
        .filter(|old| {
            current.reads.iter().any(|read| read.address == old.address && read.producers.is_empty())
        })
        .flat_map(move |old| windows_read(state, window, old))
}

pub(super) fn has_lost_input(state: &State, window: Window) -> bool {
    lost_input(state, window, |input, started| has_changed_since(state, input, started)).is_some()
}

/// Returns the downstream windows that were built, or are being built, from `window`, each with the start
/// time of its run. Only readers with these revisions are considered.
pub(super) fn dependents_of_window(
    state: &State,
    window: Window,
    revisions: &[RevisionId],
) -> impl Iterator<Item = (Window, Timestamp)> {
    let readers = readers_of(state, window, revisions)
        .flat_map(|(dataset, numbers, link)| numbers.map(move |number| (Window { dataset, number }, link)));
    readers.flat_map(move |(reader, link)| {
        let record = materializations(state, reader).last().map(|record| (record.revision, record.started));
        let target =
            writer_of(state, reader).and_then(|(_, target)| Some((target.revision, target.started?)));

        let builds = record.into_iter().chain(target);

        // What was built from an earlier content of a table has nothing to do with its present one.
        let replaced = materializations(state, window)
            .last()
            .filter(|_| is_lookup(state, window.dataset, reader.dataset));
        builds
            .filter(move |(_, started)| replaced.is_none_or(|table| table.changed() < *started))
            .filter(move |(revision, _)| has_read(state, reader, *revision, link, window.dataset))
            .map(move |(_, started)| (reader, started))
    })
}

/// Returns true if a run that builds `reader` under `revision` reads from `producer` through `link`.
fn has_read(
    state: &State,
    reader: Window,
    revision: u16,
    link: &DatasetInput,
    producer: DatasetHandle,
) -> bool {
    let built = state.revision(reader.dataset, revision);
    let current = state.current_revision(reader.dataset);

    // Match by address, because the run may predate the job that now produces its input.
    if !built.reads.iter().any(|read| read.address == link.address && read.lookback >= link.lookback) {
        return false;
    }

    // `link` may come from any revision of the reader. Ignore its producer unless that was linked when the
    // run started, or is linked now.
    built.producers().chain(current.producers()).any(|dataset| dataset == producer)
}

/// Returns the run that is currently materializing a time window, if any.
pub(super) fn writer_of(state: &State, window: Window) -> Option<(&Run, &TargetWindow)> {
    let runs = runs_for(state, window).map(|run| state.run(run));
    let mut runs = runs.filter(|run| !matches!(run.state, RunState::Waiting(_)));
    runs.find_map(|run| Some((run, run.target.as_deref().filter(|target| target.started.is_some())?)))
}
