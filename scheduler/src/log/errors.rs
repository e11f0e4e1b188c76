//! What clients are told when a request does not reach the log.

use berth_proto::convert::status::{self, detail};
use berth_proto::v1::{ErrorCode, ErrorDetail};
use berth_raft::driver::{ProposeError, ReadError};
use berth_raft::transport;

/// The message for a leader that did not answer.
pub(super) const UNANSWERED: &str = "the leader did not answer in time; ask again with the same key";

/// When to retry at a server where too many requests wait for the leader, in milliseconds.
const QUEUE_RETRY_MS: u64 = 200;

pub(super) fn of_propose(error: &ProposeError) -> ErrorDetail {
    match error {
        ProposeError::NotLeader { .. } => detail(ErrorCode::NotLeader, error.to_string()),
        ProposeError::Busy { retry_after_ms } => overloaded(error, *retry_after_ms),
        ProposeError::TooLarge { .. } => detail(ErrorCode::Invalid, error.to_string()),
        ProposeError::Unknown | ProposeError::Stopped => detail(ErrorCode::OutcomeUnknown, error.to_string()),
    }
}

pub(super) fn of_read(error: &ReadError) -> ErrorDetail {
    match error {
        ReadError::NotLeader { leader: Some(_) } => detail(ErrorCode::NotLeader, "the leader did not answer"),
        ReadError::NotLeader { leader: None } => detail(ErrorCode::NoLeader, "no leader is known here"),
        ReadError::Timeout | ReadError::Stopped => detail(ErrorCode::NoLeader, error.to_string()),
        ReadError::Busy { retry_after_ms } => overloaded(error, *retry_after_ms),
    }
}

pub(super) fn of_transport(error: &transport::Error) -> ErrorDetail {
    match error {
        transport::Error::NoLeader | transport::Error::UnknownMember(_) => {
            detail(ErrorCode::NoLeader, "no leader is known here; nothing was applied")
        }
        transport::Error::Overloaded { .. } => overloaded(error, QUEUE_RETRY_MS),
        transport::Error::Unanswered { .. } => detail(ErrorCode::OutcomeUnknown, UNANSWERED),
        transport::Error::Failed { status, .. } => status::from_status(status).unwrap_or_else(|| {
            // The connection may have broken after the leader accepted the request.
            detail(ErrorCode::OutcomeUnknown, "the leader did not answer")
        }),
    }
}

fn overloaded(why: &impl ToString, retry_after_ms: u64) -> ErrorDetail {
    ErrorDetail { retry_after_ms: Some(retry_after_ms), ..detail(ErrorCode::Overloaded, why.to_string()) }
}
