//! Reads the source, stores its content and writes the manifest.
//!
//! Workers read the files in *blocks*, ahead of the calling thread. That thread passes the blocks to the
//! [`Packer`] in the order of the listing, which stores them and completes one record per entry.
//!
//! The source may be in use, so a file can *drift* from its listed version. If it has only grown, as logs do,
//! its listed length is stored. After any other change, `settle` looks it up and reads it again, up to three
//! times. The last of those reads accepts modifications in place. As a last resort, a file smaller than one
//! block is stored as a single read finds it. A file that still cannot be captured makes the backup
//! incomplete.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use berth_transfer_spec::Store;
use jiff::{SignedDuration, Timestamp};

use super::listing::{Cursor, Selection, is_counted};
use super::manifest::{Manifest, Record, Writer, buffer_of};
use super::packer::{Draft, Packer};
use super::parallel::map_within_budget;
use super::pieces::Pieces;
use crate::error::{Error, Kind, Origin, Rejections};
use crate::report::Report;
use crate::spec::options::Verify;
use crate::spec::{TransferSpec, location};
use crate::store::{Entry, EntryKind, PART_SIZE, Properties, Source};
use crate::task::RateLimiter;
use crate::task::progress::Counts;
use crate::task::shutdown;

/// Length of the blocks of a file above [`PART_SIZE`]. A smaller file is one block, so that the store's checksum of
/// the whole object applies.
const BLOCK_SIZE: u64 = 4 << 20;
/// The blocks that are read ahead may take the memory limit divided by this.
const READ_AHEAD_DIVISOR: u64 = 10;
/// Number of times that a changed file is read again. The last time, further changes are tolerated.
const MAX_REREADS: u32 = 3;
/// The coarsest granularity of file times. A write within it may leave a file's version unchanged.
const COARSE_TICK: SignedDuration = SignedDuration::from_secs(2);

/// Captures the source of one backup.
pub(super) struct Capture<'a> {
    spec: &'a TransferSpec,
    source: &'a dyn Source,
    pieces: &'a Pieces,
    counts: &'a Counts,
    rate_limiter: RateLimiter,
    /// The source is an object store rather than a file system.
    has_objects: bool,
    started: Timestamp,
}

/// What a capture found besides the records.
#[derive(Debug, Default)]
pub(super) struct Tally {
    /// Number of files whose content the location did not have, and of new symlinks and empty files.
    pub(super) copied: u64,
    pub(super) unreadable: Rejections,
}

enum Job {
    /// An entry without content, or an unchanged file. `recorded` are the properties that an unchanged object had.
    Known { record: Box<Record>, is_new: bool, recorded: Option<Box<Properties>> },
    /// Reads the block of `file` with this number into `buffer`. All buffers are allocated by one thread, because
    /// the allocator keeps what each thread has needed at its peak.
    Read { file: Arc<File>, number: u64, buffer: Vec<u8> },
}

enum Output {
    Known { record: Box<Record>, is_new: bool },
    Read { file: Arc<File>, number: u64, block: Block },
}

/// A file that is read.
#[derive(Clone)]
struct File {
    entry: Entry,
    /// Its record in the previous generation, if that is in a bundle that is still stored.
    earlier: Option<Record>,
    /// It is unchanged, and is read only to move it to a new bundle.
    is_moved: bool,
}

/// How a file has changed while it was read, from harmless to serious.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Drift {
    #[default]
    None,
    /// It is longer than listed. The listed bytes were read.
    Grown,
    /// It was modified in place, and read nevertheless.
    Modified,
    /// It was modified, replaced or deleted, and not read.
    Changed,
    Unreadable(String),
}

/// The result of one read.
#[derive(Default)]
struct Block {
    bytes: Vec<u8>,
    /// The length of the block, if it lies in a hole and so was not read.
    hole: Option<usize>,
    drift: Drift,
    properties: Option<Box<Properties>>,
}

/// The result of reading consecutive blocks of a file.
struct Reading<'a> {
    draft: Draft<'a>,
    drift: Drift,
    properties: Option<Box<Properties>>,
}

