//! Weighted fair sharing: the order in which tenants and their pending tasks are served.
//!
//! The placement and preemption passes both call `serve_all`. It repeatedly offers one task of the tenant
//! with the smallest *share*, and then sorts that tenant back into the queue. The share is that of Dominant
//! Resource Fairness: the largest fraction of any resource that the tenant uses, divided by its weight. A
//! tenant with weight 2 that uses 30% of the CPUs and 10% of the memory has a share of 0.15, and goes before
//! one with weight 1 that uses 20% of the memory. Tenants form a tree, and only siblings are compared.
//!
//! `SortKey` refines that order:
//!
//! - A task within its tenant's *guarantee* of capacity goes before any task that has to borrow.
//! - An *overdue* step (a set of identical tasks that has waited for hours) may go ahead of smaller shares.
//! - Usage is left out if no *rival*, a sibling that waits for the same nodes, could have had it.
//! - *Recent usage*, a decaying sum over the past hours, makes the weights hold over time when only a few
//!   tasks fit at once (`docs/adr/0171`).

mod contention;
mod lottery;
mod overdue;
mod private_pools;

use std::borrow::Cow;
use std::cmp::{Ordering, Reverse};
use std::collections::binary_heap::PeekMut;
use std::collections::{BTreeMap, BinaryHeap, btree_map};
use std::iter::Peekable;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use berth_state::{Balance, Party, QuotaTree, Shortage, State};
use berth_types::id::{ResourceHandle, StepHandle, TenantHandle};
use berth_types::resources::Resources;
use berth_types::time::Timestamp;

use super::cluster_model::demand::{Group, Position, Queue};
use super::cluster_model::hosts::Hosts;
use super::cluster_model::node_set::NodeSet;
use super::cluster_model::{ClusterModel, PendingStep};
use contention::Rivals;
use overdue::Overdue;
use private_pools::Pool;

/// The result of trying to place a tenant's first pending step.
pub(super) enum ServeResult {
    /// One task or a whole gang was assigned.
    Assigned,
    /// The step does not fit.
    Blocked,
    /// The pass should stop.
    Stop,
}

/// Serves the tenants selected by `include` in fair-share order, until all their tasks are assigned or
/// blocked.
pub(super) fn serve_all<'a>(
    model: &mut ClusterModel<'a>,
    include: impl Fn(TenantHandle) -> bool,
    mut serve: impl FnMut(&mut ClusterModel<'a>, Position, &mut PendingStep<'a>) -> ServeResult,
) {
    let queues = model.demand.queues().iter().filter(|(tenant, _)| include(**tenant));
    let mut cursors: Vec<(TenantHandle, QueueCursor<'a>)> =
        queues.map(|(tenant, queue)| (*tenant, QueueCursor::new(model, queue))).collect();
    let request = |cursor: &QueueCursor<'a>| {
        cursor.first.as_ref().map(|(_, pending)| Next {
            step: pending.handle,
            request: pending.request,
            tasks: pending.group.gang_size,
        })
    };
    let waiting = cursors.iter().map(|(tenant, cursor)| (*tenant, request(cursor)));
    let mut fair_queue = FairQueue::new(model.state, &model.quotas, model.hosts, waiting);

    while let Some(at) = fair_queue.next() {
        let cursor = &mut cursors[at].1;
        let (position, pending) = cursor.first.as_mut().expect("a queued tenant has a pending task");
        let before = pending.assigned.len();

        // A task that waits for semaphore permits could not start even on a free node, so it must not reserve
        // or preempt anything.
        let result = if model.permits.allows(pending.group) {
            serve(model, *position, pending)
        } else {
            model.permits.keep_for(pending.group);
            ServeResult::Blocked
        };
        let assigned = pending.assigned.get(before).copied();

        // The steps of a group have the same requirements, so if one does not fit, skip them all. The
        // exception is a step that is restricted to fewer nodes than the rest of its group.
        match result {
            ServeResult::Stop => return,
            ServeResult::Blocked if model.is_narrowed(pending) => cursor.skip_step(model),
            ServeResult::Blocked => cursor.skip_group(model),
            ServeResult::Assigned => {
                if pending.remaining == 0 {
                    cursor.skip_step(model);
                }
            }
        }

        fair_queue.advance(&model.quotas, request(cursor));
        if let Some(node) = assigned {
            fair_queue.note_assignment(node);
        }
    }
}

