//! Conversions of task progress.

use berth_types::model::{Progress, RemoteJobState};

use crate::{agent, v1};

/// Converts an attempt's final progress, truncating its strings to the limits of the Raft log.
pub fn from_proto(progress: v1::Progress, remote_job: agent::RemoteJobState) -> Progress {
    let remote_job = match remote_job {
        agent::RemoteJobState::Unspecified => None,
        agent::RemoteJobState::Submitted => Some(RemoteJobState::Submitted),
        agent::RemoteJobState::Cancelling => Some(RemoteJobState::Cancelling),
        agent::RemoteJobState::Cancelled => Some(RemoteJobState::Cancelled),
    };
    bounded(Progress {
        done: progress.done,
        total: progress.total,
        unit: progress.unit,
        note: progress.note,
        remote_job,
    })
}

/// Truncates the strings to the limits of the Raft log.
pub(super) fn bounded(progress: Progress) -> Progress {
    Progress {
        unit: truncate(progress.unit, Progress::UNIT_MAX),
        note: truncate(progress.note, Progress::NOTE_MAX),
        ..progress
    }
}

pub(super) fn remote_job_to_proto(progress: Option<&Progress>) -> agent::RemoteJobState {
    match progress.and_then(|progress| progress.remote_job) {
        None => agent::RemoteJobState::Unspecified,
        Some(RemoteJobState::Submitted) => agent::RemoteJobState::Submitted,
        Some(RemoteJobState::Cancelling) => agent::RemoteJobState::Cancelling,
        Some(RemoteJobState::Cancelled) => agent::RemoteJobState::Cancelled,
    }
}

pub fn to_proto(progress: &Progress) -> v1::Progress {
    v1::Progress {
        done: progress.done,
        total: progress.total,
        unit: progress.unit.clone(),
        note: progress.note.clone(),
        ..v1::Progress::default()
    }
}

/// Truncates to at most `max` bytes, at a character boundary.
pub(super) fn truncate(mut text: String, max: usize) -> String {
    text.truncate(text.floor_char_boundary(max));
    text
}
