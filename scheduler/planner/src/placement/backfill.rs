//! Backfilling, after EASY (Lifka, "The ANL/IBM SP Scheduling System", JSSPP 1995); see `docs/adr/0170`.
//!
//! A large task would starve if small ones took every bit of capacity as it became free. A *step* (a set of
//! identical tasks) that does not fit therefore reserves the capacity that will be free first. A later task
//! may use that capacity only if it is expected to finish before it is needed. If a reserved node will be
//! free in 30 minutes, a task with a timeout of 20 minutes may start there, and one with an hour may not.
//!
//! Every placement pass has its own `Backfill`, and chooses the nodes anew within a budget. It reports the
//! steps that do not fit with `add_blocked`, turns them into reservations with `reserve`, and checks later
//! tasks with `refuse_quota` and `closed_to`.
//!
//! - A *hold* is a reservation within one pass.
//! - A hold *keeps its turn* if it has turned a task away, or needs several running tasks to finish. It is
//!   then *recorded* in the replicated state, so that later passes serve it first and every server can
//!   explain it.
//! - A hold is *stalled* if the tasks in its way may never finish. It then lets tasks of unknown duration in,
//!   instead of keeping capacity idle indefinitely.

mod forecast;
mod history;
mod quota;
mod recorded;

use std::cell::OnceCell;
use std::collections::BTreeMap;

use berth_state::quota::Quota;
use berth_state::{Party, QuotaTree, Shortage, State};
use berth_types::id::{NodeHandle, StepHandle, TenantHandle};
use berth_types::model::{Reservation, ReservationKind};
use berth_types::resources::Resources;
use berth_types::time::{Millis, Timestamp};

use super::cluster_model::demand::Group;
use super::cluster_model::node_set::{NodeSet, Slot};
use super::cluster_model::{ClusterModel, Grant, PendingStep};
use forecast::{Forecast, Forecaster};
pub(crate) use recorded::Withholding;

/// The bounds of the duration that is assumed for a task without a timeout.
const PATIENCE_MIN: Millis = Millis::from_secs(600);
const PATIENCE_MAX: Millis = Millis::from_secs(24 * 3600);
/// Beyond the first reservation, all together may request at most a quarter of the cluster's total of a
/// resource.
const RESERVED_PARTS: u64 = 4;
/// The maximum number of reservations of each [`HoldKind`]. Stalled ones count only within their top-level tenant.
const RESERVATIONS_MAX: usize = 16;
/// The maximum numbers of reservations of one kind, stalled or not, for one group of tenants and for the cluster.
const TENANT_HOLDS_MAX: usize = 4;
const HOLDS_MAX: usize = 64;
/// The number of one tenant's groups that a pass examines. Some of them may never fit.
const GROUPS_EXAMINED: usize = 16;
/// The nodes that a forecast reads grow with the gang, so it counts as one search for each this many tasks.
const TASKS_PER_SEARCH: u32 = 256;

/// The reservations of one pass.
pub(super) struct Backfill<'a> {
    now: Timestamp,
    holds: Vec<Hold<'a>>,
    /// The blocked steps that have yet to reserve. That is put off until another task fits, so that a pass over a full
    /// cluster stays cheap.
    blocked: Vec<Blocked<'a>>,
    /// The number of each tenant's groups that this pass has examined.
    examined: BTreeMap<TenantHandle, usize>,
    /// The number of searches that the pass may still make for steps without a recorded reservation.
    searches_left: usize,
    /// The number of tasks with a recorded reservation for which the pass may still look for better nodes.
    movable_tasks: usize,
    /// The expected wait at which a reservation stalls. Like the following fields, it is computed on first use.
    patience: OnceCell<Millis>,
    /// What services hold on each node.
    services: OnceCell<BTreeMap<NodeHandle, Resources>>,
    /// The quota usage of the cluster if only services were running.
    idle: OnceCell<QuotaTree>,
}

struct Blocked<'a> {
    step: StepHandle,
    group: &'a Group,
    recorded: Option<&'a Reservation>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum HoldKind {
    Nodes,
    /// The step is over a limit, and reserves only quota.
    Quota,
}

