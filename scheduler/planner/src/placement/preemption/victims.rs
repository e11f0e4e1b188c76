//! Victim selection: chooses the attempts to preempt for a pending task. See `docs/design/placement.md#preemption` for the rules.
//!
//! An *attempt* is a running task, and a *victim* is an attempt chosen to be stopped. A *gang* is a set of
//! tasks that start and stop together. Each tenant may have a *guarantee* of capacity. What it uses above
//! that is *borrowed*. Only work within a guarantee preempts, and only a tenant that borrows is preempted.
//!
//! The preemption pass calls `find_victims` for each pending task or gang. All steps change only the
//! `ClusterModel`, a scratch copy of the cluster's free capacity and quotas:
//!
//! 1. `free_quota` stops attempts if the task would exceed a limit that it shares with other tenants.
//! 2. `try_node` puts the task on a node, stops the attempts that `evaluate` allows until the task fits, and
//!    undoes all that again.
//! 3. `cheapest` picks one of the nodes on which this worked.
//! 4. `restore_unneeded` spares the victims that later choices have made unnecessary. For example, a task
//!    that needs 4 CPUs may first pick a victim with 1 CPU and then one with 4, so the first can keep
//!    running.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use berth_state::quota::Rule;
use berth_state::{Balance, Shortage};
use berth_types::command::TRANSITIONS_MAX;
use berth_types::id::{AttemptHandle, ClassHandle, StepHandle, TenantHandle};
use berth_types::resources::Resources;
use berth_types::time::Timestamp;

use crate::placement::cluster_model::node_set::{NodeSet, Slot};
use crate::placement::cluster_model::{ClusterModel, PendingStep, stops_slowly};

/// The work budget of one pass, in attempts examined. The leader is blocked while the pass runs.
const WORK_MAX: usize = 300_000;
/// The larger work budget that applies once a gang's first task is assigned, since a partially assigned gang
/// is useless.
const GANG_WORK_MAX: usize = 10 * WORK_MAX;
/// The work budget consumed by loading one attempt.
const READ_WORK: usize = 10;
/// The work budget consumed by comparing two tenants.
const EVALUATE_WORK: usize = 20;
/// The work budget consumed by starting a search.
const SEARCH_WORK: usize = 250;
/// Once a pass has used an eighth of its budget, the search for a node stops after finding this many candidates.
const CANDIDATES_MAX: usize = 32;
/// The fixed-point representation of 1, for fractions of the cluster and of a shortfall.
const WHOLE: u128 = 1 << 32;

/// The victim search state of one preemption pass.
#[derive(Default)]
pub(super) struct VictimSearch<'a> {
    /// The attempts that could be stopped, for each node that has been loaded so far.
    occupants: BTreeMap<Slot, Vec<Occupant<'a>>>,
    /// The attempts that are currently stopped in the model: the victims and the other members of their
    /// gangs.
    stopped: BTreeSet<AttemptHandle>,
    /// The victims of all successful searches.
    victims: Vec<Victim<'a>>,
    /// For each step, the nodes on which preemption cannot free enough capacity.
    infeasible: BTreeMap<StepHandle, NodeSet>,
    /// The part of the work budget that has been spent.
    work: usize,
    now: Timestamp,
    /// The node at which searches start. It advances when the budget runs out, so that every node is
    /// eventually reached.
    pub(in crate::placement) start: Slot,
}

