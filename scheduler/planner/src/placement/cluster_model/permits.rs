//! The permits of semaphores that remain free during a pass.

use std::collections::BTreeMap;

use berth_state::State;
use berth_types::id::TenantHandle;

use super::demand::Group;

pub(in crate::placement) struct FreePermits<'a> {
    state: &'a State,
    /// The free permits of the semaphores that this pass has changed.
    changed: BTreeMap<TenantHandle, BTreeMap<String, u64>>,
}

impl<'a> FreePermits<'a> {
    pub(super) fn new(state: &'a State) -> FreePermits<'a> {
        FreePermits { state, changed: BTreeMap::new() }
    }

    /// Returns how many more tasks of a group can get all of their permits.
    pub(in crate::placement) fn tasks_allowed(&self, group: &Group) -> u32 {
        let allowed = group
            .semaphores
            .iter()
            .filter_map(|(name, count)| self.free(group.tenant, name).checked_div((*count).into()));
        allowed.min().and_then(|tasks| u32::try_from(tasks).ok()).unwrap_or(u32::MAX)
    }

    /// Returns whether the group's next task or gang can get all of its permits.
    pub(in crate::placement) fn allows(&self, group: &Group) -> bool {
        self.tasks_allowed(group) >= group.gang_size
    }

    pub(super) fn acquire(&mut self, group: &Group, tasks: u32) {
        for (name, count) in &group.semaphores {
            let free = self.free(group.tenant, name).saturating_sub(u64::from(*count) * u64::from(tasks));
            self.changed.entry(group.tenant).or_default().insert(name.clone(), free);
        }
    }

    /// Withholds the semaphores that a group is short of from the tasks behind it. Otherwise, a stream of tasks that
    /// need few permits would starve one that needs many.
    pub(in crate::placement) fn keep_for(&mut self, group: &Group) {
        for (name, count) in &group.semaphores {
            let needed = u64::from(*count) * u64::from(group.gang_size);
            let is_short = self.free(group.tenant, name) < needed;

            // Waiting cannot help a group that needs more permits than exist.
            if is_short && needed <= self.state.total_permits(group.tenant, name) {
                self.changed.entry(group.tenant).or_default().insert(name.clone(), 0);
            }
        }
    }

    fn free(&self, tenant: TenantHandle, name: &str) -> u64 {
        let changed = self.changed.get(&tenant).and_then(|changed| changed.get(name));
        changed.copied().unwrap_or_else(|| self.state.free_permits(tenant, name))
    }
}
