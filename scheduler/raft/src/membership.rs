//! The members of the cluster. Changes go through the log one at a time, and are applied in its order.

use std::collections::BTreeMap;

use prost::Message as _;
use prost::bytes::Bytes;
use protobuf::Message as _;
use raft::eraftpb::{ConfChange, ConfChangeType, ConfState, Entry};

use crate::peer;

/// The id of a member, from a counter. Ids are never used again and never 0.
pub type MemberId = u64;

/// Whether a member's vote counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standing {
    /// The vote counts for elections and commits.
    Voter,
    /// The member only follows.
    Learner,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    pub id: MemberId,
    /// The member's address for peers, as `host:port`.
    pub address: String,
    pub standing: Standing,
    /// The incarnation with which a later member got its vote, so that also members that it has never met refuse another one.
    /// 0 for the first members, which have met each other, and for learners.
    pub incarnation: u64,
}

/// All members at one place in the log.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Membership {
    members: BTreeMap<MemberId, Member>,
    next_id: MemberId,
}

/// A change of the membership, as written in the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// Adds a member without a vote.
    AddLearner {
        /// Must be the next id of the counter.
        id: MemberId,
        /// The member's address for peers, as `host:port`.
        address: String,
    },
    /// Makes a learner a voter.
    Promote { id: MemberId, incarnation: u64 },
    /// Removes a member for good.
    Remove { id: MemberId },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("not a list of members")]
pub struct NotAMembership;

impl Membership {
    /// The first members of a cluster. All of them vote.
    pub fn first(members: impl IntoIterator<Item = (MemberId, String)>) -> Self {
        let members: BTreeMap<_, _> = members
            .into_iter()
            .map(|(id, address)| (id, Member { id, address, standing: Standing::Voter, incarnation: 0 }))
            .collect();
        let next_id = members.keys().next_back().map_or(1, |last| last + 1);
        Self { members, next_id }
    }

    /// The only member of a restored cluster. Later members get ids from `next_id` on.
    pub fn alone(id: MemberId, address: String, next_id: MemberId) -> Self {
        let first = Self::first([(id, address)]);
        Self { next_id: first.next_id.max(next_id), ..first }
    }

    /// All members, ordered by id.
    pub fn members(&self) -> impl Iterator<Item = &Member> {
        self.members.values()
    }

    pub fn get(&self, id: MemberId) -> Option<&Member> {
        self.members.get(&id)
    }

    /// The ids of the voters, in order.
    pub fn voters(&self) -> impl Iterator<Item = MemberId> + '_ {
        self.members().filter(|member| member.standing == Standing::Voter).map(|member| member.id)
    }

    /// The ids of the learners, in order.
    pub fn learners(&self) -> impl Iterator<Item = MemberId> + '_ {
        self.members().filter(|member| member.standing == Standing::Learner).map(|member| member.id)
    }

    pub fn next_id(&self) -> MemberId {
        self.next_id
    }

    /// Whether this id was given out and its member was removed.
    pub fn was_removed(&self, id: MemberId) -> bool {
        (1..self.next_id).contains(&id) && !self.members.contains_key(&id)
    }

    /// Makes the change if it is valid here, and returns whether it was. All members return the same.
    pub fn apply(&mut self, change: &Change) -> bool {
        match change {
            Change::AddLearner { id, address } => {
                if *id != self.next_id {
                    return false;
                }
                let member =
                    Member { id: *id, address: address.clone(), standing: Standing::Learner, incarnation: 0 };
                self.members.insert(*id, member);
                self.next_id += 1;
                true
            }
            Change::Promote { id, incarnation } => match self.members.get_mut(id) {
                Some(member) if member.standing == Standing::Learner => {
                    member.standing = Standing::Voter;
                    member.incarnation = *incarnation;
                    true
                }
                Some(_) | None => false,
            },
            Change::Remove { id } => {
                let last_voter = self.voters().all(|voter| voter == *id);
                !last_voter && self.members.remove(id).is_some()
            }
        }
    }

    /// The form that raft uses.
    pub fn conf_state(&self) -> ConfState {
        ConfState::from((self.voters().collect::<Vec<_>>(), self.learners().collect::<Vec<_>>()))
    }

    /// The form in which the membership is sent and stored.
    pub fn to_proto(&self) -> peer::Membership {
        let members = self.members().map(member_to_proto).collect();
        peer::Membership { members, next_id: self.next_id }
    }

    /// Reads the result of [`Membership::to_proto`].
    pub fn from_proto(proto: &peer::Membership) -> Result<Self, NotAMembership> {
        let mut members = BTreeMap::new();
        for member in &proto.members {
            if member.id == 0 || member.id >= proto.next_id {
                return Err(NotAMembership);
            }
            let standing = if member.learner { Standing::Learner } else { Standing::Voter };
            let (id, address, incarnation) = (member.id, member.address.clone(), member.incarnation);
            members.insert(id, Member { id, address, standing, incarnation });
        }
        Ok(Self { members, next_id: proto.next_id })
    }
}