/// Returns the tenants with pending tasks, in the order in which they would be served now.
pub fn tenant_order(state: &State) -> Vec<TenantHandle> {
    let quotas = &state.index().quotas;
    let first = |tenant| {
        let handle = state.queue_of(tenant).next()?.step;
        let step = state.step(handle);
        Some(Next { step: handle, request: state.request_of(step), tasks: state.placed_together(step) })
    };

    let waiting: Vec<_> = quotas.accounts().map(|(tenant, _)| (tenant, first(tenant))).collect();
    let mut fair_queue = FairQueue::new(state, quotas, &mut Hosts::of(state), waiting.iter().copied());

    let mut order = Vec::new();
    while let Some(at) = fair_queue.next() {
        let (tenant, _) = waiting[at];
        order.push(tenant);
        fair_queue.advance(quotas, None);
    }
    order
}

/// A hierarchical priority queue of the tenants with pending tasks. The next tenant is found by following the
/// first child from the root down to a leaf.
struct FairQueue<'a> {
    state: &'a State,
    /// The nodes of the tenant tree. Parents precede their children.
    branches: Vec<Branch<'a>>,
    at_root: BinaryHeap<Reverse<SortKey<'a>>>,
    total: Resources,
    /// The overdue steps that have not had their turn in this pass.
    overdue: BTreeMap<StepHandle, Overdue>,
    /// The private pool whose members go first until a task is assigned outside it.
    lottery_winner: Option<Pool>,
}

/// A tenant's next task or gang.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Next<'a> {
    step: StepHandle,
    request: &'a Resources,
    tasks: u32,
}

/// A node of the tenant tree: a tenant with its descendants, or the jobs of a parent tenant itself.
struct Branch<'a> {
    party: Party,
    weight: u64,
    /// The current usage that no waiting rival could have had.
    uncontended: Resources,
    /// The usage that is left out of the share because it is on nodes from which some rivals are barred.
    private: Resources,
    /// The recent usage of the dominant resource, as the microseconds for which it would have filled the
    /// cluster.
    recent_us: u64,
    /// Whether the recent usage exceeds the party's weighted part of that of its [`Rivals`].
    exceeds_fair_share: bool,
    /// The largest weight among the party and its rivals.
    heaviest: u64,
    parent: Option<usize>,
    children: BinaryHeap<Reverse<SortKey<'a>>>,
    /// For a leaf, the index of its tenant in the list passed to `new`.
    tenant_index: usize,
}

/// The sort key among sibling tenants; the smallest is served next. Without guarantees, this gives the order
/// of weighted Dominant Resource Fairness.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct SortKey<'a> {
    /// Whether the tenant's next task would exceed its guarantee.
    has_to_borrow: bool,
    /// Since when the next step has waited if it goes first for its age, and otherwise [`Timestamp::MAX`].
    overdue_since: Timestamp,
    /// Whether the tenant is not a member of [`FairQueue::lottery_winner`].
    lost_lottery: bool,
    /// The tenant's weighted share of the cluster. It counts all usage if the next task fits within the
    /// guarantee, and otherwise only the usage above the guarantee. For a tenant that is ahead of its siblings, it
    /// includes the next task, so that capacity which cannot be divided by weight goes to the others.
    share: Share,
    /// False only if `share` includes the next task on top of running ones. Such a tenant wins a tie: it
    /// would merely draw level with the other tenant, whereas serving the other would widen the gap.
    loses_ties: bool,
    /// The recent usage divided by the weight.
    recent: Share,
    next: Next<'a>,
    branch: usize,
}

