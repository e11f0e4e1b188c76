use crate::job_spec::ExecutorKind;

/// The input of a placement pass, over dense integers: a resource, node, class or tenant is its position in a
/// list.
///
/// Contract: all resource vectors have the same length, free amounts are not larger than the capacity,
/// weights and counts are at least 1, every position is that of an existing entry, and no two tenants have
/// the same rank.
#[derive(Debug, Clone, Default)]
pub struct Problem {
    pub nodes: Vec<Host>,
    pub classes: Vec<Class>,
    pub tenants: Vec<Tenant>,
    /// The most tasks to place.
    pub max: usize,
}

/// A node, with what it offers and what is free.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Host {
    /// What the node offers in all. All amounts of a lost node are zero, so that it counts in no share.
    pub capacity: Vec<u64>,
    /// What is not in use.
    pub free: Vec<u64>,
    /// The executors that take work.
    pub executors: Executors,
    /// The number of the shared directory. Nodes with the same number see the same files.
    pub shared: Option<u32>,
    /// True if the node takes no new work.
    pub closed: bool,
    /// For each list of constraints, whether the node meets it.
    pub meets: Vec<bool>,
}

/// A set of kinds of executor.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Executors(u8);

/// What the tasks of one class ask for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Class {
    /// Resources with their amounts, without zero amounts.
    pub request: Vec<(usize, u64)>,
    pub executor: ExecutorKind,
    /// False if the class asks for a resource that no node offers.
    pub offered: bool,
    /// The position in [`Host::meets`] of the constraints that a node must meet.
    pub constraints: Option<usize>,
}

/// A tenant, with what it uses and what it asks for.
#[derive(Debug, Clone)]
pub struct Tenant {
    /// The tenant's share relative to the others; at least 1.
    pub weight: u32,
    pub used: Vec<u64>,
    /// The most that the tenant may use; `u64::MAX` for resources without a limit.
    pub limit: Vec<u64>,
    /// How many of the tenant's tasks were ever placed.
    pub grants: u64,
    /// The tenant's position in the order of names.
    pub rank: usize,
    /// The waiting tasks, in the order in which the tenant wants them placed.
    pub queue: Vec<Item>,
}

/// A number of equal tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Item {
    pub class: usize,
    pub count: u32,
    pub pin: Pin,
    /// The run whose directory the tasks use, if it is on no node yet. The first placement of the run then
    /// pins the others.
    pub run: Option<u64>,
}

/// Where tasks can go because of the files of their run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Pin {
    /// To any node.
    Free,
    /// Only to this node.
    Node(usize),
    /// To the nodes with this shared directory.
    Shared(u32),
    /// Nowhere: the files are gone or out of reach.
    Nowhere,
}

/// The result of a placement pass.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Plan {
    /// One grant for each placed task, in the order in which they were made.
    pub grants: Vec<Grant>,
    /// The tasks that were not placed, by tenant and item.
    pub leftover: Vec<Leftover>,
}

/// Gives one task of an item to a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Grant {
    pub tenant: usize,
    /// The item's position in the tenant's queue.
    pub item: usize,
    pub node: usize,
}

/// Tasks of an item that were not placed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Leftover {
    pub tenant: usize,
    /// The item's position in the tenant's queue.
    pub item: usize,
    pub count: u32,
}

impl Executors {
    /// Adds a kind to the set.
    #[must_use]
    pub fn with(self, kind: ExecutorKind) -> Executors {
        Executors(self.0 | Executors::bit(kind))
    }

    pub fn has(self, kind: ExecutorKind) -> bool {
        self.0 & Executors::bit(kind) != 0
    }

    fn bit(kind: ExecutorKind) -> u8 {
        match kind {
            ExecutorKind::Exec => 1,
            ExecutorKind::Docker => 2,
            ExecutorKind::Fake => 4,
            ExecutorKind::Transfer => 8,
        }
    }
}

impl Problem {
    pub(super) fn resources(&self) -> usize {
        let of_nodes = self.nodes.first().map(|node| node.capacity.len());
        of_nodes.or(self.tenants.first().map(|tenant| tenant.used.len())).unwrap_or(0)
    }

    /// Checks that the problem keeps its contract.
    pub(super) fn check(&self) {
        let resources = self.resources();
        for node in &self.nodes {
            assert_eq!(node.capacity.len(), resources, "a node's capacity has every resource");
            assert_eq!(node.free.len(), resources, "a node's room has every resource");
            assert!(
                node.free.iter().zip(&node.capacity).all(|(free, capacity)| free <= capacity),
                "no more is free than there is"
            );
        }
        for class in &self.classes {
            assert!(
                class.request.iter().all(|&(resource, amount)| resource < resources && amount > 0),
                "a request names resources that exist"
            );
        }
        let mut ranks: Vec<usize> = self.tenants.iter().map(|tenant| tenant.rank).collect();
        ranks.sort_unstable();
        assert!(ranks.windows(2).all(|pair| pair[0] < pair[1]), "tenants differ in rank");
        for tenant in &self.tenants {
            assert!(tenant.weight > 0, "a weight is at least 1");
            assert_eq!(tenant.used.len(), resources, "a tenant's use has every resource");
            assert_eq!(tenant.limit.len(), resources, "a tenant's limit has every resource");
            for item in &tenant.queue {
                assert!(item.class < self.classes.len(), "an item's class exists");
                assert!(item.count > 0, "an item has tasks");
                assert!(
                    !matches!(item.pin, Pin::Node(node) if node >= self.nodes.len()),
                    "an item's node exists"
                );
            }
        }
    }
}
