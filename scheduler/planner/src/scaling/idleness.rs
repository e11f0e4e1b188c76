use std::collections::BTreeMap;

use berth_state::State;
use berth_types::model::NodeState;
use berth_types::time::{Millis, Timestamp};

/// Since when the nodes of machines have been in contact and empty.
#[derive(Debug, Clone, Default)]
pub struct Idleness {
    /// With the number of the node's last report. It reveals tasks that came and went between two looks.
    since: BTreeMap<String, (u64, Timestamp)>,
}

impl Idleness {
    /// Looks at all machines.
    pub fn observe(&mut self, state: &State, now: Timestamp) {
        let idle = state.tables().machines.iter().filter_map(|(name, _)| {
            let handle = state.node_named(name)?;
            let node = state.node(handle);
            let is_idle =
                node.state == NodeState::Ready && state.index().attempts_on(handle).next().is_none();
            let known = self.since.get(name).copied().filter(|(reported, _)| *reported == node.reported);
            is_idle.then(|| (name.clone(), known.unwrap_or((node.reported, now))))
        });
        self.since = idle.collect();
    }

    /// How long a machine has been idle; zero if it is not.
    pub(super) fn of(&self, machine: &str, now: Timestamp) -> Millis {
        self.since.get(machine).map_or(Millis(0), |(_, since)| now.since(*since))
    }
}
