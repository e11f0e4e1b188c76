//! The manifest of a generation, in NDJSON: a header, one [`Record`] per entry in bytewise order of the paths,
//! and a [`Trailer`]. docs/guides/file-backups.md specifies the format.
//!
//! A *generation* is the result of one backup. The content of its files is stored separately, in *pieces* of
//! up to 8 MiB, and a record lists the SHA-256 digests of its file's pieces.
//!
//! A manifest is kept in a temporary file while it is written or read, so its size does not affect memory use.
//! Whoever can write to the backup location controls it, so nothing in it is trusted.

use std::fmt::Display;
use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Seek, Write};
use std::path::PathBuf;

use jiff::Timestamp;
use percent_encoding::{percent_decode_str, percent_encode_byte};
use ring::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};
use tempfile::TempDir;

use super::pieces::{Digest, PIECE_SIZE, Piece};
use crate::error::{Error, Kind};
use crate::privacy;
use crate::store::{Entry, EntryKind, Owner, PrivateRoot, Properties};

const HEADER: &[u8] = b"{\"type\":\"header\",\"format\":\"berth-backup\",\"version\":1}\n";
/// Maximum length of the trailer in bytes.
pub(super) const MAX_TRAILER_LEN: u64 = 4096;
/// Maximum length of a record in bytes, which limits a file to 7 TiB.
const MAX_RECORD_LEN: u64 = 64 << 20;

/// The last line of a manifest. A truncated manifest has none.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename = "trailer")]
pub struct Trailer {
    /// The logical date of the run, or else the start of the backup, in whole seconds.
    pub time_ms: i64,
    /// The start of the backup.
    pub(super) started_ns: i64,
    /// The time by which the source had been read.
    pub(super) finished_ms: i64,
    /// Greater than that of every generation that existed when the backup started, whatever the clocks say.
    pub(super) sequence: u64,
    /// Equal for all attempts of a run.
    pub(super) run: String,
    /// A hash of the source location. The versions of files are comparable only within one source.
    pub(super) source: String,
    /// A hash of the host's name, if the source is on its own disk.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) host: Option<String>,
    /// The source directory itself, if it is closed to other users.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) root: Option<PrivateRoot>,
    /// Number of files and symlinks.
    pub files: u64,
    pub bytes: u64,
    /// False if an entry could not be read.
    pub complete: bool,
    /// The digest of all preceding lines.
    pub(super) sha256: Digest,
}

impl Trailer {
    /// Returns `true` if both backups read the same location. A path on two hosts' own disks is two sources.
    pub(super) fn has_same_source(&self, other: &Trailer) -> bool {
        let hosts_differ = self.host.is_some() && other.host.is_some() && self.host != other.host;
        self.source == other.source && !hosts_differ
    }

    /// Parses the last line of `end`, and returns it with its length in bytes.
    pub(super) fn parse(end: &[u8]) -> Option<(Trailer, u64)> {
        let line = end.strip_suffix(b"\n")?.rsplit(|byte| *byte == b'\n').next()?;
        let trailer = serde_json::from_slice(line).ok()?;
        Some((trailer, line.len() as u64 + 1))
    }
}

/// An entry of a generation.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Record {
    /// The entry as its source listed it. An empty version makes the next backup read the file again.
    pub(super) entry: Entry,
    pub(super) digests: Vec<Digest>,
}

impl Record {
    /// Returns the record of an entry that has no content.
    pub(super) fn of(entry: Entry) -> Record {
        Record { entry, digests: Vec::new() }
    }

    pub(super) fn pieces(&self) -> impl Iterator<Item = Piece> + '_ {
        (0..).zip(&self.digests).map(|(number, digest)| Piece::of_file(self.entry.size, number, *digest))
    }
}

