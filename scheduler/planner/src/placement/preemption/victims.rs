//! Victim selection: chooses the attempts to preempt for a pending task. See `docs/concepts/tenants.md` for the rules.
//!
//! An *attempt* is a running task, and a *victim* is an attempt chosen to be stopped. A *gang* is a set of
//! tasks that start and stop together. Each tenant may have a *guarantee* of capacity. What it uses above
//! that is *borrowed*, and only a tenant that borrows can be preempted.
//!
//! The preemption pass calls `find_victims` for each pending task or gang. All steps change only the
//! `ClusterModel`, a scratch copy of the cluster's free capacity and quotas:
//!
//! 1. `try_node` puts the task on a node, stops the attempts that `evaluate` allows until the task fits, and
//!    undoes all that again.
//! 2. `cheapest` picks one of the nodes on which this worked.
//! 3. `free_quota` stops further attempts if the task would exceed a limit that it shares with other tenants.
//! 4. `restore_unneeded` spares the victims that later choices have made unnecessary. For example, a task
//!    that needs 4 CPUs may first pick a victim with 1 CPU and then one with 4, so the first can keep
//!    running.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use berth_state::quota::Rule;
use berth_state::{Balance, Party};
use berth_types::command::TRANSITIONS_MAX;
use berth_types::id::{AttemptHandle, ClassHandle, ResourceHandle, StepHandle, TenantHandle};
use berth_types::model::PreemptionCause;
use berth_types::resources::Resources;
use berth_types::time::{Millis, Timestamp};

