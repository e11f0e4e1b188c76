//! Look-ups of pools and their machines.

use berth_types::id::NodeHandle;
use berth_types::model::{Files, Machine, MachineState, Node, Packing, Pool};

use super::State;

impl State {
    pub fn pool(&self, name: &str) -> Option<&Pool> {
        self.tables.pools.get(&name.to_owned())
    }

    /// The policy of a node's pool.
    pub fn packing_of(&self, node: &Node) -> Packing {
        self.pool(node.facts.pool()).map(|pool| pool.spec.packing).unwrap_or_default()
    }

    pub fn machine(&self, name: &str) -> Option<&Machine> {
        self.tables.machines.get(&name.to_owned())
    }

    /// The machines of a pool by name, with the latest of those that are off.
    pub fn machines_of<'a>(&'a self, pool: &'a str) -> impl Iterator<Item = (&'a String, &'a Machine)> {
        // The name of a machine begins with that of its pool.
        let from_here = self.tables.machines.range(pool.to_owned()..);
        from_here
            .take_while(move |(name, _)| name.starts_with(pool))
            .filter(move |(_, machine)| machine.pool == pool)
    }

    /// How many machines of a pool are in these states.
    pub fn count_machines(&self, pool: &str, counts: impl Fn(MachineState) -> bool) -> u32 {
        self.machines_of(pool).map(|(_, machine)| u32::from(counts(machine.state))).sum()
    }

    /// How many machines count against the `max` of a pool.
    pub fn pool_size(&self, pool: &str) -> u32 {
        self.count_machines(pool, |state| state != MachineState::Off)
    }

    /// Why the provider has failed to add a machine that a pool still waits for.
    pub fn failure_to_grow<'a>(&'a self, pool: &'a str) -> Option<&'a str> {
        self.machines_of(pool)
            .find_map(|(_, machine)| machine.error.as_deref().filter(|_| machine.state.is_coming()))
    }

    /// True if only this node has a volume, or the files of an active run.
    pub fn has_files(&self, node: NodeHandle) -> bool {
        self.index.runs_on(node).next().is_some()
            || self.tables.unknown_volumes.get(&node).is_some_and(|dirs| !dirs.is_empty())
            || self.tables.volumes.iter().any(|(_, volume)| volume.files == Files::Node(node))
    }
}
