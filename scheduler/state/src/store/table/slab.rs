//! A copy-on-write radix tree for records with monotonically increasing keys.
//!
//! ```text
//! roots: number / 65,536 -> branch of 256 -> node of 16 -> chunk of 16 records
//! ```
//! Clones share all storage. The first write after a clone copies one chunk, one node, one branch and the
//! root list. Chunks and nodes are small because writes are scattered across a table: if a view is published
//! every thousand writes, nearly every write copies its chunk and increments the reference count of each
//! chunk in its node. The few branches are copied once per view. Keys are never reused, so a removed record
//! leaves a hole, and empty blocks are freed.

use std::ops::Range;
use std::sync::Arc;

/// The number of slots in a block at each level of the tree.
const CHUNK: usize = 16;
const NODE: usize = 16;
const BRANCH: usize = 256;

const KEYS_PER_NODE: u64 = (CHUNK * NODE) as u64;
const KEYS_PER_ROOT: u64 = KEYS_PER_NODE * BRANCH as u64;

type Chunk<V> = Block<V, CHUNK>;

type Node<V> = Block<Arc<Chunk<V>>, NODE>;

type Branch<V> = Block<Arc<Node<V>>, BRANCH>;

#[derive(Debug, Clone)]
pub(crate) struct Slab<V> {
    /// The top level of the tree, sorted by key. A million keys need only 16 roots, so a vector is faster
    /// than a tree.
    roots: Arc<Vec<(u64, Arc<Branch<V>>)>>,
    len: usize,
}

/// A fixed-size array of slots, with a count of the occupied ones.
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

    /// Iterates over the items of the block with this `number`, from the key `start` on, with their keys.
    fn keyed(&self, number: u64, start: u64) -> impl Iterator<Item = (u64, &T)> {
        let first = number * N as u64;
        let skipped = usize::try_from(start.saturating_sub(first)).map_or(N, |skipped| skipped.min(N));
        let slots = self.slots.iter().enumerate().skip(skipped);
        slots.filter_map(move |(at, slot)| Some((first + at as u64, slot.as_ref()?)))
    }
}

impl<T: Clone, const N: usize> Block<Arc<T>, N> {
    /// Returns a mutable reference to a slot's value, creating it if the slot is empty.
    fn get_or_create(&mut self, at: usize) -> &mut T
    where
        T: Default,
    {
        let slot = &mut self.slots[at];
        self.used += usize::from(slot.is_none());
        Arc::make_mut(slot.get_or_insert_with(Arc::default))
    }

    fn get_mut(&mut self, at: usize) -> Option<&mut T> {
        self.slots[at].as_mut().map(Arc::make_mut)
    }

    /// Iterates over the slots whose contents are not shared with another block, each paired with that
    /// block's value for the same slot.
    fn unshared<'a>(
        &'a self,
        other: Option<&'a Arc<Self>>,
    ) -> impl Iterator<Item = (u64, &'a Arc<T>, Option<&'a Arc<T>>)> {
        self.slots.iter().enumerate().filter_map(move |(at, own)| {
            let own = own.as_ref()?;
            let theirs = other.and_then(|other| other.slots[at].as_ref());
            (!is_shared(own, theirs)).then_some((at as u64, own, theirs))
        })
    }
}

/// Splits a key into its root, and its indexes in the branch, node and chunk.
fn locate(number: u64) -> (u64, usize, usize, usize) {
    let within = usize::try_from(number % KEYS_PER_ROOT).expect("the remainder fits in usize");
    (number / KEYS_PER_ROOT, within / (CHUNK * NODE), within / CHUNK % NODE, within % CHUNK)
}

impl<V: Clone> Slab<V> {
    /// Returns the position of a root in the list, or its insertion point.
    fn find(&self, root: u64) -> Result<usize, usize> {
        self.roots.binary_search_by_key(&root, |(root, _)| *root)
    }

    fn branch(&self, root: u64) -> Option<&Arc<Branch<V>>> {
        let at = self.find(root).ok()?;
        let (_, branch) = &self.roots[at];
        Some(branch)
    }

