//! Reads a log from the server's store when its node cannot serve it. Secrets were masked when it was stored.
//!
//! Nodes upload task output to the servers, so the stored copy can lag behind or have holes. Both copies use
//! the same byte offsets. A response consists of stdout, then stderr, then an end marker, and reports missing
//! ranges as *gaps*: if bytes 0..100 and 300..400 are stored, the client gets 100 bytes, a gap of 200, and
//! 100 more bytes.

use berth_logstore::catalog::Catalog;
use berth_logstore::chunk::{Kind, Source};
use berth_logstore::stream::Stream;
use berth_proto::time;
use berth_proto::v1::log_chunk::Piece;
use berth_proto::v1::read_logs_request::From;
use berth_proto::v1::{self, ErrorCode, LogStream};
use berth_state::State;
use berth_types::id::{AttemptHandle, RunHandle};
use berth_types::model::NodeState;
use futures_util::{StreamExt, stream};
use tokio::task::spawn_blocking;
use tonic::Status;

use super::unreadable_log;
use crate::api::runs::compacted::CompactedRun;
use crate::api::{ReplyStream, error_status};
use crate::logs::segments::SegmentSource;
use crate::logs::tenant;

/// Placeholder size for a gap whose real size is unknown.
const UNKNOWN_GAP: u64 = 1;
/// Approximate size of each read. Reading in steps avoids blocking a thread on a slow client.
const STEP_BYTES: usize = 512 << 10;

/// The reason why a node cannot serve a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum UnavailableReason {
    Disconnected,
    Removed,
    /// The node no longer has the attempt's directory.
    Deleted,
    /// Only a summary of the run remains.
    Compacted,
}

/// Metadata for reading an attempt's log from the store.
#[derive(Debug, Clone)]
pub(super) struct StoredLog {
    tenant_key: String,
    attempt: AttemptHandle,
    locator: v1::LogLocator,
    run_created_ms: u64,
    is_finished: bool,
    /// Whether the node's lease is still valid, in which case it will probably reconnect soon.
    is_node_ready: bool,
}

/// A cursor over stdout or stderr. The bytes at the offsets `next..until` have yet to be sent.
struct StreamCursor {
    stream: Stream,
    locator: v1::LogLocator,
    next: u64,
    until: u64,
    times: bool,
}

impl StoredLog {
    pub(super) fn new(
        state: &State,
        run: RunHandle,
        attempt: AttemptHandle,
        locator: v1::LogLocator,
    ) -> StoredLog {
        let run = state.run(run);
        let record = state.tables().attempts().get(attempt);
        let node = record.and_then(|record| state.tables().nodes().get(record.node));

        StoredLog {
            tenant_key: tenant::key_of_job(state, run.job),
            attempt,
            locator,
            run_created_ms: run.created.0,
            is_finished: record.is_none_or(|record| !record.is_live()),
            is_node_ready: node.is_some_and(|node| node.state == NodeState::Ready),
        }
    }

    pub(super) fn of_compacted(run: &CompactedRun, source: Source) -> StoredLog {
        StoredLog {
            tenant_key: run.tenant_key.clone(),
            attempt: AttemptHandle(source.attempt_handle),
            locator: v1::LogLocator {
                run: source.run,
                task: source.task,
                index: source.index.unwrap_or(0),
                attempt: source.attempt,
                ..Default::default()
            },
            run_created_ms: run.created_ms,
            is_finished: true,
            is_node_ready: false,
        }
    }

    /// Serves a whole request from the store. `node` and `reason` say why the node could not serve it.
    pub(super) fn read(
        &self,
        catalog: &Catalog,
        request: &v1::ReadLogsRequest,
        node: &str,
        reason: UnavailableReason,
    ) -> Result<ReplyStream<v1::LogChunk>, Status> {
        let message = match reason {
            UnavailableReason::Disconnected => format!("node `{node}`, which has the logs, is not connected"),
            UnavailableReason::Removed => "the node that had the logs was removed".to_owned(),
            UnavailableReason::Deleted => "the node has no logs for this attempt".to_owned(),
            UnavailableReason::Compacted => "the run was compacted".to_owned(),
        };

        // Even a finished attempt may have output left to upload, if its node is only briefly disconnected.
        let may_grow = !self.is_finished || (reason == UnavailableReason::Disconnected && self.is_node_ready);
        self.open(catalog, request, &message, may_grow)
    }

