//! Aging: a step that has waited for hours goes ahead of the fair-share order (`docs/adr/0171`).

use berth_state::{Party, RECENT_USAGE_PERIOD, State};
use berth_types::id::{StepHandle, TenantHandle};
use berth_types::resources::Resources;
use berth_types::time::{Millis, Timestamp};

use super::{Share, recent_us};
use crate::placement::cluster_model::hosts::Hosts;

const OVERDUE_AFTER: Millis = Millis::from_secs(3 * 3600);
/// The steps of a longer queue wait because of their tenant's own backlog. A tenant thus has at most this many turns
/// by age in each period of [`OVERDUE_AFTER`].
const QUEUE_MAX: usize = 16;

/// A step that has waited for a long time without starting any task.
pub(super) struct Overdue {
    pub(super) since: Timestamp,
    /// The capacity of the nodes that could run it.
    capacity: Resources,
}

impl Overdue {
    /// Returns whether a party uses less than `part` of the step's nodes, both now and recently.
    pub(super) fn is_within(&self, part: Share, state: &State, party: Party, used: &Resources) -> bool {
        let recent = Share::new(recent_us(state, party, &self.capacity), RECENT_USAGE_PERIOD.0 * 1000);
        recent < part && Share::dominant(used.iter(), &self.capacity, 1) < part
    }
}

/// Returns the overdue steps at the head of a tenant's queue, which begins with `first`.
pub(super) fn steps_of(
    state: &State,
    hosts: &mut Hosts,
    tenant: TenantHandle,
    first: StepHandle,
) -> Vec<(StepHandle, Overdue)> {
    let is_old = |since: &Timestamp| state.time().since(*since) >= OVERDUE_AFTER;
    let old_since = |step| state.step(step).times.ready().filter(is_old);

    if old_since(first).is_none() || state.queue_of(tenant).nth(QUEUE_MAX).is_some() {
        return Vec::new();
    }

    let mut steps = Vec::new();
    for key in state.queue_of(tenant) {
        let Some(since) = old_since(key.step) else { break };
        let step = state.step(key.step);
        if step.times.placed().is_none() {
            let capacity = hosts.capacity_for(state, tenant, state.step_class(step));
            steps.push((key.step, Overdue { since, capacity }));
        }
    }
    steps
}
