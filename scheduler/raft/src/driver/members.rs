//! Membership changes, members' addresses and the health of peers.
//!
//! The leader checks each requested change, appends it to the log, and responds once it is applied. Only one
//! change is in progress at a time.
//!
//! Requests never set a member's *suffrage* (whether it votes). They only say whether it belongs to the
//! active site, which should vote, or to the standby site, which should not. On every tick,
//! `reconcile_suffrage` takes at most one step toward that goal. For example, after a switchover from members
//! 1, 2 and 3 to members 4, 5 and 6, leader 1 promotes 4, 5 and 6, demotes 2 and 3, and transfers leadership.
//! Its successor then demotes 1.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use raft::ProgressState;
use raft::eraftpb::{Message, MessageType};

use super::{ChangeError, ChangeRequest, ChangeResult, Driver, MemberId, PeerProgress, Response};
use crate::entry::EntryId;
use crate::membership::{Change, Membership, Suffrage};

/// Update interval of `Status::peers`, in ticks.
const PEER_UPDATE_TICKS: u64 = 20;
/// A follower is stalled once its log has been behind for this many ticks without advancing.
const STALL_TICKS: u64 = 300;

#[derive(Debug, Default)]
pub(super) struct Members {
    /// The tick at which each peer's last response arrived.
    last_contact: BTreeMap<MemberId, u64>,
    /// The tick at which each follower's log was last seen to advance or to be up to date.
    last_advance: BTreeMap<MemberId, u64>,
    /// The address at which each member was last reached.
    addresses: BTreeMap<MemberId, String>,
    /// The address that this member advertises.
    advertised: Option<String>,
    /// The tick since which each member that is waiting for its suffrage to change has been caught up.
    caught_up_since: BTreeMap<MemberId, u64>,
    /// The last tick at which a membership change or a leadership transfer was in progress.
    last_step: u64,
    /// Incarnations (data directory IDs) of the peers that have completed a handshake since this process
    /// started.
    incarnations: BTreeMap<MemberId, u64>,
    /// The change that is in the log but not yet applied.
    pending: Option<Pending>,
}

#[derive(Debug)]
struct Pending {
    /// The ID of the request for the change, or `None` if the leader initiated it.
    request: Option<u64>,
    entry: EntryId,
}

impl Members {
    /// Records that a peer has responded. Its requests do not count: a member that receives nothing still
    /// sends vote requests.
    pub(super) fn record_contact(&mut self, message: &Message, tick: u64) {
        let is_response = matches!(
            message.get_msg_type(),
            MessageType::MsgAppendResponse
                | MessageType::MsgHeartbeatResponse
                | MessageType::MsgRequestVoteResponse
                | MessageType::MsgRequestPreVoteResponse
        );
        if is_response {
            self.last_contact.insert(message.from, tick);
        }
    }

    pub(super) fn record_address(&mut self, member: MemberId, address: String) {
        self.addresses.insert(member, address);
    }

    pub(super) fn record_incarnation(&mut self, member: MemberId, incarnation: u64) {
        self.incarnations.insert(member, incarnation);
    }

    pub(super) fn record_advertised(&mut self, address: String) {
        self.advertised = Some(address);
    }

    pub(super) fn reset_progress(&mut self) {
        self.caught_up_since.clear();
        self.last_advance.clear();
    }
}

impl<O> Driver<O> {
    pub(super) fn on_change(&mut self, request: u64, change: &ChangeRequest) {
        if let Some(id) = self.already_applied(change) {
            let result = Ok(ChangeResult { id, membership: Arc::clone(&self.membership) });
            self.out.responses.push(Response::Change { request, result });
            return;
        }

        // A change that has been proposed is answered once it is applied.
        let proposed =
            self.check_change(change).and_then(|change| self.propose_change(Some(request), &change));
        if let Err(error) = proposed {
            self.out.responses.push(Response::Change { request, result: Err(error) });
        }
    }

    /// Returns the affected member if this change has already been applied. This makes retries after a lost
    /// response idempotent.
    fn already_applied(&self, change: &ChangeRequest) -> Option<MemberId> {
        if !self.is_leader() || self.leader_ready.is_none() {
            return None;
        }

        match change {
            ChangeRequest::Add { address } | ChangeRequest::AddStandby { address } => {
                let standby = matches!(change, ChangeRequest::AddStandby { .. });
                let mut members = self.membership.members();
                let same = members.find(|member| member.address == *address)?;
                (same.suffrage == Suffrage::Learner && same.standby == standby).then_some(same.id)
            }
            ChangeRequest::Remove { id } => self.membership.was_removed(*id).then_some(*id),
            ChangeRequest::Admit { .. }
            | ChangeRequest::RemoveLearner { .. }
            | ChangeRequest::SetFenceAfter { .. } => None,
            ChangeRequest::SwitchOver { to } => {
                self.membership.active().eq(to.iter().copied()).then_some(self.member)
            }
        }
    }

