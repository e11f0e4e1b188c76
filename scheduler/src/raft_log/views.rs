//! Publishes an immutable view of the state and of the latest events after each applied batch.

use std::collections::VecDeque;
use std::sync::Arc;

use arc_swap::ArcSwap;
use berth_raft::entry::EntryId;
use berth_raft::machine::Observer;
use berth_raft::metrics::Durations;
use berth_state::State;
use berth_types::command::event::{EventId, StateEvent};
use berth_types::command::reply::Applied;
use berth_types::time::Timestamp;
use imbl::Vector;
use tokio::sync::watch;

use super::state_machine::ClusterStateMachine;

/// Number of events retained. A watcher that falls further behind is notified of the gap and gets a new
/// snapshot.
const EVENTS_RETAINED: usize = 1 << 16;

/// An immutable snapshot of the state after some entry, with recent events. Cheap to clone.
#[derive(Debug, Clone)]
pub struct View {
    pub state: State,
    /// The last entry that the state includes.
    pub applied: EntryId,
    /// The latest events, oldest first.
    pub events: Vector<RecordedEvent>,
    /// The latest recorded state hash, as `(index, hash)`.
    pub checkpoint: Option<(u64, u128)>,
    /// All recorded state hashes, oldest first.
    pub hashes: Arc<VecDeque<(u64, u128)>>,
    /// Events up to and including this one have been dropped.
    horizon: EventId,
}

/// A state event with its ID and time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordedEvent {
    /// The event's position in the cluster's history.
    pub id: EventId,
    /// The state's time when the event happened.
    pub time: Timestamp,
    pub event: StateEvent,
}

/// Some of the requested events are no longer retained.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Gap;

impl View {
    /// Creates the view of a new or restored state machine, with no event history.
    pub fn of(machine: &ClusterStateMachine, applied: EntryId) -> View {
        View {
            state: machine.state().clone(),
            applied,
            events: Vector::new(),
            checkpoint: machine.checkpoint(),
            hashes: machine.hashes(),
            horizon: EventId { index: applied.index, ordinal: u32::MAX },
        }
    }

    /// Returns the events after `last`, oldest first.
    ///
    /// # Errors
    /// Fails if some of them were dropped, or if `last` is beyond the applied index and thus from a different
    /// history.
    pub fn events_after(&self, last: EventId) -> Result<impl Iterator<Item = &RecordedEvent>, Gap> {
        if last < self.horizon || last.index > self.applied.index {
            return Err(Gap);
        }

        let first = match self.events.binary_search_by(|recorded| recorded.id.cmp(&last)) {
            Ok(position) => position + 1,
            Err(next) => next,
        };

        // Index directly, because `skip` would traverse all older events for every view and watcher.
        Ok((first..self.events.len()).map(|at| &self.events[at]))
    }

    pub fn last_event(&self) -> EventId {
        self.events.last().map_or(self.horizon, |recorded| recorded.id.max(self.horizon))
    }

    /// Updates the view with the entries that were just applied.
    pub fn extend(
        &mut self,
        machine: &ClusterStateMachine,
        applied: EntryId,
        outcomes: &[(EntryId, Arc<Applied>)],
    ) {
        self.state = machine.state().clone();
        self.applied = applied;
        self.checkpoint = machine.checkpoint();
        self.hashes = machine.hashes();

        for (entry, outcome) in outcomes {
            for (ordinal, event) in (0u32..).zip(&outcome.events) {
                let id = EventId { index: entry.index, ordinal };
                self.events.push_back(RecordedEvent { id, time: outcome.at, event: *event });
            }
        }

        if self.events.len() > EVENTS_RETAINED {
            let excess = self.events.len() - EVENTS_RETAINED;
            self.horizon = self.events[excess - 1].id;
            self.events = self.events.split_off(excess);
        }
    }
}

/// Provides non-blocking access to the latest view. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Views {
    latest: Arc<ArcSwap<View>>,
    applied: watch::Receiver<EntryId>,
}

impl Views {
    pub fn latest(&self) -> Arc<View> {
        self.latest.load_full()
    }

    /// Waits for a view that includes this index, and returns the latest view. `None` if the server stops
    /// first.
    pub async fn at_least(&mut self, index: u64) -> Option<Arc<View>> {
        self.applied.wait_for(|applied| applied.index >= index).await.ok()?;
        Some(self.latest())
    }

    /// Waits for a view newer than the last one seen by this handle. Returns `None` if the server stops
    /// first.
    pub async fn changed(&mut self) -> Option<Arc<View>> {
        self.applied.changed().await.ok()?;
        Some(self.latest())
    }
}

/// Publishes views from the apply thread.
#[derive(Debug)]
pub struct Publisher {
    view: View,
    latest: Arc<ArcSwap<View>>,
    applied: watch::Sender<EntryId>,
    lag: Durations,
    is_trial: bool,
}

