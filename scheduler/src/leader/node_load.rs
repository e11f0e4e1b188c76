//! Limits what one node can ask of the leader, so that it cannot use up the proposal budget that operators and
//! other nodes need. The limits apply to the node's name, because a session is easy to replace.
//!
//! Session starts are metered with the generic cell rate algorithm (ITU-T I.371).

use std::collections::BTreeMap;

use berth_proto::agent::rejected::Code;
use berth_types::time::Millis;

use super::ProposalId;
use super::session::Action;

/// A node's reports are dropped while it has this many proposals in flight. An agent sends one batch at a time,
/// and repeats it if it is not acknowledged.
pub(super) const REPORTS_MAX: usize = 4;
/// A node cannot register while it has this many proposals in flight.
const PROPOSALS_MAX: usize = REPORTS_MAX + 2;
/// The sustained interval between a node's session starts, which include changes to its facts.
const START_INTERVAL: Millis = Millis(500);
/// The number of session starts that a node may make at once.
pub(super) const START_BURST: u64 = 32;

#[derive(Debug, Default)]
pub(super) struct NodeLoad {
    nodes: BTreeMap<String, Load>,
    proposers: BTreeMap<ProposalId, String>,
}

#[derive(Debug, Default)]
struct Load {
    in_flight: usize,
    /// The monotonic time in milliseconds at which the node has its full burst again.
    rested_ms: u64,
}

impl NodeLoad {
    /// Returns the action to take for a node's message, which is `action` if the node is within its limits.
    pub(super) fn limit(&mut self, node: &str, action: Action, now: Millis) -> Action {
        let is_allowed = match &action {
            Action::Report(_) | Action::ConfirmErasures { .. } if self.in_flight(node) >= REPORTS_MAX => {
                return Action::Nothing;
            }
            Action::Register(_) => self.in_flight(node) < PROPOSALS_MAX && self.try_start(node, now),
            Action::Welcome => self.try_start(node, now),
            Action::Report(_)
            | Action::ConfirmErasures { .. }
            | Action::Health { .. }
            | Action::Load { .. }
            | Action::Nothing
            | Action::Send(_)
            | Action::Acknowledge { .. }
            | Action::SendDesiredState(_)
            | Action::Reject(_)
            | Action::RejectClone(_) => true,
        };
        if is_allowed {
            action
        } else {
            Action::reject_with_retry(
                Code::Closed,
                "the node registers too often; reconnect",
                START_INTERVAL.0,
            )
        }
    }

    fn in_flight(&self, node: &str) -> usize {
        self.nodes.get(node).map_or(0, |load| load.in_flight)
    }

    pub(super) fn on_proposed(&mut self, ticket: ProposalId, node: &str) {
        self.nodes.entry(node.to_owned()).or_default().in_flight += 1;
        self.proposers.insert(ticket, node.to_owned());
    }

    pub(super) fn on_outcome(&mut self, ticket: ProposalId) {
        if let Some(node) = self.proposers.remove(&ticket)
            && let Some(load) = self.nodes.get_mut(&node)
        {
            load.in_flight -= 1;
        }
    }

    /// Counts a session start. Returns `false` if the node has to wait.
    fn try_start(&mut self, node: &str, now: Millis) -> bool {
        let load = self.nodes.entry(node.to_owned()).or_default();
        let rested_ms = load.rested_ms.max(now.0) + START_INTERVAL.0;
        let is_allowed = rested_ms - now.0 <= START_BURST * START_INTERVAL.0;
        if is_allowed {
            load.rested_ms = rested_ms;
        }
        is_allowed
    }

    pub(super) fn forget_idle(&mut self, now: Millis) {
        self.nodes.retain(|_, load| load.in_flight > 0 || load.rested_ms > now.0);
    }
}
