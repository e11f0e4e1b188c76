//! Generates clusters and their work.

use crate::model::{
    Amounts, CPU, ENDLESS, GPU, Kind, MEMORY, MEMORY_MAX, Model, Node, ON_NODES, Party, Pool, TASKS, Tenant,
    UNLIMITED, Work, amounts, sum,
};

/// The pool in which tenants compete.
pub(crate) const MAIN: &str = "main";
/// A pool with one node, which has four GPUs.
const OTHER: &str = "other";
/// An amount of memory that is never short.
const PLENTY: u64 = 512;
/// The size of an array that outlasts its history.
const BACKLOG: u32 = 5000;

/// The SplitMix64 generator.
#[derive(Debug)]
pub(crate) struct Random(pub(crate) u64);

impl Random {
    pub(crate) fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % bound
    }

    pub(crate) fn one_in(&mut self, count: u64) -> bool {
        self.below(count) == 0
    }

    pub(crate) fn position(&mut self, length: usize) -> usize {
        self.below(length as u64).try_into().unwrap()
    }

    pub(crate) fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        items[self.position(items.len())]
    }
}

/// Returns two to five tenants that have only weights.
fn tenants(random: &mut Random) -> Vec<Tenant> {
    let count = 2 + random.position(4);
    let tenant = |position| Tenant {
        parent: (position > 0 && random.one_in(2)).then(|| random.position(position)),
        weight: random.pick(&[1, 1, 2, 3, 9]),
        limit: [UNLIMITED; 5],
        guarantee: [0; 5],
    };
    (0..count).map(tenant).collect()
}

fn node(random: &mut Random, pool: &'static str, has_plenty: bool) -> Node {
    let memory = if has_plenty { PLENTY } else { random.pick(&[8, 16]) };
    Node { pool, capacity: amounts(random.pick(&[4, 8]), memory, random.pick(&[0, 0, 2, 4])), owner: None }
}

/// Returns nodes of several sizes and pools, and tenants with guarantees and limits.
pub(crate) fn mixed_cluster(random: &mut Random) -> Model {
    let mut model = Model { tenants: tenants(random), ..Model::default() };
    let has_plenty = random.one_in(2);
    for _ in 0..=random.below(4) {
        let pool = random.pick(&[MAIN, MAIN, OTHER]);
        let owner = random.one_in(8).then(|| random.position(model.tenants.len()));
        model.nodes.push(Node { owner, ..node(random, pool, has_plenty) });
    }

    // The guarantees add up to no more than the cluster.
    let mut left = sum(model.nodes.iter().map(|node| node.capacity));
    for tenant in model.tenants.iter_mut().rev() {
        let resources = random.pick::<&[usize]>(&[&[], &[CPU], &[CPU, MEMORY], &ON_NODES, &ON_NODES]);
        for &resource in resources {
            tenant.guarantee[resource] = random.below(left[resource].min(12) + 1);
            left[resource] -= tenant.guarantee[resource];
        }
        tenant.guarantee[MEMORY_MAX] = tenant.guarantee[MEMORY];
    }

    for position in 0..model.tenants.len() {
        let guarantee = model.guarantee(Party::Tree(position));
        let limit = &mut model.tenants[position].limit;
        for resource in [CPU, MEMORY, GPU, TASKS] {
            if random.one_in(if resource == TASKS { 10 } else { 5 }) {
                limit[resource] = guarantee[resource].max(2) + random.pick(&[0, 0, 2, 6]);
            }
        }
        limit[MEMORY_MAX] = limit[MEMORY];
    }
    model
}

/// Returns one or two small nodes, and tenants that are each guaranteed one resource at most.
pub(crate) fn lopsided_cluster(random: &mut Random) -> Model {
    let node = Node { pool: MAIN, capacity: amounts(4, 8, 2), owner: None };
    let nodes = vec![node; 1 + random.position(2)];
    let mut model = Model { tenants: tenants(random), nodes, ..Model::default() };

    let usual = random.pick(&ON_NODES);
    let mut left = sum(model.nodes.iter().map(|node| node.capacity));
    for tenant in model.tenants.iter_mut().skip(1) {
        let resource = if random.one_in(4) { random.pick(&ON_NODES) } else { usual };
        tenant.guarantee[resource] = random.pick(&[1, 2]).min(left[resource]);
        tenant.guarantee[MEMORY_MAX] = tenant.guarantee[MEMORY];
        left[resource] -= tenant.guarantee[resource];
    }
    model
}

