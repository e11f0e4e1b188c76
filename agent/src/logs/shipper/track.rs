//! Tracks the uploaded offsets of one attempt's output.
//!
//! The log shipper copies tasks' stdout and stderr from the node to the servers. It calls `read` for the next
//! *part* of each stream, uploads the parts, and calls `advance` with the number of bytes that the servers
//! accepted. Data that was not accepted is read again, so a failed upload needs no buffer. The offsets are
//! saved next to the log, as two little-endian `u64`s, so that a restarted agent resumes there.
//!
//! A part ends at a line break if possible. It never spans a *gap*, a range of the log that the node deleted
//! before it was uploaded.

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::path::PathBuf;

use berth_proto::agent::LogPart;
use berth_proto::v1::LogStream;
use berth_shim::log::{Chunk, LOG_DIR, OFFSETS_FILE, Reader, Stream, shipped_offsets};
use berth_shim::record::{EXIT_FILE, ExitRecord, Record};
use berth_types::id::AttemptHandle;
use berth_types::time::Millis;

use crate::clock::BootTime;
use crate::supervisor::AttemptLocation;

/// Maximum bytes per stream in one batch.
pub(super) const PART_BYTES_MAX: usize = 512 << 10;
/// Maximum number of timestamps per uploaded log part. A task that writes slowly produces one timestamp per
/// line.
const TIMESTAMPS_MAX: usize = 10_000;
/// How long to hold back a partial line. Search cannot match a phrase that is split across batches.
pub(super) const PARTIAL_LINE_TIMEOUT: Millis = Millis(6_000);
const READ_BUFFER_BYTES: usize = 32 << 10;
/// Sentinel offset for a fully uploaded stream.
const DONE: u64 = u64::MAX;
/// The streams, in the order in which the arrays of an [`UploadCursor`] list them.
const STREAMS: [(Stream, LogStream); 2] =
    [(Stream::Stdout, LogStream::Stdout), (Stream::Stderr, LogStream::Stderr)];

#[derive(Debug)]
pub(super) struct UploadCursor {
    attempt: AttemptHandle,
    pub(super) location: AttemptLocation,
    /// The next offset to upload in each stream; `None` until the offsets file has been read.
    offsets: Option<[u64; 2]>,
    /// For each stream, the time since which the only unsent data has been an incomplete line.
    partial_line_since: [Option<BootTime>; 2],
    /// For each stream, true if the log has a gap (deleted bytes) right after the last part read. If the
    /// server declines the end of that part, those bytes are skipped, because the rest of their line is gone.
    before_gap: [bool; 2],
}

impl UploadCursor {
    pub(super) fn new(attempt: AttemptHandle, location: AttemptLocation) -> UploadCursor {
        UploadCursor {
            attempt,
            location,
            offsets: None,
            partial_line_since: [None; 2],
            before_gap: [false; 2],
        }
    }

    /// Returns the run that the attempt belongs to, which is the first component of the attempt name.
    pub(super) fn run(&self) -> &str {
        self.location.name.split('.').next().unwrap_or_default()
    }

    pub(super) fn is_done(&self) -> bool {
        self.offsets == Some([DONE; 2])
    }

    /// Reads the next part to upload from each stream that has one.
    pub(super) fn read(&mut self, now: BootTime) -> Vec<LogPart> {
        // Upload nothing for an attempt without output. Checking the exit record is faster than reading the
        // logs.
        if self.location.finished && self.final_lengths() == Some([Some(0); 2]) {
            self.offsets = Some([DONE; 2]);
        }
        let offsets = self.offsets.or_else(|| shipped_offsets(&self.location.dir)).unwrap_or_default();
        self.offsets = Some(offsets);

        let mut parts = Vec::new();
        for (index, offset) in offsets.into_iter().enumerate() {
            if offset == DONE {
                continue;
            }

            match self.read_part(index, offset, now) {
                Ok(part) if part.last || !part.data.is_empty() => parts.push(part),
                Ok(_) => {}
                Err(error) => {
                    tracing::debug!(attempt = self.location.name, %error, "cannot read the log")
                }
            }
        }

        // Send nothing if the logs are empty or were deleted. The servers must not mistake a deleted log for
        // a complete one.
        let has_no_output =
            parts.len() == STREAMS.len() && parts.iter().all(|part| part.data.is_empty() && part.offset == 0);
        let was_deleted = self.location.finished && matches!(self.location.dir.try_exists(), Ok(false));
        if has_no_output || was_deleted {
            self.offsets = Some([DONE; 2]);
            parts.clear();
        }
        parts
    }

