//! Reads one stream, during the attempt or long after it.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use super::writer::INDEX_MS;
use super::{ENTRY, Segment, Stream, entry_at, read_entry, segments};
use crate::record::{EXIT_FILE, ExitRecord, Record};

/// How many bytes are searched at a time for the beginning of the last lines.
const TAIL_STEP: u64 = 64 << 10;

/// The result of a read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Chunk {
    /// The buffer holds this many bytes; the first of them is at `offset` in the stream. `written_ms` is the
    /// wall clock within the second in which they were written, if the reader was asked for it.
    Data { offset: u64, bytes: usize, written_ms: Option<u64> },
    /// This many bytes were rotated away or never reached the disk. Reading goes on after them.
    Gap { bytes: u64 },
    /// There is nothing more yet.
    Wait,
    /// The attempt is over and everything was read.
    End,
}

/// Reads a stream from an offset on.
#[derive(Debug)]
pub struct Reader {
    dir: PathBuf,
    stream: Stream,
    offset: u64,
    times: bool,
    open: Option<(Segment, File)>,
}

impl Reader {
    /// Makes a reader for an attempt's directory that begins at `offset` of the stream. Opens no file yet.
    pub fn new(dir: &Path, stream: Stream, offset: u64) -> Reader {
        Reader { dir: dir.to_owned(), stream, offset, times: false, open: None }
    }

    /// Also says when the bytes were written. Each read then ends with the bytes of one second.
    #[must_use]
    pub fn with_times(self) -> Reader {
        Reader { times: true, ..self }
    }

    /// The offset at which the next read begins.
    pub fn offset(&self) -> u64 {
        self.offset
    }

