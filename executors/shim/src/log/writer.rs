//! Writes one output stream of a task to its log segment files.
//!
//! Offsets count from the first byte that the task wrote. Each segment has an index file of offsets and their
//! write times, whose first entry is the segment's base offset. Bytes that cannot be written advance the
//! offset too, and the next segment starts after them, so readers see a gap of the right size.
//!
//! Segments end at a line boundary if there is one near their size limit. Rotation keeps the start and the
//! end of the log: with a limit of three segments, opening number 5 leaves 0, 4 and 5.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use berth_mask::Matcher;

use super::{LOG_DIR, Segment, Stream, encode_entry, segment_numbers, segments, shipped_offsets};
use crate::clock;
use crate::log::masking::LogMask;
use crate::record::LogSizes;
use crate::record::SecretDir;

/// The length that is recorded for a gap in the log when the number of missing bytes is unknown.
pub const UNKNOWN_GAP: u64 = 1;
/// A segment may be closed up to this many bytes early, to end at a line boundary.
const LINE_SEARCH: u64 = 32 << 10;
/// Maximum number of log bytes between two index entries.
const INDEX_BYTES: u64 = 64 << 10;
/// Maximum time between index entries while output is being written.
pub(super) const INDEX_MS: u64 = 1000;
/// Delay before retrying after a failed write.
const RETRY_MS: u64 = 1000;
/// Output is dropped only after this many failed calls.
const WRITE_TRIES: u32 = 3;

/// Writes a log stream. Writes never fail: on an error, the bytes are dropped and counted, because a full
/// disk must not stop the task.
#[derive(Debug)]
pub struct Writer {
    dir: PathBuf,
    stream: Stream,
    sizes: LogSizes,
    current: Option<OpenSegment>,
    /// Sequence number of the next segment file.
    next: u64,
    /// Stream offset of the next byte.
    offset: u64,
    lost: u64,
    /// When to retry after a failed write. Uses the boot clock, because the wall clock can go backward.
    retry_at_boot: u64,
    mask: Option<LogMask>,
    /// True until the end of a previous writer's log is known. Meanwhile, `offset` counts from that end.
    must_find_end: bool,
}

/// The time of a write, on both the wall clock and the boot clock.
#[derive(Debug, Clone, Copy)]
pub(super) struct Now {
    pub(super) wall_ms: u64,
    pub(super) boot_ms: u64,
}

impl Now {
    fn read() -> Now {
        Now { wall_ms: clock::wall_ms(), boot_ms: clock::boot_ms() }
    }
}

#[derive(Debug)]
struct OpenSegment {
    data: File,
    index: File,
    base: u64,
    indexed_offset: u64,
    /// When the last index entry was written, on the boot clock.
    indexed_boot_ms: u64,
}

impl Writer {
    /// Creates a writer. No file is created until the first write.
    pub fn new(dir: &Path, stream: Stream, sizes: LogSizes) -> Writer {
        Writer {
            dir: dir.to_owned(),
            stream,
            sizes,
            current: None,
            next: 0,
            offset: 0,
            lost: 0,
            retry_at_boot: 0,
            mask: None,
            must_find_end: false,
        }
    }

