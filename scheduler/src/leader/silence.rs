//! Tracks how long lost nodes have been disconnected, and when their attempts must have stopped.

use std::collections::BTreeMap;

use berth_state::State;
use berth_types::command::Command;
use berth_types::id::{NodeEpoch, NodeHandle};
use berth_types::time::{Millis, Timestamp};

use super::Now;

/// How long lost nodes have been silent, by the leader's steady clock, and when their attempts must therefore
/// be gone.
///
/// Wall clocks are not used. A new leader must assume the latest possible contact: an agent may have talked
/// to the former leader until that leader's lease ended. So every silence starts again with a term.
#[derive(Debug)]
pub(super) struct Silences {
    nodes: BTreeMap<NodeHandle, Silence>,
    /// Until when the agent of a node may count an announced outage as contact. Only agents whose heartbeats
    /// this leader has heard have an entry: nobody knows what the others have learned from earlier leaders.
    held: BTreeMap<NodeHandle, Millis>,
    /// Nothing was due at the last look, and there was no tick and no change of a silence since.
    settled: bool,
}

#[derive(Debug, Clone, Copy)]
struct Silence {
    epoch: NodeEpoch,
    /// The beginning of the silence.
    since: Millis,
    /// How long the silence must last until the next attempt is given up. `None` if no attempt is ever given
    /// up because of time alone: each remaining one waits until the machine is known to be gone or returns.
    next: Option<Millis>,
}

impl Silences {
    /// The silences at the beginning of a term. They begin when a lease of length `lease` would end.
    pub(super) fn new(lease: Millis, state: &State, now: Millis) -> Silences {
        let mut silences = Silences { nodes: BTreeMap::new(), held: BTreeMap::new(), settled: false };
        for node in &state.index().silent {
            silences.refresh(state, *node, Millis(now.0 + lease.0));
        }
        silences
    }

    /// Starts again from a state, because some events are no longer known.
    pub(super) fn reconcile(&mut self, state: &State, now: Millis) {
        self.nodes.retain(|node, _| state.index().silent.contains(node));
        for node in &state.index().silent {
            self.refresh(state, *node, now);
        }
    }

    /// Updates the silence of a node after its attempts have changed. A new silence begins at `now`.
    pub(super) fn refresh(&mut self, state: &State, node: NodeHandle, now: Millis) {
        let record = state.tables().nodes.get(node).filter(|record| record.silent_since().is_some());
        let Some(record) = record else {
            self.nodes.remove(&node);
            if state.tables().nodes.get(node).is_none() {
                self.held.remove(&node);
            }
            return;
        };
        let known = self.nodes.get(&node).filter(|silence| silence.epoch == record.epoch);
        let since = known.map_or(now, |silence| silence.since);
        let attempts = state.index().attempts_on(node);
        let next = attempts.filter_map(|attempt| state.give_up_after(state.attempt(attempt))).min();
        self.nodes.insert(node, Silence { epoch: record.epoch, since, next });
        self.settled = false;
    }

    /// Notes for how long an agent may count an outage as contact after a heartbeat. The heartbeat says how
    /// long it does so now (`counted`), the answer tells it of an outage that lasts for another `told`. The
    /// answer may be lost.
    pub(super) fn heard(&mut self, node: NodeHandle, counted: Millis, told: Millis, now: Millis) {
        self.held.insert(node, Millis(now.0 + counted.0.max(told.0)));
    }

    /// Notes that an agent is welcomed and told of an outage that lasts for another `told`. The message may be
    /// lost, so it says nothing about an agent that this leader has not heard.
    pub(super) fn welcomed(&mut self, node: NodeHandle, told: Millis, now: Millis) {
        if let Some(held) = self.held.get_mut(&node) {
            *held = Millis(held.0.max(now.0 + told.0));
        }
    }

    /// Subtracts `gap` from all silences. The leader itself was stalled for that time, so it counts against
    /// no node.
    pub(super) fn extend(&mut self, gap: Millis) {
        for silence in self.nodes.values_mut() {
            silence.since = Millis(silence.since.0 + gap.0);
        }
    }

    /// Notes that time has passed. Without that, a message of an agent causes no look at all silent nodes.
    pub(super) fn tick(&mut self) {
        self.settled = false;
    }

    /// The command that gives up attempts of one silent node; `None` if none is due.
    pub(super) fn due(&mut self, state: &State, now: Now) -> Option<Command> {
        if self.settled {
            return None;
        }
        for (node, silence) in &mut self.nodes {
            let held = match self.held.get(node) {
                Some(until) => now.steady < *until,
                None => may_be_held(state, *node, now.time.max(state.time())),
            };
            if held {
                // The silence begins one millisecond later. Otherwise attempts that need no waiting would be
                // given up during the outage.
                silence.since = silence.since.max(Millis(now.steady.0 + 1));
            }
        }
        let due = self.nodes.iter().find_map(|(node, silence)| {
            let silent_for = Millis(now.steady.0.saturating_sub(silence.since.0));
            let over = now.steady >= silence.since && silence.next.is_some_and(|next| next <= silent_for);
            over.then_some(Command::GiveUp { node: *node, epoch: silence.epoch, silent_for })
        });
        self.settled = due.is_none();
        due
    }
}

/// Whether the agent of a lost node may still count an outage as contact, if this leader has never heard of
/// it. Nobody knows whether such an agent has learned of an early end.
fn may_be_held(state: &State, node: NodeHandle, now: Timestamp) -> bool {
    let Some(hold) = state.tables().header.hold else { return false };
    let lost = state.tables().nodes.get(node).and_then(|record| record.silent_since());
    lost.is_some_and(|lost| lost >= hold.begun) && now < hold.announced
}
