//! Sets of nodes as bitsets, so that placement filters 64 nodes per instruction.
//!
//! The node in slot `n` is bit `n % 64` of word `n / 64`. Sets may differ in length, and missing words are
//! zero. To place a task, the planner intersects `NodeSet`s to find the nodes on which it fits. It then
//! narrows those down to the fullest with `Candidates`, a sparse form that gets cheaper as nodes drop out.

/// The number of bitset words processed without branching, which allows the loop to be vectorized.
const BLOCK: usize = 16;
const WORD_BITS: usize = 64;

/// The index of a node in placement's sets and lists.
pub(in crate::placement) type Slot = usize;

/// A bitset of nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::placement) struct NodeSet(Vec<u64>);

pub(in crate::placement) static NO_NODES: NodeSet = NodeSet(Vec::new());

impl NodeSet {
    pub(in crate::placement) fn set(&mut self, node: Slot, is_in: bool) {
        let at = node / WORD_BITS;
        let bit = 1 << (node % WORD_BITS);
        if is_in && at >= self.0.len() {
            self.0.resize(at + 1, 0);
        }
        if let Some(word) = self.0.get_mut(at) {
            *word = if is_in { *word | bit } else { *word & !bit };
        }
    }

    pub(in crate::placement) fn contains(&self, node: Slot) -> bool {
        self.word(node / WORD_BITS) & (1 << (node % WORD_BITS)) != 0
    }

    pub(in crate::placement) fn is_empty(&self) -> bool {
        self.is_subset(&NO_NODES)
    }

    pub(in crate::placement) fn is_subset(&self, other: &NodeSet) -> bool {
        covers(&other.0, &self.0)
    }

    /// Retains the nodes that are also in `other`.
    pub(in crate::placement) fn intersect(&mut self, other: &NodeSet) {
        self.0.truncate(other.0.len());
        self.0.iter_mut().zip(&other.0).for_each(|(word, other)| *word &= other);
        self.trim();
    }

    pub(in crate::placement) fn add(&mut self, other: &NodeSet) {
        self.0.resize(self.0.len().max(other.0.len()), 0);
        self.0.iter_mut().zip(&other.0).for_each(|(word, other)| *word |= other);
    }

    pub(in crate::placement) fn remove(&mut self, other: &NodeSet) {
        self.0.iter_mut().zip(&other.0).for_each(|(word, other)| *word &= !other);
        self.trim();
    }

    /// Removes the nodes in `other`, unless that would leave none.
    pub(super) fn avoid(&mut self, other: &NodeSet) {
        if self.intersects(other) && !self.is_subset(other) {
            self.remove(other);
        }
    }

    /// Retains the nodes in `certain`, and those in `possible` that satisfy the predicate `passes`. `certain`
    /// must be a subset of `possible`.
    ///
    /// The two sets come from a coarse index, so that the predicate runs only for the nodes that the index
    /// cannot decide.
    pub(in crate::placement) fn retain(
        &mut self,
        certain: &NodeSet,
        possible: &NodeSet,
        passes: impl Fn(Slot) -> bool,
    ) {
        self.intersect(possible);
        for (block, words) in self.0.chunks_mut(BLOCK).enumerate() {
            let first = block * BLOCK;
            if covers(certain.0.get(first..).unwrap_or_default(), words) {
                continue;
            }

            // Clear the bit of each uncertain node that fails, without a branch.
            for (at, word) in (first..).zip(words) {
                for bit in bits(*word & !certain.word(at)) {
                    *word ^= u64::from(!passes(at * WORD_BITS + bit)) << bit;
                }
            }
        }
    }

    pub(in crate::placement) fn iter(&self) -> impl Iterator<Item = Slot> {
        self.difference(&NO_NODES)
    }

    /// Iterates over the nodes that are not in `other`, in ascending order.
    pub(in crate::placement) fn difference(&self, other: &NodeSet) -> impl Iterator<Item = Slot> {
        let words = self.0.iter().enumerate().map(|(at, word)| (at, word & !other.word(at)));
        words
            .filter(|(_, word)| *word != 0)
            .flat_map(|(at, word)| bits(word).map(move |bit| at * WORD_BITS + bit))
    }

