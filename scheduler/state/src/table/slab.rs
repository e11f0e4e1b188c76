//! Copy-on-write storage for records under numbers that only grow.
//!
//! ```text
//! roots: number / 65,536 -> branch of 256 -> node of 16 -> chunk of 16 records
//! ```
//! A clone shares everything. The first change after a clone copies one chunk, one node, one branch and the
//! list of roots. Chunks and nodes are small, because changes come from all over a table. If a
//! view is published after every thousand changes, nearly each change copies its chunk, and counts one more
//! reference to each chunk of its node. The few branches are copied once for each view. Numbers are never
//! used again, so a removed record leaves a hole, and empty blocks are freed.

use std::sync::Arc;

const CHUNK: usize = 16;
const NODE: usize = 16;
const BRANCH: usize = 256;

type Chunk<V> = Block<V, CHUNK>;
type Node<V> = Block<Arc<Chunk<V>>, NODE>;
type Branch<V> = Block<Arc<Node<V>>, BRANCH>;

#[derive(Debug, Clone)]
pub(crate) struct Slab<V> {
    /// In ascending order. A million numbers in use need 16 of them, so a list is faster than a tree.
    roots: Arc<Vec<(u64, Arc<Branch<V>>)>>,
    len: usize,
}

/// Some slots, and how many of them are used.
#[derive(Debug, Clone)]
struct Block<T, const N: usize> {
    slots: [Option<T>; N],
    used: usize,
}

impl<V> Default for Slab<V> {
    fn default() -> Self {
        Slab { roots: Arc::default(), len: 0 }
    }
}

impl<V: Clone + PartialEq> PartialEq for Slab<V> {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl<V: Clone + Eq> Eq for Slab<V> {}

impl<T, const N: usize> Default for Block<T, N> {
    fn default() -> Self {
        Block { slots: [const { None }; N], used: 0 }
    }
}

impl<T, const N: usize> Block<T, N> {
    fn put(&mut self, at: usize, item: T) -> Option<T> {
        let before = self.slots[at].replace(item);
        self.used += usize::from(before.is_none());
        before
    }

    fn take(&mut self, at: usize) -> Option<T> {
        let before = self.slots[at].take();
        self.used -= usize::from(before.is_some());
        before
    }

    fn iter(&self) -> impl DoubleEndedIterator<Item = (u64, &T)> {
        self.slots.iter().enumerate().filter_map(|(at, slot)| Some((at as u64, slot.as_ref()?)))
    }
}

impl<T: Clone, const N: usize> Block<Arc<T>, N> {
    /// Returns what is in a slot, for a change. Makes it if it is missing.
    fn made(&mut self, at: usize) -> &mut T
    where
        T: Default,
    {
        let slot = &mut self.slots[at];
        self.used += usize::from(slot.is_none());
        Arc::make_mut(slot.get_or_insert_with(Arc::default))
    }

    fn changed(&mut self, at: usize) -> Option<&mut T> {
        self.slots[at].as_mut().map(Arc::make_mut)
    }

    /// Returns what is not shared with another block, each with what the other block has in its place.
    fn unshared<'a>(
        &'a self,
        other: Option<&'a Arc<Self>>,
    ) -> impl Iterator<Item = (u64, &'a Arc<T>, Option<&'a Arc<T>>)> {
        (0u64..).zip(&self.slots).enumerate().filter_map(move |(at, (number, own))| {
            let own = own.as_ref()?;
            let theirs = other.and_then(|other| other.slots[at].as_ref());
            (!is_shared(own, theirs)).then_some((number, own, theirs))
        })
    }
}

/// Where a number is stored: root, node in the branch, chunk in the node, record in the chunk.
fn place(number: u64) -> (u64, usize, usize, usize) {
    const ROOT: u64 = (CHUNK * NODE * BRANCH) as u64;
    let within = usize::try_from(number % ROOT).expect("less than a root");
    (number / ROOT, within / (CHUNK * NODE), within / CHUNK % NODE, within % CHUNK)
}