    /// Records that the servers accepted the first `accepted` bytes of `part`.
    pub(super) fn advance(&mut self, part: &LogPart, accepted: u64) {
        let index = usize::from(part.stream() == LogStream::Stderr);
        let length = part.data.len() as u64;
        let accepted = if self.before_gap[index] { length } else { accepted.min(length) };

        let offsets = self.offsets.get_or_insert_default();
        offsets[index] = if part.last && accepted == length { DONE } else { part.offset + accepted };
        let bytes = offsets.map(u64::to_le_bytes);
        self.partial_line_since[index] = None;

        // Overwrite in place, which needs no new blocks on a full disk.
        let file = OpenOptions::new().write(true).create(true).truncate(false).open(self.path());
        if let Err(error) = file.and_then(|mut file| file.write_all(bytes.as_flattened())) {
            tracing::debug!(attempt = self.location.name, %error, "cannot save the upload offsets; this log will be sent again after a restart");
        }
    }

    /// Reads the stream `STREAMS[index]` from `offset`, up to the next gap or the size limit of a part.
    fn read_part(&mut self, index: usize, offset: u64, now: BootTime) -> io::Result<LogPart> {
        let (stream, wire) = STREAMS[index];
        let name = self.location.name.clone();
        let mut part =
            LogPart { attempt: self.attempt.0, name, stream: wire.into(), offset, ..LogPart::default() };

        let mut reader = Reader::new(&self.location.dir, stream, offset).with_times();
        let mut data = Vec::new();
        let mut buffer = [0; READ_BUFFER_BYTES];
        let mut gap_follows = false;
        while data.len() < PART_BYTES_MAX && part.written_ms.len() < TIMESTAMPS_MAX && !gap_follows {
            match reader.read(&mut buffer)? {
                Chunk::Data { bytes, written_ms, .. } => {
                    part.written_ms.extend(written_ms.map(|ms| (data.len() as u64, ms)));
                    data.extend_from_slice(&buffer[..bytes]);
                }
                Chunk::Gap { .. } if data.is_empty() => part.offset = reader.offset(),
                Chunk::Gap { .. } => gap_follows = true,
                Chunk::Wait | Chunk::End => {
                    part.last = self.location.finished;
                    break;
                }
            }
        }

        self.before_gap[index] = gap_follows;
        let may_continue = !part.last && !gap_follows;
        if may_continue && !data.is_empty() {
            data.truncate(self.sendable_len(index, &data, now));
        }
        Ok(LogPart { data: data.into(), ..part })
    }

    /// Returns how many bytes to send now from a stream that may still grow.
    fn sendable_len(&mut self, index: usize, data: &[u8], now: BootTime) -> usize {
        if let Some(line_end) = data.iter().rposition(|byte| matches!(byte, b'\n' | b'\r')) {
            return line_end + 1;
        }

        // An incomplete line is sent once it fills a part, or has been held back for long enough.
        if data.len() >= PART_BYTES_MAX {
            return data.len();
        }

        let held_since = *self.partial_line_since[index].get_or_insert(now);
        if now >= held_since + PARTIAL_LINE_TIMEOUT { data.len() } else { 0 }
    }

    /// Returns the lengths of both streams according to the exit record.
    fn final_lengths(&self) -> Option<[Option<u64>; 2]> {
        let final_lengths = ExitRecord::read(&self.location.dir.join(EXIT_FILE)).ok()??.log_ends;
        Some([final_lengths.stdout, final_lengths.stderr])
    }

    fn path(&self) -> PathBuf {
        self.location.dir.join(LOG_DIR).join(OFFSETS_FILE)
    }
}
