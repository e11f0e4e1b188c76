//! The manifest of a generation, in NDJSON: a header, one [`Record`] per entry in bytewise order of the paths,
//! and a [`Trailer`]. docs/reference/backup-format.md specifies the format.
//!
//! A *generation* is the result of one backup. The content of its files is stored separately, in *objects*, and a
//! record names those of its file.
//!
//! A manifest is kept compressed in a temporary file while it is written or read, so its size does not affect memory
//! use. Without a key, whoever can write to the backup location controls it, so nothing in it is trusted.

use std::convert::identity;
use std::fmt::Display;
use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use std::os::unix::fs::FileExt as _;

use jiff::Timestamp;
use percent_encoding::{percent_decode_str, percent_encode_byte};
use ring::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use zstd::stream::{Decoder, Encoder};

use super::expiry::Ordinals;
use super::format1::{self, Origin};
use super::pieces::{COMPRESSION_LEVEL, Digest, MAX_OBJECT_SIZE, Piece};
use super::series::Scope;
use crate::error::{Error, Kind};
use crate::report::Report;
use crate::store::{Attributes, Entry, EntryKind, Owner, PrivateRoot, Properties};
use crate::task::shutdown;

const HEADER: &[u8] = b"{\"type\":\"header\",\"format\":\"berth-backup\",\"version\":2}\n";
/// Maximum length of the trailer in bytes.
const MAX_TRAILER_LEN: u64 = 256 << 10;
/// Maximum length of a record in bytes, which limits a file to about 3 TiB.
const MAX_RECORD_LEN: u64 = 64 << 20;
/// Maximum length of a record without its pieces. Other fields can take many times their length once they are parsed.
const MAX_FIELDS_LEN: u64 = 1 << 20;
/// The binary logarithm of the largest window that a manifest may ask the decompressor to allocate.
const MAX_WINDOW_LOG: u32 = 23;

/// The version of a stored manifest. Only the newest is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Format {
    V1,
    V2,
}

impl Format {
    fn header(self) -> &'static [u8] {
        match self {
            Format::V1 => format1::HEADER,
            Format::V2 => HEADER,
        }
    }

    fn parse_record(self, text: &[u8]) -> Option<Record> {
        match self {
            Format::V1 => format1::parse_record(text),
            Format::V2 => serde_json::from_slice::<Line>(text).ok()?.into_record(identity),
        }
    }

    fn parse_trailer(self, text: &[u8]) -> Option<Trailer> {
        match self {
            Format::V1 => format1::parse_trailer(text),
            Format::V2 => serde_json::from_slice(text).ok(),
        }
    }
}

