//! Serves attempt logs to multiple readers, with credit-based flow control.
//!
//! ```text
//! open, credit, cancel ──> LogServer ──poll──> data, gap, end, error
//! ```
//! A reader receives only as many bytes as it has granted credit for, so slow readers need no buffering.
//! Bytes that have been deleted are reported as a gap.

use std::collections::BTreeMap;

use berth_proto::agent::log_error::Code;
use berth_proto::agent::log_frame::Message as Frame;
use berth_proto::agent::{LogError, LogOpen};
use berth_types::id::AttemptHandle;
use berth_types::time::Millis;

use crate::clock::BootTime;
use crate::supervisor::AttemptLocation;
use request::{OpenRequest, Step};

mod request;
pub(crate) mod shipper;
#[cfg(test)]
pub(crate) mod tests;

/// Maximum number of concurrent log requests.
pub const OPEN_MAX: usize = 256;
/// Time after which a request that has run out of flow-control credit is closed.
pub const IDLE_MAX: Millis = Millis(30_000);
/// Maximum payload of one frame, in bytes.
pub const DATA_MAX: usize = 64 * 1024;

/// The result of [`LogServer::poll`].
#[derive(Debug, Default)]
pub struct PollResult {
    /// Frames to send, with their request IDs.
    pub frames: Vec<(u64, Frame)>,
    /// More frames may be available immediately.
    pub has_more: bool,
}

/// The open log requests of one connection.
#[derive(Debug)]
pub struct LogServer {
    open: BTreeMap<u64, OpenRequest>,
    open_max: usize,
}

impl LogServer {
    /// Creates a server that allows up to `open_max` concurrent requests.
    pub fn new(open_max: usize) -> LogServer {
        LogServer { open: BTreeMap::new(), open_max }
    }

    /// Opens request `id` for the attempt at `location`. Returns an error frame if the log cannot be opened.
    pub fn open(
        &mut self,
        id: u64,
        open: &LogOpen,
        location: Option<&AttemptLocation>,
        now: BootTime,
    ) -> Option<Frame> {
        let Some(streams) = request::streams(open) else { return Some(invalid_request()) };
        if self.open.len() >= self.open_max && !self.open.contains_key(&id) {
            let message = format!("too many open logs on the node (limit {})", self.open_max);
            return Some(error_frame(Code::Full, message));
        }
        let Some(location) = location else {
            let message = "the node has no logs for this attempt".to_owned();
            return Some(error_frame(Code::UnknownAttempt, message));
        };

        match OpenRequest::new(location, open, streams, now) {
            Ok(request) => {
                self.open.insert(id, request);
                None
            }
            Err(error) => Some(error_frame(Code::Io, error.to_string())),
        }
    }

    /// Allows a request to send `bytes` more bytes.
    pub fn add_credit(&mut self, id: u64, bytes: u64, now: BootTime) {
        if let Some(request) = self.open.get_mut(&id) {
            request.add_credit(bytes, now);
        }
    }

    pub fn cancel(&mut self, id: u64) {
        self.open.remove(&id);
    }

    /// Returns the attempts that have an open log request and were still running at the last check.
    pub fn followed(&self) -> Vec<AttemptHandle> {
        let running = self.open.values().filter(|request| !request.is_finished());
        let mut attempts: Vec<AttemptHandle> = running.map(OpenRequest::attempt).collect();
        attempts.dedup();
        attempts
    }

    /// Marks an attempt as finished, which means that its logs will not grow.
    pub fn mark_finished(&mut self, attempt: AttemptHandle) {
        for request in self.open.values_mut() {
            if request.attempt() == attempt {
                request.mark_finished();
            }
        }
    }

    pub fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    /// Reads at most one frame for every request that has flow-control credit left.
    pub fn poll(&mut self, now: BootTime) -> PollResult {
        let mut result = PollResult::default();
        let mut closed = Vec::new();
        for (&id, request) in &mut self.open {
            match request.step(now) {
                Step::Frame(frame) => {
                    result.has_more = true;
                    result.frames.push((id, frame));
                }
                Step::Last(frame) => {
                    closed.push(id);
                    result.frames.push((id, frame));
                }
                Step::Idle => {}
            }
        }

        for id in closed {
            self.open.remove(&id);
        }
        result
    }
}

/// Returns the response to a malformed request.
pub fn invalid_request() -> Frame {
    error_frame(Code::Invalid, "invalid log request".to_owned())
}

fn error_frame(code: Code, message: String) -> Frame {
    Frame::Error(LogError { code: code.into(), message })
}
