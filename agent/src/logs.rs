//! Serves the logs of attempts to many readers, each with its own credit.
//!
//! ```text
//! open, credit, cancel ──> LogServer ──pump──> data, gap, end, error
//! ```
//! A reader gets no more bytes than it has given credit for, so a slow reader costs no memory. Bytes that no
//! longer exist show as a gap.

use std::collections::BTreeMap;

use berth_core::id::AttemptHandle;
use berth_core::time::Millis;

pub use berth_shim::log::Stream;

use crate::clock::Boot;
use crate::supervisor::Located;
use reading::{Reading, Turn};

mod reading;
#[cfg(test)]
mod tests;

/// The most logs that are read at the same time.
pub const OPEN_MAX: usize = 256;
/// How long a request without credit stays open.
pub const IDLE_MAX: Millis = Millis(30_000);
/// The most bytes of a log in one frame.
pub const DATA_MAX: usize = 64 * 1024;

/// A request to read a log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Open {
    pub attempt: AttemptHandle,
    pub streams: Vec<Stream>,
    pub from: From,
    /// Whether to go on until the attempt has ended.
    pub follow: bool,
    /// How many bytes may be sent before the reader gives more credit.
    pub credit: u64,
    /// Whether to say when the data was written.
    pub times: bool,
}

/// Where reading begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum From {
    #[default]
    Start,
    /// This many bytes after the beginning of the stream.
    Offset(u64),
    /// This many bytes before the end.
    TailBytes(u64),
    /// This many lines before the end.
    TailLines(u64),
    /// At what was written since this time, in milliseconds since the Unix epoch.
    Since(u64),
}

/// A part of an answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Frame {
    /// Bytes of a stream, from `offset` on.
    Data { stream: Stream, offset: u64, bytes: Vec<u8>, written_ms: Option<u64> },
    /// These bytes of the stream no longer exist.
    Gap { stream: Stream, offset: u64, bytes: u64 },
    /// Nothing more follows. `complete` is true when the attempt is over, so that the log is whole.
    End { complete: bool },
    /// Nothing more follows, for this reason.
    Error { code: ErrorCode, message: String },
}

/// Why a log cannot be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorCode {
    /// The node knows no such attempt, or its logs are gone.
    UnknownAttempt,
    /// Too many logs are being read.
    Full,
    /// The log could not be read, or the reader gave no credit for too long.
    Io,
}

/// The result of [`LogServer::pump`].
#[derive(Debug, Default)]
pub struct Pumped {
    /// The frames to send, each with the id of its request.
    pub frames: Vec<(u64, Frame)>,
    /// More frames may be ready at once.
    pub again: bool,
}

/// All logs that are being read over one connection.
#[derive(Debug)]
pub struct LogServer {
    open: BTreeMap<u64, Reading>,
    open_max: usize,
}

impl LogServer {
    /// Makes a server that reads at most `open_max` logs at the same time.
    pub fn new(open_max: usize) -> LogServer {
        LogServer { open: BTreeMap::new(), open_max }
    }

    /// Begins to read for the request `id`; `located` says where the attempt's directory is. Returns a frame
    /// only when nothing can be read.
    pub fn open(&mut self, id: u64, open: &Open, located: Option<&Located>, now: Boot) -> Option<Frame> {
        if self.open.len() >= self.open_max && !self.open.contains_key(&id) {
            let message = format!("the node reads {} logs already", self.open_max);
            return Some(Frame::Error { code: ErrorCode::Full, message });
        }
        let Some(located) = located else {
            let message = "the node has no logs of this attempt".to_owned();
            return Some(Frame::Error { code: ErrorCode::UnknownAttempt, message });
        };
        match Reading::new(located, open, now) {
            Ok(reading) => {
                self.open.insert(id, reading);
                None
            }
            Err(error) => Some(Frame::Error { code: ErrorCode::Io, message: error.to_string() }),
        }
    }

    /// Allows a request to send `bytes` more.
    pub fn credit(&mut self, id: u64, bytes: u64, now: Boot) {
        if let Some(reading) = self.open.get_mut(&id) {
            reading.credit(bytes, now);
        }
    }

    /// Ends a request.
    pub fn cancel(&mut self, id: u64) {
        self.open.remove(&id);
    }

    /// The attempts whose logs are open, and that were not over at the last check.
    pub fn followed(&self) -> Vec<AttemptHandle> {
        let running = self.open.values().filter(|reading| !reading.is_over());
        let mut attempts: Vec<AttemptHandle> = running.map(Reading::attempt).collect();
        attempts.dedup();
        attempts
    }

    /// Notes that an attempt is over, so that its logs do not grow any more.
    pub fn over(&mut self, attempt: AttemptHandle) {
        self.open.values_mut().filter(|reading| reading.attempt() == attempt).for_each(Reading::end);
    }

    /// True when no log is open.
    pub fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    /// Reads at most one frame for every request that has credit.
    pub fn pump(&mut self, now: Boot) -> Pumped {
        let mut pumped = Pumped::default();
        let mut closed = Vec::new();
        for (&id, reading) in &mut self.open {
            match reading.turn(now) {
                Turn::Frame(frame) => {
                    pumped.again = true;
                    pumped.frames.push((id, frame));
                }
                Turn::Last(frame) => {
                    closed.push(id);
                    pumped.frames.push((id, frame));
                }
                Turn::Nothing => {}
            }
        }
        for id in closed {
            self.open.remove(&id);
        }
        pumped
    }
}