    /// Fills the gaps in a node's log from the store. Nodes retain only the start and the end of a long log.
    pub(super) fn fill_gaps(
        self,
        segments: SegmentSource,
        chunks: ReplyStream<v1::LogChunk>,
        times: bool,
    ) -> ReplyStream<v1::LogChunk> {
        let filled = chunks.flat_map(move |chunk| match chunk {
            Ok(v1::LogChunk {
                locator: Some(locator), offset, piece: Some(Piece::GapBytes(bytes)), ..
            }) => {
                let stored = self.clone();
                let catalog = segments.catalog();
                let request =
                    v1::ReadLogsRequest { from: Some(From::Offset(offset)), times, ..Default::default() };
                let until = offset.saturating_add(bytes);

                let found = spawn_blocking(move || StreamCursor {
                    until,
                    ..stored.cursor(&catalog, locator.stream(), &request)
                });
                stream::once(found).flat_map(stream::iter).flat_map(StreamCursor::chunks).boxed()
            }
            other => stream::iter([other]).boxed(),
        });
        filled.boxed()
    }

    /// Streams the stored log. When following a log that may still grow, the stream ends with an error so
    /// that the client retries.
    fn open(
        &self,
        catalog: &Catalog,
        request: &v1::ReadLogsRequest,
        message: &str,
        may_grow: bool,
    ) -> Result<ReplyStream<v1::LogChunk>, Status> {
        let mut cursors =
            Vec::from([LogStream::Stdout, LogStream::Stderr].map(|wire| self.cursor(catalog, wire, request)));

        // What follows the last listed byte may be in a segment that is not listed.
        let mut unended = cursors.iter().map(|cursor| &cursor.stream).filter(|stream| !stream.has_ended());
        let unreadable = unended.find_map(|stream| stream.check_gap(stream.end()..u64::MAX).err());

        let is_absent = |stream: &Stream| stream.is_empty() && (may_grow || !stream.may_lack_chunks());
        if cursors.iter().all(|cursor| is_absent(&cursor.stream)) {
            let message = format!("{message}, and no output is stored on the servers");
            return Err(match &unreadable {
                Some(error) if !may_grow => unreadable_log(error),
                Some(_) | None => error_status(ErrorCode::LogsUnavailable, message),
            });
        }

        cursors.retain(|cursor| [LogStream::Both, cursor.locator.stream()].contains(&request.stream()));
        let truncated: Vec<&StreamCursor> =
            cursors.iter().filter(|cursor| !cursor.stream.has_ended()).collect();

        let expects_more = request.follow && may_grow && !truncated.is_empty();
        let last: Vec<Result<v1::LogChunk, Status>> = if expects_more {
            vec![Err(error_status(ErrorCode::LogsUnavailable, message))]
        } else if let Some(error) = &unreadable {
            vec![Err(unreadable_log(error))]
        } else {
            // A stream whose end was never stored may lack any amount of output, so it ends with a gap of
            // unknown size. An empty stream gets no such gap, unless it may only seem empty.
            let with_gap = truncated
                .iter()
                .filter(|cursor| !cursor.stream.is_empty() || cursor.stream.may_lack_chunks());
            let gaps = with_gap.map(|cursor| cursor.chunk(cursor.stream.end(), Piece::GapBytes(UNKNOWN_GAP)));
            let piece = Some(Piece::End(v1::LogEnd { complete: self.is_finished }));
            let end = v1::LogChunk { locator: Some(self.locator.clone()), piece, ..Default::default() };
            gaps.chain([end]).map(Ok).collect()
        };

        Ok(stream::iter(cursors).flat_map(StreamCursor::chunks).chain(stream::iter(last)).boxed())
    }

    fn cursor(&self, catalog: &Catalog, wire: LogStream, request: &v1::ReadLogsRequest) -> StreamCursor {
        let kind = if wire == LogStream::Stderr { Kind::Stderr } else { Kind::Stdout }.into();
        let source = Source {
            kind,
            run: self.locator.run.clone(),
            attempt_handle: self.attempt.0,
            ..Source::default()
        };
        let stream = Stream::find(catalog, &self.tenant_key, &source, self.run_created_ms);

        let next = match request.from {
            None => 0,
            Some(From::Offset(offset)) => offset,
            Some(From::TailBytes(bytes)) => stream.end().saturating_sub(bytes),
            Some(From::TailLines(lines)) => stream.tail_lines(lines as usize),
            Some(From::Since(since)) => stream.since(time::timestamp_ms(since)),
        };

        StreamCursor {
            until: stream.end(),
            stream,
            locator: v1::LogLocator { stream: wire.into(), ..self.locator.clone() },
            next,
            times: request.times,
        }
    }
}