/// The last line of a manifest. A truncated manifest has none.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename = "trailer")]
pub struct Trailer {
    /// The start of the backup, or else the date that its source names, in whole seconds.
    #[serde(rename = "time_ms")]
    pub time_ms: i64,
    /// True if `time_ms` is the date that the source names, which its data has whenever it was read.
    #[serde(rename = "dated_by_source", default, skip_serializing_if = "is_default")]
    pub(super) is_dated_by_source: bool,
    /// The logical date of the run. A manifest without it has that in `time_ms`, if a run has written it.
    #[serde(rename = "run_date_ms", skip_serializing_if = "Option::is_none")]
    pub(super) run_date_ms: Option<i64>,
    /// The start of the backup.
    #[serde(rename = "started_ns")]
    pub(super) started_ns: i64,
    /// The time by which the source had been read.
    #[serde(rename = "finished_ms")]
    pub(super) finished_ms: i64,
    /// Greater than that of every generation that existed when the backup started, whatever the clocks say.
    #[serde(rename = "sequence")]
    pub(super) sequence: u64,
    /// Equal for all attempts of a run.
    #[serde(rename = "run")]
    pub(super) run: String,
    /// The name that all generations of a location share.
    #[serde(rename = "series")]
    pub series: String,
    /// The identity of the cluster whose task has made the backup. It is empty if that had none yet.
    #[serde(rename = "cluster", skip_serializing_if = "Option::is_none")]
    pub(super) cluster: Option<String>,
    /// The clusters that have taken over from `cluster`, in order. Only the last may write in its place.
    #[serde(rename = "successors", default, skip_serializing_if = "is_default")]
    pub(super) successors: Vec<String>,
    /// A hash of the run's own parameters, if any of them may have chosen the data.
    #[serde(rename = "variant", skip_serializing_if = "Option::is_none")]
    pub(super) variant: Option<String>,
    /// The digest of the variables that a command uses, unless the user has named the series.
    #[serde(rename = "variables", skip_serializing_if = "Option::is_none")]
    pub(super) variables: Option<String>,
    /// The digest of the `env` and parameters that a job gives a command, unless the user has named the series.
    #[serde(rename = "job_variables", skip_serializing_if = "Option::is_none")]
    pub(super) job_variables: Option<String>,
    /// The generations without a cluster that this one's cluster has shown to be its own.
    #[serde(rename = "adopted", default, skip_serializing_if = "is_default")]
    pub(super) adopted: Vec<String>,
    /// True if a restore takes the earlier generations without a cluster for predecessors of this one.
    #[serde(rename = "continues", default, skip_serializing_if = "is_default")]
    pub(super) continues: bool,
    /// True if the backup, or an earlier one, has closed the location's directories to other users.
    #[serde(rename = "closed", default, skip_serializing_if = "is_default")]
    pub(super) is_closed: bool,
    /// Set in format 1, which has no series and no scope.
    #[serde(skip)]
    pub(super) origin: Option<Origin>,
    /// The tenant whose task has made the backup.
    #[serde(rename = "tenant", skip_serializing_if = "Option::is_none")]
    pub(super) tenant: Option<String>,
    /// True if the trial of an edited job has made the backup.
    #[serde(rename = "trial", default, skip_serializing_if = "std::ops::Not::not")]
    pub trial: bool,
    #[serde(rename = "scope")]
    pub(super) scope: Scope,
    #[serde(rename = "ordinals")]
    pub(super) ordinals: Ordinals,
    /// The source directory itself, if it is closed to other users.
    #[serde(rename = "root", skip_serializing_if = "Option::is_none")]
    pub(super) root: Option<PrivateRoot>,
    /// The source directory itself, if it is on a local disk.
    #[serde(rename = "directory", skip_serializing_if = "Option::is_none")]
    pub(super) directory: Option<SourceDirectory>,
    /// Number of files and symlinks.
    #[serde(rename = "files")]
    pub files: u64,
    #[serde(rename = "bytes")]
    pub bytes: u64,
    /// False if an entry could not be read.
    #[serde(rename = "complete")]
    pub complete: bool,
    /// The digest of all preceding lines.
    #[serde(rename = "sha256")]
    pub(super) sha256: Digest,
}

/// The directory that was backed up, which has no record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SourceDirectory {
    #[serde(rename = "mode")]
    mode: Option<u32>,
    #[serde(rename = "owner")]
    owner: Option<Owner>,
    #[serde(rename = "mtime_ns")]
    mtime_ns: Option<i64>,
    #[serde(rename = "attributes", default, skip_serializing_if = "is_default")]
    pub(super) attributes: Attributes,
}

impl SourceDirectory {
    pub(super) fn of(report: &Report, root: Entry) -> SourceDirectory {
        let mut root = Entry { path: "./".to_owned(), ..root };
        super::owners::forget_temporary(&mut root.owner);
        super::capture::report_omission(report, &root);

        let mtime_ns = root.modified.and_then(|time| time.as_nanosecond().try_into().ok());
        SourceDirectory { mode: root.mode, owner: root.owner, mtime_ns, attributes: root.attributes }
    }

