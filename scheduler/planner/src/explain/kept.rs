use std::collections::BTreeMap;

use berth_state::quota::{Excess, Quota};
use berth_state::{Ledger, State};
use berth_types::id::{NodeHandle, StepHandle, TenantHandle};
use berth_types::model::{Reservation, ReservationKind, Step};
use berth_types::resources::Resources;

/// What reservations and lending limits keep from the tasks of one step.
pub(super) struct Kept {
    /// It counts the reservations as used.
    ledger: Ledger,
    on_nodes: BTreeMap<NodeHandle, Resources>,
    /// What is used or free in all.
    cluster: Resources,
}

impl Kept {
    pub(super) fn from(state: &State, handle: StepHandle) -> Kept {
        let ledger = state.index().ledger.clone();
        let mut kept = Kept { cluster: ledger.used().clone(), ledger, on_nodes: BTreeMap::new() };
        let nodes = state.tables().nodes.iter().take_while(|_| !kept.ledger.unlent().is_empty());
        for (handle, node) in nodes.filter(|(_, node)| node.closed().is_none()) {
            let mut free = node.capacity.clone();
            free.saturating_sub(state.index().used_on(handle));
            kept.cluster.add(&free);
        }
        for (other, reservation) in state.reservations().into_iter().take_while(|(other, _)| *other != handle)
        {
            let step = state.step(other);
            let (request, tasks) = (state.request_of(step), reservation.tasks(state.placed_together(step)));
            kept.ledger.take(state.tenant_of_step(step), &request.times(tasks), tasks.into());
            reservation.nodes.iter().for_each(|node| kept.on_nodes.entry(*node).or_default().add(request));
        }
        kept
    }

    pub(super) fn excess<'a>(&'a self, state: &'a State, step: &Step) -> Option<Excess<'a>> {
        let quota = Quota::of(state, state.tenant_of_step(step)).within(&self.ledger, &self.cluster);
        quota.excess(state.request_of(step), state.placed_together(step))
    }

    /// True if reservations are a part of what the excess calls used.
    pub(super) fn adds_to(&self, state: &State, excess: &Excess<'_>) -> bool {
        excess.owner.is_some_and(|owner| self.ledger.account(owner) != state.index().ledger.account(owner))
    }

    /// For how many tasks of a step a node has room that is not kept.
    pub(super) fn room_for(&self, state: &State, step: &Step, node: NodeHandle) -> u64 {
        let mut free = state.node(node).capacity.clone();
        free.saturating_sub(state.index().used_on(node));
        free.saturating_sub(self.on_nodes.get(&node).unwrap_or(&Resources::NONE));
        let most = if state.task_spec(step).one_per_node { 1 } else { step.size.into() };
        state.request_of(step).iter().map(|(resource, asked)| free.get(resource) / asked).fold(most, u64::min)
    }
}

/// Says what a reservation does for its own step. `None` if it has no node.
pub(super) fn describe(state: &State, reservation: &Reservation) -> Option<String> {
    let first = reservation.nodes.first()?;
    let others = if reservation.nodes.iter().all(|node| node == first) { "" } else { " and others" };
    let place = format!("node {}{others}", state.tables().nodes.get(*first)?.name);
    Some(match (reservation.kind, reservation.free_at) {
        (ReservationKind::Preempts, _) => {
            format!("preemption in progress: tasks of other tenants stop, and make room on {place}")
        }
        (ReservationKind::Waits, None) => {
            format!("room is reserved for it on {place}; it starts when enough tasks there have ended")
        }
        (ReservationKind::Waits, Some(at)) => {
            format!("room is reserved for it on {place}; the tasks there end by {}", at.rfc3339())
        }
    })
}

/// How many attempts each tenant has on these nodes, and what they use.
pub(super) fn holders(state: &State, nodes: &[NodeHandle]) -> BTreeMap<TenantHandle, (u64, Resources)> {
    let mut holders: BTreeMap<TenantHandle, (u64, Resources)> = BTreeMap::new();
    let attempts = nodes.iter().flat_map(|node| state.index().attempts_on(*node));
    for step in attempts.map(|attempt| state.step_of_attempt(attempt)) {
        let (tasks, used) = holders.entry(state.tenant_of_step(step)).or_default();
        *tasks += 1;
        used.add(state.request_of(step));
    }
    holders
}
