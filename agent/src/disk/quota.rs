//! Decides what to do when a tenant exceeds its disk quota on this node (`docs/design/agent.md#disk-quotas`).
//!
//! The least disruptive sufficient action is chosen: delete what finished work has left behind, stop tasks with
//! large working files, or block the tenant from storing more files. Volumes and the directories of active
//! runs are never deleted. A tenant and those that are named after it have one quota (`docs/design/agent.md#groups-of-tenants`).
//!
//! Such tenants, for example `shop` and `shop--acme`, are the *members* of a *group*. This module does no
//! I/O: the periodic cleanup measures the usage and carries out the returned `Actions`. With a quota of 10
//! GiB:
//!
//! ```text
//! volumes  running tasks  leftovers   action
//! 4 GiB    3 GiB          5 GiB       delete the largest leftovers until at most 3 GiB remain
//! 4 GiB    1 + 7 GiB      none        stop the task with 7 GiB
//! 12 GiB   none           none        block the tenant
//! ```

#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use berth_shares::Usage;
use berth_types::id::AttemptHandle;
use berth_types::model::Run;
use berth_types::resources::{self, MEMORY};

use crate::disk::space::Space;

/// Minimum disk usage, in bytes, at which a task may be stopped to free space.
pub(crate) const LARGE: u64 = 1 << 20;
/// The disk is low on space when less than 1/N of it is free.
const LOW_SPACE_DIVISOR: u64 = 10;
/// The disk has recovered from low space once 1/N of it is free.
const RECOVERED_DIVISOR: u64 = 5;
/// A whole group is blocked once its persistent files exceed its limit by 1/N.
const OVERDRAFT_DIVISOR: u64 = 4;
/// A whole group is blocked instead of more than this many members, because a node reports only a few blocks.
const BLOCKED_MEMBERS_MAX: usize = 16;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Owner {
    Tenant(String),
    /// The directories of runs and tenants that are unknown to the servers. No quota applies, because after a restore
    /// from backup they may hold the only remaining copy of the data.
    UnknownRuns,
}

/// Files that no running task needs.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Leftover {
    /// The directory of a finished run, by name.
    RunDir(String),
    /// The working files of a finished attempt.
    WorkFiles(AttemptHandle),
    /// The rest of a finished attempt's directory, which is mostly logs.
    Logs(AttemptHandle),
    /// The unpacked files of an upload, by name.
    Upload(String),
    /// A cached Python environment, by name.
    Venv(String),
    /// An entry of the cache of images.
    Layer(PathBuf),
}

/// Operator settings for sharing the data directory's disk among tenants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Settings {
    /// Quota per tenant in bytes. `None` means half of the disk, enforced only while space is low.
    pub tenant: Option<u64>,
    /// Bytes of emergency disk space to preallocate. `None` means a tenth of the disk, up to 1 GiB.
    pub reserve: Option<u64>,
    /// How long an unused Python environment is kept. `None` means until its space is needed.
    pub venv_retention: Option<Duration>,
    /// The same for an unused layer of the sandbox's images.
    pub image_retention: Option<Duration>,
    /// The bytes of layers beyond which unused ones are evicted.
    pub image_bytes_max: Option<u64>,
}

/// Current disk pressure.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Pressure {
    pub(crate) space: Space,
    /// Bytes to free before the disk is no longer full; 0 if it is not full.
    pub(crate) missing: u64,
    pub(crate) has_blocked_tenants: bool,
}

/// The per-tenant quota currently in effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Quota {
    pub(crate) bytes: u64,
    /// The current shortage of disk space. If set, a tenant over quota only has to free enough to end the
    /// shortage.
    shortage: Option<Shortage>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Shortage {
    /// Bytes to free to end the shortage.
    needed: u64,
    /// Bytes to free for the disk to count as recovered from low space; see [`RECOVERED_DIVISOR`].
    desired: u64,
}

