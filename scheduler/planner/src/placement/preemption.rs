//! The preemption pass: preempts attempts on behalf of tenants that are below their guarantee, and records
//! the reservations of blocked steps.
//!
//! A *step* is a set of identical tasks of one run, and an *attempt* is a running task. A tenant's
//! *guarantee* is capacity that it may take back from tenants that use more than theirs. A *reservation* sets
//! nodes aside for a step, while the attempts there either are stopped (`Preempts`) or finish by themselves
//! (`Waits`).
//!
//! The leader runs this pass twice a second. It starts no tasks, and only returns changes to reservations:
//!
//! 1. `check_preemptors` revalidates the reservations of *preemptors*, the steps that have already preempted.
//! 2. `record_waiting` records the `Waits` reservations found by the *trial*, a dry run of the placement
//!    pass.
//! 3. `preempt` goes through the tenants with a guarantee in fair-share order, and picks attempts to stop.

mod victims;

use std::collections::BTreeSet;

use berth_types::command::Reserve;
use berth_types::id::{AttemptHandle, NodeHandle, StepHandle};
use berth_types::model::{Reservation, ReservationKind};
use berth_types::time::{Millis, Timestamp};

use super::cluster_model::node_set::Slot;
use super::cluster_model::{ClusterModel, PendingStep};
use super::fair_share::{self, Order, ServeResult};
use super::pass::{Trial, can_start};
use victims::{VictimSearch, overcommitted_on};

/// The maximum time for which the preemption pass skips a step after finding nothing to preempt for it.
const SKIPPED_MAX: Millis = Millis::from_secs(30);

/// State carried over to the next preemption pass. A new leader starts without it, which costs only a short
/// delay.
#[derive(Debug, Default)]
pub(super) struct PreemptionState {
    /// Steps for which no attempts to preempt were found in a pass that exhausted its work budget. They are
    /// skipped so that other steps get a chance.
    skipped: BTreeSet<StepHandle>,
    skipped_until: Timestamp,
    /// The node at which the next search for victims starts.
    start: Slot,
}

impl PreemptionState {
    /// Records where the next search starts. If this one ran out of budget, the next skips the `unsuccessful` steps.
    fn update(&mut self, search: &VictimSearch<'_>, unsuccessful: BTreeSet<StepHandle>, now: Timestamp) {
        self.start = search.start;

        if search.is_exhausted() && now < self.skipped_until {
            self.skipped.extend(unsuccessful);
        } else {
            self.skipped.clear();
            self.skipped_until = now + SKIPPED_MAX;
        }
    }
}

/// Decides which reservations to keep or create, and which attempts to preempt.
pub(super) struct PreemptionPass {
    now: Timestamp,
    changes: Vec<Reserve>,
}

