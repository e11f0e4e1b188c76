//! The tree of tenants, with what each one uses and is guaranteed.

use std::cmp::Reverse;
use std::sync::Arc;

use berth_types::id::{ResourceHandle, TenantHandle};
use berth_types::resources::Resources;
use imbl::{OrdMap, OrdSet};

use crate::Tables;
use crate::table::Slab;

/// The accounts of all tenants. It is a part of the index. Placement tries its decisions on a clone, which is cheap.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Ledger {
    accounts: Slab<Arc<Account>>,
    /// Parents with their children.
    children: OrdSet<(TenantHandle, TenantHandle)>,
    /// What all tenants use.
    used: Resources,
    /// The sum of all guarantees.
    guaranteed: Resources,
    /// What tenants do not lend, whether they use it or not.
    kept: Resources,
    /// What is idle because tenants do not lend it.
    unlent: Resources,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Account {
    pub parent: Option<TenantHandle>,
    /// False if the tenant has no limit of any kind, so that placement need not read its record.
    pub has_limits: bool,
    /// The tenant together with all tenants below it. Its guarantee is at least the sum of theirs.
    pub tree: Balance,
    /// The tenant's own jobs. They have the part of the guarantee that no child has.
    pub own: Balance,
    /// The part of the guarantee that is never lent.
    pub kept: Resources,
    /// What is idle because tenants below this one do not lend it.
    pub unlent: Resources,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Balance {
    pub guarantee: Resources,
    pub used: Resources,
    /// The number of live attempts.
    pub running: u64,
}

/// One of those that compete below a parent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Party {
    /// A child, with all tenants below it.
    Tree(TenantHandle),
    /// The parent's own jobs.
    Own(TenantHandle),
}

impl Balance {
    pub fn borrowed(&self, resource: ResourceHandle) -> u64 {
        self.used.get(resource).saturating_sub(self.guarantee.get(resource))
    }

    /// What is left of the guarantee.
    pub fn unused(&self, resource: ResourceHandle) -> u64 {
        self.guarantee.get(resource).saturating_sub(self.used.get(resource))
    }

    /// True if the guarantee names some of these resources, and enough is left of each one that it names.
    pub fn covers(&self, asked: &Resources) -> bool {
        let mut named = asked.iter().filter(|(resource, _)| self.guarantee.get(*resource) > 0).peekable();
        named.peek().is_some() && named.all(|(resource, amount)| amount <= self.unused(resource))
    }
}

impl Account {
    /// What is idle here and below, and is not lent to tenants outside.
    fn withheld(&self) -> Resources {
        let mut withheld = self.unlent.clone();
        for (resource, kept) in self.kept.iter() {
            let idle = kept.saturating_sub(self.tree.used.get(resource));
            withheld.set(resource, withheld.get(resource).max(idle));
        }
        withheld
    }
}

impl Ledger {
    /// The tree as the tables have it, with nothing in use.
    pub fn unused(tables: &Tables, resources: &OrdMap<String, ResourceHandle>) -> Ledger {
        let mut ledger = Ledger::default();
        for (handle, tenant) in tables.tenants.iter() {
            ledger.open(*handle, tenant.parent);
        }
        let mut children_first: Vec<_> = tables.tenants.iter().collect();
        children_first.sort_by_cached_key(|(handle, _)| Reverse(ledger.path(**handle).count()));
        for (handle, tenant) in children_first {
            let account = ledger.account_mut(*handle);
            account.has_limits = !tenant.limit.is_empty()
                || !tenant.terms.borrowing_limit.is_empty()
                || tenant.terms.running_max.is_some();
            let known = |(name, amount): (&String, &u64)| Some((*resources.get(name)?, *amount));
            account.own.guarantee = tenant.terms.guarantee.iter().filter_map(known).collect();
            account.own.guarantee.saturating_sub(&account.tree.guarantee);
            account.tree.guarantee.add(&account.own.guarantee);
            for (resource, lent) in tenant.terms.lending_limit.iter().filter_map(known) {
                account.kept.set(resource, account.tree.guarantee.get(resource).saturating_sub(lent));
            }
            let (guarantee, withheld) = (account.tree.guarantee.clone(), account.withheld());
            match tenant.parent.map(|parent| ledger.account_mut(parent)) {
                Some(parent) => {
                    parent.tree.guarantee.add(&guarantee);
                    parent.unlent.add(&withheld);
                }
                None => {
                    ledger.guaranteed.add(&guarantee);
                    ledger.unlent.add(&withheld);
                }
            }
        }
        Ledger { kept: ledger.unlent.clone(), ..ledger }
    }

