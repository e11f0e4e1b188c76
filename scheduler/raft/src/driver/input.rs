//! Inputs to the Raft driver.

use std::collections::BTreeSet;

use prost::bytes::Bytes;
use raft::eraftpb::Message;

use crate::entry::EntryId;
use crate::membership::{Change, MemberId, Membership};
use crate::storage::snapshots::Manifest;

/// Everything that can happen to a member: time passing, messages, requests, and completed I/O.
#[derive(Debug)]
pub enum Input<O> {
    Tick,
    /// The process was suspended or starved, and this many ticks were skipped.
    TicksMissed {
        ticks: u64,
    },
    /// A Raft message from an authenticated peer.
    Message(Message),
    /// A handshake with a peer has completed, and both sides have persisted the other's identity.
    HandshakeCompleted {
        peer: MemberId,
        incarnation: u64,
    },
    /// This member advertises this address. It is recorded only while there are no peers to confirm it.
    Listening {
        address: String,
    },
    /// A handshake has shown that a member, possibly this one, can be reached at this address.
    Located {
        member: MemberId,
        address: String,
    },
    Unreachable {
        peer: MemberId,
    },
    /// A request to append data to the log.
    Propose {
        /// Caller-chosen ID, echoed in the response.
        request: u64,
        /// The term in which the proposal is valid. The proposal is rejected in any other term.
        term: u64,
        /// Payload for the state machine. Must not be empty.
        data: Bytes,
    },
    /// A request for a linearizable read.
    Read {
        /// Request ID, echoed in the response.
        request: u64,
    },
    /// A request to change the membership.
    Change {
        /// Request ID, echoed in the response.
        request: u64,
        change: ChangeRequest,
    },
    /// A request to transfer leadership.
    Transfer {
        /// Request ID, echoed in the response.
        request: u64,
        /// The new leader. `None` selects the most up-to-date live voter.
        to: Option<MemberId>,
    },
    /// The write batch with this number and all earlier ones are durable.
    Persisted {
        number: u64,
    },
    /// The applier has completed a [`Work`](super::Work) item.
    Applied(Applied<O>),
    /// A locally built snapshot is complete and durable.
    SnapshotBuilt(Manifest),
    /// The snapshot requested by [`Output::fetch`](super::Output::fetch) is complete and durable.
    SnapshotFetched(Manifest),
    /// The snapshot requested by [`Output::fetch`](super::Output::fetch) could not be fetched.
    SnapshotFetchFailed {
        /// The last entry that the snapshot covers.
        entry: EntryId,
    },
    /// A peer has received a chunk of a snapshot.
    SnapshotServed {
        peer: MemberId,
    },
    /// A peer requested a chunk of a snapshot that no longer exists.
    SnapshotMissing {
        peer: MemberId,
        /// The index of the last entry that the snapshot covers.
        index: u64,
    },
    /// A snapshot message could not be delivered to a peer.
    SnapshotFailed {
        peer: MemberId,
    },
}

/// The result of a [`Work`](super::Work) item.
#[derive(Debug)]
pub struct Applied<O> {
    /// The last entry that the state machine has applied.
    pub entry: EntryId,
    /// Outcomes of the proposals among the entries, in order.
    pub outcomes: Vec<(EntryId, O)>,
    /// The membership changes among the entries, in order. The flag is true if the change took effect.
    pub changes: Vec<(EntryId, Change, bool)>,
    /// The latest term whose first entry was applied in this work item, if any.
    pub term_started: Option<u64>,
    pub entries: u64,
    /// Total size of the entries.
    pub bytes: u64,
    /// The snapshot's membership, if a snapshot replaced the state.
    pub installed: Option<Membership>,
}

/// A requested membership change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ChangeRequest {
    /// Adds a learner, which is promoted automatically once it has caught up.
    Add {
        /// Peer address, as `host:port`.
        address: String,
    },
    /// Adds a learner to the standby site. It does not vote until a switchover.
    AddStandby { address: String },
    /// Adds a learner. Unlike the requests above, it fails if one has this address, so it never returns an ID twice.
    Admit { address: String, standby: bool },
    /// Removes a member only if it is still a learner.
    RemoveLearner { id: MemberId },
    /// Starts a switchover, after which exactly these members vote and all others are standbys. This and any later
    /// leader carry it out without further requests.
    SwitchOver { to: BTreeSet<MemberId> },
    /// Removes a member permanently.
    Remove { id: MemberId },
    /// Changes [`Membership::fence_after`]. Rejected if the leader would be fenced at once.
    SetFenceAfter { millis: Option<u32> },
}
