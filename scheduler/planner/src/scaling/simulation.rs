//! Estimates the capacity that the queue needs by running the real scheduler on a copy of the state with
//! hypothetical nodes. Tasks that are blocked by a quota, by their files or by the node type therefore
//! trigger no scale-up.
//!
//! The autoscaler builds one `Simulation` per decision. A *pool* is a group of nodes, and an *instance* is a
//! machine that a pool requests from its provider.
//!
//! 1. `new` places the pending tasks on the capacity that exists or is already starting.
//! 2. `try_growth` measures, on a throwaway copy, how well a pool's instances would suit the remaining tasks.
//! 3. `grow` adds instances to a pool and packs tasks onto them.
//! 4. `demand_for` counts the added instances that were used. If ten were added and the tasks fit on three,
//!    the pool needs three.

use std::collections::BTreeMap;

use berth_state::State;
use berth_state::forecast::{assume_packing, assume_recovered, simulate};
use berth_types::command::{Command, Registration, TRANSITIONS_MAX};
use berth_types::encoding::level;
use berth_types::id::{JournalId, NodeHandle};
use berth_types::model::{NodeFacts, Packing, Pool, PoolFailureCause};
use berth_types::resources::{CPU, MEMORY};
use berth_types::time::Timestamp;

use crate::placement::Planner;

/// The maximum number of placements per simulation. The rest of the queue is considered once these tasks are
/// running.
const PLACEMENTS_MAX: usize = 100_000;
/// The maximum number of placement passes after each addition of nodes. Tasks that fail as they are placed free their
/// capacity at once, and could otherwise take one pass each.
const PASSES_MAX: usize = 64;
/// The same limit for a trial, which only compares pools and needs no more than the head of the queue.
const TRIAL_PASSES_MAX: usize = 4;

/// What new instances would leave unused, in millionths. Less is better.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Waste {
    /// The part of the instances that have a kind of device, such as GPUs, which none of their tasks uses.
    unused_devices: u128,
    /// The unused part of a resource, averaged over the instances and their resources.
    unused: u128,
}

#[derive(Clone)]
pub(super) struct Simulation {
    copy: State,
    now: Timestamp,
    /// The number of tasks that each node received, if any.
    needed: BTreeMap<NodeHandle, usize>,
    /// The instances that each pool could request.
    added: BTreeMap<String, Vec<NodeHandle>>,
    placed: usize,
    passes_max: usize,
}

impl Simulation {
    /// Starts a simulation by placing the pending tasks on the existing nodes, and then on the instances that
    /// are still starting.
    pub(super) fn new(state: &State, now: Timestamp) -> Simulation {
        let mut simulation = Simulation {
            copy: state.clone(),
            now,
            needed: BTreeMap::new(),
            added: BTreeMap::new(),
            placed: 0,
            passes_max: PASSES_MAX,
        };

        // Simulate bin packing, because a `spread` pool would put a task on every hypothetical node.
        for (name, _) in state.tables().pools().iter().filter(|(_, pool)| pool.spec.scaling.is_some()) {
            assume_packing(&mut simulation.copy, name, Packing::BinPack);
        }
        simulation.place();

        let mut has_added = false;
        for (_, instance) in state.tables().instances().iter() {
            if instance.state.is_pending() && instance.error.is_none() {
                has_added |= simulation.add_node(&instance.pool).is_some();
            }
        }
        if has_added {
            simulation.place();
        }
        simulation
    }

    /// Adds up to `count` instances to a pool, and places tasks on them.
    pub(super) fn grow(&mut self, pool: &str, count: u32) {
        let nodes: Vec<NodeHandle> = (0..count).map_while(|_| self.add_node(pool)).collect();
        if !nodes.is_empty() {
            self.place();
        }
        self.added.entry(pool.to_owned()).or_default().extend(nodes);
    }

