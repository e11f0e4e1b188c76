//! Hashes that are stable across hosts, processes and releases (`docs/design/state-machine.md#checksums-and-fingerprints`).
//!
//! A [`Checksum`] is cheap and detects accidents, such as a member that has diverged. Anyone can construct a value with a
//! given checksum, so only a [`fingerprint`] may stand in for a value. See [`crate::encoding::canonical`] for how checksums
//! are computed.

use std::fmt;

use crate::encoding::canonical::{Canonical, mix};
use crate::encoding::stored::{Stored, Writer};

/// A non-cryptographic hash. It can be neither compared nor used as a key, because a tenant could make its own value
/// collide with another tenant's.
///
/// ```compile_fail
/// use berth_types::encoding::hash::checksum;
/// let _ = checksum("a") == checksum("b");
/// ```
#[derive(Debug, Clone, Copy)]
pub struct Checksum(u128);

pub fn checksum<T: Canonical + ?Sized>(value: &T) -> Checksum {
    Checksum(mix(0, value.digest()))
}

impl Checksum {
    /// Returns a number below `end`, or 0 if there is none. Use it to spread values out, where collisions do no harm.
    pub fn below(self, end: u64) -> u64 {
        u64::try_from(self.0 % u128::from(end.max(1))).expect("the remainder is less than a u64")
    }
}

impl fmt::LowerHex for Checksum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::LowerHex::fmt(&self.0, f)
    }
}

/// Returns the first 128 bits of the BLAKE3 hash of a value's encoding. Fingerprints are comparable only within one type.
pub fn fingerprint<T: Stored>(value: &T) -> u128 {
    let hash = Writer::new(u32::MAX).inspect(value, |to| blake3::hash(&to.bytes));
    u128::from_le_bytes(*hash.as_bytes().first_chunk().expect("the hash has 32 bytes"))
}

/// Returns the hash that members compare to detect divergence, from the hashes of a state's tables and its header.
pub fn of_state(tables: impl IntoIterator<Item = TableHash>, header: &impl Canonical) -> u128 {
    tables.into_iter().fold(checksum(header).0, |sum, table| sum.wrapping_add(table.sum))
}

/// An incremental hash of a table: the sum of its record hashes. Addition is commutative, so an update only
/// has to `remove` the old record and `insert` the new one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TableHash {
    table: u64,
    sum: u128,
}

impl TableHash {
    /// Creates the hash of an empty table. `table` distinguishes equal records in different tables.
    pub const fn new(table: u64) -> TableHash {
        TableHash { table, sum: 0 }
    }

    #[inline]
    pub fn insert<K: Canonical, V: Canonical>(&mut self, key: &K, record: &V) {
        self.sum = self.sum.wrapping_add(self.record_hash(key, record));
    }

    /// Removes a record, which must be unchanged since it was inserted.
    #[inline]
    pub fn remove<K: Canonical, V: Canonical>(&mut self, key: &K, record: &V) {
        self.sum = self.sum.wrapping_sub(self.record_hash(key, record));
    }

    /// Returns the hash, which is zero for an empty table.
    pub fn sum(self) -> u128 {
        self.sum
    }

    /// Hashes a record together with its key. The key is mixed in as field 0, a number that no record field
    /// can have.
    #[inline]
    fn record_hash<K: Canonical, V: Canonical>(self, key: &K, record: &V) -> u128 {
        mix(self.table, mix(0, key.digest()).wrapping_add(record.digest()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(records: &[(u64, &str)]) -> TableHash {
        let mut hash = TableHash::new(7);
        records.iter().for_each(|(key, record)| hash.insert(key, record));
        hash
    }

    /// Fingerprints are part of the state, so members of two releases must compute the same ones.
    #[test]
    fn fingerprint_does_not_change_when_a_type_gets_more_fields() {
        use crate::encoding::stored::stored;

        struct Old {
            name: String,
        }
        stored!(Old { 1: name });
        struct New {
            name: String,
            added: u64,
        }
        stored!(New { 1: name, 30: added });

        let new = |added| fingerprint(&New { name: "a".to_owned(), added });
        assert_eq!(fingerprint(&Old { name: "a".to_owned() }), new(0));
        assert_ne!(new(0), new(1));
    }

    #[test]
    fn table_hash_is_order_independent() {
        let mut other = with(&[(2, "b"), (3, "c"), (1, "a")]);
        other.remove(&3u64, &"c");
        assert_eq!(with(&[(1, "a"), (2, "b")]), other);
    }

    #[test]
    fn table_hash_depends_on_keys_and_table_number() {
        assert_ne!(with(&[(1, "a"), (2, "b")]), with(&[(1, "b"), (2, "a")]));
        assert_ne!(with(&[(0, "")]), with(&[]));
        assert_ne!(with(&[(0, "")]), with(&[(1, "")]));
        let mut elsewhere = TableHash::new(8);
        elsewhere.insert(&1u64, &"a");
        assert_ne!(with(&[(1, "a")]).sum(), elsewhere.sum());
    }
}
