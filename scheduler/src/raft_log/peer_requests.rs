//! Requests to other members: commands forwarded to the leader, and small queries.

use std::time::Duration;

use berth_proto::convert::status::detail;
use berth_proto::peer;
use berth_proto::peer::peer_reply::Response;
use berth_proto::peer::peer_request::PeerRequest;
use berth_proto::v1::{ErrorCode, ErrorDetail, Release};
use berth_raft::entry::EntryId;
use berth_raft::membership::MemberId;
use berth_types::command::Envelope;
use berth_types::command::reply::Reply;
use berth_types::encoding::{level, stored};
use berth_types::time::Timestamp;
use prost::Message as _;
use tokio::time::{timeout, timeout_at};

use super::retry::Deadlines;
use super::{LEADER_TIMEOUT_MESSAGE, Log, Request, transport_error_detail};

const ADDRESS_TIMEOUT: Duration = Duration::from_millis(500);
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);

impl Log {
    /// Forwards a request to the leader.
    pub(super) async fn forward(
        &self,
        request: Request,
        deadlines: Deadlines,
    ) -> Result<(u64, Reply), ErrorDetail> {
        let envelope = Envelope {
            // Encode all fields. The leader checks the feature level.
            feature_level: u32::MAX,
            cluster_epoch: 0,
            term: 0,
            time: Timestamp(0),
            request: request.key,
            actor: request.actor,
            origin: request.origin,
            command: request.command,
            from: request.from,
            // The leader adds the audit event, because it has the current state.
            audit_event: None,
        };
        let pending = self.ask_leader(PeerRequest::Command(envelope.encode().into()));
        let timed_out = |_| detail(ErrorCode::OutcomeUnknown, LEADER_TIMEOUT_MESSAGE);
        let response = timeout_at(deadlines.response, pending).await.map_err(timed_out)??;
        let Response::Applied(applied) = response else { return Err(unreadable()) };
        Ok((applied.index, stored::read(&applied.reply).map_err(|_| unreadable())?))
    }

    /// Sends one request to the leader, without a timeout.
    pub(crate) async fn ask_leader(&self, peer_request: PeerRequest) -> Result<Response, ErrorDetail> {
        let request = peer::PeerRequest { peer_request: Some(peer_request) }.encode_to_vec();
        let reply =
            self.node.forward(request.into()).await.map_err(|error| transport_error_detail(&error))?;
        peer::PeerReply::decode(reply).ok().and_then(|reply| reply.response).ok_or_else(unreadable)
    }

    /// Applies a command that another member has forwarded to this one.
    pub(crate) async fn write_forwarded(&self, bytes: &[u8]) -> Result<Response, ErrorDetail> {
        let unreadable = |error: stored::Error| {
            let message = format!(
                "the leader does not support this request ({error}); see `berth operator upgrade status`"
            );
            detail(ErrorCode::Invalid, message)
        };
        let envelope = Envelope::decode(bytes).map_err(unreadable)?;
        let request = Request {
            key: envelope.request,
            actor: envelope.actor,
            origin: envelope.origin,
            command: envelope.command,
            from: envelope.from,
        };
        let (index, response) = self.write_as_leader(request, Deadlines::for_attempt()).await?;
        Ok(Response::Applied(peer::CommandApplied {
            index,
            reply: stored::write(&response, u32::MAX).into(),
        }))
    }

    /// Returns the leader's client address, or an empty string if it is unknown.
    pub async fn leader_address(&self) -> String {
        let leader = self.node.status().borrow().leader;
        match leader {
            Some(leader) => self.address_of(leader).await.unwrap_or_default(),
            None => String::new(),
        }
    }

    /// Returns another member's client address, or `None` on timeout.
    pub async fn address_of(&self, member: MemberId) -> Option<String> {
        let response =
            timeout(ADDRESS_TIMEOUT, self.query(member, PeerRequest::GetAddress(peer::GetAddress {})))
                .await
                .ok()??;
        let Response::Address(address) = response else { return None };
        Some(address)
    }