    fn branch_mut(&mut self, at: usize) -> &mut Branch<V> {
        Arc::make_mut(&mut Arc::make_mut(&mut self.roots)[at].1)
    }

    pub(crate) fn get(&self, number: u64) -> Option<&V> {
        let (root, node, chunk, record) = locate(number);
        let node = self.branch(root)?.slots[node].as_ref()?;
        node.slots[chunk].as_ref()?.slots[record].as_ref()
    }

    pub(crate) fn get_mut(&mut self, number: u64) -> Option<&mut V> {
        let (root, node, chunk, record) = locate(number);
        let branch = self.branch_mut(self.find(root).ok()?);
        branch.get_mut(node)?.get_mut(chunk)?.slots[record].as_mut()
    }

    pub(crate) fn insert(&mut self, number: u64, value: V) -> Option<V> {
        let (root, node, chunk, record) = locate(number);
        let at = self.find(root).unwrap_or_else(|at| {
            Arc::make_mut(&mut self.roots).insert(at, (root, Arc::default()));
            at
        });

        let before = self.branch_mut(at).get_or_create(node).get_or_create(chunk).put(record, value);
        self.len += usize::from(before.is_none());
        before
    }

    pub(super) fn remove(&mut self, number: u64) -> Option<V> {
        // Look first, so that removing an absent key copies no shared block.
        self.get(number)?;

        let (root, node_at, chunk_at, record) = locate(number);
        let root_at = self.find(root).ok()?;
        let branch = self.branch_mut(root_at);
        let node = branch.get_mut(node_at)?;
        let chunk = node.get_mut(chunk_at)?;
        let value = chunk.take(record);

        // Free the blocks that have become empty, from the bottom up.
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

    /// Iterates over the records in a range of keys, in order. Skipping absent keys is nearly free.
    pub(super) fn range(&self, keys: Range<u64>) -> impl Iterator<Item = (u64, &V)> {
        let Range { start, end } = keys;
        let first_root = self.roots.partition_point(|(root, _)| *root < start / KEYS_PER_ROOT);

        let branches = self.roots[first_root..].iter();
        let nodes = branches.flat_map(move |(root, branch)| branch.keyed(*root, start / KEYS_PER_NODE));
        let chunks = nodes.flat_map(move |(number, node)| node.keyed(number, start / CHUNK as u64));
        let records = chunks.flat_map(move |(number, chunk)| chunk.keyed(number, start));
        records.take_while(move |(number, _)| *number < end)
    }

    /// Iterates over the records with keys below `end`, in descending order. Skipping the higher keys is
    /// nearly free.
    pub(super) fn below(&self, end: u64) -> impl Iterator<Item = (u64, &V)> {
        let end_root = self.roots.partition_point(|(root, _)| *root <= end / KEYS_PER_ROOT);

        let branches = self.roots[..end_root].iter().rev();
        let nodes = branches.flat_map(|(root, branch)| {
            branch.iter().rev().map(move |(at, node)| (root * BRANCH as u64 + at, node))
        });
        let nodes = nodes.filter(move |(number, _)| number * KEYS_PER_NODE < end);
        let chunks = nodes.flat_map(|(number, node)| {
            node.iter().rev().map(move |(at, chunk)| (number * NODE as u64 + at, chunk))
        });
        let records = chunks.flat_map(|(number, chunk)| {
            chunk.iter().rev().map(move |(at, record)| (number * CHUNK as u64 + at, record))
        });
        records.filter(move |(number, _)| *number < end)
    }

    /// Iterates over the records whose chunk is not shared with another slab. For two clones of the same
    /// slab, these are only the records near modifications, regardless of the total size.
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
        fn matches_btree_map_and_clones_are_isolated(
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
                    for keys in [end / 3..end, end..140_000] {
                        let expected = model.range(keys.clone()).map(|(number, value)| (*number, value));
                        prop_assert!(slab.range(keys).eq(expected));
                    }
                }
            }
        }
    }

    proptest! {
        #[test]
        fn unshared_includes_every_difference(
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
    fn emptied_slab_frees_all_blocks() {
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
