//! Slots: cgroups in which tasks with `share_sandbox` run one after another (`docs/adr/0161`).
//!
//! A v2 cgroup cannot be renamed, so a slot is named after its first attempt. An attempt's name refers to its slot only
//! until that attempt has finished, which keeps a late stop or removal from reaching the next task.

use std::collections::HashMap;
use std::sync::{MutexGuard, PoisonError};
use std::time::Instant;

use berth_shim::cgroup::{CgroupSet, SLOT_SUFFIX};

use super::{CgroupLimits, Cgroups, Error, controllers, pool};
use crate::executor::AttemptResult;

#[derive(Debug)]
struct Slot {
    name: String,
    /// `None` if a previous agent process created the slot, which is then not used again.
    limits: Option<CgroupLimits>,
}

#[derive(Debug, Default)]
pub(super) struct Slots {
    by_attempt: HashMap<String, Slot>,
    idle: Vec<(Instant, Slot)>,
}

impl Slots {
    /// Returns the name of an attempt's cgroup.
    pub(super) fn resolve(&self, attempt: &str) -> String {
        self.by_attempt.get(attempt).map_or(attempt, |slot| &slot.name).to_owned()
    }

    pub(super) fn forget(&mut self, attempt: &str) {
        self.by_attempt.remove(attempt);
    }

    /// Returns the names of all slots that are in use or idle.
    pub(super) fn names(&self) -> impl Iterator<Item = &String> {
        self.by_attempt.values().chain(self.idle.iter().map(|(_, slot)| slot)).map(|slot| &slot.name)
    }

    pub(super) fn has_idle(&self) -> bool {
        !self.idle.is_empty()
    }

    /// Stops tracking the slots that have been idle for too long, and returns their names.
    pub(super) fn expire(&mut self, now: Instant) -> Vec<String> {
        let old = self.idle.extract_if(.., |(since, _)| *since + pool::IDLE_TIMEOUT <= now);
        old.map(|(_, slot)| slot.name).collect()
    }

    /// Gives an attempt the idle slot `preferred` if it has the same limits, and returns `None`. Otherwise, returns the
    /// name of a slot to create.
    fn assign(&mut self, attempt: &str, limits: CgroupLimits, preferred: Option<&str>) -> Option<String> {
        let limits = Some(limits);
        let fits =
            |(_, slot): &(Instant, Slot)| Some(slot.name.as_str()) == preferred && slot.limits == limits;
        if let Some(at) = self.idle.iter().position(fits) {
            self.by_attempt.insert(attempt.to_owned(), self.idle.swap_remove(at).1);
            return None;
        }
        let name = format!("{attempt}{SLOT_SUFFIX}");
        self.by_attempt.insert(attempt.to_owned(), Slot { name: name.clone(), limits });
        Some(name)
    }
}

impl Cgroups {
    /// Gives an attempt the idle slot `preferred`, or else a new one.
    pub(crate) fn acquire_slot(
        &self,
        attempt: &str,
        tenant: &str,
        limits: &CgroupLimits,
        preferred: Option<&str>,
    ) -> Result<CgroupSet, Error> {
        let Some(new) = self.slots().assign(attempt, *limits, preferred) else {
            return Ok(self.groups(attempt));
        };
        self.assign_tenant(&new, tenant, limits)
            .and_then(|()| self.create(&new, limits))
            .inspect_err(|_| self.slots().forget(attempt))
    }

    /// Takes the slot from an attempt whose shim has become idle, and returns its name. Returns `None` if the attempt has
    /// no slot that can be used again.
    pub(crate) fn release_slot(&self, attempt: &str, end: &AttemptResult) -> Option<String> {
        self.slots().by_attempt.get(attempt)?;
        let groups = self.groups(attempt);
        if !pool::is_clean(&groups, end) {
            return None;
        }
        if let Some(group) = groups.v1.get("memory") {
            controllers::reset_memory_peak(group).ok()?;
        }
        let mut slots = self.slots();
        let slot = slots.by_attempt.remove(attempt)?;
        let name = slot.name.clone();
        slots.idle.push((Instant::now(), slot));
        Some(name)
    }

    /// Records the slot, if any, in which a previous agent process started an attempt that may still be running.
    pub(crate) fn adopt_slot(&self, attempt: &str, groups: &CgroupSet) {
        let slot = groups.slot().map(|name| Slot { name: name.to_owned(), limits: None });
        self.slots().by_attempt.extend(slot.map(|slot| (attempt.to_owned(), slot)));
    }

    /// Removes the empty slots that no attempt uses, including those of a previous agent process.
    pub(crate) fn remove_unused_slots(&self) {
        self.slots().idle.clear();
        for slot in self.names().unwrap_or_default().iter().filter(|name| name.ends_with(SLOT_SUFFIX)) {
            let _ = self.remove(slot);
        }
    }

    pub(super) fn slots(&self) -> MutexGuard<'_, Slots> {
        self.slots.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
