//! The record of a tenant, and the request classes into which placement groups all tasks.

use crate::encoding::canonical::canonical;
use crate::id::TenantHandle;
use crate::job_spec::{Constraint, ExecutorKind, Notify};
use crate::model::{Node, Terms};
use crate::resources::{NamedResources, Resources};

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
