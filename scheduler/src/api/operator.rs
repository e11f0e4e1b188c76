//! The `Operator` service: status, membership and cluster settings. Its submodules serve the other administrative services.

mod join;
mod notifications;
mod recovery;
mod upgrades;

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use berth_planner::explain::WAITS_FOR_RESUME;
use berth_proto::convert::status::detail;
use berth_proto::v1::operator_server::Operator;
use berth_proto::v1::{self, AlarmKind, ErrorCode, MemberRole};
use berth_raft::driver::{self, ChangeError, ChangeRequest};
use berth_raft::membership::{MemberId, Standing};
use berth_state::State;
use berth_types::command::{Command, KeepChange};
use berth_types::model::{NodeState, UserIds};
use berth_types::time::Millis;
use tonic::{Request, Response, Status};

use super::{Api, Parts, failed, invalid, key, must_lead, unknown};
use crate::auth::Resource;
use crate::clock::{self, Doubt};
use crate::notifier;
use crate::raft_log::Log;
use crate::raft_log::audit::deed;

/// How long a change of the members waits for another one, and how often it looks. A client gives up after five seconds.
const CHANGE_WITHIN: Duration = Duration::from_secs(4);
const CHANGE_AGAIN: Duration = Duration::from_millis(100);
/// Agents learn of an announced outage from the answer to their next heartbeat. They send one every second.
const AGENTS_KNOW_WITHIN: Duration = Duration::from_millis(1_500);

impl Parts {
    /// Where clients and agents reach the members, as far as that is known.
    pub(super) async fn addresses(&self) -> Vec<String> {
        let own = self.log.node().identity().member;
        let members = self.log.members();
        let ask = async |member| match member == own {
            true => Some(self.address.clone()),
            false => self.log.address_of(member).await,
        };
        futures_util::future::join_all(members.into_iter().map(ask)).await.into_iter().flatten().collect()
    }

    fn role(&self, id: MemberId, standing: Standing) -> MemberRole {
        match (self.log.node().status().borrow().leader == Some(id), standing) {
            (true, _) => MemberRole::Leader,
            (false, Standing::Voter) => MemberRole::Voter,
            (false, Standing::Learner) => MemberRole::Learner,
        }
    }

    pub(super) async fn change(&self, change: ChangeRequest) -> Result<driver::ChangeDone, Status> {
        must_lead(&self.log).await?;
        let began = Instant::now();
        loop {
            match self.log.node().change_membership(change.clone()).await {
                // Two servers may join at the same moment.
                Err(ChangeError::InProgress) if began.elapsed() < CHANGE_WITHIN => {
                    tokio::time::sleep(CHANGE_AGAIN).await;
                }
                done => return done.map_err(|error| failed(&of_change(&error))),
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
        let parts @ Parts { log, .. } = admitted.behind;
        // Only the leader knows the progress of the others.
        if !request.stale_ok {
            must_lead(log).await?;
        }
        let view = admitted.read(request.stale_ok).await?;
        let status = log.node().status().borrow().clone();
        let own = log.node().identity().member;
        let members = status.membership.members().map(async |member| {
            let peer = status.peers.get(&member.id);
            let itself = (member.id == own && log.leads()).then_some(());
            // A new leader knows nothing about a member's log before the member answers.
            let known = peer.map(|peer| peer.matched).filter(|matched| *matched > 0);
            v1::MemberView {
                id: member.id,
                address: member.address.clone(),
                role: admitted.behind.role(member.id, member.standing).into(),
                match_index: itself.map(|()| view.applied.index).or(known),
                reachable: itself.map(|()| true).or(peer.map(|peer| peer.live)),
                client_address: match member.id == own {
                    true => parts.address.clone(),
                    false => log.address_of(member.id).await.unwrap_or_default(),
                },
            }
        });
        let members = futures_util::future::join_all(members).await;
        Ok(Response::new(v1::MembersReply { members, as_of_index: view.applied.index }))
    }

    async fn add_member(
        &self,
        request: Request<v1::AddMemberRequest>,
    ) -> Result<Response<v1::AddMemberReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        if !is_address(&request.address) {
            return Err(invalid("address", "write it as host:port, as the other members reach it"));
        }
        let Parts { log, .. } = admitted.behind;
        if log.latest().state.restore().is_some() {
            let why = "a server of a restored cluster needs its keys: let it join with `berth operator join-token server`";
            return Err(unknown(ErrorCode::Membership, why));
        }
        let done = admitted.behind.change(ChangeRequest::Add { address: request.address.clone() }).await?;
        admitted.note_done(deed("", "add server", &request.address, [])).await;
        let cluster_id = log.node().identity().cluster.to_string();
        let index = log.node().status().borrow().applied.index;
        Ok(Response::new(v1::AddMemberReply { id: done.id, index, cluster_id }))
    }

    async fn remove_member(
        &self,
        request: Request<v1::RemoveMemberRequest>,
    ) -> Result<Response<v1::RemoveMemberReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        let Parts { log, .. } = admitted.behind;
        if log.leads() && request.id == log.node().identity().member {
            // The next leader removes this one. The client asks it.
            let handed_over = log.node().transfer_leadership(None).await;
            handed_over.map_err(|error| unknown(ErrorCode::Membership, error.to_string()))?;
            return Err(failed(&log.not_leader().await));
        }
        admitted.behind.change(ChangeRequest::Remove { id: request.id }).await?;
        admitted.note_done(deed("", "remove server", &request.id.to_string(), [])).await;
        let index = log.node().status().borrow().applied.index;
        Ok(Response::new(v1::RemoveMemberReply { index }))
    }

