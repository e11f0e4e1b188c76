//! The collections that hold indexes and charges, and how a write to a table updates them.

use berth_types::id::TenantHandle;
use imbl::{OrdMap, OrdSet};

use super::quota_tree::QuotaTree;
use super::shares::cache::FairCache;
use super::shares::tally::{Holder, Tally};
use super::table::Handle;
use super::table::handle_set::HandleSet;

/// A collection to which each record of a table contributes some entries.
pub(crate) trait Derived {
    type Entry: PartialEq;

    /// Adds an entry. Charges need `quotas`, because they add up along the tenant tree.
    fn add_entry(&mut self, quotas: &QuotaTree, entry: Self::Entry);

    fn remove_entry(&mut self, quotas: &QuotaTree, entry: Self::Entry);

    fn add_entries(&mut self, quotas: &QuotaTree, entries: impl IntoIterator<Item = Self::Entry>) {
        for entry in entries {
            self.add_entry(quotas, entry);
        }
    }

    /// Replaces the entries of a record. `None` stands for a record that does not exist. Unchanged entries are left alone,
    /// because any write copies nodes of a copy-on-write tree. The entries of one record must be distinct.
    fn replace_entries<E>(&mut self, quotas: &QuotaTree, before: Option<E>, after: Option<E>)
    where
        E: IntoIterator<Item = Self::Entry> + PartialEq,
    {
        if before == after {
            return;
        }

        // Walk both lists in step. An old entry stays if it is also the next new one, and the remaining new ones are added.
        let mut added = after.into_iter().flatten().peekable();
        for entry in before.into_iter().flatten() {
            if added.next_if_eq(&entry).is_none() {
                self.remove_entry(quotas, entry);
            }
        }
        self.add_entries(quotas, added);
    }
}

impl<K: Ord + Clone> Derived for OrdSet<K> {
    type Entry = K;

    fn add_entry(&mut self, _: &QuotaTree, key: Self::Entry) {
        self.insert(key);
    }

    fn remove_entry(&mut self, _: &QuotaTree, key: Self::Entry) {
        self.remove(&key);
    }
}

impl<K: Ord + Clone, V: Clone + PartialEq> Derived for OrdMap<K, V> {
    type Entry = (K, V);

    fn add_entry(&mut self, _: &QuotaTree, (key, value): Self::Entry) {
        self.insert(key, value);
    }

    fn remove_entry(&mut self, _: &QuotaTree, (key, _): Self::Entry) {
        self.remove(&key);
    }
}

impl<K: Handle> Derived for HandleSet<K> {
    type Entry = K;

    fn add_entry(&mut self, _: &QuotaTree, key: Self::Entry) {
        self.insert(key);
    }

    fn remove_entry(&mut self, _: &QuotaTree, key: Self::Entry) {
        self.remove(key);
    }
}

impl Derived for u64 {
    type Entry = u64;

    fn add_entry(&mut self, _: &QuotaTree, amount: Self::Entry) {
        *self += amount;
    }

    fn remove_entry(&mut self, _: &QuotaTree, amount: Self::Entry) {
        *self = self.saturating_sub(amount);
    }
}

impl Derived for Tally {
    type Entry = (TenantHandle, u64);

    fn add_entry(&mut self, quotas: &QuotaTree, (tenant, amount): Self::Entry) {
        self.add(quotas, Some(tenant), amount);
    }

    fn remove_entry(&mut self, quotas: &QuotaTree, (tenant, amount): Self::Entry) {
        self.sub(quotas, Some(tenant), amount);
    }
}

impl<K: Ord + Copy> Derived for FairCache<K> {
    type Entry = (Holder, K, u64);

    fn add_entry(&mut self, quotas: &QuotaTree, (holder, key, weight): Self::Entry) {
        self.insert(quotas, holder, key, weight);
    }

    fn remove_entry(&mut self, quotas: &QuotaTree, (holder, key, _): Self::Entry) {
        self.remove(quotas, holder, &key);
    }
}

impl<K: Ord + Copy> Derived for Counter<K> {
    type Entry = (K, u64);

    fn add_entry(&mut self, _: &QuotaTree, (key, amount): Self::Entry) {
        self.set(key, self.get(key) + amount);
    }

    fn remove_entry(&mut self, _: &QuotaTree, (key, amount): Self::Entry) {
        self.set(key, self.get(key).saturating_sub(amount));
    }
}

/// A sum for each key, and their total.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Counter<K: Ord> {
    sums: OrdMap<K, u64>,
    total: u64,
}

impl<K: Ord> Default for Counter<K> {
    fn default() -> Self {
        Counter { sums: OrdMap::new(), total: 0 }
    }
}

impl<K: Ord + Copy> Counter<K> {
    pub(crate) fn get(&self, key: K) -> u64 {
        self.sums.get(&key).copied().unwrap_or(0)
    }

    pub(crate) fn total(&self) -> u64 {
        self.total
    }

    fn set(&mut self, key: K, sum: u64) {
        let before = if sum == 0 { self.sums.remove(&key) } else { self.sums.insert(key, sum) };
        self.total = self.total - before.unwrap_or(0) + sum;
    }
}