impl<'a> VictimSearch<'a> {
    pub(in crate::placement) fn new(start: Slot, now: Timestamp) -> VictimSearch<'a> {
        VictimSearch { start, now, ..VictimSearch::default() }
    }

    pub(super) fn is_exhausted(&self) -> bool {
        self.work >= WORK_MAX || self.stopped.len() >= TRANSITIONS_MAX
    }

    pub(super) fn is_half_used(&self) -> bool {
        self.work >= WORK_MAX / 2
    }

    /// Finishes the search and returns the attempts that still have to be preempted. An attempt chosen later
    /// may have freed enough capacity for an earlier task too.
    pub(in crate::placement) fn finish(mut self, model: &mut ClusterModel<'a>) -> BTreeSet<AttemptHandle> {
        for victim in std::mem::take(&mut self.victims).iter().rev() {
            let Occupant { tenant, request, class, attempts, .. } = victim.occupant;
            let mut needed: BTreeMap<Slot, Resources> = BTreeMap::new();
            for node in victim.occupant.members(model).into_iter().filter_map(|(_, node)| node) {
                needed.entry(node).or_default().add(request);
            }

            let fits = needed.iter().all(|(node, amounts)| model.hosts.fits(*node, amounts));
            if fits && model.quota(tenant).excess(model.state.class(class).claim(), attempts).is_none() {
                self.restore(model, victim);
            }
        }
        self.stopped
    }

    /// Assigns a step's next task or whole gang to nodes, and returns the attempts to
    /// preempt. Returns `None` and leaves the model unchanged if that is impossible.
    pub(super) fn find_victims(
        &mut self,
        model: &mut ClusterModel<'a>,
        pending: &mut PendingStep<'a>,
    ) -> Option<Vec<AttemptHandle>> {
        self.work += SEARCH_WORK;
        let tenant = pending.group.tenant;

        // Preempting other tenants cannot help a tenant that is at its own limit. Nor is anything preempted
        // if the usage exceeds a limit even without this task, as it does after the limit was lowered.
        let is_leaf = model.quotas.children(tenant).next().is_none();
        if let Some(excess) = model.excess(pending) {
            let is_own_limit = is_leaf && excess.owner == tenant;
            if is_own_limit || excess.used > excess.limit {
                return None;
            }
        }

        let before = pending.assigned.len();
        let mut victims = Vec::new();

        // Quota comes first, because its victims may also leave room on a node.
        let is_assigned = self.free_quota(model, pending, &mut victims).is_some()
            && (1..=pending.group.gang_size)
                .rev()
                .all(|left| self.assign(model, pending, left, &mut victims).is_some());
        if !is_assigned {
            for victim in &victims {
                self.restore(model, victim);
            }
            model.unassign(pending, before);
            return None;
        }

        // A victim is spared if, with it running again, the limits hold and the new tasks fit on their nodes.
        self.restore_unneeded(model, &mut victims, |model, node| {
            if model.excess(pending).is_some() {
                return false;
            }

            let has_new_task = pending.assigned[before..].contains(&node);
            !has_new_task || overcommitted_on(model, pending, node).is_empty()
        });

        model.charge(pending, pending.group.gang_size);
        self.victims.extend(&victims);
        Some(victims.iter().map(|victim| victim.occupant.attempt.0).collect())
    }

    /// Assigns one task to the node whose victims cost least. `left` counts it and the rest of its gang.
    fn assign(
        &mut self,
        model: &mut ClusterModel<'a>,
        pending: &mut PendingStep<'a>,
        left: u32,
        victims: &mut Vec<Victim<'a>>,
    ) -> Option<()> {
        let mut nodes = model.eligible(pending);

        // No victim is needed if some node has room already.
        if let Some(node) = model.choose(pending, nodes.clone()) {
            model.assign(pending, node);
            return Some(());
        }

        nodes.remove(self.infeasible.entry(pending.handle).or_default());
        let mut candidates = Vec::new();
        for node in self.in_order(nodes.iter()) {
            // When the budget runs low, take the first feasible node.
            let candidates_max = if self.is_half_used() { 1 } else { CANDIDATES_MAX };
            let has_enough = self.work >= WORK_MAX / 8 && candidates.len() >= candidates_max;
            if has_enough || !self.load(model, pending, node) {
                break;
            }

            match self.try_node(model, pending, node) {
                Some(found) => candidates.push((found, node)),
                None => self.infeasible.entry(pending.handle).or_default().set(node, true),
            }
        }

        let (found, node) = cheapest(candidates, pending.request, left)?;
        for victim in &found {
            self.stop(model, victim);
        }
        victims.extend(found);
        model.assign(pending, node);
        Some(())
    }

    /// Returns the victims needed to fit one task on a node, leaving the model unchanged.
    fn try_node(
        &mut self,
        model: &mut ClusterModel<'a>,
        pending: &PendingStep<'a>,
        node: Slot,
    ) -> Option<Vec<Victim<'a>>> {
        match self.make_room(model, pending, node, false) {
            Ok(victims) => Some(victims),
            Err(tried) if tried.is_empty() => None,
            // Small victims can use up all that their tenant borrows, although one large victim would be enough.
            Err(_) => self.make_room(model, pending, node, true).ok(),
        }
    }

    /// Chooses victims on a node one at a time. With `starts_large`, the first is larger than what its tenant borrows.
    /// Fails with the victims so far if they are not enough.
    fn make_room(
        &mut self,
        model: &mut ClusterModel<'a>,
        pending: &PendingStep<'a>,
        node: Slot,
        starts_large: bool,
    ) -> Result<Vec<Victim<'a>>, Vec<Victim<'a>>> {
        // Overcommit the node, and then stop attempts until it is no longer overcommitted.
        model.hosts.allocate(node, pending.request);
        let mut short = overcommitted_on(model, pending, node);
        let shortage = Shortage::of(short.iter().map(|(resource, _)| resource));
        let mut victims = Vec::new();

        while !short.is_empty()
            && let Some(victim) = self.best(&[node], |occupant| {
                let decision = evaluate(model, pending, occupant, &shortage, &short)?;
                let is_too_small = starts_large && victims.is_empty() && !decision.breaks_guarantee;
                (!is_too_small).then_some(decision)
            })
        {
            self.stop(model, &victim);
            victims.push(victim);
            short = overcommitted_on(model, pending, node);
        }

        if short.is_empty() && victims.len() > 1 {
            self.restore_unneeded(model, &mut victims, |model, _| {
                overcommitted_on(model, pending, node).is_empty()
            });
        }

        for victim in &victims {
            self.restore(model, victim);
        }
        model.hosts.release(node, pending.request);
        if short.is_empty() { Ok(victims) } else { Err(victims) }
    }

    /// Preempts attempts on any node until the tenant's ancestors are within their limits.
    fn free_quota(
        &mut self,
        model: &mut ClusterModel<'a>,
        pending: &PendingStep<'a>,
        victims: &mut Vec<Victim<'a>>,
    ) -> Option<()> {
        while let Some(excess) = model.excess(pending) {
            let shortage = Shortage::under_limit(model.state, &excess, pending.request);
            let missing = |resource| match excess.rule {
                Rule::Limit => (resource, excess.used.saturating_add(excess.requested) - excess.limit),
                // Any victim makes room for one task.
                Rule::Running => (resource, 1),
            };
            let short: Resources = shortage.iter().map(missing).collect();

            let nodes = self.in_order(model.hosts.connected());
            let victim = self.first_victim(model, pending, &nodes, |occupant| {
                if !model.quotas.is_within(occupant.tenant, Some(excess.owner)) {
                    return None;
                }
                evaluate(model, pending, occupant, &shortage, &short)
            })?;
            self.stop(model, &victim);
            victims.push(victim);
        }
        Some(())
    }

    /// Searches the nodes in batches, and returns the best victim of the first batch that has one. Gives up when the budget
    /// is exhausted.
    fn first_victim(
        &mut self,
        model: &ClusterModel<'a>,
        pending: &PendingStep<'a>,
        nodes: &[Slot],
        evaluate: impl Fn(&Occupant<'a>) -> Option<Decision>,
    ) -> Option<Victim<'a>> {
        for batch in nodes.chunks(CANDIDATES_MAX) {
            if !batch.iter().all(|node| self.load(model, pending, *node)) {
                return None;
            }
            if let Some(victim) = self.best(batch, &evaluate) {
                return Some(victim);
            }
        }
        None
    }

    /// Removes the victims that turn out to be unnecessary, last one first, and restores them in the model.
    /// `fits` is called with each of the victim's nodes to check whether the task still fits.
    fn restore_unneeded(
        &mut self,
        model: &mut ClusterModel<'a>,
        victims: &mut Vec<Victim<'a>>,
        fits: impl Fn(&ClusterModel<'a>, Slot) -> bool,
    ) {
        for at in (0..victims.len()).rev() {
            self.restore(model, &victims[at]);

            let members = victims[at].occupant.members(model);
            let is_unneeded = members.into_iter().filter_map(|(_, node)| node).all(|node| fits(model, node));
            if is_unneeded {
                victims.remove(at);
            } else {
                self.stop(model, &victims[at]);
            }
        }
    }

    /// Returns the best attempt to preempt on these nodes, whose attempts must already be loaded.
    fn best(
        &mut self,
        nodes: &[Slot],
        evaluate: impl Fn(&Occupant<'a>) -> Option<Decision>,
    ) -> Option<Victim<'a>> {
        let mut decisions = BTreeMap::new();
        let mut by_tenant: BTreeMap<TenantHandle, Victim<'a>> = BTreeMap::new();

        for &occupant in nodes.iter().flat_map(|node| &self.occupants[node]) {
            self.work += 1;
            if self.stopped.contains(&occupant.attempt.0) {
                continue;
            }

            // The decision depends only on these fields, so similar attempts are evaluated once.
            let key = (occupant.tenant, occupant.class, occupant.attempts, occupant.was_preempted);
            let Some(decision) = *decisions.entry(key).or_insert_with(|| evaluate(&occupant)) else {
                continue;
            };

            // Priorities are compared only within a tenant.
            let victim = Victim { decision, occupant };
            let order =
                |victim: &Victim<'_>| (LastResorts::among(&[*victim]), victim.occupant.rank, victim.cost());
            let best = by_tenant.entry(occupant.tenant).or_insert(victim);
            if order(&victim) < order(best) {
                *best = victim;
            }
        }

        self.work += decisions.len() * EVALUATE_WORK;
        by_tenant.into_values().min_by_key(|victim| (LastResorts::among(&[*victim]), victim.cost()))
    }

    /// Rotates nodes that are in ascending order, so that they begin at `start`.
    fn in_order(&self, nodes: impl Iterator<Item = Slot>) -> Vec<Slot> {
        let mut nodes: Vec<Slot> = nodes.collect();
        let first = nodes.partition_point(|node| *node < self.start);
        nodes.rotate_left(first);
        nodes
    }

    /// Loads a node's attempts. Returns false if the budget is exhausted.
    fn load(&mut self, model: &ClusterModel<'a>, pending: &PendingStep<'a>, node: Slot) -> bool {
        let is_partial_gang = pending.group.gang_size > 1 && !pending.assigned.is_empty();
        let work_max = if is_partial_gang { GANG_WORK_MAX } else { WORK_MAX };
        if self.work >= work_max {
            self.start = node;
            return false;
        }

        self.work += READ_WORK;
        self.occupants.entry(node).or_insert_with(|| {
            let index = model.state.index();
            let mut occupants = Vec::new();
            for attempt in index.attempts_on(model.hosts.handle(node)) {
                self.work += READ_WORK;
                if !index.stopping().contains(&attempt) {
                    occupants.push(Occupant::of(model, attempt, self.now));
                }
            }
            occupants
        });
        true
    }

    /// Frees the capacity and quota of a victim, and of the rest of its gang, in the model.
    fn stop(&mut self, model: &mut ClusterModel<'a>, Victim { occupant, .. }: &Victim<'a>) {
        for (attempt, node) in occupant.members(model) {
            self.work += 1;
            self.stopped.insert(attempt);
            model.quotas.release(occupant.tenant, model.state.class(occupant.class).claim());
            if let Some(node) = node {
                model.hosts.release(node, occupant.request);
            }
        }
    }

    /// Undoes [`VictimSearch::stop`].
    fn restore(&mut self, model: &mut ClusterModel<'a>, Victim { occupant, .. }: &Victim<'a>) {
        for (attempt, node) in occupant.members(model) {
            self.work += 1;
            self.stopped.remove(&attempt);
            model.quotas.allocate(occupant.tenant, model.state.class(occupant.class).claim(), 1);
            if let Some(node) = node {
                model.hosts.allocate(node, occupant.request);
            }
        }
    }
}

