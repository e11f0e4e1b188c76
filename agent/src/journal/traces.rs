//! Recovers attempts from the journal for a cluster that was restored from a backup. Read-only, so it can run
//! concurrently with the thread that writes the journal.

use berth_types::command::{AttemptUpdate, RecoveredAttempt};
use berth_types::id::AttemptHandle;
use berth_types::model::Usage;
use berth_types::reason::{EndReason, FailureSource};
use berth_types::time::Timestamp;

use super::{Error, JournalEntry, StopCause, VOLUMES, list_attempts, read_entries, read_error, read_log};
use crate::disk::Disk;
use crate::protocol::Intent;

/// Returns the attempts that match `is_wanted`, oldest first, and the names of all volume directories.
///
/// # Errors
/// Returns an error if the journal cannot be read.
pub fn read(
    disk: &impl Disk,
    is_wanted: impl Fn(AttemptHandle) -> bool,
    now: Timestamp,
) -> Result<(Vec<RecoveredAttempt>, Vec<String>), Error> {
    let contents = read_log(disk)?;
    let mut entries = read_entries(disk, &contents, &list_attempts(disk)?)?;
    entries.retain(|entry| is_wanted(entry.assignment.attempt));
    entries.sort_by_key(|entry| entry.assignment.attempt);

    let recovered = entries.into_iter().filter_map(|entry| to_recovered_attempt(entry, now)).collect();
    let volumes = disk.list(VOLUMES).map_err(|source| read_error(VOLUMES, source))?;
    Ok((recovered, volumes))
}

fn to_recovered_attempt(entry: JournalEntry, now: Timestamp) -> Option<RecoveredAttempt> {
    let update = last_update(&entry, now);
    let acknowledged = entry.forgotten.is_some();
    let Intent::Start(launch) = entry.assignment.intent else { return None };
    let attempt = entry.assignment.attempt;
    let user = launch.user;
    Some(RecoveredAttempt {
        attempt,
        labels: launch.labels,
        origin: launch.origin,
        user,
        update,
        acknowledged,
    })
}

fn last_update(entry: &JournalEntry, now: Timestamp) -> Option<AttemptUpdate> {
    let started = entry.state.started.map(|(at, _)| at);
    let ended = |reason, at| AttemptUpdate::Ended {
        reason,
        started,
        at,
        output: Vec::new(),
        usage: Usage::default(),
        failure_source: FailureSource::Task,
        stopped: false,
        progress: None,
    };
    // The executor only knows that the process got a signal, so derive the end reason from the recorded stop
    // cause.
    let stop_reason = match entry.state.stop {
        Some(StopCause::Cancelled) => Some(EndReason::Cancelled(RecoveredAttempt::CANCELLED_BY.into())),
        Some(StopCause::RunTimedOut) => Some(EndReason::TimedOut),
        Some(StopCause::Requested) => Some(EndReason::Preempted),
        Some(_) | None => None,
    };
    match (&entry.end, entry.forgotten, stop_reason) {
        (Some(AttemptUpdate::Ended { at, stopped: true, .. }), _, Some(reason)) => Some(ended(reason, *at)),
        (Some(end), _, _) => Some(end.clone()),
        (None, Some(at), reason) => Some(ended(reason.unwrap_or(EndReason::NodeLost), at)),
        // A cancelled attempt is not retried elsewhere, so there is no need to wait for it to exit.
        (None, None, Some(reason @ EndReason::Cancelled(_))) => Some(ended(reason, now)),
        (None, None, _) => started.map(|at| AttemptUpdate::Started { at, ports: Vec::new() }),
    }
}