impl<'a> Reading<'a> {
    fn new(file: &Entry, packer: &Packer<'a>) -> Reading<'a> {
        Reading { draft: packer.draft(file.size), drift: Drift::None, properties: None }
    }

    fn append(&mut self, block: Block, packer: &Packer<'_>) -> Result<(), Error> {
        self.drift = block.drift.max(std::mem::take(&mut self.drift));
        self.properties = self.properties.take().or(block.properties);

        // Once a block is missing, the draft is never used.
        if self.drift >= Drift::Changed {
            return Ok(());
        }
        match block.hole {
            Some(length) => packer.extend_with_hole(&mut self.draft, length),
            None => packer.extend(&mut self.draft, block.bytes),
        }
    }
}

/// Returns `true` if `earlier` has the content of `entry`, and all its objects are still stored.
pub(super) fn is_unchanged(entry: &Entry, earlier: &Record, pieces: &Pieces) -> bool {
    let known = &earlier.entry;
    let has_version = !entry.version.is_empty() && entry.version == known.version && entry.size == known.size;
    entry.kind == known.kind && (has_version || !entry.is_file()) && pieces.contains_all(&earlier.content)
}

/// Returns `true` if a path has the component `..`. An object store accepts that in a name, but a server or proxy may
/// resolve it to a path outside the destination of a restore.
pub(super) fn has_parent_step(entry: &Entry) -> bool {
    entry.path_bytes().split(|byte| *byte == b'/').any(|name| name == b"..")
}

/// Returns the number of reads for a file. An empty file takes one, for its properties.
fn read_count(file: &Entry) -> u64 {
    if file.size <= PART_SIZE { 1 } else { file.size.div_ceil(BLOCK_SIZE) }
}

fn block_buffer(file: &Entry, number: u64) -> Vec<u8> {
    buffer_of(if read_count(file) == 1 { file.size } else { BLOCK_SIZE.min(file.size - number * BLOCK_SIZE) })
}

impl<'a> Capture<'a> {
    /// `started` is a time before the source was listed.
    pub(super) fn new(
        spec: &'a TransferSpec,
        source: &'a dyn Source,
        pieces: &'a Pieces,
        counts: &'a Counts,
        started: Timestamp,
    ) -> Capture<'a> {
        let rate_limiter = RateLimiter::new(spec.options.rate);
        let has_objects = Store::of(&spec.from).is_some_and(Store::has_objects);
        Capture { spec, source, pieces, counts, rate_limiter, has_objects, started }
    }

    /// Writes a record for each selected entry. Files that are unchanged since `previous` are not read.
    pub(super) fn run(
        &self,
        selection: Selection,
        previous: Option<&Manifest>,
        writer: &mut Writer,
    ) -> Result<Tally, Error> {
        let mut cursor = Cursor::new(previous);
        let jobs = selection.flat_map(|entry| {
            let jobs = entry.and_then(|entry| Ok(self.jobs(cursor.seek(&entry)?, entry)));

            // An entry yields either its jobs or one error.
            let (jobs, error) = match jobs {
                Ok(jobs) => (Some(jobs), None),
                Err(error) => (None, Some(error)),
            };
            jobs.into_iter().flatten().map(Ok).chain(error.map(Err))
        });

        let mut tally = Tally::default();
        let mut write = |record, is_new| self.write(record, is_new, writer, &mut tally);
        let options = &self.spec.options;
        Packer::run(self.pieces, super::workers(options), &mut write, |packer| {
            let mut current = None;
            let consume = |output| match output {
                Output::Known { record, is_new } => packer.add_record(*record, is_new),
                Output::Read { file, number, block } => {
                    let mut reading = current.take().unwrap_or_else(|| Reading::new(&file.entry, packer));
                    reading.append(block, packer)?;
                    if number + 1 < read_count(&file.entry) {
                        current = Some(reading);
                        return Ok(());
                    }
                    self.settle(Arc::unwrap_or_clone(file), reading, packer)
                }
            };

            let size_of = |job: &Job| match job {
                Job::Known { .. } => 0,
                Job::Read { buffer, .. } => buffer.len() as u64,
            };
            let readers = if self.source.is_sequential() { 1 } else { options.concurrency };
            let budget = options.memory / READ_AHEAD_DIVISOR;
            map_within_budget(readers, budget, size_of, jobs, |job| self.work(job), consume)
        })?;
        self.rate_limiter.finish()?;
        Ok(tally)
    }