/// Returns small tasks for a tenant without a guarantee. Those of the others are large in a resource that is not guaranteed.
pub(crate) fn lopsided_work(random: &mut Random, model: &Model) -> Work {
    let tenant = random.position(model.tenants.len());
    let guarantee = model.tenants[tenant].guarantee;
    let gpus = u64::from(guarantee[GPU] > 0 || random.one_in(4));

    let (count, request) = if guarantee == [0; 5] {
        (8, amounts(1, 1, gpus))
    } else if guarantee[CPU] > 0 {
        (2, amounts(1, 5, gpus))
    } else {
        (2, amounts(3, 1, gpus))
    };
    Work { ticks: 1 + random.below(6), ..Work::array(tenant, count, request) }
}

/// Adds one or two autoscaled pools.
pub(crate) fn add_pools(random: &mut Random, model: &mut Model, sizes: &[u32]) {
    for name in random.pick::<&[&str]>(&[&["x"], &["x", "y"]]) {
        let mut owner = || random.one_in(6).then(|| random.position(model.tenants.len()));
        let [owner, first_owner] = [owner(), owner()];
        let node = Node { owner, ..node(random, name, false) };
        let max = random.pick(sizes);
        let min = random.pick(&[1, 1, 2]).min(max);
        model.pools.push(Pool { node, min, max, spreads: random.one_in(3), first_owner });
    }
}

/// Returns work of any kind, which may not fit anywhere.
pub(crate) fn mixed_work(random: &mut Random, model: &Model) -> Work {
    let mut request = amounts(random.pick(&[1, 1, 1, 2, 2, 3, 4, 8]), random.pick(&[1, 1, 2, 4]), 0);
    request[GPU] = random.pick(&[0, 0, 0, 0, 1, 2]);
    request[MEMORY_MAX] += random.pick(&[0, 0, 0, 1, 4]);

    let kind = random.pick(&[
        Kind::Array,
        Kind::Array,
        Kind::Array,
        Kind::Array,
        Kind::Gang,
        Kind::Gang,
        Kind::Service,
    ]);
    let count = random.pick::<u32>(if kind == Kind::Array { &[1, 1, 3, 8] } else { &[2, 2, 3, 4] });
    let ticks = 1 + random.below(6);
    Work {
        kind,
        pool: random.one_in(3).then(|| model.nodes[random.position(model.nodes.len())].pool),
        ticks,
        timeout_ticks: random.one_in(3).then(|| ticks + random.pick(&[0, 100])),
        priority: random.pick(&[50, 50, 50, 10, 90]),
        spreads: random.one_in(4),
        is_distinct: random.one_in(8),
        needs_kernel: random.one_in(4),
        ..Work::array(random.position(model.tenants.len()), count, request)
    }
}

/// Returns a pool of equal nodes, and tenants that have only weights.
pub(crate) fn even_cluster(random: &mut Random, capacity: Amounts) -> Model {
    let nodes = vec![Node { pool: MAIN, capacity, owner: None }; 1 + random.position(2)];
    Model { tenants: tenants(random), nodes, ..Model::default() }
}

/// Returns an array of short tasks for the main pool that outlasts the history.
pub(crate) fn backlog(random: &mut Random, tenant: usize, request: Amounts) -> Work {
    let ticks = 2 + random.below(3);
    let timeout_ticks = random.one_in(3).then_some(ticks);
    Work { pool: Some(MAIN), ticks, timeout_ticks, ..Work::array(tenant, BACKLOG, request) }
}