use crate::placement::cluster_model::node_set::{NodeSet, Slot};
use crate::placement::cluster_model::{ClusterModel, PendingStep, stops_slowly};
use crate::placement::fair_share::{Share, weight_of};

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
/// The search for a node stops after finding this many candidates.
const CANDIDATES_MAX: usize = 32;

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

    /// Assigns a step's next task or whole gang to nodes outside `except`, and returns the attempts to
    /// preempt. Returns `None` and leaves the model unchanged if that is impossible.
    pub(super) fn find_victims(
        &mut self,
        model: &mut ClusterModel<'a>,
        pending: &mut PendingStep<'a>,
        except: &NodeSet,
    ) -> Option<Vec<(AttemptHandle, PreemptionCause)>> {
        self.work += SEARCH_WORK;
        let tenant = pending.group.tenant;

        // Preempting other tenants cannot help a tenant that is at its own limit. Nor is anything preempted
        // if the usage exceeds a limit even without this task, as it does after the limit was lowered.
        let is_leaf = model.quotas.children(tenant).next().is_none();
        if let Some(excess) = model.excess(pending) {
            let is_own_limit = is_leaf && excess.owner == Some(tenant);
            if is_own_limit || excess.used > excess.limit {
                return None;
            }
        }

        let before = pending.assigned.len();
        let mut victims = Vec::new();
        let is_assigned =
            (0..pending.group.gang_size).all(|_| self.assign(model, pending, except, &mut victims).is_some());
        if !is_assigned || self.free_quota(model, pending, &mut victims).is_none() {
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
        Some(victims.iter().map(|victim| (victim.occupant.attempt.0, victim.decision.cause)).collect())
    }

    /// Assigns one task to the node whose victims cost least.
    fn assign(
        &mut self,
        model: &mut ClusterModel<'a>,
        pending: &mut PendingStep<'a>,
        except: &NodeSet,
        victims: &mut Vec<Victim<'a>>,
    ) -> Option<()> {
        let mut nodes = model.eligible(pending);
        nodes.remove(except);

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
            if candidates.len() >= candidates_max || !self.load(model, pending, node) {
                break;
            }

            match self.try_node(model, pending, node) {
                Some(found) => candidates.push((found, node)),
                None => self.infeasible.entry(pending.handle).or_default().set(node, true),
            }
        }

        let (found, node) = cheapest(candidates)?;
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
        // Overcommit the node, and then stop attempts until it is no longer overcommitted.
        model.hosts.allocate(node, pending.request);
        let contested = overcommitted_on(model, pending, node);
        let mut victims = Vec::new();
        let mut short = contested.clone();

        while !short.is_empty()
            && let Some(victim) =
                self.best(&[node], |occupant| evaluate(model, pending, occupant, &contested, &short))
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
        short.is_empty().then_some(victims)
    }

    /// Preempts attempts on any node until the tenant's ancestors are within their limits.
    fn free_quota(
        &mut self,
        model: &mut ClusterModel<'a>,
        pending: &PendingStep<'a>,
        victims: &mut Vec<Victim<'a>>,
    ) -> Option<()> {
        while let Some(excess) = model.excess(pending) {
            // Find the resources that a victim must hold to be of use. Under a limit on the number of running
            // tasks, any of the requested ones will do.
            let is_short = |resource: &_| {
                excess.rule == Rule::Running || model.state.resource_name(*resource) == excess.resource
            };
            let short: Vec<_> =
                pending.request.iter().map(|(resource, _)| resource).filter(is_short).collect();

            // Preempting on an unschedulable node would not add to the capacity that tenants can borrow.
            let can_help = |node: &Slot| excess.rule != Rule::Lending || model.hosts.is_schedulable(*node);
            let nodes = self.in_order(model.hosts.connected().filter(can_help));

            let victim = self.first_victim(model, pending, &nodes, |occupant| {
                if !model.quotas.is_within(occupant.tenant, excess.owner) {
                    return None;
                }
                evaluate(model, pending, occupant, &short, &short)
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
        let mut best: Option<Victim<'a>> = None;

        for &occupant in nodes.iter().flat_map(|node| &self.occupants[node]) {
            self.work += 1;
            if self.stopped.contains(&occupant.attempt.0) {
                continue;
            }

            // The decision depends only on these fields, so similar attempts are evaluated once.
            let key = (occupant.tenant, occupant.class, occupant.was_preempted, occupant.is_protected);
            let Some(decision) = *decisions.entry(key).or_insert_with(|| evaluate(&occupant)) else {
                continue;
            };

            let victim =
                Victim { is_service: occupant.is_service, is_slow: occupant.is_slow, decision, occupant };
            if best.is_none_or(|best| victim < best) {
                best = Some(victim);
            }
        }

        self.work += decisions.len() * EVALUATE_WORK;
        best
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
    services: usize,
    has_slow: bool,
}

impl LastResorts {
    fn among(victims: &[Victim<'_>]) -> LastResorts {
        LastResorts {
            services: victims.iter().filter(|victim| victim.is_service).count(),
            has_slow: victims.iter().any(|victim| victim.is_slow),
        }
    }
}

/// Chooses among nodes, each with the victims that make room on it. Priorities are compared only within a tenant, so
/// that a tenant cannot shift preemptions to others by raising its own.
///
/// The criteria are, in order: the fewest services, no attempt that is slow to stop, no victim of a higher
/// priority than its tenant would lose on another node, and the fewest attempts.
fn cheapest(candidates: Vec<(Vec<Victim<'_>>, Slot)>) -> Option<(Vec<Victim<'_>>, Slot)> {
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
        let attempts: u32 = occupants().map(|occupant| occupant.attempts).sum();
        (inverts_priority, attempts, victims.first().copied())
    })
}

/// Returns those of the task's requested resources that are overcommitted on a node.
pub(super) fn overcommitted_on(
    model: &ClusterModel<'_>,
    pending: &PendingStep<'_>,
    node: Slot,
) -> Vec<ResourceHandle> {
    pending
        .request
        .iter()
        .map(|(resource, _)| resource)
        .filter(|resource| model.hosts.free(node, *resource) < 0)
        .collect()
}

/// After a preemption, the next attempt is protected from fair-share preemption for this long. The period
/// doubles with each attempt.
const PROTECTION: Millis = Millis::from_secs(600);

/// A live attempt on a node. Within a tenant, the attempt that sorts first is preempted first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Occupant<'a> {
    /// The queue rank, in which 0 is placed first. Reversed, a greater value means a higher priority.
    rank: Reverse<u8>,
    /// The number of attempts that stop with this one, including itself.
    attempts: u32,
    placed: Reverse<Timestamp>,
    pub(in crate::placement) request: &'a Resources,
    pub(in crate::placement) attempt: Reverse<AttemptHandle>,
    pub(in crate::placement) tenant: TenantHandle,
    pub(in crate::placement) class: ClassHandle,
    is_service: bool,
    pub(super) is_slow: bool,
    /// Whether the previous attempt was preempted.
    pub(super) was_preempted: bool,
    /// Whether the previous attempt was preempted and this one is still protected from fair-share preemption.
    pub(super) is_protected: bool,
}

/// A candidate for preemption. The candidate that sorts first is preempted first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Victim<'a> {
    is_service: bool,
    pub(super) is_slow: bool,
    pub(super) decision: Decision,
    pub(in crate::placement) occupant: Occupant<'a>,
}

/// Why an attempt may be preempted. Reclaims sort first, and then the tenants that borrow the most.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Decision {
    pub(in crate::placement) cause: PreemptionCause,
    /// The weighted shares of usage above the guarantee: first for the victim's branch of the tenant tree,
    /// then for its own tenant.
    borrowed: Reverse<(Share, Share)>,
}

impl<'a> Occupant<'a> {
    /// Returns the attempts that stop with this one, each with its node.
    fn members(&self, model: &ClusterModel<'_>) -> Vec<(AttemptHandle, Option<Slot>)> {
        let members = model.state.stopped_together(self.attempt.0).into_iter();
        members.map(|attempt| (attempt, model.hosts.slot(model.state.attempt(attempt).node))).collect()
    }

