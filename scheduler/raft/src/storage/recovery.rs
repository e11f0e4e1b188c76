//! Startup: opens a member's two databases, and either initializes them or recovers their state.
//!
//! A member is one server of the Raft cluster. It keeps its log in one database and its snapshots in another.
//! `open` takes three steps:
//!
//! 1. If the log has no identity, the directory is new and is initialized as the `StartMode` says. Otherwise,
//!    the mode serves only to check that the directory belongs to the expected member.
//! 2. The state machine is loaded from the latest snapshot. A member that has just joined has none.
//! 3. The log is aligned with that snapshot. No transaction spans both databases, so a crash can leave the
//!    snapshot ahead of the log.

use raft::eraftpb::HardState;
use redb::StorageBackend;

use crate::config::Settings;
use crate::driver::InitialState;
use crate::entry::EntryId;
use crate::identity::Identity;
use crate::machine::StateMachine;
use crate::machine::applier::{Applier, SnapshotJob};
use crate::membership::{MemberId, Membership};
use crate::storage::log::{self, LogStore, Recovered, Tail, WriteBatch};
use crate::storage::snapshots::{self, Header, SnapshotStore};

/// The initial log position of a new cluster. Learners start before it, so they always receive a snapshot
/// first, which gives them the membership.
const INITIAL_ENTRY: EntryId = EntryId { term: 1, index: 1 };

/// Determines how an empty data directory is initialized.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StartMode {
    /// The directory must already belong to a member; an empty one is an error.
    Existing,
    /// Initialize the founder of a new cluster.
    Bootstrap { identity: Identity, membership: Membership },
    /// Like [`StartMode::Bootstrap`], but for a restored cluster. The log starts after `entry`, because the
    /// restored state comes from an earlier log.
    Restore { identity: Identity, membership: Membership, entry: EntryId },
    /// Initialize a member that has been added to an existing cluster.
    Join {
        /// The identity of the new member, with the ID that the cluster assigned.
        identity: Identity,
    },
}

/// A member's storage could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Log(#[from] log::Error),
    #[error(transparent)]
    Snapshots(#[from] snapshots::Error),
    /// The directory is empty, but the member existed before.
    #[error(
        "the Raft log is empty, but this data directory was used before. The server has lost its \
         votes, so it must not reuse its ID. Move this data directory aside, and keep it for its keys \
         and task logs. Then run `berth operator remove` on a healthy server, and rejoin through \
         `server.peers` or `berth operator join-token server`. If this is the only server, restore a backup with \
         `berth operator snapshot restore` instead"
    )]
    Empty,
    /// The directory belongs to another member.
    #[error("the data directory belongs to server {} of cluster {}", .found.member, .found.cluster)]
    OtherMember {
        /// The owner of the directory.
        found: Identity,
    },
    #[error("server {member} is not an initial server of the cluster")]
    NotInitialMember { member: MemberId },
}

/// A member that is ready to start.
#[derive(Debug)]
pub struct Opened<M> {
    pub identity: Identity,
    pub log: LogStore,
    pub snapshots: SnapshotStore,
    /// The state as of the latest snapshot. The driver replays the log once it runs.
    pub applier: Applier<M>,
    /// The initial state to pass to [`crate::driver::Driver::new`].
    pub start: InitialState,
}

impl<M: StateMachine> Opened<M> {
    /// Describes the entry at `index`. Returns `None` if the snapshot covers it or the log ends before it.
    pub(crate) fn describe_entry(&self, index: u64) -> Option<String> {
        let entry = self.start.tail.after(self.start.applied.index).find(|entry| entry.index == index)?;
        Some(self.applier.machine().describe(&entry.data))
    }
}

