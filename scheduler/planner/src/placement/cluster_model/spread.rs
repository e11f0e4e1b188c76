//! Spreads the tasks of an array over the values of a node attribute.

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_types::job_spec::{Constraint, Spread};
use berth_types::model::Node;
use berth_types::resources::Resources;

use super::hosts::Hosts;
use super::node_set::{NodeSet, Slot};
use crate::placement::fair_share::Share;

/// Divides the tasks of one step among the values of an attribute, as the method of Sainte-Laguë divides seats.
pub(super) struct Spreading {
    values: Arc<Vec<(String, NodeSet)>>,
    /// The values that may still have room, the next one first.
    order: BTreeSet<Tally>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Tally {
    quotient: Share,
    /// The position in `values`.
    value: usize,
    tasks: u64,
    share: u64,
}

impl Tally {
    fn new(value: usize, tasks: u64, share: u64) -> Tally {
        Tally { quotient: Share::new(2 * tasks + 1, share), value, tasks, share }
    }
}

impl Spreading {
    /// `running` has the node of each task that runs already.
    pub(in crate::placement) fn new<'a>(
        hosts: &mut Hosts,
        spread: &Spread,
        running: impl Iterator<Item = &'a Node>,
    ) -> Spreading {
        let values = hosts.by_value(&spread.over);
        let mut tasks = vec![0; values.len()];
        for found in
            running.filter_map(|node| Constraint::value_of(&spread.over, &node.name, &node.facts.attributes))
        {
            if let Ok(at) = values.binary_search_by_key(&found, |(value, _)| value) {
                tasks[at] += 1;
            }
        }
        let tallies = values.iter().enumerate().filter_map(|(at, (value, _))| {
            let share = if spread.shares.is_empty() { 1 } else { *spread.shares.get(value)? };
            (share > 0).then(|| Tally::new(at, tasks[at], share.into()))
        });
        Spreading { order: tallies.collect(), values }
    }

    /// Chooses among nodes that have room, and counts the task. Nodes without a share come last.
    pub(in crate::placement) fn choose(
        &mut self,
        hosts: &Hosts,
        mut nodes: NodeSet,
        request: &Resources,
    ) -> Option<Slot> {
        while let Some(Tally { value, tasks, share, .. }) = self.order.pop_first() {
            if nodes.intersects(&self.values[value].1) {
                nodes.intersect(&self.values[value].1);
                self.order.insert(Tally::new(value, tasks + 1, share));
                break;
            }
        }
        hosts.best(nodes, request)
    }
}