    pub(super) fn to_entry(&self) -> Entry {
        let SourceDirectory { mode, owner, mtime_ns, attributes } = self.clone();
        let modified = mtime_ns.and_then(|ns| Timestamp::from_nanosecond(ns.into()).ok());
        Entry { kind: EntryKind::Directory, mode, owner, modified, attributes, ..Entry::default() }
    }
}

/// An entry of a generation.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Record {
    /// The entry as its source listed it. An empty version makes the next backup read the file again.
    pub(super) entry: Entry,
    pub(super) content: Content,
}

impl Record {
    /// Returns the record of an entry that has no content.
    pub(super) fn of(entry: Entry) -> Record {
        Record { entry, content: Content::default() }
    }

    /// Returns the objects that the entry needs.
    pub(super) fn objects(&self) -> impl Iterator<Item = Digest> + '_ {
        self.content.pieces.iter().map(|piece| piece.digest)
    }
}

/// Where the bytes of a file are stored.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Content {
    /// The objects that make up a large file, or the bundle that has a small one.
    pub(super) pieces: Vec<Piece>,
    pub(super) slice: Option<Slice>,
}

/// The place of a small file in its bundle.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Slice {
    #[serde(rename = "offset")]
    pub(super) offset: u64,
    /// The [abbreviated](Digest::abbreviated) digest of the file alone.
    #[serde(rename = "digest")]
    pub(super) digest: String,
}

impl Content {
    /// Returns `true` if this can be the content of a file of `size` bytes.
    fn has_size(&self, size: u64) -> bool {
        let sizes = self.pieces.iter().map(|piece| u64::from(piece.size));
        if !sizes.clone().all(|size| (1..=MAX_OBJECT_SIZE).contains(&size)) {
            return false;
        }

        let total: u64 = sizes.sum();
        match &self.slice {
            Some(slice) => self.pieces.len() == 1 && size > 0 && slice.offset.saturating_add(size) <= total,
            None => size == total,
        }
    }
}

/// A record as it is serialized. The formats differ in how they list the pieces.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Line<P: Default + PartialEq = Vec<Piece>> {
    #[serde(rename = "type")]
    kind: LineKind,
    #[serde(rename = "path")]
    path: String,
    #[serde(rename = "size", default, skip_serializing_if = "is_default")]
    pub(super) size: u64,
    #[serde(rename = "pieces", default, skip_serializing_if = "is_default")]
    pieces: P,
    #[serde(rename = "slice", skip_serializing_if = "is_default")]
    slice: Option<Slice>,
    #[serde(rename = "target", default, skip_serializing_if = "is_default")]
    target: String,
    /// What a special file is, or why an entry is unreadable.
    #[serde(rename = "note", default, skip_serializing_if = "is_default")]
    note: String,
    #[serde(rename = "mode", skip_serializing_if = "is_default")]
    mode: Option<u32>,
    #[serde(rename = "owner", skip_serializing_if = "is_default")]
    owner: Option<Owner>,
    #[serde(rename = "mtime_ns", skip_serializing_if = "is_default")]
    mtime_ns: Option<i128>,
    #[serde(rename = "version", default, skip_serializing_if = "is_default")]
    version: String,
    #[serde(rename = "properties", default, skip_serializing_if = "is_default")]
    properties: Properties,
    #[serde(rename = "attributes", default, skip_serializing_if = "is_default")]
    attributes: Attributes,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum LineKind {
    #[serde(rename = "file")]
    File,
    #[serde(rename = "directory")]
    Directory,
    #[serde(rename = "symlink")]
    Symlink,
    #[serde(rename = "special")]
    Special,
    #[serde(rename = "unreadable")]
    Unreadable,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Returns `true` if the line of a record is within the limits. It does not hold the fields in memory.
fn is_within_limits(line: &[u8]) -> bool {
    #[derive(Deserialize)]
    struct Outline<'a> {
        #[serde(borrow)]
        pieces: &'a RawValue,
    }

    let length = line.len() as u64;
    let has_short_fields =
        |outline: Outline<'_>| length - outline.pieces.get().len() as u64 <= MAX_FIELDS_LEN;
    length <= MAX_FIELDS_LEN
        || (length <= MAX_RECORD_LEN && serde_json::from_slice(line).is_ok_and(has_short_fields))
}

