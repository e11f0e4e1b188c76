//! The preemption pass: preempts attempts on behalf of tenants that are below their guarantee, and reserves
//! nodes for starved tasks.

mod reservation;
mod victims;

use std::collections::{BTreeMap, BTreeSet};

use berth_types::command::Reserve;
use berth_types::id::{StepHandle, TenantHandle};
use berth_types::model::{Reservation, ReservationKind};
use berth_types::time::{Millis, Timestamp};

use super::cluster_model::demand::Position;
use super::cluster_model::node_set::{NO_NODES, Slot};
use super::cluster_model::{ClusterModel, PendingStep};
use super::fair_share::{self, ServeResult};
use super::pass::Overtaken;
use reservation::{Expirations, Reserver};
use victims::{VictimSearch, overcommitted_on};

/// The maximum number of tenants for which one pass looks for capacity to reserve.
const NEW_RESERVATIONS_MAX: usize = 8;
/// The maximum time for which the preemption pass skips a step after finding nothing to preempt for it.
const SKIPPED_MAX: Millis = Millis::from_secs(30);

/// State carried over to the next preemption pass. A new leader starts without it, which costs only a short
/// delay.
#[derive(Debug, Default)]
pub(super) struct PreemptionState {
    pub(super) overtaken: Overtaken,
    /// The tenant at which the next pass resumes scanning `overtaken`.
    next_overtaken: u32,
    /// Steps for which no attempts to preempt were found in a pass that exhausted its work budget. They are
    /// skipped so that other steps get a chance.
    skipped: BTreeSet<StepHandle>,
    skipped_until: Timestamp,
    expirations: Expirations,
    start: Slot,
}

/// Decides which reservations to keep or create, and which attempts to preempt.
pub(super) struct PreemptionPass {
    now: Timestamp,
    changes: Vec<Reserve>,
    reserver: Reserver,
    /// For each tenant, the step whose reservation is waiting for attempts to finish, and whether that step
    /// fits within a guarantee.
    waits_for: BTreeMap<TenantHandle, (Position, bool)>,
}

impl PreemptionPass {
    pub(super) fn run(
        model: &mut ClusterModel<'_>,
        carried: &mut PreemptionState,
        now: Timestamp,
    ) -> Vec<Reserve> {
        let mut pass = PreemptionPass {
            now,
            changes: Vec::new(),
            reserver: Reserver::default(),
            waits_for: BTreeMap::new(),
        };
        pass.check_reservations(model, carried);
        // Kept capacity that is borrowed can be reclaimed, like that of a running attempt.
        model.serve_kept_capacity(usize::MAX, ClusterModel::covers);
        pass.preempt(model, carried);
        pass.reserve_for_overtaken(model, carried);
        pass.changes
    }

    fn check_reservations(&mut self, model: &mut ClusterModel<'_>, carried: &mut PreemptionState) {
        for (step, _) in model.state.tables().reservations().iter() {
            if model.state.queue_key(*step).is_none() {
                self.set(*step, None);
            }
        }
        let mut to_renew = Vec::new();
        for (step, reservation) in model.state.reservations() {
            let Some(mut pending) = model.try_pending(step) else {
                self.set(step, None);
                continue;
            };
            match reservation.kind {
                ReservationKind::Preempts if reassign(model, &mut pending, reservation) => {
                    drop(model.served_early.insert(step, pending))
                }
                ReservationKind::Preempts => self.set(step, None),
                ReservationKind::Waits => {
                    carried.overtaken.remove(&pending.group.tenant);
                    if carried.expirations.expire(pending.group.tenant, step, reservation, self.now)
                        || self.reserver.blocks_higher_priority(model, &pending, reservation)
                    {
                        self.set(step, None);
                    } else if self.reserver.keep(model, &pending, reservation) {
                        self.waits_for.extend(
                            model
                                .state
                                .queue_key(step)
                                .map(|key| (key.tenant, ((key.rank, step), model.is_covered(&pending)))),
                        );
                    } else {
                        to_renew.push((pending, reservation.since));
                    }
                }
            }
        }
        for (count, (mut pending, since)) in to_renew.into_iter().enumerate() {
            let renewed =
                (count < NEW_RESERVATIONS_MAX).then(|| self.reserver.reserve(model, &mut pending, since));
            self.set(pending.handle, renewed.flatten());
        }
    }