    /// Checks that this member can start a membership change now.
    fn check_can_change(&self) -> Result<(), ChangeError> {
        if !self.is_leader() {
            return Err(ChangeError::NotLeader { leader: self.leader() });
        }
        if self.leader_ready.is_none() || self.members.pending.is_some() || self.raw.raft.has_pending_conf() {
            return Err(ChangeError::InProgress);
        }
        Ok(())
    }

    /// Validates a request against the membership and the peers' health, and returns the change to append.
    fn check_change(&self, change: &ChangeRequest) -> Result<Change, ChangeError> {
        self.check_can_change()?;

        match change {
            ChangeRequest::Add { address } => self.check_new_learner(address, false),
            ChangeRequest::AddStandby { address } => self.check_new_learner(address, true),
            ChangeRequest::Admit { address, standby } => self.check_new_learner(address, *standby),
            ChangeRequest::RemoveLearner { id } => match self.membership.get(*id) {
                Some(member) if member.suffrage == Suffrage::Learner => Ok(Change::Remove { id: *id }),
                Some(_) | None => Err(ChangeError::NoSuchMember { id: *id }),
            },
            ChangeRequest::SwitchOver { to } => {
                if to.is_empty() {
                    return Err(ChangeError::NoActiveMember);
                }
                for &id in to {
                    self.membership.get(id).ok_or(ChangeError::NoSuchMember { id })?;
                    if !self.is_caught_up(id) {
                        return Err(ChangeError::NotCaughtUp { id });
                    }
                }

                // The whole standby site must switch. A leader holds a lease from the standbys so that it
                // stops serving when the sites are partitioned. A standby left at the new leader's own site
                // would keep renewing that lease.
                if !self.membership.standbys().eq(to.iter().copied()) {
                    return Err(ChangeError::NotTheStandbys);
                }
                Ok(Change::SwitchOver { to: to.clone() })
            }
            ChangeRequest::SetFenceAfter { millis } => {
                // Refuse a limit that would stop this leader at once, because the other site has not
                // responded within that time.
                if millis.is_some_and(|millis| !self.has_site_lease(Duration::from_millis(millis.into()))) {
                    return Err(ChangeError::WouldFence);
                }
                Ok(Change::SetFenceAfter { millis: *millis })
            }
            ChangeRequest::Remove { id } => {
                let id = *id;
                self.membership.get(id).ok_or(ChangeError::NoSuchMember { id })?;
                if id == self.member {
                    return Err(ChangeError::IsLeader { id });
                }
                if self.membership.active().eq([id]) {
                    return Err(ChangeError::NoActiveMember);
                }
                if !self.would_have_quorum_without(id) {
                    return Err(ChangeError::NoLiveQuorum { id });
                }
                Ok(Change::Remove { id })
            }
        }
    }

    fn check_new_learner(&self, address: &str, standby: bool) -> Result<Change, ChangeError> {
        if let Some(existing) = self.membership.members().find(|member| member.address == address) {
            return Err(ChangeError::AddressTaken { id: existing.id });
        }
        Ok(Change::AddLearner { id: self.membership.next_id(), address: address.to_owned(), standby })
    }

    fn propose_change(&mut self, request: Option<u64>, change: &Change) -> Result<(), ChangeError> {
        // Append the queued proposals first, so that they precede the change in the log.
        self.flush_proposals();

        let conf_change = change.to_conf_change();
        self.with_raw(|raw| raw.propose_conf_change(Vec::new(), conf_change))
            .map_err(|_| ChangeError::InProgress)?;

        let entry = EntryId { term: self.term(), index: self.raw.raft.raft_log.last_index() };
        self.members.pending = Some(Pending { request, entry });
        Ok(())
    }

    /// Handles a committed membership change. `accepted` is `false` if the change was invalid for
    /// the current membership.
    pub(super) fn apply_change(&mut self, entry: EntryId, change: &Change, accepted: bool) {
        if accepted {
            self.change_configuration(change);
        }

        let Some(pending) = self.members.pending.take_if(|pending| pending.entry == entry) else { return };
        let Some(request) = pending.request else { return };
        let id = match change {
            Change::AddLearner { id, .. }
            | Change::Promote { id, .. }
            | Change::Demote { id, .. }
            | Change::Remove { id }
            | Change::Move { id, .. } => *id,
            Change::SwitchOver { .. } | Change::SetFenceAfter { .. } => self.member,
        };

        let result = if accepted {
            Ok(ChangeResult { id, membership: Arc::clone(&self.membership) })
        } else {
            Err(ChangeError::InProgress)
        };
        self.out.responses.push(Response::Change { request, result });
    }