impl<'a> FairQueue<'a> {
    /// Builds the queue. `waiting` yields each tenant with its next task.
    fn new(
        state: &'a State,
        quotas: &QuotaTree,
        hosts: &mut Hosts,
        waiting: impl Iterator<Item = (TenantHandle, Option<Next<'a>>)>,
    ) -> FairQueue<'a> {
        let total = hosts.total().clone();
        let mut uncontended = contention::uncontended_usage(state, hosts);
        let mut fair_queue = FairQueue {
            state,
            branches: Vec::new(),
            at_root: BinaryHeap::new(),
            total,
            overdue: BTreeMap::new(),
            lottery_winner: None,
        };

        let mut known = BTreeMap::new();
        let mut requests = BTreeMap::new();
        for (tenant_index, (tenant, request)) in waiting.enumerate() {
            let Some(request) = request else { continue };
            // A deleted tenant's runs are about to be cancelled, and it no longer counts among its parent's children.
            if state.tenant(tenant).is_deleted() {
                continue;
            }
            fair_queue.overdue.extend(overdue::steps_of(state, hosts, tenant, request.step));

            // Add the missing branches from the root down.
            let mut parent = None;
            for party in path_to_root(quotas, tenant).into_iter().rev() {
                let at = *known.entry(party).or_insert_with(|| {
                    let weight = weight_of(state, party);
                    fair_queue.branches.push(Branch {
                        party,
                        weight,
                        uncontended: uncontended.remove(&party).unwrap_or_default(),
                        private: Resources::NONE,
                        recent_us: recent_us(state, party, &fair_queue.total),
                        exceeds_fair_share: false,
                        heaviest: weight,
                        parent,
                        children: BinaryHeap::new(),
                        tenant_index,
                    });
                    fair_queue.branches.len() - 1
                });
                parent = Some(at);
            }
            if let Some(leaf) = parent {
                requests.insert(leaf, request);
            }
        }

        fair_queue.compare_rivals(hosts, requests.keys().copied());

        // A branch's key depends on its first child, so the children are sorted first.
        for at in (0..fair_queue.branches.len()).rev() {
            let sort_key = fair_queue.sort_key(quotas, at, requests.get(&at).copied());
            fair_queue.siblings(at).extend(sort_key);
        }
        fair_queue
    }

    /// Groups siblings that wait for overlapping nodes, and sets the fields of each branch that depend on its
    /// group: `exceeds_fair_share`, `heaviest` and `private`.
    fn compare_rivals(&mut self, hosts: &mut Hosts, leaves: impl Iterator<Item = usize>) {
        if self.overdue.is_empty() && self.branches.iter().all(|branch| branch.recent_us == 0) {
            return;
        }

        // A branch waits for all nodes that any tenant below it waits for.
        let mut wanted = vec![NodeSet::default(); self.branches.len()];
        for leaf in leaves {
            let (Party::Tree(tenant) | Party::Own(tenant)) = self.branches[leaf].party;
            let nodes = contention::wanted_nodes(self.state, hosts, tenant);
            for at in std::iter::successors(Some(leaf), |at| self.branches[*at].parent) {
                wanted[at].add(&nodes);
            }
        }

        let mut by_parent: BTreeMap<Option<usize>, Vec<Rivals>> = BTreeMap::new();
        for (at, nodes) in wanted.iter().enumerate().filter(|(_, nodes)| !nodes.is_empty()) {
            Rivals::join(by_parent.entry(self.branches[at].parent).or_default(), at, nodes);
        }

        for rivals in by_parent.into_values().flatten() {
            let heaviest = rivals.members.iter().map(|at| self.branches[*at].weight).max().unwrap_or(0);
            let mean = self.mean_recent_usage(&rivals.members);
            for &at in &rivals.members {
                let branch = &mut self.branches[at];
                branch.exceeds_fair_share = Share::new(branch.recent_us, branch.weight) > mean;
                branch.heaviest = heaviest;
            }
            self.discount_private_pools(hosts, &rivals.members, &wanted);
        }
    }

