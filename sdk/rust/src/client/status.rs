//! Classifies a gRPC status as a final rejection, a reason to fail over, or a reason to retry later.
//!
//! The client's retry loop calls `classify` after each failed attempt. A Berth server attaches an
//! `ErrorDetail` with a precise code. Without one, the verdict follows from the transport error or the plain
//! gRPC code.
//!
//! A failover also records whether the request may have been applied: a refused connection proves that it was
//! not, but a lost response does not. That decides whether a write that gives up reports an unknown outcome.

use std::error::Error as _;
use std::io;
use std::time::Duration;

use berth_api::time;
use berth_api::v1::{ErrorCode, ErrorDetail, FieldViolation, Severity};
use tonic::{Code, Status};

use crate::error::{Error, ObjectKind, Rejection, ServerFailure, Violation};

/// Retry delay for an overloaded server that does not specify one.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Failure reasons that mean no server is listening at the address.
const REFUSED: &str = "connection refused";
const NO_SOCKET: &str = "socket not found";
const NO_HOST: &str = "unknown host";

/// Failure reasons that waiting does not resolve.
const WRONG_CA: &str = "the server's certificate was not issued by the token's cluster CA, or for an https:// \
                        address, by a trusted CA; an ingress needs such an address, and a CA file if its CA is private";
const WRONG_NAME: &str = "the server's certificate is not valid for this host name";
const UNKNOWN_METHOD: &str =
    "unknown method; check that the address leads to the gRPC port of a Berth server of a compatible version";

/// The action to take after a failed attempt.
#[derive(Debug)]
pub(crate) enum Verdict {
    /// The server rejected the request. This is final, except as described in
    /// [`crate::retry::RetryState::on_rejected`].
    Rejected(Box<Error>),
    /// The request may succeed on another server.
    Failover(Failover),
    /// The request may succeed after this delay.
    RetryLater { message: String, after: Duration },
}

impl Verdict {
    /// Returns the verdict for a request that did not reach a handler or whose response was lost. `reason`
    /// describes what happened.
    pub(crate) fn no_response(reason: String, maybe_applied: bool) -> Verdict {
        let cause = match reason.as_str() {
            REFUSED | NO_SOCKET | NO_HOST => Cause::NotListening,
            WRONG_CA | WRONG_NAME | UNKNOWN_METHOD => Cause::Incompatible,
            _ => Cause::Other,
        };
        Verdict::Failover(Failover { reason, leader: None, no_leader: false, maybe_applied, cause })
    }
}

