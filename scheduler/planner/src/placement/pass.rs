use std::collections::BTreeMap;

use berth_types::command::TRANSITIONS_MAX;
use berth_types::id::{StepHandle, TenantHandle};
use berth_types::model::{Reservation, ReservationKind};
use berth_types::resources::Resources;
use berth_types::time::Timestamp;

use super::cluster_model::demand::Group;
use super::cluster_model::node_set::Slot;
use super::cluster_model::{ClusterModel, Grant, PendingStep};
use super::fair_share::{self, ServeResult};

/// The number of recent task assignments to examine when checking whether a later task took capacity that a
/// blocked task needs.
const GRANTS_EXAMINED: usize = 32;
/// The maximum number of steps recorded per tenant as overtaken by later tasks. More than one is recorded
/// because some of them may not fit on any node.
const OVERTAKEN_MAX: usize = 4;

/// The overtaken steps of each tenant, in queue order. A step is overtaken if it did not fit, and a later
/// task then took capacity that it needs.
pub(super) type Overtaken = BTreeMap<TenantHandle, Vec<StepHandle>>;

/// One placement pass. Free capacity only shrinks during a pass, so a task that does not fit is not tried
/// again.
pub(super) struct Pass<'a> {
    pub(super) grants: Vec<Grant<'a>>,
    max: usize,
    /// For each node, reserved capacity that other tasks may use until the given time.
    gaps: BTreeMap<Slot, (Timestamp, Resources)>,
    /// The steps that did not fit, each with the length of `grants` at that moment.
    blocked: Vec<(StepHandle, &'a Group, usize)>,
}

