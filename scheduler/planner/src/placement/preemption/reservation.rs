//! Reservations that wait for attempts to finish instead of preempting them. They keep a large task from
//! being starved by smaller ones, and they expire after a while.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};

use berth_state::QuotaTree;
use berth_state::quota::Quota;
use berth_types::id::{StepHandle, TenantHandle};
use berth_types::model::{Reservation, ReservationKind};
use berth_types::resources::Resources;
use berth_types::time::{Millis, Timestamp};

use crate::placement::cluster_model::node_set::{NodeSet, Slot};
use crate::placement::cluster_model::{ClusterModel, PendingStep};
use crate::placement::fair_share::Share;

/// The number of closest-fitting nodes to examine when choosing nodes to reserve. One more node is examined
/// for each task to be placed.
const NODES_EXAMINED: usize = 100;
/// The number of groups of higher-priority tasks that are examined to see whether a reservation blocks them.
const GROUPS_EXAMINED: usize = 16;

/// Creates and validates non-preempting reservations during one preemption pass.
#[derive(Default)]
pub(super) struct Reserver {
    /// The reserved nodes. Each is reserved for only one step.
    pub(in crate::placement) nodes: NodeSet,
    /// The quota usage and capacity of the cluster if only services were running.
    idle: OnceCell<(QuotaTree, Resources)>,
}

impl Reserver {
    /// Returns whether a reservation blocks a higher-priority task of the same tenant that could otherwise
    /// start.
    pub(super) fn blocks_higher_priority(
        &self,
        model: &mut ClusterModel<'_>,
        pending: &PendingStep<'_>,
        reservation: &Reservation,
    ) -> bool {
        let run = model.state.run(pending.step.run);
        let rank = run.queue_rank(model.state.spec(run.spec).priority);
        let heads = model.demand.queues()[&pending.group.tenant].heads.iter();
        let mut higher = heads.take_while(|((other, _), _)| *other < rank).take(GROUPS_EXAMINED);
        higher.any(|((_, step), group)| {
            let other = PendingStep::new(model.state, *step, group);
            let eligible = model.eligible(&other);
            let mut reserved = reservation.nodes.iter().filter_map(|node| model.hosts.slot(*node));
            (reservation.nodes.is_empty()
                || reserved.any(|node| eligible.contains(node) && model.is_large_enough(&other, node)))
                && model.permits.allows(group)
                && ever_fits(model, &other, &eligible)
                && self.is_ever_allowed(model, &other)
        })
    }

    /// Keeps a reservation if it can still lead to a placement. Returns false if it has to be renewed.
    pub(in crate::placement) fn keep(
        &mut self,
        model: &mut ClusterModel<'_>,
        pending: &PendingStep<'_>,
        reservation: &Reservation,
    ) -> bool {
        let eligible = model.eligible(pending);
        let slots = reservation.nodes.iter().filter_map(|node| model.hosts.slot(*node));
        let slots: Vec<Slot> = slots
            .filter(|node| eligible.contains(*node) && fits_beside_services(model, pending, *node))
            .collect();
        let is_valid = match model.excess(pending) {
            Some(_) => {
                reservation.nodes.is_empty()
                    && self.is_ever_allowed(model, pending)
                    && ever_fits(model, pending, &eligible)
            }
            None => slots.len() == pending.group.gang_size as usize,
        };
        slots.into_iter().filter(|_| is_valid).for_each(|node| self.nodes.set(node, true));
        is_valid
    }

