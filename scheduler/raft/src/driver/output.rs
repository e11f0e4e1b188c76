//! Outputs of the Raft driver: I/O to perform, responses and errors.

use std::sync::Arc;

use raft::eraftpb::{Entry, Message};

use super::Status;
use crate::entry::EntryId;
use crate::membership::{MemberId, Membership};
use crate::storage::log::WriteBatch;
use crate::storage::snapshots::Manifest;

/// The actions to perform after a turn.
#[derive(Debug)]
pub struct Output<O> {
    /// Messages to send immediately, in order for each recipient.
    pub messages: Vec<Message>,
    /// Batches to write, in order. Report each with [`super::Input::Persisted`], then send its messages.
    pub writes: Vec<WriteBatch>,
    /// Work items to pass to the applier, in order. Report each with [`super::Input::Applied`].
    pub work: Vec<Work>,
    pub responses: Vec<Response<O>>,
    /// A snapshot to fetch. Cancels any fetch in progress.
    pub fetch: Option<Fetch>,
    /// Set if a follower needs a newer snapshot than the latest local one.
    pub snapshot_requested: bool,
    /// The new status, if it has changed.
    pub status: Option<Status>,
}

impl<O> Default for Output<O> {
    fn default() -> Self {
        Self {
            messages: Vec::new(),
            writes: Vec::new(),
            work: Vec::new(),
            responses: Vec::new(),
            fetch: None,
            snapshot_requested: false,
            status: None,
        }
    }
}

/// A work item for the applier.
#[derive(Debug, Clone)]
pub enum Work {
    /// The next committed entries.
    Entries(Vec<Entry>),
    /// Replace the state with this snapshot, which is complete and durable.
    Install(Manifest),
}

/// A snapshot to fetch from a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fetch {
    pub from: MemberId,
    pub manifest: Manifest,
}

#[derive(Debug)]
pub enum Response<O> {
    /// The response to a proposal: the ID of its log entry, and its outcome.
    Proposal {
        request: u64,
        result: Result<(EntryId, O), ProposeError>,
    },
    /// The response to a read: the read index. Once that index is applied, the state reflects everything that
    /// was committed when the read was requested.
    Read {
        request: u64,
        result: Result<u64, ReadError>,
    },
    Change {
        request: u64,
        result: Result<ChangeResult, ChangeError>,
    },
    /// The response to a transfer request: the member to which leadership is being transferred.
    Transfer {
        request: u64,
        result: Result<MemberId, TransferError>,
    },
}

/// A completed membership change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChangeResult {
    /// The member that was added or removed, or else the leader.
    pub id: MemberId,
    /// The membership after the change.
    pub membership: Arc<Membership>,
}

/// A proposal was rejected, or its outcome is unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// This member is not the leader in the proposal's term. The proposal had no effect.
    #[error("this server is not the leader in the proposal's term")]
    NotLeader {
        /// The last known leader.
        leader: Option<MemberId>,
    },
    /// Too many proposals are pending. The proposal had no effect.
    #[error("too many pending proposals; retry in {retry_after_ms} ms")]
    Busy { retry_after_ms: u64 },
    /// The data exceeds the maximum entry size. The proposal had no effect.
    #[error("proposal is too large: {bytes} bytes (limit {max})")]
    TooLarge { bytes: usize, max: usize },
    /// Leadership was lost before the entry was applied, so it may or may not take effect. Retry with the
    /// same idempotency key.
    #[error("leadership changed and the outcome is unknown; retry with the same idempotency key")]
    Unknown,
    /// This member is shutting down. The proposal may be in the log.
    #[error("this server is shutting down; retry with the same idempotency key")]
    Stopped,
}

/// A linearizable read failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    #[error("this server is not the leader")]
    NotLeader {
        /// The last known leader.
        leader: Option<MemberId>,
    },
    #[error("timed out waiting for a quorum to confirm leadership")]
    Timeout,
    #[error("too many pending reads; retry in {retry_after_ms} ms")]
    Busy { retry_after_ms: u64 },
    #[error("this server is shutting down")]
    Stopped,
}

/// A membership change failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    #[error("this server is not the leader")]
    NotLeader {
        /// The last known leader.
        leader: Option<MemberId>,
    },
    /// Another change is pending, or the leader has not yet applied an entry of its term.
    #[error("another membership change is in progress")]
    InProgress,
    #[error("server {id} not found")]
    NoSuchMember { id: MemberId },
    #[error("at least one server must remain at the active site")]
    NoActiveMember,
    #[error("no standby responds, so the cluster would stop at once; see `berth operator standby`")]
    WouldFence,
    #[error(
        "the new voters must be exactly the standbys; to leave one out, first remove it with `berth operator remove ID`"
    )]
    NotTheStandbys,
    /// The member lags too far behind to be a useful voter.
    #[error("server {id} does not respond or has not caught up")]
    NotCaughtUp { id: MemberId },
    #[error("address is already in use by server {id}")]
    AddressTaken {
        /// The member that has the address.
        id: MemberId,
    },
    /// Too few of the remaining voters have responded recently.
    #[error("cannot remove server {id}: the remaining live servers would not form a quorum")]
    NoLiveQuorum {
        /// The member to remove.
        id: MemberId,
    },
    /// The leader cannot remove itself.
    #[error("server {id} is the leader; transfer leadership first")]
    IsLeader { id: MemberId },
    /// Leadership was lost, so the change may or may not take effect.
    #[error("leadership changed and the outcome is unknown")]
    Unknown,
    #[error("this server is shutting down")]
    Stopped,
}

/// A leadership transfer failed to start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TransferError {
    #[error("this server is not the leader")]
    NotLeader {
        /// The last known leader.
        leader: Option<MemberId>,
    },
    #[error("no live voter to transfer leadership to")]
    NoSuccessor,
    #[error("this server is shutting down")]
    Stopped,
}
