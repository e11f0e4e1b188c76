//! The hierarchical quota tree: usage and guarantees per tenant.
//!
//! A guarantee is capacity that a tenant has first claim to. Usage above it is borrowed, and can be
//! preempted. An idle guarantee is lent to other tenants.
//!
//! The tree is derived from the tenants and their live attempts. Each allocation or release updates the
//! accounts on the path to the root, so that queries need not add up subtrees.

use std::cmp::Reverse;
use std::sync::Arc;

use berth_types::id::{ResourceHandle, TenantHandle};
use berth_types::model::{Claim, Tenant};
use berth_types::resources::Resources;
use imbl::{OrdMap, OrdSet};

use super::table::slab::Slab;
use crate::Tables;

/// The quota accounts of all tenants. Clones are cheap, so the planner tries out placements on a clone.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct QuotaTree {
    accounts: Slab<Arc<Account>>,
    /// `(parent, child)` pairs, without deleted children.
    children: OrdSet<(TenantHandle, TenantHandle)>,
    /// Total usage of all tenants.
    used: Resources,
    /// The sum of all guarantees.
    guaranteed: Resources,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Account {
    pub parent: Option<TenantHandle>,
    /// False if the tenant has no limits at all, which lets placement skip reading its record.
    pub has_limits: bool,
    /// Usage and guarantee of the tenant together with all its descendants. The guarantee is at least the sum
    /// of the descendants' guarantees.
    pub tree: Balance,
    /// Usage and guarantee of the tenant's own jobs. They get the part of the guarantee that is not assigned
    /// to child tenants.
    pub own: Balance,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Balance {
    pub guarantee: Resources,
    pub used: Resources,
    /// The number of live attempts.
    pub running: u64,
    /// The sum of [`Claim::burst`] over the live attempts, in bytes.
    pub burst: u128,
}

/// A competitor for a parent tenant's resources: a child tenant, or the parent's own jobs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Party {
    /// A child tenant and its descendants.
    Tree(TenantHandle),
    /// The parent's own jobs.
    Own(TenantHandle),
}

impl Party {
    pub fn tenant(self) -> TenantHandle {
        let (Party::Tree(tenant) | Party::Own(tenant)) = self;
        tenant
    }
}

impl Balance {
    pub fn borrowed(&self, resource: ResourceHandle) -> u64 {
        self.used.get(resource).saturating_sub(self.guarantee.get(resource))
    }

    /// Returns the unused part of the guarantee.
    pub fn unused(&self, resource: ResourceHandle) -> u64 {
        self.guarantee.get(resource).saturating_sub(self.used.get(resource))
    }
}

impl QuotaTree {
    /// Builds the tree from the tables, with zero usage.
    pub fn from_tables(tables: &Tables, resources: &OrdMap<String, ResourceHandle>) -> QuotaTree {
        let tenants: Vec<_> = tables.tenants().iter().collect();
        let mut quotas = QuotaTree::default();
        for &(handle, tenant) in &tenants {
            quotas.add_tenant(*handle, tenant.parent);
            if tenant.is_deleted() {
                quotas.delete_tenant(*handle);
            }
        }

        // Each tenant adds its totals to its parent's, so the deepest tenants go first.
        let mut children_first = tenants;
        children_first.sort_by_cached_key(|(handle, _)| Reverse(quotas.path(**handle).count()));
        for (handle, tenant) in children_first {
            let account = quotas.account_mut(*handle);
            account.has_limits = has_limits(tenant);

            let known = |(name, amount): (&String, &u64)| Some((*resources.get(name)?, *amount));
            // So far, `tree.guarantee` is the sum over the children. The tenant's own jobs get the remainder.
            account.own.guarantee = tenant.policy.guarantee.iter().filter_map(known).collect();
            account.own.guarantee.saturating_sub(&account.tree.guarantee);
            account.tree.guarantee.add(&account.own.guarantee);

            let guarantee = account.tree.guarantee.clone();
            match tenant.parent {
                Some(parent) => quotas.account_mut(parent).tree.guarantee.add(&guarantee),
                None => quotas.guaranteed.add(&guarantee),
            }
        }
        quotas
    }

