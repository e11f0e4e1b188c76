//! The nodes of a service's instances. Each instance is a run of its own, so `distinct` and spreading have to look
//! beyond the step.

use std::collections::{BTreeMap, BTreeSet};

use berth_state::State;
use berth_types::id::JobHandle;

use super::hosts::Hosts;
use super::node_set::{NodeSet, Slot};

/// Where the instances of one service run or keep capacity. Queries leave out the index that is being placed, because
/// its other run is about to end.
#[derive(Default)]
pub(super) struct InstanceNodes {
    /// The number of runs of each index on each node.
    runs: BTreeMap<(u32, Slot), u32>,
    indexes: BTreeMap<Slot, BTreeSet<u32>>,
    occupied: NodeSet,
}

impl InstanceNodes {
    pub(super) fn of(state: &State, hosts: &Hosts, job: JobHandle) -> InstanceNodes {
        let mut instances = InstanceNodes::default();
        for run in state.index().active_runs_of(job).map(|run| state.run(run)) {
            let step = run.step(0);
            let Some(index) = run.cause.instance_index() else { continue };
            let nodes = state.nodes_of(state.step(step)).chain(state.kept_nodes(step).iter().copied());
            for node in nodes.filter_map(|node| hosts.slot(node)) {
                instances.add(index, node);
            }
        }
        instances
    }

    pub(super) fn add(&mut self, index: u32, node: Slot) {
        *self.runs.entry((index, node)).or_default() += 1;
        self.indexes.entry(node).or_default().insert(index);
        self.occupied.set(node, true);
    }

    /// Reverses [`InstanceNodes::add`].
    pub(super) fn remove(&mut self, index: u32, node: Slot) {
        let runs = self.runs.entry((index, node)).or_insert(1);
        *runs -= 1;
        if *runs == 0 {
            self.runs.remove(&(index, node));
            let indexes = self.indexes.entry(node).or_default();
            indexes.remove(&index);
            self.occupied.set(node, !indexes.is_empty());
        }
    }

    /// Returns the node of each other instance.
    pub(super) fn others(&self, index: u32) -> impl Iterator<Item = Slot> {
        self.runs.keys().filter(move |(other, _)| *other != index).map(|(_, node)| *node)
    }

    /// Retains the nodes without another instance.
    pub(super) fn retain_vacant(&self, nodes: &mut NodeSet, index: u32) {
        let mut occupied = self.occupied.clone();
        for (&(_, node), _) in self.runs.range((index, 0)..=(index, Slot::MAX)) {
            occupied.set(node, self.others_on(node, index) > 0);
        }
        nodes.remove(&occupied);
    }

    /// Returns those of `nodes` that have the fewest other instances.
    pub(super) fn least_occupied(&self, nodes: &NodeSet, index: u32) -> NodeSet {
        let mut vacant = nodes.clone();
        self.retain_vacant(&mut vacant, index);
        if !vacant.is_empty() {
            return vacant;
        }

        let fewest = nodes.iter().map(|node| self.others_on(node, index)).min();
        nodes.iter().filter(|node| Some(self.others_on(*node, index)) == fewest).collect()
    }

    fn others_on(&self, node: Slot, index: u32) -> usize {
        self.indexes.get(&node).map_or(0, |indexes| indexes.len() - usize::from(indexes.contains(&index)))
    }
}
