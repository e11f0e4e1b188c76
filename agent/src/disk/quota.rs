//! Decides what to do when a tenant exceeds its disk quota on this node (`docs/adr/0032`).
//!
//! The mildest step that is enough is taken: directories of runs that are over are deleted; or tasks with large working
//! files are stopped; or the tenant is barred from leaving more files. Volumes and the directories of active runs stay.

#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::BTreeMap;

use berth_types::id::AttemptHandle;
use berth_types::resources::{self, MEMORY};

use crate::disk::space::Space;

/// A task that has left fewer bytes is not why the disk is full.
pub(crate) const LARGE: u64 = 1 << 20;
/// A disk is short when less than one of so many parts is free.
const SHORT_PARTS: u64 = 10;
/// A disk that was short has room again when one of so many parts is free.
const ROOMY_PARTS: u64 = 5;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Owner {
    Tenant(String),
    /// The runs that the servers do not know. No budget applies: their directories may be all that is left of them after
    /// a restore.
    UnknownRuns,
}

/// How the tenants share the disk of the data directory, as far as the operator sets it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Settings {
    /// The most bytes of one tenant; `None` for half of the disk, but only while the disk is short.
    pub tenant: Option<u64>,
    /// The bytes that the agent holds back for the others; `None` for a tenth of the disk, and at most 1 GiB.
    pub reserve: Option<u64>,
}

/// How the disk is now.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Pressure {
    pub(crate) space: Space,
    /// The bytes that a full disk lacks; 0 if it is not full.
    pub(crate) missing: u64,
    pub(crate) has_bars: bool,
}

/// What a tenant may have now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Budget {
    pub(crate) bytes: u64,
    /// With a shortage, a tenant above the budget gives up only what the disk lacks.
    shortage: Option<Shortage>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Shortage {
    /// The bytes that end it.
    needed: u64,
    /// The bytes that give the disk room again.
    wanted: u64,
}

impl Settings {
    /// `None` if a tenant may have any amount.
    pub(crate) fn budget(self, pressure: Pressure) -> Option<Budget> {
        if let Some(bytes) = self.tenant {
            return Some(Budget { bytes, shortage: None });
        }
        let wanted = pressure.lack(ROOMY_PARTS);
        // Bars end later than they begin, so that tasks are not started and killed by turns.
        let needed = if pressure.has_bars { wanted } else { pressure.lack(SHORT_PARTS) };
        (needed > 0).then_some(Budget {
            bytes: pressure.space.bytes / 2,
            shortage: Some(Shortage { needed, wanted }),
        })
    }
}

impl Pressure {
    /// The bytes that must go until one of so many parts is free. An inode counts as its share of the disk.
    fn lack(self, parts: u64) -> u64 {
        let Space { bytes, free, inodes, free_inodes } = self.space;
        let of_inodes = (inodes / parts).saturating_sub(free_inodes) * bytes.div_ceil(inodes.max(1));
        (bytes / parts).saturating_sub(free).max(of_inodes).max(self.missing)
    }
}

impl Budget {
    /// The bytes that a tenant keeps.
    fn limit(self, holding: &Holding) -> u64 {
        let Some(Shortage { needed, wanted }) = self.shortage else { return self.bytes };
        let finished = sum(&holding.finished);
        // No task is stopped if the runs that are over can end the shortage.
        let cut = if finished >= needed { wanted.min(finished) } else { wanted };
        holding.bytes().saturating_sub(cut).max(self.bytes)
    }
}

/// What one tenant has on the disk, each thing with its bytes.
#[derive(Debug, Clone, Default)]
pub(crate) struct Holding {
    pub(crate) volumes: Vec<(u64, String)>,
    /// Directories of volumes that the servers have not confirmed. `berth volume delete` may mean another one.
    pub(crate) unknown_volumes: Vec<(u64, String)>,
    /// The directories of active runs.
    pub(crate) active: Vec<(u64, String)>,
    /// The directories of runs that are over.
    pub(crate) finished: Vec<(u64, String)>,
    /// The working files of attempts.
    pub(crate) attempts: Vec<(u64, AttemptHandle)>,
}

/// What is to be done.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Verdict {
    /// The directories of runs to delete.
    pub(crate) delete: Vec<String>,
    pub(crate) stop: Vec<AttemptHandle>,
    /// The tenants that may leave no more files, each with an explanation.
    pub(crate) barred: BTreeMap<String, String>,
}