impl StreamCursor {
    fn chunks(self) -> ReplyStream<v1::LogChunk> {
        let steps = stream::unfold(self, |mut cursor| async {
            let (chunks, cursor) = spawn_blocking(move || (cursor.checked_step(), cursor)).await.ok()?;
            if chunks.is_empty() {
                return None;
            }

            Some((stream::iter(chunks), cursor))
        });
        steps.flatten().boxed()
    }

    /// Like [`StreamCursor::step`], with an error in place of a gap whose bytes are stored but cannot be read.
    fn checked_step(&mut self) -> Vec<Result<v1::LogChunk, Status>> {
        let chunks = self.step();
        let check = |chunk: v1::LogChunk| {
            if let Some(Piece::GapBytes(bytes)) = chunk.piece {
                let offsets = chunk.offset..chunk.offset.saturating_add(bytes);
                self.stream.check_gap(offsets).map_err(|error| unreadable_log(&error))?;
            }
            Ok(chunk)
        };
        chunks.into_iter().map(check).collect()
    }

    /// Returns the next data and gap chunks, or an empty vector at the end.
    fn step(&mut self) -> Vec<v1::LogChunk> {
        let mut chunks = Vec::new();
        let mut bytes = 0;
        let until = self.until;

        for mut piece in self.stream.after(self.next).take_while(|piece| piece.offset < until) {
            piece.text.truncate(usize::try_from(until - piece.offset).unwrap_or(usize::MAX));
            chunks.extend(self.gap(piece.offset));
            self.next = piece.end();
            bytes += piece.text.len() + size_of::<v1::LogChunk>();

            let written_at = self.times.then_some(time::timestamp(piece.time_ms));
            chunks.push(v1::LogChunk {
                written_at,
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
        v1::LogChunk { locator: Some(self.locator.clone()), offset, piece: Some(piece), written_at: None }
    }
}

#[cfg(test)]
mod tests {
    use berth_logstore::chunk::{Chunk, Fragment};
    use berth_logstore::limits::Limits;
    use berth_logstore::segment::RetentionGroup;
    use berth_logstore::store::Store;
    use berth_state::testing::Cluster;
    use berth_types::fixtures::{test_job, test_task};
    use berth_types::reason::EndReason;

    use super::*;

    #[test]
    fn lists_and_reads_the_logs_of_a_compacted_run() {
        let mut cluster = Cluster::new();
        let node = cluster.node("n1");
        let run = cluster.run(test_job("j", vec![test_task("load", &[])]));
        let id = cluster.state.run(run).id;
        let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();
        cluster.end(attempt, EndReason::Succeeded);
        cluster.sleep(cluster.state.retention().succeeded);
        cluster.advance_all();
        let run = CompactedRun::new(&cluster.state, id);

        let dir = tempfile::tempdir().unwrap();
        let mut store = Store::open(dir.path(), Limits::default()).unwrap();
        for (attempt_handle, task, attempt) in [(0, "load", 1), (1, "check", 1), (2, "load", 2)] {
            let source = Source {
                run: id.to_string(),
                task: task.into(),
                attempt,
                attempt_handle,
                ..Source::default()
            };
            let text = format!("{task} {attempt}").into_bytes();
            let fragment = Fragment { source, text, time_ms: run.created_ms, ..Fragment::default() };
            store.add(&RetentionGroup::Output(run.tenant_key.clone()), Chunk::batch([fragment]), 0).unwrap();
        }
        let catalog = store.catalog();

        let (tasks, _) = run.task_page(catalog, &v1::ListTasksRequest::default()).unwrap();
        let listed: Vec<_> = tasks.iter().map(|task| (task.name.as_str(), task.attempts.len())).collect();
        assert_eq!(listed, [("load", 2), ("check", 1)]);

        let read = |task: &str, attempt: u32| -> Option<Piece> {
            let request = v1::ReadLogsRequest { task: task.into(), attempt, ..Default::default() };
            let stored = StoredLog::of_compacted(&run, run.find_attempt(catalog, &request).ok()?);
            stored.cursor(catalog, LogStream::Stdout, &request).step().pop()?.piece
        };

        let latest_attempt = 0;
        assert_eq!(read("load", latest_attempt), Some(Piece::Data("load 2".into())));
        assert_eq!(read("load", 1), Some(Piece::Data("load 1".into())));
        assert_eq!(read("load", 3), None);
        assert_eq!(read("", 0), None);
    }
}