    /// Adds a tenant that has no guarantee.
    pub(crate) fn add_tenant(&mut self, tenant: TenantHandle, parent: Option<TenantHandle>) {
        self.accounts.insert(tenant.into(), Arc::new(Account { parent, ..Account::default() }));
        if let Some(parent) = parent {
            self.children.insert((parent, tenant));
        }
    }

    /// Follows a change of a tenant's limits, or links a tenant that holds nothing yet to its parent.
    pub(crate) fn update_tenant(&mut self, handle: TenantHandle, tenant: &Tenant) {
        let account = self.account_mut(handle);
        account.parent = tenant.parent;
        account.has_limits = has_limits(tenant);
        if let Some(parent) = tenant.parent {
            self.children.insert((parent, handle));
        }
    }

    /// Removes a deleted tenant, which must have no guarantee, from its parent's children. Its account keeps
    /// the link to the parent, so that its remaining usage is still charged to its ancestors.
    pub(crate) fn delete_tenant(&mut self, tenant: TenantHandle) {
        let account = self.account_mut(tenant);
        account.has_limits = false;
        if let Some(parent) = account.parent {
            self.children.remove(&(parent, tenant));
        }
    }

    /// Charges `tasks` attempts to a tenant.
    pub fn allocate(&mut self, tenant: TenantHandle, claim: Claim<'_>, tasks: u32) {
        let usage = Balance {
            guarantee: Resources::NONE,
            used: claim.resources.times(tasks),
            running: tasks.into(),
            burst: u128::from(claim.burst) * u128::from(tasks),
        };
        self.add_usage(tenant, &usage);
    }

    /// Adds the usage in a balance to a tenant.
    pub(crate) fn add_usage(&mut self, tenant: TenantHandle, usage: &Balance) {
        self.used.add(&usage.used);
        self.change(tenant, |balance| {
            balance.used.add(&usage.used);
            balance.running += usage.running;
            balance.burst += usage.burst;
        });
    }

    /// Reverses [`QuotaTree::allocate`] for one attempt.
    pub fn release(&mut self, tenant: TenantHandle, claim: Claim<'_>) {
        self.used.saturating_sub(claim.resources);
        self.change(tenant, |balance| {
            balance.used.saturating_sub(claim.resources);
            balance.running -= 1;
            balance.burst = balance.burst.saturating_sub(claim.burst.into());
        });
    }

    pub fn account(&self, tenant: TenantHandle) -> &Account {
        self.accounts.get(tenant.into()).expect("every tenant has an account")
    }

    pub fn accounts(&self) -> impl Iterator<Item = (TenantHandle, &Account)> {
        self.accounts.iter().map(|(tenant, account)| {
            (TenantHandle(u32::try_from(tenant).expect("the key is a tenant handle")), &**account)
        })
    }

    pub fn balance(&self, party: Party) -> &Balance {
        match party {
            Party::Tree(tenant) => &self.account(tenant).tree,
            Party::Own(tenant) => &self.account(tenant).own,
        }
    }

    pub fn used(&self) -> &Resources {
        &self.used
    }

    pub fn guaranteed(&self) -> &Resources {
        &self.guaranteed
    }

    /// Iterates over a tenant and its ancestors, up to the root.
    pub fn path(&self, tenant: TenantHandle) -> impl Iterator<Item = (TenantHandle, &Account)> {
        let entry = |tenant| (tenant, self.account(tenant));
        std::iter::successors(Some(entry(tenant)), move |(_, account)| account.parent.map(entry))
    }

    /// Iterates over the parties that a tenant's jobs belong to, from its own up to its top-level tenant's subtree.
    pub fn parties(&self, tenant: TenantHandle) -> impl Iterator<Item = Party> {
        let subtrees = self.path(tenant).map(|(ancestor, _)| Party::Tree(ancestor));
        std::iter::once(Party::Own(tenant)).chain(subtrees)
    }

    /// Returns the tenant on the path to `tenant` that has `depth` ancestors, if the path is that long.
    pub(crate) fn ancestor_at(&self, tenant: TenantHandle, depth: u32) -> Option<TenantHandle> {
        let steps = self.path(tenant).count().checked_sub(depth as usize + 1)?;
        self.path(tenant).nth(steps).map(|(ancestor, _)| ancestor)
    }

