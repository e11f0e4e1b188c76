//! The eviction order of a cache that tenants share: whoever holds the most loses an entry (longest queue drop).
//! One tenant can use the whole cache, but cannot evict the entries of a tenant that holds less than it does.

use berth_types::id::TenantHandle;
use imbl::{OrdMap, OrdSet};

use super::tally::{Holder, Tally};
use crate::store::quota_tree::QuotaTree;

/// Evicting more than one entry lets a cache shrink gradually after its capacity was lowered.
pub(crate) const EVICTIONS_PER_INSERT: usize = 2;

/// The keys of a cache's entries by holder. Each holder's lowest key is evicted first.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FairCache<K: Ord> {
    /// The weight of each entry.
    entries: OrdMap<Holder, OrdMap<K, u64>>,
    tally: Tally,
    /// `(parent, weight of the subtree, tenant)` for every tenant whose subtree has weight.
    ranking: OrdSet<(Holder, u64, TenantHandle)>,
}

impl<K: Ord> Default for FairCache<K> {
    fn default() -> Self {
        FairCache { entries: OrdMap::new(), tally: Tally::default(), ranking: OrdSet::new() }
    }
}

impl<K: Ord + Copy> FairCache<K> {
    /// Adds an entry, or changes its weight.
    pub(crate) fn insert(&mut self, quotas: &QuotaTree, holder: Holder, key: K, weight: u64) {
        let before = self.entries.entry(holder).or_default().insert(key, weight);
        self.reweigh(quotas, holder, before.unwrap_or(0), weight);
    }

    /// Removes an entry, if it is present.
    pub(crate) fn remove(&mut self, quotas: &QuotaTree, holder: Holder, key: &K) {
        let Some(entries) = self.entries.get_mut(&holder) else { return };
        let weight = entries.remove(key).unwrap_or(0);
        if entries.is_empty() {
            self.entries.remove(&holder);
        }
        self.reweigh(quotas, holder, weight, 0);
    }

    /// Replaces `before` with `after` in a holder's weight. Callers use it for what several entries keep alive.
    pub(crate) fn reweigh(&mut self, quotas: &QuotaTree, holder: Holder, before: u64, after: u64) {
        // Weights are part of the keys in the ranking, so the holder and its ancestors leave it during the change.
        let path = || holder.into_iter().flat_map(|tenant| quotas.path(tenant));
        for (tenant, account) in path() {
            self.ranking.remove(&(account.parent, self.tally.held(tenant), tenant));
        }

        if after > before {
            self.tally.add(quotas, holder, after - before);
        } else {
            self.tally.sub(quotas, holder, before - after);
        }

        for (tenant, account) in path() {
            let weight = self.tally.held(tenant);
            if weight > 0 {
                self.ranking.insert((account.parent, weight, tenant));
            }
        }
    }

    pub(crate) fn total(&self) -> u64 {
        self.tally.total()
    }

    /// Returns the weight of a tenant and its descendants.
    pub(crate) fn held(&self, tenant: TenantHandle) -> u64 {
        self.tally.held(tenant)
    }

    /// Returns the lowest key among a tenant's own entries.
    pub(crate) fn first_of(&self, tenant: TenantHandle) -> Option<K> {
        self.entries.get(&Some(tenant))?.keys().next().copied()
    }

    /// Returns the entry to evict, if the total weight exceeds `capacity`.
    pub(crate) fn victim(&self, capacity: u64) -> Option<K> {
        self.candidates(capacity).next()
    }

    /// Returns the entries of the largest holder in key order, or none if the total weight is within `capacity`.
    pub(crate) fn candidates(&self, capacity: u64) -> impl DoubleEndedIterator<Item = K> {
        let entries = if self.total() > capacity { self.entries.get(&self.largest()) } else { None };
        entries.into_iter().flat_map(|entries| entries.keys().copied())
    }

    /// Walks down the tenant tree, always to the heaviest subtree, until a holder outweighs all its children.
    fn largest(&self) -> Holder {
        let mut holder = None;
        // The last key that begins with a holder is that of its heaviest child.
        while let Some(&(parent, weight, child)) =
            self.ranking.get_prev(&(holder, u64::MAX, TenantHandle(u32::MAX)))
            && parent == holder
            && weight > self.tally.own(holder)
        {
            holder = Some(child);
        }
        holder
    }

    /// Adds up the subtrees again, after tenants have moved in the tree.
    pub(super) fn regroup(&mut self, quotas: &QuotaTree) {
        let before = std::mem::take(&mut self.tally);
        self.ranking.clear();
        for (holder, weight) in before.holders() {
            self.reweigh(quotas, holder, 0, weight);
        }
    }
}
