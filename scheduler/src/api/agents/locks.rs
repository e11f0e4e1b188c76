//! The `Locks` service: the sessions and keys of services, which nodes use on behalf of their instances.

use std::sync::Arc;
use std::time::Duration;

use berth_proto::agent::locks_server::Locks;
use berth_proto::agent::{self, kv_put, kv_write_request};
use berth_proto::convert::status::from_rejection;
use berth_proto::v1::ErrorCode;
use berth_state::State;
use berth_state::kv::{Listing, check_write};
use berth_types::command::Command;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::encoding::Bytes;
use berth_types::id::{AttemptHandle, JobHandle, SessionId};
use berth_types::kv::{KvEntry, KvOutcome, KvWrite, Put, PutCondition, SessionOptions, WAIT_MAX};
use berth_types::time::Millis;
use tokio::time::sleep;
use tonic::{Request, Response, Status};

use super::own_attempt;
use crate::api::authorize::Authorized;
use crate::api::{Api, error_status, failed, invalid, unexpected};
use crate::auth::Resource;
use crate::leader::runner::renewals::leader_lock;
use crate::raft_log::rate_limit::KvCall;
use crate::raft_log::views::View;

/// A blocking read looks at a new view at most this often.
const WATCH_INTERVAL: Duration = Duration::from_millis(20);
/// A blocking read confirms this often that its server is not cut off from the changes that it waits for.
const CONFIRM_INTERVAL: Duration = Duration::from_secs(5);
/// A blocking read of more keys than this counts against the rate limit each time that it checks them.
const FREE_SCAN_MAX: usize = 64;

#[tonic::async_trait]
impl Locks for Api {
    async fn write(
        &self,
        request: Request<agent::KvWriteRequest>,
    ) -> Result<Response<agent::KvWriteReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        let attempt = AttemptHandle(request.attempt);
        let (_, job) = open_key_space(&admitted, attempt, request.restarts).await?;

        let write = parse_write(request.write.ok_or_else(|| invalid("write", "the write is missing"))?);
        // An oversized write must not enter the log.
        check_write(&write).map_err(rejected)?;

        let command = Command::WriteKv {
            attempt,
            write,
            requested_ms: request.requested_ms,
            restarts: request.restarts,
        };
        let (_, reply) = admitted.write(None, command).await?;
        let (outcome, session) = match reply {
            Reply::Kv(KvOutcome::Applied) => (agent::KvOutcome::Applied, 0),
            Reply::Kv(KvOutcome::SessionCreated(id)) => (agent::KvOutcome::Applied, id.0),
            Reply::Kv(KvOutcome::ConditionFailed) => (agent::KvOutcome::ConditionFailed, 0),
            Reply::Kv(KvOutcome::InvalidSession) => (agent::KvOutcome::InvalidSession, 0),
            other => return Err(unexpected(&other)),
        };

        let leader = Some(leader_lock(&admitted.server.log.latest().state, job, attempt));
        Ok(Response::new(agent::KvWriteReply { outcome: outcome.into(), session, leader }))
    }

    async fn read(
        &self,
        request: Request<agent::KvReadRequest>,
    ) -> Result<Response<agent::KvReadReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        let log = &admitted.server.log;
        let attempt = AttemptHandle(request.attempt);
        if request.wait_ms > WAIT_MAX.0 {
            return Err(invalid("wait_ms", "a read can wait for at most ten minutes"));
        }

        let is_blocking = request.index > 0 && request.wait_ms > 0;
        if is_blocking {
            tokio::select! {
                changed = wait_for_change(&admitted, &request) => changed?,
                error = wait_until_cut_off(&admitted, attempt, request.restarts) => return Err(error),
                () = sleep(Duration::from_millis(request.wait_ms)) => {}
                () = admitted.server.tasks.stopping() => return Err(stopping()),
            }
        }

        let (view, job) = open_key_space(&admitted, attempt, request.restarts).await?;
        let listing = list(&view.state, job, &request)?;
        log.admit_kv(&view.state, job, KvCall::Read, listing.bytes()).map_err(|error| failed(&error))?;

        Ok(Response::new(agent::KvReadReply {
            entries: listing.entries.iter().map(|(key, entry)| render_entry(key, entry)).collect(),
            index: listing.revision,
            leader: Some(leader_lock(&view.state, job, attempt)),
        }))
    }

    async fn renew(
        &self,
        request: Request<agent::RenewSessionRequest>,
    ) -> Result<Response<agent::RenewSessionReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        let (view, job) = open_key_space(&admitted, AttemptHandle(request.attempt), request.restarts).await?;
        admitted.server.log.admit_kv(&view.state, job, KvCall::Renewal, 0).map_err(|error| failed(&error))?;

        let reply = admitted.server.renewals.renew(request).await.map_err(|error| failed(&error))?;
        Ok(Response::new(reply))
    }
}