impl Publisher {
    /// Creates a publisher and the [`Views`] that it updates.
    pub fn new() -> (Publisher, Views) {
        let view = View::of(&ClusterStateMachine::new(), EntryId::default());
        let latest = Arc::new(ArcSwap::from_pointee(view.clone()));
        let (sender, receiver) = watch::channel(EntryId::default());
        let views = Views { latest: Arc::clone(&latest), applied: receiver };
        let lag = Durations::default();
        (Publisher { view, latest, applied: sender, lag, is_trial: false }, views)
    }

    /// Applies [`State::mark_as_trial`] to every view.
    pub fn mark_as_trial(&mut self) {
        self.is_trial = true;
    }

    /// Returns the histogram of the time from run creation to first placement, for tasks without
    /// dependencies.
    pub fn lag(&self) -> Durations {
        self.lag.clone()
    }

    /// Records the time from run creation to first placement, for tasks without dependencies.
    fn record_lag(&self, outcomes: &[(EntryId, Arc<Applied>)]) {
        let state = &self.view.state;
        for event in outcomes.iter().flat_map(|(_, outcome)| &outcome.events) {
            let StateEvent::AttemptPlaced { attempt, .. } = event else { continue };
            // A later entry of the batch may have removed the attempt.
            let Some(attempt) = state.tables().attempts().get(*attempt) else { continue };
            let Some(task) = state.tables().tasks().get(attempt.task) else { continue };

            let step = state.step(task.step);
            if attempt.number == 1 && state.task_spec(step).after.is_empty() {
                let waited = attempt.placed.since(state.run(step.run).created);
                self.lag.observe(waited.into());
            }
        }
    }

    fn publish(&self, applied: EntryId) {
        let mut view = self.view.clone();
        if self.is_trial {
            view.state.mark_as_trial();
        }
        self.latest.store(Arc::new(view));
        self.applied.send_replace(applied);
    }
}

impl Observer<ClusterStateMachine> for Publisher {
    fn on_batch(
        &mut self,
        machine: &ClusterStateMachine,
        applied: EntryId,
        outcomes: &[(EntryId, Arc<Applied>)],
    ) {
        self.view.extend(machine, applied, outcomes);
        self.record_lag(outcomes);
        self.publish(applied);
    }

    fn on_restored(&mut self, machine: &ClusterStateMachine, applied: EntryId) {
        self.view = View::of(machine, applied);
        self.publish(applied);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcome(index: u64, events: usize) -> (EntryId, Arc<Applied>) {
        let event = StateEvent::NodeLost(berth_types::id::NodeHandle(0));
        let applied = Applied {
            reply: berth_types::command::reply::Reply::Done,
            events: vec![event; events],
            at: Timestamp(index),
        };
        (EntryId { term: 1, index }, Arc::new(applied))
    }

    #[test]
    fn resumes_after_last_seen_event() {
        let machine = ClusterStateMachine::new();
        let mut view = View::of(&machine, EntryId::default());
        let start = view.last_event();
        view.extend(&machine, EntryId { term: 1, index: 2 }, &[outcome(1, 2), outcome(2, 1)]);

        let ids: Vec<_> = view
            .events_after(start)
            .unwrap()
            .map(|recorded| (recorded.id.index, recorded.id.ordinal))
            .collect();
        assert_eq!(ids, [(1, 0), (1, 1), (2, 0)]);

        let last = EventId { index: 1, ordinal: 1 };
        assert_eq!(view.events_after(last).unwrap().count(), 1);
        assert_eq!(view.events_after(view.last_event()).unwrap().count(), 0);
    }

    #[test]
    fn event_time_comes_from_its_entry() {
        let machine = ClusterStateMachine::new();
        let mut view = View::of(&machine, EntryId::default());
        view.extend(&machine, EntryId { term: 1, index: 2 }, &[outcome(1, 1), outcome(2, 1)]);

        let times: Vec<Timestamp> = view.events.iter().map(|recorded| recorded.time).collect();
        assert_eq!(times, [Timestamp(1), Timestamp(2)]);
    }

    #[test]
    fn reports_gap_when_too_far_behind() {
        let machine = ClusterStateMachine::new();
        let mut view = View::of(&machine, EntryId::default());
        let events_per_entry: usize = 4096;
        let last_dropped_entry: u64 = 4;
        let retained_entries = (EVENTS_RETAINED / events_per_entry) as u64;
        for index in 1..=last_dropped_entry + retained_entries {
            view.extend(&machine, EntryId { term: 1, index }, &[outcome(index, events_per_entry)]);
        }

        let last_dropped = EventId { index: last_dropped_entry, ordinal: 4095 };
        let one_earlier = EventId { ordinal: last_dropped.ordinal - 1, ..last_dropped };
        assert_eq!(view.events.len(), EVENTS_RETAINED);
        assert!(view.events_after(one_earlier).is_err());
        assert_eq!(view.events_after(last_dropped).unwrap().count(), EVENTS_RETAINED);
    }
}
