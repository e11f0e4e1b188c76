//! Errors of the public API: their codes, their retry delays, and the size limit of an [`ErrorDetail`].

use berth_api::status::encode;
pub use berth_api::status::{RETRY_AWAITING_RESUME_MS, from_status};
use berth_types::code::Code;
use berth_types::command::reply::Rejection;
use tonic::{Code as Grpc, Status};

use super::Error;
use crate::time;
use crate::v1::{ErrorCode, ErrorDetail, FieldViolation, Severity};

/// Suggested retry delay when there is no leader.
pub const RETRY_NO_LEADER_MS: u64 = 500;
/// Suggested retry delay when a queue is full.
pub const RETRY_OVERLOADED_MS: u64 = 200;

/// A status travels in HTTP/2 trailers, which gRPC clients limit to 8 KiB. This leaves room for other headers.
const TRAILER_BYTES_MAX: usize = 7_400;
const TEXT_BYTES_MAX: usize = 1_000;
/// A violation whose texts are this short fits beside the longest message.
const SHORT_TEXT_BYTES_MAX: usize = 300;
const VIOLATIONS_MAX: usize = 100;

/// Creates an `ErrorDetail`, deriving the user-facing code and the retry delay from `error`.
pub fn detail(error: ErrorCode, message: impl Into<String>) -> ErrorDetail {
    let retry_after_ms = match error {
        ErrorCode::NoLeader | ErrorCode::NotLeader | ErrorCode::StaleTerm => Some(RETRY_NO_LEADER_MS),
        ErrorCode::Overloaded | ErrorCode::OutcomeUnknown | ErrorCode::LogsUnavailable => {
            Some(RETRY_OVERLOADED_MS)
        }
        ErrorCode::AwaitingResume => Some(RETRY_AWAITING_RESUME_MS),
        _ => None,
    };
    ErrorDetail {
        error: error.into(),
        code: codes(error).0.to_string(),
        message: message.into(),
        violations: Vec::new(),
        retry_after: retry_after_ms.map(time::duration),
        leader_address: String::new(),
    }
}

/// Converts the details to a status, shortening them if they quote a large part of the request.
pub fn to_status(detail: &ErrorDetail) -> Status {
    let (_, code) = codes(detail.error());
    let mut detail = detail.clone();
    shorten(&mut detail.message, TEXT_BYTES_MAX);
    detail.violations.truncate(VIOLATIONS_MAX);
    shorten_violations(&mut detail.violations, TEXT_BYTES_MAX);

    let mut status = encode(code, &detail);
    while !fits_in_trailers(&status) && detail.violations.len() > 1 {
        detail.violations.pop();
        status = encode(code, &detail);
    }
    if fits_in_trailers(&status) {
        return status;
    }

    shorten_violations(&mut detail.violations, SHORT_TEXT_BYTES_MAX);
    encode(code, &detail)
}

/// The message is percent-encoded, which can triple its size, and the details are in base64.
fn fits_in_trailers(status: &Status) -> bool {
    3 * status.message().len() + status.details().len() * 4 / 3 <= TRAILER_BYTES_MAX
}

fn shorten_violations(violations: &mut [FieldViolation], bytes_max: usize) {
    for FieldViolation { path, message, help, .. } in violations {
        for text in [path, message, help] {
            shorten(text, bytes_max);
        }
    }
}

fn shorten(text: &mut String, bytes_max: usize) {
    if text.len() > bytes_max {
        text.truncate(text.floor_char_boundary(bytes_max));
        text.push_str("...");
    }
}

/// Creates the details for a command that the state machine rejected.
pub fn from_rejection(rejection: &Rejection) -> ErrorDetail {
    let error = match rejection {
        Rejection::StaleTerm => ErrorCode::StaleTerm,
        Rejection::StaleClusterEpoch => ErrorCode::StaleClusterEpoch,
        Rejection::KeyReused => ErrorCode::KeyReused,
        Rejection::UnknownTenant(_) => ErrorCode::UnknownTenant,
        Rejection::UnknownJob { .. } => ErrorCode::UnknownJob,
        Rejection::UnknownRun(_) => ErrorCode::UnknownRun,
        Rejection::UnknownBatch(_) => ErrorCode::UnknownBatch,
        Rejection::UnknownNode(_) => ErrorCode::UnknownNode,
        Rejection::NeverFits { .. } => ErrorCode::NeverFits,
        Rejection::Invalid(_) => ErrorCode::Invalid,
        Rejection::Denied(_) => ErrorCode::Denied,
        Rejection::Full { .. } | Rejection::OverShare { .. } => ErrorCode::Full,
        // Only agents get these rejections. Both map to `StaleEpoch`, which makes the agent open a new
        // session.
        Rejection::StaleEpoch | Rejection::ReportMissing { .. } => ErrorCode::StaleEpoch,
        Rejection::NodeUnschedulable(_) => ErrorCode::NodeClosed,
        Rejection::NodeBusy { .. } | Rejection::NodeHasFiles { .. } => ErrorCode::NodeBusy,
        Rejection::NodeInService(_) => ErrorCode::NodeInService,
        Rejection::JobBusy { .. } | Rejection::JobHasDownstream(_) | Rejection::InUse(_) => {
            ErrorCode::JobBusy
        }
        Rejection::UnknownCalendar { .. } => ErrorCode::UnknownCalendar,
        Rejection::UnknownVolume { .. } => ErrorCode::UnknownVolume,
        Rejection::UnknownSemaphore(_) => ErrorCode::UnknownSemaphore,
        Rejection::UnknownVariable(_) => ErrorCode::UnknownVariable,
        Rejection::UnknownToken(_) => ErrorCode::UnknownToken,
        Rejection::UnknownPool(_) => ErrorCode::UnknownPool,
        Rejection::UnknownSecret(_) => ErrorCode::UnknownSecret,
        // Only a registering agent gets this rejection, and the session layer tells it separately that the
        // node was removed.
        Rejection::NodeRemoved(_) => ErrorCode::NodeClosed,
        Rejection::DoesNotFit(_) => ErrorCode::DoesNotFit,
        Rejection::OverLimit { .. } => ErrorCode::OverLimit,
        Rejection::NotReady | Rejection::LocksSuspended | Rejection::NotCurrentProcess => ErrorCode::NotReady,
        Rejection::RunNotFinished(_)
        | Rejection::NothingFailed(_)
        | Rejection::FilesUnavailable { .. }
        | Rejection::SpecDiffers { .. }
        | Rejection::DetailsExpired(_) => ErrorCode::RunState,
    };
    detail(error, rejection.to_string())
}