    /// Applies a valid change to the driver's membership, and to raft-rs unless that is already ahead.
    fn change_configuration(&mut self, change: &Change) {
        let mut membership = Membership::clone(&self.membership);
        assert!(membership.apply(change), "the applier and the driver disagree about {change:?}");
        self.membership = Arc::new(membership);

        // raft-rs already has the membership of the snapshot, which includes this change and any later ones.
        if self.is_installing() {
            return;
        }

        let conf_change = change.to_conf_change();
        self.with_raw(|raw| raw.apply_conf_change(&conf_change))
            .expect("raft-rs accepts every valid membership change");
        self.assert_memberships_agree();

        // A member can win an election while its demotion is in the log, and raft-rs would let it keep leading.
        if self.is_leader() && matches!(change, Change::Demote { id, .. } if *id == self.member) {
            let term = self.term();
            self.with_raw(|raw| raw.raft.become_follower(term, raft::INVALID_ID));
        }
    }

    /// Panics unless raft-rs has the same voters and learners as the log, since it would count the wrong quorum.
    pub(super) fn assert_memberships_agree(&self) {
        let mut actual = self.raw.raft.prs().conf().to_conf_state();
        actual.voters.sort_unstable();
        actual.learners.sort_unstable();

        let expected = self.membership.conf_state();
        assert!(
            actual.voters == expected.voters && actual.learners == expected.learners,
            "raft-rs and the log disagree on the membership: {actual:?}, {expected:?}"
        );
    }

    /// Fails the pending change if a different entry was applied at its index.
    pub(super) fn fail_overwritten_change(&mut self, applied: EntryId) {
        if self.members.pending.as_ref().is_some_and(|pending| pending.entry.index <= applied.index) {
            self.fail_change();
        }
    }

    pub(super) fn fail_change(&mut self) {
        if let Some(Pending { request: Some(request), .. }) = self.members.pending.take() {
            self.out.responses.push(Response::Change { request, result: Err(ChangeError::Unknown) });
        }
    }

    /// Takes the next step toward a membership in which exactly the members of the active site vote.
    pub(super) fn reconcile_suffrage(&mut self) {
        let ready = self.ready_member();
        if self.check_can_change().is_err() || self.raw.raft.lead_transferee.is_some() {
            self.members.last_step = self.tick;
            return;
        }

        let Some(id) = ready.or_else(|| self.voter_to_demote()) else { return };
        if id == self.member {
            // The leader is the last standby that votes. It hands over leadership, and its successor demotes
            // it. Wait for an election timeout first, because a successor cannot campaign until it has
            // applied the last change. The pause also lets proposals through between transfers that fail.
            if self.tick - self.members.last_step >= self.election_timeout() {
                // If no successor is ready, a later tick retries.
                let _ = self.transfer(None);
            }
            return;
        }

        // A peer that has responded has completed a handshake, so its incarnation is known.
        let recorded = self.membership.get(id).map_or(0, |member| member.incarnation);
        let incarnation = self.members.incarnations.get(&id).copied().unwrap_or(recorded);
        let change = if self.membership.is_standby(id) {
            Change::Demote { id, incarnation }
        } else {
            Change::Promote { id, incarnation }
        };

        // If raft-rs rejects the change, the next tick retries.
        let _ = self.propose_change(None, &change);
    }

    /// Returns a member that is waiting to finish joining or to vote, and has been caught up for two election
    /// timeouts.
    fn ready_member(&mut self) -> Option<MemberId> {
        let waiting = self.membership.members().filter(|member| match member.suffrage {
            Suffrage::Learner => true,
            Suffrage::Nonvoter => !member.standby,
            Suffrage::Voter => false,
        });
        let caught_up = waiting.map(|member| member.id).filter(|id| self.is_caught_up(*id));
        let since = |id| self.members.caught_up_since.get(&id).copied().unwrap_or(self.tick);
        self.members.caught_up_since = caught_up.map(|id| (id, since(id))).collect();

        // The founder of a new cluster remains its only voter until all others can follow, so that it can still
        // replace one whose start has failed. No client is served yet, so the waiting period would protect nobody.
        if self.members.caught_up_since.len() < self.membership.still_awaited() {
            return None;
        }
        let wait = if self.membership.is_forming() { 0 } else { u64::from(self.settings.election_ticks) * 2 };

        // `is_live` stays true for a while after a member has died, and promoting a dead member could cost
        // the quorum. Require a response from after both the waiting period and the previous change.
        let Members { caught_up_since, last_contact, last_step, .. } = &self.members;
        for (id, since) in caught_up_since {
            let earliest = (since + wait).max(*last_step);
            if last_contact.get(id).is_some_and(|heard| *heard >= earliest) {
                return Some(*id);
            }
        }
        None
    }

