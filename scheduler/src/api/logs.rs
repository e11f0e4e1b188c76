mod hidden;

use berth_core::id::{AttemptHandle, NodeHandle, RunHandle};
use berth_core::model::Step;
use berth_core::state::State;
use berth_proto::agent::{self, log_frame, log_open};
use berth_proto::v1::logs_server::Logs;
use berth_proto::v1::{self, ErrorCode, LogStream, log_chunk, read_logs_request};
use futures_util::StreamExt;
use tonic::{Request, Response, Status};

use self::hidden::{Begin, hidden};
use super::run_list::FoundRun;
use super::run_named::run_with_prefix;
use super::runs::steps_named;
use super::{Api, Parts, Replies, invalid, must_lead, unknown};
use crate::access::{Resource, Scope};
use crate::log_hub::Reading;
use crate::vault::Mask;

#[tonic::async_trait]
impl Logs for Api {
    type ReadStream = Replies<v1::LogChunk>;

    async fn read(
        &self,
        request: Request<v1::ReadLogsRequest>,
    ) -> Result<Response<Self::ReadStream>, Status> {
        let (admitted, request) = self.gate.admit(request, |request| Resource::within(&request.tenant))?;
        let Parts { log, hub, vault, .. } = admitted.behind;
        // The nodes are connected only to the leader.
        must_lead(log).await?;
        if request.stream() == LogStream::Unspecified {
            return Err(invalid("stream", "is missing"));
        }
        let view = admitted.read(false).await?;
        let task = v1::TaskRef {
            run: request.run,
            tenant: request.tenant,
            task: request.task,
            index: request.index,
            attempt: request.attempt,
        };
        let place = find(&view.state, &task, admitted.scope())?;
        let mask = Mask::of(&view.state, place.attempt, vault.as_deref());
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
                read_logs_request::From::Offset(offset) => {
                    log_open::From::Offset(offset.saturating_sub(reach))
                }
                read_logs_request::From::TailBytes(bytes) => {
                    log_open::From::TailBytes(bytes.saturating_add(reach))
                }
                read_logs_request::From::TailLines(lines) => log_open::From::TailLines(lines),
                read_logs_request::From::SinceMs(ms) => log_open::From::SinceMs(ms),
            }),
        };
        let gone = || {
            let message = format!("node `{}`, which has the logs, is not connected", place.node);
            unknown(ErrorCode::LogsUnavailable, message)
        };
        let reading = hub.open(&place.node, open).await.ok_or_else(gone)?;
        let shown = relay(reading, place.locator);
        let shown = if mask.is_empty() { shown } else { hidden(shown, mask, begin).boxed() };
        Ok(Response::new(Box::pin(shown.take_until(admitted.revoked()))))
    }
}

/// The node that has an attempt, and the description of the attempt for clients.
pub(super) struct Source {
    pub(super) run: RunHandle,
    pub(super) attempt: AttemptHandle,
    pub(super) node: String,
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
    let (attempt, number, node) = attempt_of(state, step, request.index, request.attempt)?;
    let node = state.tables().nodes.get(node).map(|node| node.name.clone());
    let removed = || unknown(ErrorCode::LogsUnavailable, "the node that has the logs was removed");
    let locator = v1::LogLocator {
        run: state.run(run).id.to_string(),
        task: state.task_spec(step).name.clone(),
        index: request.index,
        attempt: number,
        incarnation: 0,
        stream: LogStream::Unspecified.into(),
    };
    Ok(Source { run, attempt, node: node.ok_or_else(removed)?, locator })
}

/// Finds the attempt of a task with this number, or the latest one for 0. Returns it with its number and node.
fn attempt_of(
    state: &State,
    step: &Step,
    index: u32,
    number: u32,
) -> Result<(AttemptHandle, u32, NodeHandle), Status> {
    let mut next = state.latest_attempt(step, index);
    while let Some(handle) = next {
        let Some(attempt) = state.tables().attempts.get(handle) else { break };
        if number == 0 || attempt.number == number {
            return Ok((handle, attempt.number, attempt.node));
        }
        next = attempt.previous.get();
    }
    match (number, state.done_task(step, index)) {
        (0 | 1, Some(done)) => Ok((done.attempt, 1, done.node)),
        (0, None) => Err(unknown(ErrorCode::LogsUnavailable, "the task has not been started yet")),
        _ => Err(unknown(ErrorCode::UnknownTask, format!("the task has no attempt {number}"))),
    }
}

/// Passes frames on as chunks, and gives the node credit for the bytes that the client has taken.
fn relay(reading: Reading, locator: v1::LogLocator) -> Replies<v1::LogChunk> {
    Box::pin(futures_util::stream::unfold(Some((reading, locator)), |at| async move {
        let (mut reading, locator) = at?;
        let Some(frame) = reading.next().await else {
            return Some((Err(unknown(ErrorCode::LogsUnavailable, "the node's connection has ended")), None));
        };
        match chunk_of(frame, &locator) {
            Ok(chunk) => {
                let last = matches!(chunk.piece, Some(log_chunk::Piece::End(_)));
                if let Some(log_chunk::Piece::Data(data)) = &chunk.piece {
                    reading.grant(data.len() as u64).await;
                }
                Some((Ok(chunk), (!last).then_some((reading, locator))))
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
