//! The checker's own description of a cluster, and its arithmetic of tenant trees.

use std::array::from_fn;

/// Whole CPUs, gibibytes, GPUs, the gibibytes of `memory_max`, and tasks. Only limits count the last two.
pub(crate) type Amounts = [u64; 5];

pub(crate) const CPU: usize = 0;
pub(crate) const MEMORY: usize = 1;
pub(crate) const GPU: usize = 2;
pub(crate) const MEMORY_MAX: usize = 3;
pub(crate) const TASKS: usize = 4;
pub(crate) const ON_NODES: [usize; 3] = [CPU, MEMORY, GPU];
pub(crate) const ALL: [usize; 5] = [CPU, MEMORY, GPU, MEMORY_MAX, TASKS];
pub(crate) const UNLIMITED: u64 = u64::MAX;

/// The duration of a task that outlasts its history, in ticks.
pub(crate) const ENDLESS: u64 = 1000;

pub(crate) fn amounts(cpu: u64, memory: u64, gpu: u64) -> Amounts {
    [cpu, memory, gpu, memory, 1]
}

pub(crate) fn sum(all: impl Iterator<Item = Amounts>) -> Amounts {
    all.fold([0; 5], |total, next| from_fn(|resource| total[resource] + next[resource]))
}

#[derive(Debug, Clone)]
pub(crate) struct Node {
    pub(crate) pool: &'static str,
    pub(crate) capacity: Amounts,
    /// The tenant to whose subtree the node is bound.
    pub(crate) owner: Option<usize>,
}

/// An autoscaled pool.
#[derive(Debug, Clone)]
pub(crate) struct Pool {
    /// What each instance is when it joins.
    pub(crate) node: Node,
    pub(crate) min: u32,
    pub(crate) max: u32,
    pub(crate) spreads: bool,
    /// The tenant to which an operator binds the first instance.
    pub(crate) first_owner: Option<usize>,
}

#[derive(Debug, Clone)]
pub(crate) struct Tenant {
    pub(crate) parent: Option<usize>,
    pub(crate) weight: u32,
    pub(crate) limit: Amounts,
    /// What is guaranteed in addition to the guarantees of the children.
    pub(crate) guarantee: Amounts,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Array,
    Gang,
    Service,
}

#[derive(Debug, Clone)]
pub(crate) struct Work {
    pub(crate) tenant: usize,
    pub(crate) kind: Kind,
    pub(crate) count: u32,
    pub(crate) request: Amounts,
    pub(crate) pool: Option<&'static str>,
    /// The longest duration of a task. The tasks of an array take from one tick to this many.
    pub(crate) ticks: u64,
    pub(crate) timeout_ticks: Option<u64>,
    pub(crate) priority: u8,
    pub(crate) spreads: bool,
    pub(crate) is_distinct: bool,
    /// Whether it has a constraint that every node meets, but that no pool declares.
    pub(crate) needs_kernel: bool,
}

impl Work {
    pub(crate) fn array(tenant: usize, count: u32, request: Amounts) -> Work {
        Work {
            tenant,
            kind: Kind::Array,
            count,
            request,
            pool: None,
            ticks: 1,
            timeout_ticks: None,
            priority: 50,
            spreads: false,
            is_distinct: false,
            needs_kernel: false,
        }
    }
}

/// A competitor within a tenant tree.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Party {
    /// A tenant's own work.
    Own(usize),
    /// A tenant with its descendants.
    Tree(usize),
}

/// Tenants, nodes and work are known by their positions.
#[derive(Debug, Clone, Default)]
pub(crate) struct Model {
    pub(crate) tenants: Vec<Tenant>,
    pub(crate) nodes: Vec<Node>,
    pub(crate) pools: Vec<Pool>,
    pub(crate) work: Vec<Work>,
}

impl Model {
    /// Iterates over a tenant and its ancestors.
    pub(crate) fn path(&self, tenant: usize) -> impl Iterator<Item = usize> {
        std::iter::successors(Some(tenant), |tenant| self.tenants[*tenant].parent)
    }

    pub(crate) fn contains(&self, party: Party, tenant: usize) -> bool {
        match party {
            Party::Own(own) => own == tenant,
            Party::Tree(top) => self.path(tenant).any(|ancestor| ancestor == top),
        }
    }

    /// Returns the parties that contain a tenant, smallest first.
    pub(crate) fn parties(&self, tenant: usize) -> Vec<Party> {
        [Party::Own(tenant)].into_iter().chain(self.path(tenant).map(Party::Tree)).collect()
    }

    /// Returns the parties that contain `tenant` but not `rival`, smallest first.
    pub(crate) fn side(&self, tenant: usize, rival: usize) -> Vec<Party> {
        self.parties(tenant).into_iter().filter(|party| !self.contains(*party, rival)).collect()
    }

    pub(crate) fn guarantee(&self, party: Party) -> Amounts {
        let members = (0..self.tenants.len()).filter(|tenant| self.contains(party, *tenant));
        sum(members.map(|tenant| self.tenants[tenant].guarantee))
    }

    pub(crate) fn is_eligible(&self, work: &Work, node: &Node) -> bool {
        work.pool.is_none_or(|pool| pool == node.pool)
            && node.owner.is_none_or(|owner| self.contains(Party::Tree(owner), work.tenant))
            && ON_NODES.iter().all(|&resource| work.request[resource] <= node.capacity[resource])
    }

    /// Returns whether a single task is more than a limit allows.
    pub(crate) fn exceeds_limit(&self, work: &Work) -> bool {
        let mut limits = self.path(work.tenant).map(|tenant| self.tenants[tenant].limit);
        limits.any(|limit| ALL.iter().any(|&resource| work.request[resource] > limit[resource]))
    }

    /// Returns the part of a pool that is due to a tenant's own work, if all `backlogged` tenants want all of it.
    pub(crate) fn fair_share(&self, tenant: usize, backlogged: &[usize]) -> f64 {
        let is_backlogged = |party| backlogged.iter().any(|tenant| self.contains(party, *tenant));
        let weight_below = |parent: Option<usize>| {
            let children = (0..self.tenants.len()).filter(|child| self.tenants[*child].parent == parent);
            let waiting = children.filter(|child| is_backlogged(Party::Tree(*child)));
            let own = parent.is_some_and(|parent| is_backlogged(Party::Own(parent)));
            f64::from(waiting.map(|child| self.tenants[child].weight).sum::<u32>() + u32::from(own))
        };

        // A tenant's own work counts as one more child of weight 1.
        let levels = self.path(tenant).map(|level| &self.tenants[level]);
        let subtree: f64 = levels.map(|level| f64::from(level.weight) / weight_below(level.parent)).product();
        subtree / weight_below(Some(tenant))
    }
}
