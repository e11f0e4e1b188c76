//! Sorts listings by path in bounded memory, with an external merge sort.
//!
//! Entries are buffered in encoded form. A full buffer is sorted and written to an unnamed temporary file, a
//! *run*, and the runs are merged while the result is read.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Seek, Write};
use std::ops::Range;
use std::sync::Arc;

use super::{Entries, Entry};
use crate::error::{Error, Kind};
use crate::task::shutdown;

/// Size of the buffer in bytes. A million entries make about 30 runs.
const BUFFER_SIZE: usize = 8 << 20;
/// Maximum number of runs, each of which needs a file descriptor. More are merged into one.
const MAX_RUNS: usize = 128;

/// Returns the entries in bytewise order of their paths.
///
/// # Errors
/// Returns the first error of the listing, or an error if a temporary file cannot be written.
pub(crate) fn sorted(entries: impl Iterator<Item = Result<Entry, Error>>) -> Result<Entries<'static>, Error> {
    SortedListing::new(entries)?.entries()
}

/// A sorted listing that can be read more than once.
#[derive(Debug)]
pub(crate) struct SortedListing(Arc<Sorter>);

impl SortedListing {
    /// Sorts a listing. Fails like [`sorted`].
    pub(crate) fn new(entries: impl Iterator<Item = Result<Entry, Error>>) -> Result<SortedListing, Error> {
        let mut sorter = Sorter::default();
        for entry in entries {
            sorter.push(&entry?)?;
        }
        sorter.into_listing()
    }

    /// Reads the listing from its start. Readers share file positions, so an earlier one must not be used afterwards.
    pub(crate) fn entries(&self) -> Result<Entries<'static>, Error> {
        let sorter = Arc::clone(&self.0);
        if sorter.runs.is_empty() {
            let indexes = 0..sorter.records.len();
            let parse = move |index: usize| parse_line(&sorter.buffer[sorter.records[index].line.clone()]);
            return Ok(Box::new(indexes.map(parse).map(with_temp_error)));
        }

        let merge = Merge::new(sorter.runs.clone()).map_err(|error| temp_error(&error))?;
        Ok(Box::new(merge.map(with_temp_error)))
    }
}

/// Collects any number of entries, and returns them in bytewise order of their paths.
#[derive(Debug)]
pub(crate) struct Sorter {
    buffer: Vec<u8>,
    buffer_size: usize,
    records: Vec<Record>,
    runs: Vec<Arc<File>>,
}

/// The position of an entry in the buffer.
#[derive(Debug)]
struct Record {
    path: Range<usize>,
    /// The entry as one line of JSON.
    line: Range<usize>,
}

impl Default for Sorter {
    fn default() -> Sorter {
        Sorter { buffer: Vec::new(), buffer_size: BUFFER_SIZE, records: Vec::new(), runs: Vec::new() }
    }
}

impl Sorter {
    pub(crate) fn push(&mut self, entry: &Entry) -> Result<(), Error> {
        shutdown::check()?;

        // The path is also stored on its own, so that sorting does not have to parse JSON.
        let start = self.buffer.len();
        self.buffer.extend_from_slice(entry.path_bytes());
        let middle = self.buffer.len();
        write_line(&mut self.buffer, entry).map_err(|error| temp_error(&error))?;
        self.records.push(Record { path: start..middle, line: middle..self.buffer.len() });

        if self.buffer.len() >= self.buffer_size {
            self.spill().map_err(|error| temp_error(&error))?;
        }
        Ok(())
    }