/// Returns a view from a linearizable read, and the service whose key space the calling node may use for an attempt.
async fn open_key_space(
    admitted: &Authorized<'_>,
    attempt: AttemptHandle,
    restarts: u32,
) -> Result<(Arc<View>, JobHandle), Status> {
    let log = &admitted.server.log;
    // A blocking read outlasts the deadlines of its request.
    let view = log.read(false).await.map_err(|error| failed(&error))?;
    let state = &view.state;

    // A restored cluster does not know all live attempts yet.
    if state.is_frozen() {
        return Err(rejected(Rejection::LocksSuspended));
    }

    own_attempt(admitted, state, attempt)?;
    let job = state.key_space_of(attempt, restarts, log.clocks().cluster_time(state)).map_err(rejected)?;
    Ok((view, job))
}

/// Waits until the index of a read's result exceeds that of the request. It holds no view while it waits.
async fn wait_for_change(admitted: &Authorized<'_>, request: &agent::KvReadRequest) -> Result<(), Status> {
    let mut views = admitted.server.log.views();
    let job = open_key_space(admitted, AttemptHandle(request.attempt), request.restarts).await?.1;

    let mut seen = None;
    let mut has_changed = |state: &State| -> Result<bool, Status> {
        let modified = state.tables().key_space(job).modified;
        if seen == Some(modified) {
            return Ok(false);
        }
        seen = Some(modified);

        let listing = list(state, job, request)?;
        // Scanning many keys costs as much whether or not the result is sent.
        if listing.entries.len() > FREE_SCAN_MAX {
            admitted.server.log.admit_kv(state, job, KvCall::Read, 0).map_err(|error| failed(&error))?;
        }
        Ok(listing.revision > request.index)
    };

    while !has_changed(&views.latest().state)? {
        sleep(WATCH_INTERVAL).await;
        views.changed().await.ok_or_else(stopping)?;
    }
    Ok(())
}

/// Returns an error once this server cannot reach a leader, or the attempt has finished.
async fn wait_until_cut_off(admitted: &Authorized<'_>, attempt: AttemptHandle, restarts: u32) -> Status {
    loop {
        sleep(CONFIRM_INTERVAL).await;
        if let Err(error) = open_key_space(admitted, attempt, restarts).await {
            return error;
        }
    }
}

fn list<'a>(state: &'a State, job: JobHandle, request: &agent::KvReadRequest) -> Result<Listing<'a>, Status> {
    let read = if request.recurse { State::read_prefix } else { State::read_key };
    read(state, job, &request.key).map_err(rejected)
}

fn parse_write(write: kv_write_request::Write) -> KvWrite {
    use kv_write_request::Write;

    match write {
        Write::CreateSession(agent::SessionOptions { name, ttl_ms, delete_keys }) => {
            KvWrite::CreateSession(SessionOptions { name, ttl: Millis(ttl_ms), delete_keys })
        }
        Write::DestroySession(id) => KvWrite::DestroySession(SessionId(id)),
        Write::Put(agent::KvPut { key, value, flags, condition }) => {
            let condition = condition.map(|condition| match condition {
                kv_put::Condition::Cas(revision) => PutCondition::Cas(revision),
                kv_put::Condition::Acquire(id) => PutCondition::Acquire(SessionId(id)),
                kv_put::Condition::Release(id) => PutCondition::Release(SessionId(id)),
            });
            KvWrite::Put(Put { key, value: Bytes(value.to_vec()), flags, condition })
        }
        Write::Delete(agent::KvDelete { key, cas }) => KvWrite::Delete { key, cas },
        Write::DeletePrefix(prefix) => KvWrite::DeletePrefix(prefix),
    }
}

fn render_entry(key: &str, entry: &KvEntry) -> agent::KvEntry {
    agent::KvEntry {
        key: key.to_owned(),
        value: entry.value.0.clone().into(),
        flags: entry.flags,
        create_index: entry.created,
        modify_index: entry.modified,
        lock_index: entry.acquisitions,
        session: entry.session.map(u64::from),
    }
}

fn rejected(rejection: Rejection) -> Status {
    failed(&from_rejection(&rejection))
}

fn stopping() -> Status {
    error_status(ErrorCode::NoLeader, "this server is shutting down")
}