    /// Reserves the capacity that will be free soonest. Returns `None` if waiting cannot help the step.
    pub(super) fn reserve(
        &mut self,
        model: &mut ClusterModel<'_>,
        pending: &mut PendingStep<'_>,
        since: Timestamp,
    ) -> Option<Reservation> {
        // Reserving for a gang keeps capacity idle, so do not reserve for a gang that needs more than half of
        // the cluster.
        if pending.group.gang_size > 1
            && !pending.request.times(2 * pending.group.gang_size).fits_into(model.hosts.total())
        {
            return None;
        }
        let found = self.assign_all(model, pending).map(|free_at| (free_at, pending.assigned.clone()));
        model.unassign(pending, 0);
        let (mut free_at, mut slots) = found?;
        if model.excess(pending).is_some() {
            (free_at, slots) =
                self.is_ever_allowed(model, pending).then_some((Timestamp::MAX, Vec::new()))?;
        }
        let nodes = slots.iter().map(|node| model.hosts.handle(*node)).collect();
        let reservation = Reservation {
            kind: ReservationKind::Waits,
            nodes,
            since,
            free_at: (free_at < Timestamp::MAX).then_some(free_at),
        };
        if self.blocks_higher_priority(model, pending, &reservation) {
            return None;
        }
        slots.into_iter().for_each(|node| self.nodes.set(node, true));
        Some(reservation)
    }

    /// Assigns the next task or gang to capacity that is still in use, and returns when all of it will be
    /// free.
    fn assign_all(&self, model: &mut ClusterModel<'_>, pending: &mut PendingStep<'_>) -> Option<Timestamp> {
        let eligible = model.eligible(pending);
        let mut nearest: Vec<Slot> =
            eligible.difference(&self.nodes).filter(|node| model.is_large_enough(pending, *node)).collect();
        nearest.sort_by_cached_key(|node| {
            Share::dominant(shortfall(model, pending, *node).iter(), pending.request, 1)
        });
        let nearest = nearest.into_iter().filter(|node| fits_beside_services(model, pending, *node));
        let nearest = nearest.take(NODES_EXAMINED + pending.group.gang_size as usize);
        let ends: BTreeMap<Slot, _> = nearest.map(|node| (node, ends_on(model, node))).collect();
        let offer = |model: &ClusterModel<'_>, pending: &PendingStep<'_>, node| {
            Some((free_after(shortfall(model, pending, node), &ends[&node])?, node))
        };
        let mut offers: BTreeSet<_> = ends.keys().filter_map(|node| offer(model, pending, *node)).collect();
        let mut latest = Timestamp(0);
        while pending.assigned.len() < pending.group.gang_size as usize {
            let ((free_at, _), node) = offers.pop_first()?;
            let tasks = pending.assigned.iter().filter(|slot| **slot == node).fold(1, |tasks, _| tasks + 1);
            if model.eligible(pending).contains(node)
                && pending.request.times(tasks).fits_into(&model.hosts.node(node).capacity)
            {
                model.assign(pending, node);
                latest = latest.max(free_at);
                offers.extend(offer(model, pending, node));
            }
        }
        Some(latest)
    }

    fn is_ever_allowed(&self, model: &ClusterModel<'_>, pending: &PendingStep<'_>) -> bool {
        let state = model.state;
        let (unused, cluster) = self.idle.get_or_init(|| {
            let mut quotas = QuotaTree::from_tables(state.tables(), state.index().resources());
            for (attempt, _) in state.tables().health().iter() {
                let step = state.step_of_attempt(*attempt);
                quotas.allocate(state.tenant_of_step(step), state.claim_of(step), 1);
            }
            (quotas, model.hosts.schedulable_total())
        });
        Quota::of(state, pending.group.tenant)
            .within(unused, cluster)
            .excess(pending.group.claim(), pending.group.gang_size)
            .is_none()
    }
}

/// Returns whether the next task or gang would fit on these nodes if they were empty.
fn ever_fits(model: &ClusterModel<'_>, pending: &PendingStep<'_>, nodes: &NodeSet) -> bool {
    let max_tasks = if pending.group.one_per_node { 1 } else { pending.group.gang_size };
    let slots_on = |node| {
        (1..=max_tasks).take_while(move |tasks| {
            pending.request.times(*tasks).fits_into(&model.hosts.node(node).capacity)
        })
    };
    nodes.iter().flat_map(slots_on).nth(pending.group.gang_size as usize - 1).is_some()
}

