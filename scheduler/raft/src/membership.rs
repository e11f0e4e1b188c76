//! Cluster membership. Changes go through the log one at a time and are applied in log order.
//!
//! A member is one server of the Raft group. A cluster can span two sites: the members of the *active* site
//! vote, and those of the *standby* site only replicate the log. A new member starts as a learner. Once it
//! has caught up, the leader makes it a voter, or a nonvoter if it is a standby.
//!
//! A *switchover* swaps the roles of the sites. Its log entry changes only the `standby` flags, and the
//! leader then promotes and demotes one member at a time until the votes match the flags.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use prost::Message as _;
use prost::bytes::Bytes;
use protobuf::Message as _;
use raft::eraftpb::{ConfChange, ConfChangeType, ConfState, Entry};

use crate::peer;

/// A member ID, assigned from a counter. IDs are never reused and never 0.
pub type MemberId = u64;

/// Whether a member votes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Suffrage {
    /// Counts toward the quorum for elections and commits.
    Voter,
    /// Is still joining: replicates the log, but has never caught up.
    Learner,
    /// Has finished joining, and replicates the log without voting.
    Nonvoter,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    pub id: MemberId,
    /// Peer address, as `host:port`.
    pub address: String,
    pub suffrage: Suffrage,
    /// Whether the member belongs to the standby site. The leader changes `suffrage` until exactly the other members
    /// vote (`docs/design/recovery.md#standby-site`).
    pub standby: bool,
    /// The incarnation (data directory ID) that the member had when its suffrage last changed. With it, even
    /// peers that have never connected to the member can detect that its data directory was replaced. 0 for
    /// learners, and for initial members, which have exchanged identities directly.
    pub incarnation: u64,
}

/// The set of members at one log index.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Membership {
    members: BTreeMap<MemberId, Member>,
    next_id: MemberId,
    fence_after_ms: Option<u32>,
    /// The number of members that must finish joining before a new cluster serves. It is 0 for good once they have.
    awaited: u32,
}

/// A membership change, as stored in the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// Adds a non-voting member.
    AddLearner {
        /// Must equal [`Membership::next_id`].
        id: MemberId,
        /// Peer address, as `host:port`.
        address: String,
        standby: bool,
    },
    /// Makes a member a voter.
    Promote { id: MemberId, incarnation: u64 },
    /// Makes a voter or a learner a nonvoter.
    Demote { id: MemberId, incarnation: u64 },
    /// Makes all members standbys except for these. No member's suffrage changes yet.
    SwitchOver { to: BTreeSet<MemberId> },
    /// Removes a member permanently.
    Remove { id: MemberId },
    /// Records a member's new peer address.
    Move { id: MemberId, address: String },
    /// Changes [`Membership::fence_after`].
    SetFenceAfter { millis: Option<u32> },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invalid membership")]
pub struct InvalidMembershipError;

impl Membership {
    /// Creates the initial membership of a cluster, in which all members are voters.
    pub fn initial(members: impl IntoIterator<Item = (MemberId, String)>) -> Self {
        let members: BTreeMap<_, _> = members
            .into_iter()
            .map(|(id, address)| {
                (id, Member { id, address, suffrage: Suffrage::Voter, standby: false, incarnation: 0 })
            })
            .collect();
        let next_id = members.keys().next_back().map_or(1, |last| last + 1);
        Self { members, next_id, fence_after_ms: None, awaited: 0 }
    }

    /// Creates the membership of a cluster that has only its founder, and serves once it has `size` members
    /// (`docs/design/replication.md#forming-a-cluster`).
    pub fn founded(id: MemberId, address: String, size: usize) -> Self {
        let awaited = u32::try_from(size).unwrap_or(u32::MAX);
        let mut membership = Self { awaited, ..Self::initial([(id, address)]) };
        membership.finish_forming();
        membership
    }

    /// Creates the single-member membership of a restored cluster. Later members get IDs starting at
    /// `next_id`.
    pub fn single(id: MemberId, address: String, next_id: MemberId) -> Self {
        let first = Self::initial([(id, address)]);
        Self { next_id: first.next_id.max(next_id), ..first }
    }

    /// All members, ordered by ID.
    pub fn members(&self) -> impl Iterator<Item = &Member> {
        self.members.values()
    }

    pub fn get(&self, id: MemberId) -> Option<&Member> {
        self.members.get(&id)
    }

