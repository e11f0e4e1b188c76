//! The grace period of a lost node: how long the cluster waits for it before moving its work
//! (`docs/design/services.md#lost-nodes`).
//!
//! Some work is safe to run twice, such as most service instances, and could move as soon as a node's
//! heartbeats stop. But a silent node is usually still serving, and instances never move back. After a short
//! network partition, the first node to return would receive all of them.
//!
//! A period normally lasts 40 seconds. Its end is not stored, but derived from the time at which the node was
//! lost and from three cluster-wide fields of the state's header:
//!
//! - `grace_extended_until` lengthens all periods, to at most 300 seconds, while many nodes are silent.
//! - `first_node_returned` restarts all periods when a node connects while no other is connected.
//! - `leader_change` restarts the periods that were interrupted by an election.
//!
//! For example, 6 of 10 nodes are lost at 0 s, so their periods end at 300 s. Two return at 100 s. The other
//! four are now a minority, and their periods end at 140 s.

use berth_types::model::{Node, NodeState, Pool, TimeGap};
use berth_types::time::{Millis, Timestamp};

use crate::State;
use crate::store::Change;

/// The usual grace period. It covers an absence of 30 seconds, and the time that the agent then takes to reconnect.
const GRACE: Millis = Millis::from_secs(40);
/// The grace period while many nodes are silent, which points to the network or the servers rather than to the nodes.
const GRACE_MAX: Millis = Millis::from_secs(300);

impl State {
    /// Returns the end of a node's grace period, or `None` if it has none. The end moves as other nodes leave and return.
    pub(crate) fn grace_end(&self, node: &Node) -> Option<Timestamp> {
        let since = self.silent_since(node)?;
        Some(self.tables.header.grace_extended_until.clamp(since + GRACE, since + GRACE_MAX))
    }

    /// Returns how much of a node's grace period the current leader has to wait for, on its own clock.
    pub(crate) fn grace_in_this_term(&self, node: &Node) -> Option<Millis> {
        let lost = node.disconnected_since()?;
        let start = self.tables.header.leader_change.map_or(lost, |change| lost.max(change.to));
        Some(self.grace_end(node)?.since(start).min(GRACE_MAX))
    }

    pub(crate) fn connected_nodes(&self) -> usize {
        self.tables.nodes().len() - self.index.disconnected().len()
    }

    /// Returns `true` if no node is connected and no pool can add one, so that work has nowhere to move.
    pub fn is_in_outage(&self) -> bool {
        // A pool that has reached its maximum counts too, because it replaces lost instances once they are empty.
        let can_add = |pool: &Pool| pool.spec.scaling.as_ref().is_some_and(|scaling| scaling.max > 0);
        self.connected_nodes() == 0 && !self.tables.pools().iter().any(|(_, pool)| can_add(pool))
    }

    /// Returns the start of a node's grace period, or `None` if the node is draining or is not lost.
    fn silent_since(&self, node: &Node) -> Option<Timestamp> {
        // The work on a draining node has to move even if the node returns.
        if node.is_draining() {
            return None;
        }

        let NodeState::Lost { at } = node.state else { return None };
        let since = at.max(self.tables.header.first_node_returned);

        // There may have been no leader from `change.from` to `change.to`, and a node cannot reconnect
        // without one. If the period could still have been running when that gap began, it restarts at the
        // end of the gap.
        match self.tables.header.leader_change {
            Some(change) if since + GRACE_MAX > change.from => Some(since.max(change.to)),
            Some(_) | None => Some(since),
        }
    }
}

/// Keeps the time since `previous_command` from counting toward grace periods, if this command is the first of a new leader.
pub(crate) fn record_term(cx: &mut Change<'_>, previous_command: Timestamp) {
    let header = &mut cx.state.tables.header;
    if cx.entry.term <= header.term {
        return;
    }
    header.term = cx.entry.term;

    // Only one gap is stored. If the periods that the previous election restarted may still be running, merge
    // the two gaps. Otherwise `silent_since` could fall back to those periods' original start.
    let from = match header.leader_change {
        Some(earlier) if earlier.to + GRACE_MAX > previous_command => earlier.from,
        Some(_) | None => previous_command,
    };
    header.leader_change = Some(TimeGap { from, to: cx.now });

    // An extension continues with the time that it had left when the gap began.
    if header.grace_extended_until > previous_command {
        header.grace_extended_until = cx.now + header.grace_extended_until.since(previous_command);
    }
}

/// Extends the grace periods if the node that has just been lost is one of many.
pub(super) fn on_node_lost(cx: &mut Change<'_>) {
    if are_many_silent(cx) {
        cx.state.tables.header.grace_extended_until = cx.now + GRACE_MAX;
    }
}

/// Adjusts the other nodes' grace periods after a new or lost node has connected.
pub(super) fn on_node_connected(cx: &mut Change<'_>) {
    if cx.state.index.disconnected().is_empty() {
        cx.state.tables.header.grace_extended_until = Timestamp(0);
        cx.state.tables.header.first_node_returned = Timestamp(0);
        return;
    }

    // If this is the only connected node, the servers were probably cut off from all of them. Restart all
    // periods, so that this node does not receive the work of the others. Do not restart them again until
    // they have run out, or a single node that keeps reconnecting would extend them forever.
    let may_start_again = cx.state.tables.header.first_node_returned + GRACE_MAX + GRACE <= cx.now;
    if cx.state.connected_nodes() == 1 && may_start_again {
        cx.state.tables.header.first_node_returned = cx.now;
        cx.state.tables.header.grace_extended_until = cx.now + GRACE_MAX;
    }

    // Once most nodes are back, the rest have the usual time to follow.
    let usual_end = cx.now + GRACE;
    if cx.state.tables.header.grace_extended_until > usual_end && !are_many_silent(cx) {
        cx.state.tables.header.grace_extended_until = usual_end;
    }
}

/// Returns true if several nodes, and at least as many as are connected, have recently become silent. Those that have
/// been gone for long say nothing about the network.
fn are_many_silent(cx: &Change<'_>) -> bool {
    let state = &*cx.state;
    let many = state.connected_nodes().max(2);
    let disconnected = state.index.disconnected();
    if disconnected.len() < many {
        return false;
    }

    let silences = disconnected.iter().filter_map(|node| state.silent_since(state.node(*node)));
    silences.filter(|since| *since + GRACE_MAX > cx.now).take(many).count() == many
}