/// Percent-encodes `%` and the bytes that are not valid UTF-8.
fn escape(bytes: &[u8]) -> String {
    let mut text = String::new();
    for chunk in bytes.utf8_chunks() {
        text.push_str(&chunk.valid().replace('%', "%25"));
        text.extend(chunk.invalid().iter().map(|byte| percent_encode_byte(*byte)));
    }
    text
}

impl Line {
    fn new(Record { entry, content: Content { pieces, slice } }: Record) -> Line {
        let mut target = String::new();
        let mut note = String::new();
        let kind = match &entry.kind {
            EntryKind::File => LineKind::File,
            EntryKind::Directory => LineKind::Directory,
            EntryKind::Symlink { target: bytes } => {
                target = escape(bytes);
                LineKind::Symlink
            }
            EntryKind::Special { description } => {
                note.clone_from(description);
                LineKind::Special
            }
            EntryKind::Unreadable { reason } => {
                note.clone_from(reason);
                LineKind::Unreadable
            }
        };

        let path = escape(entry.path_bytes());
        let mtime_ns = entry.modified.map(Timestamp::as_nanosecond);
        let Entry { size, mode, owner, version, properties, attributes, .. } = entry;
        Line {
            kind,
            path,
            size,
            pieces,
            slice,
            target,
            note,
            mode,
            owner,
            mtime_ns,
            version,
            properties,
            attributes,
        }
    }
}

impl<P: Default + PartialEq> Line<P> {
    pub(super) fn is_file(&self) -> bool {
        self.kind == LineKind::File
    }

    /// Returns `None` if the fields contradict each other.
    pub(super) fn into_record(self, to_pieces: impl FnOnce(P) -> Vec<Piece>) -> Option<Record> {
        let Line {
            kind,
            path,
            size,
            pieces,
            slice,
            target,
            note,
            mode,
            owner,
            mtime_ns,
            version,
            properties,
            attributes,
        } = self;
        let content = Content { pieces: to_pieces(pieces), slice };
        if !content.has_size(size) || (size > 0 && kind != LineKind::File) {
            return None;
        }

        let kind = match kind {
            LineKind::File => EntryKind::File,
            LineKind::Directory => EntryKind::Directory,
            LineKind::Symlink => EntryKind::Symlink { target: percent_decode_str(&target).collect() },
            LineKind::Special => EntryKind::Special { description: note },
            LineKind::Unreadable => EntryKind::Unreadable { reason: note },
        };

        let range = Timestamp::MIN.as_nanosecond()..=Timestamp::MAX.as_nanosecond();
        let modified =
            mtime_ns.filter(|ns| range.contains(ns)).and_then(|ns| Timestamp::from_nanosecond(ns).ok());

        let named = Entry::at(percent_decode_str(&path).collect());
        let entry = Entry { kind, size, version, modified, mode, owner, properties, attributes, ..named };
        Some(Record { entry, content })
    }
}

/// Writes a new manifest.
pub(super) struct Writer {
    file: BufWriter<Encoder<'static, File>>,
    digest: Context,
    length: u64,
    longest_line: u64,
    trailer: Trailer,
}

impl Writer {
    /// Starts a manifest. The writer fills in the totals, the end time and the digest of `trailer`.
    pub(super) fn new(trailer: Trailer) -> Result<Writer, Error> {
        let mut file = Encoder::new(temp_file()?, COMPRESSION_LEVEL).map_err(temp_error)?;
        file.include_checksum(true).map_err(temp_error)?;

        let trailer = Trailer { files: 0, bytes: 0, complete: true, ..trailer };
        let mut writer = Writer {
            file: BufWriter::new(file),
            digest: Context::new(&SHA256),
            length: 0,
            longest_line: 0,
            trailer,
        };
        writer.write(HEADER)?;
        Ok(writer)
    }