/// A reservation, and what it withholds from other tasks.
struct Hold<'a> {
    kind: HoldKind,
    top_level_tenant: TenantHandle,
    /// The tenant whose limit the step waits for.
    limit_owner: Option<TenantHandle>,
    step: StepHandle,
    group: &'a Group,
    reservation: Reservation,
    /// Whether the step needs to keep its turn. Otherwise it competes again in the next pass, so that fair sharing alone
    /// orders tasks of equal size.
    keeps_turn: bool,
    /// Whether the wait is expected to be so long that tasks of unknown duration may use the capacity.
    is_stalled: bool,
    eligible: NodeSet,
    forecast: Forecast,
}

/// A step whose reservation is to be recorded.
pub(super) struct Waiter {
    pub(super) step: StepHandle,
    pub(super) reservation: Reservation,
}

impl Hold<'_> {
    /// The backfill rule: returns whether a task is expected to finish before the capacity is needed.
    ///
    /// `usual` is the task's duration in earlier runs. That is only an estimate, so it is ignored if the
    /// reservation has a certain start time, `free_at`, which an overrun would delay.
    fn admits(&self, now: Timestamp, timeout: Option<Millis>, usual: Option<Millis>) -> bool {
        let is_in_time = |duration| duration <= self.forecast.expected_wait;
        match (self.reservation.free_at, timeout) {
            (Some(free_at), Some(timeout)) => now + timeout <= free_at,
            (Some(_), None) => self.is_stalled,
            (None, _) => self.is_stalled || timeout.is_some_and(is_in_time) || usual.is_some_and(is_in_time),
        }
    }

    /// Returns what a task would be short of on each reserved node.
    fn shortages(
        &self,
        model: &ClusterModel<'_>,
        pending: &PendingStep<'_>,
    ) -> impl Iterator<Item = Shortage> {
        self.forecast.withheld.iter().map(|(node, withheld)| {
            Shortage::first_to_run_out(pending.request, |resource| {
                let free = model.hosts.free(*node, resource) - i128::from(withheld.get(resource));
                u64::try_from(free).unwrap_or(0)
            })
        })
    }

    /// Returns whether a task goes first because it is within a guarantee. Within a tenant, a higher priority prevails.
    fn yields_to_guarantee(
        &self,
        model: &ClusterModel<'_>,
        pending: &PendingStep<'_>,
        short: &Shortage,
    ) -> bool {
        let group = pending.group;
        if self.group.tenant != group.tenant {
            return model.is_guaranteed_against(group, self.group.tenant, short);
        }

        let rank = |step| model.state.queue_key(step).map(|key| key.rank);
        rank(pending.handle) <= rank(self.step)
            && model.is_within_guarantee(Party::Own(group.tenant), group, short)
    }
}

