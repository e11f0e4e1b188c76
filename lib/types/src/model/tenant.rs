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
    /// The tenant above this one; `None` for a tenant at the root.
    pub parent: Option<TenantHandle>,
    /// The tenant's share relative to its siblings, without the part after the decimal point.
    pub weight: u32,
    /// The most that the tenant may use at any time, for each resource named here. Other resources are not
    /// limited.
    pub limit: NamedResources,
    /// How many of the tenant's tasks were ever placed.
    pub grants: u64,
    /// Who is told about jobs whose specs do not say it.
    pub notify: Vec<Notify>,
    pub terms: Terms,
    /// The record of a deleted tenant stays, because past runs refer to it.
    pub deleted: bool,
}

canonical!(Tenant { 1: name, 2: parent, 3: weight, 4: limit, 5: grants, 6: terms, 7: deleted, 30: notify });

impl Tenant {
    /// A tenant at the root, with weight 1 and without limits.
    pub fn new(name: String) -> Tenant {
        let (limit, notify, terms) = Default::default();
        Tenant { name, parent: None, weight: 1, limit, grants: 0, notify, terms, deleted: false }
    }

    /// The whole weight, in thousandths.
    pub fn weight_milli(&self) -> u64 {
        u64::from(self.weight) * 1000 + u64::from(self.terms.weight_thousandths)
    }
}

/// Everything about a task that placement looks at. Tasks that ask for the same share one record, so
/// placement looks at each class once.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct RequestClass {
    pub resources: Resources,
    pub executor: ExecutorKind,
    /// True if tasks of the class use the run's directory.
    pub uses_run_dir: bool,
    /// What a node must be or have.
    pub constraints: Vec<Constraint>,
}

canonical!(RequestClass { 1: resources, 2: executor, 3: uses_run_dir, 4: constraints });

impl RequestClass {
    /// Returns the first constraint that a node does not meet.
    pub fn unmet_by(&self, node: &Node) -> Option<&Constraint> {
        self.constraints.iter().find(|constraint| !constraint.holds(&node.name, &node.facts.attributes))
    }
}

/// The tenant of jobs that name no tenant. Every cluster has it from the start.
pub const DEFAULT_TENANT: &str = "default";

/// The terms of a tenant. Each one holds for the tenant together with all tenants below it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Terms {
    /// What the tenant gets whenever it asks. Others borrow what it does not use.
    pub guarantee: NamedResources,
    /// The most that it may use above its guarantee, for each resource named here.
    pub borrowing_limit: NamedResources,
    /// The most of its guarantee that others may use, for each resource named here.
    pub lending_limit: NamedResources,
    /// The most attempts that may be live.
    pub running_max: Option<u32>,
    /// A request for a run is refused if more tasks than this would wait for a node.
    pub queued_max: Option<u32>,
    pub submissions_per_second: Option<u32>,
    /// The part of the weight after the decimal point, from 0 to 999.
    pub weight_thousandths: u32,
}

canonical!(Terms {
    1: guarantee,
    2: borrowing_limit,
    3: lending_limit,
    4: running_max,
    5: queued_max,
    6: submissions_per_second,
    7: weight_thousandths,
});

/// Sums over the full seconds of one day in UTC, for a tenant together with all tenants below it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TenantDay {
    /// Amounts times seconds.
    pub used: BTreeMap<ResourceHandle, u128>,
    /// The part of `used` above the guarantee.
    pub borrowed: BTreeMap<ResourceHandle, u128>,
    /// The seconds in which the tenant was owed room: a task waited although the guarantee covered it.
    pub owed_s: u64,
    /// The most such seconds in a row.
    pub longest_owed_s: u64,
    /// The start and the end of the latest row, in seconds since 1970.
    pub last_owed: (u64, u64),
    /// How many attempts were stopped for other tenants.
    pub preempted: u64,
}

canonical!(TenantDay { 1: used, 2: borrowed, 3: owed_s, 4: longest_owed_s, 5: last_owed, 6: preempted });

/// For how many days the records are kept, today included.
pub const DAYS_KEPT: u64 = 35;

/// Room that is kept for tasks of one step. It counts as used by their tenant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reservation {
    pub kind: ReservationKind,
    /// One node for each task. Empty if the tasks wait for a limit, and only a part of that limit is kept.
    pub nodes: Vec<NodeHandle>,
    pub since: Timestamp,
    /// The room is free at this instant or before. `None` if an attempt in it has no `timeout`.
    pub free_at: Option<Timestamp>,
}

canonical!(Reservation { 1: kind, 2: nodes, 3: since, 4: free_at });

impl Reservation {
    /// For how many tasks it is, if `together` tasks of its step are placed at once.
    pub fn tasks(&self, together: u32) -> u32 {
        u32::try_from(self.nodes.len()).unwrap_or(u32::MAX).max(together)
    }
}

/// How the room becomes free. Placement serves reservations in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReservationKind {
    /// The attempts in it were told to stop.
    Preempts,
    /// The attempts in it end by themselves. A tenant has at most one such reservation.
    Waits,
}

canonical!(enum ReservationKind { 1: Preempts, 2: Waits });

/// For whom an attempt was stopped, and why.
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
    /// The other tenant takes back a part of its guarantee.
    Reclaim,
    /// Both tenants borrow, and the other one borrows less.
    FairShare,
}

canonical!(enum PreemptionCause { 1: Reclaim, 2: FairShare });

impl PreemptionCause {
    pub fn words(self) -> &'static str {
        match self {
            PreemptionCause::Reclaim => "reclaim",
            PreemptionCause::FairShare => "fair share",
        }
    }
}
