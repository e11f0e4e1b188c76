//! Estimates the capacity that the queue needs by running the real scheduler on a copy of the state with
//! hypothetical nodes. Tasks that are blocked by a quota, by their files or by the node type therefore
//! trigger no scale-up.
//!
//! A *pool* is a group of nodes, and an *instance* is a machine that a pool requests from its provider.
//!
//! 1. `new` places the pending tasks on the nodes that exist.
//! 2. `with_instances` adds those that are starting and a given number of new ones, all at once.
//! 3. `try_growth` measures, on a throwaway copy, how well a pool's instances would suit the remaining tasks.
//! 4. `grow` adds further instances to a pool and places tasks on them.
//! 5. `demand_for` counts the added instances that were used. If ten were added and the tasks fit on three,
//!    the pool needs three.

use std::collections::BTreeMap;

use berth_state::State;
use berth_state::forecast::{assume_packing, assume_recovered, simulate};
use berth_types::command::{Command, Registration, Scale, TRANSITIONS_MAX};
use berth_types::encoding::level;
use berth_types::id::{JournalId, NodeHandle};
use berth_types::model::{NodeFacts, Packing, Pool, PoolFailureCause};
use berth_types::resources::{CPU, MEMORY};
use berth_types::time::Timestamp;

use crate::placement::Planner;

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

/// A number of new instances for each pool.
pub(super) type Counts<'a> = BTreeMap<&'a str, u32>;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    /// Uses as few nodes as possible, because spreading would put a task on every hypothetical node.
    Packed,
    /// Places and reserves as the leader would if no task preferred to spread.
    WithoutPreferences,
    /// Places and reserves exactly as the leader does.
    Exact,
}

#[derive(Clone)]
pub(super) struct Simulation {
    copy: State,
    now: Timestamp,
    mode: Mode,
    /// The number of tasks that each node received, if it received any or is reserved for some.
    needed: BTreeMap<NodeHandle, usize>,
    /// The instances that each pool could request.
    added: BTreeMap<String, Vec<NodeHandle>>,
    placements_left: usize,
    passes_max: usize,
}

impl Simulation {
    /// Starts a simulation of about `placements_max` placements at most, by filling the existing nodes.
    pub(super) fn new(state: &State, now: Timestamp, mode: Mode, placements_max: usize) -> Simulation {
        let mut simulation = Simulation {
            copy: state.clone(),
            now,
            mode,
            needed: BTreeMap::new(),
            added: BTreeMap::new(),
            placements_left: placements_max,
            passes_max: PASSES_MAX,
        };

        if mode == Mode::Packed {
            simulation = simulation.into_packed();
        }
        simulation.place();
        simulation
    }

    /// Lets all further placements use as few nodes as possible.
    pub(super) fn into_packed(mut self) -> Simulation {
        let pools = self.copy.tables().pools().clone();
        for (name, _) in pools.iter().filter(|(_, pool)| pool.spec.scaling.is_some()) {
            assume_packing(&mut self.copy, name, Packing::BinPack);
        }
        Simulation { mode: Mode::Packed, ..self }
    }

    pub(super) fn state(&self) -> &State {
        &self.copy
    }

    /// Returns a copy in which the starting instances and exactly these new ones have joined, and received their tasks.
    pub(super) fn with_instances(&self, counts: &Counts<'_>) -> Simulation {
        let mut simulation = self.clone();
        for (pool, _) in self.copy.tables().pools().iter() {
            simulation.register_starting(pool);
            simulation.add_instances(pool, counts.get(pool.as_str()).copied().unwrap_or(0));
        }

        if simulation.copy.tables().nodes().len() > self.copy.tables().nodes().len() {
            simulation.place();
        }
        if self.mode != Mode::Packed {
            simulation.note_reservations();
        }
        simulation
    }

    /// Adds up to `count` instances to a pool, and places tasks on them.
    pub(super) fn grow(&mut self, pool: &str, count: u32) {
        if self.add_instances(pool, count) > 0 {
            self.place();
        }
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
        self.copy.index().queue().is_empty() || self.placements_left == 0
    }

    /// Requests up to `count` instances and lets them join. Returns how many did.
    fn add_instances(&mut self, pool: &str, count: u32) -> usize {
        if count == 0 || self.is_finished() {
            return 0;
        }

        let expected = self.copy.pool_size(pool);
        let count = count.min(u32::try_from(self.placements_left).unwrap_or(u32::MAX));
        let grow = Scale::Grow { pool: pool.to_owned(), expected, count, reason: String::new() };
        simulate(&mut self.copy, Command::Scale(vec![grow]), self.now);

        let nodes = self.register_starting(pool);
        self.added.entry(pool.to_owned()).or_default().extend(&nodes);
        nodes.len()
    }

    /// Registers a hypothetical node for each instance that a pool is waiting for, and returns those that are accepted.
    fn register_starting(&mut self, pool: &str) -> Vec<NodeHandle> {
        if self.is_finished() {
            return Vec::new();
        }
        let Some(facts) = self.copy.pool(pool).and_then(|pool| expected(pool, self.now)) else {
            return Vec::new();
        };

        let instances = self.copy.pool_instances(pool);
        let starting =
            instances.filter(|(_, instance)| instance.state.is_pending() && instance.error.is_none());
        let names: Vec<String> = starting.map(|(name, _)| name.clone()).collect();

        let mut nodes = Vec::new();
        for name in names {
            let registration =
                Registration { name: name.clone(), journal: JournalId(0), facts: facts.clone() };
            simulate(&mut self.copy, Command::RegisterNode(registration), self.now);

            let Some(node) = self.copy.node_named(&name) else { break };
            assume_recovered(&mut self.copy, node);
            nodes.push(node);
        }
        nodes
    }

    /// Marks the instances as needed that stay empty only because a gang is waiting for them together with busy nodes.
    fn note_reservations(&mut self) {
        if self.added.values().flatten().all(|node| self.needed.contains_key(node)) {
            return;
        }

        let changes = Planner::new(&self.copy).preemption_pass(&self.copy, self.now);
        for node in changes.into_iter().filter_map(|change| change.reservation).flat_map(|held| held.nodes) {
            self.needed.entry(node).or_default();
        }
    }

    fn place(&mut self) {
        if self.is_finished() {
            return;
        }

        let mut planner = match self.mode {
            Mode::Packed => Planner::packing(&self.copy),
            Mode::WithoutPreferences => Planner::without_preferences(&self.copy),
            Mode::Exact => Planner::new(&self.copy),
        };
        for _ in 0..self.passes_max {
            let placements = planner.pass(&self.copy, self.placements_left.min(TRANSITIONS_MAX));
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

            self.placements_left = self.placements_left.saturating_sub(placements.len());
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
