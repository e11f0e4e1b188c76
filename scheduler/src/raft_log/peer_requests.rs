//! Requests to other members: commands forwarded to the leader, and small queries.

use std::time::Duration;

use berth_proto::convert::status::detail;
use berth_proto::peer;
use berth_proto::peer::errand::Errand;
use berth_proto::peer::errand_reply::Answer;
use berth_proto::v1::{ErrorCode, ErrorDetail, Release};
use berth_raft::membership::MemberId;
use berth_types::command::Envelope;
use berth_types::command::reply::Reply;
use berth_types::encoding::{level, stored};
use berth_types::time::Timestamp;
use prost::Message as _;
use tokio::time::{timeout, timeout_at};

use super::retry::Deadlines;
use super::{Log, Request, UNANSWERED, of_transport};

/// The longest wait for a member's address.
const ADDRESS_MAX: Duration = Duration::from_millis(500);
/// The longest wait for a member's release.
const RELEASE_MAX: Duration = Duration::from_secs(1);

impl Log {
    /// Has the leader apply a request.
    pub(super) async fn forward(
        &self,
        request: Request,
        deadlines: Deadlines,
    ) -> Result<(u64, Reply), ErrorDetail> {
        let envelope = Envelope {
            // Does not limit the command. The leader checks the feature level.
            feature_level: u32::MAX,
            cluster_epoch: 0,
            term: 0,
            time: Timestamp(0),
            request: request.key,
            actor: request.actor,
            origin: request.origin,
            command: request.command,
            from: request.from,
            // The leader adds it, because it knows the state before the command.
            deed: None,
        };
        let errand = peer::Errand { errand: Some(Errand::Command(envelope.encode().into())) }.encode_to_vec();
        let unreadable = || detail(ErrorCode::OutcomeUnknown, "the leader's answer cannot be read");
        let late = |_| detail(ErrorCode::OutcomeUnknown, UNANSWERED);
        let reply = timeout_at(deadlines.answer, self.node.forward(errand.into())).await.map_err(late)?;
        let reply = reply.map_err(|error| of_transport(&error))?;
        let answer = peer::ErrandReply::decode(reply).ok().and_then(|reply| reply.answer);
        let Some(Answer::Applied(applied)) = answer else { return Err(unreadable()) };
        Ok((applied.index, stored::read(&applied.reply).map_err(|_| unreadable())?))
    }

    /// Applies a command that another member has forwarded to this one.
    pub(crate) async fn write_forwarded(&self, bytes: &[u8]) -> Result<Answer, ErrorDetail> {
        let unreadable = |error: stored::Error| {
            let why = format!(
                "the leader does not know this request ({error}); see `berth operator upgrade status`"
            );
            detail(ErrorCode::Invalid, why)
        };
        let envelope = Envelope::decode(bytes).map_err(unreadable)?;
        let request = Request {
            key: envelope.request,
            actor: envelope.actor,
            origin: envelope.origin,
            command: envelope.command,
            from: envelope.from,
        };
        let (index, answer) = self.write_here(request, Deadlines::of_try()).await?;
        Ok(Answer::Applied(peer::ErrandApplied { index, reply: stored::write(&answer, u32::MAX).into() }))
    }

    /// The leader's address for clients and agents; empty if it is not known.
    pub async fn leader_address(&self) -> String {
        let leader = self.node.status().borrow().leader;
        match leader {
            Some(leader) => self.address_of(leader).await.unwrap_or_default(),
            None => String::new(),
        }
    }

    /// Another member's address for clients and agents; `None` if the member does not answer in time.
    pub async fn address_of(&self, member: MemberId) -> Option<String> {
        let answer =
            timeout(ADDRESS_MAX, self.ask(member, Errand::AskAddress(peer::AskAddress {}))).await.ok()??;
        let Answer::Address(address) = answer else { return None };
        Some(address)
    }

    /// The time of another member's wall clock; `None` if the member does not answer.
    pub async fn time_of(&self, member: MemberId) -> Option<Timestamp> {
        let answer = self.ask(member, Errand::AskTime(peer::AskTime {})).await?;
        let Answer::TimeMs(time) = answer else { return None };
        Some(Timestamp(time))
    }

    /// The error that says that only the leader can do this, with the leader's address.
    pub async fn not_leader(&self) -> ErrorDetail {
        let leader_address = self.leader_address().await;
        ErrorDetail { leader_address, ..detail(ErrorCode::NotLeader, "this member does not lead") }
    }

    /// The hash of another member's state at an index; `None` if the member has not kept it or does not
    /// answer.
    pub async fn hash_of(&self, member: MemberId, index: u64) -> Option<u128> {
        let answer = self.ask(member, Errand::AskHash(peer::AskHash { index })).await?;
        let Answer::Hash(hash) = answer else { return None };
        Some(u128::from_be_bytes(hash.as_ref().try_into().ok()?))
    }

    /// Whether another member has keys; `None` if it does not answer.
    pub async fn has_keys(&self, member: MemberId) -> Option<bool> {
        let answer =
            timeout(ADDRESS_MAX, self.ask(member, Errand::AskKeys(peer::AskKeys {}))).await.ok()??;
        let Answer::HasKeys(has_keys) = answer else { return None };
        Some(has_keys)
    }

    /// What a member says about its release; `None` if it does not answer in time.
    pub(super) async fn release_of(&self, member: MemberId) -> Option<Release> {
        if member == self.node.identity().member {
            return Some(this_release());
        }
        // Every release answers this question, and every answer says who gives it.
        let asked = self.reply_of(member, Errand::AskAddress(peer::AskAddress {}));
        let reply = timeout(RELEASE_MAX, asked).await.ok()??;
        Some(Release { feature_level: reply.feature_level, version: reply.version })
    }

    /// Asks another member; `None` if it does not answer, or does not know the question.
    pub(crate) async fn ask(&self, member: MemberId, errand: Errand) -> Option<Answer> {
        self.reply_of(member, errand).await?.answer
    }

    async fn reply_of(&self, member: MemberId, errand: Errand) -> Option<peer::ErrandReply> {
        let request = peer::Errand { errand: Some(errand) }.encode_to_vec();
        peer::ErrandReply::decode(self.node.ask(member, request.into()).await.ok()?).ok()
    }
}

/// The version and feature level of this program.
pub(crate) fn this_release() -> Release {
    Release { feature_level: level::KNOWN, version: env!("CARGO_PKG_VERSION").to_owned() }
}