impl Settings {
    /// Returns the per-tenant quota that applies under `pressure`, or `None` if usage is currently unlimited.
    pub(crate) fn quota(self, pressure: Pressure) -> Option<Quota> {
        if let Some(bytes) = self.tenant {
            return Some(Quota { bytes, shortage: None });
        }

        let desired = pressure.deficit(RECOVERED_DIVISOR);
        // Hysteresis: unblocking tenants requires more free space than the level at which they were blocked,
        // so that tasks are not repeatedly started and killed.
        let needed = if pressure.has_blocked_tenants { desired } else { pressure.deficit(LOW_SPACE_DIVISOR) };
        if needed == 0 {
            return None;
        }

        Some(Quota { bytes: pressure.space.bytes / 2, shortage: Some(Shortage { needed, desired }) })
    }
}

impl Pressure {
    /// Returns how many bytes must be deleted for 1/`divisor` of the disk to be free. Each inode counts as
    /// its proportional share of the disk.
    fn deficit(self, divisor: u64) -> u64 {
        let Space { bytes, free, inodes, free_inodes } = self.space;
        let inode_deficit = (inodes / divisor).saturating_sub(free_inodes) * bytes.div_ceil(inodes.max(1));
        (bytes / divisor).saturating_sub(free).max(inode_deficit).max(self.missing)
    }
}

impl Quota {
    /// Returns the bytes that a group may keep. A configured quota applies as it is. Under the default quota,
    /// a group gives up only what the disk needs to recover, and is never cut below the quota.
    fn limit(self, group: &Group<'_>) -> u64 {
        let Some(Shortage { needed, desired }) = self.shortage else { return self.bytes };
        let finished = group.total(|usage| sum(&usage.finished));

        // Avoid stopping tasks if deleting leftovers is enough to end the shortage.
        let cut = if finished >= needed { desired.min(finished) } else { desired };
        group.bytes().saturating_sub(cut).max(self.bytes)
    }
}

/// One tenant's disk usage, as `(bytes, item)` pairs.
#[derive(Debug, Clone, Default)]
pub(crate) struct TenantUsage {
    pub(crate) volumes: Vec<(u64, String)>,
    /// Volume directories that the servers have not confirmed as existing volumes. Error messages must not
    /// suggest `berth volume delete` for these, because it might delete a different volume with the same
    /// name.
    pub(crate) unknown_volumes: Vec<(u64, String)>,
    /// The directories of active runs.
    pub(crate) active: Vec<(u64, String)>,
    /// The files of finished runs and attempts.
    pub(crate) finished: Vec<(u64, Leftover)>,
    /// The working files, logs, uploads and Python environments of attempts that the servers track.
    pub(crate) attempts: Vec<(u64, AttemptHandle)>,
}

/// The actions that enforce the quotas.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Actions {
    pub(crate) delete: Vec<Leftover>,
    pub(crate) stop: Vec<AttemptHandle>,
    /// Tenants that are blocked from storing more files, with the reason. [`berth_shares::wildcard`] blocks a group.
    pub(crate) blocked: BTreeMap<String, String>,
}

/// Returns the actions that bring every tenant within the quota.
pub(crate) fn enforce(tenants: &BTreeMap<Owner, TenantUsage>, quota: Quota) -> Actions {
    let mut actions = Actions::default();
    let over = format!("is over its disk quota of {}", resources::display(MEMORY, quota.bytes));
    for group in groups(tenants).iter().filter(|group| group.name.is_some()) {
        actions.add(group.reduce_to(quota.limit(group), &over));
    }
    actions
}

/// Returns the actions that free `missing` bytes on a disk that is full even though every tenant is within
/// its quota.
///
/// Takes space from the largest tenants first, and from runs unknown to the servers last. Stops as soon as
/// the space can be freed without blocking a tenant, since blocking frees nothing. Until the emergency disk
/// space is used up, tenants and other owners that use less than half as much as the largest one are exempt.
pub(crate) fn relieve_full_disk(
    tenants: &BTreeMap<Owner, TenantUsage>,
    missing: u64,
    reserve_is_used_up: bool,
) -> Actions {
    let mut large = groups(tenants);
    let largest = large.iter().map(Group::bytes).max().unwrap_or(0);
    let threshold = if reserve_is_used_up { missing } else { missing.max(largest / 2) };
    large.retain(|group| group.bytes() >= threshold);
    large.sort_by_cached_key(|group| (group.name.is_none(), Reverse(group.bytes())));

    let mut actions = Actions::default();
    for group in large {
        let cut = group.reduce_to(group.bytes() - missing, "is among the largest users of a full disk");
        let is_enough = cut.blocked.is_empty() && !cut.is_empty();
        actions.add(cut);
        if is_enough {
            break;
        }
    }
    actions
}

