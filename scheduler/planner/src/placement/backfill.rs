//! Backfilling, after EASY (Lifka, "The ANL/IBM SP Scheduling System", JSSPP 1995); see `docs/design/placement.md#backfilling`.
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
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use berth_state::quota::Quota;
use berth_state::{Balance, Party, QuotaTree, Shortage, State};
use berth_types::id::{NodeHandle, StepHandle, TenantHandle};
use berth_types::model::{Reservation, ReservationKind};
use berth_types::resources::Resources;
use berth_types::time::{Millis, Timestamp};

use super::cluster_model::demand::Group;
use super::cluster_model::node_set::{NodeSet, Slot};
use super::cluster_model::pools::PoolId;
use super::cluster_model::{ClusterModel, Grant, PendingStep, has_room};
use super::fair_share::Idle;
use forecast::{Forecast, Forecaster};
pub(crate) use recorded::Withholding;

/// The bounds of the duration that is assumed for a task without a timeout.
const PATIENCE_MIN: Millis = Millis::from_secs(600);
const PATIENCE_MAX: Millis = Millis::from_secs(24 * 3600);
/// The maximum numbers of reservations of one kind, for one group of tenants on the same nodes and for the cluster.
/// Stalled reservations can last indefinitely, so these bound the work of a pass.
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
    /// The number of each tenant's groups that this pass has examined in each pool.
    examined: BTreeMap<(TenantHandle, Option<PoolId>), usize>,
    /// The pools in which the blocked steps have had their turns.
    turns: BTreeSet<(StepHandle, PoolId)>,
    /// The pools in which a step has been the first to wait for nodes.
    contested: BTreeSet<PoolId>,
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
    /// The pool in which it was the step's turn, unless it has a recorded reservation.
    pool: Option<PoolId>,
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
    /// Whether the step is within a guarantee.
    is_guaranteed: bool,
    eligible: NodeSet,
    /// All nodes of the pools in which the step has reserved some.
    pool_nodes: NodeSet,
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
    /// `usual` is the task's duration in earlier runs.
    fn admits(&self, now: Timestamp, timeout: Option<Millis>, usual: Option<Millis>) -> bool {
        let free_at = self.reservation.free_at;
        let wait = free_at.map_or(self.forecast.expected_wait, |at| at.since(now));
        let is_in_time = [timeout, usual].into_iter().flatten().any(|duration| duration <= wait);

        // A stalled reservation still refuses a task that is known to outlast its own known start.
        is_in_time || (self.is_stalled && free_at.zip(timeout).is_none())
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

        // A step that fits the guarantee by itself waits only for its own tenant's tasks, which must not starve it.
        let own = Party::Own(group.tenant);
        let idle = Balance { guarantee: model.quotas.balance(own).guarantee.clone(), ..Balance::default() };
        let fits_alone =
            short.is_within_guarantee(model.state, &idle, self.group.claim(), self.group.gang_size);

        let rank = |step| model.state.queue_key(step).map(|key| key.rank);
        let goes_first = match rank(pending.handle).cmp(&rank(self.step)) {
            Ordering::Less => true,
            Ordering::Equal => !fits_alone,
            Ordering::Greater => false,
        };
        goes_first && model.is_within_guarantee(own, group, short)
    }
}

