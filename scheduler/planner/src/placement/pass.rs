//! The placement pass: decides which pending tasks start now, and on which nodes.
//!
//! The queue consists of *steps*, each a set of identical tasks of one run. To *serve* a step is to assign
//! its next task to a node, or all of its tasks at once if it is a *gang*. Each assignment is a `Grant`.
//! Steps are served in this order:
//!
//! 1. Preemptors: steps for which running tasks were stopped, and which are owed the freed capacity.
//! 2. Restarting services, which have kept their capacity on a node.
//! 3. Steps that did not fit in an earlier pass and have a recorded reservation, oldest first. If such a step borrows,
//!    work within a guarantee and services that have lost an instance go before it.
//! 4. All others, in the order of each pool.
//!
//! A step that does not fit may reserve capacity, so that smaller tasks cannot starve it. A later task may
//! use reserved capacity only if it is expected to finish before the capacity is needed. `Backfill` keeps
//! those reservations.

use std::collections::BTreeSet;

use berth_types::command::TRANSITIONS_MAX;
use berth_types::id::StepHandle;
use berth_types::model::{Reservation, ReservationKind};

use super::backfill::{Backfill, Waiter};
use super::cluster_model::node_set::Slot;
use super::cluster_model::pools::PoolId;
use super::cluster_model::{ClusterModel, Grant, PendingStep};
use super::fair_share::{self, Idle, Order, ServeResult, Turn};

/// One placement pass. Free capacity only shrinks during a pass, so a task that does not fit is not tried
/// again.
pub(super) struct Pass<'a> {
    pub(super) grants: Vec<Grant>,
    backfill: Backfill<'a>,
    max: usize,
}

/// The result of a dry run of the pass: the steps that it would place, and those that would reserve capacity.
pub(super) struct Trial {
    pub(super) placed: BTreeSet<StepHandle>,
    pub(super) waiters: Vec<Waiter>,
    pub(super) idle: Vec<Idle>,
}

impl<'a> Pass<'a> {
    /// Places up to `max` tasks, exceeding that only to avoid splitting a gang.
    pub(super) fn run(
        model: &mut ClusterModel<'a>,
        order: Order<'a>,
        max: usize,
        backfill: Backfill<'a>,
    ) -> Pass<'a> {
        let mut pass = Pass { grants: Vec::new(), backfill, max };
        pass.serve_preemptors(model);
        let kept = model.serve_kept_capacity(max.saturating_sub(pass.grants.len()), |_, _, _| true);
        pass.grants.extend(kept);
        let waiting = pass.serve_waiting(model, order);