/// Opens or creates the databases and restores the state. `initial` is the state of a new cluster.
pub fn open<M: StateMachine>(
    log: impl StorageBackend,
    snapshots: impl StorageBackend,
    mode: &StartMode,
    initial: M,
    settings: &Settings,
    seed: u64,
) -> Result<Opened<M>, Error> {
    let (log, mut recovered) = LogStore::open(log)?;
    let snapshots = SnapshotStore::open::<M>(snapshots)?;

    let identity = match (recovered.identity.take(), mode) {
        (Some(found), mode) => {
            check(&found, mode)?;
            found
        }
        (None, StartMode::Existing) => return Err(Error::Empty),
        (
            None,
            StartMode::Bootstrap { identity, membership } | StartMode::Restore { identity, membership, .. },
        ) => {
            let entry = if let StartMode::Restore { entry, .. } = mode { *entry } else { INITIAL_ENTRY };
            bootstrap(&log, &snapshots, identity, membership, entry, &initial)?;
            recovered.start = entry;
            recovered.hard_state =
                HardState { term: entry.term, commit: entry.index, ..HardState::default() };
            identity.clone()
        }
        (None, StartMode::Join { identity }) => {
            snapshots.clear()?;
            log.initialize(identity, EntryId::default())?;
            identity.clone()
        }
    };

    let newest = snapshots.latest()?;
    let (machine, applied, membership) = match &newest {
        Some(manifest) => {
            let machine = snapshots.restore(manifest)?;
            (machine, manifest.header.entry, manifest.header.membership.clone())
        }
        None => (initial, EntryId::default(), Membership::default()),
    };
    align_log_with_snapshot(&log, &mut recovered, applied)?;

    let hard_state = recovered.hard_state.clone();
    let tail = Tail::new(recovered.start, recovered.entries, recovered.hard_state, &membership);
    let policy = settings.snapshots.clone();
    let applier = Applier::new(machine, identity.cluster, applied, membership.clone(), policy);
    let start = InitialState {
        member: identity.member,
        seed,
        settings: settings.clone(),
        tail,
        hard_state,
        applied,
        membership,
        snapshot: newest,
    };
    Ok(Opened { identity, log, snapshots, applier, start })
}

/// Checks that a directory belonging to `found` can be started in this mode.
///
/// The cluster ID is compared only for [`StartMode::Join`]. In the other modes, it is the ID that a new
/// cluster would get.
///
/// # Errors
/// Returns [`Error::OtherMember`] if the directory belongs to a different member.
pub fn check(found: &Identity, mode: &StartMode) -> Result<(), Error> {
    let is_match = match mode {
        StartMode::Existing => true,
        StartMode::Bootstrap { identity, .. } | StartMode::Restore { identity, .. } => {
            identity.member == found.member
        }
        StartMode::Join { identity } => identity.cluster == found.cluster && identity.member == found.member,
    };

    if !is_match {
        return Err(Error::OtherMember { found: found.clone() });
    }
    Ok(())
}

/// Initializes the first member of a new or restored cluster. The identity is written last, so an interrupted bootstrap leaves the
/// directory uninitialized.
fn bootstrap<M: StateMachine>(
    log: &LogStore,
    snapshots: &SnapshotStore,
    identity: &Identity,
    membership: &Membership,
    entry: EntryId,
    initial: &M,
) -> Result<(), Error> {
    if membership.get(identity.member).is_none() {
        return Err(Error::NotInitialMember { member: identity.member });
    }

    snapshots.clear()?;
    let header = Header {
        cluster: identity.cluster,
        entry,
        membership: membership.clone(),
        feature_level: initial.feature_level(),
        state_hash: initial.state_hash(),
    };
    SnapshotJob { header, view: initial.view() }.write(snapshots)?;

    log.initialize(identity, entry)?;
    Ok(())
}

/// Moves the start of the log up to the latest snapshot. This is needed after a crash between fetching a
/// snapshot and resetting the log. A log that starts after the snapshot has a gap and is corrupt.
fn align_log_with_snapshot(
    log: &LogStore,
    recovered: &mut Recovered,
    snapshot: EntryId,
) -> Result<(), Error> {
    if recovered.start.index > snapshot.index {
        let reason = format!(
            "the log starts after index {}, but the latest snapshot is at index {}",
            recovered.start.index, snapshot.index
        );
        return Err(log::Error::Corrupt { reason }.into());
    }

    // If the log has the snapshot's last entry, the entries after it are valid and must be kept. Otherwise
    // the log is too short or conflicts with the snapshot, and is discarded (section 7 of the Raft paper).
    let log_continues_snapshot = snapshot.index == recovered.start.index
        || recovered.entries.iter().any(|entry| entry.index == snapshot.index && entry.term == snapshot.term);
    let state = &mut recovered.hard_state;
    if log_continues_snapshot && state.commit >= snapshot.index {
        return Ok(());
    }

    // Everything in a snapshot is committed, and a vote is valid only for the term in which it was cast.
    state.commit = state.commit.max(snapshot.index);
    if state.term < snapshot.term {
        state.term = snapshot.term;
        state.vote = raft::INVALID_ID;
    }

    let mut batch = WriteBatch { hard_state: Some(state.clone()), ..WriteBatch::default() };
    if !log_continues_snapshot {
        recovered.entries.clear();
        recovered.start = snapshot;
        state.commit = snapshot.index;
        batch.hard_state = Some(state.clone());
        batch.reset = Some(snapshot);
    }

    log.write(&[batch])?;
    Ok(())
}
