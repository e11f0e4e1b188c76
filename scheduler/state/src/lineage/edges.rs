//! Derives lineage edges: which time windows a given window reads from, and which windows read from it.

use std::collections::BTreeSet;
use std::ops::Range;

use berth_types::id::DatasetHandle;
use berth_types::job_spec::address::directory;
use berth_types::model::{DatasetInput, RevisionId, Run, RunState, TargetWindow, Window};
use berth_types::time::Timestamp;

use crate::State;

impl State {
    /// Returns the time range that `window` reads from an input, including the input's lookback.
    pub fn range_read(&self, window: Window, read: &DatasetInput) -> Range<Timestamp> {
        self.grid(window.dataset).range_of(&(window.number.saturating_sub(read.lookback)..window.number + 1))
    }

    /// Returns the URIs that `window` reads from an input. Time placeholders are expanded in the producing
    /// job's time zone.
    pub fn uris_read(&self, window: Window, read: &DatasetInput) -> impl Iterator<Item = String> {
        let grid = self.grid(read.producers.first().copied().unwrap_or(window.dataset));
        grid.expand(&read.uri, self.range_read(window, read))
    }

    /// Returns the windows of `dataset` that cover the time encoded in an input's `uri`. Returns `None` if
    /// the URI does not match the input or has no time component.
    pub(crate) fn windows_at(
        &self,
        dataset: DatasetHandle,
        read: &DatasetInput,
        uri: &str,
    ) -> Option<Range<u32>> {
        let grid = self.grid(read.producers.first().copied().unwrap_or(dataset));
        Some(self.grid(dataset).covering(&grid.locate(directory(&read.uri), directory(uri))?))
    }

    pub fn uris_written(&self, window: Window, revision: u16) -> impl Iterator<Item = String> {
        let (grid, writes) = (self.grid(window.dataset), &self.revision(window.dataset, revision).writes);
        writes.iter().flat_map(move |write| grid.expand(&write.uri, grid.range(window.number)))
    }

    /// Returns the input windows of `window` under the given dataset revision, whether or not they are
    /// materialized.
    pub(crate) fn inputs_of(
        &self,
        window: Window,
        revision: u16,
    ) -> impl Iterator<Item = (Window, &DatasetInput)> {
        let reads = self.revision(window.dataset, revision).reads.iter();
        reads.flat_map(move |read| self.windows_read(window, read).map(move |input| (input, read)))
    }

    fn windows_read(&self, window: Window, read: &DatasetInput) -> impl Iterator<Item = Window> {
        let range = self.range_read(window, read);
        read.producers.iter().flat_map(move |&dataset| {
            let grid = self.grid(dataset);
            grid.covering(&range)
                .filter(move |number| grid.has(*number))
                .map(move |number| Window { dataset, number })
        })
    }

    /// Returns the dataset revisions that read a dataset, beginning with `from`.
    pub(crate) fn revisions_reading(
        &self,
        dataset: DatasetHandle,
        from: RevisionId,
    ) -> impl Iterator<Item = RevisionId> {
        let links = self.index.links.read_by.range((dataset, from)..);
        links.take_while(move |(producer, _)| *producer == dataset).map(|(_, reader)| *reader)
    }

    /// Returns the downstream windows that would read `window` under these revisions of their datasets. The
    /// returned ranges may overlap.
    pub(crate) fn readers_of(
        &self,
        window: Window,
        revisions: &[RevisionId],
    ) -> impl Iterator<Item = (DatasetHandle, Range<u32>, &DatasetInput)> {
        let (range, mut seen) = (self.grid(window.dataset).range(window.number), BTreeSet::new());
        let reads = revisions.iter().flat_map(move |&RevisionId { dataset, number }| {
            let reads = self.revision(dataset, number).reads.iter();
            reads
                .filter(move |read| read.producers.contains(&window.dataset))
                .map(move |read| (dataset, read))
        });
        reads.filter(move |(dataset, read)| seen.insert((*dataset, &read.address, read.lookback))).map(
            move |(dataset, read)| {
                let Range { start, end } = self.grid(dataset).covering(&range);
                (dataset, start..end + read.lookback, read)
            },
        )
    }

