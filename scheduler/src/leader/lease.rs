use std::collections::BTreeMap;

use berth_core::id::{NodeEpoch, NodeHandle};
use berth_core::model::NodeState;
use berth_core::state::State;
use berth_core::time::Millis;

/// How long each node counts as alive, on the leader's steady clock. Leases are not in the log: a new leader
/// gives every node a full lease before it declares any node lost.
#[derive(Debug)]
pub(super) struct Leases {
    span: Millis,
    /// The leader has handled all messages that agents had sent by this time. Leases are judged by this time
    /// and not by the clock, because a heartbeat that waits to be read is not a silence.
    judged: Millis,
    granted: BTreeMap<NodeHandle, Lease>,
    /// The nodes whose leases had expired at the last judgement, the first one last. Some may have a new lease by now.
    suspects: Vec<NodeHandle>,
}

#[derive(Debug, Clone, Copy)]
struct Lease {
    epoch: NodeEpoch,
    until: Millis,
}

impl Leases {
    pub(super) fn new(span: Millis, state: &State, now: Millis) -> Leases {
        let mut leases = Leases { span, judged: now, granted: BTreeMap::new(), suspects: Vec::new() };
        for (node, record) in state.tables().nodes.iter() {
            if record.state == NodeState::Ready {
                leases.renew(node, record.epoch, now);
            }
        }
        leases
    }

    /// Renews the lease of a node. Ignores a late message from an earlier registration than the lease's.
    pub(super) fn renew(&mut self, node: NodeHandle, epoch: NodeEpoch, now: Millis) {
        if self.granted.get(&node).is_none_or(|lease| lease.epoch <= epoch) {
            self.granted.insert(node, Lease { epoch, until: Millis(now.0 + self.span.0) });
        }
    }

    /// Notes that all messages that agents had sent by `now` are handled.
    pub(super) fn judge(&mut self, now: Millis) {
        self.judged = now;
        let over = self.granted.iter().rev().filter(|(_, lease)| lease.until <= now);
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
