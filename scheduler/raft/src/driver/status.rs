//! A member's view of its own Raft state and of the cluster.

use std::collections::BTreeMap;
use std::sync::Arc;

use raft::StateRole;

use crate::entry::EntryId;
use crate::membership::{MemberId, Membership};

/// The role of a member in its term.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// Of any suffrage.
    Follower,
    /// A candidate or a pre-candidate.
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

/// A member's local Raft status.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    pub term: u64,
    pub role: Role,
    /// The last known leader.
    pub leader: Option<MemberId>,
    /// Whether this is a voter that knows no leader and has no log entry from its current term, so it has not helped
    /// any current leader commit. If a majority of voters report this, even at different times, the cluster
    /// has no leader.
    pub leaderless: bool,
    /// The term in which this member is the leader and has applied the term's first entry. It must not act as
    /// leader before that, nor while it is fenced or the cluster is forming. Once cleared, this is not set again in
    /// the same term.
    pub leader_ready_term: Option<u64>,
    /// This voter has had no response from the other site within [`Membership::fence_after`]. As the leader, it
    /// accepts only membership changes.
    pub fenced: bool,
    /// A leadership transfer is in progress. Proposals are rejected as busy until it ends.
    pub transferring: bool,
    pub applied: EntryId,
    /// The last index that is known to be committed.
    pub commit: u64,
    /// The last entry in this member's log.
    pub last: EntryId,
    /// The membership as of `applied`.
    pub membership: Arc<Membership>,
    /// Replication progress of the other members, if this member is the leader. Updated about once a second.
    pub peers: Arc<BTreeMap<MemberId, PeerProgress>>,
    /// This member has been removed from the cluster.
    pub removed: bool,
}

/// A follower's replication progress, as tracked by the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerProgress {
    /// The last index up to which the member's log is known to equal the leader's.
    pub matched: u64,
    /// Whether the member has responded within the last two election timeouts.
    pub live: bool,
    /// Whether the member is live, and its log is up to date or has advanced in the last 15 seconds.
    pub healthy: bool,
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
            fenced: false,
            transferring: false,
            applied: EntryId::default(),
            commit: 0,
            last: EntryId::default(),
            membership,
            peers: Arc::default(),
            removed: false,
        }
    }
}
