//! Conversions of the health reports that agents send.

use berth_types::id::AttemptHandle;
use berth_types::model::HealthStatus;

use super::progress::truncate;
use crate::agent;

/// Converts an attempt's health, truncating its message to the limit of the Raft log.
pub fn from_proto(health: agent::AttemptHealth) -> (AttemptHandle, HealthStatus) {
    let agent::AttemptHealth { attempt, ready, over_memory, message } = health;
    let mut message = truncate(message, HealthStatus::MESSAGE_MAX);
    message.shrink_to_fit();
    (AttemptHandle(attempt), HealthStatus { ready, over_memory, message })
}

pub fn to_proto(attempt: AttemptHandle, status: &HealthStatus) -> agent::AttemptHealth {
    agent::AttemptHealth {
        attempt: attempt.0,
        ready: status.ready,
        over_memory: status.over_memory,
        message: truncate(status.message.clone(), HealthStatus::MESSAGE_MAX),
    }
}
