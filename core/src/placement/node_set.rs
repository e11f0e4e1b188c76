/// The position of a node in all sets and lists of placement.
pub(super) type Slot = usize;

/// A set of nodes, with one bit for each.
#[derive(Debug, Clone, Default)]
pub(super) struct NodeSet(Vec<u64>);

pub(super) static NO_NODES: NodeSet = NodeSet(Vec::new());

impl NodeSet {
    pub(super) fn set(&mut self, node: Slot, is_in: bool) {
        let (at, bit) = (node / 64, 1 << (node % 64));
        if is_in && at >= self.0.len() {
            self.0.resize(at + 1, 0);
        }
        if let Some(word) = self.0.get_mut(at) {
            *word = if is_in { *word | bit } else { *word & !bit };
        }
    }

    pub(super) fn contains(&self, node: Slot) -> bool {
        self.word(node / 64) & (1 << (node % 64)) != 0
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.iter().all(|word| *word == 0)
    }

    pub(super) fn is_subset(&self, other: &NodeSet) -> bool {
        self.outside(other).next().is_none()
    }

    /// Keeps the nodes that are in `other` too.
    pub(super) fn intersect(&mut self, other: &NodeSet) {
        self.0.truncate(other.0.len());
        self.0.iter_mut().zip(&other.0).for_each(|(word, other)| *word &= other);
    }

    pub(super) fn remove(&mut self, other: &NodeSet) {
        self.0.iter_mut().zip(&other.0).for_each(|(word, other)| *word &= !other);
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = Slot> {
        self.outside(&NO_NODES)
    }

    /// The nodes that are not in `other`, in ascending order.
    pub(super) fn outside(&self, other: &NodeSet) -> impl Iterator<Item = Slot> {
        let words = self.0.iter().enumerate().map(|(at, word)| (at, word & !other.word(at)));
        words.filter(|(_, word)| *word != 0).flat_map(|(at, word)| {
            let rests =
                std::iter::successors(Some(word), |word| Some(word & (word - 1)).filter(|rest| *rest != 0));
            rests.map(move |word| at * 64 + word.trailing_zeros() as usize)
        })
    }

    /// Counts the sets that have all these nodes. Each set must be a subset of the one before.
    pub(super) fn count_supersets(&self, nested: &[NodeSet]) -> usize {
        // Most often few words have a node, and only these are compared.
        let mut words = Vec::with_capacity(self.0.len());
        words.extend(self.0.iter().copied().enumerate().filter(|(_, word)| *word != 0));
        nested.partition_point(|set| words.iter().all(|(at, word)| word & !set.word(*at) == 0))
    }

    pub(super) fn intersects(&self, other: &NodeSet) -> bool {
        self.0.iter().zip(&other.0).any(|(word, other)| word & other != 0)
    }

    fn word(&self, at: usize) -> u64 {
        self.0.get(at).copied().unwrap_or(0)
    }
}

impl FromIterator<Slot> for NodeSet {
    fn from_iter<I: IntoIterator<Item = Slot>>(nodes: I) -> NodeSet {
        let mut set = NodeSet::default();
        nodes.into_iter().for_each(|node| set.set(node, true));
        set
    }
}