impl Change {
    /// The form in which raft proposes the change.
    pub(crate) fn to_conf_change(&self) -> ConfChange {
        let mut change = ConfChange::default();
        match self {
            Self::AddLearner { id, address } => {
                change.set_change_type(ConfChangeType::AddLearnerNode);
                change.node_id = *id;
                let member =
                    Member { id: *id, address: address.clone(), standing: Standing::Learner, incarnation: 0 };
                change.set_context(Bytes::from(member_to_proto(&member).encode_to_vec()));
            }
            Self::Promote { id, incarnation } => {
                change.set_change_type(ConfChangeType::AddNode);
                change.node_id = *id;
                let member = peer::Member { id: *id, incarnation: *incarnation, ..peer::Member::default() };
                change.set_context(Bytes::from(member.encode_to_vec()));
            }
            Self::Remove { id } => {
                change.set_change_type(ConfChangeType::RemoveNode);
                change.node_id = *id;
            }
        }
        change
    }

    /// Reads a change from a log entry; `None` if this release writes no such change.
    pub(crate) fn from_entry(entry: &Entry) -> Option<Self> {
        let change = ConfChange::parse_from_bytes(&entry.data).ok()?;
        let id = change.node_id;
        match change.get_change_type() {
            ConfChangeType::AddLearnerNode => {
                let member = peer::Member::decode(change.context.as_ref()).ok()?;
                Some(Self::AddLearner { id, address: member.address })
            }
            ConfChangeType::AddNode => {
                let member = peer::Member::decode(change.context.as_ref()).ok()?;
                Some(Self::Promote { id, incarnation: member.incarnation })
            }
            ConfChangeType::RemoveNode => Some(Self::Remove { id }),
        }
    }
}

fn member_to_proto(member: &Member) -> peer::Member {
    peer::Member {
        id: member.id,
        address: member.address.clone(),
        learner: member.standing == Standing::Learner,
        incarnation: member.incarnation,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn three() -> Membership {
        Membership::first((1..=3).map(|id| (id, format!("10.0.0.{id}:7002"))))
    }

    #[test]
    fn an_id_is_never_given_out_twice() {
        let mut members = three();
        assert!(members.apply(&Change::AddLearner { id: 4, address: "a:1".into() }));
        assert!(members.apply(&Change::Remove { id: 4 }));
        assert!(!members.apply(&Change::AddLearner { id: 4, address: "a:1".into() }));
        assert!(members.apply(&Change::AddLearner { id: 5, address: "a:1".into() }));
        assert!(members.was_removed(4));
    }

    #[test]
    fn the_last_voter_stays() {
        let mut members = Membership::first([(1, "a:1".to_owned())]);
        assert!(members.apply(&Change::AddLearner { id: 2, address: "b:1".into() }));
        assert!(!members.apply(&Change::Remove { id: 1 }));
        assert!(members.apply(&Change::Promote { id: 2, incarnation: 7 }));
        assert!(members.apply(&Change::Remove { id: 1 }));
        assert!(!members.apply(&Change::Remove { id: 2 }));
    }

    #[test]
    fn a_membership_reads_back_from_its_bytes() {
        let mut members = three();
        members.apply(&Change::AddLearner { id: 4, address: "a:1".into() });
        members.apply(&Change::Promote { id: 4, incarnation: 7 });
        assert_eq!(Membership::from_proto(&members.to_proto()), Ok(members));
    }
}
