//! The tables of the state. A table is cheap to clone, so readers and snapshots work on clones. Each table
//! keeps the sum of its records' hashes, so that members can compare their states after any entry.

mod handle_set;
mod slab;

use berth_types::encoding::canonical::Canonical;
use berth_types::encoding::hash::TableHash;
use berth_types::encoding::stored::{Error, Reader, Stored};
use imbl::OrdMap;

pub use handle_set::HandleSet;
pub(crate) use slab::Slab;

const TWICE: Error = Error::Wrong("a snapshot has a key twice");

/// The handle of a record in a [`HotTable`].
pub trait Handle: Copy + Ord + Canonical + Stored + std::fmt::Debug + Into<u64> {
    fn from_number(number: u64) -> Self;
}

macro_rules! handles {
    ($($name:ident($int:ty)),*) => {$(
        impl Handle for berth_types::id::$name {
            fn from_number(number: u64) -> Self {
                berth_types::id::$name(<$int>::try_from(number).expect("handles are given out in order from zero"))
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

/// Many small records that change often, by handle.
#[derive(Debug, Clone)]
pub struct HotTable<K, V> {
    slab: Slab<V>,
    hash: TableHash,
    key: std::marker::PhantomData<K>,
}

impl<K: Handle, V: Clone + Canonical> HotTable<K, V> {
    /// Makes an empty table. Its records are hashed with `number`, which no other table has.
    pub fn new(number: u64) -> Self {
        HotTable { slab: Slab::default(), hash: TableHash::new(number), key: std::marker::PhantomData }
    }

    pub fn get(&self, key: K) -> Option<&V> {
        self.slab.get(key.into())
    }

    /// Adds a record under a new handle.
    ///
    /// # Panics
    /// When the handle is in use.
    pub fn insert(&mut self, key: K, record: V) {
        self.hash.put(&key, &record);
        let before = self.slab.insert(key.into(), record);
        assert!(before.is_none(), "{key:?} is given out once");
    }

    /// Reads a record from the bytes of a snapshot, and adds it.
    pub(crate) fn read_record(&mut self, from: &mut Reader<'_>) -> Result<(), Error>
    where
        V: Stored,
    {
        let key = K::read(from)?;
        if self.get(key).is_some() {
            return Err(TWICE);
        }
        self.insert(key, V::read(from)?);
        Ok(())
    }

    /// Changes a record in place and returns what `change` returns.
    ///
    /// # Panics
    /// When there is no such record.
    pub fn update<R>(&mut self, key: K, change: impl FnOnce(&mut V) -> R) -> R {
        let record = self.slab.get_mut(key.into()).unwrap_or_else(|| panic!("{key:?} is in its table"));
        self.hash.take(&key, record);
        let answer = change(record);
        self.hash.put(&key, record);
        answer
    }

    pub fn remove(&mut self, key: K) -> Option<V> {
        let record = self.slab.remove(key.into())?;
        self.hash.take(&key, &record);
        Some(record)
    }

    /// Returns all records, in the order of their handles.
    pub fn iter(&self) -> impl Iterator<Item = (K, &V)> {
        self.slab.iter().map(|(number, record)| (K::from_number(number), record))
    }

    /// Returns the records with handles below `end`, the newest first.
    pub fn below(&self, end: K) -> impl Iterator<Item = (K, &V)> {
        self.slab.below(end.into()).map(|(number, record)| (K::from_number(number), record))
    }

    /// Returns the records that may differ from those in another version of this table: all that do, and few
    /// others.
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

/// Fewer records that rarely change, by any ordered key.
#[derive(Debug, Clone)]
pub struct ColdTable<K: Ord, V> {
    map: OrdMap<K, V>,
    hash: TableHash,
}

impl<K: Ord + Clone + Canonical, V: Clone + Canonical> ColdTable<K, V> {
    /// Makes an empty table. Its records are hashed with `number`, which no other table has.
    pub fn new(number: u64) -> Self {
        ColdTable { map: OrdMap::new(), hash: TableHash::new(number) }
    }

    pub fn get(&self, key: &K) -> Option<&V> {
        self.map.get(key)
    }

    /// Adds or replaces a record. Returns the one before.
    pub fn insert(&mut self, key: K, record: V) -> Option<V> {
        self.hash.put(&key, &record);
        let before = self.map.insert(key.clone(), record);
        if let Some(before) = &before {
            self.hash.take(&key, before);
        }
        before
    }

    /// Reads a record from the bytes of a snapshot, and adds it.
    pub(crate) fn read_record(&mut self, from: &mut Reader<'_>) -> Result<(), Error>
    where
        K: Stored,
        V: Stored,
    {
        match self.insert(K::read(from)?, V::read(from)?) {
            None => Ok(()),
            Some(_) => Err(TWICE),
        }
    }

    /// Changes a record in place and returns what `change` returns, or `None` if there is no such record.
    pub fn update<R>(&mut self, key: &K, change: impl FnOnce(&mut V) -> R) -> Option<R> {
        let record = self.map.get_mut(key)?;
        self.hash.take(key, record);
        let answer = change(record);
        self.hash.put(key, record);
        Some(answer)
    }

    pub fn remove(&mut self, key: &K) -> Option<V> {
        let record = self.map.remove(key)?;
        self.hash.take(key, &record);
        Some(record)
    }

    /// Returns all records, in the order of their keys.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (&K, &V)> {
        self.map.iter()
    }

    /// Returns the records of a range of keys, in the order of the keys.
    pub fn range(&self, keys: impl std::ops::RangeBounds<K>) -> impl DoubleEndedIterator<Item = (&K, &V)> {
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
