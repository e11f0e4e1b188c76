//! The `Recovery` service: backups, resuming after a restore, and leadership transfer.

use std::time::Duration;

use berth_calendar::Plans;
use berth_proto::v1::recovery_server::Recovery;
use berth_proto::v1::{self, ErrorCode};
use berth_raft::driver::TransferError;
use berth_state::State;
use berth_state::forecast::{self, Stray, ToRun};
use berth_types::command::Command;
use berth_types::model::{NodeTraces, RestorePhase, Token};
use berth_types::time::Timestamp;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use crate::api::{Api, Parts, Replies, failed, key, must_lead, unknown};
use crate::auth::Resource;
use crate::raft_log::audit::deed;
use crate::recovery::backup::{About, Backup};

/// The most pieces of a backup that wait for the client. When they do, the next one is not made yet.
const PIECES_MAX: usize = 2;
const ROWS_MAX: usize = 1_000;
const TASKS_OF_ROW_MAX: usize = 20;
/// A client gives up after five seconds.
const TRANSFER_WITHIN: Duration = Duration::from_millis(4_500);

#[tonic::async_trait]
impl Recovery for Api {
    type SaveSnapshotStream = Replies<v1::SnapshotPiece>;

    async fn save_snapshot(
        &self,
        request: Request<v1::SaveSnapshotRequest>,
    ) -> Result<Response<Self::SaveSnapshotStream>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        let Parts { log, keys, .. } = admitted.behind;
        // A cluster that cannot write any more needs a backup most.
        if !request.stale_ok || log.node().status().borrow().leader.is_some() {
            admitted.note_done(deed("", "save snapshot", "", [])).await;
        }
        let view = admitted.read(request.stale_ok).await?;
        let (identity, members) = (log.node().identity(), log.node().status().borrow().membership.clone());
        let backup = Backup {
            about: About::new(identity, view.applied, &members, keys.as_deref()),
            state: view.state.clone(),
        };
        let (pieces, queue) = mpsc::channel(PIECES_MAX);
        spawn_blocking(move || {
            for piece in backup.pieces() {
                let piece = piece.map(|data| v1::SnapshotPiece { data: data.into() });
                if pieces.blocking_send(piece.map_err(Status::from)).is_err() {
                    return;
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(queue))))
    }

    async fn forecast(
        &self,
        request: Request<v1::ForecastRequest>,
    ) -> Result<Response<v1::ForecastReply>, Status> {
        let (admitted, _) = self.auth.admit(request, |_| Resource::Cluster)?;
        let (view, now) = (admitted.read(false).await?, admitted.behind.log.time().time);
        let reply = spawn_blocking(move || forecast_of(&view.state, now).unwrap_or_default()).await;
        reply.map(Response::new).map_err(|_| unknown(ErrorCode::NoLeader, "this server is stopping"))
    }

    async fn resume(&self, request: Request<v1::ResumeRequest>) -> Result<Response<v1::ResumeReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        let (index, _) = admitted.write(key(&request.key)?, Command::Resume { force: request.force }).await?;
        Ok(Response::new(v1::ResumeReply { index }))
    }

    async fn transfer_leader(
        &self,
        request: Request<v1::TransferLeaderRequest>,
    ) -> Result<Response<v1::TransferLeaderReply>, Status> {
        let (admitted, v1::TransferLeaderRequest { to }) = self.auth.admit(request, |_| Resource::Cluster)?;
        let Parts { log, .. } = admitted.behind;
        must_lead(log).await?;
        if !log.members().contains(&to) {
            return Err(unknown(ErrorCode::UnknownMember, format!("the cluster has no member {to}")));
        }
        if to == log.node().identity().member {
            return Ok(Response::new(v1::TransferLeaderReply {}));
        }
        let cannot =
            |why| unknown(ErrorCode::Membership, format!("member {to} {why}; see `berth operator members`"));
        match log.node().transfer_leadership(Some(to)).await {
            Ok(_) => {}
            Err(TransferError::NoSuccessor) => return Err(cannot("has no vote or does not answer")),
            Err(TransferError::NotLeader { .. } | TransferError::Stopped) => {
                return Err(failed(&log.not_leader().await));
            }
        }
        let mut status = log.node().status();
        let leads = async { status.wait_for(|status| status.leader == Some(to)).await.is_ok() };
        if tokio::time::timeout(TRANSFER_WITHIN, leads).await != Ok(true) {
            return Err(cannot("has not taken over yet"));
        }
        admitted.note_done(deed("", "transfer leader", &to.to_string(), [])).await;
        Ok(Response::new(v1::TransferLeaderReply {}))
    }
}

/// `None` if the cluster does not wait.
fn forecast_of(state: &State, now: Timestamp) -> Option<v1::ForecastReply> {
    let restore = state.restore().filter(|restore| restore.stage == RestorePhase::Waiting)?;
    let forecast = forecast::of_resume(state, &mut Plans::default(), now);
    let answered = state.tables().nodes.iter().filter(|(_, node)| node.traces == NodeTraces::Received);
    let is_valid = |token: &&Token| token.created <= restore.as_of && token.expires.is_none_or(|at| at > now);
    let tokens = state.tables().tokens.iter().map(|(_, token)| token).filter(is_valid);
    let mut tokens: Vec<String> = tokens.map(|token| state.token_name(token.tenant, &token.name)).collect();
    tokens.sort();
    Some(v1::ForecastReply {
        waiting: true,
        as_of_ms: restore.as_of.0,
        answered_nodes: rows(answered, |(_, node)| node.name.clone()),
        silent_nodes: rows(state.nodes_without_traces(), |node| node.name.clone()),
        tasks_going_on: forecast.going_on,
        tasks_ended: forecast.ended,
        runs_to_run: forecast.to_run.len() as u64,
        to_run: rows(forecast.to_run, |ToRun { tenant, job, run, nominal, tasks }| {
            let tasks = tasks.into_iter().take(TASKS_OF_ROW_MAX).collect();
            v1::RunToRun { tenant, job, run: run.to_string(), nominal_ms: nominal.0, tasks }
        }),
        strays: rows(
            forecast.strays,
            |((tenant, job), Stray { unknown, changed, stopped, dropped, backfill })| v1::StrayJob {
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
