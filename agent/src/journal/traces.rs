//! Reads from the journal what the servers of a restored cluster do not know. It changes nothing, so it can run beside the
//! thread that writes the journal.

use berth_types::command::{AttemptUpdate, Trace};
use berth_types::id::AttemptHandle;
use berth_types::model::Usage;
use berth_types::reason::{EndReason, Fault};
use berth_types::time::Timestamp;

use super::{ATTEMPTS, Error, Kept, StopCause, VOLUMES, failed_read, read_attempt};
use crate::disk::Disk;
use crate::protocol::Intent;

/// The traces of the wanted attempts, the oldest first, and the directories of all volumes.
///
/// # Errors
/// The journal cannot be read.
pub fn read(
    disk: &impl Disk,
    is_wanted: impl Fn(AttemptHandle) -> bool,
    now: Timestamp,
) -> Result<(Vec<Trace>, Vec<String>), Error> {
    let list = |dir| disk.list(dir).map_err(|source| failed_read(dir, source));
    let mut traces = Vec::new();
    for name in list(ATTEMPTS)? {
        let kept = read_attempt(disk, &name)?.filter(|kept| is_wanted(kept.order.attempt));
        traces.extend(kept.and_then(|kept| trace_of(kept, now)));
    }
    traces.sort_by_key(|trace| trace.attempt);
    Ok((traces, list(VOLUMES)?))
}

fn trace_of(kept: Kept, now: Timestamp) -> Option<Trace> {
    let (update, acknowledged) = (last_update(&kept, now), kept.forgotten.is_some());
    let Intent::Start(launch) = kept.order.intent else { return None };
    let (attempt, user) = (kept.order.attempt, launch.user);
    Some(Trace { attempt, labels: launch.labels, origin: launch.origin, user, update, acknowledged })
}

fn last_update(kept: &Kept, now: Timestamp) -> Option<AttemptUpdate> {
    let started = kept.state.started.map(|(at, _)| at);
    let ended = |reason, at| AttemptUpdate::Ended {
        reason,
        started,
        at,
        output: Vec::new(),
        usage: Usage::default(),
        fault: Fault::Task,
        stopped: false,
        progress: None,
    };
    // The executor knows only the signal. The former servers knew why they sent it.
    let ordered = match kept.state.stop {
        Some(StopCause::Cancelled) => Some(EndReason::Cancelled(Trace::CANCELLED_BY.into())),
        Some(StopCause::RunTimedOut) => Some(EndReason::TimedOut),
        Some(StopCause::Ordered) => Some(EndReason::Preempted),
        Some(_) | None => None,
    };
    match (&kept.end, kept.forgotten, ordered) {
        (Some(AttemptUpdate::Ended { at, stopped: true, .. }), _, Some(reason)) => Some(ended(reason, *at)),
        (Some(end), _, _) => Some(end.clone()),
        (None, Some(at), reason) => Some(ended(reason.unwrap_or(EndReason::NodeLost), at)),
        // This one does not start again elsewhere, so nothing has to wait for its end.
        (None, None, Some(reason @ EndReason::Cancelled(_))) => Some(ended(reason, now)),
        (None, None, _) => started.map(|at| AttemptUpdate::Started { at, ports: Vec::new() }),
    }
}