    /// Returns the jobs that capture `entry`. `earlier` is its record in the previous generation.
    fn jobs(&self, earlier: Option<Record>, entry: Entry) -> Box<dyn Iterator<Item = Job>> {
        let known = |record, is_new, recorded| {
            Box::new(std::iter::once(Job::Known { record: Box::new(record), is_new, recorded }))
        };

        if has_parent_step(&entry) {
            let reason =
                format!("cannot back up {}: its path contains `..`, which no restore writes", entry.path);
            return known(unreadable(&entry, reason), true, None);
        }

        // With `verify: read_back`, an unchanged version is not trusted, and every file with content is read
        // again.
        let trusts_version = self.spec.options.verify != Verify::ReadBack || entry.size == 0;
        let is_known =
            trusts_version && earlier.as_ref().is_some_and(|it| is_unchanged(&entry, it, self.pieces));
        let is_moved = is_known
            && !entry.properties.is_archived()
            && earlier.as_ref().is_some_and(|earlier| self.pieces.is_in_sparse_bundle(&earlier.content));

        match earlier {
            // An unchanged file keeps its recorded properties. Those of an object are fetched again by
            // `work`.
            Some(Record { entry: Entry { properties, .. }, content }) if is_known && !is_moved => {
                if self.has_objects && entry.is_file() {
                    return known(Record { entry, content }, false, Some(Box::new(properties)));
                }
                known(Record { entry: Entry { properties, ..entry }, content }, false, None)
            }
            _ if !entry.is_file() => known(Record::of(entry), true, None),
            earlier => {
                let earlier =
                    earlier.filter(|it| it.content.slice.is_some() && self.pieces.contains_all(&it.content));
                let count = read_count(&entry);
                let file = Arc::new(File { entry, earlier, is_moved });
                Box::new((0..count).map(move |number| {
                    let buffer = block_buffer(&file.entry, number);
                    Job::Read { file: file.clone(), number, buffer }
                }))
            }
        }
    }

    fn work(&self, job: Job) -> Result<Output, Error> {
        match job {
            Job::Known { mut record, is_new, recorded } => {
                // The tags and the tier of an object can change without its version.
                if let Some(recorded) = recorded {
                    match self.source.properties(&record.entry) {
                        Ok(Some(properties)) => record.entry.properties = properties,
                        Ok(None) => {
                            record.entry.properties = *recorded;
                            self.report_change(&record.entry, "its listed version was stored");
                        }
                        Err(error) => *record = unreadable(&record.entry, reason_of(error)?),
                    }
                }

                self.counts.done_bytes.fetch_add(record.entry.size, Relaxed);
                Ok(Output::Known { record, is_new })
            }
            Job::Read { file, number, buffer } => {
                let length = buffer.len() as u64;
                let block = self.read_block(&file.entry, number, buffer, &Drift::Grown)?;
                self.counts.done_bytes.fetch_add(length, Relaxed);
                Ok(Output::Read { file, number, block })
            }
        }
    }

    /// Reads one block. If the file has drifted further than `tolerated`, its drift is at least `Changed`, so that
    /// `settle` does not accept it.
    fn read_block(
        &self,
        file: &Entry,
        number: u64,
        buffer: Vec<u8>,
        tolerated: &Drift,
    ) -> Result<Block, Error> {
        // If the file cannot be examined, reading it tells why.
        let length = buffer.len() as u64;
        if length > 0 && self.source.hole_length(file, number * BLOCK_SIZE).is_ok_and(|hole| hole >= length) {
            return Ok(Block { hole: Some(buffer.len()), ..Block::default() });
        }

        self.rate_limiter.acquire(length)?;
        let mut block = match self.read(file, number, buffer) {
            Ok(block) => block,
            Err(error) => Block { drift: Drift::Unreadable(reason_of(error)?), ..Block::default() },
        };

        if block.drift > *tolerated {
            block.drift = block.drift.max(Drift::Changed);
        }
        Ok(block)
    }

    /// Reads one block, along with the file's properties if it is the first. If the listed version is gone, this
    /// reads the file's current content instead, and classifies the change.
    fn read(&self, file: &Entry, number: u64, mut bytes: Vec<u8>) -> Result<Block, Error> {
        let buffer = bytes.as_mut_slice();
        let offset = number * BLOCK_SIZE;
        let (is_read, properties) = if read_count(file) == 1 {
            let properties = self.source.read_whole(file, buffer)?;
            (properties.is_some(), properties)
        } else {
            let properties = if number == 0 { self.source.properties(file)? } else { None };
            (self.source.read(file, offset, buffer)?.is_some(), properties)
        };

        let drift = if is_read {
            Drift::None
        } else {
            let current = self.source.read_current(file, offset, buffer)?;
            match current {
                Some(current) if current.is_replaced || current.length != buffer.len() as u64 => {
                    Drift::Changed
                }
                Some(current) if current.size > file.size => Drift::Grown,
                Some(_) => Drift::Modified,
                None => Drift::Changed,
            }
        };

        Ok(Block { bytes, hole: None, drift, properties: properties.map(Box::new) })
    }

