//! The node's slots (`docs/design/sandbox.md#slots`). A slot has cgroups, a network and a shim, and runs one attempt at a time.
//!
//! Setting those up is expensive compared with a short task. So when a task finishes, its shim (the
//! supervisor process) can wait a few seconds for another task with the same `SlotKey`. This module only does
//! the bookkeeping: launcher threads acquire slots, and the watcher thread makes them idle or ends them.
//!
//! ```text
//! new ──> held by an attempt <──> idle
//!                 └──> ending <────┘      until its cgroups are empty and removed
//! ```
//!
//! A slot is named after its first attempt. The mapping from an attempt to its slot is removed when the attempt finishes,
//! which keeps a late stop from reaching the next task.

use std::collections::{HashMap, HashSet, VecDeque};
use std::fs;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use berth_shim::process::Pidfd;
use berth_shim::record::{FileSpec, LaunchSpec};
use berth_shim::supervisor::fork_server::ShimChannel;

use berth_types::id::RunId;
use berth_types::job_spec::Network;

use crate::executor::{Launch, Limits, Program};

/// How long a slot waits for another task.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// If a tenant has this many idle slots and needs a new one, its oldest idle slot ends. The limit is above
/// one because each of a tenant's concurrent runs needs its own slots.
const SPARE_SLOTS_PER_TENANT: usize = 4;
/// All idle slots end while less than this part of the host's memory is available, in percent.
const AVAILABLE_MEMORY_MIN: u64 = 10;

/// Tasks with the same key can follow each other in a slot's cgroups and network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SlotKey {
    tenant: String,
    run: RunId,
    user: Option<u32>,
    limits: Limits,
    network: Option<Network>,
    /// The Python modules that the slot's fork server has imported. A task with other modules would make the
    /// shim discard that server.
    preload: Vec<String>,
}

impl SlotKey {
    /// Returns `None` for tasks that never share a slot: containers, and instances of services, whose network
    /// address must not pass to another task. Nor does a task with a shared connection, which nothing that an earlier
    /// task has left behind may observe.
    pub(super) fn of(launch: &Launch) -> Option<SlotKey> {
        let params = &launch.params;

        if params.service.is_some() || launch.instance_name().is_some() || launch.has_shared_connection() {
            return None;
        }
        let preload = match &params.program {
            Program::Container { .. } => return None,
            Program::Python { python, .. } => python.preload.clone(),
            _ => Vec::new(),
        };

        Some(SlotKey {
            tenant: params.labels.tenant.clone(),
            run: params.labels.run,
            user: launch.user(),
            limits: params.limits,
            network: params.runtime.network,
            preload,
        })
    }
}

/// Returns true if other tasks may run in the same sandbox as this one. That rules out privileges with which
/// the task could alter the sandbox, and devices and volumes, to which access must end with the task.
pub(super) fn can_reuse_slot(launch: &Launch, spec: &LaunchSpec) -> bool {
    let Some(sandbox) = &spec.sandbox else { return false };
    // Only a new sandbox downloads and unpacks files.
    let prepares_files = spec.files.iter().any(FileSpec::is_prepared_in_sandbox);

    launch.params.security.is_default()
        && sandbox.capabilities.is_empty()
        && sandbox.devices.is_empty()
        && sandbox.volumes.is_empty()
        && !prepares_files
}

/// The channel to a shim that can run further tasks. Dropping it makes the shim exit after its current one.
#[derive(Debug)]
pub(super) struct ReusableShim {
    pub(super) key: SlotKey,
    pub(super) channel: ShimChannel,
}

#[derive(Debug)]
pub(super) struct IdleSlot {
    pub(super) name: String,
    pub(super) shim: Pidfd,
    pub(super) reusable: ReusableShim,
    since: Instant,
}

/// The slot of an unfinished attempt.
#[derive(Debug, Clone)]
pub(super) struct HeldSlot {
    pub(super) name: String,
    /// The CPU time of the slot's earlier tasks.
    pub(super) earlier_cpu_us: u64,
}

impl HeldSlot {
    pub(super) fn named(name: &str) -> HeldSlot {
        HeldSlot { name: name.to_owned(), earlier_cpu_us: 0 }
    }

    pub(super) fn of(spec: &LaunchSpec) -> HeldSlot {
        HeldSlot { name: spec.slot.clone(), earlier_cpu_us: spec.earlier_cpu_us }
    }
}

#[derive(Debug, Default)]
pub(super) struct Slots(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// By the name of the attempt.
    held: HashMap<String, HeldSlot>,
    /// From the oldest to the newest.
    idle: VecDeque<IdleSlot>,
    /// The names of the slots whose cgroups and network have yet to be removed.
    ending: HashSet<String>,
}

