//! Reads a log from the server's store when its node cannot serve it. Secrets were masked when it was stored.

use std::io;

use berth_logstore::catalog::Catalog;
use berth_logstore::chunk::{Kind, Source};
use berth_logstore::stream::Stream;
use berth_proto::v1::log_chunk::Piece;
use berth_proto::v1::read_logs_request::From;
use berth_proto::v1::{self, ErrorCode, LogStream};
use berth_state::State;
use berth_types::id::{AttemptHandle, RunHandle};
use berth_types::model::NodeState;
use futures_util::{StreamExt, stream};
use tokio::task::spawn_blocking;
use tonic::Status;

use crate::api::{Replies, unknown};
use crate::logs::segments::SegmentSource;

/// A gap of this size stands for one of unknown size.
const UNKNOWN_GAP: u64 = 1;
/// About so many bytes are read at a time. No thread waits for a slow client.
const STEP_BYTES: usize = 512 << 10;

/// Why a node does not give a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Absence {
    Away,
    Removed,
    /// The node has no directory of the attempt.
    Deleted,
}

/// What the state knows of the attempt.
#[derive(Debug, Clone)]
pub(super) struct Stored {
    tenant: String,
    attempt: AttemptHandle,
    locator: v1::LogLocator,
    run_created_ms: u64,
    is_over: bool,
    /// The node has its lease, so it will probably be back in a moment.
    is_node_ready: bool,
}

/// The reading of one stream.
struct Reading {
    stream: Stream,
    locator: v1::LogLocator,
    next: u64,
    until: u64,
    times: bool,
}

impl Stored {
    pub(super) fn new(
        state: &State,
        run: RunHandle,
        attempt: AttemptHandle,
        locator: v1::LogLocator,
    ) -> Stored {
        let (run, record) = (state.run(run), state.tables().attempts.get(attempt));
        let node = record.and_then(|record| state.tables().nodes.get(record.node));
        Stored {
            tenant: state.tenant(state.job(run.job).tenant).name.clone(),
            attempt,
            locator,
            run_created_ms: run.created.0,
            is_over: record.is_none_or(|record| !record.is_live()),
            is_node_ready: node.is_some_and(|node| node.state == NodeState::Ready),
        }
    }

    pub(super) async fn read(
        self,
        catalog: Catalog,
        request: v1::ReadLogsRequest,
        node: &str,
        absence: Absence,
    ) -> Result<Replies<v1::LogChunk>, Status> {
        let why = match absence {
            Absence::Away => format!("node `{node}`, which has the logs, is not connected"),
            Absence::Removed => "the node that has the logs was removed".to_owned(),
            Absence::Deleted => "the node has no logs of this attempt".to_owned(),
        };
        let may_grow = !self.is_over || (absence == Absence::Away && self.is_node_ready);
        spawn_blocking(move || self.open(&catalog, &request, &why, may_grow))
            .await
            .map_err(io::Error::from)?
    }

    /// Puts stored bytes into the gaps of a log from a node. A node keeps only the end of a long log.
    pub(super) fn fill_gaps(
        self,
        packs: SegmentSource,
        chunks: Replies<v1::LogChunk>,
        times: bool,
    ) -> Replies<v1::LogChunk> {
        let filled = chunks.flat_map(move |chunk| match chunk {
            Ok(v1::LogChunk {
                locator: Some(locator), offset, piece: Some(Piece::GapBytes(bytes)), ..
            }) => {
                let (stored, catalog) = (self.clone(), packs.catalog());
                let request =
                    v1::ReadLogsRequest { from: Some(From::Offset(offset)), times, ..Default::default() };
                let until = offset.saturating_add(bytes);
                let found = spawn_blocking(move || Reading {
                    until,
                    ..stored.reading(&catalog, locator.stream(), &request)
                });
                stream::once(found).flat_map(stream::iter).flat_map(Reading::chunks).boxed()
            }
            other => stream::iter([other]).boxed(),
        });
        filled.boxed()
    }