    /// Returns what [`Simulation::grow`] would waste, or `None` if no new instance would receive a task.
    pub(super) fn try_growth(&self, pool: &str, count: u32) -> Option<Waste> {
        const WHOLE: u128 = 1_000_000;
        let mut trial = Simulation { added: BTreeMap::new(), passes_max: TRIAL_PASSES_MAX, ..self.clone() };
        trial.grow(pool, count);

        let state = &trial.copy;
        let mut devices = Vec::new();
        let mut unused = Vec::new();
        for node in trial.needed_in(pool) {
            let mut wastes_device = false;
            for (resource, capacity) in state.node(node).capacity.iter() {
                let used = state.index().used_on(node).get(resource);
                wastes_device |= used == 0 && ![CPU, MEMORY].contains(&state.resource_name(resource));
                unused.push(WHOLE * u128::from(capacity.saturating_sub(used)) / u128::from(capacity));
            }
            devices.push(WHOLE * u128::from(wastes_device));
        }

        let mean = |parts: &[u128]| parts.iter().sum::<u128>().checked_div(parts.len() as u128);
        Some(Waste { unused_devices: mean(&devices)?, unused: mean(&unused).unwrap_or(0) })
    }

    /// Returns how many of a pool's added instances received tasks, and the number of those tasks.
    pub(super) fn demand_for(&self, pool: &str) -> (u32, usize) {
        let mut instances = 0;
        let mut tasks = 0;
        for node in self.needed_in(pool) {
            instances += 1;
            tasks += self.needed[&node];
        }

        (instances, tasks)
    }

    fn needed_in(&self, pool: &str) -> impl Iterator<Item = NodeHandle> {
        self.added.get(pool).into_iter().flatten().copied().filter(|node| self.needed.contains_key(node))
    }

    /// Returns whether the named node received a task.
    pub(super) fn needs(&self, name: &str) -> bool {
        self.copy.node_named(name).is_some_and(|node| self.needed.contains_key(&node))
    }

    fn is_finished(&self) -> bool {
        self.copy.index().queue().is_empty() || self.placed >= PLACEMENTS_MAX
    }

    /// Adds a hypothetical node to a pool. Returns `None` if the simulation is finished or the cluster would
    /// reject the node.
    fn add_node(&mut self, pool: &str) -> Option<NodeHandle> {
        if self.is_finished() {
            return None;
        }

        let facts = expected(self.copy.pool(pool)?, self.now)?;
        // The space in the name avoids collisions with real node names.
        let name = format!("{pool} {}", self.copy.tables().header.next.node);
        let registration = Registration { name: name.clone(), journal: JournalId(0), facts };
        simulate(&mut self.copy, Command::RegisterNode(registration), self.now);

        let node = self.copy.node_named(&name)?;
        assume_recovered(&mut self.copy, node);
        Some(node)
    }

    fn place(&mut self) {
        if self.is_finished() {
            return;
        }

        let mut planner = Planner::packing(&self.copy);
        for _ in 0..self.passes_max {
            let placements = planner.pass(&self.copy, TRANSITIONS_MAX);
            if placements.is_empty() {
                return;
            }

            // A `per_node` service runs on every node, including the hypothetical ones. Its tasks take up
            // capacity, but must not mark a node as needed.
            for placement in &placements {
                let run = self.copy.step_of(placement.task).map(|step| self.copy.step(step).run);
                if run.is_none_or(|run| self.copy.pinned_node(run).is_none()) {
                    *self.needed.entry(placement.node).or_default() += 1;
                }
            }

            self.placed += placements.len();
            let applied = simulate(&mut self.copy, Command::Place(placements), self.now);
            planner.observe(&self.copy, &applied.events);
            if self.is_finished() {
                return;
            }
        }
    }
}

/// Returns the expected inventory of a pool's next instance, or `None` if the pool does not autoscale.
///
/// It combines the *shape* that the operator declared with what the pool's latest instance actually reported.
pub(super) fn expected(pool: &Pool, now: Timestamp) -> Option<NodeFacts> {
    let mut declared = pool.expected_facts()?;
    let Some(mut facts) = pool.observed.clone() else {
        declared.attributes.insert(level::ATTRIBUTE.to_owned(), level::MAX_SUPPORTED.to_string());
        return Some(declared);
    };

    // A recent instance lacked part of the declared shape. During the backoff, trust only what was observed.
    if let Some((PoolFailureCause::Missing(_), _)) = pool.backoff(now) {
        return Some(facts);
    }

    // Otherwise expect at least the declared shape, because an instance that fell short may have been an
    // exception.
    facts.attributes.extend(declared.attributes);
    facts.executors.extend(declared.executors);
    for (resource, amount) in declared.capacity {
        let expected = facts.capacity.entry(resource).or_default();
        *expected = amount.max(*expected);
    }
    Some(facts)
}
