//! Quota checks: decides whether a request fits within its tenant's limits. Placement, admission and
//! explanations all share this logic.
//!
//! Tenants form a tree, and a request must fit the limits of its tenant and of every ancestor.
//!
//! Memory is checked twice: the requests, and the requests plus the "burst" that tasks may use beyond them.

use std::fmt;

use berth_types::id::{ResourceHandle, TenantHandle};
use berth_types::job_spec::{Footprint, TaskSpec};
use berth_types::model::Claim;
use berth_types::resources;
use berth_types::resources::{MEMORY, NamedResources, Resources};

use crate::State;
use crate::store::QuotaTree;

/// The limits and current usage of a tenant and its ancestors.
#[derive(Debug, Clone, Copy)]
pub struct Quota<'a> {
    state: &'a State,
    quotas: &'a QuotaTree,
    tenant: TenantHandle,
}

/// A resource request that exceeds a limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Excess<'a> {
    pub rule: Rule,
    /// The tenant that has the limit.
    pub owner: TenantHandle,
    /// False if that is an ancestor of the requesting tenant, whose users may not see its amounts.
    pub is_own: bool,
    /// The name of the tenant that has the limit.
    pub tenant: &'a str,
    pub resource: &'a str,
    /// The current usage that counts toward the limit.
    pub used: u64,
    pub requested: u64,
    pub limit: u64,
}

/// The setting that determines the limit of an [`Excess`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rule {
    Limit,
    /// The limit on the number of running tasks. The amounts in the [`Excess`] are then task counts.
    Running,
}

