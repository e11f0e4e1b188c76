//! Hashes that are the same on every machine, in every process and in every release. Members compare them.
//! Snapshots and the records of requests contain them. [`crate::encoding::canonical`] says what a hash depends on.

use crate::encoding::canonical::{Canonical, mix};

pub fn of<T: Canonical + ?Sized>(value: &T) -> u128 {
    mix(0, value.digest())
}

/// The sum of the hashes of a table's records. A sum does not depend on order, so each change can update it:
/// `take` the old record, `put` the new one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TableHash {
    table: u64,
    sum: u128,
}

impl TableHash {
    /// The hash of an empty table. The number distinguishes equal records of different tables.
    pub const fn new(table: u64) -> TableHash {
        TableHash { table, sum: 0 }
    }

    #[inline]
    pub fn put<K: Canonical, V: Canonical>(&mut self, key: &K, record: &V) {
        self.sum = self.sum.wrapping_add(self.of_record(key, record));
    }

    /// Removes a record. It must have the same content as when it was added.
    #[inline]
    pub fn take<K: Canonical, V: Canonical>(&mut self, key: &K, record: &V) {
        self.sum = self.sum.wrapping_sub(self.of_record(key, record));
    }

    /// The sum; zero for an empty table.
    pub fn sum(self) -> u128 {
        self.sum
    }

    /// The key counts as a field with the number 0, which no field of the record has.
    #[inline]
    fn of_record<K: Canonical, V: Canonical>(self, key: &K, record: &V) -> u128 {
        mix(self.table, mix(0, key.digest()).wrapping_add(record.digest()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(records: &[(u64, &str)]) -> TableHash {
        let mut hash = TableHash::new(7);
        records.iter().for_each(|(key, record)| hash.put(key, record));
        hash
    }

    #[test]
    fn the_hash_of_a_table_depends_on_its_content_and_not_on_order() {
        let mut other = with(&[(2, "b"), (3, "c"), (1, "a")]);
        other.take(&3u64, &"c");
        assert_eq!(with(&[(1, "a"), (2, "b")]), other);
    }

    #[test]
    fn records_under_each_others_keys_or_in_another_table_differ() {
        assert_ne!(with(&[(1, "a"), (2, "b")]), with(&[(1, "b"), (2, "a")]));
        assert_ne!(with(&[(0, "")]), with(&[]));
        assert_ne!(with(&[(0, "")]), with(&[(1, "")]));
        let mut elsewhere = TableHash::new(8);
        elsewhere.put(&1u64, &"a");
        assert_ne!(with(&[(1, "a")]).sum(), elsewhere.sum());
    }
}