    /// Adds a file to the generation, reading it again if it has changed. One that has vanished is left out.
    fn settle<'p>(&self, file: File, mut reading: Reading<'p>, packer: &mut Packer<'p>) -> Result<(), Error> {
        let File { entry: mut file, earlier, is_moved } = file;

        // Saving space is no reason to lose a file that the backup has.
        if is_moved
            && matches!(reading.drift, Drift::Unreadable(_))
            && let Some(earlier) = earlier
        {
            return packer.add_record(earlier, false);
        }

        let mut rereads = 0;
        while reading.drift == Drift::Changed && rereads < MAX_REREADS {
            rereads += 1;
            file = match location::find_file(self.spec, &file) {
                Ok(Some(current)) => current,
                Ok(None) => {
                    self.spec.report.skipped(&file.path, "it was deleted during the backup");
                    return Ok(());
                }
                Err(error) => return packer.add_record(unreadable(&file, reason_of(error)?), true),
            };

            let tolerated = if rereads < MAX_REREADS { Drift::Grown } else { Drift::Modified };
            reading = self.reread(&file, &tolerated, packer)?;
        }
        if reading.drift == Drift::Changed {
            let block = self.read_at_once(&mut file)?;
            reading = Reading::new(&file, packer);
            reading.append(block, packer)?;
        }

        match reading.drift {
            Drift::None if rereads == 0 => {}
            Drift::None => self.report_change(&file, "its newer content was stored"),
            Drift::Grown => {
                let reason = format!(
                    "it grew during the backup; {} bytes were stored, which may be inconsistent unless it was only appended to",
                    file.size
                );
                self.spec.report.altered(&file.path, reason);
            }
            Drift::Modified => self.report_change(&file, "the stored content may be inconsistent"),
            Drift::Changed => {
                let reason = format!("cannot read {}: it changed during every attempt", file.path);
                return packer.add_record(unreadable(&file, reason), true);
            }
            Drift::Unreadable(reason) => return packer.add_record(unreadable(&file, reason), true),
        }

        // Without a version, the next backup reads the file again.
        if reading.drift != Drift::None || self.is_racy(&file) {
            file.version.clear();
        }
        if let Some(properties) = reading.properties {
            file.properties = *properties;
        }
        packer.add_file(file, reading.draft, earlier.map(|earlier| earlier.content))
    }

    /// Reads a file on the calling thread, up to the first block that fails.
    fn reread<'p>(&self, file: &Entry, tolerated: &Drift, packer: &Packer<'p>) -> Result<Reading<'p>, Error> {
        let mut reading = Reading::new(file, packer);
        for number in 0..read_count(file) {
            shutdown::check()?;
            let block = self.read_block(file, number, block_buffer(file, number), tolerated)?;
            reading.append(block, packer)?;
            if reading.drift >= Drift::Changed {
                break;
            }
        }
        Ok(reading)
    }

    /// Reads whichever content a file has now, if one read covers it, and updates the size. This succeeds for
    /// a file that is rewritten faster than it can be listed and opened.
    fn read_at_once(&self, file: &mut Entry) -> Result<Block, Error> {
        let mut bytes = buffer_of(PART_SIZE);
        let drift = match self.source.read_current(file, 0, &mut bytes) {
            Ok(Some(current)) if current.length < PART_SIZE => {
                file.size = current.length;
                bytes.truncate(usize::try_from(current.length).expect("a block fits in memory"));
                Drift::Modified
            }
            Ok(_) => Drift::Changed,
            Err(error) => Drift::Unreadable(reason_of(error)?),
        };
        Ok(Block { bytes, hole: None, drift, properties: None })
    }

    /// Returns `true` if the file could be written again without getting a new version.
    ///
    /// Some file systems keep only whole seconds. A file that is written at 10.1 s, read at 10.5 s and
    /// written again at 10.9 s keeps its time, so the next backup would take it to be unchanged.
    fn is_racy(&self, file: &Entry) -> bool {
        let is_recent = |time: Timestamp| self.started.duration_since(time) < COARSE_TICK;
        let time = file.changed.or(file.modified);
        !self.has_objects && time.is_some_and(|time| time.subsec_nanosecond() == 0 && is_recent(time))
    }

    fn report_change(&self, file: &Entry, consequence: &str) {
        self.spec.report.altered(&file.path, format_args!("it changed during the backup; {consequence}"));
    }

    fn write(
        &self,
        record: Record,
        is_new: bool,
        writer: &mut Writer,
        tally: &mut Tally,
    ) -> Result<(), Error> {
        let entry = &record.entry;
        report_omission(&self.spec.report, entry);
        if let EntryKind::Unreadable { reason } = &entry.kind {
            tally.unreadable.add(reason.clone());
        }

        if is_counted(entry) {
            // `contains_all` answers from the listing made before this capture, so a file counts as copied
            // only if some of its content was not stored yet.
            let is_new = is_new && (entry.size == 0 || !self.pieces.contains_all(&record.content));
            tally.copied += u64::from(is_new);
            self.counts.skipped_files.fetch_add(u64::from(!is_new), Relaxed);
            self.counts.done_files.fetch_add(1, Relaxed);
        }

        writer.push(record)
    }
}

