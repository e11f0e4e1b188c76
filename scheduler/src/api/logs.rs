//! The `Logs` service: streams the output of an attempt from its node or from the log store.

mod masking;
mod search;
mod segments;
mod stored;

use std::time::Duration;

use berth_proto::agent::{self, log_error, log_frame, log_open};
use berth_proto::v1::logs_server::Logs;
use berth_proto::v1::{self, ErrorCode, LogStream, log_chunk, read_logs_request};
use berth_state::State;
use berth_types::id::{AttemptHandle, RunHandle};
use futures_util::StreamExt;
use tokio::time::timeout;
use tonic::{Request, Response, Status};

use super::runs::list::{FoundRun, run_with_prefix};
use super::runs::steps_named;
use super::{Api, Parts, Replies, invalid, must_lead, unknown};
use crate::auth::vault::Mask;
use crate::auth::{Resource, Scope};
use crate::logs::hub::{LogHub, Reading};
use masking::{Begin, hidden};
use stored::{Absence, Stored};

/// A node that is silent for so long counts as away. A client gives up after five seconds.
const ANSWER_WITHIN: Duration = Duration::from_secs(3);
/// How long a follower waits to hear that the node has deleted the log.
const REFUSAL_WITHIN: Duration = Duration::from_millis(500);

#[tonic::async_trait]
impl Logs for Api {
    type ReadStream = Replies<v1::LogChunk>;

    async fn read(
        &self,
        request: Request<v1::ReadLogsRequest>,
    ) -> Result<Response<Self::ReadStream>, Status> {
        let (admitted, request) = self.auth.admit(request, |request| Resource::within(&request.tenant))?;
        let Parts { log, hub, task_logs, vault, .. } = admitted.behind;
        // The nodes are connected only to the leader.
        must_lead(log).await?;
        if request.stream() == LogStream::Unspecified {
            return Err(invalid("stream", "is missing"));
        }
        let view = admitted.read(false).await?;
        let task = v1::TaskRef {
            run: request.run.clone(),
            tenant: request.tenant.clone(),
            task: request.task.clone(),
            index: request.index,
            attempt: request.attempt,
        };
        let place = find(&view.state, &task, admitted.scope())?;
        let mask = Mask::of(&view.state, place.run, vault.as_deref());
        let stored = Stored::new(&view.state, place.run, place.attempt, place.locator.clone());
        drop(view);
        let node = place.node.clone().unwrap_or_default();
        let shown = match from_node(hub, place, &request, mask).await {
            Ok(shown) => stored.fill_gaps(task_logs.offer.clone(), shown, request.times),
            Err(absence) => stored.read(task_logs.offer.catalog(), request, &node, absence).await?,
        };
        Ok(Response::new(Box::pin(shown.take_until(admitted.revoked()))))
    }
}

/// Reads from the node, which has the newest lines.
async fn from_node(
    hub: &LogHub,
    place: Source,
    request: &v1::ReadLogsRequest,
    mask: Mask,
) -> Result<Replies<v1::LogChunk>, Absence> {
    // Whoever begins to read within a value would see the rest of it.
    let reach = mask.reach() as u64;
    let begin = match request.from {
        Some(read_logs_request::From::Offset(offset)) => Begin::At(offset),
        Some(read_logs_request::From::TailBytes(_)) => Begin::After(reach),
        // These begin with a line, and no value goes over several.
        Some(read_logs_request::From::TailLines(_) | read_logs_request::From::SinceMs(_)) | None => {
            Begin::At(0)
        }
    };
    let open = agent::LogOpen {
        attempt: place.attempt.0,
        incarnation: 0,
        stream: request.stream,
        follow: request.follow,
        credit_bytes: 0,
        times: request.times,
        from: request.from.map(|from| match from {
            read_logs_request::From::Offset(offset) => log_open::From::Offset(offset.saturating_sub(reach)),
            read_logs_request::From::TailBytes(bytes) => {
                log_open::From::TailBytes(bytes.saturating_add(reach))
            }
            read_logs_request::From::TailLines(lines) => log_open::From::TailLines(lines),
            read_logs_request::From::SinceMs(ms) => log_open::From::SinceMs(ms),
        }),
    };
    let mut reading = hub.open(&place.node.ok_or(Absence::Removed)?, open).await.ok_or(Absence::Away)?;
    // A node answers at once, unless the reader follows a log that has nothing new.
    let first =
        match timeout(if request.follow { REFUSAL_WITHIN } else { ANSWER_WITHIN }, reading.next()).await {
            Ok(Some(frame)) => Some(frame),
            Err(_) if request.follow => None,
            Ok(None) | Err(_) => return Err(Absence::Away),
        };
    if let Some(agent::LogFrame { message: Some(log_frame::Message::Error(error)), .. }) = &first
        && error.code() == log_error::Code::UnknownAttempt
    {
        return Err(Absence::Deleted);
    }
    let shown = relay(reading, first, place.locator);
    Ok(if mask.is_empty() { shown } else { hidden(shown, mask, begin).boxed() })
}