    /// The IDs of the voters, in order.
    pub fn voters(&self) -> impl Iterator<Item = MemberId> + '_ {
        self.members().filter(|member| member.suffrage == Suffrage::Voter).map(|member| member.id)
    }

    pub fn is_voter(&self, id: MemberId) -> bool {
        self.get(id).is_some_and(|member| member.suffrage == Suffrage::Voter)
    }

    /// The IDs of the members of the standby site, in order.
    pub fn standbys(&self) -> impl Iterator<Item = MemberId> + '_ {
        self.members().filter(|member| member.standby).map(|member| member.id)
    }

    /// The IDs of the members of the active site, which vote or will do so, in order.
    pub fn active(&self) -> impl Iterator<Item = MemberId> + '_ {
        self.members().filter(|member| !member.standby).map(|member| member.id)
    }

    pub fn is_standby(&self, id: MemberId) -> bool {
        self.get(id).is_some_and(|member| member.standby)
    }

    /// Returns `true` while a member of the standby site still votes.
    pub fn is_switching_over(&self) -> bool {
        self.voters().any(|voter| self.is_standby(voter))
    }

    /// The members at the site to which `id` does not belong, except for those that are still joining. A switchover
    /// does not change them.
    pub fn other_site(&self, id: MemberId) -> impl Iterator<Item = MemberId> + '_ {
        let standby = !self.is_standby(id);
        let joined = self.members().filter(|member| member.suffrage != Suffrage::Learner);
        joined.filter(move |member| member.standby == standby).map(|member| member.id)
    }

    /// Returns whether this member can take over from the other site. During a switchover, either site can.
    pub fn may_take_over(&self, id: MemberId) -> bool {
        let joined = self.get(id).filter(|member| member.suffrage != Suffrage::Learner);
        joined.is_some_and(|member| member.standby || self.is_switching_over())
    }

    /// How long a leader keeps serving without a response from the other site. Removing the last standby clears it.
    pub fn fence_after(&self) -> Option<Duration> {
        self.fence_after_ms.map(|millis| Duration::from_millis(millis.into()))
    }

    /// Returns `true` until all servers of a new cluster have joined. Its leader accepts only membership changes.
    pub fn is_forming(&self) -> bool {
        self.awaited > 0
    }

    /// Returns how many more members must finish joining before a new cluster serves.
    pub fn still_awaited(&self) -> usize {
        let joined = self.members().filter(|member| member.suffrage != Suffrage::Learner).count();
        usize::try_from(self.awaited).unwrap_or(usize::MAX).saturating_sub(joined)
    }

    fn finish_forming(&mut self) {
        if self.still_awaited() == 0 {
            self.awaited = 0;
        }
    }

    pub fn next_id(&self) -> MemberId {
        self.next_id
    }

    /// Returns `true` if this ID was assigned and the member has since been removed.
    pub fn was_removed(&self, id: MemberId) -> bool {
        (1..self.next_id).contains(&id) && !self.members.contains_key(&id)
    }

    /// Applies the change if it is valid, and returns whether it was. The result is the same on all members.
    pub fn apply(&mut self, change: &Change) -> bool {
        match change {
            Change::AddLearner { id, address, standby } => {
                if *id != self.next_id {
                    return false;
                }

                let member = Member {
                    id: *id,
                    address: address.clone(),
                    suffrage: Suffrage::Learner,
                    standby: *standby,
                    incarnation: 0,
                };
                self.members.insert(*id, member);
                self.next_id += 1;
                true
            }
            Change::Promote { id, incarnation } => self.set_suffrage(*id, Suffrage::Voter, *incarnation),
            Change::Demote { id, incarnation } => {
                !self.is_last_voter(*id) && self.set_suffrage(*id, Suffrage::Nonvoter, *incarnation)
            }
            Change::SwitchOver { to } => {
                if to.is_empty() || !to.iter().all(|id| self.members.contains_key(id)) {
                    return false;
                }

                for member in self.members.values_mut() {
                    member.standby = !to.contains(&member.id);
                }
                true
            }
            Change::Remove { id } => {
                let is_removed = !self.is_last_voter(*id) && self.members.remove(id).is_some();

                // With `fence_after` set, the leader stops serving unless a standby responds. Once no standby
                // is left it would never serve again, so clear the setting.
                if !self.members().any(|member| member.standby && member.suffrage != Suffrage::Learner) {
                    self.fence_after_ms = None;
                }
                is_removed
            }
            Change::SetFenceAfter { millis } => {
                self.fence_after_ms = *millis;
                true
            }
            Change::Move { id, address } => {
                let Some(member) = self.members.get_mut(id) else { return false };
                member.address.clone_from(address);
                true
            }
        }
    }

    fn is_last_voter(&self, id: MemberId) -> bool {
        self.voters().all(|voter| voter == id)
    }

    fn set_suffrage(&mut self, id: MemberId, suffrage: Suffrage, incarnation: u64) -> bool {
        let Some(member) = self.members.get_mut(&id) else { return false };
        if member.suffrage == suffrage {
            return false;
        }

        member.suffrage = suffrage;
        member.incarnation = incarnation;
        self.finish_forming();
        true
    }

    /// Converts to the raft-rs representation.
    pub fn conf_state(&self) -> ConfState {
        let (voters, others): (Vec<MemberId>, Vec<MemberId>) =
            self.members.keys().copied().partition(|id| self.is_voter(*id));
        ConfState::from((voters, others))
    }

    /// Converts to the wire and storage format.
    pub fn to_proto(&self) -> peer::Membership {
        let members = self.members().map(member_to_proto).collect();
        peer::Membership {
            members,
            next_id: self.next_id,
            fence_after_ms: self.fence_after_ms,
            awaited: self.awaited,
        }
    }

    /// The inverse of [`Membership::to_proto`].
    pub fn from_proto(proto: &peer::Membership) -> Result<Self, InvalidMembershipError> {
        let mut members = BTreeMap::new();
        for member in &proto.members {
            if member.id == 0 || member.id >= proto.next_id {
                return Err(InvalidMembershipError);
            }

            let suffrage = match (member.learner, member.nonvoter) {
                (false, false) => Suffrage::Voter,
                (true, false) => Suffrage::Learner,
                (false, true) => Suffrage::Nonvoter,
                (true, true) => return Err(InvalidMembershipError),
            };

            let id = member.id;
            let address = member.address.clone();
            let incarnation = member.incarnation;
            members.insert(id, Member { id, address, suffrage, standby: member.standby, incarnation });
        }
        Ok(Self {
            members,
            next_id: proto.next_id,
            fence_after_ms: proto.fence_after_ms,
            awaited: proto.awaited,
        })
    }
}

