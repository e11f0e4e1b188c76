//! Checks that the servers do not abandon work while nothing can replace it (`docs/design/agent.md#outages`).
//!
//! The check measures, in true time, for how long other nodes have been connected since each node was lost.

use std::collections::BTreeMap;

use berth_state::State;
use berth_types::id::NodeHandle;
use berth_types::job_spec::OnDisconnect;
use berth_types::model::AttemptState;

/// A leader learns of a lost node a little later than the first member that applies the entry.
const TOLERANCE_MS: u64 = 2_000;

#[derive(Debug, Default)]
pub(crate) struct Abandonment {
    /// For each lost node, the milliseconds in which another node could have taken over its work.
    replaceable_for: BTreeMap<NodeHandle, u64>,
    updated: u64,
}

impl Abandonment {
    /// Accounts for the time until `now`, during which `state` was the latest one.
    pub(crate) fn advance(&mut self, state: &State, now: u64) {
        let lost = state.index().disconnected();
        let elapsed = if lost.len() < state.tables().nodes().len() { now - self.updated } else { 0 };
        self.updated = now;

        self.replaceable_for.retain(|node, _| lost.contains(node));
        for node in lost {
            *self.replaceable_for.entry(*node).or_default() += elapsed;
        }
    }

    /// Checks the attempts that the leader has just abandoned on `node`.
    pub(crate) fn check(&self, node: NodeHandle, before: &State, after: &State) -> Result<(), String> {
        let Some(replaceable_for) = self.replaceable_for.get(&node).copied() else { return Ok(()) };
        if before.node(node).is_draining() {
            return Ok(());
        }

        for handle in before.index().attempts_on(node) {
            let attempt = before.attempt(handle);
            let is_kept = after.tables().attempts().get(handle).is_some_and(|attempt| attempt.is_live());
            let has_own_policy =
                before.task_spec(before.step(before.task(attempt.task).step)).on_disconnect.is_some();
            if is_kept || has_own_policy || matches!(attempt.state, AttemptState::Stopping(_)) {
                continue;
            }

            if let OnDisconnect::StopAfter(timeout) = before.on_disconnect(attempt)
                && replaceable_for + TOLERANCE_MS < timeout.0
            {
                return Err(format!(
                    "{handle:?} was abandoned after only {replaceable_for} ms with another node"
                ));
            }
        }
        Ok(())
    }
}
