//! The queue of each pool: a tree of heaps that mirrors the tenant tree.

use std::cmp::Reverse;
use std::collections::binary_heap::PeekMut;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use berth_state::Party;
use berth_types::id::{StepHandle, TenantHandle};
use berth_types::resources::Resources;
use berth_types::time::{Millis, Timestamp};

use super::credit::Standing;
use super::cursor::{Heads, QueueCursor};
use super::{Order, Score, borrowed_share, competitors, dominant_share, weight_of};
use crate::placement::cluster_model::ClusterModel;
use crate::placement::cluster_model::demand::{Group, Position, Queue};
use crate::placement::cluster_model::pools::PoolId;

/// After waiting for this long, a task's own size no longer counts against it.
const AGING_PERIOD: Millis = Millis::from_secs(24 * 3600);
/// A debtor that already runs something is charged 63/64 of its next task in advance, so that it wins an exact tie.
const TIE_PARTS: Score = 64;

/// The tenants with pending tasks, in the order of each pool. A pool's next tenant is found by following the first
/// child from its root down to a leaf.
pub(super) struct FairQueue<'a> {
    order: Order<'a>,
    /// The nodes of all trees. Parents precede their children.
    branches: Vec<Branch<'a>>,
    roots: Vec<BinaryHeap<Reverse<SortKey>>>,
    /// The pools that have something to offer. It stays empty if there is only one pool.
    pools: BTreeSet<(PoolRank, PoolId)>,
    ranks: BTreeMap<PoolId, PoolRank>,
}

/// A node of one pool's tree: a tenant with its descendants, or the jobs of a parent tenant itself.
struct Branch<'a> {
    pool: PoolId,
    party: Party,
    weight: u64,
    standing: Standing,
    parent: Option<usize>,
    children: BinaryHeap<Reverse<SortKey>>,
    /// For a leaf, the tenant's steps that are eligible in the pool.
    cursor: Option<QueueCursor<'a>>,
    /// The step that the branch offers.
    next: Option<Next<'a>>,
    /// The group whose next task or gang has used the branch's turn for a reservation.
    reserving: Option<&'a Group>,
}

#[derive(Clone, Copy)]
struct Next<'a> {
    position: Position,
    group: &'a Group,
    limit_owner: Option<TenantHandle>,
    /// The best class that the step has at this branch or below.
    class: Class,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Class {
    /// The step waits for something other than the pool's capacity. It is dealt with at once, so that it does not keep
    /// its tenant's other steps from their turns.
    HeldBack,
    Guaranteed,
    Borrows,
}

/// The sort key among siblings. The smallest is served next.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct SortKey {
    class: Class,
    score: Score,
    /// The share of the whole cluster, if there are several pools.
    overall: Score,
    step: StepHandle,
    branch: usize,
}

/// The order among the first steps of different pools. They compete only for limits and semaphores.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct PoolRank {
    class: Class,
    overall: Score,
    /// The tenant's first step in any pool, so that priorities are compared only within a tenant.
    tenants_first: Option<StepHandle>,
    position: Position,
}

impl<'a> FairQueue<'a> {
    pub(super) fn new(
        model: &mut ClusterModel<'a>,
        order: Order<'a>,
        include: impl Fn(TenantHandle) -> bool,
    ) -> FairQueue<'a> {
        let roots = model.hosts.pools().all().iter().map(|_| BinaryHeap::new()).collect();
        let mut fair_queue =
            FairQueue { order, branches: Vec::new(), roots, pools: BTreeSet::new(), ranks: BTreeMap::new() };

        let mut known = BTreeMap::new();
        for (&tenant, queue) in model.demand.queues() {
            // A deleted tenant's runs are about to be cancelled, and it no longer counts among its parent's children.
            if !include(tenant) || model.state.tenant(tenant).is_deleted() {
                continue;
            }

            let parties = competitors(&model.quotas, tenant);
            for (pool, heads) in heads_by_pool(model, queue) {
                // Add the missing branches from the root down.
                let mut parent = None;
                for &party in parties.iter().rev() {
                    let add = || fair_queue.add_branch(model, pool, party, parent);
                    parent = Some(*known.entry((pool, party)).or_insert_with(add));
                }
                let leaf = parent.expect("a tenant is on its own path");
                fair_queue.branches[leaf].cursor = Some(QueueCursor::new(queue, heads));
            }
        }