    /// Returns the recent usage of some branches for each unit of their weight.
    fn mean_recent_usage(&self, members: &[usize]) -> Share {
        let branches = || members.iter().map(|at| &self.branches[*at]);
        Share {
            numerator: branches().map(|branch| u128::from(branch.recent_us)).sum(),
            denominator: branches().map(|branch| u128::from(branch.weight)).sum(),
        }
    }

    /// Returns the index of the tenant to serve next.
    fn next(&self) -> Option<usize> {
        self.leaf().map(|at| self.branches[at].tenant_index)
    }

    /// Requeues the tenant that was just served. `request` is its next task, if it
    /// has one.
    fn advance(&mut self, quotas: &QuotaTree, mut request: Option<Next<'a>>) {
        if let Some(Reverse(served)) = self.at_root.peek() {
            self.overdue.remove(&served.next.step);
        }

        // Update the keys on the path from the served leaf to the root.
        let mut next = self.leaf();
        while let Some(at) = next {
            let sort_key = self.sort_key(quotas, at, request.take());
            next = self.branches[at].parent;
            let mut first = self.siblings(at).peek_mut().expect("the branch is first among its siblings");
            match sort_key {
                Some(sort_key) => *first = sort_key,
                None => drop(PeekMut::pop(first)),
            }
        }
    }

    /// Returns the leaf branch whose turn it is.
    fn leaf(&self) -> Option<usize> {
        let Reverse(first) = self.at_root.peek()?;

        let mut at = first.branch;
        while let Some(Reverse(child)) = self.branches[at].children.peek() {
            at = child.branch;
        }
        Some(at)
    }

    /// Returns a branch's sort key, or `None` if its subtree has no pending request.
    fn sort_key(
        &self,
        quotas: &QuotaTree,
        at: usize,
        request: Option<Next<'a>>,
    ) -> Option<Reverse<SortKey<'a>>> {
        let Branch {
            party,
            weight,
            recent_us,
            exceeds_fair_share,
            ref uncontended,
            ref private,
            ref children,
            ..
        } = self.branches[at];
        let next = request.or_else(|| children.peek().map(|first| first.0.next))?;
        let balance = quotas.balance(party);
        let has_to_borrow = !Shortage::of(next.request.iter().map(|(resource, _)| resource))
            .is_within_guarantee(
                self.state,
                balance,
                self.state.claim_of(self.state.step(next.step)),
                next.tasks,
            );

        // A tenant that has recently had more than its part is ranked as if its next task were already
        // running. Otherwise a tenant that runs nothing would always be first, whatever its weight.
        let mut used = Cow::Borrowed(&balance.used);
        if exceeds_fair_share {
            used.to_mut().add(&next.request.times(next.tasks));
        }
        // Leave out the guarantee of a borrower, or the usage that rivals could not have had, whichever is
        // larger.
        let counted = used.iter().map(|(resource, amount)| {
            let guaranteed = if has_to_borrow { balance.guarantee.get(resource) } else { 0 };
            let exempt = uncontended.get(resource).saturating_add(private.get(resource));
            (resource, amount.saturating_sub(guaranteed.max(exempt)))
        });

        let share = Share::dominant(counted, &self.total, weight);
        let overdue_since = self.overdue_since(&self.branches[at], next.step, balance);

