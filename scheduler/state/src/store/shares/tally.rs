//! Usage of one resource per tenant, and the rule that turns it into a share.
//!
//! The rule is the dynamic threshold of Choudhury and Hahne (1998) for shared packet buffers: a tenant may hold a
//! multiple of what is still free. It needs no configuration per tenant and always leaves something for a newcomer.

pub(crate) use berth_shares::CHILD_FACTOR;
use berth_types::id::TenantHandle;
use imbl::OrdMap;

use super::Share;
use crate::store::quota_tree::QuotaTree;

/// A top-level tenant may hold as much as remains free, which is half of a resource that nobody else uses.
const TOP_FACTOR: u64 = 1;

/// A tenant, or `None` for the operators.
pub(crate) type Holder = Option<TenantHandle>;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Tally {
    total: u64,
    /// The part of `total` that belongs to no tenant.
    operators: u64,
    /// The tenants whose subtree holds anything.
    tenants: OrdMap<TenantHandle, Held>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Held {
    own: u64,
    /// `own` plus what the tenant's descendants hold.
    tree: u64,
}

impl Tally {
    pub(crate) fn add(&mut self, quotas: &QuotaTree, holder: Holder, amount: u64) {
        self.change(quotas, holder, |held| held + amount);
    }

    /// Reverses [`Tally::add`].
    pub(crate) fn sub(&mut self, quotas: &QuotaTree, holder: Holder, amount: u64) {
        // An accounting error must not stop the cluster. The invariant checks find it in tests.
        self.change(quotas, holder, |held| held.saturating_sub(amount));
    }

    fn change(&mut self, quotas: &QuotaTree, holder: Holder, change: impl Fn(u64) -> u64) {
        self.total = change(self.total);
        let Some(holder) = holder else {
            self.operators = change(self.operators);
            return;
        };

        for (tenant, _) in quotas.path(holder) {
            let held = self.tenants.entry(tenant).or_default();
            held.tree = change(held.tree);
            if tenant == holder {
                held.own = change(held.own);
            }
            if held.tree == 0 {
                self.tenants.remove(&tenant);
            }
        }
    }

    pub(crate) fn total(&self) -> u64 {
        self.total
    }

    /// Returns what a tenant and its descendants hold.
    pub(crate) fn held(&self, tenant: TenantHandle) -> u64 {
        self.tenants.get(&tenant).map_or(0, |held| held.tree)
    }

    /// Returns what a holder holds without its descendants.
    pub(super) fn own(&self, holder: Holder) -> u64 {
        let Some(tenant) = holder else { return self.operators };
        self.tenants.get(&tenant).map_or(0, |held| held.own)
    }

    /// Iterates over the holders with what each holds without its descendants.
    pub(super) fn holders(&self) -> impl Iterator<Item = (Holder, u64)> {
        let tenants = self.tenants.iter().map(|(tenant, held)| (Some(*tenant), held.own));
        tenants.chain([(None, self.operators)])
    }

    /// Adds up the subtrees again, after tenants have moved in the tree.
    pub(super) fn regroup(&mut self, quotas: &QuotaTree) {
        let before = std::mem::take(self);
        for (holder, amount) in before.holders() {
            self.add(quotas, holder, amount);
        }
    }

    pub(crate) fn share(&self, quotas: &QuotaTree, tenant: TenantHandle, capacity: u64) -> Share {
        // The recursion is as deep as the tenant tree, which has at most eight levels.
        let (free, factor) = match quotas.account(tenant).parent {
            Some(parent) => (self.share(quotas, parent, capacity).room, CHILD_FACTOR),
            None => (capacity.saturating_sub(self.total), TOP_FACTOR),
        };

        let held = self.held(tenant);
        // This is the largest `room` for which `held + room <= factor * (free - room)`.
        Share { held, room: free.saturating_mul(factor).saturating_sub(held) / (factor + 1) }
    }
}