impl Change {
    /// Encodes the change as a raft-rs `ConfChange`, with the details in its `context` field.
    ///
    /// raft-rs has only three change types, and ignores a change whose node ID is 0. The changes that do not
    /// concern raft-rs therefore reuse those types with that ID:
    ///
    /// ```text
    /// change type      with a node ID                               with node ID 0
    /// AddLearnerNode   AddLearner, or Demote if `nonvoter` is set   SetFenceAfter
    /// AddNode          Promote                                      Move
    /// RemoveNode       Remove                                       SwitchOver
    /// ```
    pub(crate) fn to_conf_change(&self) -> ConfChange {
        let mut change = ConfChange::default();
        match self {
            Self::AddLearner { id, address, standby } => {
                change.set_change_type(ConfChangeType::AddLearnerNode);
                change.node_id = *id;
                let member = Member {
                    id: *id,
                    address: address.clone(),
                    suffrage: Suffrage::Learner,
                    standby: *standby,
                    incarnation: 0,
                };
                change.set_context(Bytes::from(member_to_proto(&member).encode_to_vec()));
            }
            Self::Promote { id, incarnation } => {
                change.set_change_type(ConfChangeType::AddNode);
                change.node_id = *id;
                let member = peer::Member { id: *id, incarnation: *incarnation, ..peer::Member::default() };
                change.set_context(Bytes::from(member.encode_to_vec()));
            }
            Self::Demote { id, incarnation } => {
                change.set_change_type(ConfChangeType::AddLearnerNode);
                change.node_id = *id;
                let member =
                    peer::Member { nonvoter: true, incarnation: *incarnation, ..peer::Member::default() };
                change.set_context(Bytes::from(member.encode_to_vec()));
            }
            Self::Remove { id } => {
                change.set_change_type(ConfChangeType::RemoveNode);
                change.node_id = *id;
            }
            // raft-rs knows no sites or addresses, and ignores a change that has no node ID.
            Self::SwitchOver { to } => {
                change.set_change_type(ConfChangeType::RemoveNode);
                let context = peer::SwitchOver { to: to.iter().copied().collect() };
                change.set_context(Bytes::from(context.encode_to_vec()));
            }
            Self::SetFenceAfter { millis } => {
                change.set_change_type(ConfChangeType::AddLearnerNode);
                change.set_context(Bytes::from(
                    peer::SetFenceAfter { fence_after_ms: *millis }.encode_to_vec(),
                ));
            }
            Self::Move { id, address } => {
                change.set_change_type(ConfChangeType::AddNode);
                let member = peer::Member { id: *id, address: address.clone(), ..peer::Member::default() };
                change.set_context(Bytes::from(member.encode_to_vec()));
            }
        }
        change
    }

