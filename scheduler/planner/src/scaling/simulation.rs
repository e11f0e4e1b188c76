//! Estimates the capacity that the queue needs by running the real scheduler on a copy of the state with
//! hypothetical nodes. Tasks that are blocked by a quota, by their files or by the node type therefore
//! trigger no scale-up.

use std::collections::BTreeSet;

use berth_state::State;
use berth_state::forecast::{assume_packing, assume_recovered, simulate};
use berth_types::command::{Command, Registration, TRANSITIONS_MAX};
use berth_types::encoding::level;
use berth_types::id::{JournalId, NodeHandle};
use berth_types::model::{NodeFacts, Packing, Pool};
use berth_types::time::Timestamp;

use crate::placement::Planner;

/// The maximum number of placements per simulation. The rest of the queue is considered once these tasks are
/// running.
const PLACEMENTS_MAX: usize = 100_000;

pub(super) struct Simulation {
    copy: State,
    now: Timestamp,
    /// The nodes that received a task.
    needed: BTreeSet<NodeHandle>,
    placed: usize,
    placed_per_node: usize,
}

impl Simulation {
    /// Starts a simulation by placing the pending tasks on the existing nodes, and then on the instances that
    /// are still starting.
    pub(super) fn new(state: &State, now: Timestamp) -> Simulation {
        let mut simulation =
            Simulation { copy: state.clone(), now, needed: BTreeSet::new(), placed: 0, placed_per_node: 0 };
        // Simulate bin packing, because a `spread` pool would put a task on every hypothetical node.
        for (name, _) in state.tables().pools().iter().filter(|(_, pool)| pool.spec.scaling.is_some()) {
            assume_packing(&mut simulation.copy, name, Packing::BinPack);
        }
        simulation.place();
        let pending = state.tables().instances().iter().filter(|(_, instance)| instance.state.is_pending());
        if pending.filter_map(|(_, instance)| simulation.add_node(&instance.pool)).count() > 0 {
            simulation.place();
        }
        simulation
    }

    /// Adds up to `headroom` instances to a pool. Returns how many of them received tasks, and how many tasks
    /// were placed.
    pub(super) fn grow(&mut self, pool: &str, headroom: u32) -> (u32, usize) {
        let before = self.placed;
        let nodes: Vec<NodeHandle> = (0..headroom).map_while(|_| self.add_node(pool)).collect();
        if !nodes.is_empty() {
            self.place();
        }
        (nodes.iter().map(|node| u32::from(self.needed.contains(node))).sum(), self.placed - before)
    }

    /// Returns whether the named node received a task.
    pub(super) fn needs(&self, name: &str) -> bool {
        self.copy.node_named(name).is_some_and(|node| self.needed.contains(&node))
    }

    fn is_finished(&self) -> bool {
        self.copy.index().queue().is_empty() || self.placed + self.placed_per_node >= PLACEMENTS_MAX
    }

    /// Adds a hypothetical node to a pool. Returns `None` if the simulation is finished or the cluster would
    /// reject the node.
    fn add_node(&mut self, pool: &str) -> Option<NodeHandle> {
        let facts = expected(self.copy.pool(pool).filter(|_| !self.is_finished())?)?;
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
        while !self.is_finished() {
            let placements = planner.pass(&self.copy, TRANSITIONS_MAX);
            if placements.is_empty() {
                return;
            }
            // A `per_node` instance takes up capacity, but is no reason to have a node.
            for placement in &placements {
                let run = self.copy.step_of(placement.task).map(|step| self.copy.step(step).run);
                if run.is_some_and(|run| self.copy.pinned_node(run).is_some()) {
                    self.placed_per_node += 1;
                } else {
                    self.placed += 1;
                    self.needed.insert(placement.node);
                }
            }
            let applied = simulate(&mut self.copy, Command::Place(placements), self.now);
            planner.observe(&self.copy, &applied.events);
        }
    }
}

/// Returns the expected inventory of a pool's next instance, or `None` if the pool does not autoscale.
pub(super) fn expected(pool: &Pool) -> Option<NodeFacts> {
    pool.observed.clone().or_else(|| {
        let mut facts = pool.expected_facts()?;
        facts.attributes.insert(level::ATTRIBUTE.to_owned(), level::MAX_SUPPORTED.to_string());
        Some(facts)
    })
}
