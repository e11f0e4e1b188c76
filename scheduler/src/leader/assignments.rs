//! Builds the assignments for an agent, and splits them into messages of bounded size.

use berth_proto::agent;
use berth_proto::convert::order;
use berth_state::{State, assignment};
use berth_types::encoding::level;
use berth_types::id::AttemptHandle;
use berth_types::model::{Attempt, AttemptState};
use prost::Message as _;

/// A message with more than this many bytes of orders is closed. An agent accepts 16 times as much, and one
/// order is at most a few times as long.
const ORDER_BYTES_IN_MESSAGE: usize = 1 << 20;

/// The whole set of an agent's orders, or one change of it, divided into messages that an agent can accept.
#[derive(Debug)]
pub(super) struct Parts {
    empty: agent::Desired,
    done: Vec<agent::Desired>,
    last: agent::Desired,
    /// The size of the orders in `last`.
    bytes: usize,
}

impl Parts {
    pub(super) fn new(empty: agent::Desired) -> Parts {
        Parts { last: empty.clone(), empty, done: Vec::new(), bytes: 0 }
    }

    pub(super) fn extend(&mut self, orders: impl IntoIterator<Item = agent::Order>) {
        for order in orders {
            let bytes = order.encoded_len();
            if self.bytes > 0 && self.bytes + bytes > ORDER_BYTES_IN_MESSAGE {
                let full = std::mem::replace(&mut self.last, self.empty.clone());
                self.done.push(agent::Desired { more: true, ..full });
                self.bytes = 0;
            }
            self.bytes += bytes;
            self.last.set.push(order);
        }
    }

    /// Never starts a new message: the numbers are small, and those of one batch of events fit into any
    /// message.
    pub(super) fn forget(&mut self, attempt: AttemptHandle) {
        self.last.forget.push(attempt.0);
    }

    /// Names the volumes that the node keeps.
    pub(super) fn keep_volumes(&mut self, volumes: Vec<String>) {
        self.last.volumes = volumes;
    }

    pub(super) fn is_empty(&self) -> bool {
        self.done.is_empty() && self.last.set.is_empty() && self.last.forget.is_empty()
    }

    pub(super) fn finish(mut self) -> Vec<agent::Desired> {
        self.done.push(self.last);
        self.done
    }
}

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

#[cfg(test)]
mod tests {
    use super::*;

    fn order(attempt: u64, bytes: usize) -> agent::Order {
        agent::Order { attempt, name: "x".repeat(bytes), ..agent::Order::default() }
    }

    #[test]
    fn a_generation_is_cut_by_its_bytes_and_nothing_of_it_is_left_out() {
        let mut parts = Parts::new(agent::Desired { full: true, ..agent::Desired::default() });
        parts.extend((0..200).map(|attempt| order(attempt, 84 << 10)));
        let parts = parts.finish();
        assert!(parts.iter().all(|part| part.full && part.encoded_len() < (1 << 20) + (1 << 10)));
        let more: Vec<bool> = parts.iter().map(|part| part.more).collect();
        let last = more.len() - 1;
        assert!(more[..last].iter().all(|more| *more) && !more[last], "{more:?}");
        let attempts = parts.iter().flat_map(|part| part.set.iter().map(|order| order.attempt));
        assert!(attempts.eq(0..200));
    }

    #[test]
    fn an_order_that_is_longer_than_a_part_is_a_part_of_its_own() {
        let mut parts = Parts::new(agent::Desired::default());
        parts.extend([order(1, 10), order(2, 2 << 20), order(3, 10)]);
        assert_eq!(parts.finish().iter().map(|part| part.set.len()).collect::<Vec<_>>(), [1, 1, 1]);
    }

    #[test]
    fn a_generation_without_orders_is_one_part() {
        let mut parts = Parts::new(agent::Desired::default());
        assert!(parts.is_empty());
        parts.forget(AttemptHandle(7));
        assert!(!parts.is_empty());
        assert_eq!(parts.finish().len(), 1);
    }
}