    async fn hold(&self, request: Request<v1::HoldRequest>) -> Result<Response<v1::HoldReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        let (key, span) = (key(&request.key)?, request.span_ms.map(Millis));
        let (index, _) = admitted.write(key, Command::Hold { span }).await?;
        if span.is_some() {
            // The operator may stop the servers as soon as this is answered.
            tokio::time::sleep(AGENTS_KNOW_WITHIN).await;
        }
        Ok(Response::new(v1::HoldReply { index }))
    }

    async fn set_stop_after(
        &self,
        request: Request<v1::SetStopAfterRequest>,
    ) -> Result<Response<v1::SetStopAfterReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        let command = Command::SetStopAfter { seconds: request.seconds };
        let (index, _) = admitted.write(key(&request.key)?, command).await?;
        Ok(Response::new(v1::SetStopAfterReply { index }))
    }

    async fn set_keep(
        &self,
        request: Request<v1::SetKeepRequest>,
    ) -> Result<Response<v1::SetKeepReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        let change = KeepChange {
            succeeded: request.succeeded_ms.map(Millis),
            failed: request.failed_ms.map(Millis),
            bytes: request.bytes,
        };
        let (index, _) = admitted.write(key(&request.key)?, Command::SetKeep(change)).await?;
        Ok(Response::new(v1::SetKeepReply { index }))
    }

    async fn set_user_ids(
        &self,
        request: Request<v1::SetUserIdsRequest>,
    ) -> Result<Response<v1::SetUserIdsReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        let v1::UserIds { first, count } = request.ids.unwrap_or_default();
        let command = Command::SetUserIds(UserIds { first, count });
        let (index, _) = admitted.write(key(&request.key)?, command).await?;
        Ok(Response::new(v1::SetUserIdsReply { index }))
    }

    async fn close(&self, request: Request<v1::CloseRequest>) -> Result<Response<v1::CloseReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        let parts @ Parts { log, .. } = admitted.behind;
        // Agents speak with the leader alone.
        must_lead(log).await?;
        let view = admitted.read(false).await?;
        let nodes = view.state.tables().nodes.iter().map(|(_, node)| node);
        let ready = nodes.filter(|node| node.state == NodeState::Ready);
        let strangers: Vec<&str> =
            ready.map(|node| node.name.as_str()).filter(|name| !parts.known_agents.has(name)).collect();
        if !strangers.is_empty() && !request.force {
            let why = format!(
                "these nodes would lose contact, because their agents have shown neither certificate nor token: {}. Start each once with \
                 what `berth operator join-token agent` prints, or close with --force",
                strangers.join(", ")
            );
            return Err(unknown(ErrorCode::Membership, why));
        }
        if !request.force {
            check_all_have_keys(log, parts.keys.is_some()).await?;
        }
        let (index, _) = admitted.write(key(&request.key)?, Command::Close).await?;
        Ok(Response::new(v1::CloseReply { index }))
    }

    async fn metrics(
        &self,
        request: Request<v1::MetricsRequest>,
    ) -> Result<Response<v1::MetricsReply>, Status> {
        let (admitted, _) = self.auth.admit(request, |_| Resource::Cluster)?;
        Ok(Response::new(v1::MetricsReply { text: admitted.behind.metrics.encode() }))
    }

    async fn status(&self, request: Request<v1::StatusRequest>) -> Result<Response<v1::StatusReply>, Status> {
        let (admitted, _) = self.auth.admit(request, |_| Resource::Cluster)?;
        let parts @ Parts { log, .. } = admitted.behind;
        let view = log.latest();
        let status = log.node().status().borrow().clone();
        let identity = log.node().identity().clone();
        let standing =
            status.membership.get(identity.member).map_or(Standing::Learner, |member| member.standing);
        let leader_address = match (log.leads(), status.leader) {
            (true, _) => parts.address.clone(),
            (false, Some(_)) => log.leader_address().await,
            (false, None) => String::new(),
        };
        let index = view.state.index();
        let ready =
            view.state.tables().nodes.iter().filter(|(_, node)| node.state == NodeState::Ready).count();
        let waiting = index.queue.iter().map(|key| u64::from(view.state.step(key.step).ready())).sum();
        let header = view.state.tables().header;
        let clock = log.time().doubt.filter(Doubt::is_alarm).map(|doubt| doubt.to_string());
        let disk = log.room().alarm().map(str::to_owned);
        let restored = view.state.stands_still().then(|| WAITS_FOR_RESUME.to_owned());
        let open = open(parts, &view.state);
        let (state, known, file) =
            (view.state.clone(), parts.channels_in_specs.clone(), parts.channels.clone());
        let channels =
            tokio::task::spawn_blocking(move || notifier::alarms(&state, &known, file.as_deref())).await;
        let channels =
            channels.unwrap_or_default().into_iter().map(|text| (AlarmKind::ChannelUnusable, Some(text)));
        let others = [
            (AlarmKind::WaitsForResume, restored),
            (AlarmKind::ClockDoubted, clock),
            (AlarmKind::DiskShort, disk),
            (AlarmKind::OpenToAll, open),
        ];
        let (alarm_kinds, alarms) = others
            .into_iter()
            .chain(channels)
            .filter_map(|(kind, text)| Some((i32::from(kind), text?)))
            .unzip();
        Ok(Response::new(v1::StatusReply {
            cluster_id: identity.cluster.to_string(),
            member_id: identity.member,
            role: admitted.behind.role(identity.member, standing).into(),
            term: status.term,
            leader_id: status.leader.unwrap_or(0),
            leader_address,
            commit_index: status.commit,
            applied_index: view.applied.index,
            cluster_epoch: header.cluster_epoch,
            feature_level: header.feature_level,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            uptime_ms: u64::try_from(parts.started.elapsed().as_millis()).unwrap_or(u64::MAX),
            state_hash: view.state.hash().to_be_bytes().to_vec().into(),
            alarms,
            alarm_kinds,
            nodes_ready: ready as u64,
            active_runs: index.active_runs.len() as u64,
            tasks_waiting: waiting,
            tasks_running: index.live() as u64,
            time_ms: clock::now().wall.0,
            hold_until_ms: header
                .hold
                .map(|hold| hold.until)
                .filter(|until| *until > log.time().time.max(view.state.time()))
                .map(|until| until.0),
            stop_after_s: header.stop_after_s,
            keep: Some(keep(&view.state)),
            user_ids: Some(user_ids(&view.state)),
        }))
    }
}