/// The victims that are preempted only if there is no other choice. The value that sorts first is preferred.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct LastResorts {
    breaks_guarantee: bool,
    services: usize,
    has_slow: bool,
}

impl LastResorts {
    fn among(victims: &[Victim<'_>]) -> LastResorts {
        LastResorts {
            breaks_guarantee: victims.iter().any(|victim| victim.decision.breaks_guarantee),
            services: victims.iter().filter(|victim| victim.occupant.is_service).count(),
            has_slow: victims.iter().any(|victim| victim.occupant.is_slow),
        }
    }
}

/// Chooses among nodes, each with the victims that make room on it. Priorities are compared only within a tenant, so
/// that a tenant cannot shift preemptions to others by raising its own.
///
/// The criteria are, in order: no tenant that falls below its guarantee, the fewest services, no attempt that is slow
/// to stop, no victim of a higher priority than its tenant would lose on another node, and the least work lost.
/// `left` tasks with this `request` have yet to be assigned.
fn cheapest<'a>(
    candidates: Vec<(Vec<Victim<'a>>, Slot)>,
    request: &Resources,
    left: u32,
) -> Option<(Vec<Victim<'a>>, Slot)> {
    let fewest = candidates.iter().map(|(victims, _)| LastResorts::among(victims)).min()?;
    let candidates: Vec<_> =
        candidates.into_iter().filter(|(victims, _)| LastResorts::among(victims) == fewest).collect();

    // For each tenant, take the highest priority that it would lose on each node, and keep the lowest of
    // those. If it would lose priorities 1 and 7 on one node and 3 on another, the result is 3, and choosing
    // the first node would be a priority inversion.
    let mut sufficient = BTreeMap::new();
    for (victims, _) in &candidates {
        let mut highest = BTreeMap::new();
        for Victim { occupant, .. } in victims {
            let rank = highest.entry(occupant.tenant).or_insert(occupant.rank);
            *rank = occupant.rank.max(*rank);
        }
        for (tenant, rank) in highest {
            let lowest = sufficient.entry(tenant).or_insert(rank);
            *lowest = rank.min(*lowest);
        }
    }

    candidates.into_iter().min_by_key(|(victims, _)| {
        let occupants = || victims.iter().map(|victim| &victim.occupant);
        let inverts_priority = occupants().any(|occupant| occupant.rank > sufficient[&occupant.tenant]);

        // A victim that frees more than one task needs also makes room for the rest of a gang.
        let lost: u128 = occupants().map(|occupant| occupant.work / occupant.room_for(request, left)).sum();
        (inverts_priority, lost, victims.first().map(|victim| victim.occupant.attempt))
    })
}

/// Returns by how much each of the task's requested resources is overcommitted on a node.
pub(super) fn overcommitted_on(model: &ClusterModel<'_>, pending: &PendingStep<'_>, node: Slot) -> Resources {
    let missing = pending.request.iter().filter_map(|(resource, _)| {
        let amount = u64::try_from(-model.hosts.free(node, resource)).ok()?;
        (amount > 0).then_some((resource, amount))
    });
    missing.collect()
}

/// A live attempt on a node.
#[derive(Clone, Copy)]
struct Occupant<'a> {
    /// The queue rank, in which 0 is placed first. Reversed, a greater value means a higher priority.
    rank: Reverse<u8>,
    /// The number of attempts that stop with this one, including itself.
    attempts: u32,
    /// The work that is lost if they stop: their dominant share of the cluster, times their age.
    work: u128,
    request: &'a Resources,
    /// Among equal attempts, the latest is preempted first.
    attempt: Reverse<AttemptHandle>,
    tenant: TenantHandle,
    class: ClassHandle,
    is_service: bool,
    is_slow: bool,
    /// Whether the previous attempt was preempted.
    was_preempted: bool,
}