impl<V: Clone> Slab<V> {
    /// The position of a root in the list, or where it would be.
    fn find(&self, root: u64) -> Result<usize, usize> {
        self.roots.binary_search_by_key(&root, |(root, _)| *root)
    }

    fn branch(&self, root: u64) -> Option<&Arc<Branch<V>>> {
        Some(&self.roots[self.find(root).ok()?].1)
    }

    fn branch_mut(&mut self, at: usize) -> &mut Branch<V> {
        Arc::make_mut(&mut Arc::make_mut(&mut self.roots)[at].1)
    }

    pub(crate) fn get(&self, number: u64) -> Option<&V> {
        let (root, node, chunk, record) = place(number);
        let node = self.branch(root)?.slots[node].as_ref()?;
        node.slots[chunk].as_ref()?.slots[record].as_ref()
    }

    pub(crate) fn get_mut(&mut self, number: u64) -> Option<&mut V> {
        let (root, node, chunk, record) = place(number);
        let branch = self.branch_mut(self.find(root).ok()?);
        branch.changed(node)?.changed(chunk)?.slots[record].as_mut()
    }

    pub(crate) fn insert(&mut self, number: u64, value: V) -> Option<V> {
        let (root, node, chunk, record) = place(number);
        let at = self.find(root).unwrap_or_else(|at| {
            Arc::make_mut(&mut self.roots).insert(at, (root, Arc::default()));
            at
        });
        let before = self.branch_mut(at).made(node).made(chunk).put(record, value);
        self.len += usize::from(before.is_none());
        before
    }

    pub(super) fn remove(&mut self, number: u64) -> Option<V> {
        self.get(number)?;
        let (root, node_at, chunk_at, record) = place(number);
        let root_at = self.find(root).ok()?;
        let branch = self.branch_mut(root_at);
        let node = branch.changed(node_at)?;
        let chunk = node.changed(chunk_at)?;
        let value = chunk.take(record);
        if chunk.used == 0 {
            node.take(chunk_at);
        }
        if node.used == 0 {
            branch.take(node_at);
        }
        if branch.used == 0 {
            Arc::make_mut(&mut self.roots).remove(root_at);
        }
        self.len -= 1;
        value
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (u64, &V)> {
        let nodes = self.roots.iter().flat_map(|(root, branch)| {
            branch.iter().map(move |(at, node)| (root * BRANCH as u64 + at, node))
        });
        let chunks = nodes.flat_map(|(number, node)| {
            node.iter().map(move |(at, chunk)| (number * NODE as u64 + at, chunk))
        });
        chunks.flat_map(|(number, chunk)| {
            chunk.iter().map(move |(at, record)| (number * CHUNK as u64 + at, record))
        })
    }

    /// Returns the records with numbers below `end`, the highest first. What is not below costs next to nothing.
    pub(super) fn below(&self, end: u64) -> impl Iterator<Item = (u64, &V)> {
        const IN_NODE: u64 = (CHUNK * NODE) as u64;
        const IN_ROOT: u64 = IN_NODE * BRANCH as u64;
        let branches =
            self.roots[..self.roots.partition_point(|(root, _)| *root <= end / IN_ROOT)].iter().rev();
        let nodes = branches.flat_map(|(root, branch)| {
            branch.iter().rev().map(move |(at, node)| (root * BRANCH as u64 + at, node))
        });
        let nodes = nodes.filter(move |(number, _)| number * IN_NODE < end);
        let chunks = nodes.flat_map(|(number, node)| {
            node.iter().rev().map(move |(at, chunk)| (number * NODE as u64 + at, chunk))
        });
        let records = chunks.flat_map(|(number, chunk)| {
            chunk.iter().rev().map(move |(at, record)| (number * CHUNK as u64 + at, record))
        });
        records.filter(move |(number, _)| *number < end)
    }

    /// Returns the records that may differ from those in another slab: all whose chunk is not shared with it.
    /// If both are clones of one slab, these are only the records near changes, however many there are in
    /// all.
    pub(super) fn unshared<'a>(&'a self, other: &'a Slab<V>) -> impl Iterator<Item = (u64, &'a V)> {
        let roots = self.roots.iter().map(|(root, branch)| (*root, branch, other.branch(*root)));
        let branches = roots.filter(|(_, own, theirs)| !is_shared(own, *theirs));
        let nodes = branches.flat_map(|(root, own, theirs)| {
            own.unshared(theirs).map(move |(at, own, theirs)| (root * BRANCH as u64 + at, own, theirs))
        });
        let chunks = nodes.flat_map(|(number, own, theirs)| {
            own.unshared(theirs).map(move |(at, chunk, _)| (number * NODE as u64 + at, chunk))
        });
        chunks.flat_map(|(number, chunk)| {
            chunk.iter().map(move |(at, record)| (number * CHUNK as u64 + at, record))
        })
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }
}

