//! Attempt logs: raw bytes in rotated segment files, one series per stream.
//!
//! `log/stdout.0`, `log/stdout.1` and so on hold the data. `log/stdout.0.idx` holds pairs of a stream offset
//! and a wall-clock time in milliseconds. The first pair gives the segment's base offset.
//!
//! Offsets count from the first byte that the task wrote, so they remain valid across rotation. Bytes that
//! were rotated away or dropped on a full disk appear as a gap. The first segment is never rotated away, so a long
//! log keeps its start and its end.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

pub use reader::{Chunk, Reader, since, tail_bytes, tail_lines};
pub use writer::{UNKNOWN_GAP, Writer};

mod reader;
pub mod masking;
#[cfg(test)]
mod tests;
mod writer;

/// The log directory, relative to the attempt directory.
pub const LOG_DIR: &str = "log";
/// File in the log directory in which the agent stores the upload offsets of stdout and stderr. It is not fsynced,
/// so some bytes may be uploaded twice after a power failure.
pub const OFFSETS_FILE: &str = "shipped";
/// Size of an index entry, which consists of two little-endian `u64`s.
const INDEX_ENTRY_BYTES: usize = 16;

/// One of the two output streams.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Stream {
    Stdout,
    Stderr,
}

impl Stream {
    /// Returns the stream's name, as used in log file names.
    pub fn as_str(self) -> &'static str {
        match self {
            Stream::Stdout => "stdout",
            Stream::Stderr => "stderr",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Segment {
    number: u64,
    /// Stream offset of the segment's first byte.
    base: u64,
    /// Current size in bytes.
    length: u64,
}

impl Segment {
    /// Reads a segment's extent. Returns `None` if its index is empty or its data is not a regular file.
    fn read(dir: &Path, stream: Stream, number: u64) -> io::Result<Option<Segment>> {
        let index = File::open(Segment::index_path(dir, stream, number))?;
        let Some((base, _)) = entry_at(&index, 0)? else { return Ok(None) };

        let data = fs::symlink_metadata(Segment::path(dir, stream, number))?;
        if !data.is_file() {
            return Ok(None);
        }
        Ok(Some(Segment { number, base, length: data.len() }))
    }

    fn path(dir: &Path, stream: Stream, number: u64) -> PathBuf {
        dir.join(LOG_DIR).join(format!("{}.{number}", stream.as_str()))
    }

    fn index_path(dir: &Path, stream: Stream, number: u64) -> PathBuf {
        dir.join(LOG_DIR).join(format!("{}.{number}.idx", stream.as_str()))
    }

    fn end(&self) -> u64 {
        self.base + self.length
    }
}

/// Returns the offsets up to which stdout and stderr of the attempt in `dir` have been uploaded, if anything has.
pub fn shipped_offsets(dir: &Path) -> Option<[u64; 2]> {
    let bytes = fs::read(dir.join(LOG_DIR).join(OFFSETS_FILE)).ok()?;
    let both: [[u8; 8]; 2] = bytes.as_chunks::<8>().0.try_into().ok()?;
    Some(both.map(u64::from_le_bytes))
}

/// Returns the segments of a stream, oldest first, skipping any that are removed concurrently.
fn segments(dir: &Path, stream: Stream) -> io::Result<Vec<Segment>> {
    let mut found = Vec::new();
    for number in segment_numbers(dir, stream)? {
        match Segment::read(dir, stream, number) {
            Ok(segment) => found.extend(segment),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(found)
}

/// Returns the sequence numbers of a stream's segment files, in ascending order.
fn segment_numbers(dir: &Path, stream: Stream) -> io::Result<Vec<u64>> {
    let entries = match fs::read_dir(dir.join(LOG_DIR)) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(error),
    };

    let mut numbers: Vec<u64> = Vec::new();
    for entry in entries {
        let name = entry?.file_name();
        let number = name
            .to_str()
            .and_then(|name| name.strip_prefix(stream.as_str())?.strip_prefix('.'))
            .and_then(|number| number.parse().ok());
        if let Some(number) = number {
            numbers.push(number);
        }
    }

    numbers.sort_unstable();
    Ok(numbers)
}

/// Reads one index entry, or returns `None` past the end.
fn entry_at(index: &File, position: u64) -> io::Result<Option<(u64, u64)>> {
    let mut entry = [0; INDEX_ENTRY_BYTES];
    match index.read_exact_at(&mut entry, position * INDEX_ENTRY_BYTES as u64) {
        Ok(()) => Ok(Some(decode_entry(&entry))),
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
        Err(error) => Err(error),
    }
}

fn encode_entry(offset: u64, wall_ms: u64) -> [u8; INDEX_ENTRY_BYTES] {
    let mut entry = [0; INDEX_ENTRY_BYTES];
    entry[..8].copy_from_slice(&offset.to_le_bytes());
    entry[8..].copy_from_slice(&wall_ms.to_le_bytes());
    entry
}

fn decode_entry(entry: &[u8]) -> (u64, u64) {
    let number = |at: usize| u64::from_le_bytes(entry[at..at + 8].try_into().expect("eight bytes"));
    (number(0), number(8))
}
