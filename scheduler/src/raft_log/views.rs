//! Publishes an immutable view of the state and of the latest events after each applied batch.

use std::collections::VecDeque;
use std::sync::Arc;

use arc_swap::ArcSwap;
use berth_raft::entry::EntryId;
use berth_raft::machine::Observer;
use berth_raft::metrics::Durations;
use berth_state::State;
use berth_types::command::event::{Event, EventId};
use berth_types::command::reply::Applied;
use berth_types::time::Timestamp;
use imbl::Vector;
use tokio::sync::watch;

use super::state_machine::Machine;

/// The number of past events that are kept. A watch that is further behind gets a gap and the full state.
const EVENTS_KEPT: usize = 1 << 16;

/// The state after some entry, with the latest events. A view never changes, and a clone is cheap.
#[derive(Debug, Clone)]
pub struct View {
    pub state: State,
    /// The last entry that the state includes.
    pub applied: EntryId,
    /// The latest events, oldest first.
    pub events: Vector<Past>,
    /// The latest kept hash of the state, as (index, hash).
    pub checkpoint: Option<(u64, u128)>,
    /// All kept hashes as (index, hash), in order.
    pub hashes: Arc<VecDeque<(u64, u128)>>,
    /// The events up to and including this one are no longer kept.
    horizon: EventId,
}

/// A past event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Past {
    /// The place of the event in the history of the cluster.
    pub id: EventId,
    /// The state's time when the event happened.
    pub time: Timestamp,
    pub event: Event,
}

/// Some events after the given one are no longer known.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Gap;

impl View {
    /// The view of a machine that was just created or restored. It has no past events.
    pub fn of(machine: &Machine, applied: EntryId) -> View {
        View {
            state: machine.state().clone(),
            applied,
            events: Vector::new(),
            checkpoint: machine.checkpoint(),
            hashes: machine.hashes(),
            horizon: EventId { index: applied.index, ordinal: u32::MAX },
        }
    }

    /// The events after `last`, oldest first.
    ///
    /// # Errors
    /// When some of them are no longer known. Also when `last` is from another history: its index is later
    /// than the last entry here.
    pub fn events_after(&self, last: EventId) -> Result<impl Iterator<Item = &Past>, Gap> {
        if last < self.horizon || last.index > self.applied.index {
            return Err(Gap);
        }
        let first = self.events.binary_search_by(|past| past.id.cmp(&last)).map_or_else(|at| at, |at| at + 1);
        // `skip` would walk through all older events, for each view and each watcher.
        Ok((first..self.events.len()).map(|at| &self.events[at]))
    }

    pub fn last_event(&self) -> EventId {
        self.events.last().map_or(self.horizon, |past| past.id.max(self.horizon))
    }

    /// Adds the entries that were just applied.
    pub fn extend(&mut self, machine: &Machine, applied: EntryId, outcomes: &[(EntryId, Arc<Applied>)]) {
        self.state = machine.state().clone();
        self.applied = applied;
        self.checkpoint = machine.checkpoint();
        self.hashes = machine.hashes();
        for (entry, outcome) in outcomes {
            for (ordinal, event) in (0u32..).zip(&outcome.events) {
                let id = EventId { index: entry.index, ordinal };
                self.events.push_back(Past { id, time: outcome.at, event: *event });
            }
        }
        if self.events.len() > EVENTS_KEPT {
            let surplus = self.events.len() - EVENTS_KEPT;
            self.horizon = self.events[surplus - 1].id;
            self.events = self.events.split_off(surplus);
        }
    }
}

/// Provides the latest view. Cheap to clone. Reading never waits.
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

    /// Waits for a view that is newer than the last one seen through this value. `None` if the server stops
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
}

impl Publisher {
    /// Makes a publisher, and the [`Views`] that it updates.
    pub fn new() -> (Publisher, Views) {
        let view = View::of(&Machine::new(), EntryId::default());
        let latest = Arc::new(ArcSwap::from_pointee(view.clone()));
        let (sender, receiver) = watch::channel(EntryId::default());
        let views = Views { latest: Arc::clone(&latest), applied: receiver };
        let lag = Durations::default();
        (Publisher { view, latest, applied: sender, lag }, views)
    }

