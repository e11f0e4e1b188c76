//! The `Recovery` service: backups, promoting a standby, resuming after a restore, and leadership transfer.
//!
//! After a backup is restored, or a standby (a non-voting server at a second site) is promoted, the state may
//! be older than what the nodes have run. To avoid repeating that work, the cluster starts nothing while the
//! nodes report their attempts. The operator examines the result with `PlanResume`, and restarts scheduling
//! with `Resume`.
//!
//! `fence_after` is how long the active site may serve without hearing from a standby. After a promotion,
//! `Resume` is refused until that time has passed, so that the two sites do not both serve.

use std::io;
use std::time::Duration;

use berth_calendar::ScheduleCache;
use berth_planner::resume::forecast::{self, DivergedJob, PendingRun, SkippedTimes};
use berth_proto::time;
use berth_proto::v1::recovery_server::Recovery;
use berth_proto::v1::{self, ErrorCode};
use berth_raft::driver::{ChangeRequest, FENCE_AFTER, TransferError};
use berth_state::State;
use berth_types::command::Command;
use berth_types::model::{RecoveryState, RestorePhase, Token};
use berth_types::time::{Millis, Timestamp};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::{duration_or_clear, promotion};
use crate::api::{
    Api, ReplyStream, Subsystems, error_status, failed, invalid, parse_idempotency_key, require_leader,
};
use crate::auth::Resource;
use crate::raft_log::audit::audit_event;
use crate::recovery::backup;

/// Maximum number of backup chunks buffered for the client. Encoding pauses while the buffer is full.
const CHUNK_BUFFER: usize = 2;
const ROWS_MAX: usize = 1_000;
const TASKS_PER_ROW_MAX: usize = 20;
/// Timeout for a leadership transfer. Must be below the client's timeout of five seconds.
const TRANSFER_TIMEOUT: Duration = Duration::from_millis(4_500);

#[tonic::async_trait]
impl Recovery for Api {
    type SaveSnapshotStream = ReplyStream<v1::BackupChunk>;

    async fn save_snapshot(
        &self,
        request: Request<v1::SaveSnapshotRequest>,
    ) -> Result<Response<Self::SaveSnapshotStream>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        let Subsystems { log, keys, blobs, tasks, .. } = admitted.server;

        // Skip the audit event if there is no leader to commit it. The backup must still succeed, because a
        // leaderless cluster is when it is needed most.
        if !request.stale_ok || log.node().status().borrow().leader.is_some() {
            admitted.audit_completed(audit_event("", "save snapshot", "", [])).await;
        }

        let view = admitted.read(request.stale_ok).await?;
        let source = backup::Source {
            log: log.clone(),
            blobs: blobs.clone(),
            keys: keys.clone(),
            stop: tasks.token(),
        };

        let (pieces, queue) = mpsc::channel(CHUNK_BUFFER);
        spawn_blocking(move || {
            let send = |data: Vec<u8>| {
                let sent = pieces.blocking_send(Ok(v1::BackupChunk { data: data.into() }));
                sent.map_err(|_| io::Error::from(io::ErrorKind::BrokenPipe))
            };
            if let Err(error) = source.write(&view, request.stale_ok, send) {
                let status = error_status(ErrorCode::NotReady, format!("cannot save the backup: {error}"));
                // This fails only if the client has gone away.
                let _ = pieces.blocking_send(Err(status));
            }
        });

        Ok(Response::new(Box::pin(ReceiverStream::new(queue))))
    }

    async fn plan_resume(
        &self,
        request: Request<v1::PlanResumeRequest>,
    ) -> Result<Response<v1::PlanResumeReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        let view = admitted.read(false).await?;
        let now = admitted.server.log.time().time;
        let wait = promotion::remaining_wait(admitted.server, &view.state);

        let reply =
            spawn_blocking(move || resume_plan(&view.state, now, request.catch_up, wait).unwrap_or_default())
                .await;
        reply
            .map(Response::new)
            .map_err(|_| error_status(ErrorCode::NoLeader, "this server is shutting down"))
    }

    async fn resume(&self, request: Request<v1::ResumeRequest>) -> Result<Response<v1::ResumeReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        let wait = promotion::remaining_wait(admitted.server, &admitted.read(false).await?.state);
        if !wait.is_zero() {
            let wait = Millis::from_secs(wait.as_secs() + 1);
            let message = format!("cannot resume: the former servers may still be serving; retry in {wait}");
            return Err(error_status(ErrorCode::Membership, message));
        }

        let key = parse_idempotency_key(&request.idempotency_key)?;
        let command = Command::Resume { force: request.force, catch_up: request.catch_up };
        let (index, _) = admitted.write(key, command).await?;
        Ok(Response::new(v1::ResumeReply { index }))
    }

    async fn set_fence_after(
        &self,
        request: Request<v1::SetFenceAfterRequest>,
    ) -> Result<Response<v1::SetFenceAfterReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        let fence_after = duration_or_clear(request.fence_after, "fence_after", request.clear)?;
        let validate = |duration: Millis| match u32::try_from(duration.0) {
            Ok(millis) if FENCE_AFTER.contains(&Duration::from_millis(duration.0)) => Ok(millis),
            Ok(_) | Err(_) => Err(invalid("fence_after", "must be between 5 seconds and 1 day")),
        };
        let millis = fence_after.map(validate).transpose()?;

        admitted.server.change_membership(ChangeRequest::SetFenceAfter { millis }).await?;
        let value = fence_after.map_or_else(|| "off".to_owned(), |duration| duration.to_string());
        admitted.audit_completed(audit_event("", "set fence_after", &value, [])).await;
        Ok(Response::new(v1::SetFenceAfterReply {}))
    }

    async fn plan_promotion(
        &self,
        request: Request<v1::PlanPromotionRequest>,
    ) -> Result<Response<v1::PlanPromotionReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        promotion::plan(&admitted, request.catch_up).await.map(Response::new)
    }

    async fn promote(
        &self,
        request: Request<v1::PromoteRequest>,
    ) -> Result<Response<v1::PromoteReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        promotion::start(&admitted, request).await?;
        Ok(Response::new(v1::PromoteReply {}))
    }

    async fn transfer_leader(
        &self,
        request: Request<v1::TransferLeaderRequest>,
    ) -> Result<Response<v1::TransferLeaderReply>, Status> {
        let (admitted, v1::TransferLeaderRequest { to }) = self.auth.admit(request, |_| Resource::Cluster)?;
        let Subsystems { log, .. } = admitted.server;
        require_leader(log).await?;

        if !log.members().contains(&to) {
            return Err(error_status(ErrorCode::UnknownMember, format!("server {to} not found")));
        }
        if to == log.node().identity().member {
            return Ok(Response::new(v1::TransferLeaderReply {}));
        }

        let transfer_error = |reason| {
            error_status(ErrorCode::Membership, format!("server {to} {reason}; see `berth operator members`"))
        };
        match log.node().transfer_leadership(Some(to)).await {
            Ok(_) => {}
            Err(TransferError::NoSuccessor) => {
                return Err(transfer_error("is not a voter or is not responding"));
            }
            Err(TransferError::NotLeader { .. } | TransferError::Stopped) => {
                return Err(failed(&log.not_leader().await));
            }
        }

        let mut status = log.node().status();
        let is_leader = async { status.wait_for(|status| status.leader == Some(to)).await.is_ok() };
        if tokio::time::timeout(TRANSFER_TIMEOUT, is_leader).await != Ok(true) {
            return Err(transfer_error("has not become the leader yet"));
        }

        admitted.audit_completed(audit_event("", "transfer leader", &to.to_string(), [])).await;
        Ok(Response::new(v1::TransferLeaderReply {}))
    }
}

