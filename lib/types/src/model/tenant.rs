//! Tenant records: quota settings, daily usage, request classes, reservations and preemptions.

use std::collections::BTreeMap;

use crate::encoding::canonical::canonical;
use crate::id::{NodeHandle, RunId, TenantHandle, TenantId};
use crate::job_spec::{Constraint, ExecutorKind, Notify};
use crate::model::Node;
use crate::resources::{NamedResources, Resources};
use crate::time::Timestamp;

/// An owner of jobs and of a share of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tenant {
    pub id: TenantId,
    /// Unique among the tenants for which [`Tenant::holds_name`] is true.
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
    /// Set if the tenant was deleted. Its record stays, because its usage and the hosts that return later refer to it.
    pub deletion: Option<Deletion>,
}

canonical!(Tenant {
    1: name,
    2: parent,
    3: weight,
    4: limit,
    5: grants,
    6: policy,
    7: deletion,
    8: id,
    9: notify
});

impl Tenant {
    /// Creates a top-level tenant with weight 1 and no limits.
    pub fn new(id: TenantId, name: String) -> Tenant {
        Tenant {
            id,
            name,
            parent: None,
            weight: 1,
            limit: NamedResources::new(),
            grants: 0,
            notify: Vec::new(),
            policy: TenantPolicy::default(),
            deletion: None,
        }
    }

    pub fn is_deleted(&self) -> bool {
        self.deletion.is_some()
    }

    /// Returns true if the tenant exists, or if its name is still reserved.
    pub fn holds_name(&self) -> bool {
        self.deletion.is_none_or(|deletion| !deletion.name_released)
    }

    /// See [`Deletion::number`].
    pub fn erasure_number(&self) -> Option<u64> {
        self.deletion?.number
    }

    /// Returns the weight in thousandths.
    pub fn weight_milli(&self) -> u64 {
        u64::from(self.weight) * 1000 + u64::from(self.policy.weight_thousandths)
    }
}

/// The record of a tenant's erasure (`docs/design/placement.md#erasure`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Deletion {
    /// When the erasure was requested.
    pub at: Timestamp,
    /// The erasure's position among all erasures, starting at 1. It is assigned when the tenant's records have been
    /// removed, and tells servers and nodes to delete its files.
    pub number: Option<u64>,
    /// Whether an operator has allowed a new tenant to take the name.
    pub name_released: bool,
}

canonical!(Deletion { 1: at, 2: number, 3: name_released });

/// A host that stores tenants' files.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum DataHost {
    Node(NodeHandle),
    /// The server with this member ID.
    Server(u64),
}

canonical!(enum DataHost { 1: Node(node), 2: Server(member) });

/// Counts of what a tenant has in the state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct TenantContents {
    /// Includes services.
    pub jobs: u64,
    pub active_runs: u64,
    pub finished_runs: u64,
    pub volumes: u64,
    /// Includes connections.
    pub secrets: u64,
    pub variables: u64,
    pub tokens: u64,
    pub blobs: u64,
    pub blob_bytes: u64,
}

impl TenantContents {
    pub fn add(&mut self, other: &TenantContents) {
        self.jobs += other.jobs;
        self.active_runs += other.active_runs;
        self.finished_runs += other.finished_runs;
        self.volumes += other.volumes;
        self.secrets += other.secrets;
        self.variables += other.variables;
        self.tokens += other.tokens;
        self.blobs += other.blobs;
        self.blob_bytes += other.blob_bytes;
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
    2: running_max,
    3: queued_max,
    4: submissions_per_second,
    5: weight_thousandths,
    6: memory_overcommit,
});

/// How guarantees affected a tenant on one UTC day.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TenantDay {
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

canonical!(TenantDay { 1: owed_s, 2: longest_owed_s, 3: last_owed, 4: preempted });

/// Where a tenant's usage belongs up to a move of itself or an ancestor, and how much of that day's it had by then.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UsageCut {
    /// Its ancestors until the move, beginning with its parent.
    pub ancestors: Vec<TenantHandle>,
    /// Resource-milliseconds, by the name of the resource.
    pub allocated: BTreeMap<String, u128>,
    pub guarantees: TenantDay,
}

canonical!(UsageCut { 1: ancestors, 2: allocated, 3: guarantees });

/// The number of days for which daily usage records are retained, including today.
pub const USAGE_RETENTION_DAYS: u64 = 100;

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

/// The beneficiary of a preemption.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Preemption {
    pub for_tenant: TenantHandle,
    pub for_run: RunId,
    pub at: Timestamp,
}

canonical!(Preemption { 1: for_tenant, 2: for_run, 3: at });
