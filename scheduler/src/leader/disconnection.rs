//! Decides when the leader may give up on the attempts (task executions) of a node that it has lost contact
//! with.
//!
//! A lost node may only be partitioned, so rescheduling its tasks at once could run them twice. An agent
//! without contact freezes or stops each attempt after that attempt's *disconnect timeout*. The leader waits
//! until this must have happened, and then proposes `AbandonAttempts`, which allows the tasks to run
//! elsewhere.
//!
//! During a *maintenance window*, an operator may stop the servers, and agents keep their attempts running. A
//! node's timer therefore does not run while its agent may believe that a window is in effect.
//!
//! During an *outage*, no node is connected and no pool can add one. The leader measures that time too,
//! because it does not count toward the default disconnect timeout (`docs/design/agent.md#outages`).

use std::collections::BTreeMap;

use berth_state::State;
use berth_types::command::Command;
use berth_types::id::{NodeEpoch, NodeHandle};
use berth_types::model::MaintenanceWindow;
use berth_types::time::{Millis, Timestamp};

use super::Now;

/// Tracks how long lost nodes have been disconnected, on the leader's monotonic clock, and when their
/// attempts must have stopped.
///
/// Wall clocks are not used. An agent may have been in contact with the previous leader until that leader's
/// lease ended, and a new leader must assume that it was. Every disconnection timer therefore restarts with
/// each term.
#[derive(Debug)]
pub(super) struct Disconnections {
    nodes: BTreeMap<NodeHandle, Disconnection>,
    /// The time until which each node's agent may believe that a maintenance window is in effect. Only agents
    /// that have sent this leader a heartbeat have an entry, because this leader cannot know what its
    /// predecessors told the other agents.
    in_maintenance: BTreeMap<NodeHandle, Millis>,
    /// Set if the last scan found no overdue attempts and there has been no tick or change since, so the next
    /// scan can be skipped.
    settled: bool,
    /// The end of the extended grace periods at the last scan.
    grace_extended_until: Timestamp,
    /// The term of the latest command at the last scan.
    term: u64,
    /// The start of the current outage.
    outage_since: Option<Millis>,
    /// Set if the delays in `nodes` must be computed again before the next scan.
    is_outdated: bool,
}

#[derive(Debug, Clone, Copy)]
struct Disconnection {
    epoch: NodeEpoch,
    /// The start of the disconnection.
    since: Millis,
    /// The total length of the outages that have ended since then.
    past_outages: Millis,
    /// How long the node must have been disconnected before its next attempt is abandoned. `None` if all
    /// remaining attempts wait until the host returns or is confirmed dead, or until an outage ends.
    next: Option<Millis>,
}

impl Disconnection {
    /// Returns how much of this disconnection has passed in outages, including one that lasts until `now`.
    fn outage(&self, outage_since: Option<Millis>, now: Millis) -> Millis {
        let Some(outage_since) = outage_since else { return self.past_outages };
        let start = outage_since.max(self.since);
        self.past_outages + Millis(now.0.saturating_sub(start.0))
    }
}

impl Disconnections {
    /// Creates the tracker at the start of a term. For nodes that are already disconnected, the timer starts
    /// one `lease` from now.
    pub(super) fn new(lease: Millis, state: &State, now: Millis) -> Disconnections {
        let mut disconnections = Disconnections {
            nodes: BTreeMap::new(),
            in_maintenance: BTreeMap::new(),
            settled: false,
            grace_extended_until: state.tables().header.grace_extended_until,
            term: state.tables().header.term,
            outage_since: state.is_in_outage().then_some(now),
            is_outdated: false,
        };
        for node in state.index().disconnected() {
            disconnections.refresh(state, *node, now + lease);
        }
        disconnections
    }

    /// Resynchronizes with the state after missed events.
    pub(super) fn reconcile(&mut self, state: &State, now: Millis) {
        self.nodes.retain(|node, _| state.index().disconnected().contains(node));
        for node in state.index().disconnected() {
            self.refresh(state, *node, now);
        }
    }

    /// Updates a node's entry after its attempts have changed. A new disconnection starts at `now`.
    pub(super) fn refresh(&mut self, state: &State, node: NodeHandle, now: Millis) {
        let record = state.tables().nodes().get(node).filter(|record| record.disconnected_since().is_some());
        let Some(record) = record else {
            self.nodes.remove(&node);
            if state.tables().nodes().get(node).is_none() {
                self.in_maintenance.remove(&node);
            }
            return;
        };

        // A lost node gets a new epoch when it registers again. An unchanged epoch thus means that it has not
        // been back, so its timer keeps running.
        let known = self.nodes.get(&node).filter(|disconnection| disconnection.epoch == record.epoch);
        let since = known.map_or(now, |disconnection| disconnection.since);
        let past_outages = known.map_or(Millis(0), |disconnection| disconnection.past_outages);

        let attempts = state.index().attempts_on(node).map(|attempt| state.attempt(attempt));
        let next = attempts.filter_map(|attempt| state.abandon_after(attempt, past_outages)).min();
        self.nodes.insert(node, Disconnection { epoch: record.epoch, since, past_outages, next });
        self.settled = false;
    }

