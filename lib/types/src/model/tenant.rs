//! Tenant records: quota settings, daily usage, request classes, reservations and preemptions.

use std::collections::BTreeMap;

use crate::encoding::canonical::canonical;
use crate::id::{NodeHandle, ResourceHandle, RunId, TenantHandle};
use crate::job_spec::{Constraint, ExecutorKind, Notify};
use crate::model::Node;
use crate::resources::{NamedResources, Resources};
use crate::time::Timestamp;

/// An owner of jobs and of a share of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tenant {
    /// Unique in the cluster.
    pub name: String,
    /// `None` for a top-level tenant.
    pub parent: Option<TenantHandle>,
    /// The integer part of the tenant's weight relative to its siblings.
    pub weight: u32,
    /// Hard usage limits. Resources that are not listed are unlimited.
    pub limit: NamedResources,
    /// The total number of times that the tenant's tasks have been placed on a node.
    pub grants: u64,
    /// The default notification rules for jobs that define none.
    pub notify: Vec<Notify>,
    pub policy: TenantPolicy,
    /// Whether the tenant was deleted. Its record is retained because past runs refer to it.
    pub deleted: bool,
}

canonical!(Tenant { 1: name, 2: parent, 3: weight, 4: limit, 5: grants, 6: policy, 7: deleted, 30: notify });

impl Tenant {
    /// Creates a top-level tenant with weight 1 and no limits.
    pub fn new(name: String) -> Tenant {
        let (limit, notify, policy) = Default::default();
        Tenant { name, parent: None, weight: 1, limit, grants: 0, notify, policy, deleted: false }
    }

    /// Returns the weight in thousandths.
    pub fn weight_milli(&self) -> u64 {
        u64::from(self.weight) * 1000 + u64::from(self.policy.weight_thousandths)
    }
}

/// The properties of a task that affect placement. Identical requests share one class, so placement evaluates
/// each class only once.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct RequestClass {
    pub resources: Resources,
    pub executor: ExecutorKind,
    /// Whether the tasks use the run directory.
    pub uses_run_dir: bool,
    pub constraints: Vec<Constraint>,
    /// See [`Claim::burst`].
    pub burst: u64,
}

canonical!(RequestClass { 1: resources, 2: executor, 3: uses_run_dir, 4: constraints, 5: burst });

/// What one task counts toward its tenant's quota.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Claim<'a> {
    pub resources: &'a Resources,
    /// The bytes of memory that the kernel lets the task use beyond its request. Nodes do not reserve them, but a
    /// tenant's memory limit counts them.
    pub burst: u64,
}

impl RequestClass {
    pub fn claim(&self) -> Claim<'_> {
        Claim { resources: &self.resources, burst: self.burst }
    }

    /// Returns the first constraint that the node does not satisfy.
    pub fn unmet_by(&self, node: &Node) -> Option<&Constraint> {
        self.constraints.iter().find(|constraint| !constraint.matches(&node.name, &node.facts.attributes))
    }
}

/// The tenant that owns jobs whose spec names no tenant. It exists in every cluster.
pub const DEFAULT_TENANT: &str = "default";

/// A tenant's quota settings. Each applies to the tenant's whole subtree.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TenantPolicy {
    /// The resources that the tenant can always claim. Other tenants may borrow the unused part.
    pub guarantee: NamedResources,
    /// The maximum usage above the guarantee, per resource.
    pub borrowing_limit: NamedResources,
    /// The maximum part of the guarantee that other tenants may borrow, per resource.
    pub lending_limit: NamedResources,
    /// The maximum number of live attempts.
    pub running_max: Option<u32>,
    /// New runs are rejected if they would raise the number of pending tasks above this.
    pub queued_max: Option<u32>,
    /// The rate limit for all writes.
    pub submissions_per_second: Option<u32>,
    /// The fractional part of the weight, from 0 to 999.
    pub weight_thousandths: u32,
    /// If true, the tenant's memory limit counts what its tasks request instead of what they may use.
    pub memory_overcommit: bool,
}

canonical!(TenantPolicy {
    1: guarantee,
    2: borrowing_limit,
    3: lending_limit,
    4: running_max,
    5: queued_max,
    6: submissions_per_second,
    7: weight_thousandths,
    8: memory_overcommit,
});

/// The usage of a tenant's subtree over one UTC day, accumulated in whole seconds.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TenantDay {
    /// Resource-seconds used.
    pub used: BTreeMap<ResourceHandle, u128>,
    /// The part of `used` above the guarantee.
    pub borrowed: BTreeMap<ResourceHandle, u128>,
    /// The number of seconds during which a task was pending even though it fit within the tenant's
    /// guarantee.
    pub owed_s: u64,
    /// The longest continuous period counted in `owed_s`, in seconds.
    pub longest_owed_s: u64,
    /// The start and end of the latest period counted in `owed_s`, in Unix seconds.
    pub last_owed: (u64, u64),
    /// The number of attempts preempted for other tenants.
    pub preempted: u64,
}

canonical!(TenantDay { 1: used, 2: borrowed, 3: owed_s, 4: longest_owed_s, 5: last_owed, 6: preempted });

/// The number of days for which daily usage records are retained, including today.
pub const USAGE_RETENTION_DAYS: u64 = 35;

/// What a tenant's finished attempts have used while other tenants were waiting for it, in resource-milliseconds.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RecentUsage {
    /// The time up to which the amounts have decayed.
    pub updated: Timestamp,
    /// The usage of the tenant's own jobs.
    pub own: BTreeMap<ResourceHandle, u128>,
    /// The usage of the tenant's subtree, while a tenant outside it was waiting.
    pub tree: BTreeMap<ResourceHandle, u128>,
}

canonical!(RecentUsage { 1: updated, 2: own, 3: tree });

/// Capacity reserved for the tasks of one step. It counts toward their tenant's usage.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reservation {
    pub kind: ReservationKind,
    /// The reserved nodes, one per task. Empty if the tasks are blocked by a tenant limit, in which case only
    /// quota is reserved.
    pub nodes: Vec<NodeHandle>,
    pub since: Timestamp,
    /// The latest time by which the capacity will be free. `None` if an attempt that occupies it has no
    /// `timeout`.
    pub free_at: Option<Timestamp>,
}

canonical!(Reservation { 1: kind, 2: nodes, 3: since, 4: free_at });

impl Reservation {
    /// Returns the number of tasks that the reservation is for. `gang_size` is the number of tasks that must
    /// be placed together.
    pub fn tasks(&self, gang_size: u32) -> u32 {
        u32::try_from(self.nodes.len()).unwrap_or(u32::MAX).max(gang_size)
    }
}

/// How the capacity for a reservation is freed. The placement pass handles reservations in the order of these
/// variants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReservationKind {
    /// The attempts that occupy the reserved capacity are being preempted.
    Preempts,
    /// The attempts that occupy the reserved capacity run to completion.
    Waits,
}

canonical!(enum ReservationKind { 1: Preempts, 2: Waits });

/// The beneficiary and cause of a preemption.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Preemption {
    pub for_tenant: TenantHandle,
    pub for_run: RunId,
    pub cause: PreemptionCause,
    pub at: Timestamp,
}

canonical!(Preemption { 1: for_tenant, 2: for_run, 3: cause, 4: at });

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PreemptionCause {
    /// The preempting tenant reclaimed part of its guarantee.
    Reclaim,
    /// Both tenants are using more than their guarantees, and the preempting tenant has the smaller share.
    FairShare,
}

canonical!(enum PreemptionCause { 1: Reclaim, 2: FairShare });
