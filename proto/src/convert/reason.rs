//! Conversions of end, skip and wait reasons.

use berth_types::reason::{self, EndReason, SkipReason, WaitReason};

use super::{Error, ErrorKind, ProtoEnum};
use crate::v1::end_reason::Kind;
use crate::{agent, time, v1};

/// Maximum number of upstream tasks in a wait reason. A response has one reason for each task of a job.
const DEPENDENCIES_LISTED_MAX: usize = 20;

/// Validates and converts an end reason.
///
/// # Errors
/// If the kind is unspecified or unknown.
pub fn from_proto(reason: v1::EndReason) -> Result<EndReason, Error> {
    let unknown = |_| Error::at("kind", ErrorKind::UnknownValue(reason.kind));
    Ok(match Kind::try_from(reason.kind).map_err(unknown)? {
        Kind::Unspecified => return Err(Error::at("kind", ErrorKind::Unspecified)),
        Kind::Succeeded => EndReason::Succeeded,
        Kind::FailedExit => EndReason::FailedExit(reason.number),
        Kind::FailedSignal => EndReason::FailedSignal(reason.number),
        Kind::OomKilled => EndReason::OomKilled,
        Kind::DiskExceeded => EndReason::DiskExceeded,
        Kind::TimedOut => EndReason::TimedOut,
        Kind::Cancelled => EndReason::Cancelled(reason.text.into()),
        Kind::Preempted => EndReason::Preempted,
        Kind::NodeLost => EndReason::NodeLost,
        Kind::Fenced => EndReason::Fenced,
        Kind::Rejected => EndReason::Rejected(reason.text.into()),
        Kind::ChildFailed => EndReason::ChildFailed(reason.text.into()),
        Kind::StartFailed => EndReason::StartFailed(reason.text.into()),
        Kind::InvalidOutput => EndReason::InvalidOutput(reason.text.into()),
        Kind::PostconditionFailed => EndReason::PostconditionFailed,
        Kind::Failed => EndReason::Failed(reason.text.into()),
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
        EndReason::Fenced => Kind::Fenced,
        EndReason::Rejected(_) => Kind::Rejected,
        EndReason::ChildFailed(_) => Kind::ChildFailed,
        EndReason::StartFailed(_) => Kind::StartFailed,
        EndReason::InvalidOutput(_) => Kind::InvalidOutput,
        EndReason::PostconditionFailed => Kind::PostconditionFailed,
        EndReason::Failed(_) => Kind::Failed,
        EndReason::UpstreamFailed => Kind::UpstreamFailed,
        EndReason::Skipped(skip) => {
            message.skip = skip.to_proto();
            Kind::Skipped
        }
    };

    message.kind = kind.into();
    message
}

/// Converts a failure source. `field` is the error path.
pub(super) fn failure_source_from_proto(source: i32, field: &str) -> Result<reason::FailureSource, Error> {
    let unknown = |_| Error::at(field, ErrorKind::UnknownValue(source));
    match agent::FailureSource::try_from(source).map_err(unknown)? {
        agent::FailureSource::Unspecified => Err(Error::at(field, ErrorKind::Missing)),
        agent::FailureSource::Task => Ok(reason::FailureSource::Task),
        agent::FailureSource::Node => Ok(reason::FailureSource::Node),
        agent::FailureSource::MissingProgram => Ok(reason::FailureSource::MissingProgram),
        agent::FailureSource::Restart => Ok(reason::FailureSource::Restart),
    }
}

pub(super) fn failure_source_to_proto(source: reason::FailureSource) -> agent::FailureSource {
    match source {
        reason::FailureSource::Task | reason::FailureSource::Values => agent::FailureSource::Task,
        reason::FailureSource::Node => agent::FailureSource::Node,
        reason::FailureSource::MissingProgram => agent::FailureSource::MissingProgram,
        reason::FailureSource::Restart => agent::FailureSource::Restart,
    }
}

/// Converts a wait reason, including a description of what would unblock the task.
pub fn wait_to_proto(wait: &WaitReason) -> v1::WaitReason {
    use v1::wait_reason::Kind;
    let message =
        |kind: Kind, text: String| v1::WaitReason { kind: kind.into(), text, ..v1::WaitReason::default() };

    match wait {
        WaitReason::Dependency { steps } => {
            let (listed, others) = steps.split_at(steps.len().min(DEPENDENCIES_LISTED_MAX));
            let more = if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
            let text = format!("waiting for {}{more}", listed.join(", "));
            v1::WaitReason { tasks: listed.to_vec(), ..message(Kind::Dependency, text) }
        }
        WaitReason::Condition => message(Kind::Condition, wait.to_string()),
        WaitReason::Window { what: detail } => message(Kind::Window, detail.clone()),
        WaitReason::Quota { what: detail } => message(Kind::Quota, detail.clone()),
        WaitReason::MaxParallel { .. } => message(Kind::MaxParallel, wait.to_string()),
        WaitReason::Semaphore { what } => message(Kind::Semaphore, what.clone()),
        WaitReason::Approval { what } => message(Kind::Approval, what.clone()),
        WaitReason::Delivery { what } => message(Kind::Delivery, what.clone()),
        WaitReason::ChildRun { what } => message(Kind::ChildRun, what.clone()),
        WaitReason::Placement { what: detail } => message(Kind::Placement, detail.clone()),
        WaitReason::Retry { at, after, message: note } => {
            let note = if note.is_empty() { String::new() } else { format!(": {note}") };
            v1::WaitReason {
                until: Some(time::timestamp(at.0)),
                ..message(Kind::Retry, format!("{after}{note}, retrying"))
            }
        }
        WaitReason::Delay { until } => v1::WaitReason {
            until: Some(time::timestamp(until.0)),
            ..message(Kind::Delay, "ends".to_owned())
        },
        WaitReason::Fire { at } => v1::WaitReason {
            until: Some(time::timestamp(at.0)),
            ..message(Kind::Scheduled, "scheduled".to_owned())
        },
        WaitReason::Overlap { what } => message(Kind::PreviousRun, what.clone()),
        WaitReason::Paused { what } => message(Kind::Paused, what.clone()),
    }
}
