//! Free capacity per node.

use std::cmp::Reverse;

use super::node_set::{Candidates, NO_NODES, NodeSet, Slot};

/// Free amounts are grouped into logarithmic buckets called bands, with 2^`BAND_BITS` bands per power of two.
const BAND_BITS: u32 = 3;
/// The maximum number of nodes to compare when looking for the one with the most free capacity. Only nodes in
/// the highest band (range of free amounts) are compared.
const COMPARED_MAX: usize = 256;

/// The free amount of one resource on each node, indexed by bitsets. The cost of an update is independent of
/// the number of pending classes, and queries process 64 nodes per word.
#[derive(Debug, Default)]
pub(in crate::placement) struct FreeCapacity {
    /// The free amount on each node. Negative if capacity that is still in use has been reserved.
    free: Vec<i128>,
    /// For each band (range of free amounts), the nodes that are in a higher band.
    above: Vec<NodeSet>,
}

impl FreeCapacity {
    pub(in crate::placement) fn free(&self, node: Slot) -> i128 {
        self.free.get(node).copied().unwrap_or(0)
    }

    pub(in crate::placement) fn set(&mut self, node: Slot, free: i128) {
        let before = band(self.free(node));
        let after = band(free);

        self.free.resize(self.free.len().max(node + 1), 0);
        self.above.resize(self.above.len().max(after), NodeSet::default());
        self.free[node] = free;

        for set in &mut self.above[before.min(after)..before.max(after)] {
            set.set(node, after > before);
        }
    }

    /// Retains the nodes with at least `amount` free. `amount` must be positive.
    pub(super) fn retain_fitting(&self, nodes: &mut NodeSet, amount: u64) {
        let amount = i128::from(amount);

        // Only the nodes in the same band as `amount` need an exact comparison.
        let certain = self.above(band(amount - 1));
        let possible = self.above(band(amount) - 1);
        nodes.retain(certain, possible, |node| self.free(node) >= amount);
    }

    /// Retains only the fullest of `nodes`: those in the lowest band (range of free amounts) that contains
    /// any of them. Every node must have at least `amount` free.
    pub(super) fn retain_fullest(&self, nodes: &mut Candidates, amount: u64) {
        nodes.retain_least_nested(self.above.get(band(amount.into())..).unwrap_or_default());
    }

    /// Returns the node with the most free capacity, among up to [`COMPARED_MAX`] in the highest band.
    pub(super) fn emptiest(&self, mut nodes: NodeSet) -> Option<Slot> {
        let highest_band = self.above.partition_point(|set| set.intersects(&nodes));
        if let Some(below) = highest_band.checked_sub(1) {
            nodes.intersect(&self.above[below]);
        }
        nodes.iter().take(COMPARED_MAX).min_by_key(|node| Reverse(self.free(*node)))
    }

    /// Returns the nodes with a positive amount.
    pub(super) fn with_any(&self) -> &NodeSet {
        self.above(0)
    }

    fn above(&self, band: usize) -> &NodeSet {
        self.above.get(band).unwrap_or(&NO_NODES)
    }
}

/// Returns the logarithmic bucket (band) of an amount. A larger amount never has a lower band, and band 0
/// means that nothing is free.
fn band(amount: i128) -> usize {
    let amount = amount.max(0).unsigned_abs();
    let shift = amount.checked_ilog2().unwrap_or(0).saturating_sub(BAND_BITS);
    usize::try_from(u128::from(shift << BAND_BITS) + (amount >> shift)).expect("the number of bands is small")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn queries_match_linear_scan(
            changes in prop::collection::vec((0usize..3000, -50i128..3000), 1..400),
            asked in 1u64..3000,
        ) {
            let mut room = FreeCapacity::default();
            let mut free = [0; 3000];
            for (node, amount) in changes {
                room.set(node, amount);
                free[node] = amount;
            }

            let mut nodes: NodeSet = (0..3000).collect();
            room.retain_fitting(&mut nodes, asked);
            let fitting: Vec<Slot> = (0..3000).filter(|node| free[*node] >= asked.into()).collect();
            prop_assert_eq!(&nodes.iter().collect::<Vec<_>>(), &fitting);

            let amounts = || fitting.iter().map(|node| free[*node]);
            prop_assert_eq!(room.emptiest(nodes.clone()).map(|node| free[node]), amounts().max());

            let mut choice = Candidates::among(&nodes);
            room.retain_fullest(&mut choice, asked);
            let lowest = fitting.iter().copied().filter(|node| Some(band(free[*node])) == amounts().map(band).min());
            prop_assert_eq!(choice.iter().collect::<Vec<_>>(), lowest.collect::<Vec<_>>());
            prop_assert!(choice.iter().all(|node| amounts().all(|other| free[node] * 8 <= other * 9)));
        }
    }
}
