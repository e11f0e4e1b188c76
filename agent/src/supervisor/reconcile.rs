//! Reconciliation: a pure function from the desired and the observed attempts to actions.

use std::collections::{BTreeMap, BTreeSet};

use berth_types::id::AttemptHandle;
use berth_types::reason::EndReason;
use berth_types::time::Millis;

use crate::clock::Boot;
use crate::journal::StopCause;
use crate::protocol::{Desired, Intent, Order};
use crate::supervisor::attempts::{Attempt, Attempts};

#[cfg(test)]
mod tests;

/// All that an agent does with attempts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Takes on an attempt and starts it.
    Start(Order),
    /// Reports that an attempt is not started, because the node had one with this handle or name before.
    RefuseStart { attempt: AttemptHandle, name: String },
    /// Asks an attempt to stop, and kills it after the grace.
    Stop { attempt: AttemptHandle, grace: Millis, cause: StopCause },
    /// Stops an attempt with the grace of its launch. When it is over, the agent forgets it without a report.
    Abandon { attempt: AttemptHandle },
    /// Reports the end, for that reason, of an attempt that was ordered to stop before it was started on this
    /// node.
    ReportNeverStarted { attempt: AttemptHandle, name: String, reason: EndReason },
    /// Reports an end again that the server took once and no longer knows.
    ReportAgain { attempt: AttemptHandle },
    /// Forgets an attempt. Its logs stay for a while.
    Forget { attempt: AttemptHandle },
}

/// Returns the actions that lead from the observed attempts to the desired ones. `reporting` says whether the
/// end of an attempt still waits for its acknowledgement. What is already done gives no action, so the same
/// orders may come any number of times.
pub fn reconcile(
    attempts: &Attempts,
    reporting: impl Fn(AttemptHandle) -> bool,
    desired: Desired,
) -> Vec<Action> {
    let mut actions = Vec::new();
    if desired.full {
        let named: BTreeSet<AttemptHandle> = desired.set.iter().map(|order| order.attempt).collect();
        let unnamed = attempts.iter().filter(|(handle, _)| !named.contains(handle));
        actions.extend(unnamed.filter_map(|(handle, attempt)| let_go(handle, attempt)));
    }
    for handle in desired.forget {
        let known = attempts.get(handle).filter(|_| !desired.full);
        actions.extend(known.and_then(|attempt| let_go(handle, attempt)));
    }
    for order in desired.set {
        let handle = order.attempt;
        let action = match attempts.get(handle) {
            Some(attempt) if attempt.is_live() => stop_live(attempt, &order),
            Some(_) => {
                (desired.full && !reporting(handle)).then_some(Action::ReportAgain { attempt: handle })
            }
            None => Some(first_order(attempts, order)),
        };
        actions.extend(action);
    }
    actions
}

/// What to do with an attempt that the server does not want.
fn let_go(attempt: AttemptHandle, known: &Attempt) -> Option<Action> {
    match (known.is_live(), known.unwanted) {
        (true, true) => None,
        (true, false) => Some(Action::Abandon { attempt }),
        (false, _) => Some(Action::Forget { attempt }),
    }
}

fn stop_live(attempt: &Attempt, order: &Order) -> Option<Action> {
    match &order.intent {
        Intent::Start(_) => None,
        Intent::Stop { .. } if attempt.stopping => None,
        Intent::Stop { grace, reason } => {
            let cause = match reason {
                EndReason::Cancelled(_) => StopCause::Cancelled,
                EndReason::TimedOut => StopCause::RunTimedOut,
                _ => StopCause::Ordered,
            };
            Some(Action::Stop { attempt: order.attempt, grace: *grace, cause })
        }
    }
}

fn first_order(attempts: &Attempts, order: Order) -> Action {
    let (attempt, name) = (order.attempt, order.name.clone());
    let used = attempts.forgotten(attempt).is_some() || attempts.has_name(&name);
    match &order.intent {
        Intent::Start(_) if used => Action::RefuseStart { attempt, name },
        Intent::Start(_) => Action::Start(order),
        Intent::Stop { reason, .. } => Action::ReportNeverStarted { attempt, name, reason: reason.clone() },
    }
}

/// Stops the attempts that have reached their timeout, and those whose leash has ended since the last
/// `contact`.
pub fn overdue(attempts: &Attempts, now: Boot, contact: Boot) -> Vec<Action> {
    let late = attempts
        .deadlines()
        .take_while(|(deadline, _)| *deadline <= now)
        .map(|(_, attempt)| (attempt, StopCause::TimedOut));
    let loose = attempts
        .leashes()
        .take_while(|(span, _)| contact + *span <= now)
        .map(|(_, attempt)| (attempt, StopCause::Disconnected));
    let mut seen = BTreeSet::new();
    late.chain(loose)
        .filter(|(attempt, _)| seen.insert(*attempt))
        .map(|(attempt, cause)| {
            let launch = attempts.get(attempt).and_then(|attempt| attempt.launch.as_ref());
            let grace = match cause {
                StopCause::Disconnected => launch.map_or(Millis(0), |launch| launch.grace_of_leash()),
                _ => grace_of(attempts, attempt),
            };
            Action::Stop { attempt, grace, cause }
        })
        .collect()
}

/// Stops the attempts that have more on the disk than they may.
pub fn over_disk(attempts: &Attempts, used: &BTreeMap<AttemptHandle, u64>) -> Vec<Action> {
    let over = used.iter().filter(|(attempt, used)| {
        let known = attempts.get(**attempt).filter(|attempt| attempt.is_live() && !attempt.stopping);
        known.and_then(Attempt::disk_max).is_some_and(|max| **used > max)
    });
    over.map(|(&attempt, _)| {
        let (grace, cause) = (grace_of(attempts, attempt), StopCause::DiskExceeded);
        Action::Stop { attempt, grace, cause }
    })
    .collect()
}

/// The time between the request to stop and the kill, when the order does not say it.
pub fn grace_of(attempts: &Attempts, attempt: AttemptHandle) -> Millis {
    let launch = attempts.get(attempt).and_then(|attempt| attempt.launch.as_ref());
    launch.map_or(Millis(0), |launch| launch.handling.stop_grace)
}
