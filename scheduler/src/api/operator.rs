//! The `Operator` service: status, membership and cluster settings. Its submodules serve the other administrative services.
//!
//! Settings are ordinary commands in the Raft log, and are audited as part of their entry. Membership changes
//! go directly to the leader's Raft node, so their handlers record the audit event afterwards.
//!
//! A *member* is a server. A *standby* is a member at a second site that replicates the log but does not
//! vote. If `fence_after` is set and no standby responds for that long, the leader is *fenced*: a standby may
//! have taken over, so the leader accepts nothing but membership changes.

pub(super) mod join;
mod keys;
mod notifications;
mod promotion;
mod recovery;
pub(super) mod require_auth;
mod reset_clock;
mod standby;
mod upgrades;

use std::time::{Duration, Instant};

use berth_planner::explain::AWAITING_RESUME;
use berth_proto::convert::optional_duration;
use berth_proto::convert::status::detail;
use berth_proto::time;
use berth_proto::v1::operator_server::Operator;
use berth_proto::v1::{self, AlarmKind, ErrorCode, MemberRole};
use berth_raft::driver::{self, ChangeError, ChangeRequest, TransferError};
use berth_raft::membership::{MemberId, Suffrage};
use berth_state::State;
use berth_types::command::{Command, RetentionUpdate};
use berth_types::model::{NodeState, UserIds};
use berth_types::time::Millis;
use tonic::{Request, Response, Status};

use super::{
    Api, Subsystems, error_status, failed, invalid, malformed, parse_idempotency_key, require_leader,
};
use crate::auth::Resource;
use crate::clock::{self, ClockSkew};
use crate::notifier;
use crate::raft_log::audit::audit_event;

/// How long to keep retrying while another membership change is in progress. Must be below the client's
/// timeout of five seconds.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(4);
const CHANGE_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// How long to wait for agents to learn of a maintenance window. Agents send a heartbeat every second, and
/// the response announces the window.
const AGENT_PROPAGATION_DELAY: Duration = Duration::from_millis(1_500);

impl Subsystems {
    /// Returns the client addresses of the members where known, with the standbys last.
    pub(super) async fn addresses(&self) -> Vec<String> {
        let own = self.log.node().identity().member;
        let members = self.log.active_members();
        let lookup = async |member| {
            if member == own { Some(self.address.clone()) } else { self.log.address_of(member).await }
        };
        let active = futures_util::future::join_all(members.into_iter().map(lookup)).await;
        let mut addresses: Vec<String> = active.into_iter().flatten().collect();

        // Use the standbys' last known addresses. Querying a distant site would be slow, and would drop a
        // standby from the list whenever it is unreachable.
        for server in self.servers.borrow().iter() {
            if server.standby && !addresses.contains(&server.address) {
                addresses.push(server.address.clone());
            }
        }

        addresses
    }

    /// Changes the membership if this server is the leader. Retries briefly after errors that resolve
    /// themselves.
    pub(super) async fn change_membership(
        &self,
        change_membership: ChangeRequest,
    ) -> Result<driver::ChangeResult, Status> {
        if !self.log.manages_membership() {
            return Err(failed(&self.log.not_leader().await));
        }

        let started = Instant::now();
        loop {
            match self.log.node().change_membership(change_membership.clone()).await {
                // Two servers may join concurrently, and a new leader has yet to hear from its peers.
                Err(ChangeError::InProgress | ChangeError::NotCaughtUp { .. })
                    if started.elapsed() < CHANGE_TIMEOUT =>
                {
                    tokio::time::sleep(CHANGE_RETRY_INTERVAL).await;
                }
                done => return done.map_err(|error| failed(&change_error_detail(&error))),
            }
        }
    }
}

#[tonic::async_trait]
impl Operator for Api {
    async fn members(
        &self,
        request: Request<v1::MembersRequest>,
    ) -> Result<Response<v1::MembersReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        let server @ Subsystems { log, .. } = admitted.server;

        // Only the leader knows the replication progress of the other members.
        if !request.stale_ok {
            require_leader(log).await?;
        }

