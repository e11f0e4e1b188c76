//! What a driver asks for, and its answers.

use std::sync::Arc;

use raft::eraftpb::{Entry, Message};

use super::Status;
use crate::entry::EntryId;
use crate::membership::{MemberId, Membership};
use crate::storage::log::WriteBatch;
use crate::storage::snapshots::Manifest;

/// What to do after a turn.
#[derive(Debug)]
pub struct Output<O> {
    /// Send these now, in this order for each receiver.
    pub messages: Vec<Message>,
    /// Write these in this order. Report each with [`super::Input::Persisted`], then send its messages.
    pub writes: Vec<WriteBatch>,
    /// Give these to the applier in this order. Report each with [`super::Input::Applied`].
    pub work: Vec<Work>,
    pub answers: Vec<Answer<O>>,
    /// A snapshot to fetch. It replaces one that is still being fetched.
    pub fetch: Option<Fetch>,
    /// A follower needs a newer snapshot than the newest here.
    pub snapshot_wanted: bool,
    /// The new status, if it has changed.
    pub status: Option<Status>,
}

impl<O> Default for Output<O> {
    fn default() -> Self {
        Self {
            messages: Vec::new(),
            writes: Vec::new(),
            work: Vec::new(),
            answers: Vec::new(),
            fetch: None,
            snapshot_wanted: false,
            status: None,
        }
    }
}

/// A piece of work for the applier.
#[derive(Debug, Clone)]
pub enum Work {
    /// Committed entries that follow those of the work before.
    Entries(Vec<Entry>),
    /// Replace the state by that of this snapshot, which is complete and durable.
    Install(Manifest),
}

/// A snapshot that a peer offers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fetch {
    pub from: MemberId,
    pub manifest: Manifest,
}

#[derive(Debug)]
pub enum Answer<O> {
    /// To a proposal: the place of its entry in the log, and its outcome.
    Proposal {
        request: u64,
        result: Result<(EntryId, O), ProposeError>,
    },
    /// To a read: an index. A state that includes this index shows everything that was committed when the
    /// read was requested.
    Read {
        request: u64,
        result: Result<u64, ReadError>,
    },
    Change {
        request: u64,
        result: Result<ChangeDone, ChangeError>,
    },
    /// To a transfer of leadership: the transfer to this member has begun.
    Transfer {
        request: u64,
        result: Result<MemberId, TransferError>,
    },
}

/// A change of the membership that was made.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChangeDone {
    /// The member that was added, promoted or removed.
    pub id: MemberId,
    /// The members after the change.
    pub membership: Arc<Membership>,
}

/// Why a proposal was refused, or has no known outcome.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// This member does not lead, or leads in another term than the proposal's. Nothing was done.
    #[error("this member does not lead in the proposal's term")]
    NotLeader {
        /// The leader, as far as this member knows.
        leader: Option<MemberId>,
    },
    /// Too many proposals are in progress. Nothing was done.
    #[error("too many proposals are under way; try again in {retry_after_ms} ms")]
    Busy { retry_after_ms: u64 },
    /// The data is longer than an entry may be. Nothing was done.
    #[error("the proposal has {bytes} bytes, {max} are allowed")]
    TooLarge { bytes: usize, max: usize },
    /// Leadership was lost before the entry was applied. The entry may still be applied, or never. Ask again
    /// with the same key.
    #[error("leadership changed before the outcome was known; ask again with the same key")]
    Unknown,
    /// This member is shutting down. The proposal may be in the log.
    #[error("this member is shutting down; ask again with the same key")]
    Stopped,
}

/// Why a read was not confirmed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    #[error("this member does not lead")]
    NotLeader {
        /// The leader, as far as this member knows.
        leader: Option<MemberId>,
    },
    #[error("a majority did not confirm in time that this member leads")]
    Timeout,
    #[error("too many requests wait; try again in {retry_after_ms} ms")]
    Busy { retry_after_ms: u64 },
    #[error("this member is shutting down")]
    Stopped,
}

/// Why the membership was not changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    #[error("this member does not lead")]
    NotLeader {
        /// The leader, as far as this member knows.
        leader: Option<MemberId>,
    },
    /// Another change is not finished, or this leader has not yet applied an entry of its term.
    #[error("another change of the membership is under way")]
    InProgress,
    #[error("there is no member {id}")]
    NoSuchMember { id: MemberId },
    #[error("member {id} votes already")]
    AlreadyVoter { id: MemberId },
    /// The learner lags too far behind to be a useful voter.
    #[error("member {id} has not caught up")]
    NotCaughtUp { id: MemberId },
    /// Another member has this address.
    #[error("member {id} has this address")]
    AddressTaken {
        /// The member that has the address.
        id: MemberId,
    },
    /// Too few of the remaining members were heard recently.
    #[error("without member {id} there would be no majority of live members")]
    NoLiveQuorum {
        /// The member to remove.
        id: MemberId,
    },
    /// A leader does not remove itself.
    #[error("member {id} leads; transfer leadership first")]
    Leads { id: MemberId },
    /// Leadership was lost. The change may still be made, or never.
    #[error("leadership changed before the outcome was known")]
    Unknown,
    #[error("this member is shutting down")]
    Stopped,
}

/// Why leadership was not handed over.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TransferError {
    #[error("this member does not lead")]
    NotLeader {
        /// The leader, as far as this member knows.
        leader: Option<MemberId>,
    },
    #[error("no live voter to hand over to")]
    NoSuccessor,
    #[error("this member is shutting down")]
    Stopped,
}
