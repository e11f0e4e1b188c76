//! The `Logs` service: streams the output of an attempt from its node or from the log store.
//!
//! An attempt is one execution of a task. Its node has the most recent output, so the leader asks the node
//! first, and masks secrets as it relays the response. The *log store* is the servers' copy, which was masked
//! on arrival. It fills the gaps in the node's copy, and serves the whole request if the node cannot, or if
//! the run has been *compacted* to a summary.

mod masking;
mod search;
mod segments;
mod stored;

use std::time::Duration;

use berth_proto::agent::{self, log_error, log_frame, log_open};
use berth_proto::convert::status::{detail, to_status};
use berth_proto::time;
use berth_proto::v1::logs_server::Logs;
use berth_proto::v1::{self, ErrorCode, LogStream, log_chunk, read_logs_request};
use berth_state::State;
use berth_types::id::{AttemptHandle, RunHandle, StepHandle};
use berth_types::model::{AttemptState, Step, TaskState};
use berth_types::reason::EndReason;
use futures_util::StreamExt;
use tokio::time::timeout;
use tonic::{Request, Response, Status};

use super::runs::compacted::CompactedRun;
use super::runs::find_steps;
use super::runs::list::{FoundRun, find_run_by_prefix};
use super::{Api, ReplyStream, Subsystems, error_status, parse_enum, render, require_leader};
use crate::auth::vault::{Mask, Origin};
use crate::auth::{Resource, Scope};
use crate::logs::hub::{LogHub, LogReader};
use masking::{StartPosition, mask_secrets};
use stored::{StoredLog, UnavailableReason};

/// Timeout for a node's first response. It must be below the client's timeout of five seconds.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// When following a log, how long to wait for an initial error from the node, such as that the log was
/// deleted.
const FOLLOW_ERROR_TIMEOUT: Duration = Duration::from_millis(500);
/// Retry delay when a tenant has no memory left for masking secrets.
const MASK_RETRY_MS: u64 = 1_000;

#[tonic::async_trait]
impl Logs for Api {
    type ReadStream = ReplyStream<v1::LogChunk>;

    async fn read(
        &self,
        request: Request<v1::ReadLogsRequest>,
    ) -> Result<Response<Self::ReadStream>, Status> {
        let (admitted, mut request) =
            self.auth.admit(request, |request| Resource::within(&request.tenant))?;
        let Subsystems { log, hub, task_logs, vault, .. } = admitted.server;

        // Nodes connect only to the leader.
        require_leader(log).await?;
        if parse_enum::<LogStream>(request.stream, "stream")? == LogStream::Unspecified {
            request.set_stream(LogStream::Both);
        }

        let view = admitted.read(false).await?;
        let found = find_run_by_prefix(&view.state, &request.run, admitted.scope())?;
        if let FoundRun::Summary(id) = found {
            let run = CompactedRun::new(&view.state, id);
            drop(view);

            // The node's copy is not read, because the secrets to mask in it are no longer known.
            let catalog = task_logs.segment_source.catalog();
            let stored = StoredLog::of_compacted(&run, run.find_attempt(&catalog, &request)?);
            let chunks = stored.read(&catalog, &request, "", UnavailableReason::Compacted)?;
            return Ok(Response::new(Box::pin(chunks.take_until(admitted.revoked()))));
        }

        let task = v1::TaskRef {
            run: request.run.clone(),
            tenant: request.tenant.clone(),
            task: request.task.clone(),
            index: request.index,
            attempt: request.attempt,
        };
        let location = find_attempt_in_run(&view.state, found, &task)?;
        let mask = Mask::for_stream(&view.state, Origin::Step(location.step), vault.as_deref())
            .ok_or_else(too_many_secrets)?;
        let stored = StoredLog::new(&view.state, location.run, location.attempt, location.locator.clone());
        let start_failure = start_failure(&view.state, &location);
        drop(view);

        let node = location.node.clone().unwrap_or_default();
        let chunks = match read_from_node(hub, location, &request, mask).await {
            Ok(chunks) => stored.fill_gaps(task_logs.segment_source.clone(), chunks, request.times),
            Err(reason) => {
                let chunks = stored.read(&task_logs.segment_source.catalog(), &request, &node, reason);
                chunks.map_err(|unavailable| start_failure.unwrap_or(unavailable))?
            }
        };
        Ok(Response::new(Box::pin(chunks.take_until(admitted.revoked()))))
    }
}

fn too_many_secrets() -> Status {
    let message =
        "cannot read the log: the tenant's open log streams have too many secrets to mask; close some";
    let error = detail(ErrorCode::Overloaded, message);
    to_status(&v1::ErrorDetail { retry_after: Some(time::duration(MASK_RETRY_MS)), ..error })
}

