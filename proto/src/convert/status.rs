//! Errors of the public API: a gRPC status whose binary details are an [`ErrorDetail`].

use berth_types::code::Code;
use berth_types::command::reply::Refusal;
use prost::Message;
use tonic::{Code as Grpc, Status};

use super::Error;
use crate::v1::{ErrorCode, ErrorDetail, FieldViolation, Severity};

/// After how many milliseconds a request may be repeated that failed because there was no leader.
pub const RETRY_NO_LEADER_MS: u64 = 500;
/// After how many milliseconds a request may be repeated that failed because a queue was full.
pub const RETRY_OVERLOADED_MS: u64 = 200;

/// Makes the details of an error, with only the parts that its code needs.
pub fn detail(error: ErrorCode, message: impl Into<String>) -> ErrorDetail {
    let leaderless = matches!(error, ErrorCode::NoLeader | ErrorCode::NotLeader | ErrorCode::StaleTerm);
    let busy =
        matches!(error, ErrorCode::Overloaded | ErrorCode::OutcomeUnknown | ErrorCode::LogsUnavailable);
    let retry_after_ms =
        leaderless.then_some(RETRY_NO_LEADER_MS).or_else(|| busy.then_some(RETRY_OVERLOADED_MS));
    ErrorDetail {
        error: error.into(),
        code: codes(error).0.to_string(),
        message: message.into(),
        violations: Vec::new(),
        retry_after_ms,
        leader_address: String::new(),
    }
}

pub fn to_status(detail: &ErrorDetail) -> Status {
    Status::with_details(codes(detail.error()).1, detail.message.clone(), detail.encode_to_vec().into())
}

/// Returns the details that a status carries, or `None` if the status does not come from Berth's API.
pub fn from_status(status: &Status) -> Option<ErrorDetail> {
    if status.details().is_empty() {
        return None;
    }
    let detail = ErrorDetail::decode(status.details()).ok()?;
    (detail.error() != ErrorCode::Unspecified).then_some(detail)
}

/// Makes the details for a refusal of the state machine.
pub fn of_refusal(refusal: &Refusal) -> ErrorDetail {
    let error = match refusal {
        Refusal::StaleTerm => ErrorCode::StaleTerm,
        Refusal::StaleClusterEpoch => ErrorCode::StaleClusterEpoch,
        Refusal::KeyReused => ErrorCode::KeyReused,
        Refusal::UnknownTenant(_) => ErrorCode::UnknownTenant,
        Refusal::UnknownJob { .. } => ErrorCode::UnknownJob,
        Refusal::UnknownRun(_) | Refusal::UnknownBackfill(_) => ErrorCode::UnknownRun,
        Refusal::UnknownNode(_) => ErrorCode::UnknownNode,
        Refusal::NeverFits { .. } => ErrorCode::NeverFits,
        Refusal::Invalid(_) => ErrorCode::Invalid,
        Refusal::Full { .. } => ErrorCode::Full,
        // Only agents send reports. They begin the session again, as they do after another registration.
        Refusal::StaleEpoch | Refusal::ReportMissing { .. } => ErrorCode::StaleEpoch,
        Refusal::NodeClosed(_) => ErrorCode::NodeClosed,
        Refusal::NodeBusy { .. } | Refusal::NodeHasFiles { .. } => ErrorCode::NodeBusy,
        Refusal::NodeInService(_) => ErrorCode::NodeInService,
        Refusal::JobBusy { .. } | Refusal::JobFollowed(_) | Refusal::InUse(_) => ErrorCode::JobBusy,
        Refusal::UnknownVolume { .. } => ErrorCode::UnknownVolume,
        Refusal::UnknownToken(_) => ErrorCode::UnknownToken,
        Refusal::UnknownPool(_) => ErrorCode::UnknownPool,
        Refusal::UnknownSecret(_) => ErrorCode::UnknownSecret,
        // Only agents register, and the session tells them that the node was removed.
        Refusal::NodeRemoved(_) => ErrorCode::NodeClosed,
        Refusal::DoesNotFit(_) => ErrorCode::DoesNotFit,
        Refusal::OverLimit { .. } => ErrorCode::OverLimit,
        Refusal::NotReady => ErrorCode::NotReady,
        Refusal::RunNotOver(_)
        | Refusal::NothingFailed(_)
        | Refusal::FilesGone { .. }
        | Refusal::SpecDiffers { .. }
        | Refusal::DetailsGone(_) => ErrorCode::RunState,
    };
    detail(error, refusal.to_string())
}

/// Makes the details for a request with a wrong field.
pub fn of_invalid(error: &Error) -> ErrorDetail {
    let violation = FieldViolation {
        path: error.path.clone(),
        code: error.code().to_string(),
        message: error.fault.to_string(),
        help: error.help().to_owned(),
        severity: Severity::Error.into(),
    };
    let code = error.code().to_string();
    ErrorDetail { code, violations: vec![violation], ..detail(ErrorCode::Invalid, error.to_string()) }
}

/// The code under which the catalogue lists an error for users, and its code in gRPC.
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
        | ErrorCode::UnknownNotice
        | ErrorCode::UnknownVolume
        | ErrorCode::UnknownFile
        | ErrorCode::UnknownToken
        | ErrorCode::UnknownPool
        | ErrorCode::UnknownSecret => (Code::NotVisible, Grpc::NotFound),
        ErrorCode::Denied => (Code::NotVisible, Grpc::PermissionDenied),
        ErrorCode::Token => (Code::Token, Grpc::Unauthenticated),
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
        ErrorCode::DiskFull => (Code::DiskFull, Grpc::ResourceExhausted),
    }
}
