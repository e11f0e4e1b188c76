//! The deadlines of the sessions with which service instances hold locks (`docs/design/services.md#sessions-and-locks`).

use std::collections::BTreeMap;

use berth_state::State;
use berth_types::command::{Command, TRANSITIONS_MAX};
use berth_types::id::{JobHandle, SessionId};
use berth_types::kv::session_lifetime;
use berth_types::time::Millis;

/// Session deadlines, on the leader's monotonic clock. Like node leases, they are not replicated: a leader grants a
/// full lifetime to each session when it first sees it.
#[derive(Debug, Default)]
pub(super) struct SessionDeadlines {
    deadlines: BTreeMap<(JobHandle, SessionId), Deadline>,
    /// The expired sessions that the last check found, unless their expiry has been proposed since.
    due: Vec<(JobHandle, SessionId)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Deadline {
    At(Millis),
    /// This is final, because a proposal to end the session may be committed whatever its reported outcome.
    Passed,
}

impl SessionDeadlines {
    /// Restarts a session's lifetime. Returns false if the session has ended or is about to.
    pub(super) fn renew(&mut self, state: &State, job: JobHandle, id: SessionId, now: Millis) -> bool {
        let Some(session) = state.tables().sessions().get(&(job, id)) else { return false };
        if self.deadlines.get(&(job, id)) == Some(&Deadline::Passed) {
            return false;
        }

        self.deadlines.insert((job, id), Deadline::At(now + session_lifetime(session.options.ttl)));
        true
    }

    /// Extends all deadlines by `gap`, the time for which the leader itself was stalled.
    pub(super) fn extend(&mut self, gap: Millis) {
        for deadline in self.deadlines.values_mut() {
            if let Deadline::At(at) = deadline {
                *at = *at + gap;
            }
        }
    }

    pub(super) fn check_expiry(&mut self, state: &State, now: Millis) {
        // Start the lifetimes of new sessions, and forget those that have ended.
        let sessions = state.tables().sessions();
        if !sessions.iter().map(|(key, _)| key).eq(self.deadlines.keys()) {
            for (key, session) in sessions.iter() {
                self.deadlines
                    .entry(*key)
                    .or_insert(Deadline::At(now + session_lifetime(session.options.ttl)));
            }
            self.deadlines.retain(|key, _| sessions.get(key).is_some());
        }

        self.due.clear();
        for (key, deadline) in &mut self.deadlines {
            let is_alive = matches!(*deadline, Deadline::At(at) if at > now);
            if !is_alive {
                *deadline = Deadline::Passed;
                self.due.push(*key);
            }
        }

        // Oldest first, so that a service that keeps creating sessions cannot delay another's failover.
        self.due.sort_unstable_by_key(|(_, id)| *id);
        self.due.truncate(TRANSITIONS_MAX);
    }

    /// Returns the command that ends the expired sessions. The next check finds those that it leaves.
    pub(super) fn take_due(&mut self) -> Option<Command> {
        if self.due.is_empty() {
            return None;
        }

        Some(Command::ExpireSessions(std::mem::take(&mut self.due)))
    }
}
