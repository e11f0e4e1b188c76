//! Measures how long autoscaled instances have been idle.

use std::collections::BTreeMap;

use berth_state::State;
use berth_types::encoding::hash;
use berth_types::id::NodeHandle;
use berth_types::model::NodeState;
use berth_types::time::{Millis, Timestamp};

/// Tracks how long each instance has been connected and empty, apart from `per_node` services.
#[derive(Debug, Clone, Default)]
pub struct IdleTracker {
    idle: BTreeMap<String, Idle>,
}

#[derive(Debug, Clone, Copy)]
struct Idle {
    since: Timestamp,
    /// The sequence number of the node's last report. A change reveals tasks that ran entirely between two
    /// observations, unless the node's services have changed too.
    reported: u64,
    /// A hash of what the node has reported about its `per_node` services.
    services: u128,
}

impl IdleTracker {
    /// Updates the idle times of all instances.
    pub fn observe(&mut self, state: &State, now: Timestamp) {
        let idle = state.tables().instances().iter().filter_map(|(name, _)| {
            let handle = state.node_named(name).filter(|node| state.node(*node).state == NodeState::Ready)?;
            let reported = state.node(handle).reported;
            let services = hash_services(state, handle)?;

            let previous =
                self.idle.get(name).filter(|idle| idle.reported == reported || idle.services != services);
            let since = previous.map_or(now, |idle| idle.since.min(now));
            Some((name.clone(), Idle { since, reported, services }))
        });
        self.idle = idle.collect();
    }

    /// Returns how long an instance has been idle, or zero if it is not.
    pub(super) fn idle_for(&self, instance: &str, now: Timestamp) -> Millis {
        self.idle.get(instance).map_or(Millis(0), |idle| now.since(idle.since))
    }
}

/// Hashes the latest attempts of a node's `per_node` instances. Returns `None` if the node has other work.
fn hash_services(state: &State, node: NodeHandle) -> Option<u128> {
    let live = state.index().attempts_on(node).map(|attempt| state.step_of_attempt(attempt));

    let mut combined = 0;
    for step in live.chain(state.keepers_on(node)) {
        // Only the runs of `per_node` services are pinned.
        state.pinned_node(step.run)?;

        let Some(latest) = state.latest_attempt(step, 0) else { continue };
        combined ^= hash::fingerprint(state.attempt(latest));
        if let Some(health) = state.tables().health().get(&latest) {
            combined ^= hash::fingerprint(health);
        }
    }
    Some(combined)
}