    pub(in crate::placement) fn of(
        model: &ClusterModel<'a>,
        handle: AttemptHandle,
        now: Timestamp,
    ) -> Occupant<'a> {
        let state = model.state;
        let attempt = state.attempt(handle);
        let step = state.step_of_attempt(handle);
        let run = state.run(step.run);

        let was_preempted =
            attempt.previous.get().is_some_and(|before| state.tables().preemptions().get(&before).is_some());
        // The second attempt is the first that can follow a preemption.
        let doublings = attempt.number.saturating_sub(2);
        let protection = Millis(PROTECTION.0.saturating_mul(2u64.saturating_pow(doublings)));

        Occupant {
            attempts: if state.task_spec(step).placement.gang { step.live } else { 1 },
            rank: Reverse(run.queue_rank(state.spec(run.spec).priority)),
            placed: Reverse(attempt.placed),
            request: &state.class(attempt.class).resources,
            attempt: Reverse(handle),
            tenant: state.tenant_of_step(step),
            class: attempt.class,
            is_service: state.is_service_attempt(handle),
            is_slow: stops_slowly(state, handle),
            was_preempted,
            is_protected: was_preempted && now < attempt.placed + protection,
        }
    }
}

/// Decides whether an attempt may be preempted. `contested` lists the resources that were insufficient when
/// the search started, and `short` lists those that still are.
///
/// The occupant's side must be borrowing a missing resource for which the pending task's side has a
/// guarantee. Then there are two grounds for preemption, and the result is `None` if neither applies:
///
/// - `Reclaim`: the pending side stays within its guarantee, even with the new task.
/// - `FairShare`: the pending side would borrow too, but a smaller weighted share than the occupant's side.
pub(super) fn evaluate(
    model: &ClusterModel<'_>,
    pending: &PendingStep<'_>,
    occupant: &Occupant<'_>,
    contested: &[ResourceHandle],
    short: &[ResourceHandle],
) -> Option<Decision> {
    let quotas = &model.quotas;
    let tenant = pending.group.tenant;

    // Tenants form a tree. Compare the two subtrees just below the common ancestor: for teams in different
    // departments, those are the departments. "Ours" is the side of the pending task.
    let our_side = quotas.side(tenant, occupant.tenant).last()?;
    let their_side = quotas.side(occupant.tenant, tenant).last()?;
    let mut ours = quotas.balance(our_side).clone();
    let theirs = quotas.balance(their_side);

    let borrows_needed_resource = short.iter().any(|&resource| {
        occupant.request.get(resource) > 0
            && ours.guarantee.get(resource) > 0
            && quotas.borrows(occupant.tenant, tenant, resource)
    });
    if !borrows_needed_resource {
        return None;
    }

    ours.used.add(&pending.request.times(pending.group.gang_size));
    let share = |balance, party| Share::borrowed(balance, model.hosts.total(), weight_of(model.state, party));
    let borrowed = share(theirs, their_side);

    // Ignore the resources for which neither side has a guarantee, since any use of those is borrowing.
    let mut guaranteed = contested
        .iter()
        .filter(|&&resource| ours.guarantee.get(resource) > 0 || theirs.guarantee.get(resource) > 0);
    let stays_within_guarantee = guaranteed.all(|resource| ours.borrowed(*resource) == 0);
    let cause = if stays_within_guarantee {
        if occupant.was_preempted && may_cause_cycle(model, pending, &ours) {
            return None;
        }
        PreemptionCause::Reclaim
    } else {
        if occupant.is_protected || share(&ours, our_side) >= borrowed {
            return None;
        }
        PreemptionCause::FairShare
    };

    let own = share(quotas.balance(Party::Own(occupant.tenant)), Party::Tree(occupant.tenant));
    Some(Decision { cause, borrowed: Reverse((borrowed, own)) })
}

/// Returns whether the next task was preempted before and would again borrow resources that other tenants can
/// reclaim. Three such tasks could preempt each other forever.
fn may_cause_cycle(model: &ClusterModel<'_>, pending: &PendingStep<'_>, after: &Balance) -> bool {
    let state = model.state;
    let guaranteed = model.quotas.guaranteed();
    let next = state.index().ready_tasks_of(pending.step).next();
    let previous = next.and_then(|task| state.task(task).latest_attempt());
    let was_preempted = previous.is_some_and(|attempt| state.tables().preemptions().get(&attempt).is_some());
    if !was_preempted {
        return false;
    }

    pending.request.iter().any(|(resource, _)| {
        after.borrowed(resource) > 0 && guaranteed.get(resource) > after.guarantee.get(resource)
    })
}
