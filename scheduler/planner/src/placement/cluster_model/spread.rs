//! Spreads the tasks of an array, or the instances of a service, over the values of a node attribute.

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_types::job_spec::{Constraint, Spread};
use berth_types::model::Node;

use super::hosts::Hosts;
use super::node_set::NodeSet;

/// Apportions a step's tasks among the values of an attribute, using the Sainte-Laguë method.
pub(super) struct Spreader {
    values: Arc<Vec<(String, NodeSet)>>,
    /// The attribute values whose nodes may still have capacity, in the order in which they receive tasks.
    order: BTreeSet<ValueCount>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ValueCount {
    /// A fixed-point number with 64 fractional bits.
    quotient: u128,
    /// An index into `values`.
    value: usize,
    tasks: u64,
    share: u64,
}

impl ValueCount {
    fn new(value: usize, tasks: u64, share: u64) -> ValueCount {
        let quotient =
            (u128::from(2 * tasks + 1) << u64::BITS).checked_div(share.into()).unwrap_or(u128::MAX);
        ValueCount { quotient, value, tasks, share }
    }
}

impl Spreader {
    /// Creates a spreader for one step. `running` yields the node of each task that is already running.
    pub(in crate::placement) fn new<'a>(
        hosts: &mut Hosts,
        spread: &Spread,
        running: impl Iterator<Item = &'a Node>,
    ) -> Spreader {
        let values = hosts.by_value(&spread.over);
        let mut tasks = vec![0; values.len()];
        for node in running {
            if let Some(found) = Constraint::value_of(&spread.over, &node.name, &node.facts.attributes)
                && let Ok(at) = values.binary_search_by_key(&found, |(value, _)| value)
            {
                tasks[at] += 1;
            }
        }

        let counts = values.iter().enumerate().filter_map(|(at, (value, _))| {
            let share = if spread.shares.is_empty() { 1 } else { *spread.shares.get(value)? };
            (share > 0).then(|| ValueCount::new(at, tasks[at], share.into()))
        });
        Spreader { order: counts.collect(), values }
    }

    /// Retains the nodes with the attribute value that is next in turn, and counts the task toward that value. All
    /// nodes must have room for the task. Nodes whose value has no weight are used last.
    pub(in crate::placement) fn narrow(&mut self, nodes: &mut NodeSet) {
        while let Some(ValueCount { value, tasks, share, .. }) = self.order.pop_first() {
            let (_, with_value) = &self.values[value];
            if nodes.intersects(with_value) {
                nodes.intersect(with_value);
                self.order.insert(ValueCount::new(value, tasks + 1, share));
                break;
            }
        }
    }
}
