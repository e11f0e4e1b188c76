//! Offline access to the data directory of a stopped member. The caller must hold the directory lock.

use std::path::Path;

use redb::backends::FileBackend;

use super::applied_hash::{self, AppliedHash};
use super::{
    INITIALIZED_MARKER, LOG, SNAPSHOTS, StartError, create_marker, guard_against_poison, open_backend,
    skip_list_error,
};
use crate::config::Settings;
use crate::entry::EntryId;
use crate::identity::Identity;
use crate::machine::StateMachine;
use crate::machine::applier::Applier;
use crate::machine::poison::{self, Suspect};
use crate::membership::Membership;
use crate::storage::recovery::{self, Opened, StartMode};

/// The names of all files that a member stores in its data directory.
pub const FILES: [&str; 6] =
    [INITIALIZED_MARKER, LOG, SNAPSHOTS, poison::MARKER, poison::SKIP_LIST, applied_hash::FILE];

/// Returns the member's identity and its state after applying the entire log. This includes entries not known
/// to be committed, because a leader may have acknowledged them.
///
/// # Errors
/// Fails if the directory is uninitialized or corrupt.
pub fn read<M: StateMachine>(directory: &Path, initial: M) -> Result<(Identity, Applier<M>), StartError> {
    let mut opened = open(directory, &StartMode::Existing, initial)?;
    guard_against_poison(&mut opened, directory)?;
    AppliedHash::verify(&mut opened, directory)?;

    let Opened { identity, mut applier, start, .. } = opened;
    for entry in start.tail.after(start.applied.index) {
        applier.apply(std::slice::from_ref(entry))?;
    }
    Ok((identity, applier))
}

/// What a stopped member knows about one log entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EntryStatus {
    /// The entry's content, if it is in the log and no snapshot covers it.
    pub data: Option<Vec<u8>>,
    /// True if the member's last process ended while it was applying the entry.
    pub has_crashed: bool,
    /// True if the member will not apply the entry again, because its snapshot covers it.
    pub is_in_snapshot: bool,
    /// True if [`skip`] was called for the entry.
    pub is_skipped: bool,
}

/// Looks up a log entry without applying any.
///
/// # Errors
/// Fails if the directory is uninitialized or corrupt.
pub fn inspect<M: StateMachine>(directory: &Path, initial: M, index: u64) -> Result<EntryStatus, StartError> {
    let opened = open(directory, &StartMode::Existing, initial)?;
    let entry = opened.start.tail.after(opened.start.applied.index).find(|entry| entry.index == index);
    let suspect = Suspect::read(directory)
        .map_err(|source| StartError::File { path: directory.join(poison::MARKER), source })?;
    Ok(EntryStatus {
        data: entry.map(|entry| entry.data.to_vec()),
        has_crashed: suspect.is_some_and(|suspect| suspect.index == index),
        is_in_snapshot: index <= opened.start.applied.index,
        is_skipped: poison::read_skip_list(directory).map_err(skip_list_error(directory))?.contains(&index),
    })
}

/// Makes the member skip the entry at `index`. Only committed entries are applied,
/// so the index identifies the same entry on every member.
///
/// # Errors
/// Fails if the skip list cannot be updated.
pub fn skip(directory: &Path, index: u64) -> Result<(), StartError> {
    let mut indexes = poison::read_skip_list(directory).map_err(skip_list_error(directory))?;
    indexes.insert(index);
    poison::write_skip_list(directory, &indexes).map_err(skip_list_error(directory))
}

/// Initializes a directory that contains none of [`FILES`], with `state` as the snapshot at `entry`.
pub fn initialize<M: StateMachine>(
    directory: &Path,
    identity: Identity,
    membership: Membership,
    entry: EntryId,
    state: M,
) -> Result<(), StartError> {
    open(directory, &StartMode::Restore { identity, membership, entry }, state)?;
    create_marker(&directory.join(INITIALIZED_MARKER))
}

fn open<M: StateMachine>(directory: &Path, mode: &StartMode, initial: M) -> Result<Opened<M>, StartError> {
    let store = |name| open_backend(&directory.join(name), |file| Ok(FileBackend::new(file)));
    Ok(recovery::open(store(LOG)?, store(SNAPSHOTS)?, mode, initial, &Settings::default(), 0)?)
}