impl<'a> Pass<'a> {
    /// Places up to `max` tasks, exceeding that only to avoid splitting a gang.
    pub(super) fn run(model: &mut ClusterModel<'a>, max: usize) -> Pass<'a> {
        let mut pass = Pass { grants: Vec::new(), max, gaps: BTreeMap::new(), blocked: Vec::new() };
        pass.serve_reservations(model, ReservationKind::Preempts);
        let kept = model.serve_kept_capacity(max.saturating_sub(pass.grants.len()), |_, _, _| true);
        pass.grants.extend(kept);
        pass.serve_reservations(model, ReservationKind::Waits);
        fair_share::serve_all(
            model,
            |_| true,
            |model, _, pending| {
                let result = pass.serve(model, pending, &[]);
                if let ServeResult::Blocked = result {
                    pass.blocked.push((pending.handle, pending.group, pass.grants.len()));
                }
                result
            },
        );
        pass
    }

    /// Places the steps that have a reservation, and holds capacity for those that still do not fit. Capacity
    /// freed by preemption is withheld from all other steps. Any other reserved capacity remains available to
    /// earlier reservations, so two reservations cannot deadlock.
    fn serve_reservations(&mut self, model: &mut ClusterModel<'a>, kind: ReservationKind) {
        let mut all = Vec::new();
        for (step, reservation) in
            model.state.reservations().into_iter().filter(|(_, found)| found.kind == kind)
        {
            let Some(pending) = model.try_pending(step) else { continue };
            let nodes: Vec<Slot> =
                reservation.nodes.iter().filter_map(|node| model.hosts.slot(*node)).collect();
            if reservation.kind == ReservationKind::Preempts {
                nodes.iter().for_each(|node| model.hosts.allocate(*node, pending.request));
            }
            all.push((pending, reservation, nodes));
        }
        for (mut pending, reservation, mut nodes) in all {
            if reservation.kind == ReservationKind::Preempts {
                nodes.iter().for_each(|node| model.hosts.release(*node, pending.request));
            }
            // An earlier reservation may have taken the permits.
            if !model.permits.allows(pending.group) {
                model.served_early.insert(pending.handle, pending);
                continue;
            }
            let allowed = model.permits.tasks_allowed(pending.group).min(pending.remaining);
            let mut tasks = reservation.tasks(pending.group.gang_size).min(allowed);
            while tasks > 0 && matches!(self.serve(model, &mut pending, &nodes), ServeResult::Assigned) {
                tasks = tasks.saturating_sub(pending.group.gang_size);
                if !nodes.is_empty() {
                    nodes.remove(
                        nodes.iter().position(|node| Some(node) == pending.assigned.last()).unwrap_or(0),
                    );
                }
            }
            if tasks > 0 {
                model.charge(&pending, tasks);
                nodes.iter().for_each(|node| self.hold(model, *node, pending.request, reservation));
                pending.remaining = 0;
            }
            model.served_early.insert(pending.handle, pending);
        }
    }

    fn hold(
        &mut self,
        model: &mut ClusterModel<'a>,
        node: Slot,
        request: &Resources,
        reservation: &Reservation,
    ) {
        model.hosts.allocate(node, request);
        if let Some(free_at) = reservation.free_at {
            self.gaps.entry(node).or_insert((free_at, Resources::NONE)).1.add(request);
        }
    }

    /// Places a step's next task or whole gang, trying the `reserved` nodes first.
    fn serve(
        &mut self,
        model: &mut ClusterModel<'a>,
        pending: &mut PendingStep<'a>,
        reserved: &[Slot],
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
        for _ in 0..gang_size {
            let Some(node) = self.node_for(model, pending, reserved) else {
                model.unassign(pending, before);
                return ServeResult::Blocked;
            };
            model.assign(pending, node);
        }
        model.charge(pending, gang_size);
        self.grants.extend(pending.assigned[before..].iter().map(|&node| Grant {
            step: pending.handle,
            node,
            group: pending.group,
        }));
        ServeResult::Assigned
    }

    fn node_for(
        &self,
        model: &mut ClusterModel<'a>,
        pending: &mut PendingStep<'a>,
        reserved: &[Slot],
    ) -> Option<Slot> {
        if model.hosts.is_known_unfit(pending.group.class) {
            return self.gap_for(model, pending);
        }
        let eligible = model.eligible(pending);
        let fits = |node: &Slot| eligible.contains(*node) && model.hosts.fits(*node, pending.request);
        let own = reserved.iter().copied().filter(fits).min();
        own.or_else(|| model.choose(pending, eligible)).or_else(|| {
            model.hosts.cache_if_unfit(model.state, pending.group.class);
            self.gap_for(model, pending)
        })
    }

    /// Finds a node with idle reserved capacity that the task can use, because its timeout expires before the
    /// reservation needs that capacity.
    fn gap_for(&self, model: &mut ClusterModel<'a>, pending: &PendingStep<'a>) -> Option<Slot> {
        let ends_at = model.state.time() + pending.group.timeout?;
        let eligible = model.eligible(pending);
        let mut in_time =
            self.gaps.iter().filter(|(node, (until, _))| ends_at <= *until && eligible.contains(**node));
        let found = in_time.find(|(node, (_, reserved))| {
            let idle = |resource| model.hosts.free(**node, resource) + i128::from(reserved.get(resource));
            pending.request.iter().all(|(resource, amount)| idle(resource) >= amount.into())
        });
        found.map(|(node, _)| *node)
    }

    /// Records the steps that did not fit while later tasks took capacity that they need. Tenants that
    /// already have such steps recorded are skipped.
    pub(super) fn record_overtaken(&self, model: &mut ClusterModel<'a>, overtaken: &mut Overtaken) {
        let mut found = Overtaken::new();
        for &(step, group, before) in
            self.blocked.iter().take_while(|(.., before)| *before < self.grants.len())
        {
            let has_enough = found.get(&group.tenant).is_some_and(|steps| steps.len() >= OVERTAKEN_MAX);
            if !has_enough
                && !overtaken.contains_key(&group.tenant)
                && was_overtaken(model, step, group, &self.grants[before..])
            {
                found.entry(group.tenant).or_default().push(step);
            }
        }
        overtaken.extend(found);
    }
}

fn was_overtaken<'a>(
    model: &mut ClusterModel<'a>,
    step: StepHandle,
    group: &'a Group,
    later: &[Grant<'a>],
) -> bool {
    let pending = model.pending(step, group);
    let eligible = model.eligible(&pending);
    let mut later = later.iter().rev().take(GRANTS_EXAMINED);
    let Some(excess) = model.excess(&pending) else {
        return later
            .any(|grant| eligible.contains(grant.node) && model.is_large_enough(&pending, grant.node));
    };
    let resource = model.state.index().resources().get(excess.resource);
    later.any(|grant| {
        let request = &grant.group.request;
        model.quotas.is_within(grant.group.tenant, excess.owner)
            && resource.is_none_or(|resource| request.get(*resource) > 0)
    })
}