    /// Notes the start or the end of an outage. Must be called for each new state.
    pub(super) fn track_outage(&mut self, state: &State, now: Millis) {
        let is_in_outage = state.is_in_outage();
        if is_in_outage == self.outage_since.is_some() {
            return;
        }

        for disconnection in self.nodes.values_mut() {
            disconnection.past_outages = disconnection.outage(self.outage_since, now);
        }
        self.outage_since = is_in_outage.then_some(now);
        self.is_outdated = true;
    }

    /// Notes that an attempt on `node` is being stopped, after which outages no longer delay its end.
    pub(super) fn on_attempt_stopping(&mut self, node: NodeHandle) {
        self.is_outdated |= self.nodes.contains_key(&node);
    }

    /// Records how long an agent may believe that a maintenance window is in effect. `reported` is the
    /// remaining time in its heartbeat, and `announced` is the remaining time in the acknowledgment. The
    /// longer one applies, because the acknowledgment may be lost.
    pub(super) fn on_heartbeat(
        &mut self,
        node: NodeHandle,
        reported: Millis,
        announced: Millis,
        now: Millis,
    ) {
        // No window is longer, and a larger claim would keep the node's attempts from ever being rescheduled.
        let reported = reported.min(MaintenanceWindow::LENGTH_MAX);
        self.in_maintenance.insert(node, now + reported.max(announced));
    }

    /// Records that the welcome message told an agent about a maintenance window with `announced` time
    /// remaining. The message may be lost, so this only updates agents that have already sent a heartbeat.
    pub(super) fn on_welcome(&mut self, node: NodeHandle, announced: Millis, now: Millis) {
        if let Some(until) = self.in_maintenance.get_mut(&node) {
            *until = (*until).max(now + announced);
        }
    }

    /// Shortens every disconnection by `gap`, the time for which the leader itself was stalled.
    pub(super) fn extend(&mut self, gap: Millis) {
        for disconnection in self.nodes.values_mut() {
            disconnection.since = disconnection.since + gap;
        }
        self.outage_since = self.outage_since.map(|since| since + gap);
    }

    /// Allows [`Disconnections::due`] to scan again. Scans are limited to one per tick or change; otherwise
    /// every agent message would trigger a scan of all disconnected nodes.
    pub(super) fn tick(&mut self) {
        self.settled = false;
    }

    /// Returns the command that abandons the overdue attempts of one disconnected node, if any.
    pub(super) fn due(&mut self, state: &State, now: Now) -> Option<Command> {
        if self.settled {
            return None;
        }

        // The cached `next` delays include grace periods, which can change without an event for the node:
        // they shrink when other lost nodes return, and move when a new leader's first command is applied.
        // Recompute them then.
        let header = &state.tables().header;
        let has_grace_moved =
            header.grace_extended_until < self.grace_extended_until || header.term != self.term;
        if has_grace_moved || self.is_outdated {
            self.reconcile(state, now.monotonic);
        }
        self.is_outdated = false;
        self.grace_extended_until = header.grace_extended_until;
        self.term = header.term;

        self.restart_timers_in_maintenance(state, now);

        for (node, disconnection) in &self.nodes {
            if now.monotonic < disconnection.since {
                continue;
            }

            let disconnected_for = Millis(now.monotonic.0.saturating_sub(disconnection.since.0));
            if disconnection.next.is_some_and(|next| next <= disconnected_for) {
                return Some(Command::AbandonAttempts {
                    node: *node,
                    epoch: disconnection.epoch,
                    disconnected_for,
                    outage: disconnection.outage(self.outage_since, now.monotonic),
                });
            }
        }

        self.settled = true;
        None
    }

    fn restart_timers_in_maintenance(&mut self, state: &State, now: Now) {
        for (node, disconnection) in &mut self.nodes {
            let in_maintenance = match self.in_maintenance.get(node) {
                Some(until) => now.monotonic < *until,
                None => may_be_in_maintenance(state, *node, now.cluster_time(state)),
            };
            if in_maintenance {
                // Restart the disconnection timer one millisecond from now, so that even attempts with a zero
                // timeout are not abandoned during maintenance.
                disconnection.since = disconnection.since.max(now.monotonic + Millis(1));
                self.is_outdated |= disconnection.past_outages > Millis(0);
                disconnection.past_outages = Millis(0);
            }
        }
    }
}

/// Returns `true` if a lost node's agent may still believe that a maintenance window is in effect. An agent
/// that has never contacted this leader may not know that the window ended early.
fn may_be_in_maintenance(state: &State, node: NodeHandle, now: Timestamp) -> bool {
    let Some(window) = state.tables().header.maintenance else { return false };
    let lost = state.tables().nodes().get(node).and_then(|record| record.disconnected_since());
    lost.is_some_and(|lost| lost >= window.started) && now < window.announced
}