        fair_share::serve_all(
            model,
            order,
            |_| true,
            |model, turn, pending| {
                if waiting.contains(&pending.handle) {
                    return ServeResult::Blocked;
                }

                let result = pass.serve(model, pending, &[], Some(turn));
                let ServeResult::Blocked = result else { return result };

                pass.backfill.add_blocked(pending, turn.pool);
                if pass.backfill.takes_first_place(model, pending, turn.pool) {
                    return ServeResult::Reserves;
                }
                ServeResult::Blocked
            },
        );
        pass
    }

    pub(super) fn into_trial(mut self, model: &mut ClusterModel<'a>) -> Trial {
        self.backfill.reserve(model, &self.grants);
        Trial {
            placed: self.grants.iter().map(|grant| grant.step).collect(),
            idle: self.backfill.idle(model),
            waiters: self.backfill.into_waiters(),
        }
    }

    /// Places the steps for which attempts were preempted. Until they fit, their capacity is withheld from all others.
    fn serve_preemptors(&mut self, model: &mut ClusterModel<'a>) {
        // Withhold all of the capacity first, so that no preemptor takes what was freed for another.
        let mut all = Vec::new();
        for (step, reservation, nodes) in reservations(model, ReservationKind::Preempts) {
            let Some(pending) = model.try_pending(step) else { continue };
            for node in &nodes {
                model.hosts.allocate(*node, pending.request);
            }
            all.push((pending, reservation, nodes));
        }

        for (mut pending, reservation, mut nodes) in all {
            for node in &nodes {
                model.hosts.release(*node, pending.request);
            }

            // An earlier preemptor may have taken the semaphore permits that this step needs.
            if !model.permits.allows(pending.group) {
                model.served.insert(pending.handle, pending);
                continue;
            }

            let allowed = model.permits.tasks_allowed(pending.group).min(pending.remaining);
            let mut tasks = reservation.tasks(pending.group.gang_size).min(allowed);
            while tasks > 0 && matches!(self.serve(model, &mut pending, &nodes, None), ServeResult::Assigned)
            {
                tasks = tasks.saturating_sub(pending.group.gang_size);

                // The task uses up one reserved node, even if it was placed elsewhere.
                if !nodes.is_empty() {
                    let used = nodes.iter().position(|node| Some(node) == pending.assigned.last());
                    nodes.remove(used.unwrap_or(0));
                }
            }

            // Keep the quota and the nodes for the tasks that do not fit yet.
            if tasks > 0 {
                model.charge(&pending, tasks);
                for node in &nodes {
                    model.hosts.allocate(*node, pending.request);
                }
                pending.remaining = 0;
            }
            model.served.insert(pending.handle, pending);
        }
    }

    /// Serves the steps that have a reservation from an earlier pass, oldest first. Returns those that do not
    /// fit yet.
    ///
    /// A step gives up this head start if it would block a higher-priority task of its own tenant. It then competes in
    /// the normal order.
    fn serve_waiting(&mut self, model: &mut ClusterModel<'a>, order: Order<'a>) -> BTreeSet<StepHandle> {
        let preemptors = reservations(model, ReservationKind::Preempts);
        let mut earlier: BTreeSet<StepHandle> = preemptors.iter().map(|(step, ..)| *step).collect();

        let mut waiting = BTreeSet::new();
        for (step, reservation, nodes) in reservations(model, ReservationKind::Waits) {
            self.serve_ahead_of(model, order, step, &nodes);

            let Some(mut pending) = model.try_pending(step) else { continue };
            let yields_turn = self.backfill.blocks_higher_priority(model, &pending, &nodes, &earlier);
            earlier.insert(step);
            if !yields_turn && !matches!(self.serve(model, &mut pending, &[], None), ServeResult::Assigned) {
                self.backfill.add_recorded(&pending, reservation);
                waiting.insert(step);
            }
            model.served.insert(step, pending);
        }
        waiting
    }

    /// Places guaranteed work and lost service instances before a borrower's step starts on its reserved `nodes`. It
    /// would otherwise be preempted at once.
    fn serve_ahead_of(
        &mut self,
        model: &mut ClusterModel<'a>,
        order: Order<'a>,
        step: StepHandle,
        nodes: &[Slot],
    ) {
        let Some(mut pending) = model.try_pending(step) else { return };
        let borrower = pending.group;
        let is_met = can_start(model, &mut pending);
        model.served.insert(step, pending);

        let pools = model.hosts.pools();
        let pool =
            nodes.iter().find(|node| model.hosts.is_schedulable(**node)).map_or(0, |node| pools.of(*node));
        if !is_met || model.has_guarantee_in(pool, borrower) {
            return;
        }

        let (quotas, queues) = (&model.state.index().quotas, model.demand.queues());
        let has_service = |tenant| queues[&tenant].groups.keys().any(|group| group.service.is_some());
        let may_go_first =
            |tenant| tenant != borrower.tenant && (quotas.is_guaranteed(tenant) || has_service(tenant));
        fair_share::serve_all(model, order, may_go_first, |model, turn, pending| {
            let group = pending.group;
            let is_guaranteed = |party| model.is_guaranteed_in(turn.pool, party, group);
            let goes_first = model.restores_service(pending.handle, group)
                || model.quotas.side(group.tenant, borrower.tenant).any(is_guaranteed);
            if goes_first { self.serve(model, pending, &[], Some(turn)) } else { ServeResult::Blocked }
        });
    }

    /// Places a step's next task or whole gang, trying the `preferred` nodes first. Without a `turn`, any pool will do.
    fn serve(
        &mut self,
        model: &mut ClusterModel<'a>,
        pending: &mut PendingStep<'a>,
        preferred: &[Slot],
        turn: Option<Turn>,
    ) -> ServeResult {
        let gang_size = pending.group.gang_size;
        let before = pending.assigned.len();

        // A gang may exceed `max`. Otherwise a stream of small tasks could starve it.
        let granted = self.grants.len();
        if granted > 0 && (granted >= self.max || granted + gang_size as usize > TRANSITIONS_MAX) {
            return ServeResult::Stop;
        }

        if model.excess(pending).is_some() {
            return ServeResult::Blocked;
        }

        let is_assigned =
            assign(model, pending, preferred) && self.avoid_reservations(model, pending, before);
        if !is_assigned {
            return ServeResult::Blocked;
        }

        if let Some(Turn { pool, may_leave: false }) = turn {
            let chosen = main_pool(model, &pending.assigned[before..]);
            if chosen != pool {
                model.unassign(pending, before);
                return ServeResult::Elsewhere(chosen);
            }
        }

        self.backfill.note_backfill(pending, before);
        model.charge(pending, gang_size);
        for &node in &pending.assigned[before..] {
            model.hosts.mark_busy(node);
            self.grants.push(Grant { step: pending.handle, node });
        }
        ServeResult::Assigned
    }

    /// Ensures that the assignments just made, `pending.assigned[before..]`, delay no step with a
    /// reservation, by moving them to other nodes if necessary. If that is impossible, undoes them and
    /// returns false.
    fn avoid_reservations(
        &mut self,
        model: &mut ClusterModel<'a>,
        pending: &mut PendingStep<'a>,
        before: usize,
    ) -> bool {
        // Reservations are computed lazily, only once a later task fits. The blocked steps were ahead of this
        // one, so take its assignments out of the model while they choose their nodes.
        if self.backfill.has_blocked() {
            let nodes = pending.assigned[before..].to_vec();
            model.unassign(pending, before);
            self.backfill.reserve(model, &self.grants);
            for node in nodes {
                model.assign(pending, node);
            }
        }

        if self.backfill.refuse_quota(model, pending) {
            model.unassign(pending, before);
            return false;
        }
        if !self.backfill.is_reserved(&pending.assigned[before..]) {
            return true;
        }

        self.reassign_around_reservations(model, pending, before)
    }

    /// Repeats the assignments after the first `before`, which are on reserved nodes. Returns false if they no longer fit.
    fn reassign_around_reservations(
        &mut self,
        model: &mut ClusterModel<'a>,
        pending: &mut PendingStep<'a>,
        before: usize,
    ) -> bool {
        let closed = self.backfill.closed_to(model.state, pending);
        let mut wanted = pending.assigned[before..].to_vec();
        model.unassign(pending, before);

        // Try again without the capacity that is reserved. If that fails, ignore the reservations that it outranks.
        if self.assign_around(model, pending, &closed) {
            return true;
        }
        let binding = self.backfill.binding(model, pending, &closed);
        if binding.len() < closed.len() && self.assign_around(model, pending, &binding) {
            return true;
        }

        // Report the nodes that the task was refused, so that the reservations responsible get recorded. For
        // a single task, those include every other reserved node on which it would have fit.
        if pending.group.gang_size == 1 {
            let eligible = model.eligible(pending);
            let reserved = self.backfill.withheld(&binding).map(|(node, _)| *node);
            wanted.extend(
                reserved.filter(|node| eligible.contains(*node) && model.hosts.fits(*node, pending.request)),
            );
        }
        self.backfill.note_refusal(&binding, &wanted);
        false
    }

    /// Assigns a step's next task or gang without the capacity that some reservations withhold.
    fn assign_around(
        &self,
        model: &mut ClusterModel<'a>,
        pending: &mut PendingStep<'a>,
        holds: &[usize],
    ) -> bool {
        for (node, amounts) in self.backfill.withheld(holds) {
            model.hosts.allocate(*node, amounts);
        }
        let fits = assign(model, pending, &[]);
        for (node, amounts) in self.backfill.withheld(holds) {
            model.hosts.release(*node, amounts);
        }
        fits
    }
}