        // A branch's key depends on its first child, so the children are sorted first.
        for at in (0..fair_queue.branches.len()).rev() {
            let sort_key = fair_queue.sort_key(model, at);
            fair_queue.siblings(at).extend(sort_key);
        }
        for pool in 0..fair_queue.roots.len() {
            fair_queue.rank(model, pool);
        }
        fair_queue
    }

    fn add_branch(
        &mut self,
        model: &ClusterModel<'_>,
        pool: PoolId,
        party: Party,
        parent: Option<usize>,
    ) -> usize {
        let key = &model.hosts.pools().all()[pool].key;
        self.branches.push(Branch {
            pool,
            party,
            weight: weight_of(model.state, party),
            standing: self.order.credits.standing(key, party, self.order.now),
            parent,
            children: BinaryHeap::new(),
            cursor: None,
            next: None,
            reserving: None,
        });
        self.branches.len() - 1
    }

    /// Returns the pool to serve next.
    pub(super) fn next_pool(&mut self, model: &mut ClusterModel<'a>) -> Option<PoolId> {
        if self.roots.len() == 1 {
            return self.leaf(0).map(|_| 0);
        }

        loop {
            let (_, pool) = *self.pools.first()?;
            self.first(model, pool);
            if self.pools.first().is_some_and(|(_, first)| *first == pool) {
                return Some(pool);
            }
        }
    }

    pub(super) fn has_steps(&self, pool: PoolId) -> bool {
        !self.roots[pool].is_empty()
    }

    /// Returns the step whose turn it is in a pool.
    pub(super) fn first(
        &mut self,
        model: &mut ClusterModel<'a>,
        pool: PoolId,
    ) -> Option<(StepHandle, &'a Group)> {
        loop {
            // What was placed at a turn in another pool may have outdated the keys.
            let leaf = self.leaf(pool)?;
            if self.roots.len() > 1 {
                self.update(model, pool, |_| {});
            }

            if self.leaf(pool) == Some(leaf) {
                return self.branches[leaf].next.map(|Next { position: (_, step), group, .. }| (step, group));
            }
        }
    }

    /// Ranks a pool's first tenant and its ancestors as if a task or gang of `group` were running. Their smaller tasks could
    /// otherwise take each turn a second time, and leave them behind others by the time that reservations are recorded.
    pub(super) fn count_reservation(&mut self, pool: PoolId, group: &'a Group) {
        let mut next = self.leaf(pool);
        while let Some(at) = next {
            self.branches[at].reserving = Some(group);
            next = self.branches[at].parent;
        }
    }

    /// Moves the cursor of a pool's first tenant, and sorts that tenant back into the queue.
    pub(super) fn update(
        &mut self,
        model: &mut ClusterModel<'a>,
        pool: PoolId,
        advance: impl FnOnce(&mut QueueCursor<'a>),
    ) {
        let mut next = self.leaf(pool);
        if let Some(cursor) = next.and_then(|leaf| self.branches[leaf].cursor.as_mut()) {
            advance(cursor);
        }

        while let Some(at) = next {
            let sort_key = self.sort_key(model, at);
            next = self.branches[at].parent;
            let mut first = self.siblings(at).peek_mut().expect("the branch is first among its siblings");
            match sort_key {
                Some(sort_key) => *first = sort_key,
                None => drop(PeekMut::pop(first)),
            }
        }
        self.rank(model, pool);
    }

    /// Sorts a pool in among the others, by its first step.
    fn rank(&mut self, model: &ClusterModel<'_>, pool: PoolId) {
        if self.roots.len() == 1 {
            return;
        }
        if let Some(rank) = self.ranks.remove(&pool) {
            self.pools.remove(&(rank, pool));
        }

        let Some(leaf) = self.leaf(pool).map(|leaf| &self.branches[leaf]) else { return };
        let Some((next, cursor)) = leaf.next.zip(leaf.cursor.as_ref()) else { return };
        let rank = PoolRank {
            class: next.class,
            overall: leaf.overall_share(model),
            tenants_first: cursor.queue.heads.first_key_value().map(|((_, step), _)| *step),
            position: next.position,
        };
        self.ranks.insert(pool, rank);
        self.pools.insert((rank, pool));
    }

    /// Returns the leaf branch whose turn it is in a pool.
    fn leaf(&self, pool: PoolId) -> Option<usize> {
        let Reverse(first) = self.roots[pool].peek()?;

        let mut at = first.branch;
        while let Some(Reverse(child)) = self.branches[at].children.peek() {
            at = child.branch;
        }
        Some(at)
    }

    fn siblings(&mut self, at: usize) -> &mut BinaryHeap<Reverse<SortKey>> {
        let Branch { parent, pool, .. } = self.branches[at];
        match parent {
            Some(parent) => &mut self.branches[parent].children,
            None => &mut self.roots[pool],
        }
    }

    /// Sets the step that a branch offers, and returns its sort key. Returns `None` if its subtree has no step left.
    fn sort_key(&mut self, model: &mut ClusterModel<'a>, at: usize) -> Option<Reverse<SortKey>> {
        let mut next = if let Some(cursor) = &mut self.branches[at].cursor {
            first_of(model, cursor)?
        } else {
            let Reverse(child) = self.branches[at].children.peek()?;
            self.branches[child.branch].next?
        };

        let branch = &mut self.branches[at];
        if next.limit_owner.map(Party::Tree) == Some(branch.party) {
            next.class = Class::HeldBack;
        }
        if next.class > Class::Guaranteed && model.is_guaranteed_in(branch.pool, branch.party, next.group) {
            next.class = Class::Guaranteed;
        }
        branch.next = Some(next);

        let (_, step) = next.position;
        let score = branch.score(model, next, self.order);
        let overall = if self.roots.len() > 1 { branch.overall_share(model) } else { 0 };
        Some(Reverse(SortKey { class: next.class, score, overall, step, branch: at }))
    }
}

