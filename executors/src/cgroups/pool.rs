//! A pool of v1 cgroups that consecutive tasks of an array reuse. Creating and removing three of them costs a tenth of a short
//! task, and v1 can rename them. The v2 cgroup, which tracks the task's processes, is always new.
//!
//! An idle (spare) entry keeps the name of its last attempt, and has no v2 cgroup.

use std::collections::{BTreeSet, HashMap};
use std::fs;
use std::path::PathBuf;
use std::sync::{MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use berth_shim::cgroup::CgroupSet;
use berth_types::reason::EndReason;

use super::{Cgroups, Error, GroupLimits, Mode, controllers, make, names_in};
use crate::executor::{Array, End};

/// How long spares wait.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// A group with more bytes of memory, such as cached files, is removed. They would count for the peak of the next task.
const LEFT_MAX: u64 = 1 << 20;

#[derive(Debug, Default)]
pub(super) struct CgroupPool {
    /// The attempts whose groups may be used again, by name.
    in_use: HashMap<String, (Array, GroupLimits)>,
    /// With their names. The one that has waited longest comes first.
    waiting: Vec<(Instant, (Array, GroupLimits), String)>,
}

impl Cgroups {
    /// As [`Cgroups::create`], for a task of an array.
    pub(crate) fn create_for(
        &self,
        array: Array,
        name: &str,
        limits: &GroupLimits,
    ) -> Result<CgroupSet, Error> {
        // The time at a hard limit of the processor cannot be counted anew.
        if self.mode != Mode::Hybrid || limits.cpu_max.is_some() {
            return self.create(name, limits);
        }
        let (kind, groups) = ((array, *limits), self.groups(name));
        let spare = {
            let waiting = &mut self.spares().waiting;
            waiting.iter().rposition(|(_, other, _)| *other == kind).map(|at| waiting.remove(at).2)
        };
        match spare {
            Some(spare) if self.take_over(&spare, &groups)? => {}
            _ => drop(self.create(name, limits)?),
        }
        self.spares().in_use.insert(name.to_owned(), kind);
        Ok(groups)
    }

    /// Gives the groups of a spare to an attempt. If that fails, nothing is left of either.
    fn take_over(&self, spare: &str, groups: &CgroupSet) -> Result<bool, Error> {
        let made = groups.unified.iter().try_for_each(|group| make(group));
        let has_new_peak =
            || groups.of("memory").is_some_and(|group| controllers::reset_memory_peak(group).is_ok());
        if made.is_ok() && rename(&self.groups(spare), groups) && has_new_peak() {
            return Ok(true);
        }
        let _ = self.remove(spare);
        made.and_then(|()| super::remove(groups)).map(|_| false)
    }

    /// Keeps the v1 groups of an attempt for the next task of its array, if they are as good as new. Returns true when
    /// the attempt has no group any more.
    pub(crate) fn keep(&self, name: &str, end: &End) -> bool {
        let Some(kind) = self.give_up(name) else { return false };
        let groups = self.groups(name);
        // The kernel's count of kills for want of memory cannot begin anew.
        let saw_no_kill = matches!(end.reason, EndReason::Succeeded | EndReason::FailedExit(_));
        let is_kept = saw_no_kill
            && (end.memory_peak <= LEFT_MAX || groups.memory() <= LEFT_MAX)
            // No process can come into the others when this one is gone.
            && groups.unified.iter().all(|group| fs::remove_dir(group).is_ok());
        if is_kept {
            self.spares().waiting.push((Instant::now(), kind, name.to_owned()));
        }
        is_kept
    }

    /// Forgets that the groups of an attempt may be used again, and returns for which tasks they were.
    pub(super) fn give_up(&self, name: &str) -> Option<(Array, GroupLimits)> {
        self.spares().in_use.remove(name)
    }

    pub(crate) fn has_spares(&self) -> bool {
        !self.spares().waiting.is_empty()
    }

    /// Removes the groups that have waited long enough.
    pub(crate) fn remove_old_spares(&self, now: Instant) {
        let old: Vec<_> =
            self.spares().waiting.extract_if(.., |(since, ..)| *since + WAIT_MAX <= now).collect();
        for (.., spare) in old {
            let _ = self.remove(&spare);
        }
    }

    /// Removes all spare groups, also those that an earlier process of the agent has left.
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

/// Renames the v1 groups. If it returns false, some may have the new name.
fn rename(from: &CgroupSet, to: &CgroupSet) -> bool {
    // Controllers that are mounted together have one directory.
    let pairs: BTreeSet<(&PathBuf, &PathBuf)> = from.v1.values().zip(to.v1.values()).collect();
    pairs.into_iter().all(|(from, to)| fs::rename(from, to).is_ok())
}