/// The reason for trying another server.
#[derive(Debug)]
pub(crate) struct Failover {
    /// Human-readable description of the failure.
    pub(crate) reason: String,
    /// The leader's address, if the server knows it.
    pub(crate) leader: Option<String>,
    /// The server responded but does not know a leader.
    pub(crate) no_leader: bool,
    /// The request may have been applied.
    pub(crate) maybe_applied: bool,
    pub(crate) cause: Cause,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cause {
    /// Nothing is listening at the address.
    NotListening,
    /// The server belongs to another cluster or lacks the method.
    Incompatible,
    Other,
}

pub(crate) fn classify(status: &Status) -> Verdict {
    match berth_api::status::from_status(status) {
        Some(detail) => classify_detail(status, detail),
        None => classify_bare(status),
    }
}

/// Converts the status of a broken, non-resumable stream to an error.
pub(crate) fn stream_error(status: &Status) -> Error {
    let reason = match classify(status) {
        Verdict::Rejected(error) => return *error,
        Verdict::RetryLater { message, .. } => message,
        Verdict::Failover(failover) => failover.reason,
    };
    Error::Unreachable { tried: vec![ServerFailure { endpoint: "connection lost".to_owned(), reason }] }
}

fn classify_detail(status: &Status, detail: ErrorDetail) -> Verdict {
    let error = detail.error();
    let message = if detail.message.is_empty() { status.message().to_owned() } else { detail.message };
    let rejection = Rejection { code: detail.code, message };
    let not_found = |what, rejection| Error::NotFound { what, rejection };
    let leader = (!detail.leader_address.is_empty()).then_some(detail.leader_address);
    let failover = |reason, no_leader, maybe_applied| {
        Verdict::Failover(Failover { reason, leader, no_leader, maybe_applied, cause: Cause::Other })
    };

    let rejected = match error {
        ErrorCode::NotLeader | ErrorCode::NoLeader | ErrorCode::StaleTerm => {
            return failover(rejection.message, true, false);
        }
        ErrorCode::OutcomeUnknown => return failover(rejection.message, true, true),
        ErrorCode::Overloaded => {
            let after = detail.retry_after.map_or(RETRY_AFTER, time::to_std);
            return Verdict::RetryLater { message: rejection.message, after };
        }
        ErrorCode::Invalid => Error::Invalid {
            message: rejection.message,
            violations: detail.violations.into_iter().map(Violation::from).collect(),
        },
        ErrorCode::UnknownTenant => not_found(ObjectKind::Tenant, rejection),
        ErrorCode::UnknownJob => not_found(ObjectKind::Job, rejection),
        ErrorCode::UnknownRun => not_found(ObjectKind::Run, rejection),
        ErrorCode::UnknownBatch => not_found(ObjectKind::Batch, rejection),
        ErrorCode::UnknownPool => not_found(ObjectKind::Pool, rejection),
        ErrorCode::UnknownNode => not_found(ObjectKind::Node, rejection),
        ErrorCode::UnknownTask => not_found(ObjectKind::Task, rejection),
        ErrorCode::UnknownMember => not_found(ObjectKind::Member, rejection),
        ErrorCode::UnknownNotification => not_found(ObjectKind::Notification, rejection),
        ErrorCode::UnknownCalendar => not_found(ObjectKind::Calendar, rejection),
        ErrorCode::UnknownBlob => not_found(ObjectKind::Blob, rejection),
        ErrorCode::UnknownVolume => not_found(ObjectKind::Volume, rejection),
        ErrorCode::UnknownSemaphore => not_found(ObjectKind::Semaphore, rejection),
        ErrorCode::UnknownVariable => not_found(ObjectKind::Variable, rejection),
        ErrorCode::UnknownFile => not_found(ObjectKind::File, rejection),
        ErrorCode::UnknownToken => not_found(ObjectKind::Token, rejection),
        ErrorCode::UnknownSecret => not_found(ObjectKind::Secret, rejection),
        ErrorCode::Token | ErrorCode::Revoked => Error::Token(rejection),
        ErrorCode::NodeLeft => Error::NodeLeft(rejection),
        ErrorCode::AmbiguousRun => Error::AmbiguousRun(rejection),
        ErrorCode::NeverFits => Error::NeverFits(rejection),
        ErrorCode::Full | ErrorCode::DiskFull => Error::Full(rejection),
        ErrorCode::KeyReused => Error::KeyReused(rejection),
        ErrorCode::Denied => Error::Denied(rejection),
        ErrorCode::LogsUnavailable => Error::LogsUnavailable(rejection),
        ErrorCode::AwaitingResume => Error::AwaitingResume(rejection),
        ErrorCode::StaleClusterEpoch
        | ErrorCode::StaleEpoch
        | ErrorCode::NodeClosed
        | ErrorCode::NodeBusy
        | ErrorCode::NodeInService
        | ErrorCode::JobBusy
        | ErrorCode::DoesNotFit
        | ErrorCode::OverLimit
        | ErrorCode::NotReady
        | ErrorCode::RunState
        | ErrorCode::Membership => Error::Conflict(rejection),
        ErrorCode::Internal | ErrorCode::Unspecified => Error::Internal(rejection),
    };
    Verdict::Rejected(Box::new(rejected))
}

/// Classifies a status that lacks Berth's error details. Such a status comes from the transport layer or from
/// a server that is not Berth.
fn classify_bare(status: &Status) -> Verdict {
    let message = status.message().to_owned();
    let rejection = || Rejection { code: String::new(), message: message.clone() };

    if let Some((reason, maybe_applied)) = describe_transport_error(status) {
        return Verdict::no_response(reason, maybe_applied);
    }

    let rejected = match status.code() {
        Code::InvalidArgument | Code::OutOfRange => Error::Invalid { message, violations: Vec::new() },
        Code::NotFound => Error::NotFound { what: ObjectKind::Other, rejection: rejection() },
        Code::PermissionDenied | Code::Unauthenticated => Error::Denied(rejection()),
        Code::AlreadyExists | Code::FailedPrecondition => Error::Conflict(rejection()),
        Code::ResourceExhausted => return Verdict::RetryLater { message, after: RETRY_AFTER },
        Code::Unimplemented => return Verdict::no_response(UNKNOWN_METHOD.to_owned(), false),
        Code::Unavailable => return Verdict::no_response(format!("unavailable: {message}"), true),
        Code::DeadlineExceeded | Code::Cancelled | Code::Aborted | Code::Unknown | Code::Ok => {
            return Verdict::no_response(format!("connection closed before the response: {message}"), true);
        }
        Code::Internal | Code::DataLoss => Error::Internal(rejection()),
    };
    Verdict::Rejected(Box::new(rejected))
}

/// Describes a transport error, and returns whether the request may have reached a server. Returns `None` for
/// other errors.
fn describe_transport_error(status: &Status) -> Option<(String, bool)> {
    let mut chain = Vec::new();
    let mut next = status.source();
    while let Some(error) = next {
        chain.push(error);
        next = error.source();
    }

    let innermost = chain.last()?;
    let io = chain.iter().rev().find_map(|error| error.downcast_ref::<io::Error>());
    Some(match io.map(io::Error::kind) {
        Some(io::ErrorKind::ConnectionRefused) => (REFUSED.to_owned(), false),
        // Only a missing Unix socket produces `NotFound`.
        Some(io::ErrorKind::NotFound) => (NO_SOCKET.to_owned(), false),
        Some(io::ErrorKind::PermissionDenied) => ("permission denied".to_owned(), false),
        Some(io::ErrorKind::TimedOut) => ("connection timed out".to_owned(), false),
        Some(io::ErrorKind::HostUnreachable | io::ErrorKind::NetworkUnreachable) => {
            ("host unreachable".to_owned(), false)
        }
        _ => {
            // The libraries' remaining errors are told apart by their text.
            let messages: Vec<String> = chain.iter().map(ToString::to_string).collect();
            let all = messages.join(": ");
            if all.contains("dns error") || all.contains("lookup address") {
                (NO_HOST.to_owned(), false)
            } else if all.contains("UnknownIssuer") {
                (WRONG_CA.to_owned(), false)
            } else if all.contains("not valid for name") {
                (WRONG_NAME.to_owned(), false)
            } else if all.contains("deadline has elapsed") {
                ("connection timed out".to_owned(), false)
            } else if all.contains("frame with invalid size")
                || all.contains("invalid preface")
                || all.contains("FRAME_SIZE")
            {
                ("protocol mismatch; check that the client and the server both use TLS, or that neither does".to_owned(), false)
            } else {
                (format!("connection lost: {innermost}"), true)
            }
        }
    })
}

impl From<FieldViolation> for Violation {
    fn from(wire: FieldViolation) -> Violation {
        let warning = wire.severity() == Severity::Warning;
        let help = (!wire.help.is_empty()).then_some(wire.help);
        Violation { path: wire.path, code: wire.code, message: wire.message, help, warning }
    }
}

#[cfg(test)]
mod tests;
