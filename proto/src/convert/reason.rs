//! Conversions of reasons: why something ended, was skipped or waits.

use berth_types::reason::{self, EndReason, SkipReason, WaitReason};

use super::{Choice, Error, Fault};
use crate::v1;
use crate::v1::end_reason::Kind;

/// Converts a message to a reason.
///
/// # Errors
/// When the kind is unspecified or unknown.
pub fn from_proto(reason: v1::EndReason) -> Result<EndReason, Error> {
    let unknown = |_| Error::at("kind", Fault::UnknownValue(reason.kind));
    Ok(match Kind::try_from(reason.kind).map_err(unknown)? {
        Kind::Unspecified => return Err(Error::at("kind", Fault::Unspecified)),
        Kind::Succeeded => EndReason::Succeeded,
        Kind::FailedExit => EndReason::FailedExit(reason.number),
        Kind::FailedSignal => EndReason::FailedSignal(reason.number),
        Kind::OomKilled => EndReason::OomKilled,
        Kind::DiskExceeded => EndReason::DiskExceeded,
        Kind::TimedOut => EndReason::TimedOut,
        Kind::Cancelled => EndReason::Cancelled(reason.text.into()),
        Kind::Preempted => EndReason::Preempted,
        Kind::NodeLost => EndReason::NodeLost,
        Kind::StartFailed => EndReason::StartFailed(reason.text.into()),
        Kind::PostconditionFailed => EndReason::PostconditionFailed(reason.text.into()),
        Kind::UpstreamFailed => EndReason::UpstreamFailed,
        Kind::Skipped => EndReason::Skipped(SkipReason::from_proto(reason.skip, "skip")?),
    })
}

pub fn to_proto(reason: &EndReason) -> v1::EndReason {
    let mut message = v1::EndReason { text: reason.text().to_owned(), ..v1::EndReason::default() };
    let kind = match reason {
        EndReason::Succeeded => Kind::Succeeded,
        EndReason::FailedExit(code) => {
            message.number = *code;
            Kind::FailedExit
        }
        EndReason::FailedSignal(signal) => {
            message.number = *signal;
            Kind::FailedSignal
        }
        EndReason::OomKilled => Kind::OomKilled,
        EndReason::DiskExceeded => Kind::DiskExceeded,
        EndReason::TimedOut => Kind::TimedOut,
        EndReason::Cancelled(_) => Kind::Cancelled,
        EndReason::Preempted => Kind::Preempted,
        EndReason::NodeLost => Kind::NodeLost,
        EndReason::StartFailed(_) => Kind::StartFailed,
        EndReason::PostconditionFailed(_) => Kind::PostconditionFailed,
        EndReason::UpstreamFailed => Kind::UpstreamFailed,
        EndReason::Skipped(skip) => {
            message.skip = skip.to_proto();
            Kind::Skipped
        }
    };
    message.kind = kind.into();
    message
}

/// Converts a fault. Agents that do not know the field blame the task. `field` names the field in errors.
pub(super) fn fault_from_proto(fault: i32, field: &str) -> Result<reason::Fault, Error> {
    match v1::Fault::try_from(fault).map_err(|_| Error::at(field, Fault::UnknownValue(fault)))? {
        v1::Fault::Unspecified | v1::Fault::Task => Ok(reason::Fault::Task),
        v1::Fault::Node => Ok(reason::Fault::Node),
        v1::Fault::Lacking => Ok(reason::Fault::Lacking),
        v1::Fault::Restart => Ok(reason::Fault::Restart),
    }
}

pub(super) fn fault_to_proto(fault: reason::Fault) -> v1::Fault {
    match fault {
        reason::Fault::Task => v1::Fault::Task,
        reason::Fault::Node => v1::Fault::Node,
        reason::Fault::Lacking => v1::Fault::Lacking,
        reason::Fault::Restart => v1::Fault::Restart,
    }
}

/// Makes the message for a wait. Its `text` says what would unblock the wait.
pub fn wait_to_proto(wait: &WaitReason) -> v1::WaitReason {
    use v1::wait_reason::Kind;
    let message =
        |kind: Kind, text: String| v1::WaitReason { kind: kind.into(), text, ..v1::WaitReason::default() };
    match wait {
        WaitReason::Dependency { steps } => v1::WaitReason {
            tasks: steps.clone(),
            ..message(Kind::Dependency, format!("waits for {}", steps.join(", ")))
        },
        WaitReason::Window { what } => message(Kind::Window, what.clone()),
        WaitReason::Quota { what } => message(Kind::Quota, what.clone()),
        WaitReason::Placement { what } => message(Kind::Placement, what.clone()),
        WaitReason::Retry { at, after, said } => {
            let said = if said.is_empty() { String::new() } else { format!(": {said}") };
            v1::WaitReason {
                at_ms: Some(at.0),
                ..message(Kind::Retry, format!("{after}{said}, tried again"))
            }
        }
        WaitReason::Fire { at } => {
            v1::WaitReason { at_ms: Some(at.0), ..message(Kind::Fire, "it is scheduled".to_owned()) }
        }
        WaitReason::Turn { .. } => message(Kind::Turn, wait.to_string()),
    }
}
