//! Node leases: how long each node counts as alive after its last heartbeat.

use std::collections::BTreeMap;

use berth_state::State;
use berth_types::id::{NodeEpoch, NodeHandle};
use berth_types::model::NodeState;
use berth_types::time::Millis;

use super::Config;

/// Agents are still on their way to a new leader if one has come within a lease divided by this number.
const GAPS_IN_LEASE: u64 = 5;
/// A new leader waits for them at most so many leases.
const RETURN_LEASES_MAX: u64 = 6;
/// So many heartbeats a node leaves out when it rests. Its last contact stays younger than the shortest leash.
const HEARTBEATS_IN_REST: u64 = 3;

/// How long each node counts as alive, on the leader's steady clock. Leases are not in the log: a new leader
/// gives every node a full lease before it declares any node lost. Thousands of agents may need longer
/// to dial again, so it also waits while they keep coming.
#[derive(Debug)]
pub(super) struct Leases {
    config: Config,
    /// The leader has handled all messages that agents had sent by this time. Leases are judged by this time
    /// and not by the clock, because a heartbeat that waits to be read is not a silence.
    judged: Millis,
    granted: BTreeMap<NodeHandle, Lease>,
    /// The nodes whose leases had expired at the last judgement, the first one last. Some may have a new lease by now.
    suspects: Vec<NodeHandle>,
    /// Until this time no node is judged that this leader has not heard.
    returning_until: Millis,
    returning_until_max: Millis,
}

#[derive(Debug, Clone, Copy)]
struct Lease {
    epoch: NodeEpoch,
    until: Millis,
    /// False for a lease that the node has only because the term began.
    heard: bool,
}

impl Leases {
    pub(super) fn new(config: Config, state: &State, now: Millis) -> Leases {
        let ready = state.tables().nodes.iter().filter(|(_, record)| record.state == NodeState::Ready);
        // A node with an attempt may rest too, because the former leader may not have sent its order.
        let until = Millis(now.0 + config.lease.0 + longest_rest(config, state).0);
        let lease = |epoch| Lease { epoch, until, heard: false };
        Leases {
            config,
            judged: now,
            granted: ready.map(|(node, record)| (node, lease(record.epoch))).collect(),
            suspects: Vec::new(),
            returning_until: now,
            returning_until_max: Millis(now.0 + RETURN_LEASES_MAX * config.lease.0),
        }
    }

    /// Renews the lease of a node. Ignores a late message from an earlier registration than the lease's.
    pub(super) fn renew(&mut self, node: NodeHandle, epoch: NodeEpoch, now: Millis) {
        let (span, lease) = (self.config.lease, Lease { epoch, until: now, heard: true });
        let lease = self.granted.entry(node).or_insert(lease);
        if lease.epoch > epoch {
            return;
        }
        if !lease.heard {
            self.returning_until = Millis(now.0 + span.0 / GAPS_IN_LEASE).min(self.returning_until_max);
        }
        *lease = Lease { epoch, until: lease.until.max(Millis(now.0 + span.0)), heard: true };
    }

    /// Returns how much later a node may send its next heartbeat, and makes its lease longer by as much.
    pub(super) fn allow_rest(&mut self, state: &State, node: NodeHandle, now: Millis) -> Millis {
        let is_idle = state.index().attempts_on(node).next().is_none();
        let rest = if is_idle { longest_rest(self.config, state) } else { Millis(0) };
        if let Some(lease) = self.granted.get_mut(&node) {
            lease.until = lease.until.max(Millis(now.0 + self.config.lease.0 + rest.0));
        }
        rest
    }

    /// Notes that all messages that agents had sent by `now` are handled.
    pub(super) fn judge(&mut self, now: Millis) {
        self.judged = now;
        let over = self.granted.iter().rev().filter(|(_, lease)| lease.until <= now);
        let over = over.filter(|(_, lease)| lease.heard || self.returning_until <= now);
        self.suspects = over.map(|(node, _)| *node).collect();
    }

    /// Adds `gap` to all leases. The leader itself was stalled for that time, so it counts against no node.
    pub(super) fn extend(&mut self, gap: Millis) {
        for lease in self.granted.values_mut() {
            lease.until = Millis(lease.until.0 + gap.0);
        }
    }

    /// Starts again from a state, because some events are no longer known. Afterwards, exactly the nodes that
    /// are ready have leases.
    pub(super) fn reconcile(&mut self, state: &State, now: Millis) {
        let there =
            |node| state.tables().nodes.get(node).is_some_and(|record| record.state == NodeState::Ready);
        self.granted.retain(|node, _| there(*node));
        for (node, record) in state.tables().nodes.iter() {
            let known = self.granted.get(&node).is_some_and(|lease| lease.epoch >= record.epoch);
            if record.state == NodeState::Ready && !known {
                self.renew(node, record.epoch, now);
            }
        }
    }

    /// Removes the lease of a node that is gone.
    pub(super) fn drop(&mut self, node: NodeHandle) {
        self.granted.remove(&node);
    }

    pub(super) fn holds(&self, node: NodeHandle, now: Millis) -> bool {
        self.granted.get(&node).is_some_and(|lease| lease.until > now)
    }

    /// The first node whose lease had expired at the last judgement.
    pub(super) fn expired(&mut self) -> Option<(NodeHandle, NodeEpoch)> {
        loop {
            let node = *self.suspects.last()?;
            if let Some(lease) = self.granted.get(&node).filter(|lease| lease.until <= self.judged) {
                return Some((node, lease.epoch));
            }
            self.suspects.pop();
        }
    }
}

fn longest_rest(config: Config, state: &State) -> Millis {
    let is_large = state.tables().nodes.len() > config.rest_above_nodes;
    Millis(if is_large { HEARTBEATS_IN_REST * config.heartbeat.0 } else { 0 })
}