        Some(Reverse(SortKey {
            has_to_borrow,
            overdue_since: overdue_since.unwrap_or(Timestamp::MAX),
            lost_lottery: self.lottery_winner.as_ref().is_none_or(|pool| !pool.has_member(at)),
            share,
            loses_ties: !exceeds_fair_share || balance.used == *uncontended,
            recent: Share::new(recent_us, weight),
            next,
            branch: at,
        }))
    }

    /// Returns since when a step has waited, if it goes first for its age.
    ///
    /// Age counts only while the party has less than it would get if it shared with just the heaviest of its rivals.
    ///
    /// For example, a party of weight 1 whose heaviest rival has weight 3 must be below a quarter.
    fn overdue_since(&self, branch: &Branch<'_>, step: StepHandle, balance: &Balance) -> Option<Timestamp> {
        let overdue = self.overdue.get(&step)?;
        let part = Share::new(branch.weight, branch.weight + branch.heaviest);
        let mut used = balance.used.clone();
        used.saturating_sub(&branch.uncontended);
        overdue.is_within(part, self.state, branch.party, &used).then_some(overdue.since)
    }

    fn siblings(&mut self, at: usize) -> &mut BinaryHeap<Reverse<SortKey<'a>>> {
        match self.branches[at].parent {
            Some(parent) => &mut self.branches[parent].children,
            None => &mut self.at_root,
        }
    }
}

/// Returns the parties from a tenant's leaf up to its top-level tenant.
fn path_to_root(quotas: &QuotaTree, tenant: TenantHandle) -> Vec<Party> {
    // A parent's own jobs get a leaf, so that they compete with its children.
    let has_children = quotas.children(tenant).next().is_some();
    let own = has_children.then_some(Party::Own(tenant));
    let ancestors = quotas.path(tenant).map(|(ancestor, _)| Party::Tree(ancestor));
    own.into_iter().chain(ancestors).collect()
}

/// Returns the dominant share of a party's recent usage, as microseconds for which it would have occupied all of `total`.
fn recent_us(state: &State, party: Party, total: &Resources) -> u64 {
    let shares = state.recent_usage(party).filter_map(|(resource, amount_ms)| {
        amount_ms.saturating_mul(1000).checked_div(total.get(resource).into())
    });
    u64::try_from(shares.max().unwrap_or(0)).unwrap_or(u64::MAX)
}

/// An exact fraction.
#[derive(Debug, Clone, Copy)]
pub(super) struct Share {
    numerator: u128,
    denominator: u128,
}

/// Returns the fair-share weight in thousandths. A parent tenant's own jobs have weight 1 when they compete
/// with its child tenants.
pub(super) fn weight_of(state: &State, party: Party) -> u64 {
    match party {
        Party::Tree(tenant) => state.tenant(tenant).weight_milli(),
        Party::Own(_) => 1000,
    }
}

impl Share {
    pub(super) fn new(numerator: u64, denominator: u64) -> Share {
        Share { numerator: numerator.into(), denominator: denominator.into() }
    }

    /// The weighted dominant share (Ghodsi et al., Dominant Resource Fairness, NSDI 2011): the largest
    /// fraction of any resource's total, divided by the weight.
    pub(super) fn dominant(
        amounts: impl Iterator<Item = (ResourceHandle, u64)>,
        total: &Resources,
        weight: u64,
    ) -> Share {
        let fractions = amounts.map(|(resource, amount)| Share::new(amount, total.get(resource)));
        let largest = fractions.filter(|part| part.denominator > 0).max().unwrap_or(Share::new(0, 1));
        Share { denominator: largest.denominator * u128::from(weight), ..largest }
    }
}

impl Ord for Share {
    fn cmp(&self, other: &Share) -> Ordering {
        // Fast path: 64-bit operands cannot overflow, and each product takes one instruction.
        if (self.numerator | self.denominator | other.numerator | other.denominator) >> u64::BITS == 0 {
            let low = |number: u128| number & u128::from(u64::MAX);
            let product = |left, right| low(left).wrapping_mul(low(right));
            return product(self.numerator, other.denominator)
                .cmp(&product(other.numerator, self.denominator));
        }

        match (self.numerator.checked_mul(other.denominator), other.numerator.checked_mul(self.denominator)) {
            (Some(left), Some(right)) => left.cmp(&right),
            _ => compare_large((self.numerator, self.denominator), (other.numerator, other.denominator)),
        }
    }
}