/// The owners that have one quota in common.
struct Group<'a> {
    /// `None` for [`Owner::UnknownRuns`].
    name: Option<&'a str>,
    members: BTreeMap<&'a str, (&'a Owner, &'a TenantUsage)>,
}

fn groups(tenants: &BTreeMap<Owner, TenantUsage>) -> Vec<Group<'_>> {
    let mut groups = BTreeMap::new();
    for (owner, usage) in tenants {
        let tenant = match owner {
            Owner::Tenant(tenant) => Some(tenant.as_str()),
            Owner::UnknownRuns => None,
        };
        let name = tenant.map(berth_shares::holder);
        let group = groups.entry(name).or_insert_with(|| Group { name, members: BTreeMap::new() });
        group.members.insert(tenant.unwrap_or_default(), (owner, usage));
    }
    groups.into_values().collect()
}

impl Group<'_> {
    fn total(&self, bytes: impl Fn(&TenantUsage) -> u64) -> u64 {
        self.members.values().map(|&(_, usage)| bytes(usage)).fold(0, u64::saturating_add)
    }

    fn bytes(&self) -> u64 {
        self.total(TenantUsage::bytes)
    }

    /// Reduces the members that exceed their fair part of `limit`, largest first, until the group is within
    /// it. `problem` is the phrase that follows a tenant's name in the reason for a block.
    fn reduce_to(&self, limit: u64, problem: &str) -> Actions {
        let name = self.name.unwrap_or_default();
        let sizes: Usage<'_> =
            self.members.iter().map(|(tenant, (_, usage))| (*tenant, usage.bytes())).collect();
        let mut over = sizes.over_fair_part(name, limit);
        over.sort_by_key(|(tenant, _)| Reverse(sizes.own(tenant)));

        let problem = match self.members.len() {
            1 => problem.to_owned(),
            _ => format!("{problem}, together with the other tenants of {name}"),
        };

        let mut actions = Actions::default();
        let mut excess = self.bytes().saturating_sub(limit);
        for (tenant, part) in over {
            let (owner, usage) = self.members[tenant];

            // Take no more than the group's remaining excess, and never push a member below its fair part.
            let member_limit = part.max(usage.bytes().saturating_sub(excess));
            let cut = usage.reduce_to(member_limit, owner, &problem);
            excess = excess.saturating_sub(usage.freed_by(&cut));
            actions.add(cut);
        }

        // A blocked member keeps its volumes, so a group could grow without bound by creating new members
        // that each fill a fair part. Block the whole group once its undeletable files are well over the
        // limit. A member counts with at most `limit`, so that a single one cannot get all the others
        // blocked.
        let overdraft = self.total(|usage| usage.persistent().min(limit)).saturating_sub(limit);
        if overdraft > limit / OVERDRAFT_DIVISOR || actions.blocked.len() > BLOCKED_MEMBERS_MAX {
            let remedy =
                format!("ask an admin of {name} to delete volumes, or an operator to raise the quota");
            actions.blocked =
                [(berth_shares::wildcard(name), format!("the tenant {problem}; {remedy}"))].into();
        }
        actions
    }
}

impl Actions {
    pub(crate) fn is_empty(&self) -> bool {
        self.delete.is_empty() && self.stop.is_empty() && self.blocked.is_empty()
    }

    fn add(&mut self, other: Actions) {
        self.delete.extend(other.delete);
        self.stop.extend(other.stop);
        self.blocked.extend(other.blocked);
    }
}

impl TenantUsage {
    fn bytes(&self) -> u64 {
        self.in_use().saturating_add(sum(&self.finished))
    }

    fn in_use(&self) -> u64 {
        self.persistent().saturating_add(sum(&self.attempts))
    }

