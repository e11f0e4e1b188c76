//! A pool of v1 cgroups that consecutive tasks of an array reuse. Creating and removing a task's three v1
//! cgroups takes a tenth of a short task's run time, so they are renamed instead. The v2 cgroup, which tracks
//! the task's processes, is always new.
//!
//! An idle entry, called a spare, keeps the name of its last attempt and has no v2 cgroup.

use std::collections::{BTreeSet, HashMap};
use std::fs;
use std::path::PathBuf;
use std::sync::{MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use berth_shim::cgroup::CgroupSet;
use berth_types::reason::EndReason;

use super::{CgroupLimits, Cgroups, Error, Mode, controllers, create_dir, names_in};
use crate::executor::{Array, AttemptResult};

/// How long an unused cgroup stays in the pool before it is removed.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum residual memory in bytes, such as page cache, that a cgroup may hold and still be reused. More
/// would inflate the next task's reported peak usage.
const MAX_RESIDUAL_MEMORY: u64 = 1 << 20;

#[derive(Debug, Default)]
pub(super) struct CgroupPool {
    /// Cgroups that are in use and eligible for reuse, by attempt name.
    in_use: HashMap<String, (Array, CgroupLimits)>,
    /// Idle cgroups and their names, oldest first.
    idle: Vec<(Instant, (Array, CgroupLimits), String)>,
}

impl Cgroups {
    /// Like [`Cgroups::create`], but reuses idle cgroups from an earlier task of the same array if possible.
    pub(crate) fn create_for(
        &self,
        array: Array,
        name: &str,
        limits: &CgroupLimits,
    ) -> Result<CgroupSet, Error> {
        // A cgroup with a CPU limit is never reused, because its throttling counters cannot be reset.
        if self.mode != Mode::Hybrid || limits.cpu_max.is_some() {
            return self.create(name, limits);
        }
        let key = (array, *limits);
        let groups = self.groups(name);
        let spare = {
            let idle = &mut self.spares().idle;
            idle.iter().rposition(|(_, other, _)| *other == key).map(|at| idle.remove(at).2)
        };
        match spare {
            Some(spare) if self.reuse(&spare, &groups)? => {}
            _ => drop(self.create(name, limits)?),
        }
        self.spares().in_use.insert(name.to_owned(), key);
        Ok(groups)
    }

    /// Renames the idle cgroups called `spare` for use by a new attempt. On failure, both the old and the new
    /// cgroups are removed.
    fn reuse(&self, spare: &str, groups: &CgroupSet) -> Result<bool, Error> {
        let created = groups.unified.iter().try_for_each(|group| create_dir(group));
        let has_new_peak = || {
            groups.controller_dir("memory").is_some_and(|group| controllers::reset_memory_peak(group).is_ok())
        };
        if created.is_ok() && rename(&self.groups(spare), groups) && has_new_peak() {
            self.tenants.remove(spare);
            return Ok(true);
        }
        let _ = self.remove(spare);
        created.and_then(|()| super::remove(groups)).map(|_| false)
    }

    /// Returns an attempt's v1 cgroups to the pool if they can be reused by the next task of its array.
    /// Returns `true` if the attempt no longer has a cgroup.
    pub(crate) fn recycle(&self, name: &str, end: &AttemptResult) -> bool {
        let Some(key) = self.untrack(name) else { return false };
        let groups = self.groups(name);
        let is_reusable = is_clean(&groups, end)
            // Once the v2 cgroup is removed, no process can enter the v1 cgroups.
            && groups.unified.iter().all(|group| fs::remove_dir(group).is_ok());
        if is_reusable {
            self.spares().idle.push((Instant::now(), key, name.to_owned()));
        }
        is_reusable
    }

    /// Stops tracking an attempt's cgroups for reuse and returns their pool key.
    pub(super) fn untrack(&self, name: &str) -> Option<(Array, CgroupLimits)> {
        self.spares().in_use.remove(name)
    }

    pub(crate) fn has_spares(&self) -> bool {
        !self.spares().idle.is_empty() || self.slots().has_idle()
    }

    /// Removes pooled cgroups and slots that have been idle for too long.
    pub(crate) fn remove_old_spares(&self, now: Instant) {
        let old: Vec<_> =
            self.spares().idle.extract_if(.., |(since, ..)| *since + IDLE_TIMEOUT <= now).collect();
        let slots = self.slots().expire(now);
        for spare in old.into_iter().map(|(.., spare)| spare).chain(slots) {
            let _ = self.remove(&spare);
        }
    }

    /// Removes all idle pooled cgroups, including any left by a previous agent process.
    pub(crate) fn remove_spares(&self) {
        let is_spare = |name: &&String| self.groups(name).unified.is_some_and(|group| !group.exists());
        for spare in names_in(self.roots.paths()).unwrap_or_default().iter().filter(is_spare) {
            let _ = self.remove(spare);
        }
    }

    fn spares(&self) -> MutexGuard<'_, CgroupPool> {
        self.spares.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns true if a finished task has left nothing in its cgroups that would be blamed on the next one.
pub(super) fn is_clean(groups: &CgroupSet, end: &AttemptResult) -> bool {
    // The kernel's OOM kill counter cannot be reset.
    let was_not_killed = matches!(end.reason, EndReason::Succeeded | EndReason::FailedExit(_));
    was_not_killed && (end.memory_peak <= MAX_RESIDUAL_MEMORY || groups.memory() <= MAX_RESIDUAL_MEMORY)
}

/// Renames the v1 cgroups. On failure, some may already have been renamed.
fn rename(from: &CgroupSet, to: &CgroupSet) -> bool {
    // Deduplicate the paths, because controllers that are mounted together share a directory.
    let pairs: BTreeSet<(&PathBuf, &PathBuf)> = from.v1.values().zip(to.v1.values()).collect();
    pairs.into_iter().all(|(from, to)| fs::rename(from, to).is_ok())
}