    pub(crate) fn finish(self) -> Result<Entries<'static>, Error> {
        self.into_listing()?.entries()
    }

    pub(crate) fn into_listing(mut self) -> Result<SortedListing, Error> {
        if self.runs.is_empty() {
            self.sort();
        } else {
            self.spill().map_err(|error| temp_error(&error))?;
        }

        self.buffer.shrink_to_fit();
        self.records.shrink_to_fit();
        Ok(SortedListing(Arc::new(self)))
    }

    fn sort(&mut self) {
        let buffer = &self.buffer;
        self.records.sort_by_key(|record| &buffer[record.path.clone()]);
    }

    /// Moves the buffered entries to a new run.
    fn spill(&mut self) -> io::Result<()> {
        self.sort();
        let mut run = BufWriter::new(tempfile::tempfile()?);
        for record in self.records.drain(..) {
            run.write_all(&self.buffer[record.line])?;
        }
        self.buffer.clear();
        self.runs.push(Arc::new(run.into_inner()?));

        if self.runs.len() >= MAX_RUNS {
            self.merge_runs()?;
        }
        Ok(())
    }

    /// Replaces all runs with one, which frees their file descriptors.
    fn merge_runs(&mut self) -> io::Result<()> {
        let mut run = BufWriter::new(tempfile::tempfile()?);
        for entry in Merge::new(std::mem::take(&mut self.runs))? {
            write_line(&mut run, &entry?)?;
        }

        self.runs.push(Arc::new(run.into_inner()?));
        Ok(())
    }
}

/// A k-way merge of runs.
struct Merge {
    runs: Vec<Run>,
    /// The path of each run's next entry, with the run's index.
    order: BinaryHeap<Reverse<(Vec<u8>, usize)>>,
    line: Vec<u8>,
}

struct Run {
    reader: BufReader<Arc<File>>,
    next: Entry,
}

impl Merge {
    fn new(files: Vec<Arc<File>>) -> io::Result<Merge> {
        let mut merge = Merge { runs: Vec::new(), order: BinaryHeap::new(), line: Vec::new() };
        for (index, mut file) in files.into_iter().enumerate() {
            file.rewind()?;
            merge.runs.push(Run { reader: BufReader::new(file), next: Entry::default() });
            merge.advance(index)?;
        }
        Ok(merge)
    }

    /// Reads the next entry of a run, if it has one, and adds it to the heap.
    fn advance(&mut self, index: usize) -> io::Result<()> {
        let run = &mut self.runs[index];
        self.line.clear();
        if run.reader.read_until(b'\n', &mut self.line)? > 0 {
            run.next = parse_line(&self.line)?;
            self.order.push(Reverse((run.next.path_bytes().to_vec(), index)));
        }
        Ok(())
    }
}

impl Iterator for Merge {
    type Item = io::Result<Entry>;

    fn next(&mut self) -> Option<io::Result<Entry>> {
        let Reverse((_, index)) = self.order.pop()?;
        let entry = std::mem::take(&mut self.runs[index].next);
        Some(self.advance(index).map(|()| entry))
    }
}

fn write_line(to: &mut impl Write, entry: &Entry) -> io::Result<()> {
    serde_json::to_writer(&mut *to, entry)?;
    to.write_all(b"\n")
}

fn parse_line(line: &[u8]) -> io::Result<Entry> {
    Ok(serde_json::from_slice(line)?)
}

fn with_temp_error(entry: io::Result<Entry>) -> Result<Entry, Error> {
    entry.map_err(|error| temp_error(&error))
}

fn temp_error(error: &io::Error) -> Error {
    let dir = std::env::temp_dir();
    let remedy = "set TMPDIR to a directory with free space";
    Error::new(Kind::Disk, format!("cannot sort a listing in {}: {error}; {remedy}", dir.display()))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn sorts_any_paths_with_any_number_of_runs(
            mut paths in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..6), 0..300),
            buffer_size in prop_oneof![Just(1), 1usize..5000, Just(BUFFER_SIZE)],
        ) {
            let mut sorter = Sorter { buffer_size, ..Sorter::default() };
            for path in &paths {
                sorter.push(&Entry::at(path.clone())).unwrap();
                prop_assert!(sorter.buffer.len() < buffer_size && sorter.runs.len() < MAX_RUNS);
            }
            paths.sort();
            let expected: Vec<Entry> = paths.into_iter().map(Entry::at).collect();
            let listing = sorter.into_listing().unwrap();
            for _ in 0..2 {
                let sorted: Vec<Entry> = listing.entries().unwrap().map(Result::unwrap).collect();
                prop_assert_eq!(&sorted, &expected);
            }
        }
    }
}