    /// Returns the number of bytes that the agent never deletes automatically: volumes and the directories of
    /// active runs.
    fn persistent(&self) -> u64 {
        sum(&self.volumes).saturating_add(sum(&self.unknown_volumes)).saturating_add(sum(&self.active))
    }

    /// Returns the mildest actions that bring one owner within `limit` bytes, or block it if nothing can.
    fn reduce_to(&self, limit: u64, owner: &Owner, problem: &str) -> Actions {
        // If the files in use fit, deleting leftovers is enough.
        if let Some(capacity) = limit.checked_sub(self.in_use()) {
            let delete = evict_largest(&self.finished, capacity).map(|(_, leftover)| leftover).collect();
            return Actions { delete, ..Actions::default() };
        }

        // Otherwise, stop the largest attempts until the rest fit next to the persistent files.
        let Owner::Tenant(tenant) = owner else { return Actions::default() };
        let stop = evict_largest(&self.attempts, limit.saturating_sub(self.persistent()));
        let stop: Vec<_> = stop.filter(|(bytes, _)| *bytes >= LARGE).collect();

        // Delete leftovers too, because the remaining tasks keep producing them. Spare the directories of
        // finished runs, which a retry may need, and keep up to `LARGE` bytes in any case, so that small logs
        // survive.
        let still_in_use = self.in_use().saturating_sub(sum(&stop));
        let capacity = limit.saturating_sub(still_in_use).max(LARGE);
        let mut leftovers = self.finished.clone();
        leftovers.retain(|(_, leftover)| !matches!(leftover, Leftover::RunDir(_)));

        let mut blocked = BTreeMap::new();
        if self.persistent() > limit {
            // Omit the current usage from the message, because the node re-registers whenever the message changes.
            blocked.insert(tenant.to_owned(), format!("tenant {tenant} {problem}; {}", self.remedy(tenant)));
        }

        Actions {
            delete: evict_largest(&leftovers, capacity).map(|(_, leftover)| leftover).collect(),
            stop: stop.into_iter().map(|(_, attempt)| attempt).collect(),
            blocked,
        }
    }

    fn freed_by(&self, actions: &Actions) -> u64 {
        let deleted: BTreeSet<&Leftover> = actions.delete.iter().collect();
        let leftovers = self.finished.iter().filter(|(_, leftover)| deleted.contains(leftover));
        let attempts = self.attempts.iter().filter(|(_, attempt)| actions.stop.contains(attempt));
        leftovers
            .map(|(bytes, _)| *bytes)
            .chain(attempts.map(|(bytes, _)| *bytes))
            .fold(0, u64::saturating_add)
    }

    /// Tells a blocked tenant how to remove its largest persistent item.
    fn remedy(&self, tenant: &str) -> String {
        let volumes = self
            .volumes
            .iter()
            .map(|(bytes, name)| (bytes, format!("`berth volume delete {tenant}/{name}`")));
        let run_of = |dir: &str| Run::id_of_dir(dir).map_or_else(|| dir.to_owned(), |run| run.to_string());
        let runs =
            self.active.iter().map(|(bytes, dir)| (bytes, format!("`berth run cancel {}`", run_of(dir))));
        let unknown = self
            .unknown_volumes
            .iter()
            .map(|(bytes, dir)| (bytes, format!("removing `volumes/{dir}` on the node")));

        let step = volumes.chain(runs).chain(unknown).max().map(|(_, step)| step).unwrap_or_default();
        format!("{step} would free the most space; alternatively, ask an operator to raise the quota")
    }
}

fn sum<T>(items: &[(u64, T)]) -> u64 {
    items.iter().fold(0, |sum, (bytes, _)| sum.saturating_add(*bytes))
}

/// Returns the largest items that must be removed for the rest to fit in `capacity` bytes.
fn evict_largest<T: Ord + Clone>(items: &[(u64, T)], capacity: u64) -> impl Iterator<Item = (u64, T)> {
    let mut items = items.to_vec();
    let mut kept = 0u64;
    items.sort();

    items.into_iter().skip_while(move |(bytes, _)| {
        kept = kept.saturating_add(*bytes);
        kept <= capacity
    })
}
