//! Goes from a window to those that it reads, and to those that read it.

use std::collections::BTreeSet;
use std::ops::Range;

use berth_types::id::StageHandle;
use berth_types::job_spec::address::folder;
use berth_types::model::{Making, Read, Run, Window};
use berth_types::time::Timestamp;

use crate::State;

impl State {
    /// The time that a window reads of an input.
    pub fn span_read(&self, window: Window, read: &Read) -> Range<Timestamp> {
        self.grid(window.stage).span_of(&(window.number.saturating_sub(read.back)..window.number + 1))
    }

    /// The URIs that a window reads of an input. The producer's time zone says which days these are.
    pub fn uris_read(&self, window: Window, read: &Read) -> impl Iterator<Item = String> {
        let grid = self.grid(read.producers.first().copied().unwrap_or(window.stage));
        grid.expand(&read.uri, self.span_read(window, read))
    }

    /// The windows of a stage that a URI of one of its inputs is data of. `None` if it is another URI, or has no time.
    pub(crate) fn windows_at(&self, stage: StageHandle, read: &Read, uri: &str) -> Option<Range<u32>> {
        let grid = self.grid(read.producers.first().copied().unwrap_or(stage));
        Some(self.grid(stage).covering(&grid.locate(folder(&read.uri), folder(uri))?))
    }

    pub fn uris_written(&self, window: Window, recipe: u16) -> impl Iterator<Item = String> {
        let (grid, writes) = (self.grid(window.stage), &self.recipe(window.stage, recipe).writes);
        writes.iter().flat_map(move |write| grid.expand(&write.uri, grid.span(window.number)))
    }

    /// The windows that a window reads with this recipe, made or not.
    pub(crate) fn inputs_of(&self, window: Window, recipe: u16) -> impl Iterator<Item = (Window, &Read)> {
        self.recipe(window.stage, recipe).reads.iter().flat_map(move |read| {
            let span = self.span_read(window, read);
            read.producers.iter().flat_map(move |&stage| {
                let grid = self.grid(stage);
                grid.covering(&span)
                    .filter(move |number| grid.has(*number))
                    .map(move |number| (Window { stage, number }, read))
            })
        })
    }

    /// The windows that would read a window with some recipe of their stages. The ranges can overlap.
    pub(crate) fn readers_of(
        &self,
        window: Window,
    ) -> impl Iterator<Item = (StageHandle, Range<u32>, &Read)> {
        let (span, mut seen) = (self.grid(window.stage).span(window.number), BTreeSet::new());
        let links = self.index.links.read_by.range((window.stage, (StageHandle(0), 0))..);
        let reads =
            links.take_while(move |link| link.0 == window.stage).flat_map(move |&(_, (stage, recipe))| {
                let reads = self.recipe(stage, recipe).reads.iter();
                reads
                    .filter(move |read| read.producers.contains(&window.stage))
                    .map(move |read| (stage, read))
            });
        reads.filter(move |(stage, read)| seen.insert((*stage, &read.address, read.back))).map(
            move |(stage, read)| {
                let Range { start, end } = self.grid(stage).covering(&span);
                (stage, start..end + read.back, read)
            },
        )
    }

    /// How many windows [`State::built_on`] looks at.
    pub(crate) fn count_readers(&self, window: Window, counts: impl Fn(StageHandle) -> bool) -> usize {
        self.readers_of(window)
            .filter(|(stage, ..)| counts(*stage))
            .map(|(_, numbers, _)| numbers.len())
            .sum()
    }

    /// An input that a window was made from, that has changed, and that no job writes at this place any more. A run would
    /// read the old data. `has_changed` gets the input and the beginning of the window's last run.
    pub(crate) fn lost_input(
        &self,
        window: Window,
        has_changed: impl Fn(Window, Timestamp) -> bool,
    ) -> Option<Window> {
        let made =
            self.times_made(window).last().filter(|made| made.recipe != self.stage(window.stage).recipe)?;
        let reads = &self.present_recipe(window.stage).reads;
        let is_lost =
            |old: &Read| reads.iter().any(|read| read.address == old.address && read.producers.is_empty());
        let mut inputs =
            self.inputs_of(window, made.recipe).filter(|(_, read)| is_lost(read)).map(|(input, _)| input);
        inputs.find(|input| has_changed(*input, made.begun))
    }

    pub(crate) fn has_lost_input(&self, window: Window) -> bool {
        self.lost_input(window, |input, begun| self.has_changed_since(input, begun)).is_some()
    }

    /// The windows that were made from a window, or are being made from it. Each comes with the beginning of its run.
    /// `counts` chooses their stages.
    pub(crate) fn built_on(
        &self,
        window: Window,
        counts: impl Fn(StageHandle) -> bool,
    ) -> impl Iterator<Item = (Window, Timestamp)> {
        let readers = self.readers_of(window).filter(move |(stage, ..)| counts(*stage));
        let readers = readers
            .flat_map(|(stage, numbers, link)| numbers.map(move |number| (Window { stage, number }, link)));
        readers.flat_map(move |(reader, link)| {
            let made = self.times_made(reader).last().map(|made| (made.recipe, made.begun));
            let making = self.writer_of(reader).and_then(|(_, making)| Some((making.recipe, making.begun?)));
            // The addresses decide, because the run may be older than the job that produces its input now. But a link
            // that was given up before the run does not count.
            let has_read = move |(recipe, _): &(u16, Timestamp)| {
                let [then, now] = [self.recipe(reader.stage, *recipe), self.present_recipe(reader.stage)];
                then.reads.iter().any(|read| read.address == link.address && read.back >= link.back)
                    && then.producers().chain(now.producers()).any(|producer| producer == window.stage)
            };
            made.into_iter().chain(making).filter(has_read).map(move |(_, begun)| (reader, begun))
        })
    }

    /// The run that has begun to make a window, and is not over.
    pub(crate) fn writer_of(&self, window: Window) -> Option<(&Run, &Making)> {
        let mut runs = self.runs_for(window).map(|run| self.run(run));
        runs.find_map(|run| Some((run, run.making.as_deref().filter(|making| making.begun.is_some())?)))
    }

    /// True if a run that began at this instant has not read what the input should be.
    pub(crate) fn has_changed_since(&self, input: Window, begun: Timestamp) -> bool {
        self.is_stale(input) || self.times_made(input).last().is_some_and(|made| made.ended > begun)
    }
}
