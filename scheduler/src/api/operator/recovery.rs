//! The `Recovery` service: backups, resuming after a restore, and leadership transfer.

use std::io;
use std::time::Duration;

use berth_calendar::ScheduleCache;
use berth_proto::v1::recovery_server::Recovery;
use berth_proto::v1::{self, ErrorCode};
use berth_raft::driver::TransferError;
use berth_state::State;
use berth_state::forecast::{self, DivergedJob, PendingRun};
use berth_types::command::Command;
use berth_types::model::{RecoveryState, RestorePhase, Token};
use berth_types::time::Timestamp;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use crate::api::{Api, ReplyStream, Subsystems, error_status, failed, parse_idempotency_key, require_leader};
use crate::auth::Resource;
use crate::blobs;
use crate::raft_log::audit::audit_event;
use crate::recovery::backup::{Backup, Metadata};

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
        let Subsystems { log, keys, .. } = admitted.server;
        // Skip the audit event if there is no leader to commit it. The backup must still succeed, because a
        // leaderless cluster is when it is needed most.
        if !request.stale_ok || log.node().status().borrow().leader.is_some() {
            admitted.audit_completed(audit_event("", "save snapshot", "", [])).await;
        }
        let view = admitted.read(request.stale_ok).await?;
        let (identity, members) = (log.node().identity(), log.node().status().borrow().membership.clone());
        let backup =
            Backup::new(Metadata::new(identity, view.applied, &members, keys.as_deref()), view.state.clone());
        let (pieces, queue) = mpsc::channel(CHUNK_BUFFER);
        let (store, runtime) = (admitted.server.blobs.clone(), Handle::current());
        let stop = admitted.server.tasks.token();
        spawn_blocking(move || {
            let fetch = |key| runtime.block_on(stop.run_until_cancelled(store.open_verified(key)));
            let open =
                |key| match fetch(key).ok_or_else(|| io::Error::other("this server is shutting down"))? {
                    Ok(file) => Ok(Some(file)),
                    // A blob that is gone must not prevent all backups. Whoever reads this one reports it.
                    Err(blobs::Error::NotFound(_) | blobs::Error::Lost(_)) => Ok(None),
                    Err(blobs::Error::Unavailable) if request.stale_ok => Ok(None),
                    Err(error) => Err(io::Error::other(error)),
                };
            let send = |data: Vec<u8>| {
                let sent = pieces.blocking_send(Ok(v1::BackupChunk { data: data.into() }));
                sent.map_err(|_| io::Error::from(io::ErrorKind::BrokenPipe))
            };
            if let Err(error) = backup.write(open, send) {
                // This fails only if the client has gone away.
                let _ = pieces.blocking_send(Err(error_status(
                    ErrorCode::NotReady,
                    format!("cannot save the backup: {error}"),
                )));
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(queue))))
    }

    async fn plan_resume(
        &self,
        request: Request<v1::PlanResumeRequest>,
    ) -> Result<Response<v1::PlanResumeReply>, Status> {
        let (admitted, _) = self.auth.admit(request, |_| Resource::Cluster)?;
        let (view, now) = (admitted.read(false).await?, admitted.server.log.time().time);
        let reply = spawn_blocking(move || resume_plan(&view.state, now).unwrap_or_default()).await;
        reply
            .map(Response::new)
            .map_err(|_| error_status(ErrorCode::NoLeader, "this server is shutting down"))
    }

    async fn resume(&self, request: Request<v1::ResumeRequest>) -> Result<Response<v1::ResumeReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        let (index, _) = admitted
            .write(parse_idempotency_key(&request.idempotency_key)?, Command::Resume { force: request.force })
            .await?;
        Ok(Response::new(v1::ResumeReply { index }))
    }

    async fn transfer_leader(
        &self,
        request: Request<v1::TransferLeaderRequest>,
    ) -> Result<Response<v1::TransferLeaderReply>, Status> {
        let (admitted, v1::TransferLeaderRequest { to }) = self.auth.admit(request, |_| Resource::Cluster)?;
        let Subsystems { log, .. } = admitted.server;
        require_leader(log).await?;
        if !log.members().contains(&to) {
            return Err(error_status(ErrorCode::UnknownMember, format!("member {to} not found")));
        }
        if to == log.node().identity().member {
            return Ok(Response::new(v1::TransferLeaderReply {}));
        }
        let transfer_error = |reason| {
            error_status(ErrorCode::Membership, format!("member {to} {reason}; see `berth operator members`"))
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
fn resume_plan(state: &State, now: Timestamp) -> Option<v1::PlanResumeReply> {
    let restore = state.restore().filter(|restore| restore.phase == RestorePhase::Waiting)?;
    let forecast =
        forecast::plan_resume(state, &mut ScheduleCache::default(), berth_calendar::format_date, now);
    let reported = state.tables().nodes.iter().filter(|(_, node)| node.recovery == RecoveryState::Received);
    let is_valid = |token: &&Token| token.created <= restore.as_of && token.expires.is_none_or(|at| at > now);
    let tokens = state.tables().tokens.iter().map(|(_, token)| token).filter(is_valid);
    let mut tokens: Vec<String> = tokens.map(|token| state.token_name(token.tenant, &token.name)).collect();
    tokens.sort();
    Some(v1::PlanResumeReply {
        waiting: true,
        as_of_ms: restore.as_of.0,
        reported_nodes: rows(reported, |(_, node)| node.name.clone()),
        disconnected_nodes: rows(state.unreported_nodes(), |node| node.name.clone()),
        tasks_running: forecast.running,
        tasks_ended: forecast.ended,
        pending_run_count: forecast.pending_runs.len() as u64,
        pending_runs: rows(forecast.pending_runs, |PendingRun { tenant, job, run, logical_date, tasks }| {
            let tasks = tasks.into_iter().take(TASKS_PER_ROW_MAX).collect();
            v1::PendingRun { tenant, job, run: run.to_string(), logical_date_ms: logical_date.0, tasks }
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
    })
}

fn rows<T, R>(all: impl IntoIterator<Item = T>, row: impl FnMut(T) -> R) -> Vec<R> {
    all.into_iter().take(ROWS_MAX).map(row).collect()
}
