use std::collections::{BTreeMap, BTreeSet};

use super::fit::Fit;
use super::problem::{Class, Pin, Tenant};
use super::share::Share;

/// One placement pass. During a pass, free resources only shrink and usage only grows. So a task that finds
/// no node once is not tried again.
pub(super) struct Pass<'a, I> {
    fit: &'a mut Fit,
    classes: &'a [Class],
    claims: Vec<Claim>,
    groups: Vec<Queue<I>>,
    /// Where the files of a run are, if its first task was placed in this pass.
    pins: BTreeMap<u64, Pin>,
    grants: Vec<Granted>,
}

/// What decides when a tenant is served.
pub(super) struct Claim {
    pub(super) weight: u32,
    pub(super) used: Vec<u64>,
    pub(super) limit: Vec<u64>,
    pub(super) grants: u64,
    pub(super) rank: usize,
}

/// Tasks of one tenant that can go to the same nodes: they have the same class and the same pin. `asks` makes
/// them one after the other, so tasks that are never reached cost nothing.
pub(super) struct Group<I> {
    pub(super) tenant: usize,
    pub(super) class: usize,
    pub(super) pin: Pin,
    /// Nodes that lack the program or image of the tasks.
    pub(super) except: Vec<usize>,
    /// In ascending order of the keys.
    pub(super) asks: I,
}

/// A number of equal tasks.
#[derive(Debug, Clone, Copy)]
pub(super) struct Ask {
    /// The position in the tenant's queue. It also identifies the ask.
    pub(super) key: (u8, u64),
    /// The number of tasks; at least 1.
    pub(super) count: u32,
    /// The run whose directory the tasks use, if it is on no node yet.
    pub(super) run: Option<u64>,
}

/// A task for which the pass has found a node.
#[derive(Debug, Clone, Copy)]
pub(super) struct Granted {
    pub(super) tenant: usize,
    pub(super) key: (u8, u64),
    pub(super) node: usize,
}

struct Queue<I> {
    group: Group<I>,
    head: Option<Ask>,
}

/// Why the first ask of a group finds no node.
enum Stuck {
    /// The same is true for all asks of the group.
    Group,
    /// The run of the ask is bound to full nodes. Other asks of the group may find a node.
    Ask,
}

impl Claim {
    pub(super) fn of(tenant: &Tenant) -> Claim {
        Claim {
            weight: tenant.weight,
            used: tenant.used.clone(),
            limit: tenant.limit.clone(),
            grants: tenant.grants,
            rank: tenant.rank,
        }
    }
}

impl<'a, I: Iterator<Item = Ask>> Pass<'a, I> {
    pub(super) fn new(
        fit: &'a mut Fit,
        classes: &'a [Class],
        claims: Vec<Claim>,
        groups: Vec<Group<I>>,
    ) -> Self {
        let groups = groups
            .into_iter()
            .map(|mut group| {
                let head = group.asks.next();
                Queue { group, head }
            })
            .collect();
        Pass { fit, classes, claims, groups, pins: BTreeMap::new(), grants: Vec::new() }
    }

    /// Places at most `max` tasks.
    pub(super) fn run(mut self, max: usize) -> Vec<Granted> {
        let mut heads = vec![BTreeSet::new(); self.claims.len()];
        for (at, queue) in self.groups.iter().enumerate() {
            heads[queue.group.tenant].extend(queue.head.map(|ask| (ask.key, at)));
        }
        let mut order: BTreeSet<_> = (0..self.claims.len()).map(|tenant| self.standing(tenant)).collect();
        while self.grants.len() < max {
            let Some((.., tenant)) = order.pop_first() else { break };
            // If no task of a tenant can be placed, the tenant is not served again in this pass.
            if self.serve(tenant, &mut heads[tenant]) {
                order.insert(self.standing(tenant));
            }
        }
        self.grants
    }

    /// The sort key of a tenant. The tenant with the smallest key is served next.
    fn standing(&self, tenant: usize) -> (Share, u64, usize, usize) {
        let claim = &self.claims[tenant];
        let share = Share::dominant(&claim.used, self.fit.total(), claim.weight);
        (share, claim.grants, claim.rank, tenant)
    }

    /// Places the first task in the tenant's queue that fits on a node. Returns false if none fits.
    fn serve(&mut self, tenant: usize, heads: &mut BTreeSet<((u8, u64), usize)>) -> bool {
        while let Some(&(key, at)) = heads.first() {
            let placed = match self.place(at) {
                Ok(node) => {
                    self.grants.push(Granted { tenant, key, node });
                    true
                }
                Err(Stuck::Group) => {
                    heads.pop_first();
                    continue;
                }
                Err(Stuck::Ask) => {
                    self.groups[at].head = None;
                    false
                }
            };
            let queue = &mut self.groups[at];
            if queue.head.is_none() {
                heads.pop_first();
                queue.head = queue.group.asks.next();
                heads.extend(queue.head.map(|ask| (ask.key, at)));
            }
            if placed {
                return true;
            }
        }
        false
    }

    /// Places one task of the ask at the head of a group.
    fn place(&mut self, at: usize) -> Result<usize, Stuck> {
        let queue = &mut self.groups[at];
        let group = &queue.group;
        let ask = queue.head.as_mut().expect("a group in the order of heads has one");
        let class = &self.classes[group.class];
        let claim = &mut self.claims[group.tenant];

        let over = class
            .request
            .iter()
            .any(|&(resource, amount)| claim.used[resource].saturating_add(amount) > claim.limit[resource]);
        if over {
            return Err(Stuck::Group);
        }
        let bound = ask.run.and_then(|run| self.pins.get(&run)).copied();
        let node = self
            .fit
            .best(group.class, class, bound.unwrap_or(group.pin), &group.except)
            .ok_or(if bound.is_some() { Stuck::Ask } else { Stuck::Group })?;

        self.fit.take(node, class);
        if let (Some(run), None) = (ask.run, bound) {
            self.pins.insert(run, self.fit.host(node).shared.map_or(Pin::Node(node), Pin::Shared));
        }
        for &(resource, amount) in &class.request {
            claim.used[resource] = claim.used[resource].saturating_add(amount);
        }
        claim.grants += 1;
        ask.count -= 1;
        if ask.count == 0 {
            queue.head = None;
        }
        Ok(node)
    }
}