    /// Returns the top-level tenant that a tenant belongs to, which may be the tenant itself.
    pub fn top(&self, tenant: TenantHandle) -> TenantHandle {
        self.path(tenant).last().map_or(tenant, |(top, _)| top)
    }

    /// Returns true if one tree is a clone of the other, and neither has added, moved or deleted a child since.
    pub fn shares_links_with(&self, other: &QuotaTree) -> bool {
        self.children.ptr_eq(&other.children)
    }

    pub fn children(&self, tenant: TenantHandle) -> impl Iterator<Item = TenantHandle> {
        self.children_from(tenant, TenantHandle(0))
    }

    /// Iterates over a tenant's children in handle order, beginning at `from`.
    pub(crate) fn children_from(
        &self,
        tenant: TenantHandle,
        from: TenantHandle,
    ) -> impl Iterator<Item = TenantHandle> {
        let all = (tenant, from)..=(tenant, TenantHandle(u32::MAX));
        self.children.range(all).map(|(_, child)| *child)
    }

    /// Iterates over a tenant and then its descendants.
    pub fn subtree(&self, tenant: TenantHandle) -> impl Iterator<Item = TenantHandle> {
        let mut unvisited = vec![tenant];
        std::iter::from_fn(move || {
            let tenant = unvisited.pop()?;
            unvisited.extend(self.children(tenant));
            Some(tenant)
        })
    }

    /// Returns true if a tenant is `top` or a descendant of it. `None` means the whole cluster.
    pub fn is_within(&self, tenant: TenantHandle, top: Option<TenantHandle>) -> bool {
        top.is_none_or(|top| self.path(tenant).any(|(ancestor, _)| ancestor == top))
    }

    /// Returns true if a tenant or any of its ancestors has a guarantee.
    pub fn is_guaranteed(&self, tenant: TenantHandle) -> bool {
        self.path(tenant).any(|(_, account)| !account.tree.guarantee.is_empty())
    }

    /// Returns the branch of the tenant tree that contains the jobs of `tenant` but not those of `rival`,
    /// from the bottom up to the point where the two tenants diverge. It is empty if the tenants are the
    /// same.
    ///
    /// For example, if `a` and `b` are siblings and `a1` is a child of `a`, then `side(a1, b)` yields
    /// `Own(a1)`, `Tree(a1)` and `Tree(a)`.
    pub fn side(&self, tenant: TenantHandle, rival: TenantHandle) -> impl Iterator<Item = Party> {
        let apart =
            self.path(tenant).take_while(move |(ancestor, _)| !self.is_within(rival, Some(*ancestor)));
        let own = (tenant != rival).then_some(Party::Own(tenant));
        own.into_iter().chain(apart.map(|(ancestor, _)| Party::Tree(ancestor)))
    }

    /// Returns true if `tenant` exceeds its guarantee for a resource at every level of the tree below its
    /// common ancestor with `rival`. In that case, no guarantee protects its usage from preemption by
    /// `rival`.
    pub fn borrows(&self, tenant: TenantHandle, rival: TenantHandle, resource: ResourceHandle) -> bool {
        tenant != rival && self.side(tenant, rival).all(|party| self.balance(party).borrowed(resource) > 0)
    }

    #[inline]
    fn account_mut(&mut self, tenant: TenantHandle) -> &mut Account {
        Arc::make_mut(self.accounts.get_mut(tenant.into()).expect("every tenant has an account"))
    }

    /// Applies a change of usage to a tenant and its ancestors.
    fn change(&mut self, tenant: TenantHandle, change: impl Fn(&mut Balance)) {
        let mut next = Some(tenant);
        while let Some(handle) = next {
            let account = self.account_mut(handle);
            if handle == tenant {
                change(&mut account.own);
            }
            change(&mut account.tree);
            next = account.parent;
        }
    }
}

fn has_limits(tenant: &Tenant) -> bool {
    !tenant.limit.is_empty() || tenant.policy.running_max.is_some()
}
