//! Allocates a unique Unix user ID (UID) to each run.

use berth_types::command::reply::{Rejection, Reply};
use berth_types::id::RunHandle;
use berth_types::model::UserIds;

use crate::runs::tables;
use crate::store::Change;

/// Sets the UID range for runs created from now on.
pub(crate) fn set_user_ids(cx: &mut Change<'_>, ids: UserIds) -> Result<Reply, Rejection> {
    if !ids.is_usable() {
        let first = UserIds::FIRST_MIN;
        let count = UserIds::COUNT_MIN;
        return Err(Rejection::Invalid(format!(
            "invalid UID range: it must start at {first} or above, contain at least {count} \
                 IDs, end below 2113929216, and exclude 1610612736 to 1879048191; the others are reserved \
                 for tenants and containers"
        )));
    }

    cx.state.tables.header.user_ids = Some(ids);
    Ok(Reply::Done)
}

/// Advances the UID allocator past a UID that was in use before the restore, if the allocator would
/// otherwise reuse it soon. This happens when the same backup is restored twice.
pub(crate) fn skip_user_id(cx: &mut Change<'_>, user: u32) {
    let ids = cx.state.user_ids();
    let next = &mut cx.state.tables.header.next.user;

    let soon = *next..next.saturating_add(ids.count / 2).min(ids.count);
    if let Some(offset) = user.checked_sub(ids.first)
        && soon.contains(&offset)
    {
        *next = offset + 1;
    }
}

/// Gives a run that was recovered after a restore the UID that owns its files, unless another run is
/// using that UID.
pub(crate) fn restore_user_id(cx: &mut Change<'_>, handle: RunHandle, user: Option<u32>) {
    let ids = cx.state.user_ids();
    let used = cx.state.index.user_ids();
    let Some(user) = user else { return };
    let is_in_range = user.wrapping_sub(ids.first) < ids.count;
    if !is_in_range || used.contains(&user) {
        return;
    }

    tables::runs::update(cx.state, handle, |run| run.user = Some(user));
}

/// Allocates the next free UID round-robin, so UIDs are reused only after the range wraps around. Returns
/// `None` if all are in use.
pub(super) fn allocate_user_id(cx: &mut Change<'_>) -> Option<u32> {
    let ids = cx.state.user_ids();
    let next = &mut cx.state.tables.header.next.user;
    let used = cx.state.index.user_ids();

    // If any UID is free, one is found within this many probes.
    let probes = u32::try_from(used.len()).unwrap_or(u32::MAX).saturating_add(1).min(ids.count);
    for _ in 0..probes {
        let user = ids.first + *next % ids.count;
        *next = (*next % ids.count + 1) % ids.count;
        if !used.contains(&user) {
            return Some(user);
        }
    }
    None
}
