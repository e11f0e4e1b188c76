//! Accounts for the capacity that looks free but is held for other steps.

use std::collections::BTreeMap;

use berth_state::quota::{Excess, Quota};
use berth_state::{QuotaTree, State};
use berth_types::id::{NodeHandle, StepHandle, TenantHandle};
use berth_types::model::{Reservation, ReservationKind, Step};
use berth_types::resources::Resources;
use berth_types::time::Timestamp;

use crate::placement::Withholding;

/// The capacity that one step cannot use, because it is reserved for other steps.
pub(super) struct ReservedCapacity {
    /// Quota usage, with earlier reservations counted as used.
    quotas: QuotaTree,
    on_nodes: BTreeMap<NodeHandle, Resources>,
    /// For each of those nodes, the time until which other tasks may use its reserved capacity, if that is known.
    usable_until: BTreeMap<NodeHandle, Option<Timestamp>>,
}

impl ReservedCapacity {
    pub(super) fn for_step(state: &State, handle: StepHandle) -> ReservedCapacity {
        let quotas = state.index().quotas.clone();
        let mut reserved =
            ReservedCapacity { quotas, on_nodes: BTreeMap::new(), usable_until: BTreeMap::new() };

        let withholding = Withholding::new(state, state.step(handle));
        let earlier = state.reservations().into_iter().take_while(|(other, _)| *other != handle);
        for (other, reservation) in earlier {
            let step = state.step(other);
            let tasks = reservation.tasks(state.placed_together(step));
            if withholding.holds_quota(reservation) {
                reserved.quotas.allocate(state.tenant_of_step(step), state.claim_of(step), tasks);
            }
            for (node, amounts) in withholding.on_nodes(step, reservation) {
                reserved.add(node, &amounts, reservation.free_at);
            }
        }

        for (other, nodes) in state.tables().kept_capacity().iter().filter(|(other, _)| **other != handle) {
            let step = state.step(*other);
            for node in nodes {
                reserved.quotas.allocate(state.tenant_of_step(step), state.claim_of(step), 1);
                reserved.add(*node, state.request_of(step), None);
            }
        }
        reserved
    }

    fn add(&mut self, node: NodeHandle, request: &Resources, free_at: Option<Timestamp>) {
        self.on_nodes.entry(node).or_default().add(request);
        let until = self.usable_until.entry(node).or_insert(free_at);
        *until = free_at.min(*until);
    }

    pub(super) fn includes(&self, node: NodeHandle) -> bool {
        self.on_nodes.contains_key(&node)
    }

    /// Returns the time by which a task's timeout must expire for it to use a node's reserved capacity, if any does.
    pub(super) fn usable_until(&self, node: NodeHandle) -> Option<Timestamp> {
        *self.usable_until.get(&node)?
    }

    pub(super) fn excess<'a>(&'a self, state: &'a State, step: &Step) -> Option<Excess<'a>> {
        let quota = Quota::of(state, state.tenant_of_step(step)).within(&self.quotas);
        quota.excess(state.claim_of(step), state.placed_together(step))
    }

    /// Returns whether reservations contribute to the usage that exceeds the quota in `excess`.
    pub(super) fn contributes_to(&self, state: &State, excess: &Excess<'_>) -> bool {
        self.quotas.account(excess.owner) != state.index().quotas.account(excess.owner)
    }

    /// Returns how many of the step's tasks fit in the node's unreserved capacity.
    pub(super) fn tasks_that_fit(&self, state: &State, step: &Step, node: NodeHandle) -> u64 {
        let mut free = state.node(node).capacity.clone();
        free.saturating_sub(state.index().used_on(node));
        free.saturating_sub(self.on_nodes.get(&node).unwrap_or(&Resources::NONE));

        let max_tasks = if state.task_spec(step).one_per_node { 1 } else { step.size.into() };
        state
            .request_of(step)
            .iter()
            .map(|(resource, requested)| free.get(resource) / requested)
            .fold(max_tasks, u64::min)
    }
}

/// Describes a reservation, for use as the wait reason of the step that holds it. Returns `None` if it
/// reserves no node.
pub(super) fn describe(state: &State, reservation: &Reservation) -> Option<String> {
    let first = reservation.nodes.first()?;
    let others = if reservation.nodes.iter().all(|node| node == first) { "" } else { " and others" };
    let location = format!("node {}{others}", state.tables().nodes().get(*first)?.name);

    Some(match (reservation.kind, reservation.free_at) {
        (ReservationKind::Preempts, _) => {
            format!("preemption in progress: stopping other tenants' tasks on {location}")
        }
        (ReservationKind::Waits, None) => {
            format!(
                "capacity is reserved on {location}; the task starts when enough tasks there have finished"
            )
        }
        (ReservationKind::Waits, Some(at)) => {
            format!("capacity is reserved on {location}; the tasks there will finish by {}", at.rfc3339())
        }
    })
}

/// Returns each tenant's attempt count and resource usage on these nodes.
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