    pub(in crate::placement) fn intersects(&self, other: &NodeSet) -> bool {
        self.0.iter().zip(&other.0).any(|(word, other)| word & other != 0)
    }

    /// Drops trailing zero words to shorten later scans.
    fn trim(&mut self) {
        let len = self.0.iter().rposition(|word| *word != 0).map_or(0, |last| last + 1);
        self.0.truncate(len);
    }

    fn word(&self, at: usize) -> u64 {
        self.0.get(at).copied().unwrap_or(0)
    }
}

/// A shrinking set of candidate nodes, stored sparsely as `(index, word)` pairs of the non-zero words.
pub(super) struct Candidates(Vec<(usize, u64)>);

impl Candidates {
    pub(in crate::placement) fn among(nodes: &NodeSet) -> Candidates {
        let mut words = vec![(0, 0); nodes.0.len()];
        let mut len = 0;
        for (at, word) in nodes.0.iter().copied().enumerate() {
            // Always write the word, but advance only past a non-zero one. A branch here would be
            // unpredictable.
            words[len] = (at, word);
            len += usize::from(word != 0);
        }
        words.truncate(len);
        Candidates(words)
    }

    /// Retains the nodes that are in the fewest of these sets. Each set must be a subset of the previous one.
    ///
    /// The caller passes the nodes above increasing thresholds of free capacity, so this keeps the fullest
    /// nodes. With the sets `{a, b, c}`, `{b, c}` and `{c}`, the candidates `{b, c}` shrink to `{b}`.
    pub(super) fn retain_least_nested(&mut self, mut sets: &[NodeSet]) {
        // This is a binary search for the first set that leaves out some candidate.
        while !sets.is_empty() && !self.is_single() {
            let middle = sets.len() / 2;
            sets = if self.prefer_outside(&sets[middle]) { &sets[..middle] } else { &sets[middle + 1..] };
        }
    }

    fn is_single(&self) -> bool {
        matches!(self.0[..], [(_, word)] if word.is_power_of_two())
    }

    /// Retains only the nodes outside `set` and returns true. If there are no such nodes, changes nothing and
    /// returns false.
    fn prefer_outside(&mut self, set: &NodeSet) -> bool {
        let Some(first) = self.0.iter().position(|(at, word)| word & !set.word(*at) != 0) else {
            return false;
        };

        // Compact in place without a branch: a word that has become zero is overwritten by the next one.
        let mut len = 0;
        for from in first..self.0.len() {
            let (at, word) = self.0[from];
            self.0[len] = (at, word & !set.word(at));
            len += usize::from(self.0[len].1 != 0);
        }
        self.0.truncate(len);
        true
    }

    pub(in crate::placement) fn iter(&self) -> impl Iterator<Item = Slot> {
        self.0.iter().flat_map(|&(at, word)| bits(word).map(move |bit| at * WORD_BITS + bit))
    }
}

/// Returns whether every bit of `some` is set in `all`.
fn covers(all: &[u64], some: &[u64]) -> bool {
    let (common, beyond) = some.split_at(some.len().min(all.len()));
    let lacks = |(some, all): (&[u64], &[u64])| {
        some.iter().zip(all).fold(0, |lacking, (some, all)| lacking | (some & !all))
    };
    common.chunks(BLOCK).zip(all.chunks(BLOCK)).all(|blocks| lacks(blocks) == 0)
        && beyond.iter().all(|word| *word == 0)
}

/// Iterates over the positions of the set bits, lowest first.
fn bits(mut word: u64) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        if word == 0 {
            return None;
        }

        let bit = word.trailing_zeros() as usize;
        word &= word - 1;
        Some(bit)
    })
}

impl FromIterator<Slot> for NodeSet {
    fn from_iter<I: IntoIterator<Item = Slot>>(nodes: I) -> NodeSet {
        let mut set = NodeSet::default();
        nodes.into_iter().for_each(|node| set.set(node, true));
        set
    }
}
