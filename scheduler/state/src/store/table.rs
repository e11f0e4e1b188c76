//! Persistent (copy-on-write) tables. Clones are cheap, so readers and snapshots work on clones. Each table
//! maintains the sum of its records' hashes incrementally, so that members can compare their states after any
//! entry.

pub(super) mod handle_set;
pub(super) mod slab;

use berth_types::encoding::canonical::Canonical;
use berth_types::encoding::hash::TableHash;
use berth_types::encoding::stored::{Error, Reader, Stored};
use imbl::OrdMap;

use self::slab::Slab;

pub use self::handle_set::HandleSet;

const DUPLICATE_KEY: Error = Error::Invalid("duplicate key in snapshot");

#[cfg(test)]
thread_local! {
    /// The number of records that this thread has looked up or modified. Tests bound the cost of a log entry with it.
    pub(crate) static ACCESSES: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

fn count_access() {
    #[cfg(test)]
    ACCESSES.set(ACCESSES.get() + 1);
}

/// The handle of a record in a [`HotTable`].
pub trait Handle: Copy + Ord + Canonical + Stored + std::fmt::Debug + Into<u64> {
    fn from_number(number: u64) -> Self;
}

macro_rules! handles {
    ($($name:ident($int:ty)),*) => {$(
        impl Handle for berth_types::id::$name {
            fn from_number(number: u64) -> Self {
                berth_types::id::$name(<$int>::try_from(number).expect("handles are allocated sequentially from zero"))
            }
        }
    )*};
}

handles!(
    SpecHandle(u64),
    JobHandle(u64),
    RunHandle(u64),
    StepHandle(u64),
    TaskHandle(u64),
    AttemptHandle(u64),
    NodeHandle(u32)
);

/// A table of many small, frequently modified records, keyed by handle.
#[derive(Debug, Clone)]
pub struct HotTable<K, V> {
    slab: Slab<V>,
    hash: TableHash,
    key: std::marker::PhantomData<K>,
}

impl<K: Handle, V: Clone + Canonical> HotTable<K, V> {
    /// Creates an empty table. `number` must be unique, and is mixed into the hash of each record.
    pub fn new(number: u64) -> Self {
        HotTable { slab: Slab::default(), hash: TableHash::new(number), key: std::marker::PhantomData }
    }

    pub fn get(&self, key: K) -> Option<&V> {
        count_access();
        self.slab.get(key.into())
    }

    /// Looks up a record that is being written, which does not count as another access.
    pub(crate) fn peek(&self, key: &K) -> Option<&V> {
        self.slab.get((*key).into())
    }

    /// Inserts a record under a new handle.
    ///
    /// # Panics
    /// Panics if the handle is already in use.
    pub fn insert(&mut self, key: K, record: V) {
        count_access();
        self.hash.insert(&key, &record);
        let before = self.slab.insert(key.into(), record);
        assert!(before.is_none(), "{key:?} is already in use");
    }

    /// Decodes a record from a snapshot and inserts it.
    pub(crate) fn read_record(&mut self, from: &mut Reader<'_>) -> Result<(), Error>
    where
        V: Stored,
    {
        let key = K::read(from)?;
        if self.get(key).is_some() {
            return Err(DUPLICATE_KEY);
        }
        self.insert(key, V::read(from)?);
        Ok(())
    }

    /// Modifies a record in place and returns the result of `change`.
    ///
    /// # Panics
    /// Panics if the record does not exist.
    pub fn update<R>(&mut self, key: K, change: impl FnOnce(&mut V) -> R) -> R {
        count_access();
        let record = self.slab.get_mut(key.into()).unwrap_or_else(|| panic!("{key:?} is not in its table"));
        self.hash.remove(&key, record);
        let result = change(record);
        self.hash.insert(&key, record);
        result
    }

    pub fn remove(&mut self, key: K) -> Option<V> {
        count_access();
        let record = self.slab.remove(key.into())?;
        self.hash.remove(&key, &record);
        Some(record)
    }

    /// Iterates over all records in handle order.
    pub fn iter(&self) -> impl Iterator<Item = (K, &V)> {
        self.slab.iter().map(|(number, record)| (K::from_number(number), record))
    }

    /// Iterates over the records with handles below `end`, newest first.
    pub fn below(&self, end: K) -> impl Iterator<Item = (K, &V)> {
        self.slab.below(end.into()).map(|(number, record)| (K::from_number(number), record))
    }

    /// Iterates over the records that may differ from those in another version of this table. This includes
    /// all modified records and a few unmodified ones.
    pub fn unshared<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = (K, &'a V)> {
        self.slab.unshared(&other.slab).map(|(number, record)| (K::from_number(number), record))
    }

    pub fn len(&self) -> usize {
        self.slab.len()
    }

    pub fn is_empty(&self) -> bool {
        self.slab.len() == 0
    }

    pub fn hash(&self) -> TableHash {
        self.hash
    }
}

/// A table for records that are fewer and modified less often than those in a [`HotTable`]. Accepts any
/// ordered key.
#[derive(Debug, Clone)]
pub struct ColdTable<K: Ord, V> {
    map: OrdMap<K, V>,
    hash: TableHash,
}

impl<K: Ord + Clone + Canonical, V: Clone + Canonical> ColdTable<K, V> {
    /// Creates an empty table. `number` must be unique, and is mixed into the hash of each record.
    pub fn new(number: u64) -> Self {
        ColdTable { map: OrdMap::new(), hash: TableHash::new(number) }
    }

    pub fn get(&self, key: &K) -> Option<&V> {
        count_access();
        self.map.get(key)
    }

    /// Looks up a record that is being written, which does not count as another access.
    pub(crate) fn peek(&self, key: &K) -> Option<&V> {
        self.map.get(key)
    }

    pub fn get_key_value(&self, key: &K) -> Option<(&K, &V)> {
        count_access();
        self.map.get_key_value(key)
    }

    /// Returns the first record at or after a key. Unlike an iterator, this does not allocate.
    pub(crate) fn get_next(&self, key: &K) -> Option<(&K, &V)> {
        count_access();
        self.map.get_next(key)
    }

    /// Inserts or replaces a record, and returns the previous one.
    pub fn insert(&mut self, key: K, record: V) -> Option<V> {
        count_access();
        self.hash.insert(&key, &record);
        let before = self.map.insert(key.clone(), record);
        if let Some(before) = &before {
            self.hash.remove(&key, before);
        }
        before
    }

    /// Decodes a record from a snapshot and inserts it.
    pub(crate) fn read_record(&mut self, from: &mut Reader<'_>) -> Result<(), Error>
    where
        K: Stored,
        V: Stored,
    {
        match self.insert(K::read(from)?, V::read(from)?) {
            None => Ok(()),
            Some(_) => Err(DUPLICATE_KEY),
        }
    }

    /// Modifies a record in place and returns the result of `change`, or `None` if the record does not exist.
    pub fn update<R>(&mut self, key: &K, change: impl FnOnce(&mut V) -> R) -> Option<R> {
        count_access();
        let record = self.map.get_mut(key)?;
        self.hash.remove(key, record);
        let result = change(record);
        self.hash.insert(key, record);
        Some(result)
    }

    pub fn remove(&mut self, key: &K) -> Option<V> {
        count_access();
        let record = self.map.remove(key)?;
        self.hash.remove(key, &record);
        Some(record)
    }

    /// Returns the lowest key. Unlike an iterator, this does not allocate.
    pub(crate) fn first_key(&self) -> Option<&K> {
        self.map.get_min().map(|(key, _)| key)
    }

    /// Iterates over all records in key order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (&K, &V)> {
        self.map.iter()
    }

    /// Iterates over the records in a key range, in key order.
    pub fn range(&self, keys: impl std::ops::RangeBounds<K>) -> impl DoubleEndedIterator<Item = (&K, &V)> {
        count_access();
        self.map.range(keys)
    }

    pub fn len(&self) -> usize {
        self.map.len()
    }

    pub fn is_empty(&self) -> bool {
        self.map.is_empty()
    }

    pub fn hash(&self) -> TableHash {
        self.hash
    }
}

/// Increments a reference count. Returns true if this is the first reference.
pub(crate) fn retain<K: Ord + Clone>(counts: &mut OrdMap<K, u64>, key: K) -> bool {
    let count = counts.entry(key).or_default();
    *count += 1;
    *count == 1
}

/// Decrements a reference count. Returns true if this was the last reference.
pub(crate) fn release<K: Ord + Clone>(counts: &mut OrdMap<K, u64>, key: K) -> bool {
    match counts.get_mut(&key) {
        Some(count) if *count > 1 => {
            *count -= 1;
            false
        }
        Some(_) | None => counts.remove(&key).is_some(),
    }
}

/// Returns the next free number of a counter. The counter wraps around, because a tenant that keeps replacing its
/// jobs can use up 32 bits.
pub(crate) fn next_free(mut number: u32, is_free: impl Fn(u32) -> bool) -> u32 {
    while !is_free(number) {
        number = number.wrapping_add(1);
    }
    number
}

#[cfg(test)]
mod tests {
    #[test]
    fn counter_wraps_around_and_skips_used_numbers() {
        assert_eq!(super::next_free(u32::MAX, |number| number == 2), 2);
    }
}