impl<'a> Backfill<'a> {
    pub(super) fn new(now: Timestamp, searches: usize) -> Backfill<'a> {
        Backfill {
            now,
            holds: Vec::new(),
            blocked: Vec::new(),
            examined: BTreeMap::new(),
            searches_left: searches,
            movable_tasks: searches.max(1) * TASKS_PER_SEARCH as usize,
            services: OnceCell::new(),
            idle: OnceCell::new(),
            patience: OnceCell::new(),
        }
    }

    /// Notes that a step did not fit at its turn. `recorded` is its reservation in the state.
    pub(super) fn add_blocked(&mut self, pending: &PendingStep<'a>, recorded: Option<&'a Reservation>) {
        if recorded.is_some() || self.searches_left > 0 {
            self.blocked.push(Blocked { step: pending.handle, group: pending.group, recorded });
        }
    }

    pub(super) fn has_blocked(&self) -> bool {
        !self.blocked.is_empty()
    }

    /// Makes the reservations of the blocked steps. `grants` are the assignments of this pass so far.
    pub(super) fn reserve(&mut self, model: &mut ClusterModel<'a>, grants: &[Grant]) {
        for blocked in std::mem::take(&mut self.blocked) {
            if blocked.recorded.is_some() || self.searches_left > 0 {
                let hold = self.hold_for(model, &blocked, grants);
                self.holds.extend(hold);
            }
        }
    }

    pub(super) fn into_waiters(self) -> Vec<Waiter> {
        let holds = self.holds.into_iter().filter(|hold| hold.keeps_turn);
        holds.map(|Hold { step, reservation, .. }| Waiter { step, reservation }).collect()
    }

    /// Returns the reservations that a task would delay, as indexes into `holds`.
    pub(super) fn closed_to(&self, state: &State, pending: &PendingStep<'_>) -> Vec<usize> {
        let usual = history::usual_duration(state, pending.step);
        (0..self.holds.len())
            .filter(|at| !self.holds[*at].admits(self.now, pending.group.timeout, usual))
            .collect()
    }

    /// Returns those of the reservations in `closed` that do not yield to a task.
    pub(super) fn binding(
        &self,
        model: &ClusterModel<'_>,
        pending: &PendingStep<'_>,
        closed: &[usize],
    ) -> Vec<usize> {
        if !model.quotas.is_guaranteed(pending.group.tenant) {
            return closed.to_vec();
        }

        let binds = |at: &usize| {
            let hold = &self.holds[*at];
            !hold.shortages(model, pending).any(|short| hold.yields_to_guarantee(model, pending, &short))
        };
        closed.iter().copied().filter(binds).collect()
    }

    /// Returns whether one of these nodes is reserved.
    pub(super) fn is_reserved(&self, nodes: &[Slot]) -> bool {
        self.holds.iter().any(|hold| nodes.iter().any(|node| hold.forecast.withheld.contains_key(node)))
    }

    /// Returns what some reservations withhold on each node.
    pub(super) fn withheld(&self, holds: &[usize]) -> impl Iterator<Item = (&Slot, &Resources)> {
        holds.iter().flat_map(|at| &self.holds[*at].forecast.withheld)
    }

    /// Accounts for the tasks just assigned to reserved nodes, `pending.assigned[before..]`.
    ///
    /// If their timeout expires before a reservation needs the node, their resources will be back in time.
    /// The reservation then withholds that much less of the capacity that is free now.
    pub(super) fn note_backfill(&mut self, pending: &PendingStep<'_>, before: usize) {
        let Some(timeout) = pending.group.timeout else { return };
        let ends_by = self.now + timeout;

        for hold in self.holds.iter_mut().filter(|hold| hold.reservation.free_at >= Some(ends_by)) {
            for node in &pending.assigned[before..] {
                if let Some(amounts) = hold.forecast.withheld.get_mut(node) {
                    amounts.saturating_sub(pending.request);
                }
            }
        }
    }

    /// Notes that a task was kept off `nodes`. The steps whose reservations caused that keep their turn.
    pub(super) fn note_refusal(&mut self, holds: &[usize], nodes: &[Slot]) {
        for at in holds {
            let hold = &mut self.holds[*at];
            hold.keeps_turn |= nodes.iter().any(|node| hold.forecast.withheld.contains_key(node));
        }
    }

    /// Returns whether a task needs quota that is reserved. The steps that it is reserved for then keep their turn.
    pub(super) fn refuse_quota(&mut self, model: &ClusterModel<'_>, pending: &PendingStep<'_>) -> bool {
        let tenant = pending.group.tenant;

        // Find the subtree whose reservations share a limit with this tenant. A step that waits for a limit reserves
        // nothing outside the subtree of that limit.
        let limited = model.quotas.path(tenant).filter(|(_, account)| account.has_limits);
        let Some((highest, _)) = limited.last() else { return false };
        let mut holds: Vec<_> = self
            .holds
            .iter_mut()
            .filter(|hold| {
                model.quotas.is_within(hold.group.tenant, Some(highest))
                    && model.quotas.is_within(tenant, hold.limit_owner)
                    && withholds_quota(&hold.reservation, self.now, pending.group.timeout)
            })
            .collect();

        while !holds.is_empty() {
            // Check the limits as if those steps were already running.
            let mut quotas = model.quotas.clone();
            for hold in &holds {
                quotas.allocate(hold.group.tenant, hold.group.claim(), hold.group.gang_size);
            }
            let quota = Quota::of(model.state, tenant).within(&quotas);
            let Some(excess) = quota.excess(pending.group.claim(), pending.group.gang_size) else { break };

            // Check again without those that yield to a guarantee.
            let short = Shortage::under_limit(model.state, &excess, pending.request);
            let before = holds.len();
            holds.retain(|hold| !hold.yields_to_guarantee(model, pending, &short));
            if holds.len() < before {
                continue;
            }

            for hold in holds {
                hold.keeps_turn |= quotas.is_within(hold.group.tenant, Some(excess.owner));
            }
            return true;
        }
        false
    }

    /// Returns whether the limits on the number of holds allow another one for this tenant.
    ///
    /// The limits bound the work of a pass. Stalled holds can last indefinitely, so those under other
    /// top-level tenants do not count toward `RESERVATIONS_MAX`.
    fn has_room(&self, model: &ClusterModel<'_>, tenant: TenantHandle, kind: HoldKind) -> bool {
        let top = model.quotas.top(tenant);
        let holds = || self.holds.iter().filter(|hold| hold.kind == kind);
        let owners = holds().map(|hold| model.state.tenant(hold.group.tenant).name.as_str());
        let counted = holds().filter(|hold| !hold.is_stalled || hold.top_level_tenant == top);

        holds().count() < HOLDS_MAX
            && counted.count() < RESERVATIONS_MAX
            && berth_shares::has_room(&model.state.tenant(tenant).name, owners, TENANT_HOLDS_MAX)
    }

    /// Returns whether another reservation would keep the idle capacity within bounds: one reservation per
    /// tenant, and the fraction of the cluster given by `RESERVED_PARTS`.
    ///
    /// Two kinds of hold are ignored, because they keep nothing idle and could otherwise starve this step:
    /// stalled ones, and those that do not keep their turn and wait for none of the `eligible` nodes.
    fn is_within_bounds(&self, model: &ClusterModel<'_>, group: &Group, eligible: &NodeSet) -> bool {
        let counts =
            |hold: &&Hold<'_>| !hold.is_stalled && (hold.keeps_turn || hold.eligible.intersects(eligible));

        let mut reserved = Resources::NONE;
        for hold in self.holds.iter().filter(counts) {
            if hold.group.tenant == group.tenant {
                return false;
            }
            if hold.kind == HoldKind::Nodes {
                reserved.add(&hold.group.request.times(hold.group.gang_size));
            }
        }

        // The first reservation may be of any size.
        if reserved.is_empty() {
            return true;
        }

        group.request.times(group.gang_size).iter().all(|(resource, amount)| {
            let reservable = model.hosts.total().get(resource) / RESERVED_PARTS;
            reserved.get(resource).saturating_add(amount) <= reservable
        })
    }

    /// Makes a reservation for a blocked step. Returns `None` if the pass may make no more for it, or if waiting for running
    /// tasks cannot help.
    fn hold_for(
        &mut self,
        model: &mut ClusterModel<'a>,
        blocked: &Blocked<'a>,
        grants: &[Grant],
    ) -> Option<Hold<'a>> {
        let &Blocked { step, group, recorded } = blocked;
        let pending = PendingStep::new(model.state, step, group);
        let excess = model.excess(&pending);
        let kind = if excess.is_some() { HoldKind::Quota } else { HoldKind::Nodes };
        let limit_owner = excess.map(|excess| excess.owner);
        if self.holds.iter().any(|hold| hold.step == step) || !self.has_room(model, group.tenant, kind) {
            return None;
        }

        let eligible = still_eligible(model, &pending, grants);
        if eligible.is_empty() || !self.is_within_bounds(model, group, &eligible) {
            return None;
        }

        if recorded.is_none() && !self.spend_on_examination(group.tenant) {
            return None;
        }
        if !self.can_ever_start(model, &pending, &eligible) {
            return None;
        }

        let since = recorded.map_or(self.now, |recorded| recorded.since);
        let waited = self.now.since(since);
        let (forecast, is_stalled) = if kind == HoldKind::Quota {
            // The step waits for a tenant limit, not for nodes. Unless timeouts free the quota soon, the hold
            // alternates between periods in which it withholds the quota and periods in which it is stalled.
            let free_at = limit_owner.and_then(|owner| quota::free_at(model.state, owner, grants, self.now));
            let forecast = Forecast::without_nodes(free_at);
            let is_stalled = !ends_soon(free_at, self.now) && !quota::is_held_at(waited);
            (forecast, is_stalled)
        } else {
            let forecaster = Forecaster::new(model, self.now, recorded, grants);
            let nodes = self.unreserved(&eligible);
            let forecast = if self.spend_on_search(blocked) {
                forecaster.choose_nodes(model, &pending, &nodes)?
            } else {
                forecaster.keep_nodes(model, &pending, &nodes)?
            };
            let is_stalled = self.is_stalled(model, &forecast, waited);
            (forecast, is_stalled)
        };

        // Recorded reservations are served first, so record this one only if no earlier, unrecorded step needs its nodes.
        let is_first = !self.has_unrecorded_hold_on(&eligible);
        let keeps_turn = recorded.is_some() || (is_first && forecast.accumulates);

        let nodes = forecast.nodes.iter().map(|node| model.hosts.handle(*node)).collect();
        let reservation =
            Reservation { kind: ReservationKind::Waits, nodes, since, free_at: forecast.free_at };
        let top_level_tenant = model.quotas.top(group.tenant);
        Some(Hold {
            kind,
            top_level_tenant,
            limit_owner,
            step,
            group,
            reservation,
            keeps_turn,
            is_stalled,
            eligible,
            forecast,
        })
    }

    /// Returns whether a step that does not keep its turn is waiting for one of these nodes.
    fn has_unrecorded_hold_on(&self, nodes: &NodeSet) -> bool {
        let mut unrecorded = self.holds.iter().filter(|hold| !hold.keeps_turn);
        unrecorded.any(|hold| hold.kind == HoldKind::Nodes && hold.eligible.intersects(nodes))
    }

    /// Charges a tenant for examining one of its groups. Returns false if its budget for this pass is used up.
    fn spend_on_examination(&mut self, tenant: TenantHandle) -> bool {
        let examined = self.examined.entry(tenant).or_default();
        if *examined == GROUPS_EXAMINED {
            return false;
        }

        *examined += 1;
        true
    }

    /// Charges for a search for nodes. Returns false if a recorded reservation has to stay where it is instead.
    fn spend_on_search(&mut self, blocked: &Blocked<'_>) -> bool {
        let tasks = blocked.group.gang_size;
        if blocked.recorded.is_none() {
            self.searches_left = self.searches_left.saturating_sub(tasks.div_ceil(TASKS_PER_SEARCH) as usize);
            return true;
        }

        // A single task is cheap to move, and must not be held in place by the gangs of other tenants.
        let may_move = tasks == 1 || self.movable_tasks > 0;
        self.movable_tasks = self.movable_tasks.saturating_sub(tasks as usize);
        may_move
    }

    /// Returns whether a reservation of nodes should let in tasks of unknown duration.
    ///
    /// Such a task is assumed to run as long as the longest recent one, a duration called the *patience*. The
    /// expected wait reaches that only if the attempts in the way have outlasted all recent tasks, which
    /// suggests that they may never finish.
    fn is_stalled(&self, model: &ClusterModel<'_>, forecast: &Forecast, waited: Millis) -> bool {
        may_stall(forecast.free_at, waited, self.now)
            && forecast.expected_wait >= *self.patience.get_or_init(|| patience(model.state))
    }

    /// Returns `nodes` without those that earlier holds have reserved. The nodes of stalled holds stay
    /// available.
    fn unreserved(&self, nodes: &NodeSet) -> NodeSet {
        let mut nodes = nodes.clone();
        for hold in self.holds.iter().filter(|hold| !hold.is_stalled) {
            for node in &hold.forecast.nodes {
                nodes.set(*node, false);
            }
        }
        nodes
    }

    /// Returns whether a recorded reservation would block a higher-priority task of the same tenant.
    pub(super) fn blocks_higher_priority(
        &self,
        model: &mut ClusterModel<'a>,
        pending: &PendingStep<'_>,
        reserved: &[Slot],
    ) -> bool {
        let run = model.state.run(pending.step.run);
        let rank = run.queue_rank(model.state.spec(run.spec).priority);

        let heads = model.demand.queues()[&pending.group.tenant].heads.iter();
        let mut higher = heads.take_while(|((other, _), _)| *other < rank).take(GROUPS_EXAMINED);
        higher.any(|((_, step), group)| {
            let other = PendingStep::new(model.state, *step, group);
            let eligible = model.eligible(&other);
            let competes = reserved.is_empty() || reserved.iter().any(|node| eligible.contains(*node));

            competes
                && other.remaining >= group.gang_size
                && model.state.tables().reservations().get(step).is_none()
                && self.can_ever_start(model, &other, &eligible)
        })
    }

    /// Returns whether the step has its semaphore permits, and could start once all batch tasks have
    /// finished.
    fn can_ever_start(&self, model: &ClusterModel<'_>, pending: &PendingStep<'_>, nodes: &NodeSet) -> bool {
        model.permits.allows(pending.group)
            && self.ever_fits(model, pending, nodes)
            && (model.excess(pending).is_none() || self.is_ever_allowed(model, pending))
    }

    /// Returns whether the limits would allow the next task or gang if only services were running.
    fn is_ever_allowed(&self, model: &ClusterModel<'_>, pending: &PendingStep<'_>) -> bool {
        let state = model.state;
        let unused = self.idle.get_or_init(|| {
            let mut quotas = QuotaTree::from_tables(state.tables(), state.index().resources());
            for (attempt, _) in state.tables().health().iter() {
                let step = state.step_of_attempt(*attempt);
                quotas.allocate(state.tenant_of_step(step), state.claim_of(step), 1);
            }
            quotas
        });

        Quota::of(state, pending.group.tenant)
            .within(unused)
            .excess(pending.group.claim(), pending.group.gang_size)
            .is_none()
    }

    /// Returns whether the next task or gang would fit on these nodes if only services were running.
    fn ever_fits(&self, model: &ClusterModel<'_>, pending: &PendingStep<'_>, nodes: &NodeSet) -> bool {
        let services = self.services.get_or_init(|| held_by_services(model.state));
        let max_tasks = if pending.group.one_per_node { 1 } else { pending.group.gang_size };

        let slots_on = |node| {
            let mut capacity = model.hosts.node(node).capacity.clone();
            capacity.saturating_sub(services.get(&model.hosts.handle(node)).unwrap_or(&Resources::NONE));
            (1..=max_tasks).take_while(move |tasks| pending.request.times(*tasks).fits_into(&capacity))
        };

        // Stop counting as soon as the last task has a slot.
        let last_task = pending.group.gang_size as usize - 1;
        nodes.iter().flat_map(slots_on).nth(last_task).is_some()
    }
}

