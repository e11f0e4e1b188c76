//! How far the servers have the output of one attempt.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::path::PathBuf;

use berth_proto::agent::LogPart;
use berth_proto::v1::LogStream;
use berth_shim::log::{Chunk, LOG_DIR, Reader, Stream};
use berth_shim::record::{EXIT_FILE, ExitRecord, Record};
use berth_types::id::AttemptHandle;
use berth_types::time::Millis;

use crate::clock::Boot;
use crate::supervisor::Located;

/// The most bytes of one stream in a shipment.
pub(super) const PART_BYTES_MAX: usize = 512 << 10;
/// The most times in a part. A slow writer has one for each line.
const TIMES_MAX: usize = 10_000;
/// How long an unfinished line waits for its end. A search finds no phrase across the cut.
pub(super) const LINE_WAIT: Millis = Millis(6_000);
/// The file beside the logs with both offsets. It is not synced: after a loss of power some bytes come twice.
const SHIPPED: &str = "shipped";
/// The offset of a stream whose end the servers have.
const DONE: u64 = u64::MAX;
const STREAMS: [(Stream, LogStream); 2] =
    [(Stream::Stdout, LogStream::Stdout), (Stream::Stderr, LogStream::Stderr)];

#[derive(Debug)]
pub(super) struct Track {
    attempt: AttemptHandle,
    pub(super) located: Located,
    /// Where the next part of each stream begins; `None` until the file was read.
    offsets: Option<[u64; 2]>,
    /// Since when each stream has nothing but an unfinished line.
    unfinished: [Option<Boot>; 2],
    /// A gap follows the last part of each stream. What the server holds back of it can never be completed.
    before_gap: [bool; 2],
}

impl Track {
    pub(super) fn new(attempt: AttemptHandle, located: Located) -> Track {
        Track { attempt, located, offsets: None, unfinished: [None; 2], before_gap: [false; 2] }
    }

    /// The name of an attempt begins with its run.
    pub(super) fn run(&self) -> &str {
        self.located.name.split('.').next().unwrap_or_default()
    }

    pub(super) fn is_done(&self) -> bool {
        self.offsets == Some([DONE; 2])
    }

    /// The next part of each stream that has one.
    pub(super) fn read(&mut self, now: Boot) -> Vec<LogPart> {
        // An attempt without output costs the servers nothing. Its record says so sooner than its logs.
        if self.located.over && self.ends() == Some([Some(0); 2]) {
            self.offsets = Some([DONE; 2]);
        }
        let offsets = self.offsets.or_else(|| self.noted()).unwrap_or_default();
        self.offsets = Some(offsets);
        let mut parts = Vec::new();
        for (place, offset) in offsets.into_iter().enumerate().filter(|(_, offset)| *offset != DONE) {
            match self.part(place, offset, now) {
                Ok(part) => parts.extend((part.last || !part.data.is_empty()).then_some(part)),
                Err(error) => {
                    tracing::debug!(attempt = self.located.name, %error, "the log cannot be read now")
                }
            }
        }
        // An attempt whose logs were deleted must not look complete at the servers.
        let is_silent =
            parts.len() == STREAMS.len() && parts.iter().all(|part| part.data.is_empty() && part.offset == 0);
        if is_silent || (self.located.over && !self.located.dir.exists()) {
            self.offsets = Some([DONE; 2]);
            parts.clear();
        }
        parts
    }

    /// Notes that the servers have the first bytes of a part.
    pub(super) fn advance(&mut self, part: &LogPart, taken: u64) {
        let (place, length) = (usize::from(part.stream() == LogStream::Stderr), part.data.len() as u64);
        let taken = if self.before_gap[place] { length } else { taken.min(length) };
        let offsets = self.offsets.get_or_insert_default();
        offsets[place] = if part.last && taken == length { DONE } else { part.offset + taken };
        let bytes = offsets.map(u64::to_le_bytes);
        self.unfinished[place] = None;
        // The file is written in place, so it needs no new room on a full disk.
        let file = OpenOptions::new().write(true).create(true).truncate(false).open(self.path());
        if let Err(error) = file.and_then(|mut file| file.write_all(bytes.as_flattened())) {
            tracing::debug!(attempt = self.located.name, %error, "the next agent will ship this log again");
        }
    }

    fn part(&mut self, place: usize, offset: u64, now: Boot) -> io::Result<LogPart> {
        let (stream, wire) = STREAMS[place];
        let name = self.located.name.clone();
        let mut part =
            LogPart { attempt: self.attempt.0, name, stream: wire.into(), offset, ..LogPart::default() };
        let mut reader = Reader::new(&self.located.dir, stream, offset).with_times();
        let (mut data, mut buffer, mut gap_follows) = (Vec::new(), [0; 32 << 10], false);
        while data.len() < PART_BYTES_MAX && part.written_ms.len() < TIMES_MAX && !gap_follows {
            match reader.read(&mut buffer)? {
                Chunk::Data { bytes, written_ms, .. } => {
                    part.written_ms.extend(written_ms.map(|ms| (data.len() as u64, ms)));
                    data.extend_from_slice(&buffer[..bytes]);
                }
                Chunk::Gap { .. } if data.is_empty() => part.offset = reader.offset(),
                Chunk::Gap { .. } => gap_follows = true,
                Chunk::Wait | Chunk::End => {
                    part.last = self.located.over;
                    break;
                }
            }
        }
        self.before_gap[place] = gap_follows;
        if !(part.last || gap_follows || data.is_empty()) {
            data.truncate(self.whole_lines(place, &data, now));
        }
        Ok(LogPart { data: data.into(), ..part })
    }

    /// How many bytes leave now, of a stream that may go on.
    fn whole_lines(&mut self, place: usize, data: &[u8], now: Boot) -> usize {
        match data.iter().rposition(|byte| matches!(byte, b'\n' | b'\r')) {
            Some(end) => end + 1,
            None if data.len() >= PART_BYTES_MAX => data.len(),
            None if now >= *self.unfinished[place].get_or_insert(now) + LINE_WAIT => data.len(),
            None => 0,
        }
    }

    /// How long both streams are by the record of the attempt's end.
    fn ends(&self) -> Option<[Option<u64>; 2]> {
        let ends = ExitRecord::read(&self.located.dir.join(EXIT_FILE)).ok()??.log_ends;
        Some([ends.stdout, ends.stderr])
    }

    fn noted(&self) -> Option<[u64; 2]> {
        let both: [[u8; 8]; 2] = fs::read(self.path()).ok()?.as_chunks().0.try_into().ok()?;
        Some(both.map(u64::from_le_bytes))
    }

    fn path(&self) -> PathBuf {
        self.located.dir.join(LOG_DIR).join(SHIPPED)
    }
}
