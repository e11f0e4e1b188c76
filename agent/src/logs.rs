//! Serves the logs of attempts to many readers, each with its own credit.
//!
//! ```text
//! open, credit, cancel ──> LogServer ──pump──> data, gap, end, error
//! ```
//! A reader gets no more bytes than it has given credit for, so a slow reader costs no memory. Bytes that no
//! longer exist show as a gap.

use std::collections::BTreeMap;

use berth_proto::agent::log_error::Code;
use berth_proto::agent::log_frame::Message as Frame;
use berth_proto::agent::{LogError, LogOpen};
use berth_types::id::AttemptHandle;
use berth_types::time::Millis;

use crate::clock::Boot;
use crate::supervisor::Located;
use reading::{Reading, Turn};

mod reading;
pub(crate) mod shipper;
#[cfg(test)]
pub(crate) mod tests;

/// The most logs that are read at the same time.
pub const OPEN_MAX: usize = 256;
/// How long a request without credit stays open.
pub const IDLE_MAX: Millis = Millis(30_000);
/// The most bytes of a log in one frame.
pub const DATA_MAX: usize = 64 * 1024;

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
    pub fn open(&mut self, id: u64, open: &LogOpen, located: Option<&Located>, now: Boot) -> Option<Frame> {
        let Some(streams) = reading::streams(open) else { return Some(invalid()) };
        if self.open.len() >= self.open_max && !self.open.contains_key(&id) {
            let message = format!("the node reads {} logs already", self.open_max);
            return Some(failure(Code::Full, message));
        }
        let Some(located) = located else {
            let message = "the node has no logs of this attempt".to_owned();
            return Some(failure(Code::UnknownAttempt, message));
        };
        match Reading::new(located, open, streams, now) {
            Ok(reading) => {
                self.open.insert(id, reading);
                None
            }
            Err(error) => Some(failure(Code::Io, error.to_string())),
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

/// The answer to a malformed request.
pub fn invalid() -> Frame {
    failure(Code::Invalid, "the request makes no sense".to_owned())
}

fn failure(code: Code, message: String) -> Frame {
    Frame::Error(LogError { code: code.into(), message })
}