    /// Returns the next standby to lose its vote, if the active site can form a quorum alone. Dead ones go first,
    /// which keeps a live quorum at every step, and the leader goes last.
    fn voter_to_demote(&self) -> Option<MemberId> {
        let membership = &self.membership;
        let voting = membership.active().filter(|id| membership.is_voter(*id) && self.is_live(*id)).count();

        // Wait until a majority of the active site is live and votes, and no caught-up member awaits its own
        // change.
        if voting <= membership.active().count() / 2 || !self.members.caught_up_since.is_empty() {
            return None;
        }

        let standbys = membership.voters().filter(|id| membership.is_standby(*id));
        standbys.min_by_key(|id| (*id == self.member, self.is_live(*id)))
    }

    /// Proposes the address of a member that responds at a different one than the log records.
    pub(super) fn update_addresses(&mut self) {
        // A sole member has no peer that could confirm the address that it advertises.
        let is_alone = self.membership.members().count() == 1;
        let unconfirmed = if is_alone { self.members.advertised.as_ref() } else { None };

        let moved = self.membership.members().find_map(|member| {
            let address = self.members.addresses.get(&member.id).or(unconfirmed)?;

            // A stale DNS record can lead to a member under the name of another.
            let is_taken = self.membership.members().any(|other| other.address == *address);
            (!is_taken && self.is_live(member.id))
                .then(|| Change::Move { id: member.id, address: address.clone() })
        });
        if let Some(change) = moved
            && self.check_can_change().is_ok()
        {
            // If raft-rs rejects the change, the next tick retries.
            let _ = self.propose_change(None, &change);
        }
    }

    /// Updates `Status::peers`.
    pub(super) fn update_peers(&mut self) {
        if !self.tick.is_multiple_of(PEER_UPDATE_TICKS) {
            return;
        }

        let mut peers = BTreeMap::new();
        for (&id, progress) in self.raw.raft.prs().iter().filter(|(id, _)| **id != self.member) {
            let matched = progress.matched;
            let advances = matched >= self.raw.raft.raft_log.last_index()
                || self.peers.get(&id).is_none_or(|before| before.matched < matched)
                || self.snapshots.is_served(id, self.tick.saturating_sub(PEER_UPDATE_TICKS));
            if advances {
                self.members.last_advance.insert(id, self.tick);
            }

            let stalled = self.members.last_advance.get(&id).is_none_or(|at| self.tick - at > STALL_TICKS);
            let live = self.is_live(id);
            peers.insert(id, PeerProgress { matched, live, healthy: live && !stalled });
        }
        self.peers = Arc::new(peers);
    }

    /// Returns whether a member is live and its log is within `promotion_lag_max` entries of the leader's.
    fn is_caught_up(&self, id: MemberId) -> bool {
        let last = self.raw.raft.raft_log.last_index();
        if !self.is_live(id) {
            return false;
        }
        let Some(progress) = self.raw.raft.prs().get(id) else { return false };

        // On an idle cluster, a follower stays in `Probe` after installing a snapshot, so that state also
        // counts as caught up.
        progress.state != ProgressState::Snapshot
            && progress.matched > 0
            && progress.matched + self.settings.promotion_lag_max >= last
    }

    /// Returns the match index of the slowest live follower, or `None` if this member is not the leader. A
    /// follower that is fetching a snapshot counts as being at the snapshot's index.
    pub(super) fn slowest_live_match(&self) -> Option<u64> {
        if !self.is_leader() {
            return None;
        }

        let progress = self.raw.raft.prs().iter();
        let live = progress.filter(|(id, _)| **id != self.member && self.is_live(**id));
        live.map(|(_, progress)| progress.matched.max(progress.pending_snapshot)).min()
    }

    /// Returns whether `id` is this member, or has responded within the last two election timeouts.
    pub(super) fn is_live(&self, id: MemberId) -> bool {
        if id == self.member {
            return true;
        }

        let Some(heard) = self.members.last_contact.get(&id) else { return false };
        self.tick.saturating_sub(*heard) <= self.election_timeout() * 2
    }

    fn would_have_quorum_without(&self, id: MemberId) -> bool {
        let remaining: Vec<MemberId> = self.membership.voters().filter(|voter| *voter != id).collect();
        let live = remaining.iter().filter(|voter| self.is_live(**voter)).count();
        live > remaining.len() / 2
    }
}
