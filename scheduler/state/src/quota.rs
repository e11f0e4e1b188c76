//! Decides whether something fits into what its tenant may use. Placement, refusals and explanations all use
//! this answer.

use std::fmt;

use berth_types::id::{ResourceHandle, TenantHandle};
use berth_types::resources::{self, NamedResources, Resources};

use crate::{Ledger, State};

/// What a tenant and those above it may use, and what they use.
#[derive(Debug, Clone, Copy)]
pub struct Quota<'a> {
    state: &'a State,
    ledger: &'a Ledger,
    tenant: TenantHandle,
    /// What is used or free in the whole cluster. Without it, lending limits count only below the limit of a parent.
    cluster: Option<&'a Resources>,
}

/// A resource of which more is asked for than may be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Excess<'a> {
    pub rule: Rule,
    /// The tenant that has the limit; `None` for the whole cluster.
    pub owner: Option<TenantHandle>,
    /// The name of the owner.
    pub tenant: &'a str,
    pub resource: &'a str,
    /// What the owner uses already.
    pub used: u64,
    /// What is idle below the owner, and is not lent.
    pub unlent: u64,
    pub asked: u64,
    pub limit: u64,
}

/// Which setting gives the limit of an [`Excess`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rule {
    Limit,
    /// The guarantee and the borrowing limit together.
    Borrowing,
    /// The lending limits of other tenants.
    Lending,
    /// The most running tasks. The amounts are numbers of tasks.
    Running,
}

impl<'a> Quota<'a> {
    pub fn of(state: &'a State, tenant: TenantHandle) -> Quota<'a> {
        Quota { state, ledger: &state.index().ledger, tenant, cluster: None }
    }

    /// The same quota with the use of another ledger, in a cluster of this size.
    pub fn within(self, ledger: &'a Ledger, cluster: &'a Resources) -> Quota<'a> {
        Quota { ledger, cluster: Some(cluster), ..self }
    }

    /// The most that the tenant's own settings allow of a resource; `None` if they do not limit it.
    pub fn limit(self, resource: &str) -> Option<(u64, Rule)> {
        let tenant = self.state.tenant(self.tenant);
        let limit = tenant.limit.get(resource).map(|limit| (*limit, Rule::Limit));
        let borrowing = tenant.terms.borrowing_limit.get(resource).map(|borrowed| {
            let guarantee = amount(&self.ledger.account(self.tenant).tree.guarantee, self.handle(resource));
            (guarantee.saturating_add(*borrowed), Rule::Borrowing)
        });
        limit.into_iter().chain(borrowing).min_by_key(|(most, _)| *most)
    }

    /// Returns the first limit that has no room for this number of tasks, which ask for `request` each.
    pub fn excess(self, request: &Resources, tasks: u32) -> Option<Excess<'a>> {
        let mut has_limits = !self.ledger.unlent().is_empty();
        for (owner, account) in self.ledger.path(self.tenant).filter(|(_, account)| account.has_limits) {
            let (tenant, used) = (self.state.tenant(owner), account.tree.running);
            let most = tenant.terms.running_max.map_or(u64::MAX, u64::from);
            if used + u64::from(tasks) > most {
                return Some(Excess {
                    used,
                    ..self.over(Some(owner), (most, Rule::Running), "running tasks", tasks.into())
                });
            }
            has_limits |= !tenant.limit.is_empty() || !tenant.terms.borrowing_limit.is_empty();
        }
        request.iter().filter(|_| has_limits).find_map(|(resource, asked)| {
            self.beside_use(
                self.state.resource_name(resource),
                Some(resource),
                asked.saturating_mul(tasks.into()),
            )
        })
    }

    /// Returns every resource that does not fit beside what is used now.
    pub fn excesses(self, asked: &'a NamedResources) -> impl Iterator<Item = Excess<'a>> {
        asked.iter().filter_map(move |(name, &asked)| self.beside_use(name, self.handle(name), asked))
    }

    /// Returns the first resource that would not fit even if nothing else were used.
    pub fn never_fits(self, asked: &'a NamedResources) -> Option<Excess<'a>> {
        self.ledger.path(self.tenant).find_map(|(tenant, _)| {
            asked.iter().find_map(|(name, &asked)| {
                let limit = Quota { tenant, ..self }.limit(name).filter(|(most, _)| asked > *most)?;
                Some(self.over(Some(tenant), limit, name, asked))
            })
        })
    }

    /// What a tenant does not lend counts as used for the tenants above it. So they see no growth while it uses that part.
    fn beside_use(self, name: &'a str, resource: Option<ResourceHandle>, asked: u64) -> Option<Excess<'a>> {
        let check = |owner, limit: (u64, Rule), used: u64, unlent: u64, growth: u64| {
            let is_over = used.saturating_add(asked) > limit.0
                || (growth > 0 && used.saturating_add(unlent).saturating_add(growth) > limit.0);
            is_over.then(|| Excess { used, unlent, ..self.over(owner, limit, name, asked) })
        };
        let mut growth = asked;
        for (tenant, account) in self.ledger.path(self.tenant) {
            let [used, unlent, kept] =
                [&account.tree.used, &account.unlent, &account.kept].map(|all| amount(all, resource));
            let limit = Quota { tenant, ..self }.limit(name);
            if let Some(excess) = limit.and_then(|limit| check(Some(tenant), limit, used, unlent, growth)) {
                return Some(excess);
            }
            growth = growth.saturating_sub(kept.saturating_sub(used.saturating_add(unlent)));
        }
        let [used, unlent, all] =
            [self.ledger.used(), self.ledger.unlent(), self.cluster?].map(|all| amount(all, resource));
        check(None, (all, Rule::Lending), used, unlent, growth).filter(|_| unlent > 0 && growth > 0)
    }

    fn over(
        self,
        owner: Option<TenantHandle>,
        (limit, rule): (u64, Rule),
        resource: &'a str,
        asked: u64,
    ) -> Excess<'a> {
        let tenant = owner.map_or("", |owner| &self.state.tenant(owner).name);
        Excess { rule, owner, tenant, resource, used: 0, unlent: 0, asked, limit }
    }

    fn handle(self, resource: &str) -> Option<ResourceHandle> {
        self.state.index().resources.get(resource).copied()
    }
}

/// A limit may name a resource that has no handle yet.
fn amount(all: &Resources, resource: Option<ResourceHandle>) -> u64 {
    resource.map_or(0, |resource| all.get(resource))
}

impl fmt::Display for Excess<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Excess { tenant, resource, .. } = self;
        let [used, limit, asked, unlent] = [self.used, self.limit, self.asked, self.unlent].map(|amount| {
            if self.rule == Rule::Running { amount.to_string() } else { resources::display(resource, amount) }
        });
        match self.rule {
            Rule::Limit | Rule::Running => write!(f, "tenant {tenant} uses {used} of its {limit} {resource}"),
            Rule::Borrowing => write!(
                f,
                "tenant {tenant} uses {used} of the {limit} {resource} that it is guaranteed or may borrow"
            ),
            Rule::Lending => write!(f, "the cluster uses {used} of its {limit} {resource}"),
        }?;
        if self.unlent > 0 {
            write!(f, ", and lending limits keep {unlent} idle")?;
        }
        write!(f, "; it asks for {asked}")
    }
}