/// Reads a log from the attempt's node, which has the most recent output.
async fn read_from_node(
    hub: &LogHub,
    location: AttemptLocation,
    request: &v1::ReadLogsRequest,
    mask: Mask,
) -> Result<ReplyStream<v1::LogChunk>, UnavailableReason> {
    // A read that began in the middle of a secret would not recognize it, and would reveal the rest. The node
    // is therefore asked for `lookbehind` earlier bytes, which are masked with the others and then dropped.
    // `begin` says where the client's part starts.
    let lookbehind = mask.lookbehind() as u64;
    let begin = match request.from {
        Some(read_logs_request::From::Offset(offset)) => StartPosition::At(offset),
        Some(read_logs_request::From::TailBytes(_)) => StartPosition::After(lookbehind),
        // These reads start at a line boundary, and masked values never span lines, so no lookbehind is
        // needed.
        Some(read_logs_request::From::TailLines(_) | read_logs_request::From::Since(_)) | None => {
            StartPosition::At(0)
        }
    };

    let open = agent::LogOpen {
        attempt: location.attempt.0,
        incarnation: 0,
        stream: request.stream,
        follow: request.follow,
        credit_bytes: 0,
        times: request.times,
        from: request.from.map(|from| match from {
            read_logs_request::From::Offset(offset) => {
                log_open::From::Offset(offset.saturating_sub(lookbehind))
            }
            read_logs_request::From::TailBytes(bytes) => {
                log_open::From::TailBytes(bytes.saturating_add(lookbehind))
            }
            read_logs_request::From::TailLines(lines) => log_open::From::TailLines(lines),
            read_logs_request::From::Since(since) => log_open::From::SinceMs(time::timestamp_ms(since)),
        }),
    };

    let node = location.node.ok_or(UnavailableReason::Removed)?;
    let mut reader = hub.open(&node, open).await.ok_or(UnavailableReason::Disconnected)?;

    // A node responds immediately, unless the client is following a log with no new output.
    let wait = if request.follow { FOLLOW_ERROR_TIMEOUT } else { RESPONSE_TIMEOUT };
    let first = match timeout(wait, reader.next()).await {
        Ok(Some(frame)) => Some(frame),
        Err(_) if request.follow => None,
        Ok(None) | Err(_) => return Err(UnavailableReason::Disconnected),
    };
    if let Some(agent::LogFrame { message: Some(log_frame::Message::Error(error)), .. }) = &first
        && error.code() == log_error::Code::UnknownAttempt
    {
        return Err(UnavailableReason::Deleted);
    }

    let chunks = relay(reader, first, location.locator);
    Ok(if mask.is_empty() { chunks } else { mask_secrets(chunks, mask, begin).boxed() })
}

/// The node that holds an attempt's logs, and the locator that identifies those logs to clients.
pub(super) struct AttemptLocation {
    pub(super) run: RunHandle,
    pub(super) step: StepHandle,
    pub(super) attempt: AttemptHandle,
    /// The name of the node, or `None` if it was removed.
    pub(super) node: Option<String>,
    pub(super) locator: v1::LogLocator,
}

/// Finds the attempt that a request refers to.
pub(super) fn find_attempt(
    state: &State,
    request: &v1::TaskRef,
    scope: &Scope,
) -> Result<AttemptLocation, Status> {
    let found = find_run_by_prefix(state, &request.run, scope)?;
    find_attempt_in_run(state, found, request)
}

/// Like [`find_attempt`], for a request whose run has already been looked up.
fn find_attempt_in_run(
    state: &State,
    found: FoundRun,
    request: &v1::TaskRef,
) -> Result<AttemptLocation, Status> {
    let FoundRun::Detailed(run) = found else {
        return Err(error_status(
            ErrorCode::LogsUnavailable,
            "the run was compacted and only its summary is retained",
        ));
    };

    let steps = find_steps(state, run, &request.task)?;
    let [handle] = steps[..] else {
        let names: Vec<&str> =
            steps.iter().map(|step| state.task_spec(state.step(*step)).name.as_str()).take(20).collect();
        let message = format!("the run has several tasks; specify one of {}", names.join(", "));
        return Err(error_status(ErrorCode::UnknownTask, message));
    };

    let step = state.step(handle);
    if let Some(size @ 1..) = render::known_size(step, &state.task_spec(step).count)
        && request.index >= size
    {
        let message = format!("task `{}` has {size} indexes, starting at 0", state.task_spec(step).name);
        return Err(super::missing_from(state, ErrorCode::UnknownTask, message));
    }

    if state.task_spec(step).control().is_some() {
        let name = &state.task_spec(step).name;
        let id = state.run(run).id;
        let message = format!("task `{name}` runs on no node, so it has no logs; see `berth run show {id}`");
        return Err(error_status(ErrorCode::UnknownTask, message));
    }
    // A step (one task of the spec, with all of its indexes) has size 0 while it waits for its dependencies.
    if request.index >= step.size {
        return Err(not_started(state, step, request.index));
    }

    let requested = (request.attempt > 0).then_some(request.attempt);
    let Some((attempt, number, node)) = state.attempt_numbered(step, request.index, requested) else {
        let Some(number) = requested else { return Err(not_started(state, step, request.index)) };
        let message = format!("the task has no attempt {number}");
        return Err(super::missing_from(state, ErrorCode::UnknownTask, message));
    };

    let node = state.tables().nodes().get(node).map(|node| node.name.clone());
    let locator = v1::LogLocator {
        run: state.run(run).id.to_string(),
        task: state.task_spec(step).name.clone(),
        index: request.index,
        attempt: number,
        incarnation: 0,
        stream: LogStream::Unspecified.into(),
    };
    Ok(AttemptLocation { run, step: handle, attempt, node, locator })
}