    /// Returns another member's wall-clock time, or `None` if it does not respond.
    pub async fn time_of(&self, member: MemberId, request: peer::GetTime) -> Option<Timestamp> {
        let response = self.query(member, PeerRequest::GetTime(request)).await?;
        let Response::TimeMs(time) = response else { return None };
        Some(Timestamp(time))
    }

    /// Returns the last entry in a member's log, or `None` if it does not respond.
    pub(crate) async fn log_end_of(&self, member: MemberId) -> Option<EntryId> {
        if member == self.node.identity().member {
            return Some(self.node.status().borrow().last);
        }
        let response = self.query(member, PeerRequest::GetLogEnd(peer::GetLogEnd {})).await?;
        let Response::LogEnd(peer::LogEnd { term, index }) = response else { return None };
        Some(EntryId { term, index })
    }

    /// Builds a `NotLeader` error that includes the leader's address.
    pub async fn not_leader(&self) -> ErrorDetail {
        let leader_address = self.leader_address().await;
        ErrorDetail {
            leader_address,
            ..self.explain(detail(ErrorCode::NotLeader, "this server is not the leader"))
        }
    }

    /// Returns another member's state hash at an index, or `None` if it no longer has the hash or does not
    /// respond.
    pub async fn hash_of(&self, member: MemberId, index: u64) -> Option<u128> {
        let response = self.query(member, PeerRequest::GetHash(peer::GetHash { index })).await?;
        let Response::Hash(hash) = response else { return None };
        Some(u128::from_be_bytes(hash.as_ref().try_into().ok()?))
    }

    /// Returns whether another member has TLS certificates, or `None` if it does not respond.
    pub async fn has_keys(&self, member: MemberId) -> Option<bool> {
        let response =
            timeout(ADDRESS_TIMEOUT, self.query(member, PeerRequest::GetTlsStatus(peer::GetTlsStatus {})))
                .await
                .ok()??;
        let Response::HasKeys(has_keys) = response else { return None };
        Some(has_keys)
    }

    /// Returns a member's release, or `None` on timeout.
    pub(super) async fn release_of(&self, member: MemberId) -> Option<Release> {
        if member == self.node.identity().member {
            return Some(this_release());
        }
        // Every release supports this query, and every reply includes the responder's release.
        let pending = self.call_peer(member, PeerRequest::GetAddress(peer::GetAddress {}));
        let reply = timeout(RELEASE_TIMEOUT, pending).await.ok()??;
        Some(Release { feature_level: reply.feature_level, version: reply.version })
    }

    /// Queries another member. Returns `None` if it does not respond or does not support the query.
    pub(crate) async fn query(&self, member: MemberId, peer_request: PeerRequest) -> Option<Response> {
        self.call_peer(member, peer_request).await?.response
    }

    async fn call_peer(&self, member: MemberId, peer_request: PeerRequest) -> Option<peer::PeerReply> {
        let request = peer::PeerRequest { peer_request: Some(peer_request) }.encode_to_vec();

        // Peers are routinely unreachable, for example during a restart, so this is not a warning.
        let response = self.node.query(member, request.into()).await;
        let bytes =
            response.inspect_err(|error| tracing::debug!(member, %error, "cannot query a peer")).ok()?;

        let reply = peer::PeerReply::decode(bytes);
        reply.inspect_err(|error| tracing::warn!(member, %error, "cannot decode a peer's reply")).ok()
    }
}

fn unreadable() -> ErrorDetail {
    detail(ErrorCode::OutcomeUnknown, "cannot decode the leader's response")
}

/// Returns the version and feature level of this binary.
pub(crate) fn this_release() -> Release {
    Release { feature_level: level::MAX_SUPPORTED, version: env!("CARGO_PKG_VERSION").to_owned() }
}
