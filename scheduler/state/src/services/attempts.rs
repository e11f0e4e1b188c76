//! The attempts of an instance, for status reports and notifications.

use berth_types::id::{AttemptHandle, RunHandle};
use berth_types::model::{Attempt, AttemptState};
use berth_types::reason::EndReason;

use crate::State;

impl State {
    /// Returns the retained attempts of an instance, newest first.
    pub fn instance_attempts(&self, run: RunHandle) -> impl Iterator<Item = (AttemptHandle, &Attempt)> {
        let step = self.run(run).step_handles().next().and_then(|step| self.tables().steps().get(step));
        let retained = move |handle: AttemptHandle| Some((handle, self.tables().attempts().get(handle)?));
        let latest = step.and_then(|step| self.latest_attempt(step, 0)).and_then(retained);
        std::iter::successors(latest, move |(_, attempt)| retained(attempt.previous.get()?))
    }

    /// Returns the last attempt of an instance that crashed, or that ended or is stopping without having been cancelled, and its result.
    pub fn last_instance_failure(&self, run: RunHandle) -> Option<(AttemptHandle, &EndReason)> {
        self.instance_attempts(run).find_map(|(handle, attempt)| match &attempt.state {
            AttemptState::Ended { reason, .. } | AttemptState::Stopping(reason)
                if !matches!(reason, EndReason::Cancelled(_)) =>
            {
                Some((handle, reason))
            }
            _ => Some((handle, self.last_crash(handle)?)),
        })
    }
}

/// Returns how the last finished process of an instance ended.
pub(super) fn last_exit(state: &State, run: RunHandle) -> Option<&EndReason> {
    state.instance_attempts(run).find_map(|(handle, attempt)| {
        if let AttemptState::Ended { reason, .. } = &attempt.state {
            Some(reason)
        } else {
            state.last_crash(handle)
        }
    })
}
