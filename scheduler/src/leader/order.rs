use berth_proto::agent;
use berth_proto::convert::order;
use berth_state::{State, assignment};
use berth_types::encoding::level;
use berth_types::id::AttemptHandle;
use berth_types::model::{Attempt, AttemptState};

/// The present order for an attempt; `None` if the attempt has ended.
pub(super) fn order_for(state: &State, handle: AttemptHandle) -> Option<agent::Order> {
    let attempt = state.tables().attempts.get(handle)?;
    if let AttemptState::Ended { .. } = attempt.state {
        return None;
    }
    match assignment::resolve(state, handle, berth_calendar::day_in) {
        Ok(resolved) => Some(order::to_proto(&resolved, level_for(state, attempt))),
        Err(cause) => {
            // This should not happen: placing uses the same function, and ends an attempt that it cannot
            // resolve.
            tracing::error!(attempt.id = handle.0, cause = %cause, "an attempt cannot be ordered");
            None
        }
    }
}

/// The feature level in which an order is written. It leaves out what the agent does not know, but nothing that the
/// task asks for: an agent that went back to an older release after the placement refuses the order and says why.
fn level_for(state: &State, attempt: &Attempt) -> u32 {
    let (cluster, agent) = (state.tables().header.feature_level, state.node(attempt.node).facts.level());
    if agent >= cluster {
        return cluster;
    }
    let task = state.task_spec(state.step(state.task(attempt.task).step));
    level::needed_for(task).map_or(agent, |needed| needed.max(agent))
}