/// A server without keys would go on letting in everybody who reaches its port for peers.
async fn check_all_have_keys(log: &Log, own: bool) -> Result<(), Status> {
    let own_id = log.node().identity().member;
    let ids = log.members();
    for id in ids {
        let has_keys = if id == own_id { own } else { log.has_keys(id).await == Some(true) };
        if !has_keys {
            let why = format!(
                "server {id} has no keys, or does not answer. Start it once with what `berth operator join-token server` prints, \
                 or remove it, or close with --force"
            );
            return Err(unknown(ErrorCode::Membership, why));
        }
    }
    Ok(())
}

fn open(parts: &Parts, state: &State) -> Option<String> {
    let what = match state.tables().header.closed {
        true if parts.keys.is_none() => {
            let why = "this server has no keys, so it lets in everybody at its port for peers; start it once with what \
                       `berth operator join-token server` prints";
            return Some(why.to_owned());
        }
        true => return None,
        false if parts.insecure => "everybody who reaches this server may do everything (--insecure)",
        false if parts.mixed.load(Ordering::Relaxed) => "servers without keys are still let in",
        false => return None,
    };
    Some(format!("{what}; `berth operator close` ends that"))
}

fn user_ids(state: &State) -> v1::UserIds {
    let UserIds { first, count } = state.user_ids();
    v1::UserIds { first, count }
}

fn keep(state: &State) -> v1::KeepView {
    let keep = state.keep();
    v1::KeepView {
        succeeded_ms: keep.succeeded.0,
        failed_ms: keep.failed.0,
        bytes: keep.bytes,
        used_bytes: state.index().history.total().bytes,
    }
}

/// Whether a text is a host and a port to which other machines can connect.
pub(super) fn is_address(text: &str) -> bool {
    let address = text.parse::<http::uri::Authority>().ok().filter(|_| !text.contains('@'));
    address
        .is_some_and(|address| !address.host().is_empty() && address.port_u16().is_some_and(|port| port > 0))
}

fn of_change(error: &ChangeError) -> v1::ErrorDetail {
    let code = match error {
        ChangeError::NotLeader { .. } => ErrorCode::NotLeader,
        ChangeError::NoSuchMember { .. } => ErrorCode::UnknownMember,
        ChangeError::Unknown | ChangeError::Stopped => ErrorCode::OutcomeUnknown,
        ChangeError::InProgress
        | ChangeError::AlreadyVoter { .. }
        | ChangeError::NotCaughtUp { .. }
        | ChangeError::AddressTaken { .. }
        | ChangeError::NoLiveQuorum { .. }
        | ChangeError::Leads { .. } => ErrorCode::Membership,
    };
    detail(code, error.to_string())
}
