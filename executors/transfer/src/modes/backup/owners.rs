//! Keeps the temporary user of a run out of its backups.
//!
//! A run has a UID and GID of its own, which later runs of any tenant may get. ID-mapped mounts also show the files of
//! volumes and writable paths as that user's, whoever owns them on the disk. A restore by root must not give files to it.

use std::ops::Range;

use crate::store::Owner;

/// The default range of the IDs of runs (`docs/concepts/isolation.md`).
const RUN_IDS: Range<u32> = 0x7000_0000..0x7E00_0000;

/// Returns `true` if an owner means nothing outside the run that makes this backup.
fn is_temporary(owner: &Owner) -> bool {
    let is_own = |id: u32| RUN_IDS.contains(&id) && id == rustix::process::geteuid().as_raw();
    is_own(owner.uid) || is_own(owner.gid)
}

/// Returns `true` for the group of a run, which on an ID-mapped mount is that of its tenant.
pub(super) fn is_group_of_run(gid: u32) -> bool {
    RUN_IDS.contains(&gid)
}

/// Forgets an owner that is temporary, and returns whether it was.
pub(super) fn forget_temporary(owner: &mut Option<Owner>) -> bool {
    owner.take_if(|owner| is_temporary(owner)).is_some()
}
