//! Renews the sessions of service instances at the leader (`docs/design/services.md#sessions-and-locks`).
//!
//! A renewal is acknowledged only after a quorum has confirmed the leader, and that leader has recorded it. Any later
//! leader was thus elected after the renewal was sent, and grants the session a full lifetime from then on.

use std::time::Duration;

use berth_proto::agent::{LeaderLock, RenewSessionReply, RenewSessionRequest, SessionOptions};
use berth_proto::convert::status::{detail, from_rejection};
use berth_proto::peer::peer_reply::Response;
use berth_proto::peer::peer_request::PeerRequest;
use berth_proto::v1::{ErrorCode, ErrorDetail};
use berth_state::State;
use berth_types::id::{AttemptHandle, JobHandle, SessionId};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use crate::raft_log::Log;

/// Capacity of the queue to the leader. Senders wait when it is full.
const QUEUE_MAX: usize = 1_024;
const TIMEOUT: Duration = Duration::from_secs(2);

/// A renewal for the leader of `term` to record. Any other leader drops it.
#[derive(Debug)]
pub(super) struct Renewal {
    pub(super) term: u64,
    pub(super) job: JobHandle,
    pub(super) session: SessionId,
    /// Receives false if the session has expired.
    pub(super) renewed: oneshot::Sender<bool>,
}

/// Passes renewals to the leader, wherever it runs. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Renewals {
    log: Log,
    queue: mpsc::Sender<Renewal>,
}

impl Renewals {
    pub(super) fn new(log: Log) -> (Renewals, mpsc::Receiver<Renewal>) {
        let (queue, renewals) = mpsc::channel(QUEUE_MAX);
        (Renewals { log, queue }, renewals)
    }

    /// Renews a session. The caller must have authorized the request.
    pub(crate) async fn renew(&self, request: RenewSessionRequest) -> Result<RenewSessionReply, ErrorDetail> {
        if self.log.is_leader() {
            return self.renew_as_leader(request).await;
        }

        match timeout(TIMEOUT, self.log.ask_leader(PeerRequest::RenewSession(request))).await {
            Ok(Ok(Response::Renewed(reply))) => Ok(reply),
            // A renewal is safe to repeat, so an unknown outcome is no different from a missing leader.
            Ok(Err(error)) if error.error() != ErrorCode::OutcomeUnknown => Err(error),
            Ok(_) | Err(_) => Err(no_leader()),
        }
    }

    pub(crate) async fn renew_as_leader(
        &self,
        request: RenewSessionRequest,
    ) -> Result<RenewSessionReply, ErrorDetail> {
        let renewal = self.confirm_and_record(
            AttemptHandle(request.attempt),
            request.restarts,
            SessionId(request.session),
        );
        timeout(TIMEOUT, renewal).await.map_err(|_| no_leader())?
    }

    async fn confirm_and_record(
        &self,
        attempt: AttemptHandle,
        restarts: u32,
        id: SessionId,
    ) -> Result<RenewSessionReply, ErrorDetail> {
        let term = self.log.node().status().borrow().leader_ready_term.ok_or_else(no_leader)?;
        let state = &self.log.read(false).await?.state;
        // The status is at least as recent as the read, so the quorum has confirmed this term.
        if self.log.node().status().borrow().leader_ready_term != Some(term) {
            return Err(no_leader());
        }

        let job = state.key_space_of(attempt, restarts, self.log.clocks().cluster_time(state));
        let job = job.map_err(|rejection| from_rejection(&rejection))?;
        let leader = Some(leader_lock(state, job, attempt));
        let Some(session) = state.own_session(job, attempt, id) else {
            return Ok(RenewSessionReply { session: None, leader });
        };

        let (renewed, outcome) = oneshot::channel();
        self.queue.send(Renewal { term, job, session: id, renewed }).await.map_err(|_| no_leader())?;
        let is_renewed = outcome.await.map_err(|_| no_leader())?;
        if !is_renewed {
            // The leader considers the session expired, but may not say so until the expiry is committed.
            return Err(detail(ErrorCode::NotReady, "cannot renew the session: it is expiring; retry"));
        }

        let options = &session.options;
        let session = SessionOptions {
            name: options.name.clone(),
            ttl_ms: options.ttl.0,
            delete_keys: options.delete_keys,
        };
        Ok(RenewSessionReply { session: Some(session), leader })
    }
}

/// Tells a node whether it must fence an attempt.
pub(crate) fn leader_lock(state: &State, job: JobHandle, attempt: AttemptHandle) -> LeaderLock {
    LeaderLock { session: state.leader_session(job, attempt).map(u64::from) }
}

fn no_leader() -> ErrorDetail {
    detail(ErrorCode::NoLeader, "cannot renew the session: no leader has confirmed the renewal; retry")
}