    /// Adds a record, unless a reader would refuse it.
    pub(super) fn push(&mut self, mut record: Record) -> Result<(), Error> {
        // A store may list a special entry with a size, but only files have content.
        if !record.entry.is_file() {
            record.entry.size = 0;
        }
        if !record.content.has_size(record.entry.size) {
            let message =
                format!("cannot back up {}: its pieces do not add up to its size", record.entry.path);
            return Err(Error::new(Kind::Failed, message));
        }

        match record.entry.kind {
            EntryKind::File | EntryKind::Symlink { .. } => self.trailer.files += 1,
            EntryKind::Unreadable { .. } => self.trailer.complete = false,
            EntryKind::Directory | EntryKind::Special { .. } => {}
        }
        self.trailer.bytes += record.entry.size;

        let line = Line::new(record);
        let text = json_line(&line)?;
        if !is_within_limits(&text) {
            let cause = "it is larger than about 3 TiB, or its name and attributes exceed 1 MiB";
            let message = format!("cannot back up {}: {cause}; exclude it", line.path);
            return Err(Error::new(Kind::Rejected, message));
        }

        self.write(&text)
    }

    fn write(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.digest.update(bytes);
        self.length += bytes.len() as u64;
        self.longest_line = self.longest_line.max(bytes.len() as u64);
        self.file.write_all(bytes).map_err(temp_error)
    }

    pub(super) fn set_ordinals(&mut self, ordinals: Ordinals) {
        self.trailer.ordinals = ordinals;
    }

    pub(super) fn finish(mut self, name: &str) -> Result<Manifest, Error> {
        let finished_ms = Timestamp::now().as_millisecond();
        let trailer = Trailer { sha256: self.digest.finish().into(), finished_ms, ..self.trailer };
        let line = json_line(&trailer)?;
        if line.len() as u64 > MAX_TRAILER_LEN {
            return Err(Error::invalid(
                "cannot write the manifest: its trailer is too long; use fewer filters",
            ));
        }

        self.file.write_all(&line).map_err(temp_error)?;
        let encoder = self.file.into_inner().map_err(|error| temp_error(error.into_error()))?;
        let file = encoder.finish().map_err(temp_error)?;
        Ok(Manifest {
            name: name.to_owned(),
            trailer,
            format: Format::V2,
            file,
            length: self.length,
            longest_line: self.longest_line,
        })
    }
}

/// A local copy of a manifest whose checksum is correct.
#[derive(Debug)]
pub(super) struct Manifest {
    /// The name of the generation.
    pub(super) name: String,
    pub(super) trailer: Trailer,
    format: Format,
    /// As it is stored, but not encrypted.
    file: File,
    /// The offset of the trailer in the text.
    length: u64,
    longest_line: u64,
}

impl Manifest {
    /// Checks the header, the trailer and the checksum of the manifest in `file`.
    ///
    /// # Errors
    /// Returns [`Kind::Rejected`] if the manifest is damaged.
    pub(super) fn check(name: &str, format: Format, file: File) -> Result<Manifest, Error> {
        let mut lines = Lines::open(name, format, &file)?;
        let mut digest = Context::new(&SHA256);
        digest.update(format.header());

        // Only the trailer is needed whole, so longer lines are read in parts.
        let mut line_start = lines.end;
        let mut longest_line = 0;
        loop {
            lines.advance(MAX_TRAILER_LEN)?;
            if lines.is_last()? {
                break;
            }

            digest.update(&lines.line);
            longest_line = longest_line.max(lines.end - line_start);
            if longest_line > MAX_RECORD_LEN {
                return Err(damaged(name, "an entry is too long"));
            }
            if lines.line.ends_with(b"\n") {
                line_start = lines.end;
            }
        }

        let (line, end) = lines.into_last();
        let is_whole = line.len() as u64 == end - line_start && line.ends_with(b"\n");
        let trailer = if is_whole { format.parse_trailer(&line) } else { None };
        let trailer = trailer.ok_or_else(|| damaged(name, "it has no trailer"))?;
        if Digest::from(digest.finish()) != trailer.sha256 {
            return Err(damaged(name, "it does not match its checksum"));
        }

        Ok(Manifest { name: name.to_owned(), trailer, format, file, length: line_start, longest_line })
    }