/// Reports an entry that a backup does not store, or stores only in part.
pub(super) fn report_omission(report: &Report, entry: &Entry) {
    match &entry.kind {
        EntryKind::Special { description } => {
            report.skipped(&entry.path, format_args!("it is a {description}"))
        }
        EntryKind::Unreadable { reason } => report.skipped(&entry.path, reason),
        EntryKind::File | EntryKind::Directory | EntryKind::Symlink { .. } => {}
    }

    if !entry.properties.unsupported.is_empty() {
        let lost = entry.properties.unsupported.join(", ");
        report.altered(&entry.path, format_args!("a backup does not keep its {lost}"));
    }
}

fn unreadable(file: &Entry, reason: String) -> Record {
    Record::of(Entry { kind: EntryKind::Unreadable { reason }, ..Entry::at(file.path_bytes().to_vec()) })
}

/// Returns the message of a source's error if it concerns one entry. An outage fails the backup instead.
pub(super) fn reason_of(error: Error) -> Result<String, Error> {
    if error.origin == Origin::Account {
        return Err(error);
    }

    match error.kind {
        Kind::Rejected
        | Kind::AccessDenied
        | Kind::Conflict
        | Kind::Invalid
        | Kind::NotFound
        | Kind::Disk => Ok(error.message),
        Kind::Failed | Kind::Unavailable | Kind::Stopped | Kind::TimedOut => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::modes::backup::listing;
    use crate::modes::backup::manifest::Trailer;
    use crate::modes::backup::repository::Repository;
    use crate::store::{Entries, Prune};

    /// Lists what only an object store can hold.
    #[derive(Debug)]
    struct OddObjects;

    impl Source for OddObjects {
        fn list(&self, _: Prune) -> Entries<'_> {
            let kind = EntryKind::Special { description: "object with the name of the directory".to_owned() };
            let entries = [Entry { kind, size: 4, ..Entry::at(".".into()) }, Entry::at("a/../b".into())];
            Box::new(entries.into_iter().map(Ok))
        }

        fn read(&self, _: &Entry, _: u64, _: &mut [u8]) -> Result<Option<()>, Error> {
            Ok(Some(()))
        }
    }

    #[test]
    fn odd_objects_give_a_valid_manifest_that_admits_what_cannot_be_restored() {
        let home = tempfile::tempdir().unwrap();
        let [from, to] = ["s", "bk"].map(|name| format!("{}/{name}/", home.path().display()));
        let spec = TransferSpec { from, to, ..Default::default() };
        let pieces = Repository::open(&spec, &spec.to).unwrap().pieces().unwrap();
        let counts = Counts::default();

        let selection = listing::select(&spec, &OddObjects, &counts).unwrap();
        let mut writer = Writer::new(Trailer::default()).unwrap();
        let capture = Capture::new(&spec, &OddObjects, &pieces, &counts, Timestamp::now());
        let tally = capture.run(selection, None, &mut writer).unwrap();
        let manifest = writer.finish("g").unwrap();

        assert_eq!(manifest.records().map(Result::unwrap).count(), 2);
        assert_eq!((manifest.trailer.complete, manifest.trailer.bytes), (false, 0));
        assert!(tally.unreadable.examples().contains("a/../b: its path contains `..`"));
    }
}
