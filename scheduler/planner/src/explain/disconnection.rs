//! Predicts when the attempts on a disconnected node are rescheduled.

use berth_state::State;
use berth_types::id::{AttemptHandle, NodeHandle, StepHandle};
use berth_types::time::{Millis, Timestamp};

/// The disconnection of a node that may still be running an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Disconnection {
    pub node: NodeHandle,
    /// When the node was lost.
    pub since: Timestamp,
    /// The earliest time at which the task is rescheduled. `None` if that requires an operator to declare the
    /// host dead, or another node to connect.
    pub reschedule_at: Option<Timestamp>,
    /// Set if the task waits for its node because there is no other.
    pub is_irreplaceable: bool,
}

/// Returns the disconnection of an attempt's node, or `None` if the attempt has finished or its node is
/// connected.
pub fn attempt_disconnection(state: &State, handle: AttemptHandle) -> Option<Disconnection> {
    let attempt = state.tables().attempts().get(handle).filter(|attempt| attempt.is_live())?;
    let since = state.tables().nodes().get(attempt.node)?.disconnected_since()?;

    // If the node was connected when a maintenance window started, it counts as connected until the window
    // ends.
    let connected_until = match state.tables().header.maintenance {
        Some(maintenance) if since >= maintenance.started => since.max(maintenance.until),
        _ => since,
    };

    // Only the leader knows about past outages, which can postpone this time.
    let reschedule_at = state.abandon_after(attempt, Millis(0)).map(|timeout| connected_until + timeout);
    let is_irreplaceable = state.is_irreplaceable(attempt);
    Some(Disconnection { node: attempt.node, since, reschedule_at, is_irreplaceable })
}

/// Among the step's attempts on disconnected nodes, returns the disconnection that leads to the earliest
/// reschedule.
pub fn step_disconnection(state: &State, handle: StepHandle) -> Option<Disconnection> {
    if state.step(handle).live == 0 {
        return None;
    }

    let index = state.index();
    let attempts = index.disconnected().iter().flat_map(|node| index.attempts_on(*node));
    let of_step = attempts.filter(|attempt| state.task(state.attempt(*attempt).task).step == handle);

    let disconnections = of_step.filter_map(|attempt| attempt_disconnection(state, attempt));
    disconnections.min_by_key(|disconnection| disconnection.reschedule_at.unwrap_or(Timestamp::MAX))
}