/// Returns the error for an attempt that has no log because it could not start.
fn start_failure(state: &State, location: &AttemptLocation) -> Option<Status> {
    let attempt =
        state.tables().attempts().get(location.attempt).filter(|attempt| attempt.started.is_none())?;
    let AttemptState::Ended { reason: EndReason::StartFailed(cause), .. } = &attempt.state else {
        return None;
    };

    let message = format!(
        "attempt {} of task `{}` has no logs, because it could not start: {cause}",
        attempt.number, location.locator.task
    );
    Some(error_status(ErrorCode::UnknownTask, message))
}

/// Returns the error for a task that has no attempt. It is retryable only if the task may still start.
fn not_started(state: &State, step: &Step, index: u32) -> Status {
    let name = &state.task_spec(step).name;
    let record = if index < step.opened { state.tables().tasks().get(step.task(index)) } else { None };
    let reason = match record.map(|task| &task.state) {
        Some(TaskState::Ended(reason)) => Some(reason.clone()),
        _ if step.is_ended() => step.first_failure.clone().or(step.skip_reason.map(EndReason::Skipped)),
        _ => {
            let message = format!("task `{name}` has not started yet");
            return super::missing_from(state, ErrorCode::LogsUnavailable, message);
        }
    };

    let cause = reason.map(|reason| format!(": {reason}")).unwrap_or_default();
    super::missing_from(state, ErrorCode::UnknownTask, format!("task `{name}` never ran{cause}"))
}

/// Relays the node's frames as chunks, and grants the node flow control credit as the client consumes them.
///
/// `first` is a frame that the caller has already taken from `reader`.
fn relay(
    reader: LogReader,
    first: Option<agent::LogFrame>,
    locator: v1::LogLocator,
) -> ReplyStream<v1::LogChunk> {
    Box::pin(futures_util::stream::unfold(Some((reader, first, locator)), |at| async move {
        let (mut reader, first, locator) = at?;
        let next = if first.is_some() { first } else { reader.next().await };
        let Some(frame) = next else {
            let closed = error_status(ErrorCode::LogsUnavailable, "the connection to the node was closed");
            return Some((Err(closed), None));
        };

        match frame_to_chunk(frame, &locator) {
            Ok(chunk) => {
                let last = matches!(chunk.piece, Some(log_chunk::Piece::End(_)));
                if let Some(log_chunk::Piece::Data(data)) = &chunk.piece {
                    reader.grant(data.len() as u64).await;
                }
                Some((Ok(chunk), (!last).then_some((reader, None, locator))))
            }
            Err(status) => Some((Err(status), None)),
        }
    }))
}

fn frame_to_chunk(frame: agent::LogFrame, locator: &v1::LogLocator) -> Result<v1::LogChunk, Status> {
    let chunk = |stream, offset, piece, written_ms: u64| {
        let written_at = (written_ms > 0).then(|| time::timestamp(written_ms));
        let locator = Some(v1::LogLocator { stream, ..locator.clone() });
        Ok(v1::LogChunk { locator, offset, piece: Some(piece), written_at })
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
        Some(log_frame::Message::Error(error)) => {
            Err(error_status(ErrorCode::LogsUnavailable, error.message))
        }
        Some(log_frame::Message::Hello(_)) | None => {
            Err(error_status(ErrorCode::Internal, "unexpected frame type from the node"))
        }
    }
}

/// Reports output that is stored but cannot be read. Unlike `LogsUnavailable`, this does not make a client wait for it.
pub(super) fn unreadable_log(error: &berth_logstore::chunk::Error) -> Status {
    error_status(ErrorCode::Internal, error.to_string())
}
