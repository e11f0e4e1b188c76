//! Finds what the queue lacks. The real scheduler places it on a copy of the state with made-up nodes, so a task that
//! waits for a quota, for files or for another kind of node asks for no machine.

use std::collections::BTreeSet;

use berth_state::State;
use berth_state::forecast::{assume_packing, assume_recovered, try_out};
use berth_types::command::{Command, Registration, TRANSITIONS_MAX};
use berth_types::encoding::level;
use berth_types::id::{JournalId, NodeHandle};
use berth_types::model::{NodeFacts, Packing, Pool};
use berth_types::time::Timestamp;

use crate::placement::Planner;

/// The most placements of one trial. The rest of the queue is looked at when these tasks run.
const PLACEMENTS_MAX: usize = 100_000;

pub(super) struct Trial {
    copy: State,
    now: Timestamp,
    /// The nodes that got a task.
    needed: BTreeSet<NodeHandle>,
    placed: usize,
}

impl Trial {
    /// Places the queue on the nodes that are there, and then on those that are coming.
    pub(super) fn new(state: &State, now: Timestamp) -> Trial {
        let mut trial = Trial { copy: state.clone(), now, needed: BTreeSet::new(), placed: 0 };
        // A pool that spreads would put a task on each made-up node.
        for (name, _) in state.tables().pools.iter().filter(|(_, pool)| pool.spec.scaling.is_some()) {
            assume_packing(&mut trial.copy, name, Packing::BinPack);
        }
        trial.place();
        let coming = state.tables().machines.iter().filter(|(_, machine)| machine.state.is_coming());
        if coming.filter_map(|(_, machine)| trial.make_up(&machine.pool)).count() > 0 {
            trial.place();
        }
        trial
    }

    /// Offers `room` more machines of a pool. Returns how many of them got tasks, and how many tasks were placed.
    pub(super) fn grow(&mut self, pool: &str, room: u32) -> (u32, usize) {
        let before = self.placed;
        let nodes: Vec<NodeHandle> = (0..room).map_while(|_| self.make_up(pool)).collect();
        if !nodes.is_empty() {
            self.place();
        }
        (nodes.iter().map(|node| u32::from(self.needed.contains(node))).sum(), self.placed - before)
    }

    /// True if the node with this name got a task.
    pub(super) fn needs(&self, name: &str) -> bool {
        self.copy.node_named(name).is_some_and(|node| self.needed.contains(&node))
    }

    fn is_over(&self) -> bool {
        self.copy.index().queue.is_empty() || self.placed >= PLACEMENTS_MAX
    }

    /// Adds a node of a pool. `None` if the trial is over, or the cluster would refuse the node.
    fn make_up(&mut self, pool: &str) -> Option<NodeHandle> {
        let facts = expected(self.copy.pool(pool).filter(|_| !self.is_over())?)?;
        // No real node has a space in its name.
        let name = format!("{pool} {}", self.copy.tables().header.next.node);
        let registration = Registration { name: name.clone(), journal: JournalId(0), facts };
        try_out(&mut self.copy, Command::RegisterNode(registration), self.now);
        let node = self.copy.node_named(&name)?;
        assume_recovered(&mut self.copy, node);
        Some(node)
    }

    fn place(&mut self) {
        if self.is_over() {
            return;
        }
        let mut planner = Planner::new(&self.copy);
        while !self.is_over() {
            let placements = planner.pass(&self.copy, TRANSITIONS_MAX);
            if placements.is_empty() {
                return;
            }
            self.placed += placements.len();
            self.needed.extend(placements.iter().map(|placement| placement.node));
            let applied = try_out(&mut self.copy, Command::Place(placements), self.now);
            planner.observe(&self.copy, &applied.events);
        }
    }
}

/// What the next machine of a pool will offer; `None` if the pool asks for none.
pub(super) fn expected(pool: &Pool) -> Option<NodeFacts> {
    pool.seen.clone().or_else(|| {
        let mut facts = pool.promised()?;
        facts.attributes.insert(level::ATTRIBUTE.to_owned(), level::KNOWN.to_string());
        Some(facts)
    })
}