impl<'a> Quota<'a> {
    pub fn of(state: &'a State, tenant: TenantHandle) -> Quota<'a> {
        Quota { state, quotas: &state.index().quotas, tenant }
    }

    /// Returns a copy that takes its usage from `quotas`.
    pub fn within(self, quotas: &'a QuotaTree) -> Quota<'a> {
        Quota { quotas, ..self }
    }

    /// Returns the tenant's own limit for a resource, or `None` if it has none.
    pub fn limit(self, resource: &str) -> Option<u64> {
        self.state.tenant(self.tenant).limit.get(resource).copied()
    }

    /// Returns the first limit that would be exceeded by starting `tasks` more tasks, each with this
    /// claim.
    #[inline]
    pub fn excess(self, claim: Claim<'_>, tasks: u32) -> Option<Excess<'a>> {
        let mut has_limits = false;
        for (owner, account) in self.quotas.path(self.tenant).filter(|(_, account)| account.has_limits) {
            let tenant = self.state.tenant(owner);
            let used = account.tree.running;
            let max = tenant.policy.running_max.map_or(u64::MAX, u64::from);
            if used + u64::from(tasks) > max {
                return Some(Excess {
                    used,
                    ..self.new_excess(owner, max, Rule::Running, "running tasks", tasks.into())
                });
            }
            has_limits |= !tenant.limit.is_empty();
        }
        if !has_limits {
            return None;
        }

        for (resource, requested) in claim.resources.iter() {
            let name = self.state.resource_name(resource);
            let total = requested.saturating_mul(tasks.into());
            if let Some(excess) = self.check_resource(name, Some(resource), total) {
                return Some(excess);
            }
        }

        let memory_max = amount(claim.resources, self.handle(MEMORY)).saturating_add(claim.burst);
        self.check_memory_max(memory_max.saturating_mul(tasks.into()))
    }

    /// Returns every resource of a task that does not fit on top of current usage.
    pub fn excesses(self, task: &'a TaskSpec) -> Vec<Excess<'a>> {
        // A task that runs on no node starts even while its tenant is over a limit.
        if task.control().is_some() {
            return Vec::new();
        }

        let requests = task.resources.iter();
        let mut excesses: Vec<_> = requests
            .filter_map(|(name, &requested)| self.check_resource(name, self.handle(name), requested))
            .collect();

        if excesses.iter().all(|excess| excess.resource != MEMORY) {
            excesses.extend(self.check_memory_max(memory_max(task)));
        }
        excesses
    }

    /// Returns the first resource of a task that would exceed a limit even if nothing else were running.
    pub fn never_fits(self, task: &'a TaskSpec) -> Option<Excess<'a>> {
        self.over_limit(&task.resources, memory_max(task))
    }

    /// Returns a limit that several tasks would exceed together, even if nothing else were running.
    pub(crate) fn cannot_hold(self, footprint: &'a Footprint) -> Option<Excess<'a>> {
        let Footprint { resources, burst, tasks } = footprint;
        for (tenant, _) in self.quotas.path(self.tenant) {
            let Some(max) = self.state.tenant(tenant).policy.running_max.map(u64::from) else { continue };

            // A limit of zero only pauses the tenant.
            if max > 0 && max < *tasks {
                return Some(self.new_excess(tenant, max, Rule::Running, "running tasks", *tasks));
            }
        }

        let memory = resources.get(MEMORY).copied().unwrap_or(0);
        self.over_limit(resources, memory.saturating_add(*burst))
    }

    fn over_limit(self, requests: &'a NamedResources, memory_max: u64) -> Option<Excess<'a>> {
        for (tenant, _) in self.quotas.path(self.tenant) {
            let quota = Quota { tenant, ..self };
            for (name, &requested) in requests.iter() {
                if let Some(limit) = quota.limit(name)
                    && requested > limit
                {
                    return Some(self.new_excess(tenant, limit, Rule::Limit, name, requested));
                }
            }

            if let Some(limit) = self.memory_max_limit(tenant)
                && memory_max > limit
            {
                return Some(self.new_excess(tenant, limit, Rule::Limit, MEMORY, memory_max));
            }
        }
        None
    }

    /// Checks the memory that the kernel lets tasks use against the limits of the tenant and all its ancestors.
    fn check_memory_max(self, requested: u64) -> Option<Excess<'a>> {
        for (tenant, account) in self.quotas.path(self.tenant).filter(|(_, account)| account.has_limits) {
            let Some(limit) = self.memory_max_limit(tenant) else { continue };
            let burst = u64::try_from(account.tree.burst).unwrap_or(u64::MAX);
            let used = amount(&account.tree.used, self.handle(MEMORY)).saturating_add(burst);

            if used.saturating_add(requested) > limit {
                let excess = self.new_excess(tenant, limit, Rule::Limit, MEMORY, requested);
                return Some(Excess { used, ..excess });
            }
        }
        None
    }

    /// Returns a tenant's memory limit, unless an operator has allowed its tasks to use more than they request.
    fn memory_max_limit(self, tenant: TenantHandle) -> Option<u64> {
        let tenant = self.state.tenant(tenant);
        if tenant.policy.memory_overcommit {
            return None;
        }

        tenant.limit.get(MEMORY).copied()
    }

    /// Checks one resource against the limits of the tenant and all its ancestors.
    fn check_resource(
        self,
        name: &'a str,
        resource: Option<ResourceHandle>,
        requested: u64,
    ) -> Option<Excess<'a>> {
        for (tenant, account) in self.quotas.path(self.tenant).filter(|(_, account)| account.has_limits) {
            let Some(limit) = Quota { tenant, ..self }.limit(name) else { continue };
            let used = amount(&account.tree.used, resource);
            if used.saturating_add(requested) > limit {
                return Some(Excess { used, ..self.new_excess(tenant, limit, Rule::Limit, name, requested) });
            }
        }
        None
    }

    fn new_excess(
        self,
        owner: TenantHandle,
        limit: u64,
        rule: Rule,
        resource: &'a str,
        requested: u64,
    ) -> Excess<'a> {
        let tenant = &self.state.tenant(owner).name;
        Excess { rule, owner, is_own: owner == self.tenant, tenant, resource, used: 0, requested, limit }
    }

    fn handle(self, resource: &str) -> Option<ResourceHandle> {
        self.state.index().resources().get(resource).copied()
    }
}

/// Returns the bytes of memory that the kernel lets a task use.
fn memory_max(task: &TaskSpec) -> u64 {
    task.resources.get(MEMORY).copied().unwrap_or(0).saturating_add(task.memory_burst())
}

/// Returns the amount of `resource` in `all`, or 0 if `resource` is `None`. That happens when a limit names a
/// resource that has not been assigned a handle yet.
fn amount(all: &Resources, resource: Option<ResourceHandle>) -> u64 {
    resource.map_or(0, |resource| all.get(resource))
}

impl Excess<'_> {
    /// Formats an amount in the unit of the limit.
    pub(crate) fn display(&self, amount: u64) -> String {
        if self.rule == Rule::Running {
            amount.to_string()
        } else {
            resources::display(self.resource, amount)
        }
    }
}

impl fmt::Display for Excess<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Excess { tenant, resource, .. } = self;
        let [used, limit, requested] =
            [self.used, self.limit, self.requested].map(|amount| self.display(amount));
        if !self.is_own {
            return write!(f, "tenant {tenant} has reached its limit on {resource}; requested {requested}");
        }
        write!(f, "tenant {tenant} uses {used} of its {limit} {resource}; requested {requested}")
    }
}