        let view = admitted.read(request.stale_ok).await?;
        let status = log.node().status().borrow().clone();
        let own = log.node().identity().member;
        let members = status.membership.members().map(async |member| {
            let peer = status.peers.get(&member.id);
            let is_this_leader = member.id == own && log.is_leader();
            // A new leader does not know a member's match index until the member responds.
            let known = peer.map(|peer| peer.matched).filter(|matched| *matched > 0);

            v1::MemberView {
                id: member.id,
                address: member.address.clone(),
                role: role(&status, member.id).into(),
                match_index: if is_this_leader { Some(view.applied.index) } else { known },
                reachable: if is_this_leader { Some(true) } else { peer.map(|peer| peer.live) },
                healthy: if is_this_leader { Some(true) } else { peer.map(|peer| peer.healthy) },
                client_address: if member.id == own {
                    server.address.clone()
                } else {
                    log.address_of(member.id).await.unwrap_or_default()
                },
            }
        });

        let members = futures_util::future::join_all(members).await;
        Ok(Response::new(v1::MembersReply { members, as_of_index: view.applied.index }))
    }

    async fn remove_member(
        &self,
        request: Request<v1::RemoveMemberRequest>,
    ) -> Result<Response<v1::RemoveMemberReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        let Subsystems { log, .. } = admitted.server;

        if log.is_leader() && request.id == log.node().identity().member {
            // Transfer leadership and redirect the client, so that the next leader removes this member.
            return Err(match log.node().transfer_leadership(None).await {
                Err(error @ TransferError::NoSuccessor) => {
                    error_status(ErrorCode::Membership, error.to_string())
                }
                Ok(_) | Err(TransferError::NotLeader { .. } | TransferError::Stopped) => {
                    failed(&log.not_leader().await)
                }
            });
        }

        // Blobs (uploads and large outputs) are replicated outside the Raft log, so Raft's own checks do not
        // ensure that a majority of the remaining servers has them.
        if log.manages_membership() && admitted.server.blobs.depends_on(request.id).await {
            let message = format!(
                "cannot remove server {}: the others are still copying its blobs, or do not respond; retry later",
                request.id
            );
            return Err(error_status(ErrorCode::Membership, message));
        }

        admitted.server.change_membership(ChangeRequest::Remove { id: request.id }).await?;
        admitted.audit_completed(audit_event("", "remove server", &request.id.to_string(), [])).await;

        let index = log.node().status().borrow().applied.index;
        Ok(Response::new(v1::RemoveMemberReply { index }))
    }

    async fn standbys(
        &self,
        request: Request<v1::StandbysRequest>,
    ) -> Result<Response<v1::StandbysReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;

        // A fenced leader serves no reads, but the operator needs this list to remove the standbys.
        let status = admitted.server.log.node().status().borrow().clone();
        admitted.read(request.stale_ok || (status.fenced && status.leader.is_some())).await?;
        Ok(Response::new(standby::list(admitted.server).await))
    }

    async fn switch_over(
        &self,
        request: Request<v1::SwitchOverRequest>,
    ) -> Result<Response<v1::SwitchOverReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        standby::switch_over(&admitted, request).await.map(Response::new)
    }

    async fn set_maintenance(
        &self,
        request: Request<v1::SetMaintenanceRequest>,
    ) -> Result<Response<v1::SetMaintenanceReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        let key = parse_idempotency_key(&request.idempotency_key)?;
        let duration = duration_or_clear(request.duration, "duration", request.clear)?;

        let (index, _) = admitted.write(key, Command::SetMaintenance { duration }).await?;
        if duration.is_some() {
            // Wait for the agents to be notified, because the operator may stop the servers as soon as this
            // call returns.
            tokio::time::sleep(AGENT_PROPAGATION_DELAY).await;
        }

        Ok(Response::new(v1::SetMaintenanceReply { index }))
    }

    /// Sets the cluster's disconnect timeout: how long attempts keep running without contact to the servers.
    async fn set_stop_after(
        &self,
        request: Request<v1::SetStopAfterRequest>,
    ) -> Result<Response<v1::SetStopAfterReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        let command = Command::SetStopAfter { seconds: parse_stop_after(request.stop_after)? };
        let (index, _) = admitted.write(parse_idempotency_key(&request.idempotency_key)?, command).await?;
        Ok(Response::new(v1::SetStopAfterReply { index }))
    }

    async fn set_retention(
        &self,
        request: Request<v1::SetRetentionRequest>,
    ) -> Result<Response<v1::SetRetentionReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        let change = RetentionUpdate {
            succeeded: optional_duration(request.succeeded, "succeeded").map_err(malformed)?,
            failed: optional_duration(request.failed, "failed").map_err(malformed)?,
            bytes: request.bytes,
        };

        let key = parse_idempotency_key(&request.idempotency_key)?;
        let (index, _) = admitted.write(key, Command::SetRetention(change)).await?;
        Ok(Response::new(v1::SetRetentionReply { index }))
    }

    async fn set_blob_space(
        &self,
        request: Request<v1::SetBlobSpaceRequest>,
    ) -> Result<Response<v1::SetBlobSpaceReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        let command = Command::SetBlobSpace { bytes: request.bytes };
        let (index, _) = admitted.write(parse_idempotency_key(&request.idempotency_key)?, command).await?;
        Ok(Response::new(v1::SetBlobSpaceReply { index }))
    }

    async fn set_state_memory(
        &self,
        request: Request<v1::SetStateMemoryRequest>,
    ) -> Result<Response<v1::SetStateMemoryReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        let command = Command::SetStateMemory { bytes: request.bytes };
        let (index, _) = admitted.write(parse_idempotency_key(&request.idempotency_key)?, command).await?;
        Ok(Response::new(v1::SetStateMemoryReply { index }))
    }

    async fn set_user_ids(
        &self,
        request: Request<v1::SetUserIdsRequest>,
    ) -> Result<Response<v1::SetUserIdsReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        let v1::UserIds { first, count } = request.ids.unwrap_or_default();
        let command = Command::SetUserIds(UserIds { first, count });
        let (index, _) = admitted.write(parse_idempotency_key(&request.idempotency_key)?, command).await?;
        Ok(Response::new(v1::SetUserIdsReply { index }))
    }

    async fn reset_clock(
        &self,
        request: Request<v1::ResetClockRequest>,
    ) -> Result<Response<v1::ResetClockReply>, Status> {
        let (admitted, _) = self.auth.admit(request, |_| Resource::Cluster)?;
        reset_clock::reset(&admitted).await.map(Response::new)
    }

    async fn require_auth(
        &self,
        request: Request<v1::RequireAuthRequest>,
    ) -> Result<Response<v1::RequireAuthReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;

        // Agents connect only to the leader.
        require_leader(&admitted.server.log).await?;

        let key = parse_idempotency_key(&request.idempotency_key)?;
        let index = require_auth::require(&admitted, key, request.force).await?;
        Ok(Response::new(v1::RequireAuthReply { index }))
    }

    async fn metrics(
        &self,
        request: Request<v1::MetricsRequest>,
    ) -> Result<Response<v1::MetricsReply>, Status> {
        let (admitted, _) = self.auth.admit(request, |_| Resource::Cluster)?;
        Ok(Response::new(v1::MetricsReply { text: admitted.server.metrics.encode() }))
    }

    async fn status(&self, request: Request<v1::StatusRequest>) -> Result<Response<v1::StatusReply>, Status> {
        let (admitted, _) = self.auth.admit(request, |_| Resource::Cluster)?;
        let server @ Subsystems { log, .. } = admitted.server;
        let view = log.latest();
        let status = log.node().status().borrow().clone();
        let identity = log.node().identity().clone();
        let leader_address = match (log.is_leader(), status.leader) {
            (true, _) => server.address.clone(),
            (false, Some(_)) => log.leader_address().await,
            (false, None) => String::new(),
        };

        let index = view.state.index();
        let ready =
            view.state.tables().nodes().iter().filter(|(_, node)| node.state == NodeState::Ready).count();
        let waiting =
            index.queue().iter().map(|key| u64::from(view.state.placeable(view.state.step(key.step)))).sum();
        let header = view.state.tables().header;

        let (alarm_kinds, alarms) = active_alarms(server, &view.state).await;

        Ok(Response::new(v1::StatusReply {
            cluster_id: identity.cluster.to_string(),
            member_id: identity.member,
            role: role(&status, identity.member).into(),
            term: status.term,
            leader_id: status.leader.unwrap_or(0),
            leader_address,
            commit_index: status.commit,
            applied_index: view.applied.index,
            cluster_epoch: header.cluster_epoch,
            feature_level: header.feature_level,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            uptime: Some(time::duration(Millis::from(server.started.elapsed()).0)),
            state_hash: view.state.hash().to_be_bytes().to_vec().into(),
            alarms,
            alarm_kinds,
            nodes_ready: ready as u64,
            active_runs: index.active_runs().len() as u64,
            tasks_waiting: waiting,
            tasks_running: index.live() as u64,
            time: Some(time::timestamp(clock::now().wall.0)),
            maintenance_until: header
                .maintenance
                .map(|hold| hold.until)
                .filter(|until| *until > log.clocks().cluster_time(&view.state))
                .map(|until| time::timestamp(until.0)),
            stop_after: Some(time::duration(u64::from(header.stop_after_s) * 1000)),
            retention: Some(retention(&view.state)),
            state_memory_bytes: view.state.state_memory(),
            state_memory_used_bytes: view.state.state_memory_used(),
            user_ids: Some(user_ids(&view.state)),
        }))
    }
}