    /// Creates a writer that continues after the last byte of a previous writer, which must have stopped.
    ///
    /// # Errors
    /// Returns an error if the log directory or its last segment cannot be opened.
    pub fn resume(dir: &Path, stream: Stream, sizes: LogSizes) -> io::Result<Writer> {
        let mut writer = Writer::new(dir, stream, sizes);
        let Some(last) = segments(dir, stream)?.pop() else { return Ok(writer) };

        let append = |path: PathBuf| {
            OpenOptions::new().append(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(path)
        };
        writer.next = last.number + 1;
        writer.offset = last.end();
        writer.current = Some(OpenSegment {
            data: append(Segment::path(dir, stream, last.number))?,
            index: append(Segment::index_path(dir, stream, last.number))?,
            base: last.base,
            indexed_offset: last.base,
            indexed_boot_ms: 0,
        });
        Ok(writer)
    }

    /// Creates a writer for a log on which [`Writer::resume`] has failed. It starts a new segment once it can read
    /// the existing ones, and drops its output until then, so that it never overwrites them.
    pub fn resume_later(dir: &Path, stream: Stream, sizes: LogSizes) -> Writer {
        Writer { must_find_end: true, ..Writer::new(dir, stream, sizes) }
    }

    /// Finds the end of the previous writer's log, unless it is already known.
    ///
    /// # Errors
    /// Returns an error if the existing segments cannot be read. The call can be repeated.
    pub fn find_end(&mut self) -> io::Result<()> {
        if !self.must_find_end {
            return Ok(());
        }

        if let Some(last) = segments(&self.dir, self.stream)?.pop() {
            self.next = last.number + 1;
            self.offset += last.end();
        }
        self.must_find_end = false;
        Ok(())
    }

    /// Returns the length of the stream, or `None` while the end of a previous writer's log is unknown.
    pub fn end(&self) -> Option<u64> {
        if self.must_find_end { None } else { Some(self.offset) }
    }

    /// Returns the stream offset of the next byte. After [`Writer::resume_later`], it is valid only once
    /// [`Writer::find_end`] has succeeded.
    pub fn offset(&self) -> u64 {
        self.offset
    }

    /// Returns the number of bytes that could not be written, or were rotated away before they were uploaded.
    pub fn lost(&self) -> u64 {
        self.lost
    }

    /// Inserts a gap of [`UNKNOWN_GAP`] to mark an unknown number of missing bytes.
    pub fn skip_unknown(&mut self) {
        // The rest of a secret may be in the gap.
        if let Some(held) = self.mask.as_mut().map(LogMask::flush) {
            self.write_at(&vec![b'*'; held.len()], Now::read());
        }

        self.lost += UNKNOWN_GAP;
        self.offset += UNKNOWN_GAP;
        self.current = None;
    }

    /// Masks the secrets of `matcher` from now on, and the tokens that the agent adds to `secrets`. Call
    /// [`Writer::flush`] at the end of the stream.
    pub fn mask(&mut self, matcher: Arc<Matcher>, secrets: Option<&SecretDir>) {
        self.mask = LogMask::new(matcher, secrets);
    }

    /// Returns the number of bytes after [`Writer::offset`] that could be the start of a secret, and are not written yet.
    pub fn held_bytes(&self) -> u64 {
        length(self.mask.as_ref().map_or(0, LogMask::held_bytes))
    }

    pub fn write(&mut self, bytes: &[u8]) {
        let masked = self.mask.as_mut().map(|mask| mask.push(bytes));
        self.write_at(masked.as_deref().unwrap_or(bytes), Now::read());
    }

    /// Writes the bytes that were held back because they could have been the start of a secret.
    pub fn flush(&mut self) {
        if let Some(rest) = self.mask.as_mut().map(LogMask::flush) {
            self.write_at(&rest, Now::read());
        }
    }

    pub(super) fn write_at(&mut self, mut bytes: &[u8], now: Now) {
        let mut failures = 0;
        while !bytes.is_empty() {
            let (part, ends_segment) = self.split(bytes);
            if let Err(written) = self.append(part, now) {
                bytes = &bytes[written..];
                failures += 1;
                if failures < WRITE_TRIES {
                    continue;
                }
                return self.record_failed_write(length(bytes.len()), now);
            }

            bytes = &bytes[part.len()..];
            if ends_segment {
                self.current = None;
            }
        }
    }

    /// Skips the bytes that could not be written. The next segment starts after the resulting gap.
    fn record_failed_write(&mut self, dropped_bytes: u64, now: Now) {
        self.lost += dropped_bytes;
        self.offset += dropped_bytes;
        self.current = None;

        // Start a new retry delay only if the previous one has expired, so that dropped writes do not extend it.
        if now.boot_ms >= self.retry_at_boot {
            self.retry_at_boot = now.boot_ms + RETRY_MS;
        }
    }

    /// Returns the part of `bytes` that belongs in the current segment, and whether the segment ends there.
    fn split<'a>(&self, bytes: &'a [u8]) -> (&'a [u8], bool) {
        let used = self.current.as_ref().map_or(0, |current| self.offset - current.base);
        let hard = self.sizes.segment_bytes.max(1);
        let remaining = usize::try_from(hard.saturating_sub(used).max(1)).unwrap_or(usize::MAX);
        let search_bytes = LINE_SEARCH.min(hard / 4);

        // Everything fits, but a nearly full segment ends at the first line feed past the soft limit.
        if bytes.len() < remaining {
            let soft = hard.saturating_sub(search_bytes);
            let from = usize::try_from(soft.saturating_sub(used)).unwrap_or(usize::MAX).min(bytes.len());
            return match bytes[from..].iter().position(|&byte| byte == b'\n') {
                Some(position) => (&bytes[..from + position + 1], true),
                None => (bytes, false),
            };
        }

        // The segment fills up. End it at the last line feed near the hard limit, or else within a line.
        let soft = remaining - usize::try_from(search_bytes).unwrap_or(0).min(remaining);
        match bytes[soft..remaining].iter().rposition(|&byte| byte == b'\n') {
            Some(position) => (&bytes[..soft + position + 1], true),
            None => (&bytes[..remaining], true),
        }
    }

