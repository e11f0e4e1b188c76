//! What a member knows about its cluster and itself.

use std::collections::BTreeMap;
use std::sync::Arc;

use raft::StateRole;

use crate::entry::EntryId;
use crate::membership::{MemberId, Membership};

/// The role of a member in its term.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// With or without a vote.
    Follower,
    /// Stands for election, or asks first whether it could win.
    Candidate,
    Leader,
}

impl From<StateRole> for Role {
    fn from(state: StateRole) -> Self {
        match state {
            StateRole::Follower => Self::Follower,
            StateRole::Candidate | StateRole::PreCandidate => Self::Candidate,
            StateRole::Leader => Self::Leader,
        }
    }
}

/// The status of a member, as seen by itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    pub term: u64,
    pub role: Role,
    /// The leader, as far as this member knows.
    pub leader: Option<MemberId>,
    /// This member knows no leader and has no entry of its present term, so it has not helped any present
    /// leader to commit. If more than half of the voters say this, there is no leader, even if they were
    /// asked at different times.
    pub leaderless: bool,
    /// The term in which this member leads and has applied the term's first entry. Only then may it act as
    /// leader.
    pub leader_ready_term: Option<u64>,
    /// This member leads and is handing leadership to another member. Until that has ended, it refuses
    /// proposals as busy.
    pub handing_over: bool,
    pub applied: EntryId,
    /// The last index that is known to be committed.
    pub commit: u64,
    /// The members at `applied`.
    pub membership: Arc<Membership>,
    /// The progress of the other members, if this member leads. Updated about once a second.
    pub peers: Arc<BTreeMap<MemberId, PeerProgress>>,
    /// This member has been removed from the cluster.
    pub removed: bool,
}

/// The progress of one member, as its leader sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerProgress {
    /// The last index up to which the member's log is known to equal the leader's.
    pub matched: u64,
    /// Whether the member was heard within two election time-outs.
    pub live: bool,
}

impl Status {
    /// The status of a member before its first term.
    pub fn new(membership: Arc<Membership>) -> Self {
        Self {
            term: 0,
            role: Role::Follower,
            leader: None,
            leaderless: false,
            leader_ready_term: None,
            handing_over: false,
            applied: EntryId::default(),
            commit: 0,
            membership,
            peers: Arc::default(),
            removed: false,
        }
    }
}