impl State {
    /// Ends the oldest idle slot of the tenants that share resources with `tenant`, if they have enough spare ones.
    fn end_surplus_idle(&mut self, tenant: &str) {
        let holder = berth_shares::holder(tenant);
        let mut positions = Vec::new();
        for (position, slot) in self.idle.iter().enumerate() {
            if berth_shares::is_member(&slot.reusable.key.tenant, holder) {
                positions.push(position);
            }
        }

        if positions.len() >= SPARE_SLOTS_PER_TENANT {
            self.end_idle(positions[0]);
        }
    }

    /// Ends an idle slot, and returns its shim. Dropping the slot's channel makes that shim exit.
    fn end_idle(&mut self, position: usize) -> Option<Pidfd> {
        let slot = self.idle.remove(position)?;
        self.ending.insert(slot.name);
        Some(slot.shim)
    }
}

impl Slots {
    /// Assigns a slot to an attempt, and returns it if an idle one matches `key`. The most recently used
    /// match is taken, so that surplus slots stay idle and time out.
    ///
    /// `None` means that the caller must create a new slot, which is already recorded under the attempt's
    /// name.
    pub(super) fn acquire(&self, launch: &Launch, key: Option<&SlotKey>) -> Option<IdleSlot> {
        let mut state = self.state();
        let position = state.idle.iter().rposition(|slot| Some(&slot.reusable.key) == key);
        if let Some(slot) = position.and_then(|position| state.idle.remove(position)) {
            state.held.insert(launch.name.clone(), HeldSlot::named(&slot.name));
            return Some(slot);
        }

        // Idle slots count toward no quota, so they must not accumulate.
        state.end_surplus_idle(&launch.params.labels.tenant);

        // A service restarts under the same attempt name, so its previous slot may still be awaiting removal.
        // Cancel that removal, which would now hit the new slot.
        state.ending.remove(&launch.name);
        state.held.insert(launch.name.clone(), HeldSlot::named(&launch.name));
        None
    }

    pub(super) fn hold(&self, attempt: &str, slot: HeldSlot) {
        self.state().held.insert(attempt.to_owned(), slot);
    }

    pub(super) fn held_by(&self, attempt: &str) -> Option<HeldSlot> {
        self.state().held.get(attempt).cloned()
    }

    /// Makes the slot of a finished attempt available, because its shim waits for another.
    pub(super) fn make_idle(&self, attempt: &str, shim: Pidfd, reusable: ReusableShim) {
        let mut state = self.state();
        if let Some(HeldSlot { name, .. }) = state.held.remove(attempt) {
            state.idle.push_back(IdleSlot { name, shim, reusable, since: Instant::now() });
        }
    }

    /// Ends the slot of a finished attempt, and returns its name.
    pub(super) fn end(&self, attempt: &str) -> Option<String> {
        let mut state = self.state();
        let slot = state.held.remove(attempt)?;
        state.ending.insert(slot.name.clone());
        Some(slot.name)
    }

    /// Ends the slots that have been idle for too long, or whose memory is needed.
    pub(super) fn expire(&self, now: Instant) {
        let mut state = self.state();
        let timeout = if !state.idle.is_empty() && is_memory_short() { Duration::ZERO } else { IDLE_TIMEOUT };
        while state.idle.front().is_some_and(|slot| slot.since + timeout <= now) {
            state.end_idle(0);
        }
    }

    /// Ends all idle slots, and returns their shims.
    pub(super) fn end_all_idle(&self) -> Vec<Pidfd> {
        let mut state = self.state();
        std::iter::from_fn(|| state.end_idle(0)).collect()
    }

    pub(super) fn ending(&self) -> Vec<String> {
        self.state().ending.iter().cloned().collect()
    }

    /// Forgets an ending slot, whose cgroups and network are gone.
    pub(super) fn forget(&self, name: &str) {
        self.state().ending.remove(name);
    }

    /// Returns the names of all slots.
    pub(super) fn names(&self) -> HashSet<String> {
        let state = self.state();
        let held = state.held.values().map(|slot| &slot.name);
        let idle = state.idle.iter().map(|slot| &slot.name);
        held.chain(idle).chain(&state.ending).cloned().collect()
    }

    /// Returns true if a slot is idle or ending, and must therefore be polled.
    pub(super) fn has_unused(&self) -> bool {
        let state = self.state();
        !state.idle.is_empty() || !state.ending.is_empty()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns false if the host does not report its memory. Idle slots then end by their timeout.
fn is_memory_short() -> bool {
    let Ok(meminfo) = fs::read_to_string("/proc/meminfo") else { return false };
    let Some(available) = meminfo_kib(&meminfo, "MemAvailable:") else { return false };
    let Some(total) = meminfo_kib(&meminfo, "MemTotal:") else { return false };

    available * 100 < total * AVAILABLE_MEMORY_MIN
}

/// Parses a line such as `MemTotal: 16384 kB`. See proc_meminfo(5).
fn meminfo_kib(meminfo: &str, label: &str) -> Option<u64> {
    let value = meminfo.lines().find_map(|line| line.strip_prefix(label))?;
    value.split_whitespace().next()?.parse().ok()
}