    /// Frees capacity for tenants that have a guarantee.
    fn preempt(&mut self, model: &mut ClusterModel<'_>, carried: &mut PreemptionState) {
        let mut search = VictimSearch::new(carried.start, self.now);
        let mut unsuccessful = BTreeSet::new();
        let mut found: Vec<Reserve> = Vec::new();
        let quotas = &model.state.index().quotas;
        // Under contention, capacity that looks free may be reserved or still in use, so a placement pass
        // would not assign it.
        let is_contended = !self.waits_for.is_empty()
            || !model.state.index().stopping().is_empty()
            || !model.state.tables().kept_capacity().is_empty();
        let is_guaranteed = |tenant| quotas.is_guaranteed(tenant);
        fair_share::serve_all(model, is_guaranteed, |model, position, pending| {
            if search.is_exhausted() {
                return ServeResult::Stop;
            }
            let own = self.waits_for.get(&pending.group.tenant).copied();
            let is_covered = model.is_covered(pending);
            let is_behind_own =
                own.is_some_and(|(reserved, covered)| reserved < position && (covered || !is_covered));
            if is_behind_own || carried.skipped.contains(&pending.handle) {
                return ServeResult::Blocked;
            }
            // A task that fits within a guarantee may take nodes that are reserved for other steps.
            let is_own = own.is_some_and(|(reserved, _)| reserved == position);
            let except = if is_covered || is_own { &NO_NODES } else { &self.reserver.nodes };
            let has_budget = !search.is_half_used();
            let Some(victims) = search.find_victims(model, pending, except) else {
                unsuccessful.extend(
                    (pending.assigned.is_empty() && (has_budget || !search.is_exhausted()))
                        .then_some(pending.handle),
                );
                return ServeResult::Blocked;
            };
            let existing = found.iter().rposition(|change| change.step == pending.handle);
            if existing.is_some() || !victims.is_empty() || (is_covered && is_contended) {
                let nodes = pending.assigned.iter().map(|node| model.hosts.handle(*node)).collect();
                let reservation = Some(Reservation {
                    kind: ReservationKind::Preempts,
                    nodes,
                    since: self.now,
                    free_at: None,
                });
                match existing {
                    Some(at) => {
                        found[at].reservation = reservation;
                        found[at].victims.extend(victims);
                    }
                    None => found.push(Reserve { step: pending.handle, reservation, victims }),
                }
            }
            ServeResult::Assigned
        });
        carried.start = search.start;
        if search.is_exhausted() && self.now < carried.skipped_until {
            carried.skipped.extend(unsuccessful);
        } else {
            (carried.skipped, carried.skipped_until) = (BTreeSet::new(), self.now + SKIPPED_MAX);
        }
        let needed = search.finish(model);
        found.iter_mut().for_each(|change| change.victims.retain(|(attempt, _)| needed.contains(attempt)));
        self.changes.extend(found);
    }

    fn reserve_for_overtaken(&mut self, model: &mut ClusterModel<'_>, carried: &mut PreemptionState) {
        let now = self.now;
        let mut earlier = std::mem::take(&mut carried.overtaken);
        let later = earlier.split_off(&TenantHandle(carried.next_overtaken));
        for (tenant, steps) in later
            .into_iter()
            .chain(earlier)
            .filter(|(tenant, _)| !carried.expirations.is_backing_off(*tenant, now))
            .take(NEW_RESERVATIONS_MAX)
        {
            carried.next_overtaken = tenant.0 + 1;
            for step in steps {
                let has_one = model.state.tables().reservations().get(&step).is_some()
                    || self.changes.iter().any(|change| change.step == step);
                let pending = model.try_pending(step).filter(|_| !has_one);
                if let Some(reservation) =
                    pending.and_then(|mut pending| self.reserver.reserve(model, &mut pending, self.now))
                {
                    self.set(step, Some(reservation));
                    break;
                }
            }
        }
    }

    fn set(&mut self, step: StepHandle, reservation: Option<Reservation>) {
        self.changes.push(Reserve { step, reservation, victims: Vec::new() });
    }
}

/// Assigns a step's tasks to the nodes on which an earlier pass preempted attempts for them. Returns false if
/// the tasks no longer fit there.
fn reassign(model: &mut ClusterModel<'_>, pending: &mut PendingStep<'_>, reservation: &Reservation) -> bool {
    let tasks = reservation.tasks(pending.group.gang_size);
    let fits = tasks <= pending.remaining.min(model.permits.tasks_allowed(pending.group))
        && tasks as usize == reservation.nodes.len()
        && model.quota(pending.group.tenant).excess(pending.group.claim(), tasks).is_none()
        && reservation.nodes.iter().all(|node| {
            let node = model.hosts.slot(*node).filter(|node| model.eligible(pending).contains(*node));
            node.inspect(|node| model.assign(pending, *node))
                .is_some_and(|node| overcommitted_on(model, pending, node).is_empty())
        });
    if fits {
        model.charge(pending, tasks)
    } else {
        model.unassign(pending, 0)
    }
    fits
}