/// Previews what resuming a restored cluster would do. Returns `None` unless the cluster is waiting to be
/// resumed.
pub(super) fn resume_plan(
    state: &State,
    now: Timestamp,
    catch_up: bool,
    fence_wait: Duration,
) -> Option<v1::PlanResumeReply> {
    let restore = state.restore().filter(|restore| restore.phase == RestorePhase::Waiting)?;
    let forecast = forecast::plan_resume(
        state,
        &mut ScheduleCache::default(),
        berth_calendar::format_date,
        now,
        catch_up,
    );
    let reported = state.tables().nodes().iter().filter(|(_, node)| node.recovery == RecoveryState::Received);

    // These tokens work again even if they were revoked after the backup, so the operator must review them.
    let tokens = restored_tokens(state, restore.as_of, now);

    Some(v1::PlanResumeReply {
        waiting: true,
        as_of: Some(time::timestamp(restore.as_of.0)),
        reported_nodes: rows(reported, |(_, node)| node.name.clone()),
        disconnected_nodes: rows(state.unreported_nodes(), |node| node.name.clone()),
        tasks_running: forecast.running,
        tasks_ended: forecast.ended,
        pending_run_count: forecast.pending_runs.len() as u64,
        pending_runs: rows(forecast.pending_runs, |PendingRun { tenant, job, run, logical_date, tasks }| {
            let tasks = tasks.into_iter().take(TASKS_PER_ROW_MAX).collect();
            v1::PendingRun {
                tenant,
                job,
                run: run.to_string(),
                logical_date: Some(time::timestamp(logical_date.0)),
                tasks,
            }
        }),
        diverged_jobs: rows(
            forecast.diverged_jobs,
            |((tenant, job), DivergedJob { unknown, changed, stopped, dropped, backfill })| v1::DivergedJob {
                tenant,
                job,
                unknown,
                changed,
                stopped,
                dropped,
                backfill,
            },
        ),
        unknown_volumes: rows(forecast.unknown_volumes, |(node, dir)| format!("{node}: {dir}")),
        cancelled_runs: rows(forecast.cancelled, |run| run.to_string()),
        tokens: rows(tokens, |name| name),
        promotion: restore.promotion.map(|promotion| v1::PromotionView {
            fence_after: promotion.fence_after.map(|fence_after| time::duration(fence_after.0)),
            fence_wait: Some(time::duration(Millis::from(fence_wait).0)),
            skipped_job_count: forecast.skipped.len() as u64,
            skipped: rows(forecast.skipped, |((tenant, job), SkippedTimes { first, last, count })| {
                v1::SkippedTimes {
                    tenant,
                    job,
                    first_at: Some(time::timestamp(first.0)),
                    last_at: Some(time::timestamp(last.0)),
                    count,
                }
            }),
        }),
    })
}

/// Returns the sorted names of the unexpired tokens that were created by `as_of`.
fn restored_tokens(state: &State, as_of: Timestamp, now: Timestamp) -> Vec<String> {
    let is_valid = |token: &&Token| token.created <= as_of && token.expires.is_none_or(|at| at > now);
    let tokens = state.tables().tokens().iter().map(|(_, token)| token).filter(is_valid);
    let mut tokens: Vec<String> = tokens.map(|token| state.token_name(token.tenant, &token.name)).collect();
    tokens.sort();
    tokens
}

/// Renders the first [`ROWS_MAX`] items.
fn rows<T, R>(all: impl IntoIterator<Item = T>, row: impl FnMut(T) -> R) -> Vec<R> {
    all.into_iter().take(ROWS_MAX).map(row).collect()
}