impl Branch<'_> {
    /// Returns the share per weight, less the credit and the aging of the next step.
    fn score(&self, model: &ClusterModel<'_>, next: Next<'_>, order: Order<'_>) -> Score {
        let capacity = &model.hosts.pools().all()[self.pool].capacity;
        let share_with = |more: &Resources| {
            if next.class != Class::Guaranteed {
                return borrowed_share(model, self.pool, self.party, more, self.weight);
            }
            let used = model.used_in(self.pool, self.party);
            dominant_share(capacity, self.weight, |resource| {
                used.get(resource).saturating_add(more.get(resource))
            })
        };

        let mut added = self.reserving.map_or(Resources::NONE, |group| group.request.times(group.gang_size));
        let mut share = share_with(&added);
        let Standing { credit, heaviest } = self.standing;
        if credit >= 0 && heaviest == 0 {
            return share - credit;
        }

        // A debtor is ranked as if its next task were running. Credit alone would take hours to outweigh a whole task.
        if credit < 0 {
            added.add(&next.group.request.times(next.group.gang_size));
            let growth = share_with(&added) - share;
            share += if share > 0 { growth - growth / TIE_PARTS } else { growth };
        }

        share - credit - self.aging(model, next, order.now)
    }

    /// Returns up to the share of the next task or gang for the heaviest waiting sibling, as its step waits.
    fn aging(&self, model: &ClusterModel<'_>, next: Next<'_>, now: Timestamp) -> Score {
        let (_, step) = next.position;
        let times = model.state.step(step).times;
        let Some(ready) = times.ready() else { return 0 };

        // The rest of an array that has begun waits for its own tasks.
        if times.placed().is_some() {
            return 0;
        }

        let capacity = &model.hosts.pools().all()[self.pool].capacity;
        let requested = next.group.request.times(next.group.gang_size);
        let size = dominant_share(capacity, self.standing.heaviest, |resource| requested.get(resource));
        let waited = now.since(ready).min(AGING_PERIOD);
        Score::try_from(i128::from(size) * i128::from(waited.0) / i128::from(AGING_PERIOD.0)).unwrap_or(0)
    }

    fn overall_share(&self, model: &ClusterModel<'_>) -> Score {
        let used = &model.quotas.balance(self.party).used;
        dominant_share(model.hosts.total(), self.weight, |resource| used.get(resource))
    }
}

/// Returns the step at a tenant's cursor.
fn first_of<'a>(model: &mut ClusterModel<'a>, cursor: &mut QueueCursor<'a>) -> Option<Next<'a>> {
    let (position, group) = cursor.first(model)?;
    let class = if !model.permits.allows(group) || !cursor.has_nodes(model) {
        Class::HeldBack
    } else {
        Class::Borrows
    };
    Some(Next { position, group, limit_owner: model.limit_owner(group), class })
}

/// Divides a tenant's groups among the pools in which they are eligible.
fn heads_by_pool<'a>(model: &mut ClusterModel<'a>, queue: &'a Queue) -> Vec<(PoolId, Heads<'a>)> {
    let heads = queue.heads.iter().map(|(position, group)| (*position, &**group));
    match model.hosts.pools().all().len() {
        0 => return Vec::new(),
        1 => return vec![(0, Box::new(heads))],
        _ => {}
    }

    let mut by_pool: BTreeMap<PoolId, Vec<_>> = BTreeMap::new();
    for (position @ (_, step), group) in heads {
        // A step without eligible nodes still needs a turn somewhere, since those behind it in its group may have some.
        let pools = model.pools_for(step, group);
        for pool in if pools.is_empty() { vec![0] } else { pools } {
            by_pool.entry(pool).or_default().push((position, group));
        }
    }
    by_pool.into_iter().map(|(pool, heads)| (pool, Box::new(heads.into_iter()) as Heads<'a>)).collect()
}