/// Returns the recorded reservations of one kind in the order in which they are served, each with its nodes.
fn reservations<'a>(
    model: &ClusterModel<'a>,
    kind: ReservationKind,
) -> Vec<(StepHandle, &'a Reservation, Vec<Slot>)> {
    let slots = |reservation: &Reservation| {
        reservation.nodes.iter().filter_map(|node| model.hosts.slot(*node)).collect()
    };
    let of_kind = model.state.reservations().into_iter().filter(|(_, reservation)| reservation.kind == kind);
    of_kind.map(|(step, reservation)| (step, reservation, slots(reservation))).collect()
}

/// Returns the pool that has most of a task's or gang's nodes.
fn main_pool(model: &ClusterModel<'_>, nodes: &[Slot]) -> PoolId {
    let pools = model.hosts.pools();
    if let [node] = nodes {
        return pools.of(*node);
    }

    let mut ids = Vec::from_iter(nodes.iter().map(|node| pools.of(*node)));
    ids.sort_unstable();
    ids.chunk_by(PoolId::eq).max_by_key(|same| same.len()).map_or(0, |same| same[0])
}

/// Returns whether a step's next task or gang could start now, if nothing were reserved.
pub(super) fn can_start(model: &mut ClusterModel<'_>, pending: &mut PendingStep<'_>) -> bool {
    let before = pending.assigned.len();
    let fits = model.excess(pending).is_none() && assign(model, pending, &[]);
    if fits {
        model.unassign(pending, before);
    }
    fits
}

/// Assigns a step's next task or whole gang to free capacity. Returns false and assigns nothing if it does not fit.
fn assign(model: &mut ClusterModel<'_>, pending: &mut PendingStep<'_>, preferred: &[Slot]) -> bool {
    // Skip the search if identical requests are known to fit nowhere. That cache covers only schedulable
    // nodes, so it does not apply to a task that may also use the draining node that holds its run.
    if pending.group.draining_home.is_none() && model.hosts.is_known_unfit(pending.group.class) {
        return false;
    }

    let before = pending.assigned.len();
    for _ in 0..pending.group.gang_size {
        let eligible = model.eligible(pending);
        let fits = |node: &Slot| eligible.contains(*node) && model.hosts.fits(*node, pending.request);
        let own = preferred.iter().copied().filter(fits).min();

        let Some(node) = own.or_else(|| model.choose(pending, eligible)) else {
            model.unassign(pending, before);
            model.hosts.cache_if_unfit(model.state, pending.group.class);
            return false;
        };
        model.assign(pending, node);
    }
    true
}