    /// Adds a tenant that has no guarantee.
    pub(crate) fn open(&mut self, tenant: TenantHandle, parent: Option<TenantHandle>) {
        self.accounts.insert(tenant.into(), Arc::new(Account { parent, ..Account::default() }));
        self.children.extend(parent.map(|parent| (parent, tenant)));
    }

    /// Counts `tasks` more attempts of a tenant, which use `amounts` together.
    pub fn take(&mut self, tenant: TenantHandle, amounts: &Resources, tasks: u64) {
        self.used.add(amounts);
        self.change(tenant, |balance| {
            balance.used.add(amounts);
            balance.running += tasks;
        });
    }

    /// Takes back [`Ledger::take`].
    pub fn give_back(&mut self, tenant: TenantHandle, amounts: &Resources, tasks: u64) {
        self.used.saturating_sub(amounts);
        self.change(tenant, |balance| {
            balance.used.saturating_sub(amounts);
            balance.running -= tasks;
        });
    }

    pub fn account(&self, tenant: TenantHandle) -> &Account {
        self.accounts.get(tenant.into()).expect("every tenant has an account")
    }

    pub fn accounts(&self) -> impl Iterator<Item = (TenantHandle, &Account)> {
        self.accounts.iter().map(|(tenant, account)| {
            (TenantHandle(u32::try_from(tenant).expect("it was a handle")), &**account)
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

    pub fn kept(&self) -> &Resources {
        &self.kept
    }

    pub fn unlent(&self) -> &Resources {
        &self.unlent
    }

    /// A tenant, its parent, and so on.
    pub fn path(&self, tenant: TenantHandle) -> impl Iterator<Item = (TenantHandle, &Account)> {
        let entry = |tenant| (tenant, self.account(tenant));
        std::iter::successors(Some(entry(tenant)), move |(_, account)| account.parent.map(entry))
    }

    pub fn children(&self, tenant: TenantHandle) -> impl Iterator<Item = TenantHandle> {
        let all = (tenant, TenantHandle(0))..=(tenant, TenantHandle(u32::MAX));
        self.children.range(all).map(|(_, child)| *child)
    }

    /// A tenant, and then all tenants below it.
    pub fn subtree(&self, tenant: TenantHandle) -> impl Iterator<Item = TenantHandle> {
        let mut next = vec![tenant];
        std::iter::from_fn(move || next.pop().inspect(|tenant| next.extend(self.children(*tenant))))
    }

    /// True if a tenant is `top` or is below it. `None` stands for the whole cluster.
    pub fn is_within(&self, tenant: TenantHandle, top: Option<TenantHandle>) -> bool {
        top.is_none_or(|top| self.path(tenant).any(|(above, _)| above == top))
    }

    /// True if a tenant or one above it has a guarantee.
    pub fn is_guaranteed(&self, tenant: TenantHandle) -> bool {
        self.path(tenant).any(|(_, account)| !account.tree.guarantee.is_empty())
    }

    /// The parties that have the jobs of `tenant` and not those of `rival`, the smallest first. The last one competes
    /// with the rival's last one. There is none if both tenants are the same.
    pub fn side(&self, tenant: TenantHandle, rival: TenantHandle) -> impl Iterator<Item = Party> {
        let apart = self.path(tenant).take_while(move |(above, _)| !self.is_within(rival, Some(*above)));
        let own = (tenant != rival).then_some(Party::Own(tenant));
        own.into_iter().chain(apart.map(|(above, _)| Party::Tree(above)))
    }

    /// True if no guarantee protects what `tenant` uses of a resource against `rival`.
    pub fn borrows(&self, tenant: TenantHandle, rival: TenantHandle, resource: ResourceHandle) -> bool {
        tenant != rival && self.side(tenant, rival).all(|party| self.balance(party).borrowed(resource) > 0)
    }

    fn account_mut(&mut self, tenant: TenantHandle) -> &mut Account {
        Arc::make_mut(self.accounts.get_mut(tenant.into()).expect("every tenant has an account"))
    }

    fn change(&mut self, tenant: TenantHandle, change: impl Fn(&mut Balance)) {
        // What the account below withheld before the change, and after it.
        let (mut before, mut after) = (Resources::NONE, Resources::NONE);
        let mut next = Some(tenant);
        while let Some(handle) = next {
            let account = self.account_mut(handle);
            let withheld = account.withheld();
            if handle == tenant {
                change(&mut account.own);
            }
            change(&mut account.tree);
            account.unlent.saturating_sub(&before);
            account.unlent.add(&after);
            (before, after, next) = (withheld, account.withheld(), account.parent);
        }
        self.unlent.saturating_sub(&before);
        self.unlent.add(&after);
    }
}