/// Creates the details for a request with an invalid field.
pub fn from_invalid(error: &Error) -> ErrorDetail {
    let to_violation = |error: &Error| FieldViolation {
        path: error.path.clone(),
        code: error.code().to_string(),
        message: error.kind.to_string(),
        help: error.help().to_owned(),
        severity: Severity::Error.into(),
    };
    let code = error.code().to_string();
    let violations = error.split().iter().map(to_violation).collect();
    ErrorDetail { code, violations, ..detail(ErrorCode::Invalid, error.to_string()) }
}

/// Maps an error to its user-facing code and its gRPC status code.
fn codes(error: ErrorCode) -> (Code, Grpc) {
    match error {
        ErrorCode::Unspecified | ErrorCode::Internal => (Code::Internal, Grpc::Internal),
        ErrorCode::Invalid => (Code::Invalid, Grpc::InvalidArgument),
        ErrorCode::OverLimit => (Code::QuotaQueued, Grpc::ResourceExhausted),
        ErrorCode::NeverFits => (Code::NeverFits, Grpc::FailedPrecondition),
        ErrorCode::UnknownTenant
        | ErrorCode::UnknownJob
        | ErrorCode::UnknownRun
        | ErrorCode::UnknownNode
        | ErrorCode::UnknownTask
        | ErrorCode::UnknownMember
        | ErrorCode::UnknownNotification
        | ErrorCode::UnknownCalendar
        | ErrorCode::UnknownBlob
        | ErrorCode::UnknownVolume
        | ErrorCode::UnknownSemaphore
        | ErrorCode::UnknownVariable
        | ErrorCode::UnknownFile
        | ErrorCode::UnknownToken
        | ErrorCode::UnknownPool
        | ErrorCode::UnknownBatch
        | ErrorCode::UnknownSecret => (Code::NotVisible, Grpc::NotFound),
        ErrorCode::Denied => (Code::NotVisible, Grpc::PermissionDenied),
        ErrorCode::Token | ErrorCode::Revoked | ErrorCode::NodeLeft => (Code::Token, Grpc::Unauthenticated),
        ErrorCode::StaleClusterEpoch | ErrorCode::StaleEpoch => (Code::StaleRevision, Grpc::Aborted),
        ErrorCode::KeyReused => (Code::KeyReused, Grpc::AlreadyExists),
        ErrorCode::AmbiguousRun => (Code::AmbiguousRun, Grpc::InvalidArgument),
        ErrorCode::Full => (Code::Full, Grpc::ResourceExhausted),
        ErrorCode::NodeClosed
        | ErrorCode::NodeBusy
        | ErrorCode::NodeInService
        | ErrorCode::JobBusy
        | ErrorCode::DoesNotFit
        | ErrorCode::NotReady
        | ErrorCode::RunState => (Code::Conflict, Grpc::FailedPrecondition),
        ErrorCode::Membership => (Code::Membership, Grpc::FailedPrecondition),
        ErrorCode::NoLeader | ErrorCode::NotLeader | ErrorCode::StaleTerm => {
            (Code::NoLeader, Grpc::Unavailable)
        }
        ErrorCode::Overloaded => (Code::Overloaded, Grpc::Unavailable),
        ErrorCode::OutcomeUnknown => (Code::OutcomeUnknown, Grpc::Unavailable),
        ErrorCode::LogsUnavailable => (Code::LogsUnavailable, Grpc::Unavailable),
        ErrorCode::AwaitingResume => (Code::AwaitingResume, Grpc::Unavailable),
        ErrorCode::DiskFull => (Code::DiskFull, Grpc::ResourceExhausted),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exactly_the_retryable_errors_are_unavailable() {
        for error in (0..1_000_i32).filter_map(|number| ErrorCode::try_from(number).ok()) {
            let detail = detail(error, "text");
            let is_unavailable = to_status(&detail).code() == Grpc::Unavailable;
            assert_eq!(is_unavailable, detail.retry_after.is_some(), "{error}");
        }
    }

    #[test]
    fn large_errors_fit_in_the_trailers_and_keep_a_violation() {
        for (length, kept) in [(10, 20), (5_000, 1)] {
            let text = "\u{e9}".repeat(length);
            let violation = FieldViolation {
                path: text.clone(),
                message: text.clone(),
                help: text.clone(),
                ..FieldViolation::default()
            };
            let status = to_status(&ErrorDetail {
                violations: vec![violation; 20],
                ..detail(ErrorCode::Invalid, text)
            });
            assert_eq!(from_status(&status).unwrap().violations.len(), kept);

            // RFC 9113, section 6.5.2, adds 32 bytes for each field.
            let response = status.into_http::<()>();
            let sizes = response.headers().iter().map(|(name, value)| name.as_str().len() + value.len() + 32);
            assert!(sizes.sum::<usize>() < 8_000);
        }
    }
}
