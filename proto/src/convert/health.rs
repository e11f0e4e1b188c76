//! Conversions of the health reports that agents send.

use berth_types::id::AttemptHandle;
use berth_types::model::{Crashes, HealthStatus, ProcessExit};

use super::progress::truncate;
use crate::agent;
use crate::agent::attempt_crashes::Last;

/// Converts an attempt's health, truncating its message to the limit of the Raft log.
pub fn from_proto(health: agent::AttemptHealth) -> (AttemptHandle, HealthStatus) {
    let agent::AttemptHealth { attempt, ready, over_memory, message, crashes } = health;
    let mut message = truncate(message, HealthStatus::MESSAGE_MAX);
    message.shrink_to_fit();
    let crashes = crashes.and_then(crashes_from_proto);
    (AttemptHandle(attempt), HealthStatus { ready, over_memory, message, crashes })
}

pub fn to_proto(attempt: AttemptHandle, status: &HealthStatus) -> agent::AttemptHealth {
    agent::AttemptHealth {
        attempt: attempt.0,
        ready: status.ready,
        over_memory: status.over_memory,
        message: truncate(status.message.clone(), HealthStatus::MESSAGE_MAX),
        crashes: status.crashes.map(crashes_to_proto),
    }
}

fn crashes_from_proto(crashes: agent::AttemptCrashes) -> Option<Crashes> {
    let agent::AttemptCrashes { total, consecutive, in_backoff, last } = crashes;
    let last = match last? {
        Last::ExitCode(code) => ProcessExit::Code(code),
        Last::Signal(signal) => ProcessExit::Signal(signal),
        Last::OutOfMemory(_) => ProcessExit::OutOfMemory,
    };
    Some(Crashes { total, consecutive, last, in_backoff })
}

fn crashes_to_proto(crashes: Crashes) -> agent::AttemptCrashes {
    let Crashes { total, consecutive, last, in_backoff } = crashes;
    let last = match last {
        ProcessExit::Code(code) => Last::ExitCode(code),
        ProcessExit::Signal(signal) => Last::Signal(signal),
        ProcessExit::OutOfMemory => Last::OutOfMemory(true),
    };
    agent::AttemptCrashes { total, consecutive, in_backoff, last: Some(last) }
}