/// Returns the kinds and the texts of this server's alarms, in the same order.
async fn active_alarms(server: &Subsystems, state: &State) -> (Vec<i32>, Vec<String>) {
    let log = &server.log;
    let clock = log.time().skew.filter(ClockSkew::is_alarm).map(|doubt| doubt.to_string());
    let disk = log.disk_space().alarm().map(str::to_owned);
    let restored = state.is_frozen().then(|| AWAITING_RESUME.to_owned());
    let auth_disabled = require_auth::alarm(server, state);

    // Checking the channels reads their file, so it runs on the blocking thread pool.
    let copy = state.clone();
    let known = server.channels_in_specs.clone();
    let file = server.channels.clone();
    let channels =
        tokio::task::spawn_blocking(move || notifier::alarms(&copy, &known, file.as_deref())).await;
    let channels =
        channels.unwrap_or_default().into_iter().map(|text| (AlarmKind::ChannelUnusable, Some(text)));

    let others = [
        (AlarmKind::AwaitingResume, restored),
        (AlarmKind::Fenced, log.fenced_alarm()),
        (AlarmKind::ClockSkew, clock),
        (AlarmKind::TimeAhead, log.time_ahead_alarm()),
        (AlarmKind::DiskLow, disk),
        (AlarmKind::BackupFailing, server.backup_alarm.borrow().clone()),
        (AlarmKind::AuthDisabled, auth_disabled),
    ];
    others.into_iter().chain(channels).filter_map(|(kind, text)| Some((i32::from(kind), text?))).unzip()
}

