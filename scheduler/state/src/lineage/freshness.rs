//! Decides whether a window is outdated by what has happened to an input (`docs/design/schedules.md#tables-and-versions`).
//!
//! A *table* is a dataset without time windows, which each run replaces. Its regular replacement is no sign of a problem,
//! so it has two exceptions:
//!
//! - It does not outdate the past windows of a job that has read it. Only a repair rebuilds those.
//! - A table with a trigger of its own is stale while an input has newer data, but blocks and notifies nobody.

use berth_types::id::DatasetHandle;
use berth_types::model::{DatasetInput, DatasetOutput, Materialization, StaleCause, Window};
use berth_types::time::Timestamp;
use berth_types::time::window::Size;

use super::edges::inputs_of;
use super::{materializations, rebuilds_of, runs_for};
use crate::State;

impl State {
    /// Returns true if a dataset has no time windows.
    pub fn is_table(&self, dataset: DatasetHandle) -> bool {
        self.dataset(dataset).size == Size::Whole
    }

    /// Returns true if a window is stale, and not merely waiting for its next regular run.
    pub(super) fn is_unreliable(&self, window: Window) -> bool {
        self.tables
            .stale()
            .get(&window)
            .is_some_and(|stale| !matches!(stale.cause, StaleCause::NewerInput(_)))
    }
}

/// Returns true if a job with time windows reads a table.
pub(super) fn is_lookup(state: &State, input: DatasetHandle, reader: DatasetHandle) -> bool {
    state.is_table(input) && !state.is_table(reader)
}

pub(super) fn is_under_repair(state: &State, window: Window) -> bool {
    state.is_unreliable(window) && rebuilds_of(state, window).next().is_some()
}

/// Returns true if the input is unreliable, or has got other data after `started`.
pub(super) fn has_changed_since(state: &State, input: Window, started: Timestamp) -> bool {
    state.is_unreliable(input)
        || materializations(state, input).last().is_some_and(|record| record.changed() > started)
}

/// Returns why `input` outdates the run of `reader` that began at `started`, if it does.
pub(super) fn stale_cause(
    state: &State,
    input: Window,
    reader: Window,
    started: Timestamp,
) -> Option<StaleCause> {
    if is_lookup(state, input.dataset, reader.dataset) {
        // A run begins with a reliable table, so the failure has come since.
        let has_failed =
            state.tables.stale().get(&input).is_some_and(|stale| stale.cause == StaleCause::Failed);
        if has_failed {
            return Some(StaleCause::Overlap(input));
        }
        return is_under_repair(state, input).then_some(StaleCause::Input(input));
    }

    if state.is_unreliable(input) {
        return Some(StaleCause::Input(input));
    }

    let cause = if has_changed_since(state, input, started) {
        StaleCause::Input(input)
    } else {
        overlaps(state, input, reader, started).then_some(StaleCause::Overlap(input))?
    };
    Some(if is_replaced_regularly(state, reader.dataset) { StaleCause::NewerInput(input) } else { cause })
}

/// Returns true if the latest run of `input` was writing while that run of `reader` was reading.
fn overlaps(state: &State, input: Window, reader: Window, started: Timestamp) -> bool {
    let Some(written) = materializations(state, input).last() else { return false };
    let read = materializations(state, reader).last().filter(|record| record.started == started);
    written.ended > started && read.is_none_or(|read| written.started < read.ended)
}

fn is_replaced_regularly(state: &State, dataset: DatasetHandle) -> bool {
    let spec = state.dataset(dataset).job.map(|job| state.spec(state.job(job).spec));
    let has_own_trigger = spec.is_some_and(|spec| !spec.is_input_triggered());
    state.is_table(dataset)
        && has_own_trigger
        && spec.is_some_and(|spec| spec.data.iter().all(|data| !data.rebuilds))
}

/// Returns true if a table that was built with `revision` is not the one that its job now stands for.
pub(super) fn has_moved(state: &State, dataset: DatasetHandle, revision: u16) -> bool {
    if !state.is_table(dataset) {
        return false;
    }

    let (built, current) = (state.revision(dataset, revision), state.current_revision(dataset));
    let was_written = |write: &DatasetOutput| built.writes.iter().any(|old| old.address == write.address);
    let was_read = |read: &DatasetInput| {
        let mut same = built.reads.iter().filter(|old| old.address == read.address);
        same.any(|old| read.producers.is_empty() || !old.producers.is_empty())
    };
    !current.writes.iter().all(was_written)
        || !(is_replaced_regularly(state, dataset) || current.reads.iter().all(was_read))
}

/// Returns true if a window is stale only because of its inputs, and all of those have turned out to be what it has read.
/// Adds the number of records that it has looked at to `reads`.
pub(super) fn is_stale_in_vain(state: &State, window: Window, reads: &mut usize) -> bool {
    *reads += 2;
    let is_revocable =
        state.tables.stale().get(&window).is_some_and(|stale| stale.cause.changed_input().is_some());
    let Some(built) = materializations(state, window).last().filter(|_| is_revocable) else { return false };
    if runs_for(state, window).next().is_some() {
        return false;
    }

    // A repair is also how a corrected job is applied to old data.
    let job = state.dataset(window.dataset).job;
    let is_edited = job.is_some_and(|job| state.job(job).version != u64::from(built.job_version));
    if is_edited && rebuilds_of(state, window).next().is_some() {
        return false;
    }

    let revisions = [built.revision, state.dataset(window.dataset).revision];
    let mut inputs = revisions.into_iter().flat_map(|revision| inputs_of(state, window, revision));
    inputs.all(|(input, read)| {
        *reads += 4;
        let may_be_missing = read.optional && rebuilds_of(state, input).next().is_none();
        let exists = may_be_missing || !materializations(state, input).is_empty();
        let is_same = exists
            && runs_for(state, input).next().is_none()
            && !has_changed_since(state, input, built.started)
            && !overlaps(state, input, window, built.started);

        // A table reads all windows of its input, of which `inputs_of` lists only a few.
        let is_older = |(_, record): (Window, &Materialization)| record.changed() <= built.started;
        let reads_all = state.is_table(window.dataset) && !state.is_table(input.dataset);
        is_same
            && (!reads_all || state.materializations_in(input.dataset).inspect(|_| *reads += 1).all(is_older))
    })
}