/// A record as it is serialized.
#[derive(Debug, Serialize, Deserialize)]
struct Line {
    #[serde(rename = "type")]
    kind: LineKind,
    path: String,
    #[serde(default, skip_serializing_if = "is_default")]
    size: u64,
    #[serde(default, skip_serializing_if = "is_default")]
    pieces: Vec<Digest>,
    #[serde(default, skip_serializing_if = "is_default")]
    target: String,
    /// What a special file is, or why an entry is unreadable.
    #[serde(default, skip_serializing_if = "is_default")]
    note: String,
    #[serde(skip_serializing_if = "is_default")]
    mode: Option<u32>,
    #[serde(skip_serializing_if = "is_default")]
    owner: Option<Owner>,
    #[serde(skip_serializing_if = "is_default")]
    mtime_ns: Option<i128>,
    #[serde(default, skip_serializing_if = "is_default")]
    version: String,
    #[serde(default, skip_serializing_if = "is_default")]
    properties: Properties,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum LineKind {
    File,
    Directory,
    Symlink,
    Special,
    Unreadable,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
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
    fn new(Record { entry, digests }: Record) -> Line {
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
        let Entry { size, mode, owner, version, properties, .. } = entry;
        Line { kind, path, size, pieces: digests, target, note, mode, owner, mtime_ns, version, properties }
    }

    /// Returns `None` if the fields contradict each other.
    fn into_record(self) -> Option<Record> {
        let Line { kind, path, size, pieces, target, note, mode, owner, mtime_ns, version, properties } =
            self;
        let has_all_pieces = size.div_ceil(PIECE_SIZE) == pieces.len() as u64;
        if !has_all_pieces || (size > 0 && kind != LineKind::File) {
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
        let entry = Entry { kind, size, version, modified, mode, owner, properties, ..named };
        Some(Record { entry, digests: pieces })
    }
}

/// Writes a new manifest.
pub(super) struct Writer {
    dir: TempDir,
    file: BufWriter<File>,
    digest: Context,
    length: u64,
    trailer: Trailer,
}

impl Writer {
    /// Starts a manifest. The writer fills in the totals, the end time and the digest of `trailer`.
    pub(super) fn new(trailer: Trailer) -> Result<Writer, Error> {
        let (dir, file) = create().map_err(temp_error)?;
        let trailer = Trailer { files: 0, bytes: 0, complete: true, ..trailer };
        let mut writer =
            Writer { dir, file: BufWriter::new(file), digest: Context::new(&SHA256), length: 0, trailer };
        writer.write(HEADER)?;
        Ok(writer)
    }

    pub(super) fn push(&mut self, record: Record) -> Result<(), Error> {
        match record.entry.kind {
            EntryKind::File | EntryKind::Symlink { .. } => self.trailer.files += 1,
            EntryKind::Unreadable { .. } => self.trailer.complete = false,
            EntryKind::Directory | EntryKind::Special { .. } => {}
        }
        self.trailer.bytes += record.entry.size;

        let line = Line::new(record);
        let text = json_line(&line)?;
        if text.len() as u64 > MAX_RECORD_LEN {
            let message = format!("cannot back up {}: it is larger than 7 TiB; exclude it", line.path);
            return Err(Error::new(Kind::Rejected, message));
        }

        self.write(&text)
    }

    fn write(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.digest.update(bytes);
        self.length += bytes.len() as u64;
        self.file.write_all(bytes).map_err(temp_error)
    }

    pub(super) fn finish(mut self, name: &str) -> Result<Manifest, Error> {
        let finished_ms = Timestamp::now().as_millisecond();
        let trailer = Trailer { sha256: self.digest.finish().into(), finished_ms, ..self.trailer };
        self.file.write_all(&json_line(&trailer)?).map_err(temp_error)?;
        self.file.flush().map_err(temp_error)?;

        Ok(Manifest { name: name.to_owned(), trailer, dir: self.dir, length: self.length })
    }
}

/// A local copy of a manifest whose digest is correct.
#[derive(Debug)]
pub(super) struct Manifest {
    /// The name of the generation.
    pub(super) name: String,
    pub(super) trailer: Trailer,
    dir: TempDir,
    /// The offset of the trailer.
    length: u64,
}

impl Manifest {
    /// Copies a manifest of `size` bytes, and checks it. `read` fills a buffer from an offset.
    ///
    /// # Errors
    /// Returns [`Kind::Rejected`] if the manifest is damaged.
    pub(super) fn download(
        name: &str,
        size: u64,
        read: impl Fn(u64, &mut [u8]) -> Result<(), Error>,
    ) -> Result<Manifest, Error> {
        let mut buffer = buffer_of(size.min(MAX_TRAILER_LEN));
        read(size - buffer.len() as u64, &mut buffer)?;
        let (trailer, trailer_len) =
            Trailer::parse(&buffer).ok_or_else(|| damaged(name, "it has no trailer"))?;

        let (dir, mut file) = create().map_err(temp_error)?;
        let mut digest = Context::new(&SHA256);
        let mut offset = 0;
        let length = size - trailer_len;
        while offset < length {
            buffer = buffer_of(PIECE_SIZE.min(length - offset));
            read(offset, &mut buffer)?;
            if offset == 0 && !buffer.starts_with(HEADER) {
                return Err(damaged(name, "it has no header that this release knows"));
            }

            digest.update(&buffer);
            file.write_all(&buffer).map_err(temp_error)?;
            offset += buffer.len() as u64;
        }

        if length == 0 || Digest::from(digest.finish()) != trailer.sha256 {
            return Err(damaged(name, "it does not match its checksum"));
        }

        Ok(Manifest { name: name.to_owned(), trailer, dir, length })
    }

    pub(super) fn path(&self) -> PathBuf {
        self.dir.path().join(FILE_NAME)
    }

    /// Returns the records. Nothing follows an error.
    pub(super) fn records(&self) -> impl Iterator<Item = Result<Record, Error>> + Send + '_ {
        let open = || {
            let mut file = File::open(self.path())?;
            file.seek(io::SeekFrom::Start(HEADER.len() as u64))?;
            Ok(BufReader::new(file.take(self.length - HEADER.len() as u64)))
        };

        // Each step takes the reader and puts it back only on success, so an error ends the iteration.
        let mut state = Some(open().map_err(temp_error));
        let mut last_path = None;
        std::iter::from_fn(move || {
            let read = state.take()?.and_then(|mut reader| {
                let record = self.read_record(&mut reader, &mut last_path)?;
                state = Some(Ok(reader));
                Ok(record)
            });
            read.transpose()
        })
    }

    fn read_record(
        &self,
        reader: &mut impl BufRead,
        last_path: &mut Option<Vec<u8>>,
    ) -> Result<Option<Record>, Error> {
        let mut text = Vec::new();
        let length = reader.take(MAX_RECORD_LEN).read_until(b'\n', &mut text).map_err(temp_error)?;
        if length == 0 {
            return Ok(None);
        }

        let line: Line = serde_json::from_slice(&text).map_err(|error| damaged(&self.name, error))?;
        let record = line.into_record().ok_or_else(|| damaged(&self.name, "a file has the wrong size"))?;

        let path = record.entry.path_bytes();
        let previous_path = last_path.replace(path.to_vec());
        if previous_path.is_some_and(|previous| *previous >= *path) {
            return Err(damaged(&self.name, "its paths are not sorted"));
        }

        Ok(Some(record))
    }
}

/// The name of a manifest in its temporary directory.
const FILE_NAME: &str = "manifest.ndjson";

fn create() -> io::Result<(TempDir, File)> {
    // Restrict the directory rather than the file. A backup to a local disk copies the file's mode to the
    // published manifest.
    let dir = privacy::temp_dir("berth-backup-")?;
    let file = File::create(dir.path().join(FILE_NAME))?;
    Ok((dir, file))
}

/// Returns a buffer for at most one piece.
pub(super) fn buffer_of(length: u64) -> Vec<u8> {
    vec![0; usize::try_from(length).expect("a piece fits in memory")]
}

fn json_line(value: &impl Serialize) -> Result<Vec<u8>, Error> {
    let mut text = serde_json::to_vec(value).map_err(|error| temp_error(error.into()))?;
    text.push(b'\n');
    Ok(text)
}

fn damaged(name: &str, cause: impl Display) -> Error {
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
        let read = |offset: u64, buffer: &mut [u8]| {
            buffer.copy_from_slice(&bytes[usize::try_from(offset).unwrap()..][..buffer.len()]);
            Ok(())
        };
        Manifest::download("g", bytes.len() as u64, read)?.records().collect()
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
            let bytes = std::fs::read(manifest.path()).unwrap();
            prop_assert_eq!(download(&bytes), Ok(records));
            prop_assert!(download(&bytes[..cut.index(bytes.len())]).is_err());
        }
    }
}