/// Parses a setting that a request must either set or clear. Returns `None` to clear it.
fn duration_or_clear(
    value: Option<time::Duration>,
    field: &str,
    clear: bool,
) -> Result<Option<Millis>, Status> {
    match (value, clear) {
        (Some(_), true) => Err(invalid(field, "cannot be set with `clear`")),
        (None, false) => Err(invalid(field, "missing; to turn the setting off, set `clear`")),
        (Some(_), false) | (None, true) => optional_duration(value, field).map_err(malformed),
    }
}

/// Returns the duration in seconds.
fn parse_stop_after(value: Option<time::Duration>) -> Result<u32, Status> {
    let value = value.ok_or_else(|| invalid("stop_after", "missing"))?;
    if value.nanos != 0 {
        return Err(invalid("stop_after", "must be a whole number of seconds"));
    }

    u32::try_from(value.seconds).map_err(|_| invalid("stop_after", "must be between 0 seconds and 136 years"))
}

fn role(status: &driver::Status, id: MemberId) -> MemberRole {
    match status.membership.get(id).map(|member| member.suffrage) {
        _ if status.leader == Some(id) => MemberRole::Leader,
        Some(Suffrage::Voter) => MemberRole::Voter,
        Some(Suffrage::Nonvoter) if status.membership.is_standby(id) => MemberRole::Standby,
        Some(Suffrage::Nonvoter | Suffrage::Learner) | None => MemberRole::Learner,
    }
}

fn user_ids(state: &State) -> v1::UserIds {
    let UserIds { first, count } = state.user_ids();
    v1::UserIds { first, count }
}

fn retention(state: &State) -> v1::RetentionView {
    let retention = state.retention();
    v1::RetentionView {
        succeeded: Some(time::duration(retention.succeeded.0)),
        failed: Some(time::duration(retention.failed.0)),
        bytes: retention.bytes,
        used_bytes: state.finished_run_memory(),
    }
}

fn change_error_detail(error: &ChangeError) -> v1::ErrorDetail {
    let code = match error {
        ChangeError::NotLeader { .. } => ErrorCode::NotLeader,
        ChangeError::NoSuchMember { .. } => ErrorCode::UnknownMember,
        ChangeError::Unknown | ChangeError::Stopped => ErrorCode::OutcomeUnknown,
        ChangeError::InProgress
        | ChangeError::NoActiveMember
        | ChangeError::WouldFence
        | ChangeError::NotTheStandbys
        | ChangeError::NotCaughtUp { .. }
        | ChangeError::AddressTaken { .. }
        | ChangeError::NoLiveQuorum { .. }
        | ChangeError::IsLeader { .. } => ErrorCode::Membership,
    };
    detail(code, error.to_string())
}
