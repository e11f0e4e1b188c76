//! Errors of the public API: a gRPC status with an [`ErrorDetail`] as its binary details.

use berth_types::code::Code;
use berth_types::command::reply::Rejection;
use prost::Message;
use tonic::{Code as Grpc, Status};

use super::Error;
use crate::v1::{ErrorCode, ErrorDetail, FieldViolation, Severity};

/// Suggested retry delay when there is no leader.
pub const RETRY_NO_LEADER_MS: u64 = 500;
/// Suggested retry delay when a queue is full.
pub const RETRY_OVERLOADED_MS: u64 = 200;
/// Suggested retry delay while a restored cluster awaits its resume.
pub const RETRY_AWAITING_RESUME_MS: u64 = 1_000;

// A status travels in HTTP/2 trailers, which gRPC clients limit to 8 KiB after percent and base64 encoding.
const TEXT_BYTES_MAX: usize = 1_000;
const DETAIL_BYTES_MAX: usize = 3_500;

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
        retry_after_ms,
        leader_address: String::new(),
    }
}

/// Converts the details to a status, shortening them if they quote a large part of the request.
pub fn to_status(detail: &ErrorDetail) -> Status {
    let mut detail = detail.clone();
    shorten(&mut detail.message);
    for FieldViolation { path, message, help, .. } in &mut detail.violations {
        [path, message, help].into_iter().for_each(shorten);
    }
    while detail.encoded_len() > DETAIL_BYTES_MAX && detail.violations.pop().is_some() {}
    Status::with_details(codes(detail.error()).1, detail.message.clone(), detail.encode_to_vec().into())
}

fn shorten(text: &mut String) {
    if text.len() > TEXT_BYTES_MAX {
        text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX));
        text.push_str("...");
    }
}

/// Decodes the details of a status. Returns `None` if the status did not come from Berth's API.
pub fn from_status(status: &Status) -> Option<ErrorDetail> {
    if status.details().is_empty() {
        return None;
    }
    let detail = ErrorDetail::decode(status.details()).ok()?;
    (detail.error() != ErrorCode::Unspecified).then_some(detail)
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
    let violation = FieldViolation {
        path: error.path.clone(),
        code: error.code().to_string(),
        message: error.kind.to_string(),
        help: error.help().to_owned(),
        severity: Severity::Error.into(),
    };
    let code = error.code().to_string();
    ErrorDetail { code, violations: vec![violation], ..detail(ErrorCode::Invalid, error.to_string()) }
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
        ErrorCode::Overloaded => (Code::Overloaded, Grpc::ResourceExhausted),
        ErrorCode::OutcomeUnknown => (Code::OutcomeUnknown, Grpc::Unknown),
        ErrorCode::LogsUnavailable => (Code::LogsUnavailable, Grpc::Unavailable),
        ErrorCode::AwaitingResume => (Code::AwaitingResume, Grpc::Unavailable),
        ErrorCode::DiskFull => (Code::DiskFull, Grpc::ResourceExhausted),
    }
}
