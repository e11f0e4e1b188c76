//! One request: its streams, its credit and its progress.

use std::collections::VecDeque;
use std::io;

use berth_proto::agent::log_open::From;
use berth_proto::agent::{LogData, LogEnd, LogGap, LogOpen};
use berth_proto::v1::LogStream;
use berth_shim::log::{self, Chunk, Reader, Stream};
use berth_types::id::AttemptHandle;

use super::{Code, DATA_MAX, Frame, IDLE_MAX, failure};
use crate::clock::Boot;
use crate::supervisor::Located;

/// The result of one turn of a request.
#[derive(Debug)]
pub(super) enum Turn {
    Frame(Frame),
    /// A frame to send, after which nothing follows.
    Last(Frame),
    Nothing,
}

#[derive(Debug)]
pub(super) struct Reading {
    attempt: AttemptHandle,
    /// The streams that are not at their end. They are read in turn.
    streams: VecDeque<(Stream, Reader)>,
    follow: bool,
    over: bool,
    credit: u64,
    /// Since when there is no credit.
    starved: Option<Boot>,
}

impl Reading {
    pub(super) fn new(
        located: &Located,
        open: &LogOpen,
        streams: &[Stream],
        now: Boot,
    ) -> io::Result<Reading> {
        let dir = &located.dir;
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
        Ok(Reading {
            attempt: AttemptHandle(open.attempt),
            streams: streams.iter().map(reader).collect::<io::Result<_>>()?,
            follow: open.follow,
            over: located.over,
            credit: open.credit_bytes,
            starved: (open.credit_bytes == 0).then_some(now),
        })
    }

    pub(super) fn attempt(&self) -> AttemptHandle {
        self.attempt
    }

    pub(super) fn is_over(&self) -> bool {
        self.over
    }

    pub(super) fn end(&mut self) {
        self.over = true;
    }

    pub(super) fn credit(&mut self, bytes: u64, now: Boot) {
        self.credit = self.credit.saturating_add(bytes);
        self.starved = (self.credit == 0).then_some(now);
    }

    pub(super) fn turn(&mut self, now: Boot) -> Turn {
        if let Some(since) = self.starved {
            if now < since + IDLE_MAX {
                return Turn::Nothing;
            }
            let message = "the reader has taken nothing for too long".to_owned();
            return Turn::Last(failure(Code::Io, message));
        }
        for _ in 0..self.streams.len() {
            let Some((stream, mut reader)) = self.streams.pop_front() else { break };
            match self.read(stream, &mut reader, now) {
                Ok(Some(frame)) => {
                    self.streams.push_back((stream, reader));
                    return Turn::Frame(frame);
                }
                Ok(None) if self.follow && !self.over => self.streams.push_back((stream, reader)),
                Ok(None) => {}
                Err(error) => {
                    return Turn::Last(failure(Code::Io, error.to_string()));
                }
            }
        }
        match self.streams.is_empty() {
            true => Turn::Last(Frame::End(LogEnd { complete: self.over })),
            false => Turn::Nothing,
        }
    }

    /// Reads the next part of a stream; `None` at its present end.
    fn read(&mut self, stream: Stream, reader: &mut Reader, now: Boot) -> io::Result<Option<Frame>> {
        let stream = match stream {
            Stream::Stdout => LogStream::Stdout.into(),
            Stream::Stderr => LogStream::Stderr.into(),
        };
        let offset = reader.offset();
        let room = usize::try_from(self.credit).unwrap_or(usize::MAX).min(DATA_MAX);
        let mut bytes = vec![0; room];
        Ok(match reader.read(&mut bytes)? {
            Chunk::Data { offset, bytes: read, written_ms } => {
                bytes.truncate(read);
                self.credit -= u64::try_from(read).unwrap_or(0).min(self.credit);
                self.starved = (self.credit == 0).then_some(now);
                let written_ms = written_ms.unwrap_or(0);
                Some(Frame::Data(LogData { stream, offset, data: bytes.into(), written_ms }))
            }
            Chunk::Gap { bytes } => Some(Frame::Gap(LogGap { stream, offset, bytes })),
            Chunk::Wait => None,
            Chunk::End => {
                self.over = true;
                None
            }
        })
    }
}

/// The streams that a request asks for; `None` when the request is malformed.
pub(super) fn streams(open: &LogOpen) -> Option<&'static [Stream]> {
    let streams: &[Stream] = match open.stream() {
        LogStream::Unspecified => return None,
        LogStream::Stdout => &[Stream::Stdout],
        LogStream::Stderr => &[Stream::Stderr],
        LogStream::Both if matches!(open.from, Some(From::Offset(1..))) => return None,
        LogStream::Both => &[Stream::Stdout, Stream::Stderr],
    };
    // Attempts are never restarted in place, so only incarnation 0 exists.
    (open.incarnation == 0).then_some(streams)
}