/// Returns the nodes that may run a step's next task, given the `grants` of this pass.
fn still_eligible<'a>(model: &mut ClusterModel<'a>, pending: &PendingStep<'a>, grants: &[Grant]) -> NodeSet {
    let mut eligible = model.eligible(pending);
    if pending.group.one_per_node {
        for grant in grants.iter().filter(|grant| grant.step == pending.handle) {
            eligible.set(grant.node, false);
        }
    }
    eligible
}

/// Sums the requests of the services on each node. The `health` table lists every live attempt of a service.
fn held_by_services(state: &State) -> BTreeMap<NodeHandle, Resources> {
    let mut held: BTreeMap<NodeHandle, Resources> = BTreeMap::new();
    for (attempt, _) in state.tables().health().iter() {
        let attempt = state.attempt(*attempt);
        held.entry(attempt.node).or_default().add(&state.class(attempt.class).resources);
    }
    held
}

/// Returns whether the wait is certain to end soon enough for a reservation to hold throughout.
fn ends_soon(free_at: Option<Timestamp>, now: Timestamp) -> bool {
    free_at.is_some_and(|at| at <= now + PATIENCE_MAX)
}

fn may_stall(free_at: Option<Timestamp>, waited: Millis, now: Timestamp) -> bool {
    waited >= PATIENCE_MIN && !ends_soon(free_at, now)
}

/// Returns the expected wait at which a reservation stalls.
fn patience(state: &State) -> Millis {
    history::longest_recent_duration(state).clamp(PATIENCE_MIN, PATIENCE_MAX)
}

/// Returns whether a reservation counts toward the limits for a task with this timeout.
fn withholds_quota(reservation: &Reservation, now: Timestamp, timeout: Option<Millis>) -> bool {
    let is_in_time = timeout.zip(reservation.free_at).is_some_and(|(timeout, at)| now + timeout <= at);
    !is_in_time && (ends_soon(reservation.free_at, now) || quota::is_held_at(now.since(reservation.since)))
}
