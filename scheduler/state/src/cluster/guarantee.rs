//! Decides whether work is within a guarantee, and whether it borrows (`docs/design/placement.md#guarantees`).
//!
//! A guarantee matters only for the resources that are short. One of 8 CPUs covers a task that also requests plentiful
//! memory, but it does not win GPUs on a node that has CPUs to spare. The order of placement, reservations, preemption
//! and metering all ask [`Shortage::is_within_guarantee`].

use berth_types::id::{ResourceHandle, TenantHandle};
use berth_types::model::Claim;
use berth_types::resources::{CPU, MEMORY, Resources};

use super::quota::{Excess, Rule};
use crate::State;
use crate::store::{Balance, QuotaTree};

/// The resources that a task or gang is short of.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Shortage {
    resources: Vec<ResourceHandle>,
    /// The handle of memory, if the shortage is one of a limit that counts `memory_max`.
    with_burst: Option<ResourceHandle>,
}

impl Shortage {
    /// Returns a shortage of some resources on nodes.
    pub fn of(resources: impl IntoIterator<Item = ResourceHandle>) -> Shortage {
        Shortage { resources: resources.into_iter().collect(), with_burst: None }
    }

    /// Returns the resources that would run out first if requests like this one took what is `free`. If the request
    /// does not fit, those are all that are missing.
    pub fn first_to_run_out(requested: &Resources, free: impl Fn(ResourceHandle) -> u64) -> Shortage {
        let mut fewest = u64::MAX;
        let mut resources = Vec::new();
        for (resource, amount) in requested.iter() {
            let fitting = free(resource).checked_div(amount).unwrap_or(u64::MAX);
            if fitting < fewest {
                fewest = fitting;
                resources.clear();
            }
            if fitting == fewest {
                resources.push(resource);
            }
        }
        Shortage { resources, with_burst: None }
    }

    /// Returns what a request that exceeds a limit is short of. Under a limit on the number of running tasks, that is
    /// all that it requests.
    pub fn under_limit(state: &State, excess: &Excess<'_>, request: &Resources) -> Shortage {
        if excess.rule == Rule::Running {
            return Shortage::of(request.iter().map(|(resource, _)| resource));
        }
        if excess.resource == MEMORY && !state.tenant(excess.owner).policy.memory_overcommit {
            return Shortage::of_memory_max(state);
        }
        Shortage::of(state.index.resources().get(excess.resource).copied())
    }

    /// Returns a shortage of memory in which tasks count with all that they may use.
    pub(crate) fn of_memory_max(state: &State) -> Shortage {
        let memory = state.index.resources().get(MEMORY).copied();
        Shortage { with_burst: memory, ..Shortage::of(memory) }
    }

    pub fn is_empty(&self) -> bool {
        self.resources.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = ResourceHandle> {
        self.resources.iter().copied()
    }

    /// Returns whether `tasks` more tasks with this claim are within the guarantee of a balance.
    ///
    /// The guarantee must name a short resource, and have room for each short one that it names. CPU and memory come
    /// along with any other resource, since every task needs some. A short device, such as a GPU, must be named.
    pub fn is_within_guarantee(
        &self,
        state: &State,
        balance: &Balance,
        claim: Claim<'_>,
        tasks: u32,
    ) -> bool {
        let mut is_named = false;
        for resource in self.iter() {
            let guarantee = balance.guarantee.get(resource);
            if guarantee == 0 {
                if ![CPU, MEMORY].contains(&state.resource_name(resource)) {
                    return false;
                }
                continue;
            }

            let requested = self.claimed(claim, resource).saturating_mul(tasks.into());
            if self.used(balance, resource).saturating_add(requested) > guarantee {
                return false;
            }
            is_named = true;
        }
        is_named
    }

    /// Returns how much of a resource `tenant` can lose to `rival` without falling below a guarantee. That is the least
    /// that it borrows at any level of the tree below their common ancestor.
    pub fn borrowed(
        &self,
        quotas: &QuotaTree,
        tenant: TenantHandle,
        rival: TenantHandle,
        resource: ResourceHandle,
    ) -> u64 {
        let balances = quotas.side(tenant, rival).map(|party| quotas.balance(party));
        let borrowed = balances
            .map(|balance| self.used(balance, resource).saturating_sub(balance.guarantee.get(resource)));
        borrowed.min().unwrap_or(0)
    }

    /// Returns how much of a resource one task counts toward this shortage.
    pub fn claimed(&self, claim: Claim<'_>, resource: ResourceHandle) -> u64 {
        let burst = if self.with_burst == Some(resource) { claim.burst } else { 0 };
        claim.resources.get(resource).saturating_add(burst)
    }

    fn used(&self, balance: &Balance, resource: ResourceHandle) -> u64 {
        let burst = if self.with_burst == Some(resource) { balance.burst } else { 0 };
        balance.used.get(resource).saturating_add(u64::try_from(burst).unwrap_or(u64::MAX))
    }
}
