//! The logs of an attempt: raw bytes in rotated segments, one series for each stream.
//!
//! `log/stdout.0`, `log/stdout.1`, ... hold the bytes. `log/stdout.0.idx` holds pairs of an offset in the
//! whole stream and the wall clock in ms. The first pair is the beginning of the segment.
//!
//! An offset counts from the first byte that the task ever wrote, so it stays valid across rotation. Bytes
//! that were rotated away, or that did not fit on a full disk, show as a gap.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

pub use reader::{Chunk, Reader, since, tail_bytes, tail_lines};
pub use writer::{UNKNOWN_GAP, Writer};

mod reader;
#[cfg(test)]
mod tests;
mod writer;

/// The directory of the logs, in the attempt's directory.
pub const LOG_DIR: &str = "log";
/// Bytes of one entry of an index: two little-endian u64.
const ENTRY: usize = 16;

/// One of the two output streams.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Stream {
    Stdout,
    Stderr,
}

impl Stream {
    /// The word in file names.
    pub fn word(self) -> &'static str {
        match self {
            Stream::Stdout => "stdout",
            Stream::Stderr => "stderr",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Segment {
    number: u64,
    /// Offset of its first byte in the stream.
    base: u64,
    /// Bytes in it now.
    length: u64,
}

impl Segment {
    fn path(dir: &Path, stream: Stream, number: u64) -> PathBuf {
        dir.join(LOG_DIR).join(format!("{}.{number}", stream.word()))
    }

    fn index_path(dir: &Path, stream: Stream, number: u64) -> PathBuf {
        dir.join(LOG_DIR).join(format!("{}.{number}.idx", stream.word()))
    }

    fn end(&self) -> u64 {
        self.base + self.length
    }
}

/// Returns the segments of a stream, oldest first, without those that are removed meanwhile.
fn segments(dir: &Path, stream: Stream) -> io::Result<Vec<Segment>> {
    let entries = match fs::read_dir(dir.join(LOG_DIR)) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(error),
    };
    let mut found = Vec::new();
    for entry in entries {
        let name = entry?.file_name();
        let number = name
            .to_str()
            .and_then(|name| name.strip_prefix(stream.word())?.strip_prefix('.'))
            .and_then(|number| number.parse().ok());
        let Some(number) = number else { continue };
        let index = File::open(Segment::index_path(dir, stream, number));
        let Some((base, _)) = index.ok().and_then(|index| entry_at(&index, 0)) else { continue };
        let Ok(data) = fs::symlink_metadata(Segment::path(dir, stream, number)) else { continue };
        if data.is_file() {
            found.push(Segment { number, base, length: data.len() });
        }
    }
    found.sort_by_key(|segment| segment.number);
    Ok(found)
}

/// One entry of an index; `None` behind its end.
fn entry_at(index: &File, place: u64) -> Option<(u64, u64)> {
    let mut entry = [0; ENTRY];
    index.read_exact_at(&mut entry, place * ENTRY as u64).ok()?;
    Some(read_entry(&entry))
}

fn write_entry(offset: u64, wall_ms: u64) -> [u8; ENTRY] {
    let mut entry = [0; ENTRY];
    entry[..8].copy_from_slice(&offset.to_le_bytes());
    entry[8..].copy_from_slice(&wall_ms.to_le_bytes());
    entry
}

fn read_entry(entry: &[u8]) -> (u64, u64) {
    let number = |at: usize| u64::from_le_bytes(entry[at..at + 8].try_into().expect("eight bytes"));
    (number(0), number(8))
}