/// A candidate for preemption.
#[derive(Clone, Copy)]
struct Victim<'a> {
    decision: Decision,
    occupant: Occupant<'a>,
}

impl Victim<'_> {
    /// Returns the work lost for each unit of the shortfall that is covered, and a tiebreaker.
    fn cost(&self) -> (u128, Reverse<AttemptHandle>) {
        (self.occupant.work.saturating_mul(WHOLE) / self.decision.covered.max(1), self.occupant.attempt)
    }
}

/// The effects of preempting an attempt.
#[derive(Clone, Copy)]
struct Decision {
    /// Whether it is larger than what its tenant borrows.
    breaks_guarantee: bool,
    /// The parts of the shortfall that it covers, summed over the resources.
    covered: u128,
}

impl<'a> Occupant<'a> {
    fn of(model: &ClusterModel<'a>, handle: AttemptHandle, now: Timestamp) -> Occupant<'a> {
        let state = model.state;
        let attempt = state.attempt(handle);
        let step = state.step_of_attempt(handle);
        let run = state.run(step.run);
        let request = &state.class(attempt.class).resources;
        let attempts = if state.task_spec(step).placement.gang { step.live } else { 1 };

        // Even an attempt that has just started counts by its size.
        let age_ms = u128::from(now.since(attempt.placed).0) + 1;
        let parts = request.iter().map(|(resource, amount)| part(amount, model.hosts.total().get(resource)));
        let share = parts.max().unwrap_or(0).max(1);

        Occupant {
            rank: Reverse(run.queue_rank(state.spec(run.spec).priority)),
            attempts,
            work: share * u128::from(attempts) * age_ms,
            request,
            attempt: Reverse(handle),
            tenant: state.tenant_of_step(step),
            class: attempt.class,
            is_service: state.is_service_attempt(handle),
            is_slow: stops_slowly(state, handle),
            was_preempted: attempt
                .previous
                .get()
                .is_some_and(|before| state.tables().preemptions().get(&before).is_some()),
        }
    }

    /// Returns the attempts that stop with this one, each with its node.
    fn members(&self, model: &ClusterModel<'_>) -> Vec<(AttemptHandle, Option<Slot>)> {
        let members = model.state.stopped_together(self.attempt.0).into_iter();
        members.map(|attempt| (attempt, model.hosts.slot(model.state.attempt(attempt).node))).collect()
    }

    /// Returns for how many tasks with this request the attempt and its gang make room, from 1 to `tasks_max`.
    fn room_for(&self, request: &Resources, tasks_max: u32) -> u128 {
        let freed = self.request.times(self.attempts);
        let counts = request.iter().filter_map(|(resource, amount)| freed.get(resource).checked_div(amount));
        counts.min().unwrap_or(1).clamp(1, tasks_max.into()).into()
    }
}

/// Returns `amount` as a part of `total`, up to [`WHOLE`].
fn part(amount: u64, total: u64) -> u128 {
    (u128::from(amount.min(total)) * WHOLE).checked_div(total.into()).unwrap_or(0)
}

/// Decides whether an attempt may be preempted. `shortage` has the resources that were insufficient when the search
/// started, and `short` the amounts that are still missing.
///
/// The pending task must be within a guarantee that does not also contain the occupant, and the occupant must be
/// borrowing a missing resource that this guarantee names. Once those are free, borrowed CPU and memory come along,
/// unless the occupant runs within a guarantee itself.
fn evaluate(
    model: &ClusterModel<'_>,
    pending: &PendingStep<'_>,
    occupant: &Occupant<'_>,
    shortage: &Shortage,
    short: &Resources,
) -> Option<Decision> {
    let quotas = &model.quotas;
    let tenant = pending.group.tenant;

    // The highest guarantor includes the guarantees of all lower ones, so it names the most resources.
    let guarantors = quotas.side(tenant, occupant.tenant);
    let guarantor =
        guarantors.filter(|party| model.is_within_guarantee(*party, pending.group, shortage)).last()?;
    let ours = quotas.balance(guarantor);

    let claim = model.state.class(occupant.class).claim();
    let mut decision = Decision { breaks_guarantee: false, covered: 0 };
    let lacks_named = short.iter().any(|(resource, _)| ours.guarantee.get(resource) > 0);
    let may_come_along = !lacks_named && !runs_within_guarantee(model, occupant, tenant);
    let mut is_reclaimed = false;
    for (resource, missing) in short.iter() {
        let held = shortage.claimed(claim, resource);
        if held == 0 {
            continue;
        }

        // Do not take what the victim holds within its guarantee, unless the preemptor has a guarantee for it too.
        let borrowed = shortage.borrowed(quotas, occupant.tenant, tenant, resource);
        let is_ours = ours.guarantee.get(resource) > 0;
        if borrowed == 0 && !is_ours {
            return None;
        }

        is_reclaimed |= borrowed > 0 && (is_ours || may_come_along);
        decision.breaks_guarantee |= held.saturating_mul(occupant.attempts.into()) > borrowed;
        decision.covered += part(held, missing);
    }

    if !is_reclaimed || (occupant.was_preempted && may_cause_cycle(model, pending, ours)) {
        return None;
    }
    Some(decision)
}

/// Returns whether a guarantee that does not contain the `rival` names some of an attempt's resources, and covers all of
/// those. Its other resources came along, and two such attempts would take them from each other forever.
fn runs_within_guarantee(model: &ClusterModel<'_>, occupant: &Occupant<'_>, rival: TenantHandle) -> bool {
    model.quotas.side(occupant.tenant, rival).any(|party| {
        let balance = model.quotas.balance(party);
        let requested = occupant.request.iter().map(|(resource, _)| resource);
        let mut named = requested.filter(|resource| balance.guarantee.get(*resource) > 0).peekable();
        named.peek().is_some() && named.all(|resource| balance.borrowed(resource) == 0)
    })
}

/// Returns whether the next task was preempted before and would again borrow resources that other tenants can
/// reclaim. Three such tasks could preempt each other forever.
fn may_cause_cycle(model: &ClusterModel<'_>, pending: &PendingStep<'_>, ours: &Balance) -> bool {
    let state = model.state;
    let guaranteed = model.quotas.guaranteed();
    let next = state.index().ready_tasks_of(pending.step).next();
    let previous = next.and_then(|task| state.task(task).latest_attempt());
    let was_preempted = previous.is_some_and(|attempt| state.tables().preemptions().get(&attempt).is_some());
    if !was_preempted {
        return false;
    }

    pending.request.times(pending.group.gang_size).iter().any(|(resource, amount)| {
        amount > ours.unused(resource) && guaranteed.get(resource) > ours.guarantee.get(resource)
    })
}
