//! The production state machine, wrapped so that the history sees every entry.

use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use berth_raft::entry::EntryId;
use berth_raft::machine::{Observer, RestoreError, StateMachine, TooOldError};
use berth_scheduler::raft_log::state_machine::{ClusterStateMachine, StateView};
use berth_scheduler::raft_log::views::Publisher;
use berth_state::State;
use berth_types::command::reply::Applied;

use crate::checks::history::History;

/// A handle to the simulation's history, which all members write to. Everything runs on one thread, and the
/// mutex is only needed because a state machine must be `Send`.
#[derive(Debug, Clone)]
pub(crate) struct SharedHistory(Arc<Mutex<History>>);

impl SharedHistory {
    pub(crate) fn new(history: History) -> SharedHistory {
        SharedHistory(Arc::new(Mutex::new(history)))
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, History> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The state machine of one member.
#[derive(Debug, Clone)]
pub(crate) struct CheckedMachine {
    inner: ClusterStateMachine,
    /// The shared history. Set when the state machine is handed to its member.
    history: OnceLock<SharedHistory>,
}

impl CheckedMachine {
    pub(crate) fn new(history: SharedHistory, state: State) -> CheckedMachine {
        CheckedMachine { inner: ClusterStateMachine::from(state), history: OnceLock::from(history) }
    }

    pub(crate) fn machine(&self) -> &ClusterStateMachine {
        &self.inner
    }
}

impl StateMachine for CheckedMachine {
    type Outcome = Arc<Applied>;
    type View = StateView;

    fn apply(&mut self, entry: EntryId, data: &[u8]) -> Result<Arc<Applied>, TooOldError> {
        let Some(history) = self.history.get() else { return self.inner.apply(entry, data) };
        let mut history = history.lock();
        if history.contains(entry.index) {
            let outcome = self.inner.apply(entry, data)?;
            history.compare(entry, data, self.inner.state());
            return Ok(outcome);
        }
        let before = self.inner.state().clone();
        let outcome = self.inner.apply(entry, data)?;
        history.first_applied(entry, data, &before, self.inner.state(), &outcome);
        Ok(outcome)
    }

    fn on_term_start(&mut self, entry: EntryId) {
        self.inner.on_term_start(entry);
        if let Some(history) = self.history.get() {
            let mut history = history.lock();
            if !history.contains(entry.index) {
                history.first_term_start(entry, self.inner.state());
            } else {
                history.compare(entry, &[], self.inner.state());
            }
        }
    }

    fn view(&self) -> StateView {
        self.inner.view()
    }

    fn state_hash(&self) -> u128 {
        self.inner.state_hash()
    }

    fn feature_level(&self) -> u32 {
        self.inner.feature_level()
    }

    fn restore(chunks: &mut dyn Iterator<Item = Vec<u8>>) -> Result<Self, RestoreError> {
        Ok(CheckedMachine { inner: ClusterStateMachine::restore(chunks)?, history: OnceLock::new() })
    }
}

/// Publishes views as the server does, and reports states restored from a snapshot to the history.
#[derive(Debug)]
pub(crate) struct Watcher {
    pub(crate) publisher: Publisher,
    pub(crate) history: SharedHistory,
    /// Number of snapshots installed.
    pub(crate) restored: u64,
}

impl Observer<CheckedMachine> for Watcher {
    fn on_batch(&mut self, machine: &CheckedMachine, applied: EntryId, outcomes: &[(EntryId, Arc<Applied>)]) {
        self.publisher.on_batch(&machine.inner, applied, outcomes);
    }

    fn on_restored(&mut self, machine: &CheckedMachine, applied: EntryId) {
        self.restored += 1;
        // Setting the history fails harmlessly if this state machine already has it.
        let _ = machine.history.set(self.history.clone());
        self.history.lock().restored(applied, machine.inner.state());
        self.publisher.on_restored(&machine.inner, applied);
    }
}