/// Returns a pool in which several tenants have a backlog, and the resource for which they compete.
///
/// Either all tasks are small, or each task or gang needs the whole pool. A tenant may have a guarantee that none of
/// its work is within, because it is too small or names another resource.
pub(crate) fn contest(random: &mut Random, ticks: u64) -> (Model, usize) {
    let resource = random.pick(&[CPU, CPU, GPU]);
    let request = |size| if resource == CPU { amounts(size, 1, 0) } else { amounts(1, 1, size) };
    let capacity = if resource == CPU { amounts(8, PLENTY, 0) } else { amounts(64, PLENTY, 8) };
    let mut model = even_cluster(random, capacity);

    let takes_turns = random.one_in(3);
    if takes_turns {
        model.nodes.truncate(1);
    }

    for tenant in 0..model.tenants.len() {
        let is_parent = model.tenants.iter().any(|other| other.parent == Some(tenant));
        if is_parent && model.tenants.len() > 2 && random.one_in(2) {
            continue;
        }

        let size = if takes_turns { 8 } else { random.pick(&[1, 1, 2]) };
        let work = backlog(random, tenant, request(size));
        if takes_turns && random.one_in(2) {
            let gang = Work { kind: Kind::Gang, count: 8, request: request(1), ticks: 2, ..work };
            model.work.extend((0..ticks / 2 + 1).map(|_| gang.clone()));
        } else {
            model.work.push(work);
        }

        if (takes_turns || resource == GPU) && random.one_in(3) {
            model.tenants[tenant].guarantee[CPU] = if resource == GPU { 8 } else { 1 };
        }
    }
    (model, resource)
}

/// Adds a task that never ends, and returns work that has to wait for something other than the main pool's CPUs, with the
/// name of the obstacle.
pub(crate) fn bystanders(random: &mut Random, model: &mut Model) -> (Vec<Work>, &'static str) {
    let tenant = random.position(model.tenants.len());
    let timeout_ticks = random.one_in(2).then_some(140);
    let one_gpu = Work { ticks: ENDLESS, timeout_ticks, ..Work::array(tenant, 1, amounts(1, 1, 1)) };

    let (waiting, obstacle) = match random.below(3) {
        0 => {
            model.nodes.push(Node { pool: OTHER, capacity: amounts(4, PLENTY, 4), owner: None });
            let holder = random.position(model.tenants.len());
            model.work.insert(0, Work { tenant: holder, pool: Some(OTHER), ..one_gpu.clone() });
            (Work { pool: Some(OTHER), request: amounts(4, 1, 4), ..one_gpu }, "wait for a pool")
        }
        1 => {
            model.nodes[0].capacity[CPU] += 1;
            model.nodes[0].capacity[GPU] = 4;
            let limited = random.pick(&model.path(tenant).collect::<Vec<_>>());
            model.tenants[limited].limit[GPU] = 1;
            model.work.insert(0, one_gpu.clone());
            (one_gpu, "wait for a limit")
        }
        _ => {
            model.work.insert(0, Work { request: amounts(1, 1, 0), ticks: 1, ..one_gpu.clone() });
            (Work { pool: Some("missing"), request: amounts(1, 1, 0), ..one_gpu }, "wait for a node")
        }
    };
    (vec![waiting; random.pick(&[1, 9, 20])], obstacle)
}

/// Returns a task or gang that needs a whole node of the main pool, or all of them.
pub(crate) fn large_work(random: &mut Random, model: &Model, cpus: u64) -> Work {
    let nodes = model.nodes.iter().filter(|node| node.pool == MAIN).count() as u64;
    let tenant = random.position(model.tenants.len());
    let (kind, count, size) = random.pick(&[
        (Kind::Array, 1, cpus),
        (Kind::Array, 1, cpus),
        (Kind::Gang, nodes, cpus),
        (Kind::Gang, nodes * cpus, 1),
    ]);
    let work = Work::array(tenant, count.try_into().unwrap(), amounts(size, 1, 0));
    Work { kind, pool: Some(MAIN), priority: 90, ..work }
}

/// Keeps the endless task of [`bystanders`] out of the main pool if it belongs to the same top-level tenant as `tenant`. It
/// could use up their share there, and the weights would then rightly give them nothing more.
pub(crate) fn move_endless_task_away(model: &mut Model, tenant: usize) {
    let is_related = model.path(model.work[0].tenant).last() == model.path(tenant).last();
    if is_related && model.work[0].ticks == ENDLESS && model.work[0].pool.is_none() {
        model.nodes.push(Node { pool: OTHER, capacity: amounts(1, PLENTY, 1), owner: None });
        model.work[0].pool = Some(OTHER);
    }
}
