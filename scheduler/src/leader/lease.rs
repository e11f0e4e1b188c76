//! Node leases: how long each node counts as alive after its last heartbeat.
//!
//! The leader calls `renew` for each message from an agent, and `check_expiry` on each tick. It then takes
//! nodes from `expired` and proposes to declare them lost. A node's *epoch* increases with each of its
//! registrations.
//!
//! With the default lease of 5 s, a new leader gives every node 5 s to reconnect. Each node that arrives
//! protects those still missing for one more second, up to 30 s after the election.

use std::collections::BTreeMap;

use berth_state::State;
use berth_types::id::{NodeEpoch, NodeHandle};
use berth_types::model::NodeState;
use berth_types::time::Millis;

use super::Config;

/// A new leader assumes that agents are still reconnecting if the last one arrived less than `lease /
/// RECONNECT_GAP_DIVISOR` ago.
const RECONNECT_GAP_DIVISOR: u64 = 5;
/// Maximum time that a new leader waits for reconnecting agents, as a multiple of the lease duration.
const RECONNECT_LEASES_MAX: u64 = 6;
/// Number of heartbeats that an idle node may skip. The resulting gap between heartbeats stays below the
/// shortest disconnect timeout.
const IDLE_SKIPPED_HEARTBEATS: u64 = 3;

/// Node leases, on the leader's monotonic clock. Leases are not replicated: a new leader grants every node a
/// full lease before declaring any lost. Thousands of agents may need longer than that to reconnect, so it
/// also waits for as long as they keep arriving.
#[derive(Debug)]
pub(super) struct Leases {
    config: Config,
    /// All agent messages sent before this time have been processed. Expiry is checked against this time
    /// rather than the clock, so that a heartbeat still in the queue does not count as missed.
    checked_at: Millis,
    granted: BTreeMap<NodeHandle, Lease>,
    /// The nodes whose leases had expired at the last check, in reverse order. Some may have been renewed
    /// since.
    suspects: Vec<NodeHandle>,
    /// Until this time, leases of nodes that have not contacted this leader do not expire.
    reconnect_deadline: Millis,
    reconnect_deadline_max: Millis,
}

#[derive(Debug, Clone, Copy)]
struct Lease {
    epoch: NodeEpoch,
    until: Millis,
    /// Whether the node has contacted this leader. `false` for the initial lease granted at the start of the
    /// term.
    contacted: bool,
}

impl Leases {
    pub(super) fn new(config: Config, state: &State, now: Millis) -> Leases {
        let ready = state.tables().nodes().iter().filter(|(_, record)| record.state == NodeState::Ready);
        // Always allow for the longer heartbeat interval of idle nodes. Even a node with an attempt may
        // consider itself idle, if the previous leader never sent it the assignment.
        let until = Millis(now.0 + config.lease.0 + max_idle_delay(config, state).0);
        let lease = |epoch| Lease { epoch, until, contacted: false };

        Leases {
            config,
            checked_at: now,
            granted: ready.map(|(node, record)| (node, lease(record.epoch))).collect(),
            suspects: Vec::new(),
            reconnect_deadline: now,
            reconnect_deadline_max: Millis(now.0 + RECONNECT_LEASES_MAX * config.lease.0),
        }
    }

    /// Renews the lease of a node. Ignores a late message from an older registration of the node.
    pub(super) fn renew(&mut self, node: NodeHandle, epoch: NodeEpoch, now: Millis) {
        let duration = self.config.lease;
        let lease = Lease { epoch, until: now, contacted: true };
        let lease = self.granted.entry(node).or_insert(lease);
        if lease.epoch > epoch {
            return;
        }

        // A first contact suggests that other agents are still reconnecting, so they get more time.
        if !lease.contacted {
            let next_arrival = Millis(now.0 + duration.0 / RECONNECT_GAP_DIVISOR);
            self.reconnect_deadline = next_arrival.min(self.reconnect_deadline_max);
        }

        // A renewal never shortens a lease, which may have been extended while the node was idle.
        let until = lease.until.max(Millis(now.0 + duration.0));
        *lease = Lease { epoch, until, contacted: true };
    }

    /// Returns the extra delay allowed before the node's next heartbeat, and extends its lease accordingly.
    pub(super) fn grant_idle_delay(&mut self, state: &State, node: NodeHandle, now: Millis) -> Millis {
        let is_idle = state.index().attempts_on(node).next().is_none();
        let idle_delay = if is_idle { max_idle_delay(self.config, state) } else { Millis(0) };

        if let Some(lease) = self.granted.get_mut(&node) {
            lease.until = lease.until.max(Millis(now.0 + self.config.lease.0 + idle_delay.0));
        }
        idle_delay
    }

    /// Checks for expired leases. All agent messages sent before `now` must have been processed.
    pub(super) fn check_expiry(&mut self, now: Millis) {
        self.checked_at = now;

        let expired = self.granted.iter().rev().filter(|(_, lease)| lease.until <= now);
        let expired = expired.filter(|(_, lease)| lease.contacted || self.reconnect_deadline <= now);
        self.suspects = expired.map(|(node, _)| *node).collect();
    }

    /// Extends all leases by `gap`, the time for which the leader itself was stalled.
    pub(super) fn extend(&mut self, gap: Millis) {
        for lease in self.granted.values_mut() {
            lease.until = Millis(lease.until.0 + gap.0);
        }
    }

    /// Resynchronizes with the state after missed events, so that exactly the ready nodes have leases.
    pub(super) fn reconcile(&mut self, state: &State, now: Millis) {
        let is_ready =
            |node| state.tables().nodes().get(node).is_some_and(|record| record.state == NodeState::Ready);
        self.granted.retain(|node, _| is_ready(*node));

        for (node, record) in state.tables().nodes().iter() {
            let known = self.granted.get(&node).is_some_and(|lease| lease.epoch >= record.epoch);
            if record.state == NodeState::Ready && !known {
                self.renew(node, record.epoch, now);
            }
        }
    }

    /// Removes the lease of a lost or removed node.
    pub(super) fn remove(&mut self, node: NodeHandle) {
        self.granted.remove(&node);
    }

    pub(super) fn is_valid(&self, node: NodeHandle, now: Millis) -> bool {
        self.granted.get(&node).is_some_and(|lease| lease.until > now)
    }

    /// Returns the first node whose lease had expired at the last check.
    ///
    /// The same node is returned until its lease is removed or renewed, so a failed proposal is repeated.
    pub(super) fn expired(&mut self) -> Option<(NodeHandle, NodeEpoch)> {
        loop {
            let node = *self.suspects.last()?;
            if let Some(lease) = self.granted.get(&node)
                && lease.until <= self.checked_at
            {
                return Some((node, lease.epoch));
            }

            // The lease has been renewed or removed since the check.
            self.suspects.pop();
        }
    }
}

/// Returns by how much a node without attempts may delay its heartbeats. Only large clusters allow a delay.
fn max_idle_delay(config: Config, state: &State) -> Millis {
    let is_large = state.tables().nodes().len() > config.idle_heartbeat_above_nodes;
    Millis(if is_large { IDLE_SKIPPED_HEARTBEATS * config.heartbeat.0 } else { 0 })
}
