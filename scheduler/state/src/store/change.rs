//! The context in which one command is applied.

use std::collections::BTreeSet;
use std::ops::Range;

use berth_types::command::event::StateEvent;
use berth_types::command::reply::Rejection;
use berth_types::id::{EntryId, StepHandle, TenantHandle};
use berth_types::time::Timestamp;

use super::budget::Budget;
use crate::{State, hooks};

/// Context for applying one command: the state being modified and the events emitted so far.
pub(crate) struct Change<'a> {
    pub(crate) state: &'a mut State,
    pub(crate) entry: EntryId,
    pub(crate) now: Timestamp,
    pub(crate) actor: String,
    pub(crate) budget: Budget,
    /// The tenants whose work queues are served at the end of the command.
    pub(crate) queues: BTreeSet<TenantHandle>,
    /// The tenant whose work item is being processed.
    pub(crate) serving: Option<TenantHandle>,
    /// Steps to open (make available for placement) at the end of the command. They are opened in a loop
    /// instead of recursively, because a chain of empty steps can be long.
    pub(crate) to_open: Vec<StepHandle>,
    /// The indexes of blocked tasks to reconsider in the same loop. Reconsidering a task needlessly is harmless.
    pub(crate) to_release: Vec<(StepHandle, Range<u32>)>,
    /// Set while replaying work that ran before a restore, because its notifications were already sent.
    pub(crate) suppress_notifications: bool,
    /// True if the command is adding attempts that agents reported after a restore to the state.
    pub(crate) is_adopting: bool,
    pub(crate) events: Vec<StateEvent>,
}

impl<'a> Change<'a> {
    pub(crate) fn new(state: &'a mut State, entry: EntryId, actor: String) -> Change<'a> {
        Change {
            now: state.tables.header.time,
            entry,
            actor,
            budget: Budget::new(state.limits.transitions),
            queues: BTreeSet::new(),
            serving: None,
            to_open: Vec::new(),
            to_release: Vec::new(),
            suppress_notifications: false,
            is_adopting: false,
            events: Vec::new(),
            state,
        }
    }

    /// Runs a change that may be rejected partway through, and rolls back its effects if it is.
    pub(crate) fn atomically<T>(
        &mut self,
        change: impl FnOnce(&mut Self) -> Result<T, Rejection>,
    ) -> Result<T, Rejection> {
        let state = self.state.clone();
        let events = self.events.len();
        let to_open = self.to_open.len();
        change(self).inspect_err(|_| {
            *self.state = state;
            self.events.truncate(events);
            self.to_open.truncate(to_open);
        })
    }

    pub(crate) fn emit(&mut self, event: StateEvent) {
        self.events.push(event);
        if !self.state.tables.services().is_empty() {
            hooks::wake_services(self, event);
        }
    }
}
