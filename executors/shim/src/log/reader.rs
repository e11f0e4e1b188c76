//! Reads one log stream, while the attempt is running or after it has finished.
//!
//! A task's stdout or stderr is stored in numbered segment files. Offsets count from the first byte that the
//! task wrote, and a segment's `base` is the offset of its first byte. Next to each segment is an index of
//! offsets and their write times.
//!
//! Rotation and failed writes leave holes. If the segments cover `0..100` and `300..350`, a reader gets 100
//! bytes, a `Gap` of 200, and 50 bytes. It then gets `Wait`, or `End` once the task's exit record exists.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use super::writer::INDEX_MS;
use super::{INDEX_ENTRY_BYTES, Segment, Stream, decode_entry, entry_at, segments};
use crate::record::{EXIT_FILE, ExitRecord, Record};

/// Number of bytes to read at a time when scanning for line boundaries.
const TAIL_STEP: u64 = 64 << 10;

/// The result of a read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Chunk {
    /// `bytes` bytes were read, starting at stream offset `offset`. If requested, `written_ms` is their
    /// wall-clock write time, accurate to one second.
    Data { offset: u64, bytes: usize, written_ms: Option<u64> },
    /// This many bytes were rotated away or never written to disk. Reading continues after them.
    Gap { bytes: u64 },
    /// No more data is available yet, but the task may still write more.
    Wait,
    /// The attempt has finished and all data has been read.
    End,
}

/// Reads a stream sequentially from an offset.
#[derive(Debug)]
pub struct Reader {
    dir: PathBuf,
    stream: Stream,
    offset: u64,
    times: bool,
    open: Option<(Segment, File)>,
}

impl Reader {
    /// Creates a reader for the attempt in `dir`, starting at `offset`. Files are opened lazily.
    pub fn new(dir: &Path, stream: Stream, offset: u64) -> Reader {
        Reader { dir: dir.to_owned(), stream, offset, times: false, open: None }
    }

    /// Makes reads report when the data was written. Each read then stops at the next entry of the segment's
    /// time index.
    #[must_use]
    pub fn with_times(self) -> Reader {
        Reader { times: true, ..self }
    }

    /// Returns the offset of the next read.
    pub fn offset(&self) -> u64 {
        self.offset
    }

    /// Reads the available bytes into `buffer` without waiting for more.
    ///
    /// # Errors
    /// Returns an error if a segment exists but cannot be read.
    pub fn read(&mut self, buffer: &mut [u8]) -> io::Result<Chunk> {
        // Check for the exit record before looking for data: once it exists, no more output is written.
        let finished = berth_durable::exists(self.dir.join(EXIT_FILE))?;
        if let Some(chunk) = self.read_open(buffer)? {
            return Ok(chunk);
        }

        let all = segments(&self.dir, self.stream)?;
        let Some(segment) = all.iter().find(|segment| segment.end() > self.offset) else {
            return if finished { self.end() } else { Ok(Chunk::Wait) };
        };

        if segment.base > self.offset {
            let bytes = segment.base - self.offset;
            self.offset = segment.base;
            return Ok(Chunk::Gap { bytes });
        }

        match open(&Segment::path(&self.dir, self.stream, segment.number)) {
            Ok(file) => self.open = Some((segment.clone(), file)),
            // The segment was rotated away after it was listed. The next call sees the gap.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Chunk::Wait),
            Err(error) => return Err(error),
        }
        Ok(self.read_open(buffer)?.unwrap_or(Chunk::Wait))
    }

    /// Returns the next chunk after all stored data has been read: a gap if trailing bytes were dropped,
    /// otherwise the end of the stream.
    fn end(&mut self) -> io::Result<Chunk> {
        let ends = ExitRecord::find(&self.dir.join(EXIT_FILE))?.map(|record| record.log_ends);
        let end = ends.and_then(|ends| match self.stream {
            Stream::Stdout => ends.stdout,
            Stream::Stderr => ends.stderr,
        });

        let dropped = end.unwrap_or(0).saturating_sub(self.offset);
        if dropped == 0 {
            return Ok(Chunk::End);
        }

        self.offset += dropped;
        Ok(Chunk::Gap { bytes: dropped })
    }

    /// Reads from the open segment. Returns `None` at its current end.
    fn read_open(&mut self, buffer: &mut [u8]) -> io::Result<Option<Chunk>> {
        let Some((segment, file)) = &self.open else { return Ok(None) };

        let written = if self.times { self.timestamp_at_offset(segment.number)? } else { None };
        let limit = written.and_then(|(_, bytes)| usize::try_from(bytes?).ok()).unwrap_or(usize::MAX);
        let limit = limit.min(buffer.len());

        let bytes = file.read_at(&mut buffer[..limit], self.offset - segment.base)?;
        if bytes == 0 {
            return Ok(None);
        }

        let offset = self.offset;
        self.offset += u64::try_from(bytes).expect("lengths fit in 64 bits");
        Ok(Some(Chunk::Data { offset, bytes, written_ms: written.map(|(ms, _)| ms) }))
    }