impl PreemptionPass {
    pub(super) fn run<'a>(
        model: &mut ClusterModel<'a>,
        order: Order<'a>,
        trial: &Trial,
        carried: &mut PreemptionState,
    ) -> Vec<Reserve> {
        let mut pass = PreemptionPass { now: order.now, changes: Vec::new() };

        pass.check_preemptors(model);
        pass.record_waiting(model, trial);
        // A restarting service keeps its capacity on its node. Set that aside only if a guarantee covers it.
        // Otherwise other tenants may reclaim it, as they could from a running attempt.
        model.serve_kept_capacity(usize::MAX, |model, tenant, claim| {
            model.may_be_guaranteed(tenant, claim, 1)
        });
        pass.preempt(model, order, trial, carried);
        pass.changes
    }

    /// Drops the reservations of steps that have left the queue, and of preemptors that no longer fit.
    fn check_preemptors(&mut self, model: &mut ClusterModel<'_>) {
        for (step, _) in model.state.tables().reservations().iter() {
            if model.state.queue_key(*step).is_none() {
                self.set_reservation(*step, None);
            }
        }

        for (step, reservation) in model.state.reservations() {
            if reservation.kind != ReservationKind::Preempts {
                continue;
            }
            if let Some(mut pending) = model.try_pending(step)
                && reassign(model, &mut pending, reservation)
            {
                model.served.insert(step, pending);
            } else {
                self.set_reservation(step, None);
            }
        }
    }

    /// Records the reservations that a placement pass would make now, except for steps that it is about to place.
    fn record_waiting(&mut self, model: &ClusterModel<'_>, trial: &Trial) {
        let state = model.state;
        let mut kept = trial.placed.clone();

        // The trial ran at the current time, but a real placement pass uses the time of the last log entry,
        // and runs only after a change. A task may thus have become placeable merely because time has passed.
        // In that case, record even unchanged reservations again: the entry advances the time and triggers a
        // pass.
        let needs_pass = !trial.placed.is_empty() && self.now > state.time();
        for waiter in &trial.waiters {
            if state.queue_key(waiter.step).is_none() {
                continue;
            }
            let recorded = state.tables().reservations().get(&waiter.step);
            let is_preemptor = recorded.is_some_and(|recorded| recorded.kind == ReservationKind::Preempts);
            if !kept.insert(waiter.step) || is_preemptor {
                continue;
            }

            if needs_pass || recorded != Some(&waiter.reservation) {
                self.set_reservation(waiter.step, Some(waiter.reservation.clone()));
            }
        }

        for (step, reservation) in state.reservations() {
            if reservation.kind == ReservationKind::Waits && !kept.contains(&step) {
                self.set_reservation(step, None);
            }
        }
    }

    /// Frees capacity for tenants that have a guarantee.
    fn preempt<'a>(
        &mut self,
        model: &mut ClusterModel<'a>,
        order: Order<'a>,
        trial: &Trial,
        carried: &mut PreemptionState,
    ) {
        let mut search = VictimSearch::new(carried.start, self.now);
        let mut unsuccessful = BTreeSet::new();
        let mut found: Vec<Reserve> = Vec::new();
        let quotas = &model.state.index().quotas;
        let state = model.state;
        let has_occupied_room =
            !state.index().stopping().is_empty() || !state.tables().kept_capacity().is_empty();
        let is_guaranteed = |tenant| quotas.is_guaranteed(tenant);

        fair_share::serve_all(model, order, is_guaranteed, |model, turn, pending| {
            if search.is_exhausted() {
                return ServeResult::Stop;
            }

            let group = pending.group;
            if !model.may_be_guaranteed(group.tenant, group.claim(), group.gang_size)
                || carried.skipped.contains(&pending.handle)
            {
                return ServeResult::Blocked;
            }

            // This is decided before the task counts as used. A task with victims is checked against each of them.
            let may_wait_for_room = has_occupied_room
                && !trial.placed.contains(&pending.handle)
                && model.has_guarantee_in(turn.pool, group);

            // A task that has room but was not placed is held back by a reservation. If it counted as used, its tenant
            // could seem to borrow.
            let is_held_back = !trial.placed.contains(&pending.handle) && pending.assigned.is_empty();
            if is_held_back && !may_wait_for_room && found.is_empty() && can_start(model, pending) {
                return ServeResult::Blocked;
            }

            let has_budget = !search.is_half_used();
            let Some(victims) = search.find_victims(model, pending) else {
                // A search that began late and ran out of budget proves nothing about the step.
                let had_fair_chance = has_budget || !search.is_exhausted();
                if pending.assigned.is_empty() && had_fair_chance {
                    unsuccessful.insert(pending.handle);
                }
                return ServeResult::Blocked;
            };

            // Record a reservation if the step has victims, or extend the one that its earlier tasks have
            // made. A task without victims also needs one if its room is still occupied, by an attempt that is
            // stopping or by a borrower's restarting service.
            let existing = found.iter().rposition(|change| change.step == pending.handle);
            if existing.is_some() || !victims.is_empty() || may_wait_for_room {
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

        carried.update(&search, unsuccessful, self.now);

        let needed = search.finish(model);
        self.record_preemptions(found, &needed);
    }

    /// Adds the reservations in `found` to the changes, with only those of their victims that are `needed`.
    fn record_preemptions(&mut self, mut found: Vec<Reserve>, needed: &BTreeSet<AttemptHandle>) {
        for change in &mut found {
            change.victims.retain(|attempt| needed.contains(attempt));
        }

        // A preemption replaces the waiting reservation that this pass has recorded for the same step.
        self.changes.retain(|change| {
            change.reservation.is_none() || found.iter().all(|other| other.step != change.step)
        });
        self.changes.extend(found);
    }

    fn set_reservation(&mut self, step: StepHandle, reservation: Option<Reservation>) {
        self.changes.push(Reserve { step, reservation, victims: Vec::new() });
    }
}

/// Assigns a step's tasks to the nodes on which an earlier pass preempted attempts for them. Returns false if
/// the tasks no longer fit there.
fn reassign(model: &mut ClusterModel<'_>, pending: &mut PendingStep<'_>, reservation: &Reservation) -> bool {
    let tasks = reservation.tasks(pending.group.gang_size);
    let is_allowed = tasks <= pending.remaining.min(model.permits.tasks_allowed(pending.group))
        && tasks as usize == reservation.nodes.len()
        && model.quota(pending.group.tenant).excess(pending.group.claim(), tasks).is_none();

    let fits = is_allowed && reservation.nodes.iter().all(|node| assign_to(model, pending, *node));
    if !fits {
        model.unassign(pending, 0);
        return false;
    }

    model.charge(pending, tasks);
    true
}

/// Assigns the next task to a node if that is eligible, and returns whether it fits. If not, the caller must unassign it.
fn assign_to(model: &mut ClusterModel<'_>, pending: &mut PendingStep<'_>, node: NodeHandle) -> bool {
    let Some(node) = model.hosts.slot(node) else { return false };
    if !model.eligible(pending).contains(node) {
        return false;
    }

    model.assign(pending, node);
    overcommitted_on(model, pending, node).is_empty()
}
