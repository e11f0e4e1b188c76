use std::collections::BTreeMap;

use berth_state::State;
use berth_types::model::NodeState;
use berth_types::time::{Millis, Timestamp};

/// Tracks how long each instance has been connected and empty.
#[derive(Debug, Clone, Default)]
pub struct IdleTracker {
    /// For each idle instance, the sequence number of its node's last report and the time at which it became
    /// idle. A change in the sequence number reveals tasks that ran entirely between two observations.
    since: BTreeMap<String, (u64, Timestamp)>,
}

impl IdleTracker {
    /// Updates the idle times of all instances.
    pub fn observe(&mut self, state: &State, now: Timestamp) {
        let idle = state.tables().instances.iter().filter_map(|(name, _)| {
            let handle = state.node_named(name)?;
            let node = state.node(handle);
            let is_idle =
                node.state == NodeState::Ready && state.index().attempts_on(handle).next().is_none();
            let previous = self
                .since
                .get(name)
                .copied()
                .filter(|(reported, since)| *reported == node.reported && *since <= now);
            is_idle.then(|| (name.clone(), previous.unwrap_or((node.reported, now))))
        });
        self.since = idle.collect();
    }

    /// Returns how long an instance has been idle, or zero if it is not.
    pub(super) fn idle_for(&self, instance: &str, now: Timestamp) -> Millis {
        self.since.get(instance).map_or(Millis(0), |(_, since)| now.since(*since))
    }
}