    /// Returns the write time of the next bytes, and how many bytes remain until the next index entry.
    fn timestamp_at_offset(&self, segment: u64) -> io::Result<Option<(u64, Option<u64>)>> {
        // The writer appends the index entry before the data.
        let index = match open(&Segment::index_path(&self.dir, self.stream, segment)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            index => index?,
        };

        // Use binary search, because the index can grow by one entry per second for many days.
        let mut written_ms = None;
        let mut bytes_to_next_entry = None;
        let mut range = 0..index.metadata()?.len() / INDEX_ENTRY_BYTES as u64;
        while !range.is_empty() {
            let middle = range.start.midpoint(range.end);
            match entry_at(&index, middle)? {
                Some((offset, ms)) if offset <= self.offset => {
                    written_ms = Some(ms);
                    range.start = middle + 1;
                }
                later => {
                    bytes_to_next_entry = later.map(|(offset, _)| offset - self.offset);
                    range.end = middle;
                }
            }
        }

        Ok(written_ms.map(|ms| (ms, bytes_to_next_entry)))
    }
}

/// Returns the offset at which the last `bytes` bytes of the stream begin.
///
/// # Errors
/// Returns an error if the log directory cannot be read.
pub fn tail_bytes(dir: &Path, stream: Stream, bytes: u64) -> io::Result<u64> {
    let all = segments(dir, stream)?;
    let first = all.first().map_or(0, |segment| segment.base);
    let end = all.last().map_or(0, Segment::end);
    Ok(end.saturating_sub(bytes).max(first))
}

/// Returns the offset at which the last `lines` lines of the stream begin. A trailing partial line counts as
/// a line.
///
/// # Errors
/// Returns an error if the log directory or a segment cannot be read.
pub fn tail_lines(dir: &Path, stream: Stream, lines: u64) -> io::Result<u64> {
    let all = segments(dir, stream)?;
    let end = all.last().map_or(0, Segment::end);
    if lines == 0 {
        return Ok(end);
    }

    let mut seen = 0;
    let mut buffer = vec![0; usize::try_from(TAIL_STEP).expect("64 KiB fits in usize")];
    for segment in all.iter().rev() {
        let file = open(&Segment::path(dir, stream, segment.number))?;
        let mut upto = segment.length;
        while upto > 0 {
            let from = upto.saturating_sub(TAIL_STEP);
            let part = &mut buffer[..usize::try_from(upto - from).expect("the length is at most TAIL_STEP")];
            file.read_exact_at(part, from)?;

            for (position, _) in part.iter().enumerate().rev().filter(|(_, byte)| **byte == b'\n') {
                let after = segment.base + from + u64::try_from(position).expect("fits") + 1;
                // The line feed at the end of the stream does not start another line.
                if after == end {
                    continue;
                }

                seen += 1;
                if seen == lines {
                    return Ok(after);
                }
            }
            upto = from;
        }
    }

    Ok(all.first().map_or(0, |segment| segment.base))
}

/// Returns the offset of the first line written since `wall_ms` on the node's wall clock. Lines from the
/// preceding second may be included.
///
/// # Errors
/// Returns an error if the log directory or a segment cannot be read.
pub fn since(dir: &Path, stream: Stream, wall_ms: u64) -> io::Result<u64> {
    let all = segments(dir, stream)?;
    for segment in &all {
        let index = fs::read(Segment::index_path(dir, stream, segment.number))?;
        let mut entries = index.as_chunks::<INDEX_ENTRY_BYTES>().0.iter().map(|entry| decode_entry(entry));

        // Data is written within `INDEX_MS` of the index entry that precedes it, because later data gets a
        // new entry.
        if let Some((offset, _)) = entries.find(|(_, at)| at + INDEX_MS > wall_ms) {
            return next_line_start(dir, stream, &all, offset);
        }
    }

    Ok(all.last().map_or(0, Segment::end))
}

/// Returns the offset of the first line that starts at or after `offset`.
fn next_line_start(dir: &Path, stream: Stream, all: &[Segment], offset: u64) -> io::Result<u64> {
    let Some(before) = offset.checked_sub(1) else { return Ok(0) };
    let Some(segment) = all.iter().find(|segment| segment.base <= before && before < segment.end()) else {
        return Ok(offset);
    };

    let mut part = Vec::new();
    let mut file = open(&Segment::path(dir, stream, segment.number))?;
    file.seek(SeekFrom::Start(before - segment.base))?;
    file.take(TAIL_STEP).read_to_end(&mut part)?;

    let end = part.iter().position(|byte| *byte == b'\n');
    Ok(end.map_or(offset, |position| before + u64::try_from(position).expect("fits") + 1))
}

/// Opens a segment without following a symlink or blocking on a FIFO.
fn open(path: &Path) -> io::Result<File> {
    let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK;
    OpenOptions::new().read(true).custom_flags(flags).open(path)
}
