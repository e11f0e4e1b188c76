//! Gives each run a user id of its own.

use berth_types::command::reply::{Refusal, Reply};
use berth_types::id::RunHandle;
use berth_types::model::UserIds;

use crate::apply::Change;

impl Change<'_> {
    /// Sets the range for runs that are made from now on.
    pub(in crate::apply) fn set_user_ids(&mut self, ids: UserIds) -> Result<Reply, Refusal> {
        if !ids.is_usable() {
            let (first, count) = (UserIds::FIRST_MIN, UserIds::COUNT_MIN);
            return Err(Refusal::Invalid(format!(
                "the range must begin at {first} or above, have {count} ids at least, end below 4294967295 and leave out \
                 2113929216 to 2147483647, which belong to tenants"
            )));
        }
        self.state.tables.header.user_ids = Some(ids);
        Ok(Reply::Done)
    }

    /// Moves on behind a user id that former servers gave out, if it would soon be given again. That is the case when the
    /// same backup is restored a second time.
    pub(in crate::apply) fn pass_user_id(&mut self, user: u32) {
        let ids = self.state.user_ids();
        let next = &mut self.state.tables.header.next.user;
        let soon = *next..next.saturating_add(ids.count / 2).min(ids.count);
        if let Some(place) = user.checked_sub(ids.first).filter(|place| soon.contains(place)) {
            *next = place + 1;
        }
    }

    /// Gives an adopted run the user id that its files have, unless another run has that.
    pub(in crate::apply) fn give_back_user_id(&mut self, handle: RunHandle, user: Option<u32>) {
        let (ids, used) = (self.state.user_ids(), &mut self.state.index.user_ids);
        let is_free = |user: &u32| user.wrapping_sub(ids.first) < ids.count && !used.contains(user);
        let Some(user) = user.filter(is_free) else { return };
        used.insert(user);
        if let Some(before) = self.state.tables.runs.update(handle, |run| run.user.replace(user)) {
            used.remove(&before);
        }
    }

    /// Takes the next user id that no run has. Used ones come again only after the whole range. `None` if runs have
    /// them all.
    pub(super) fn take_user_id(&mut self) -> Option<u32> {
        let ids = self.state.user_ids();
        let next = &mut self.state.tables.header.next.user;
        let used = &self.state.index.user_ids;
        // One of these is free, or none at all.
        let tries = u32::try_from(used.len()).unwrap_or(u32::MAX).saturating_add(1).min(ids.count);
        for _ in 0..tries {
            let user = ids.first + *next % ids.count;
            *next = (*next % ids.count + 1) % ids.count;
            if !used.contains(&user) {
                return Some(user);
            }
        }
        None
    }
}
