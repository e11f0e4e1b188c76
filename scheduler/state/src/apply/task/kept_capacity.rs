//! Capacity that a service keeps from the end of one attempt until the next is placed (`docs/adr/0119`).

use berth_types::id::{NodeHandle, StepHandle};

use crate::apply::Change;

impl Change<'_> {
    /// Keeps capacity for one task of a step, if it is free now. A task that needs more waits in the queue, so
    /// kept capacity is no way around fair sharing.
    pub(in crate::apply) fn keep_capacity(&mut self, handle: StepHandle, node: NodeHandle) {
        let (step, Some(record)) = (self.state.step(handle), self.state.tables.nodes.get(node)) else {
            return;
        };
        let (mut used, mut reads) = (self.state.index.used_on(node).clone(), 0);
        for keeper in self.state.keepers_on(node) {
            used.add(self.state.request_of(keeper));
            reads += 1;
        }
        let fits = used.first_over(self.state.request_of(step), &record.capacity).is_none();
        // Nothing competes for a cordoned node, and only kept capacity leads back to it.
        let is_cordoned = record.drain.is_some() && !record.is_draining();
        if !step.is_ended() && (is_cordoned || (fits && record.unschedulable_reason().is_none())) {
            self.state.tables.kept_capacity.insert(handle, [self.state.kept_nodes(handle), &[node]].concat());
            self.state.index.keepers.insert((node, handle));
        }
        self.spend_on_reads(reads);
    }

    /// Gives up the capacity of one task, after a task of the step was placed on `node`.
    pub(super) fn use_kept_capacity(&mut self, step: StepHandle, node: NodeHandle) {
        let mut nodes = self.state.kept_nodes(step).to_vec();
        if nodes.is_empty() {
            return;
        }
        let used = nodes.remove(nodes.iter().position(|kept| *kept == node).unwrap_or(0));
        if !nodes.contains(&used) {
            self.state.index.keepers.remove(&(used, step));
        }
        if nodes.is_empty() {
            self.state.tables.kept_capacity.remove(&step);
        } else {
            self.state.tables.kept_capacity.insert(step, nodes);
        }
    }

    /// Passes the capacity of a finished step to the instance that replaces it, if that has none yet.
    pub(in crate::apply) fn hand_over_capacity(&mut self, step: StepHandle) {
        for node in self.state.tables.kept_capacity.remove(&step).unwrap_or_default() {
            self.state.index.keepers.remove(&(node, step));
            let next = self.state.successor(self.state.step(step).run).map(|run| self.state.run(run).step(0));
            if let Some(next) = next
                && self.state.step(next).live == 0
                && self.state.kept_nodes(next).is_empty()
            {
                self.keep_capacity(next, node);
            }
        }
    }
}
