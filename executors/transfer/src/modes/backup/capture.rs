//! Reads the source, stores its pieces and writes the manifest.
//!
//! A backup stores each file as *pieces* of up to 8 MiB, named by their hashes. The *manifest* has one record
//! per entry, with the digests of its pieces. Workers read, hash and upload one piece at a time. Their
//! results arrive in the order of the listing, and are assembled into records.
//!
//! The source may be in use, so a file can *drift* from its listed version. If it has only grown, as logs do,
//! its listed length is stored. After any other change, `settle` looks it up and reads it again, up to three
//! times. The last of those reads accepts modifications in place. As a last resort, a file smaller than one
//! piece is stored as a single read finds it. A file that still cannot be captured makes the backup
//! incomplete.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use berth_transfer_spec::Store;
use jiff::{SignedDuration, Timestamp};

use super::listing::{Cursor, Selection, is_counted};
use super::manifest::{Manifest, Record, Writer, buffer_of};
use super::parallel::map_in_order;
use super::pieces::{Digest, PIECE_SIZE, Piece, Pieces};
use crate::error::{Error, Kind, Origin, Rejections};
use crate::report::Report;
use crate::spec::options::Verify;
use crate::spec::{TransferSpec, location};
use crate::store::{Entry, EntryKind, Properties, Source};
use crate::task::RateLimiter;
use crate::task::progress::Counts;
use crate::task::shutdown;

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
    /// An entry without content, or an unchanged file.
    Known { record: Box<Record>, is_new: bool },
    /// Reads and stores the piece of `file` with this number.
    Read { file: Arc<Entry>, number: u64 },
}

enum Output {
    Known { record: Box<Record>, is_new: bool },
    Read { file: Arc<Entry>, number: u64, reading: Reading },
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

/// The result of reading consecutive pieces of a file.
#[derive(Debug, Default)]
struct Reading {
    digests: Vec<Digest>,
    drift: Drift,
    properties: Option<Box<Properties>>,
}

impl Reading {
    fn append(&mut self, next: Reading) {
        self.digests.extend(next.digests);
        self.drift = next.drift.max(std::mem::take(&mut self.drift));
        self.properties = self.properties.take().or(next.properties);
    }
}

/// Returns `true` if `earlier` has the content of `entry`, and all its pieces are still stored.
pub(super) fn is_unchanged(entry: &Entry, earlier: &Record, pieces: &Pieces) -> bool {
    let known = &earlier.entry;
    let has_version = !entry.version.is_empty() && entry.version == known.version && entry.size == known.size;
    entry.kind == known.kind
        && (has_version || !entry.is_file())
        && earlier.pieces().all(|piece| pieces.contains(piece))
}

/// Returns the number of reads for a file. An empty file takes one, for its properties.
fn read_count(file: &Entry) -> u64 {
    file.size.div_ceil(PIECE_SIZE).max(1)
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
        let mut current = Reading::default();
        let consume = |output| match output {
            Output::Known { record, is_new } => self.write(*record, is_new, writer, &mut tally),
            Output::Read { file, number, reading } => {
                current.append(reading);
                if number + 1 < read_count(&file) {
                    return Ok(());
                }

                let record = self.settle(Arc::unwrap_or_clone(file), std::mem::take(&mut current))?;
                let Some(record) = record else { return Ok(()) };
                self.write(record, true, writer, &mut tally)
            }
        };

        let workers = if self.source.is_sequential() { 1 } else { super::workers(&self.spec.options) };
        map_in_order(workers, jobs, |job| self.work(job), consume)?;
        Ok(tally)
    }

    /// Returns the jobs that capture `entry`. `earlier` is its record in the previous generation.
    fn jobs(&self, earlier: Option<Record>, entry: Entry) -> Box<dyn Iterator<Item = Job>> {
        let known =
            |record, is_new| Box::new(std::iter::once(Job::Known { record: Box::new(record), is_new }));

        // With `verify: read_back`, an unchanged version is not trusted, and every file with content is read
        // again.
        let trusts_version = self.spec.options.verify != Verify::ReadBack || entry.size == 0;
        match earlier.filter(|earlier| trusts_version && is_unchanged(&entry, earlier, self.pieces)) {
            // An unchanged file keeps its recorded properties. Those of an object are fetched again by
            // `work`.
            Some(Record { entry: Entry { properties, .. }, digests }) if !self.has_objects => {
                known(Record { entry: Entry { properties, ..entry }, digests }, false)
            }
            Some(Record { digests, .. }) => known(Record { entry, digests }, false),
            None if !entry.is_file() => known(Record::of(entry), true),
            None => {
                let file = Arc::new(entry);
                Box::new((0..read_count(&file)).map(move |number| Job::Read { file: file.clone(), number }))
            }
        }
    }

