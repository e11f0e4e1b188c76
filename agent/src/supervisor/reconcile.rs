//! Reconciliation: a pure function from the desired and the observed attempts to actions.
//!
//! The leader sends the *desired state*, in which each *assignment* asks this node to start or stop one
//! attempt. The supervisor calls `reconcile` for each update, and applies the actions:
//!
//! ```text
//! on this node   told to start        told to stop         no longer listed
//! unknown        Start, RejectStart   ReportNeverStarted   -
//! live           -                    Stop                 Abandon
//! finished       ResendResult*        ResendResult*        Forget
//!
//! * only for a full update, and only if the result has already been acknowledged
//! ```

use std::collections::{BTreeMap, BTreeSet};

use berth_types::id::AttemptHandle;
use berth_types::reason::EndReason;
use berth_types::time::Millis;

use crate::clock::BootTime;
use crate::journal::StopCause;
use crate::protocol::{Assignment, Desired, Intent};
use crate::supervisor::attempts::{Attempt, Attempts};

#[cfg(test)]
mod tests;

/// An action on an attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Accepts and starts an attempt.
    Start(Assignment),
    /// Reports a start failure, because the node already had an attempt with this handle or name.
    RejectStart { attempt: AttemptHandle, name: String },
    /// Asks an attempt to stop, and kills it after the grace period.
    Stop { attempt: AttemptHandle, grace: Millis, cause: StopCause },
    /// Stops an attempt using its configured grace period, then forgets it without reporting a result.
    Abandon { attempt: AttemptHandle },
    /// Reports the result of an attempt that was stopped before it started on this node.
    ReportNeverStarted { attempt: AttemptHandle, name: String, reason: EndReason },
    /// Resends a result that the server acknowledged but has since lost.
    ResendResult { attempt: AttemptHandle },
    /// Stops tracking an attempt. Its logs are kept until they exceed a retention limit.
    Forget { attempt: AttemptHandle },
}

/// Returns the actions that bring the observed attempts to the desired state. `is_unacked` returns whether an
/// attempt's result is awaiting acknowledgment. Reconciliation is idempotent, so assignments may be repeated.
pub fn reconcile(
    attempts: &Attempts,
    is_unacked: impl Fn(AttemptHandle) -> bool,
    desired: Desired,
) -> Vec<Action> {
    let mut actions = Vec::new();

    // A full state releases attempts by omitting them, and an incremental one by naming them.
    if desired.full {
        let listed: BTreeSet<AttemptHandle> =
            desired.set.iter().map(|assignment| assignment.attempt).collect();
        let unlisted = attempts.iter().filter(|(handle, _)| !listed.contains(handle));
        actions.extend(unlisted.filter_map(|(handle, attempt)| release(handle, attempt)));
    } else {
        for handle in desired.forget {
            if let Some(attempt) = attempts.get(handle) {
                actions.extend(release(handle, attempt));
            }
        }
    }

    for assignment in desired.set {
        let handle = assignment.attempt;
        let action = match attempts.get(handle) {
            Some(attempt) if attempt.is_live() => stop_live(attempt, &assignment),
            // The servers still count a finished attempt as live, although no result is on its way to them.
            Some(_) if desired.full && !is_unacked(handle) => Some(Action::ResendResult { attempt: handle }),
            Some(_) => None,
            None => Some(first_action(attempts, assignment)),
        };
        actions.extend(action);
    }
    actions
}

/// Returns the action for an attempt that is no longer in the desired state.
fn release(attempt: AttemptHandle, tracked: &Attempt) -> Option<Action> {
    if !tracked.is_live() {
        return Some(Action::Forget { attempt });
    }
    if tracked.abandoned {
        return None;
    }
    Some(Action::Abandon { attempt })
}

/// Returns the stop that an assignment asks of a live attempt, unless it is under way already.
fn stop_live(attempt: &Attempt, assignment: &Assignment) -> Option<Action> {
    match &assignment.intent {
        Intent::Start(_) => None,
        // Ignore a repeated stop, unless it turns a graceful stop into an immediate kill.
        Intent::Stop { grace, .. } if attempt.killing || (attempt.stopping && *grace > Millis(0)) => None,
        Intent::Stop { grace, reason } => {
            let cause = match reason {
                EndReason::Cancelled(_) => StopCause::Cancelled,
                EndReason::TimedOut => StopCause::RunTimedOut,
                _ => StopCause::Requested,
            };
            Some(Action::Stop { attempt: assignment.attempt, grace: *grace, cause })
        }
    }
}

/// Returns the action for an assignment whose attempt this node does not track.
fn first_action(attempts: &Attempts, assignment: Assignment) -> Action {
    let attempt = assignment.attempt;
    let name = assignment.name.clone();
    let used = attempts.forgotten(attempt).is_some() || attempts.has_name(&name);
    match &assignment.intent {
        Intent::Start(_) if used => Action::RejectStart { attempt, name },
        Intent::Start(_) => Action::Start(assignment),
        Intent::Stop { reason, .. } => Action::ReportNeverStarted { attempt, name, reason: reason.clone() },
    }
}

/// Returns stop actions for attempts that have timed out.
pub fn overdue(attempts: &Attempts, now: BootTime) -> Vec<Action> {
    let timed_out = attempts.deadlines().take_while(|(deadline, _)| *deadline <= now);
    let cause = StopCause::TimedOut;
    timed_out
        .map(|(_, attempt)| Action::Stop { attempt, grace: stop_grace(attempts, attempt), cause })
        .collect()
}

/// Returns stop actions for all attempts of a node that was removed or revoked. Their results are kept, because the
/// servers may still wait for them when an operator admits the node again.
pub fn stop_all(attempts: &Attempts) -> Vec<Action> {
    let running = attempts.iter_live().filter(|(_, attempt)| !attempt.stopping);
    let cause = StopCause::Disconnected;
    running
        .map(|(attempt, _)| Action::Stop { attempt, grace: stop_grace(attempts, attempt), cause })
        .collect()
}

/// Returns stop actions for attempts that exceed their disk limit.
pub fn over_disk_limit(attempts: &Attempts, used: &BTreeMap<AttemptHandle, u64>) -> Vec<Action> {
    let mut actions = Vec::new();
    for (&attempt, &bytes) in used {
        let Some(tracked) = attempts.get_live(attempt) else { continue };
        let is_over_limit = tracked.disk_max().is_some_and(|max| bytes > max);
        if is_over_limit && !tracked.stopping {
            let grace = stop_grace(attempts, attempt);
            actions.push(Action::Stop { attempt, grace, cause: StopCause::DiskExceeded });
        }
    }
    actions
}

/// Returns the attempt's own grace period, for stops that do not specify one.
pub fn stop_grace(attempts: &Attempts, attempt: AttemptHandle) -> Millis {
    let launch = attempts.get(attempt).and_then(|attempt| attempt.launch.as_ref());
    launch.map_or(Millis(0), |launch| launch.runtime.stop_grace)
}