/// The node that has an attempt, and the description of the attempt for clients.
pub(super) struct Source {
    pub(super) run: RunHandle,
    pub(super) attempt: AttemptHandle,
    /// `None` if the node was removed.
    pub(super) node: Option<String>,
    pub(super) locator: v1::LogLocator,
}

/// Finds the attempt that somebody asks for.
pub(super) fn find(state: &State, request: &v1::TaskRef, scope: &Scope) -> Result<Source, Status> {
    let FoundRun::Kept(run) = run_with_prefix(state, &request.run, scope)? else {
        return Err(unknown(ErrorCode::LogsUnavailable, "the run is so old that only a summary is left"));
    };
    let steps = steps_named(state, run, &request.task)?;
    let [step] = steps[..] else {
        let names: Vec<&str> =
            steps.iter().map(|step| state.task_spec(state.step(*step)).name.as_str()).take(20).collect();
        let message = format!("the run has several tasks: name one of {}", names.join(", "));
        return Err(unknown(ErrorCode::UnknownTask, message));
    };
    let step = state.step(step);
    if request.index >= step.size {
        let message = format!("task `{}` has {} indexes, from 0", state.task_spec(step).name, step.size);
        return Err(unknown(ErrorCode::UnknownTask, message));
    }
    let wanted = (request.attempt > 0).then_some(request.attempt);
    let (attempt, number, node) =
        state.attempt_numbered(step, request.index, wanted).ok_or_else(|| match wanted {
            Some(number) => unknown(ErrorCode::UnknownTask, format!("the task has no attempt {number}")),
            None => unknown(ErrorCode::LogsUnavailable, "the task has not been started yet"),
        })?;
    let node = state.tables().nodes.get(node).map(|node| node.name.clone());
    let locator = v1::LogLocator {
        run: state.run(run).id.to_string(),
        task: state.task_spec(step).name.clone(),
        index: request.index,
        attempt: number,
        incarnation: 0,
        stream: LogStream::Unspecified.into(),
    };
    Ok(Source { run, attempt, node, locator })
}

/// Passes frames on as chunks, and gives the node credit for the bytes that the client has taken.
fn relay(reading: Reading, first: Option<agent::LogFrame>, locator: v1::LogLocator) -> Replies<v1::LogChunk> {
    Box::pin(futures_util::stream::unfold(Some((reading, first, locator)), |at| async move {
        let (mut reading, first, locator) = at?;
        let next = if first.is_some() { first } else { reading.next().await };
        let Some(frame) = next else {
            return Some((Err(unknown(ErrorCode::LogsUnavailable, "the node's connection has ended")), None));
        };
        match chunk_of(frame, &locator) {
            Ok(chunk) => {
                let last = matches!(chunk.piece, Some(log_chunk::Piece::End(_)));
                if let Some(log_chunk::Piece::Data(data)) = &chunk.piece {
                    reading.grant(data.len() as u64).await;
                }
                Some((Ok(chunk), (!last).then_some((reading, None, locator))))
            }
            Err(status) => Some((Err(status), None)),
        }
    }))
}

fn chunk_of(frame: agent::LogFrame, locator: &v1::LogLocator) -> Result<v1::LogChunk, Status> {
    let chunk = |stream, offset, piece, written_ms| {
        let locator = Some(v1::LogLocator { stream, ..locator.clone() });
        Ok(v1::LogChunk { locator, offset, piece: Some(piece), written_ms })
    };
    match frame.message {
        Some(log_frame::Message::Data(data)) => {
            chunk(data.stream, data.offset, log_chunk::Piece::Data(data.data), data.written_ms)
        }
        Some(log_frame::Message::Gap(gap)) => {
            chunk(gap.stream, gap.offset, log_chunk::Piece::GapBytes(gap.bytes), 0)
        }
        Some(log_frame::Message::End(end)) => {
            let piece = log_chunk::Piece::End(v1::LogEnd { complete: end.complete });
            chunk(LogStream::Unspecified.into(), 0, piece, 0)
        }
        Some(log_frame::Message::Error(error)) => Err(unknown(ErrorCode::LogsUnavailable, error.message)),
        Some(log_frame::Message::Hello(_)) | None => {
            Err(unknown(ErrorCode::Internal, "the node sent a frame of another kind"))
        }
    }
}