/// Returns whether a task would fit on a node once everything but its services has finished.
fn fits_beside_services(model: &ClusterModel<'_>, pending: &PendingStep<'_>, node: Slot) -> bool {
    let state = model.state;
    let handle = model.hosts.handle(node);
    let services = state.index().attempts_on(handle).filter(|attempt| state.is_service_attempt(*attempt));
    let keepers = state.keepers_on(handle).filter(|step| step.run != pending.step.run);
    let mut capacity = model.hosts.node(node).capacity.clone();
    for step in services.map(|attempt| state.step_of_attempt(attempt)).chain(keepers) {
        capacity.saturating_sub(state.request_of(step));
    }
    pending.request.fits_into(&capacity)
}

/// Returns the resources that must be freed on a node for one more task.
fn shortfall(model: &ClusterModel<'_>, pending: &PendingStep<'_>, node: Slot) -> Resources {
    let lacks = |(resource, amount)| {
        Some((resource, u64::try_from(i128::from(amount) - model.hosts.free(node, resource)).ok()?))
    };
    pending.request.iter().filter_map(lacks).collect()
}

/// Returns, for each attempt on a node, the time at which its timeout expires and the resources that it
/// holds, earliest first. Services are left out, because they do not finish.
fn ends_on<'a>(model: &ClusterModel<'a>, node: Slot) -> Vec<(Timestamp, &'a Resources)> {
    let state = model.state;
    let attempts = state
        .index()
        .attempts_on(model.hosts.handle(node))
        .filter(|attempt| !state.index().stopping().contains(attempt) && !state.is_service_attempt(*attempt));
    let ends = attempts.map(|attempt| {
        let step = state.step_of_attempt(attempt);
        let timeout = state.task_spec(step).runtime.timeout;
        (
            timeout.map_or(Timestamp::MAX, |timeout| state.attempt(attempt).placed + timeout),
            state.request_of(step),
        )
    });
    let mut ends: Vec<_> = ends.collect();
    ends.sort_by_key(|(at, _)| *at);
    ends
}

/// Returns when enough attempts will have finished to free `shortfall`, and how many attempts that takes.
fn free_after(mut shortfall: Resources, ends: &[(Timestamp, &Resources)]) -> Option<(Timestamp, usize)> {
    if shortfall.is_empty() {
        return Some((Timestamp(0), 0));
    }
    ends.iter().zip(1..).find_map(|((at, used), count)| {
        shortfall.saturating_sub(used);
        shortfall.is_empty().then_some((*at, count))
    })
}

/// The lifetime of a step's first reservation.
const INITIAL_LIFETIME: Millis = Millis::from_secs(600);
/// If the reserved capacity is known to become free within this period, the reservation does not expire
/// before the capacity is free.
const KNOWN_END_MAX: Millis = Millis::from_secs(24 * 3600);

/// Each tenant's last expired reservation.
///
/// The attempts in reserved capacity may never finish, or may be waiting for a task that the reservation
/// blocks. Reservations therefore expire, and the tenant then cannot reserve for as long as the reservation
/// lasted. The step's next reservation lasts twice as long.
#[derive(Debug, Default)]
pub(super) struct Expirations(BTreeMap<TenantHandle, Expiration>);

#[derive(Debug)]
struct Expiration {
    step: StepHandle,
    lifetime: Millis,
    at: Timestamp,
}

impl Expirations {
    /// Returns whether a reservation expires now, and records it if so.
    pub(super) fn expire(
        &mut self,
        tenant: TenantHandle,
        step: StepHandle,
        reservation: &Reservation,
        now: Timestamp,
    ) -> bool {
        let before =
            self.0.get(&tenant).filter(|before| before.step == step && before.at <= reservation.since);
        let lifetime = before.map_or(INITIAL_LIFETIME, |before| Millis(before.lifetime.0.saturating_mul(2)));
        let ends_soon = reservation
            .free_at
            .is_some_and(|at| at <= reservation.since + KNOWN_END_MAX && now < at + INITIAL_LIFETIME);
        let expires = reservation.since + lifetime <= now && !ends_soon;
        self.0.extend(expires.then_some((tenant, Expiration { step, lifetime, at: now })));
        expires
    }

    pub(super) fn is_backing_off(&self, tenant: TenantHandle, now: Timestamp) -> bool {
        self.0.get(&tenant).is_some_and(|last| now < last.at + last.lifetime)
    }
}
