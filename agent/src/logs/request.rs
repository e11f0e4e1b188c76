//! The state of one log request: its streams, credit and offsets.
//!
//! The log server keeps an `OpenRequest` for each reader of a task's stdout and stderr, and calls `step`
//! repeatedly to get the next frame. *Credit* is the flow control: the reader grants a number of bytes, each
//! data frame uses some up, and at zero the request pauses until more is granted or it times out. A request
//! with `follow` waits for new output until the attempt has finished. Any other ends at the current end of
//! the log.

use std::collections::VecDeque;
use std::io;

use berth_proto::agent::log_open::From;
use berth_proto::agent::{LogData, LogEnd, LogGap, LogOpen};
use berth_proto::v1::LogStream;
use berth_shim::log::{self, Chunk, Reader, Stream};
use berth_types::id::AttemptHandle;

use super::{Code, DATA_MAX, Frame, IDLE_MAX, error_frame};
use crate::clock::BootTime;
use crate::supervisor::AttemptLocation;

/// The result of polling a request once.
#[derive(Debug)]
pub(super) enum Step {
    Frame(Frame),
    /// The final frame of the request.
    Last(Frame),
    Idle,
}

#[derive(Debug)]
pub(super) struct OpenRequest {
    attempt: AttemptHandle,
    /// Streams that have not reached their end, read round-robin.
    streams: VecDeque<(Stream, Reader)>,
    follow: bool,
    finished: bool,
    may_restart: bool,
    /// How many more bytes the reader is willing to receive.
    credit: u64,
    /// When the request ran out of flow-control credit.
    starved_since: Option<BootTime>,
}

impl OpenRequest {
    pub(super) fn new(
        location: &AttemptLocation,
        open: &LogOpen,
        streams: &[Stream],
        now: BootTime,
    ) -> io::Result<OpenRequest> {
        let dir = &location.dir;
        let reader = |&stream: &Stream| {
            let offset = match open.from {
                None => 0,
                Some(From::Offset(offset)) => offset,
                Some(From::TailBytes(bytes)) => log::tail_bytes(dir, stream, bytes)?,
                Some(From::TailLines(lines)) => log::tail_lines(dir, stream, lines.into())?,
                Some(From::SinceMs(ms)) => log::since(dir, stream, ms)?,
            };
            let reader = Reader::new(dir, stream, offset);
            Ok((stream, if open.times { reader.with_times() } else { reader }))
        };

        Ok(OpenRequest {
            attempt: AttemptHandle(open.attempt),
            streams: streams.iter().map(reader).collect::<io::Result<_>>()?,
            follow: open.follow,
            finished: location.finished,
            may_restart: location.may_restart,
            credit: open.credit_bytes,
            starved_since: (open.credit_bytes == 0).then_some(now),
        })
    }

    pub(super) fn attempt(&self) -> AttemptHandle {
        self.attempt
    }

    pub(super) fn is_finished(&self) -> bool {
        self.finished
    }

    pub(super) fn mark_finished(&mut self) {
        self.finished = true;
    }

    pub(super) fn add_credit(&mut self, bytes: u64, now: BootTime) {
        self.credit = self.credit.saturating_add(bytes);
        self.starved_since = (self.credit == 0).then_some(now);
    }

    /// Produces at most one frame, from the first stream in turn that has data.
    pub(super) fn step(&mut self, now: BootTime) -> Step {
        if let Some(since) = self.starved_since {
            if now < since + IDLE_MAX {
                return Step::Idle;
            }
            let message = "timed out waiting for the reader to consume the log".to_owned();
            return Step::Last(error_frame(Code::Io, message));
        }

        for _ in 0..self.streams.len() {
            let Some((stream, mut reader)) = self.streams.pop_front() else { break };
            match self.read(stream, &mut reader, now) {
                Ok(Some(frame)) => {
                    self.streams.push_back((stream, reader));
                    return Step::Frame(frame);
                }
                Ok(None) if self.follow && !self.finished => self.streams.push_back((stream, reader)),
                // The stream is complete, and leaves the queue.
                Ok(None) => {}
                Err(error) => {
                    return Step::Last(error_frame(Code::Io, error.to_string()));
                }
            }
        }

        if self.streams.is_empty() {
            Step::Last(Frame::End(LogEnd { complete: self.finished }))
        } else {
            Step::Idle
        }
    }

    /// Reads the next chunk of a stream. Returns `None` if no more data is available yet.
    fn read(&mut self, stream: Stream, reader: &mut Reader, now: BootTime) -> io::Result<Option<Frame>> {
        let stream = match stream {
            Stream::Stdout => LogStream::Stdout.into(),
            Stream::Stderr => LogStream::Stderr.into(),
        };

        let offset = reader.offset();
        let limit = usize::try_from(self.credit).unwrap_or(usize::MAX).min(DATA_MAX);
        let mut bytes = vec![0; limit];

        Ok(match reader.read(&mut bytes)? {
            Chunk::Data { offset, bytes: read, written_ms } => {
                bytes.truncate(read);
                self.credit -= u64::try_from(read).unwrap_or(0).min(self.credit);
                self.starved_since = (self.credit == 0).then_some(now);
                let written_ms = written_ms.unwrap_or(0);
                Some(Frame::Data(LogData { stream, offset, data: bytes.into(), written_ms }))
            }
            Chunk::Gap { bytes } => Some(Frame::Gap(LogGap { stream, offset, bytes })),
            Chunk::Wait => None,
            Chunk::End => {
                // A service's next process continues the same log.
                if !self.may_restart {
                    self.finished = true;
                }
                None
            }
        })
    }
}

/// Returns the requested streams, or `None` if the request is malformed.
pub(super) fn streams(open: &LogOpen) -> Option<&'static [Stream]> {
    let streams: &[Stream] = match open.stream() {
        LogStream::Unspecified => return None,
        LogStream::Stdout => &[Stream::Stdout],
        LogStream::Stderr => &[Stream::Stderr],
        // Each stream has its own offsets, so one nonzero offset cannot apply to both.
        LogStream::Both if matches!(open.from, Some(From::Offset(1..))) => return None,
        LogStream::Both => &[Stream::Stdout, Stream::Stderr],
    };

    // The processes of an attempt share one log, so only incarnation 0 exists.
    (open.incarnation == 0).then_some(streams)
}
