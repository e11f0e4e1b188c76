//! Reads and writes the directory of a member that does not run. The caller holds the lock of the directory.

use std::path::Path;

use redb::backends::FileBackend;

use super::{FOUNDED, LOG, SNAPSHOTS, StartError, file, mark};
use crate::config::Settings;
use crate::entry::EntryId;
use crate::identity::Identity;
use crate::machine::StateMachine;
use crate::machine::applier::Applier;
use crate::membership::Membership;
use crate::storage::recovery::{self, Birth, Opened};

/// All files of a member.
pub const FILES: [&str; 3] = [FOUNDED, LOG, SNAPSHOTS];

/// Returns the member and its state after its whole log. That includes entries of which it does not know that they are
/// committed: a leader may have acknowledged them.
///
/// # Errors
/// The directory holds no member, or a damaged one.
pub fn read<M: StateMachine>(directory: &Path, initial: M) -> Result<(Identity, Applier<M>), StartError> {
    let Opened { identity, mut applier, start, .. } = open(directory, &Birth::Existing, initial)?;
    for entry in start.tail.after(start.applied.index) {
        applier.apply(std::slice::from_ref(entry))?;
    }
    Ok((identity, applier))
}

/// Makes a directory without [`FILES`] that of a member whose log begins with `state`, after `entry`.
///
/// # Errors
/// A file cannot be written.
pub fn found<M: StateMachine>(
    directory: &Path,
    identity: Identity,
    membership: Membership,
    entry: EntryId,
    state: M,
) -> Result<(), StartError> {
    open(directory, &Birth::Restore { identity, membership, entry }, state)?;
    mark(&directory.join(FOUNDED))
}

fn open<M: StateMachine>(directory: &Path, birth: &Birth, initial: M) -> Result<Opened<M>, StartError> {
    let store = |name| file(&directory.join(name), FileBackend::new);
    Ok(recovery::open(store(LOG)?, store(SNAPSHOTS)?, birth, initial, &Settings::default(), 0)?)
}