    /// Decodes a change from a log entry. Returns `None` if this release does not recognize it.
    pub(crate) fn from_entry(entry: &Entry) -> Option<Self> {
        let change = ConfChange::parse_from_bytes(&entry.data).ok()?;
        let id = change.node_id;
        match change.get_change_type() {
            ConfChangeType::AddLearnerNode if id == raft::INVALID_ID => {
                let context = peer::SetFenceAfter::decode(change.context.as_ref()).ok()?;
                Some(Self::SetFenceAfter { millis: context.fence_after_ms })
            }
            ConfChangeType::AddLearnerNode => {
                let member = peer::Member::decode(change.context.as_ref()).ok()?;
                Some(if member.nonvoter {
                    Self::Demote { id, incarnation: member.incarnation }
                } else {
                    Self::AddLearner { id, address: member.address, standby: member.standby }
                })
            }
            ConfChangeType::AddNode => {
                let member = peer::Member::decode(change.context.as_ref()).ok()?;
                Some(match id {
                    raft::INVALID_ID => Self::Move { id: member.id, address: member.address },
                    id => Self::Promote { id, incarnation: member.incarnation },
                })
            }
            ConfChangeType::RemoveNode if id == raft::INVALID_ID => {
                let context = peer::SwitchOver::decode(change.context.as_ref()).ok()?;
                Some(Self::SwitchOver { to: context.to.into_iter().collect() })
            }
            ConfChangeType::RemoveNode => Some(Self::Remove { id }),
        }
    }
}

fn member_to_proto(member: &Member) -> peer::Member {
    peer::Member {
        id: member.id,
        address: member.address.clone(),
        learner: member.suffrage == Suffrage::Learner,
        nonvoter: member.suffrage == Suffrage::Nonvoter,
        standby: member.standby,
        incarnation: member.incarnation,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn three() -> Membership {
        Membership::initial((1..=3).map(|id| (id, format!("10.0.0.{id}:7002"))))
    }

    #[test]
    fn never_reuses_ids() {
        let mut members = three();
        assert!(members.apply(&Change::AddLearner { id: 4, address: "a:1".into(), standby: false }));
        assert!(members.apply(&Change::Remove { id: 4 }));
        assert!(!members.apply(&Change::AddLearner { id: 4, address: "a:1".into(), standby: false }));
        assert!(members.apply(&Change::AddLearner { id: 5, address: "a:1".into(), standby: false }));
        assert!(members.was_removed(4));
    }

    #[test]
    fn cannot_remove_last_voter() {
        let mut members = Membership::initial([(1, "a:1".to_owned())]);
        assert!(members.apply(&Change::AddLearner { id: 2, address: "b:1".into(), standby: false }));
        assert!(!members.apply(&Change::Remove { id: 1 }));
        assert!(members.apply(&Change::Promote { id: 2, incarnation: 7 }));
        assert!(members.apply(&Change::Remove { id: 1 }));
        assert!(!members.apply(&Change::Remove { id: 2 }));
        assert!(!members.apply(&Change::Demote { id: 2, incarnation: 7 }));
    }

    #[test]
    fn joining_standby_does_not_keep_fence_after() {
        let mut members = three();
        for id in [4, 5] {
            assert!(members.apply(&Change::AddLearner { id, address: format!("s:{id}"), standby: true }));
        }
        assert!(members.apply(&Change::Demote { id: 4, incarnation: 7 }));
        assert!(members.apply(&Change::SetFenceAfter { millis: Some(5_000) }));
        assert!(members.apply(&Change::Remove { id: 4 }));
        assert_eq!(members.fence_after(), None);
    }

    #[test]
    fn membership_round_trips() {
        let mut members = three();
        members.apply(&Change::AddLearner { id: 4, address: "a:1".into(), standby: false });
        members.apply(&Change::Promote { id: 4, incarnation: 7 });
        assert!(members.apply(&Change::SwitchOver { to: [4].into() }));
        assert!(members.apply(&Change::Demote { id: 1, incarnation: 8 }));
        assert!(members.apply(&Change::SetFenceAfter { millis: Some(5_000) }));
        assert_eq!(Membership::from_proto(&members.to_proto()), Ok(members));
    }
}