fn is_shared<T>(own: &Arc<T>, theirs: Option<&Arc<T>>) -> bool {
    theirs.is_some_and(|theirs| Arc::ptr_eq(own, theirs))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_slab_behaves_like_an_ordered_map_and_a_clone_never_changes(
            steps in prop::collection::vec(((0u64..4, 0u64..40_000).prop_map(|(root, within)| root * 65_536 + within), prop::bool::ANY), 1..300)
        ) {
            let mut slab = Slab::default();
            let mut model = BTreeMap::new();
            let mut frozen = (slab.clone(), model.clone());
            for (at, (number, insert)) in steps.into_iter().enumerate() {
                if insert {
                    prop_assert_eq!(slab.insert(number, at), model.insert(number, at));
                } else {
                    prop_assert_eq!(slab.remove(number), model.remove(&number));
                }
                if at % 50 == 0 {
                    frozen = (slab.clone(), model.clone());
                }
            }
            for (slab, model) in [(&slab, &model), (&frozen.0, &frozen.1)] {
                prop_assert_eq!(slab.len(), model.len());
                prop_assert!(slab.iter().eq(model.iter().map(|(number, value)| (*number, value))));
                for end in [0, 1, 5_000, 39_999, 70_000] {
                    let highest_first = model.range(..end).rev().map(|(number, value)| (*number, value));
                    prop_assert!(slab.below(end).eq(highest_first));
                }
            }
        }
    }

    proptest! {
        #[test]
        fn whatever_differs_between_two_clones_is_among_what_they_do_not_share(
            before in prop::collection::vec(0u64..40_000, 1..300),
            after in prop::collection::vec((0u64..40_000, prop::bool::ANY), 0..30),
        ) {
            let mut slab = Slab::default();
            for number in before {
                slab.insert(number, 0);
            }
            let old = slab.clone();
            prop_assert_eq!(old.unshared(&slab).count(), 0);
            for (number, insert) in after {
                if insert {
                    slab.insert(number, 1);
                } else {
                    slab.remove(number);
                }
            }
            let differs = |from: &Slab<i32>, to: &Slab<i32>| {
                let differing = from.iter().filter(|(number, value)| to.get(*number) != Some(*value));
                differing.map(|(number, _)| number).collect::<Vec<_>>()
            };
            for (from, to) in [(&old, &slab), (&slab, &old)] {
                let unshared: BTreeMap<u64, i32> = from.unshared(to).map(|(at, value)| (at, *value)).collect();
                prop_assert!(unshared.iter().all(|(number, value)| from.get(*number) == Some(value)));
                prop_assert!(differs(from, to).iter().all(|number| unshared.contains_key(number)));
            }
        }
    }

    #[test]
    fn an_emptied_slab_holds_nothing() {
        let mut slab = Slab::default();
        for number in 0..20_000u64 {
            slab.insert(number, number);
        }
        for number in 0..20_000u64 {
            slab.remove(number);
        }
        assert!(slab.roots.is_empty());
    }
}