    /// Counts the revisions and downstream windows that [`State::dependents_of_window`] would visit.
    pub(crate) fn count_readers(&self, window: Window, revisions: &[RevisionId]) -> usize {
        revisions.len()
            + self.readers_of(window, revisions).map(|(_, numbers, _)| numbers.len()).sum::<usize>()
    }

    /// Finds an orphaned input of a time window: an input that has changed since the window was built, but
    /// whose location is no longer written by any job. Rebuilding the window would only read the old data
    /// again.
    ///
    /// `has_changed` is called with the input and the start time of the window's last run.
    pub(crate) fn lost_input(
        &self,
        window: Window,
        has_changed: impl Fn(Window, Timestamp) -> bool,
    ) -> Option<Window> {
        let started = self.materializations(window).last()?.started;
        self.unlinked_inputs(window).find(|input| has_changed(*input, started))
    }

    /// Returns the windows that a window was built from and whose location is no longer written by any job.
    pub(crate) fn unlinked_inputs(&self, window: Window) -> impl Iterator<Item = Window> {
        let current = self.current_revision(window.dataset);
        let built = self.materializations(window).last().map(|record| record.revision);
        let built = built.filter(|revision| *revision != self.dataset(window.dataset).revision);
        let reads =
            built.into_iter().flat_map(move |revision| &self.revision(window.dataset, revision).reads);
        reads
            .filter(|old| {
                current.reads.iter().any(|read| read.address == old.address && read.producers.is_empty())
            })
            .flat_map(move |old| self.windows_read(window, old))
    }

    pub(crate) fn has_lost_input(&self, window: Window) -> bool {
        self.lost_input(window, |input, started| self.has_changed_since(input, started)).is_some()
    }

    /// Returns the downstream windows that were built, or are being built, from `window`, each with the start
    /// time of its run. Only readers with these revisions are considered.
    pub(crate) fn dependents_of_window(
        &self,
        window: Window,
        revisions: &[RevisionId],
    ) -> impl Iterator<Item = (Window, Timestamp)> {
        let readers = self.readers_of(window, revisions).flat_map(|(dataset, numbers, link)| {
            numbers.map(move |number| (Window { dataset, number }, link))
        });
        readers.flat_map(move |(reader, link)| {
            let record = self.materializations(reader).last().map(|record| (record.revision, record.started));
            let target =
                self.writer_of(reader).and_then(|(_, target)| Some((target.revision, target.started?)));
            // Match by address, because the run may predate the job that now produces its input. Ignore
            // dependencies that had already been removed when the run started.
            let has_read = move |(revision, _): &(u16, Timestamp)| {
                let [then, now] =
                    [self.revision(reader.dataset, *revision), self.current_revision(reader.dataset)];
                then.reads.iter().any(|read| read.address == link.address && read.lookback >= link.lookback)
                    && then.producers().chain(now.producers()).any(|producer| producer == window.dataset)
            };
            record.into_iter().chain(target).filter(has_read).map(move |(_, started)| (reader, started))
        })
    }

    /// Returns the run that is currently materializing a time window, if any.
    pub(crate) fn writer_of(&self, window: Window) -> Option<(&Run, &TargetWindow)> {
        let runs = self.runs_for(window).map(|run| self.run(run));
        let mut runs = runs.filter(|run| !matches!(run.state, RunState::Waiting(_)));
        runs.find_map(|run| Some((run, run.target.as_deref().filter(|target| target.started.is_some())?)))
    }

    /// Returns true if the input is stale, or was materialized again after `started`.
    pub(crate) fn has_changed_since(&self, input: Window, started: Timestamp) -> bool {
        self.is_stale(input)
            || self.materializations(input).last().is_some_and(|record| record.ended > started)
    }
}