    fn work(&self, job: Job) -> Result<Output, Error> {
        match job {
            Job::Known { mut record, is_new } => {
                // The tags and the tier of an object can change without its version.
                if self.has_objects && record.entry.is_file() {
                    match self.source.properties(&record.entry) {
                        Ok(Some(properties)) => record.entry.properties = properties,
                        Ok(None) => self.report_change(&record.entry, "its properties may be incomplete"),
                        Err(error) => *record = unreadable(&record.entry, reason_of(error)?),
                    }
                }

                self.counts.done_bytes.fetch_add(record.entry.size, Relaxed);
                Ok(Output::Known { record, is_new })
            }
            Job::Read { file, number } => {
                let reading = self.store_piece(&file, number, &Drift::Grown)?;
                self.counts.done_bytes.fetch_add(Piece::length(file.size, number), Relaxed);
                Ok(Output::Read { file, number, reading })
            }
        }
    }

    /// Reads and stores one piece, unless the file has drifted further than `tolerated`.
    fn store_piece(&self, file: &Entry, number: u64, tolerated: &Drift) -> Result<Reading, Error> {
        let mut buffer = buffer_of(Piece::length(file.size, number));
        self.rate_limiter.acquire(buffer.len() as u64)?;
        let mut reading = match self.read(file, number, &mut buffer) {
            Ok(reading) => reading,
            Err(error) => Reading { drift: Drift::Unreadable(reason_of(error)?), ..Reading::default() },
        };

        if reading.drift > *tolerated {
            // The piece is not stored. Report at least `Changed`, so that `settle` does not accept the file
            // without it.
            reading.drift = reading.drift.max(Drift::Changed);
        } else if !buffer.is_empty() {
            reading.digests.push(self.pieces.store(&buffer)?);
        }
        Ok(reading)
    }

    /// Reads one piece into `buffer`, along with the file's properties if it is the first. If the listed
    /// version is gone, this reads the file's current content instead, and classifies the change.
    fn read(&self, file: &Entry, number: u64, buffer: &mut [u8]) -> Result<Reading, Error> {
        let offset = number * PIECE_SIZE;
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

        Ok(Reading { digests: Vec::new(), drift, properties: properties.map(Box::new) })
    }

    /// Returns the record of a file, reading it again if it has changed. Returns `None` if it has vanished.
    fn settle(&self, mut file: Entry, mut reading: Reading) -> Result<Option<Record>, Error> {
        let mut rereads = 0;
        while reading.drift == Drift::Changed && rereads < MAX_REREADS {
            rereads += 1;
            file = match location::find_file(self.spec, &file) {
                Ok(Some(current)) => current,
                Ok(None) => {
                    self.spec.report.skipped(&file.path, "it was deleted during the backup");
                    return Ok(None);
                }
                Err(error) => return Ok(Some(unreadable(&file, reason_of(error)?))),
            };

            let tolerated = if rereads < MAX_REREADS { Drift::Grown } else { Drift::Modified };
            reading = self.reread(&file, &tolerated)?;
        }
        if reading.drift == Drift::Changed {
            reading = self.read_at_once(&mut file)?;
        }

        match reading.drift {
            Drift::None if rereads == 0 => {}
            Drift::None => self.report_change(&file, "its newer content was stored"),
            Drift::Grown => {
                let reason = format!("it grew during the backup; its first {} bytes were stored", file.size);
                self.spec.report.altered(&file.path, reason);
            }
            Drift::Modified => self.report_change(&file, "the stored content may be inconsistent"),
            Drift::Changed => {
                let reason = format!("cannot read {}: it changed during every attempt", file.path);
                return Ok(Some(unreadable(&file, reason)));
            }
            Drift::Unreadable(reason) => return Ok(Some(unreadable(&file, reason))),
        }

        // Without a version, the next backup reads the file again.
        if reading.drift != Drift::None || self.is_racy(&file) {
            file.version.clear();
        }
        if let Some(properties) = reading.properties {
            file.properties = *properties;
        }
        Ok(Some(Record { entry: file, digests: reading.digests }))
    }

    /// Reads a file on the calling thread, up to the first piece that fails.
    fn reread(&self, file: &Entry, tolerated: &Drift) -> Result<Reading, Error> {
        let mut reading = Reading::default();
        for number in 0..read_count(file) {
            shutdown::check()?;
            reading.append(self.store_piece(file, number, tolerated)?);
            if reading.drift >= Drift::Changed {
                break;
            }
        }
        Ok(reading)
    }

    /// Stores whichever content a file has now, if one read covers it, and updates the size. This succeeds for
    /// a file that is rewritten faster than it can be listed and opened.
    fn read_at_once(&self, file: &mut Entry) -> Result<Reading, Error> {
        let mut buffer = buffer_of(PIECE_SIZE);
        let mut reading = Reading::default();
        reading.drift = match self.source.read_current(file, 0, &mut buffer) {
            Ok(Some(current)) if current.length < PIECE_SIZE => {
                file.size = current.length;
                buffer.truncate(usize::try_from(current.length).expect("a piece fits in memory"));
                if file.size > 0 {
                    reading.digests.push(self.pieces.store(&buffer)?);
                }
                Drift::Modified
            }
            Ok(_) => Drift::Changed,
            Err(error) => Drift::Unreadable(reason_of(error)?),
        };
        Ok(reading)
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
            // `pieces.contains` answers from the listing made before this capture, so a file counts as copied
            // only if some of its content was not stored yet.
            let is_new =
                is_new && (entry.size == 0 || !record.pieces().all(|piece| self.pieces.contains(piece)));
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
fn reason_of(error: Error) -> Result<String, Error> {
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