    /// How long runs have waited for their first placement. Only tasks that wait for no other task count.
    pub fn lag(&self) -> Durations {
        self.lag.clone()
    }

    /// Measures how long runs have waited for new attempts. Only first attempts of tasks that wait for no
    /// other task count.
    fn measure(&self, outcomes: &[(EntryId, Arc<Applied>)]) {
        let state = &self.view.state;
        for event in outcomes.iter().flat_map(|(_, outcome)| &outcome.events) {
            let Event::AttemptPlaced { attempt, .. } = event else { continue };
            // A later entry of the batch may have removed the attempt.
            let Some(attempt) = state.tables().attempts.get(*attempt) else { continue };
            let Some(task) = state.tables().tasks.get(attempt.task) else { continue };
            let step = state.step(task.step);
            if attempt.number == 1 && state.task_spec(step).after.is_empty() {
                let waited = attempt.placed.since(state.run(step.run).created);
                self.lag.observe(waited.into());
            }
        }
    }

    fn publish(&self, applied: EntryId) {
        self.latest.store(Arc::new(self.view.clone()));
        self.applied.send_replace(applied);
    }
}

impl Observer<Machine> for Publisher {
    fn on_batch(&mut self, machine: &Machine, applied: EntryId, outcomes: &[(EntryId, Arc<Applied>)]) {
        self.view.extend(machine, applied, outcomes);
        self.measure(outcomes);
        self.publish(applied);
    }

    fn on_restored(&mut self, machine: &Machine, applied: EntryId) {
        self.view = View::of(machine, applied);
        self.publish(applied);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcome(index: u64, events: usize) -> (EntryId, Arc<Applied>) {
        let event = Event::NodeLost(berth_types::id::NodeHandle(0));
        let applied = Applied {
            reply: berth_types::command::reply::Reply::Done,
            events: vec![event; events],
            at: Timestamp(index),
        };
        (EntryId { term: 1, index }, Arc::new(applied))
    }

    #[test]
    fn a_watch_goes_on_behind_the_event_it_saw_last() {
        let machine = Machine::new();
        let mut view = View::of(&machine, EntryId::default());
        let start = view.last_event();
        view.extend(&machine, EntryId { term: 1, index: 2 }, &[outcome(1, 2), outcome(2, 1)]);
        let ids: Vec<_> =
            view.events_after(start).unwrap().map(|past| (past.id.index, past.id.ordinal)).collect();
        assert_eq!(ids, [(1, 0), (1, 1), (2, 0)]);
        let last = EventId { index: 1, ordinal: 1 };
        assert_eq!(view.events_after(last).unwrap().count(), 1);
        assert_eq!(view.events_after(view.last_event()).unwrap().count(), 0);
    }

    #[test]
    fn an_event_has_the_time_of_its_entry_and_not_of_the_batch_it_came_in() {
        let machine = Machine::new();
        let mut view = View::of(&machine, EntryId::default());
        view.extend(&machine, EntryId { term: 1, index: 2 }, &[outcome(1, 1), outcome(2, 1)]);
        let times: Vec<Timestamp> = view.events.iter().map(|past| past.time).collect();
        assert_eq!(times, [Timestamp(1), Timestamp(2)]);
    }

    #[test]
    fn a_watch_that_is_too_far_behind_is_told_so() {
        let machine = Machine::new();
        let mut view = View::of(&machine, EntryId::default());
        for index in 1..=20 {
            view.extend(&machine, EntryId { term: 1, index }, &[outcome(index, 4096)]);
        }
        assert_eq!(view.events.len(), EVENTS_KEPT);
        assert!(view.events_after(EventId { index: 4, ordinal: 4094 }).is_err());
        assert_eq!(view.events_after(EventId { index: 4, ordinal: 4095 }).unwrap().count(), EVENTS_KEPT);
    }
}