    /// Appends to the current segment. On failure, returns the number of bytes that were written.
    fn append(&mut self, part: &[u8], now: Now) -> Result<(), usize> {
        if self.current.is_none() {
            if now.boot_ms < self.retry_at_boot {
                return Err(0);
            }
            self.current = Some(self.open(now).map_err(|_| 0usize)?);
        }

        let current = self.current.as_mut().expect("set above");
        if self.offset - current.indexed_offset >= INDEX_BYTES
            || now.boot_ms >= current.indexed_boot_ms + INDEX_MS
        {
            // Ignore errors, because a missing entry only makes the index less precise.
            let _ = current.index.write_all(&encode_entry(self.offset, now.wall_ms));
            current.indexed_offset = self.offset;
            current.indexed_boot_ms = now.boot_ms;
        }

        let mut written = 0;
        while written < part.len() {
            match current.data.write(&part[written..]) {
                Ok(0) => return Err(written),
                Ok(count) => {
                    written += count;
                    self.offset += length(count);
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(_) => return Err(written),
            }
        }
        Ok(())
    }

    /// Makes room for another segment by deleting the oldest ones after the first.
    fn rotate(&mut self) {
        let kept = self.sizes.segments.max(2);
        if self.next < kept {
            return;
        }

        let expired = 1..=self.next - kept + 1;
        let stream_index = usize::from(self.stream == Stream::Stderr);
        let shipped = shipped_offsets(&self.dir).unwrap_or_default()[stream_index];

        for number in segment_numbers(&self.dir, self.stream).unwrap_or_default() {
            if !expired.contains(&number) {
                continue;
            }

            // One unreadable segment must not keep the others on disk.
            let Ok(Some(segment)) = Segment::read(&self.dir, self.stream, number) else { continue };
            if fs::remove_file(Segment::path(&self.dir, self.stream, number)).is_ok() {
                let _ = fs::remove_file(Segment::index_path(&self.dir, self.stream, number));
                self.lost += segment.end().saturating_sub(shipped.max(segment.base));
            }
        }
    }

    /// Opens the next segment. The index is created first, so that any reader that finds the segment can find
    /// its base offset.
    fn open(&mut self, now: Now) -> io::Result<OpenSegment> {
        self.find_end()?;
        self.rotate();

        let number = self.next;
        let create =
            |path: PathBuf| OpenOptions::new().create(true).truncate(true).write(true).mode(0o600).open(path);

        let index_path = Segment::index_path(&self.dir, self.stream, number);
        let mut index = match create(index_path.clone()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                // Create the log directory lazily, because many attempts have no output.
                fs::create_dir(self.dir.join(LOG_DIR))?;
                create(index_path)?
            }
            result => result?,
        };
        index.write_all(&encode_entry(self.offset, now.wall_ms))?;

        let data = create(Segment::path(&self.dir, self.stream, number))?;
        self.next += 1;
        Ok(OpenSegment {
            data,
            index,
            base: self.offset,
            indexed_offset: self.offset,
            indexed_boot_ms: now.boot_ms,
        })
    }
}

fn length(bytes: usize) -> u64 {
    u64::try_from(bytes).expect("lengths fit in 64 bits")
}
