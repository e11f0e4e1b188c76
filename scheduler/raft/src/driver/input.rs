//! Everything that can happen to a driver.

use prost::bytes::Bytes;
use raft::eraftpb::Message;

use crate::entry::EntryId;
use crate::membership::{Change, MemberId, Membership};
use crate::storage::snapshots::Manifest;

#[derive(Debug)]
pub enum Input<O> {
    Tick,
    /// The process was suspended or starved, and this many ticks were skipped.
    TicksMissed {
        ticks: u64,
    },
    /// From a peer whose identity was checked.
    Message(Message),
    /// A peer and this member have told each other their identities. Both will remember this after a crash.
    Met {
        peer: MemberId,
        incarnation: u64,
    },
    Unreachable {
        peer: MemberId,
    },
    /// A request to put data into the log.
    Propose {
        /// Names the request in its answer; chosen by the caller.
        request: u64,
        /// The term for which the data was made. The driver refuses it in any other term.
        term: u64,
        /// The data for the state machine; not empty.
        data: Bytes,
    },
    /// A request for a linearizable read.
    Read {
        /// Names the request in its answer.
        request: u64,
    },
    /// A request to change the membership.
    Change {
        /// Names the request in its answer.
        request: u64,
        change: ChangeRequest,
    },
    /// A request to hand leadership to another member.
    Transfer {
        /// Names the request in its answer.
        request: u64,
        /// The new leader; `None` for the live voter with the most of the log.
        to: Option<MemberId>,
    },
    /// This batch and all earlier ones are durable.
    Persisted {
        number: u64,
    },
    /// The applier has done a piece of work.
    Applied(Applied<O>),
    /// A snapshot of this member's state is complete and durable.
    SnapshotBuilt(Manifest),
    /// The snapshot that [`Output::fetch`](super::Output::fetch) asked for is complete and durable.
    SnapshotFetched(Manifest),
    /// The snapshot that [`Output::fetch`](super::Output::fetch) asked for is not available.
    SnapshotNotFetched {
        /// The last entry that the snapshot covers.
        entry: EntryId,
    },
    /// A peer has received a chunk of a snapshot.
    SnapshotServed {
        peer: MemberId,
    },
    /// A peer asked for a chunk of a snapshot that is no longer here.
    SnapshotMissing {
        peer: MemberId,
        /// The index of the last entry that the snapshot covers.
        index: u64,
    },
    /// The message about a snapshot did not reach a peer.
    SnapshotFailed {
        peer: MemberId,
    },
}

/// The result of a piece of work.
#[derive(Debug)]
pub struct Applied<O> {
    /// The last entry that the state machine has applied.
    pub entry: EntryId,
    /// Outcomes of the proposals among the entries, in order.
    pub outcomes: Vec<(EntryId, O)>,
    /// Changes of the membership among the entries, in order, and whether each was made.
    pub changes: Vec<(EntryId, Change, bool)>,
    /// The last term whose first entry was among the entries.
    pub term_started: Option<u64>,
    pub entries: u64,
    /// The size of the entries.
    pub bytes: u64,
    /// Set if a snapshot replaced the state: the members in that snapshot.
    pub installed: Option<Membership>,
}

/// A requested change of the membership.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ChangeRequest {
    /// Adds a member as a learner. The learner becomes a voter by itself once it has caught up.
    Add {
        /// The member's address for peers, as `host:port`.
        address: String,
    },
    /// Makes a learner a voter now.
    Promote { id: MemberId },
    /// Removes a member for good.
    Remove { id: MemberId },
}