    /// Returns `true` if reading the records may take more than a few megabytes.
    pub(super) fn has_long_records(&self) -> bool {
        self.longest_line > MAX_FIELDS_LEN
    }

    /// Returns the compressed text.
    pub(super) fn frame(&self) -> impl BufRead {
        BufReader::new(FileReader { file: &self.file, offset: 0 })
    }

    /// Returns the records. Nothing follows an error.
    pub(super) fn records(&self) -> impl Iterator<Item = Result<Record, Error>> + Send + '_ {
        // Each step takes the reader and puts it back only on success, so an error ends the iteration.
        let mut state = Some(Lines::open(&self.name, self.format, &self.file));
        std::iter::from_fn(move || {
            let read = state.take()?.and_then(|mut lines| {
                if lines.end >= self.length {
                    return Ok(None);
                }

                lines.advance(MAX_RECORD_LEN)?;
                let record = lines.parse_record()?;
                state = Some(Ok(lines));
                Ok(Some(record))
            });
            read.transpose()
        })
    }
}

/// Reads a file at a position of its own, so that several readers can share it.
struct FileReader<'a> {
    file: &'a File,
    offset: u64,
}

impl Read for FileReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.file.read_at(buffer, self.offset)?;
        self.offset += length as u64;
        Ok(length)
    }
}

/// Reads the lines of a manifest, in bounded memory.
struct Lines<'a> {
    name: &'a str,
    format: Format,
    reader: BufReader<Box<dyn Read + Send + 'a>>,
    line: Vec<u8>,
    /// The offset in the text at which `line` ends.
    end: u64,
    last_path: Option<Vec<u8>>,
}

impl<'a> Lines<'a> {
    /// Reads the header.
    fn open(name: &'a str, format: Format, file: &'a File) -> Result<Lines<'a>, Error> {
        let stored = FileReader { file, offset: 0 };
        let text: Box<dyn Read + Send> = match format {
            Format::V1 => Box::new(stored),
            Format::V2 => {
                let mut decoder = Decoder::new(stored).map_err(temp_error)?;
                decoder.window_log_max(MAX_WINDOW_LOG).map_err(temp_error)?;
                Box::new(decoder)
            }
        };

        let mut lines =
            Lines { name, format, reader: BufReader::new(text), line: Vec::new(), end: 0, last_path: None };
        lines.advance(format.header().len() as u64)?;
        if lines.line != format.header() {
            return Err(damaged(name, "it has no header that this release knows"));
        }
        Ok(lines)
    }

    /// Reads to the end of the line, but at most `limit` bytes.
    fn advance(&mut self, limit: u64) -> Result<(), Error> {
        shutdown::check()?;
        self.line.clear();
        let read = self.reader.by_ref().take(limit).read_until(b'\n', &mut self.line);
        self.end += read.map_err(|error| read_error(self.name, error))? as u64;
        Ok(())
    }

    fn is_last(&mut self) -> Result<bool, Error> {
        Ok(self.reader.fill_buf().map_err(|error| read_error(self.name, error))?.is_empty())
    }

    /// Releases the file, and returns the current line with its end.
    fn into_last(self) -> (Vec<u8>, u64) {
        (self.line, self.end)
    }

    fn parse_record(&mut self) -> Result<Record, Error> {
        // The parser's message could quote a whole line.
        let is_whole = self.line.ends_with(b"\n") && is_within_limits(&self.line);
        let record = if is_whole { self.format.parse_record(&self.line) } else { None };
        let record = record.ok_or_else(|| damaged(self.name, "an entry is invalid"))?;

        let path = record.entry.path_bytes();
        let previous_path = self.last_path.replace(path.to_vec());
        if previous_path.is_some_and(|previous| *previous >= *path) {
            return Err(damaged(self.name, "its paths are not sorted"));
        }
        Ok(record)
    }
}