    /// Reads the bytes that exist now into `buffer`; never waits for more.
    ///
    /// # Errors
    /// A segment exists and cannot be read.
    pub fn read(&mut self, buffer: &mut [u8]) -> io::Result<Chunk> {
        // This check comes before the search for data, because nothing is written after the attempt is over.
        let over = self.dir.join(EXIT_FILE).exists();
        if let Some(chunk) = self.read_open(buffer)? {
            return Ok(chunk);
        }
        let all = segments(&self.dir, self.stream)?;
        let Some(segment) = all.iter().find(|segment| segment.end() > self.offset) else {
            return Ok(if over { self.end() } else { Chunk::Wait });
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

    /// Returns what follows the last byte in the log: a gap for the bytes that the disk did not take, and
    /// then the end.
    fn end(&mut self) -> Chunk {
        let ends = ExitRecord::read(&self.dir.join(EXIT_FILE)).ok().flatten().map(|record| record.log_ends);
        let end = ends.and_then(|ends| match self.stream {
            Stream::Stdout => ends.stdout,
            Stream::Stderr => ends.stderr,
        });
        match end.and_then(|end| end.checked_sub(self.offset)) {
            Some(bytes) if bytes > 0 => {
                self.offset += bytes;
                Chunk::Gap { bytes }
            }
            Some(_) | None => Chunk::End,
        }
    }

    /// Reads from the open segment; `None` at its present end.
    fn read_open(&mut self, buffer: &mut [u8]) -> io::Result<Option<Chunk>> {
        let Some((segment, file)) = &self.open else { return Ok(None) };
        let written = if self.times { self.written(segment.number)? } else { None };
        let room = written.and_then(|(_, bytes)| usize::try_from(bytes?).ok()).unwrap_or(usize::MAX);
        let room = room.min(buffer.len());
        let bytes = file.read_at(&mut buffer[..room], self.offset - segment.base)?;
        if bytes == 0 {
            return Ok(None);
        }
        let offset = self.offset;
        self.offset += u64::try_from(bytes).expect("lengths fit in 64 bits");
        Ok(Some(Chunk::Data { offset, bytes, written_ms: written.map(|(ms, _)| ms) }))
    }

    /// When the next bytes were written, and how many of them before the index has another time.
    fn written(&self, segment: u64) -> io::Result<Option<(u64, Option<u64>)>> {
        // The writer notes the time before it writes the bytes.
        let index = match open(&Segment::index_path(&self.dir, self.stream, segment)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            index => index?,
        };
        // An index can have an entry for each second of many days, so this is a binary search.
        let (mut at, mut length) = (None, None);
        let mut places = 0..index.metadata()?.len() / ENTRY as u64;
        while !places.is_empty() {
            let middle = places.start.midpoint(places.end);
            match entry_at(&index, middle) {
                Some((offset, ms)) if offset <= self.offset => (at, places.start) = (Some(ms), middle + 1),
                later => (length, places.end) = (later.map(|(offset, _)| offset - self.offset), middle),
            }
        }
        Ok(at.map(|ms| (ms, length)))
    }
}

/// The offset at which the last `bytes` bytes of the stream begin.
///
/// # Errors
/// The log directory cannot be read.
pub fn tail_bytes(dir: &Path, stream: Stream, bytes: u64) -> io::Result<u64> {
    let all = segments(dir, stream)?;
    let first = all.first().map_or(0, |segment| segment.base);
    let end = all.last().map_or(0, Segment::end);
    Ok(end.saturating_sub(bytes).max(first))
}

/// The offset at which the last `lines` lines of the stream begin. An unfinished last line counts.
///
/// # Errors
/// The log directory or a segment cannot be read.
pub fn tail_lines(dir: &Path, stream: Stream, lines: u64) -> io::Result<u64> {
    let all = segments(dir, stream)?;
    let end = all.last().map_or(0, Segment::end);
    if lines == 0 {
        return Ok(end);
    }
    let mut seen = 0;
    let mut buffer = vec![0; usize::try_from(TAIL_STEP).expect("64 KiB fit")];
    for segment in all.iter().rev() {
        let file = open(&Segment::path(dir, stream, segment.number))?;
        let mut upto = segment.length;
        while upto > 0 {
            let from = upto.saturating_sub(TAIL_STEP);
            let part = &mut buffer[..usize::try_from(upto - from).expect("at most one step")];
            file.read_exact_at(part, from)?;
            for (place, _) in part.iter().enumerate().rev().filter(|(_, byte)| **byte == b'\n') {
                let after = segment.base + from + u64::try_from(place).expect("fits") + 1;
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

/// The offset at which begins what was written since this time, by the wall clock of the node. Some lines of the second before
/// may come with it.
///
/// # Errors
/// The log directory or a segment cannot be read.
pub fn since(dir: &Path, stream: Stream, wall_ms: u64) -> io::Result<u64> {
    let all = segments(dir, stream)?;
    for segment in &all {
        let index = fs::read(Segment::index_path(dir, stream, segment.number))?;
        let mut entries = index.chunks_exact(ENTRY).map(read_entry);
        // What follows an entry was written within that time, or it would have another one.
        if let Some((offset, _)) = entries.find(|(_, at)| at + INDEX_MS > wall_ms) {
            return line_from(dir, stream, &all, offset);
        }
    }
    Ok(all.last().map_or(0, Segment::end))
}

/// The beginning of the first line that begins at this offset or later.
fn line_from(dir: &Path, stream: Stream, all: &[Segment], offset: u64) -> io::Result<u64> {
    let Some(before) = offset.checked_sub(1) else { return Ok(0) };
    let Some(segment) = all.iter().find(|segment| segment.base <= before && before < segment.end()) else {
        return Ok(offset);
    };
    let mut part = Vec::new();
    let mut file = open(&Segment::path(dir, stream, segment.number))?;
    file.seek(SeekFrom::Start(before - segment.base))?;
    file.take(TAIL_STEP).read_to_end(&mut part)?;
    let end = part.iter().position(|byte| *byte == b'\n');
    Ok(end.map_or(offset, |place| before + u64::try_from(place).expect("fits") + 1))
}

/// Opens a segment for reading. Does not follow a link, and does not wait for a pipe, in the place of a
/// segment.
fn open(path: &Path) -> io::Result<File> {
    let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK;
    OpenOptions::new().read(true).custom_flags(flags).open(path)
}
