//! Opens the two databases of a member, and creates a new member or continues an old one.

use std::collections::BTreeSet;

use raft::eraftpb::HardState;
use redb::StorageBackend;

use crate::config::Settings;
use crate::driver::Start;
use crate::entry::EntryId;
use crate::identity::Identity;
use crate::machine::StateMachine;
use crate::machine::applier::{Applier, SnapshotJob};
use crate::membership::{MemberId, Membership};
use crate::storage::log::{self, LogStore, Recovered, Tail, WriteBatch};
use crate::storage::snapshots::{self, Header, SnapshotStore};

/// The first place in the log of a new cluster. A learner starts before it, so it must begin with a snapshot,
/// which tells it the members.
const BIRTH: EntryId = EntryId { term: 1, index: 1 };

/// How a data directory becomes a member's directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Birth {
    /// It already belongs to a member; a new directory is an error.
    Existing,
    /// A new directory becomes that of a first member of a new cluster.
    Bootstrap {
        /// The identity of the new member. All first members have the same cluster id.
        identity: Identity,
        /// All first members.
        membership: Membership,
    },
    /// Like [`Birth::Bootstrap`], but the log goes on after `entry`, because the state comes from an earlier log.
    Restore { identity: Identity, membership: Membership, entry: EntryId },
    /// A new directory becomes that of a member that an existing cluster expects.
    Join {
        /// The identity of the new member, with the id that the cluster has given out.
        identity: Identity,
    },
}

/// Why a member could not start.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Log(#[from] log::Error),
    #[error(transparent)]
    Snapshots(#[from] snapshots::Error),
    /// The directory is empty, but the member existed before.
    #[error(
        "the log in the data directory is empty, but this member is to go on as before. Its votes are lost with \
         the old log, so it must not come back under its id: on a healthy member run `berth operator remove`, \
         then let it join anew: `berth operator join-token server`"
    )]
    Empty,
    /// The directory belongs to another member.
    #[error("the data directory belongs to member {} of cluster {}", .found.member, .found.cluster)]
    OtherMember {
        /// The owner of the directory.
        found: Identity,
    },
    #[error("member {member} is not among the first members of the cluster")]
    NotAFirstMember { member: MemberId },
}

/// A member that is ready to start.
#[derive(Debug)]
pub struct Opened<M> {
    pub identity: Identity,
    pub log: LogStore,
    pub snapshots: SnapshotStore,
    /// The state as of the newest snapshot. The driver applies the log once it runs.
    pub applier: Applier<M>,
    /// For [`crate::driver::Driver::new`].
    pub start: Start,
}

/// Opens or creates the databases, and rebuilds the state. `initial` is the first state of a cluster, and
/// must be the same on all first members.
pub fn open<M: StateMachine>(
    log: impl StorageBackend,
    snapshots: impl StorageBackend,
    birth: &Birth,
    initial: M,
    settings: &Settings,
    seed: u64,
) -> Result<Opened<M>, Error> {
    let (log, mut recovered) = LogStore::open(log)?;
    let snapshots = SnapshotStore::open::<M>(snapshots)?;
    let identity = match (recovered.identity.take(), birth) {
        (Some(found), birth) => {
            check(&found, birth)?;
            found
        }
        (None, Birth::Existing) => return Err(Error::Empty),
        (None, Birth::Bootstrap { identity, membership } | Birth::Restore { identity, membership, .. }) => {
            let entry = if let Birth::Restore { entry, .. } = birth { *entry } else { BIRTH };
            bootstrap(&log, &snapshots, identity, membership, entry, &initial)?;
            recovered.start = entry;
            recovered.unmet = others(identity, membership);
            recovered.hard_state =
                HardState { term: entry.term, commit: entry.index, ..HardState::default() };
            identity.clone()
        }
        (None, Birth::Join { identity }) => {
            snapshots.clear()?;
            log.found(identity, EntryId::default(), &BTreeSet::new())?;
            identity.clone()
        }
    };

    let newest = snapshots.newest()?;
    let (machine, applied, membership) = match &newest {
        Some(manifest) => {
            let machine = snapshots.restore(manifest)?;
            (machine, manifest.header.entry, manifest.header.membership.clone())
        }
        None => (initial, EntryId::default(), Membership::default()),
    };
    fit_log_to_snapshot(&log, &mut recovered, applied)?;

    let hard_state = recovered.hard_state.clone();
    let tail = Tail::new(recovered.start, recovered.entries, recovered.hard_state, &membership);
    let policy = settings.snapshots.clone();
    let applier = Applier::new(machine, identity.cluster, applied, membership.clone(), policy);
    let start = Start {
        member: identity.member,
        seed,
        settings: settings.clone(),
        tail,
        hard_state,
        applied,
        membership,
        snapshot: newest,
        unmet: recovered.unmet,
    };
    Ok(Opened { identity, log, snapshots, applier, start })
}

/// Checks that a directory of `found` may be used for a start with `birth`.
///
/// The cluster id is compared only for [`Birth::Join`]. A first member computes that id from the configured
/// list of first members, and operators may change the list later, when members have come and gone.
///
/// # Errors
/// [`Error::OtherMember`] if it is another member.
pub fn check(found: &Identity, birth: &Birth) -> Result<(), Error> {
    let fits = match birth {
        Birth::Existing => true,
        Birth::Bootstrap { identity, .. } | Birth::Restore { identity, .. } => {
            identity.member == found.member
        }
        Birth::Join { identity } => (identity.cluster, identity.member) == (found.cluster, found.member),
    };
    if fits { Ok(()) } else { Err(Error::OtherMember { found: found.clone() }) }
}

fn others(identity: &Identity, membership: &Membership) -> BTreeSet<MemberId> {
    membership.members().map(|member| member.id).filter(|id| *id != identity.member).collect()
}

/// Creates a first member. Writes the snapshot first and the identity last: without an identity the directory
/// still counts as new.
fn bootstrap<M: StateMachine>(
    log: &LogStore,
    snapshots: &SnapshotStore,
    identity: &Identity,
    membership: &Membership,
    entry: EntryId,
    initial: &M,
) -> Result<(), Error> {
    if membership.get(identity.member).is_none() {
        return Err(Error::NotAFirstMember { member: identity.member });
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
    log.found(identity, entry, &others(identity, membership))?;
    Ok(())
}

/// Makes the log begin after the snapshot, if a crash came between the fetching of the snapshot and the
/// change of the log. A log that begins after the snapshot's entry is damaged, because entries are missing.
fn fit_log_to_snapshot(log: &LogStore, recovered: &mut Recovered, snapshot: EntryId) -> Result<(), Error> {
    if recovered.start.index > snapshot.index {
        let what = format!(
            "the log begins after {} but the newest snapshot is of {}",
            recovered.start.index, snapshot.index
        );
        return Err(log::Error::Damaged { what }.into());
    }
    let matches = snapshot.index == recovered.start.index
        || recovered.entries.iter().any(|entry| entry.index == snapshot.index && entry.term == snapshot.term);
    let state = &mut recovered.hard_state;
    if matches && state.commit >= snapshot.index {
        return Ok(());
    }
    state.commit = state.commit.max(snapshot.index);
    if state.term < snapshot.term {
        state.term = snapshot.term;
        state.vote = raft::INVALID_ID;
    }
    let mut batch = WriteBatch { hard_state: Some(state.clone()), ..WriteBatch::default() };
    if !matches {
        recovered.entries.clear();
        recovered.start = snapshot;
        state.commit = snapshot.index;
        batch.hard_state = Some(state.clone());
        batch.reset = Some(snapshot);
    }
    log.write(&[batch])?;
    Ok(())
}