    /// A follower of a log that may grow gets an error behind the stored bytes, and asks again.
    fn open(
        &self,
        catalog: &Catalog,
        request: &v1::ReadLogsRequest,
        why: &str,
        may_grow: bool,
    ) -> Result<Replies<v1::LogChunk>, Status> {
        let mut readings = Vec::from(
            [LogStream::Stdout, LogStream::Stderr].map(|wire| self.reading(catalog, wire, request)),
        );
        if readings.iter().all(|reading| reading.stream.is_empty()) {
            return Err(unknown(
                ErrorCode::LogsUnavailable,
                format!("{why}, and the servers have no output of it"),
            ));
        }
        readings.retain(|reading| [LogStream::Both, reading.locator.stream()].contains(&request.stream()));
        let cut_off: Vec<&Reading> = readings.iter().filter(|reading| !reading.stream.has_ended()).collect();
        let last: Vec<Result<v1::LogChunk, Status>> = if request.follow && may_grow && !cut_off.is_empty() {
            vec![Err(unknown(ErrorCode::LogsUnavailable, why))]
        } else {
            // A stream without any byte needs no warning beside the other one.
            let warned = cut_off.iter().filter(|reading| !reading.stream.is_empty());
            let gaps =
                warned.map(|reading| reading.chunk(reading.stream.end(), Piece::GapBytes(UNKNOWN_GAP)));
            let piece = Some(Piece::End(v1::LogEnd { complete: self.is_over }));
            gaps.chain([v1::LogChunk { locator: Some(self.locator.clone()), piece, ..Default::default() }])
                .map(Ok)
                .collect()
        };
        Ok(stream::iter(readings).flat_map(Reading::chunks).chain(stream::iter(last)).boxed())
    }

    fn reading(&self, catalog: &Catalog, wire: LogStream, request: &v1::ReadLogsRequest) -> Reading {
        let kind = if wire == LogStream::Stderr { Kind::Stderr } else { Kind::Stdout }.into();
        let source = Source {
            kind,
            run: self.locator.run.clone(),
            attempt_handle: self.attempt.0,
            ..Source::default()
        };
        let stream = Stream::find(catalog, &self.tenant, &source, self.run_created_ms);
        let next = match request.from {
            None => 0,
            Some(From::Offset(offset)) => offset,
            Some(From::TailBytes(bytes)) => stream.end().saturating_sub(bytes),
            Some(From::TailLines(lines)) => stream.tail_lines(lines as usize),
            Some(From::SinceMs(ms)) => stream.since(ms),
        };
        Reading {
            until: stream.end(),
            stream,
            locator: v1::LogLocator { stream: wire.into(), ..self.locator.clone() },
            next,
            times: request.times,
        }
    }
}

impl Reading {
    fn chunks(self) -> Replies<v1::LogChunk> {
        let steps = stream::unfold(self, |mut reading| async {
            let (chunks, reading) = spawn_blocking(move || (reading.step(), reading)).await.ok()?;
            (!chunks.is_empty()).then(|| (stream::iter(chunks).map(Ok), reading))
        });
        steps.flatten().boxed()
    }

    /// The next data and gaps; none at the end.
    fn step(&mut self) -> Vec<v1::LogChunk> {
        let (mut chunks, mut bytes) = (Vec::new(), 0);
        let until = self.until;
        for mut piece in self.stream.after(self.next).take_while(|piece| piece.offset < until) {
            piece.text.truncate(usize::try_from(until - piece.offset).unwrap_or(usize::MAX));
            chunks.extend(self.gap(piece.offset));
            self.next = piece.end();
            bytes += piece.text.len() + size_of::<v1::LogChunk>();
            let written_ms = if self.times { piece.time_ms } else { 0 };
            chunks.push(v1::LogChunk {
                written_ms,
                ..self.chunk(piece.offset, Piece::Data(piece.text.into()))
            });
            if bytes >= STEP_BYTES {
                return chunks;
            }
        }
        chunks.extend(self.gap(until));
        self.next = self.next.max(until);
        chunks
    }

    fn gap(&self, until: u64) -> Option<v1::LogChunk> {
        (until > self.next).then(|| self.chunk(self.next, Piece::GapBytes(until - self.next)))
    }

    fn chunk(&self, offset: u64, piece: Piece) -> v1::LogChunk {
        v1::LogChunk { locator: Some(self.locator.clone()), offset, piece: Some(piece), written_ms: 0 }
    }
}