impl<'a> Backfill<'a> {
    pub(super) fn new(now: Timestamp, searches: usize) -> Backfill<'a> {
        Backfill {
            now,
            holds: Vec::new(),
            blocked: Vec::new(),
            examined: BTreeMap::new(),
            turns: BTreeSet::new(),
            contested: BTreeSet::new(),
            searches_left: searches,
            movable_tasks: searches.max(1) * TASKS_PER_SEARCH as usize,
            services: OnceCell::new(),
            idle: OnceCell::new(),
            patience: OnceCell::new(),
        }
    }

    /// Notes that a step did not fit at its turn in a pool.
    pub(super) fn add_blocked(&mut self, pending: &PendingStep<'a>, pool: PoolId) {
        if self.searches_left > 0 {
            self.blocked.push(Blocked {
                step: pending.handle,
                group: pending.group,
                recorded: None,
                pool: Some(pool),
            });
        }
    }

    /// Returns whether a blocked step is the first of this pass that waits only for tasks in a pool to finish.
    pub(super) fn takes_first_place(
        &mut self,
        model: &mut ClusterModel<'a>,
        pending: &PendingStep<'a>,
        pool: PoolId,
    ) -> bool {
        if self.contested.contains(&pool) || model.limit_owner(pending.group).is_some() {
            return false;
        }

        let mut nodes = model.eligible(pending);
        nodes.intersect(&model.hosts.pools().all()[pool].nodes);
        self.ever_fits(model, pending, &nodes) && self.contested.insert(pool)
    }

    /// Notes that a step with a reservation in the state does not fit yet.
    pub(super) fn add_recorded(&mut self, pending: &PendingStep<'a>, recorded: &'a Reservation) {
        self.blocked.push(Blocked {
            step: pending.handle,
            group: pending.group,
            recorded: Some(recorded),
            pool: None,
        });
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

    /// Returns the free capacity that the reservations withhold.
    pub(super) fn idle(&self, model: &ClusterModel<'_>) -> Vec<Idle> {
        let mut idle = Vec::new();
        for hold in self.holds.iter().filter(|hold| hold.keeps_turn && !hold.is_stalled) {
            for (&node, withheld) in &hold.forecast.withheld {
                let free = |resource| u64::try_from(model.hosts.free(node, resource)).unwrap_or(0);
                let amounts = withheld
                    .iter()
                    .map(|(resource, amount)| (resource, amount.min(free(resource))))
                    .collect();
                idle.push(Idle { pool: model.hosts.pools().of(node), tenant: hold.group.tenant, amounts });
            }
        }
        idle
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
        // A service cannot promise to finish in time.
        let restores_service = model.restores_service(pending.handle, pending.group);
        let has_guarantee = model.quotas.is_guaranteed(pending.group.tenant);

        let binds = |at: &usize| {
            let hold = &self.holds[*at];
            if restores_service && !hold.is_guaranteed {
                return false;
            }
            !has_guarantee
                || !hold
                    .shortages(model, pending)
                    .any(|short| hold.yields_to_guarantee(model, pending, &short))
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
        let Some(holds) = self.holds_of_quota(model, pending) else { return false };
        for at in holds {
            self.holds[at].keeps_turn = true;
        }
        true
    }

    /// Returns the reservations for which a task's quota is withheld, as indexes into `holds`, or `None` if enough is left.
    fn holds_of_quota(&self, model: &ClusterModel<'_>, pending: &PendingStep<'_>) -> Option<Vec<usize>> {
        let tenant = pending.group.tenant;

        // Find the subtree whose reservations share a limit with this tenant. A step that waits for a limit reserves
        // nothing outside the subtree of that limit, nor from its own tenant's higher priorities.
        let (highest, _) = model.quotas.path(tenant).filter(|(_, account)| account.has_limits).last()?;
        let assumed = || *self.patience.get_or_init(|| patience(model.state));
        let rank = |step| model.state.queue_key(step).map(|key| key.rank);
        let mut holds: Vec<_> = self
            .holds
            .iter()
            .enumerate()
            .filter(|(_, hold)| {
                model.quotas.is_within(hold.group.tenant, Some(highest))
                    && model.quotas.is_within(tenant, hold.limit_owner)
                    && !(hold.group.tenant == tenant && rank(pending.handle) < rank(hold.step))
                    && withholds_quota(&hold.reservation, self.now, pending.group.timeout, assumed)
            })
            .collect();

        while !holds.is_empty() {
            // Check the limits as if those steps were already running.
            let mut quotas = model.quotas.clone();
            for (_, hold) in &holds {
                quotas.allocate(hold.group.tenant, hold.group.claim(), hold.group.gang_size);
            }
            let quota = Quota::of(model.state, tenant).within(&quotas);
            let excess = quota.excess(pending.group.claim(), pending.group.gang_size)?;

            // Check again without those that yield to a guarantee.
            let short = Shortage::under_limit(model.state, &excess, pending.request);
            let before = holds.len();
            holds.retain(|(_, hold)| !hold.yields_to_guarantee(model, pending, &short));
            if holds.len() == before {
                holds.retain(|(_, hold)| quotas.is_within(hold.group.tenant, Some(excess.owner)));
                return Some(holds.into_iter().map(|(at, _)| at).collect());
            }
        }
        None
    }

    /// Returns whether a tenant may have another hold of one kind for the `eligible` nodes.
    fn has_room(
        &self,
        model: &ClusterModel<'_>,
        tenant: TenantHandle,
        kind: HoldKind,
        eligible: &NodeSet,
    ) -> bool {
        let holds = || self.holds.iter().filter(|hold| hold.kind == kind);
        let overlapping = || holds().filter(|hold| hold.eligible.intersects(eligible));
        let owners = overlapping().map(|hold| model.state.tenant(hold.group.tenant).name.as_str());

        // A tenant holds back its quota for one step at a time.
        let holds_quota = kind == HoldKind::Quota
            && overlapping().any(|hold| hold.group.tenant == tenant && !hold.is_stalled);
        !holds_quota && berth_shares::has_room(&model.state.tenant(tenant).name, owners, TENANT_HOLDS_MAX)
    }

    /// Returns those of the `eligible` nodes that a step may reserve.
    ///
    /// In each pool, one reservation for borrowed and one for guaranteed work keep capacity idle. The only others are
    /// those of further tenants, on nodes that the first cannot use.
    fn unclaimed(&self, tenant: TenantHandle, is_guaranteed: bool, eligible: &NodeSet) -> NodeSet {
        let mut nodes = eligible.clone();
        for hold in
            self.holds.iter().filter(|hold| !hold.is_stalled && (hold.is_guaranteed || !is_guaranteed))
        {
            if !hold.pool_nodes.intersects(&nodes) {
                continue;
            }
            if hold.is_guaranteed != is_guaranteed {
                hold.forecast.nodes.iter().for_each(|node| nodes.set(*node, false));
                continue;
            }

            let mut claimed = hold.pool_nodes.clone();
            if hold.group.tenant != tenant || !hold.keeps_turn {
                claimed.intersect(&hold.eligible);
            }
            nodes.remove(&claimed);
        }
        nodes
    }

    /// Makes a reservation for a blocked step. Returns `None` if the pass may make no more for it, or if waiting for running
    /// tasks cannot help.
    fn hold_for(
        &mut self,
        model: &mut ClusterModel<'a>,
        blocked: &Blocked<'a>,
        grants: &[Grant],
    ) -> Option<Hold<'a>> {
        let &Blocked { step, group, recorded, pool } = blocked;
        if self.holds.iter().any(|hold| hold.step == step) {
            return None;
        }
        self.turns.extend(pool.map(|pool| (step, pool)));

        let Some(limit_owner) = model.limit_owner(group) else {
            // Nodes would stay idle in vain for a step whose quota is reserved for others.
            if self.refuse_quota(model, &PendingStep::new(model.state, step, group)) {
                return None;
            }
            return self.hold_nodes_or_quota(model, blocked, None, grants);
        };

        // If the nodes will be free no sooner than the quota, they are what the step waits for. Otherwise tasks could
        // backfill the quota while it waits for nodes, and the nodes while it waits for quota, forever.
        let of_quota = self.hold_nodes_or_quota(model, blocked, Some(limit_owner), grants)?;
        if recorded.is_none() || of_quota.reservation.free_at.is_none() {
            return Some(of_quota);
        }
        let of_nodes = self.hold_nodes_or_quota(model, blocked, None, grants);
        Some(
            of_nodes
                .filter(|hold| hold.reservation.free_at >= of_quota.reservation.free_at)
                .unwrap_or(of_quota),
        )
    }

    /// Reserves a part of the limit of `limit_owner`, or without one, nodes.
    fn hold_nodes_or_quota(
        &mut self,
        model: &mut ClusterModel<'a>,
        blocked: &Blocked<'a>,
        limit_owner: Option<TenantHandle>,
        grants: &[Grant],
    ) -> Option<Hold<'a>> {
        let &Blocked { step, group, recorded, pool } = blocked;
        let pending = PendingStep::new(model.state, step, group);
        let kind = if limit_owner.is_some() { HoldKind::Quota } else { HoldKind::Nodes };
        if self.holds.iter().filter(|hold| hold.kind == kind).count() >= HOLDS_MAX {
            return None;
        }

        let eligible = still_eligible(model, &pending, grants);
        let first = eligible.iter().next()?;

        let is_guaranteed = model.has_guarantee_in(pool.unwrap_or(model.hosts.pools().of(first)), group);
        let mut nodes = match kind {
            HoldKind::Nodes => self.unclaimed(group.tenant, is_guaranteed, &eligible),
            HoldKind::Quota => eligible.clone(),
        };
        if let Some(recorded) = recorded
            && kind == HoldKind::Nodes
            && !recorded.nodes.is_empty()
        {
            self.avoid_higher_priorities(model, &pending, recorded, &mut nodes);
        }
        if nodes.is_empty() || !self.has_room(model, group.tenant, kind, &eligible) {
            return None;
        }

        if recorded.is_none() && !self.spend_on_examination(group.tenant, pool) {
            return None;
        }
        if !self.can_ever_start(model, &pending, &nodes) {
            return None;
        }

        let since = recorded.map_or(self.now, |recorded| recorded.since);
        let waited = self.now.since(since);
        let (forecast, is_stalled) = if kind == HoldKind::Quota {
            // The step waits for a tenant limit, not for nodes. Unless timeouts free the quota soon, the hold
            // alternates between periods in which it withholds the quota and periods in which it is stalled.
            let free_at = limit_owner.and_then(|owner| quota::free_at(model, group, owner, grants, self.now));
            let forecast = Forecast::without_nodes(free_at);
            let is_stalled = !ends_soon(free_at, self.now) && !quota::is_held_at(waited);
            (forecast, is_stalled)
        } else {
            let forecaster = Forecaster::new(model, self.now, recorded, grants);
            let forecast = if self.spend_on_search(blocked) {
                forecaster.choose_nodes(model, &pending, &nodes)?
            } else {
                forecaster.keep_nodes(model, &pending, &nodes)?
            };
            let is_stalled = self.is_stalled(model, &forecast, waited);
            (forecast, is_stalled)
        };

        // A new reservation has to wait for the step's turn in the pool that it would be in.
        let pools = model.hosts.pools().containing(forecast.nodes.iter().copied().collect());
        let has_had_turn = pools.iter().any(|pool| self.turns.contains(&(step, *pool)));
        if kind == HoldKind::Nodes && recorded.is_none() && !has_had_turn {
            return None;
        }

        let mut pool_nodes = NodeSet::default();
        for pool in pools {
            pool_nodes.add(&model.hosts.pools().all()[pool].nodes);
        }

        let nodes = forecast.nodes.iter().map(|node| model.hosts.handle(*node)).collect();
        Some(Hold {
            kind,
            limit_owner,
            step,
            group,
            reservation: Reservation {
                kind: ReservationKind::Waits,
                nodes,
                since,
                free_at: forecast.free_at,
            },
            keeps_turn: recorded.is_some() || forecast.accumulates,
            is_stalled,
            is_guaranteed,
            eligible,
            pool_nodes,
            forecast,
        })
    }

    /// Charges a tenant for examining one of its groups. Returns false if its budget for the pool is used up.
    fn spend_on_examination(&mut self, tenant: TenantHandle, pool: Option<PoolId>) -> bool {
        let examined = self.examined.entry((tenant, pool)).or_default();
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

    /// Returns whether a recorded reservation would block a higher-priority task of the same tenant.
    ///
    /// It does not block the steps whose own reservations are served `earlier`. One that is served later could lose its
    /// nodes to this one, and would then be recorded and dropped in turn forever.
    pub(super) fn blocks_higher_priority(
        &self,
        model: &mut ClusterModel<'a>,
        pending: &PendingStep<'_>,
        reserved: &[Slot],
        earlier: &BTreeSet<StepHandle>,
    ) -> bool {
        self.higher_priorities(model, pending).iter().any(|(step, eligible)| {
            let competes = reserved.is_empty() || reserved.iter().any(|node| eligible.contains(*node));
            competes && !earlier.contains(step)
        })
    }

    /// Keeps a recorded reservation from moving to nodes that its tenant's higher priorities wait for. It would have to
    /// yield them in the next pass, and would then move back and forth forever.
    fn avoid_higher_priorities(
        &self,
        model: &mut ClusterModel<'a>,
        pending: &PendingStep<'_>,
        recorded: &Reservation,
        nodes: &mut NodeSet,
    ) {
        for (_, mut wanted) in self.higher_priorities(model, pending) {
            for node in recorded.nodes.iter().filter_map(|node| model.hosts.slot(*node)) {
                wanted.set(node, false);
            }
            nodes.remove(&wanted);
        }
    }

    /// Returns the tenant's pending steps that have a higher priority and can start some day, with their eligible nodes.
    fn higher_priorities(
        &self,
        model: &mut ClusterModel<'a>,
        pending: &PendingStep<'_>,
    ) -> Vec<(StepHandle, NodeSet)> {
        let run = model.state.run(pending.step.run);
        let rank = run.queue_rank(model.state.spec(run.spec).priority);

        let heads = model.demand.queues()[&pending.group.tenant].heads.iter();
        let mut higher = Vec::new();
        for ((_, step), group) in heads.take_while(|((other, _), _)| *other < rank).take(GROUPS_EXAMINED) {
            let other = PendingStep::new(model.state, *step, group);
            let eligible = model.eligible(&other);
            if other.remaining >= group.gang_size && self.can_ever_start(model, &other, &eligible) {
                higher.push((*step, eligible));
            }
        }
        higher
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
        has_room(pending.group, nodes, |node| {
            let mut capacity = model.hosts.node(node).capacity.clone();
            capacity.saturating_sub(services.get(&model.hosts.handle(node)).unwrap_or(&Resources::NONE));
            capacity
        })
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
pub(super) fn held_by_services(state: &State) -> BTreeMap<NodeHandle, Resources> {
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
///
/// A step that waits for nodes has no use for its quota until then. A task without a timeout may have it meanwhile if
/// its `assumed` duration is shorter, or a long wait in one pool would hold back the tenant's work in all others.
fn withholds_quota(
    reservation: &Reservation,
    now: Timestamp,
    timeout: Option<Millis>,
    assumed: impl FnOnce() -> Millis,
) -> bool {
    let is_in_time = reservation.free_at.is_some_and(|at| match timeout {
        Some(timeout) => now + timeout <= at,
        None => !reservation.nodes.is_empty() && now + assumed() < at,
    });
    !is_in_time && (ends_soon(reservation.free_at, now) || quota::is_held_at(now.since(reservation.since)))
}