impl PartialOrd for Share {
    fn partial_cmp(&self, other: &Share) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Share {
    fn eq(&self, other: &Share) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for Share {}

/// Compares fractions whose cross products overflow. Like Euclid's algorithm, it compares the integer parts
/// and then the inverted remainders.
fn compare_large(mut left: (u128, u128), mut right: (u128, u128)) -> Ordering {
    loop {
        match (left.0 / left.1).cmp(&(right.0 / right.1)) {
            Ordering::Equal => {}
            unequal @ (Ordering::Less | Ordering::Greater) => return unequal,
        }
        match (left.0 % left.1, right.0 % right.1) {
            (0, 0) => return Ordering::Equal,
            (0, _) => return Ordering::Less,
            (_, 0) => return Ordering::Greater,
            // a/b < c/d exactly when d/c < b/a.
            (left_remainder, right_remainder) => {
                (left, right) = ((right.1, right_remainder), (left.1, left_remainder))
            }
        }
    }
}

/// A cursor over one tenant's queue that skips blocked groups. Steps that are never reached cost nothing.
///
/// A group is a set of steps with the same placement requirements. The cursor merges the groups in queue
/// order. A group's next step enters the merge only through `push_successor`, so omitting that call skips the
/// rest of the group.
pub(super) struct QueueCursor<'a> {
    queue: &'a Queue,
    heads: Peekable<btree_map::Iter<'a, Position, Arc<Group>>>,
    /// The next step of each group whose first step has already been served.
    successors: BTreeMap<Position, &'a Group>,
    /// The step at the cursor, or `None` at the end of the queue.
    pub(super) first: Option<(Position, PendingStep<'a>)>,
}

impl<'a> QueueCursor<'a> {
    pub(super) fn new(model: &mut ClusterModel<'a>, queue: &'a Queue) -> QueueCursor<'a> {
        let mut cursor = QueueCursor {
            queue,
            heads: queue.heads.iter().peekable(),
            successors: BTreeMap::new(),
            first: None,
        };
        cursor.skip_group(model);
        cursor
    }

    /// Advances to the next step.
    pub(super) fn skip_step(&mut self, model: &mut ClusterModel<'a>) {
        if let Some((position, pending)) = &self.first {
            self.push_successor(*position, pending.group);
        }
        self.skip_group(model);
    }

    /// Advances to the next step of a different group.
    pub(super) fn skip_group(&mut self, model: &mut ClusterModel<'a>) {
        loop {
            let Some((position, group)) = self.pop_next() else {
                self.first = None;
                return;
            };

            let (_, step) = position;
            let pending = model.pending(step, group);
            if pending.remaining >= pending.group.gang_size {
                self.first = Some((position, pending));
                return;
            }

            // This step has nothing left to place, but the next one of its group may.
            self.push_successor(position, pending.group);
        }
    }

    /// Takes the earliest step from `heads` and `successors`.
    fn pop_next(&mut self) -> Option<(Position, &'a Group)> {
        let successor = self.successors.first_key_value().map(|(position, _)| *position);
        match self.heads.next_if(|(head, _)| successor.is_none_or(|successor| **head < successor)) {
            Some((position, group)) => Some((*position, &**group)),
            None => self.successors.pop_first(),
        }
    }

    fn push_successor(&mut self, position: Position, group: &'a Group) {
        if let Some(next) = self.queue.groups[group].range((Excluded(position), Unbounded)).next() {
            self.successors.insert(*next, group);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn compare_large_matches_cross_multiplication(
            a in 0u64.., b in 1u64.., c in 0u64.., d in 1u64..,
        ) {
            let a = u128::from(a);
            let b = u128::from(b);
            let c = u128::from(c);
            let d = u128::from(d);
            prop_assert_eq!(compare_large((a, b), (c, d)), (a * d).cmp(&(c * b)));
        }
    }
}