/// Holds each tenant to the budget.
pub(crate) fn judge(tenants: &BTreeMap<Owner, Holding>, budget: Budget) -> Verdict {
    let mut verdict = Verdict::default();
    let over = format!("is over its disk budget of {}", resources::display(MEMORY, budget.bytes));
    for (owner, holding) in tenants.iter().filter(|(owner, _)| **owner != Owner::UnknownRuns) {
        verdict.add(holding.cut_to(budget.limit(holding), owner, &over));
    }
    verdict
}

/// Frees `missing` bytes of a disk that is full although all keep their budgets.
///
/// This cuts the tenants from the largest down, and the unknown runs last. It ends with the first cut that needs no bar,
/// because a bar frees no space. It spares owners with less than half of the largest until the reserve is used up.
pub(crate) fn relieve(tenants: &BTreeMap<Owner, Holding>, missing: u64, reserve_is_used_up: bool) -> Verdict {
    let most = tenants.values().map(Holding::bytes).max().unwrap_or(0);
    let least = if reserve_is_used_up { missing } else { missing.max(most / 2) };
    let mut large: Vec<_> = tenants.iter().filter(|(_, holding)| holding.bytes() >= least).collect();
    large.sort_by_key(|(owner, holding)| (**owner == Owner::UnknownRuns, Reverse(holding.bytes())));
    let mut verdict = Verdict::default();
    for (owner, holding) in large {
        let cut =
            holding.cut_to(holding.bytes() - missing, owner, "is among the largest users of a full disk");
        let is_enough = cut.barred.is_empty() && !cut.is_empty();
        verdict.add(cut);
        if is_enough {
            break;
        }
    }
    verdict
}

impl Verdict {
    pub(crate) fn is_empty(&self) -> bool {
        self.delete.is_empty() && self.stop.is_empty() && self.barred.is_empty()
    }

    fn add(&mut self, other: Verdict) {
        self.delete.extend(other.delete);
        self.stop.extend(other.stop);
        self.barred.extend(other.barred);
    }
}

impl Holding {
    fn bytes(&self) -> u64 {
        self.in_use().saturating_add(sum(&self.finished))
    }

    fn in_use(&self) -> u64 {
        self.lasting().saturating_add(sum(&self.attempts))
    }

    /// The bytes that only a person can free.
    fn lasting(&self) -> u64 {
        sum(&self.volumes).saturating_add(sum(&self.unknown_volumes)).saturating_add(sum(&self.active))
    }

    fn cut_to(&self, limit: u64, owner: &Owner, problem: &str) -> Verdict {
        if let Some(room) = limit.checked_sub(self.in_use()) {
            let delete = beyond(&self.finished, room).map(|(_, dir)| dir).collect();
            return Verdict { delete, ..Verdict::default() };
        }
        let Owner::Tenant(tenant) = owner else { return Verdict::default() };
        let stop = beyond(&self.attempts, limit.saturating_sub(self.lasting()));
        let stop = stop.filter(|(bytes, _)| *bytes >= LARGE).map(|(_, attempt)| attempt).collect();
        // The text has no present amounts: whenever it changes, the node is registered again.
        let why = || (tenant.to_owned(), format!("tenant {tenant} {problem}; {}", self.way_out(tenant)));
        Verdict { delete: Vec::new(), stop, barred: (self.lasting() > limit).then(why).into_iter().collect() }
    }

    fn way_out(&self, tenant: &str) -> String {
        let volumes = self
            .volumes
            .iter()
            .map(|(bytes, name)| (bytes, format!("`berth volume delete {tenant}/{name}`")));
        let run_of = |dir: &str| dir.split('.').next().unwrap_or(dir).to_owned();
        let runs =
            self.active.iter().map(|(bytes, dir)| (bytes, format!("`berth run cancel {}`", run_of(dir))));
        let unknown = self
            .unknown_volumes
            .iter()
            .map(|(bytes, dir)| (bytes, format!("removing `volumes/{dir}` on the node")));
        let step = volumes.chain(runs).chain(unknown).max().map(|(_, step)| step).unwrap_or_default();
        format!("{step} frees the most, or an operator gives it more room")
    }
}

fn sum<T>(things: &[(u64, T)]) -> u64 {
    things.iter().fold(0, |sum, (bytes, _)| sum.saturating_add(*bytes))
}

/// The largest things, as many as must go so that the others fit into `room`.
fn beyond<T: Ord + Clone>(things: &[(u64, T)], room: u64) -> impl Iterator<Item = (u64, T)> {
    let (mut things, mut kept) = (things.to_vec(), 0u64);
    things.sort();
    things.into_iter().skip_while(move |(bytes, _)| {
        kept = kept.saturating_add(*bytes);
        kept <= room
    })
}