/// Tells a failure of the local disk from one of the decompressor, which means that the manifest is damaged.
fn read_error(name: &str, error: io::Error) -> Error {
    if error.raw_os_error().is_some() { temp_error(error) } else { damaged(name, error) }
}

/// Creates a file without a name, so that no plaintext remains after the process is killed.
pub(super) fn temp_file() -> Result<File, Error> {
    tempfile::tempfile().map_err(temp_error)
}

/// Returns a buffer for at most one object.
pub(super) fn buffer_of(length: u64) -> Vec<u8> {
    vec![0; usize::try_from(length).expect("an object fits in memory")]
}

fn json_line(value: &impl Serialize) -> Result<Vec<u8>, Error> {
    let mut text = serde_json::to_vec(value).map_err(|error| temp_error(error.into()))?;
    text.push(b'\n');
    Ok(text)
}

pub(super) fn damaged(name: &str, cause: impl Display) -> Error {
    let message = format!("cannot read the manifest of generation {name}: {cause}; use another generation");
    Error::new(Kind::Rejected, message)
}

pub(super) fn temp_error(error: io::Error) -> Error {
    let dir = std::env::temp_dir();
    let remedy = "set TMPDIR to a directory with free space";
    Error::new(Kind::Disk, format!("cannot use a temporary file in {}: {error}; {remedy}", dir.display()))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn download(bytes: &[u8]) -> Result<Vec<Record>, Error> {
        let mut file = temp_file()?;
        file.write_all(bytes).unwrap();
        Manifest::check("g", Format::V2, file)?.records().collect()
    }

    #[test]
    fn only_pieces_make_a_record_long() {
        let pieces = vec![Piece::from((Digest::default(), 1, 1)); 20_000];
        let entry = Entry { size: 20_000, ..Entry::at(b"a".to_vec()) };
        let record = Record { entry, content: Content { pieces, slice: None } };

        let mut writer = Writer::new(Trailer::default()).unwrap();
        writer.push(record.clone()).unwrap();
        let long_name = Entry { size: 20_000, ..Entry::at(vec![b'b'; 1 << 20]) };
        assert!(writer.push(Record { entry: long_name, ..record.clone() }).is_err());
        assert!(writer.push(Record::of(record.entry.clone())).is_err());

        let manifest = Manifest::check("g", Format::V2, writer.finish("g").unwrap().file).unwrap();
        assert!(manifest.has_long_records());
        assert!(manifest.records().eq([Ok(record)]));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn any_names_round_trip_and_any_truncation_is_evident(
            paths in proptest::collection::btree_set(
                proptest::collection::vec(prop_oneof![Just(b'%'), Just(b'4'), any::<u8>()], 0..8),
                0..8,
            ),
            mtime_ns: i64,
            cut: proptest::sample::Index,
        ) {
            let modified = Timestamp::from_nanosecond(mtime_ns.into()).ok();
            let link = |path: Vec<u8>| {
                Record::of(Entry { kind: EntryKind::Symlink { target: path.clone() }, modified, ..Entry::at(path) })
            };
            let records: Vec<Record> = paths.into_iter().map(link).collect();
            let mut writer = Writer::new(Trailer::default()).unwrap();
            records.iter().for_each(|record| writer.push(record.clone()).unwrap());
            let manifest = writer.finish("g").unwrap();
            let mut bytes = Vec::new();
            manifest.frame().read_to_end(&mut bytes).unwrap();
            prop_assert_eq!(download(&bytes), Ok(records));
            prop_assert!(download(&bytes[..cut.index(bytes.len())]).is_err());
        }
    }
}
