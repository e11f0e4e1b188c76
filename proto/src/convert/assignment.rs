//! Conversions of assignments. Agents persist them in the same encoding in which servers send them.

use berth_types::assignment::{Assignment, Intent};
use berth_types::encoding::stored;
use berth_types::id::AttemptHandle;
use berth_types::reason::EndReason;
use berth_types::time::Millis;

use super::field::required;
use super::{Error, ErrorKind, reason};
use crate::agent;

/// Maximum length of an assignment name (`run.task.index.attempt`), in bytes.
pub const ASSIGNMENT_NAME_MAX: usize = 128;

/// Maximum size of a message to an agent. The leader's messages are far smaller, because it splits the desired
/// state and bounds each launch spec.
pub const MESSAGE_BYTES_MAX: usize = 16 << 20;

/// Validates and converts an assignment.
///
/// # Errors
/// If the name is not a safe file name, or this release cannot decode the launch instructions.
pub fn from_proto(assignment: agent::Assignment) -> Result<Assignment, Error> {
    // The name is used as a directory name, so reject path traversal.
    if !is_safe_file_name(&assignment.name) {
        return Err(Error::at("name", ErrorKind::Invalid("not a safe file name")));
    }

    let intent = intent_from_proto(required(assignment.intent, "intent")?)?;
    Ok(Assignment { attempt: AttemptHandle(assignment.attempt), name: assignment.name, intent })
}

fn is_safe_file_name(name: &str) -> bool {
    if name.is_empty() || name.len() > ASSIGNMENT_NAME_MAX || name.starts_with('.') {
        return false;
    }
    name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-'))
}

fn intent_from_proto(intent: agent::assignment::Intent) -> Result<Intent, Error> {
    match intent {
        agent::assignment::Intent::Start(encoded) => {
            let launch = stored::read(&encoded)
                .map_err(|_| Error::at("start", ErrorKind::Invalid("cannot be decoded by this release")))?;
            Ok(Intent::Start(Box::new(launch)))
        }
        agent::assignment::Intent::Stop(stop) => {
            let reason = required(stop.reason, "stop.reason")?;
            let reason = match reason::from_proto(reason) {
                // The leader is of a later release. It records its own reason, whichever one the agent reports.
                Err(Error { kind: ErrorKind::UnknownValue(_), .. }) => {
                    EndReason::Failed("stopped by the servers".into())
                }
                reason => reason.map_err(|error| error.in_field("stop.reason"))?,
            };
            Ok(Intent::Stop { grace: Millis(stop.grace_ms), reason })
        }
    }
}

/// Encodes an assignment for an agent that supports feature level `level`.
pub fn to_proto(assignment: &Assignment, level: u32) -> agent::Assignment {
    let intent = match &assignment.intent {
        Intent::Start(launch) => agent::assignment::Intent::Start(stored::write(&**launch, level).into()),
        Intent::Stop { grace, reason } => agent::assignment::Intent::Stop(agent::Stop {
            grace_ms: grace.0,
            reason: Some(reason::to_proto(reason)),
        }),
    };
    agent::Assignment {
        attempt: assignment.attempt.0,
        incarnation: 0,
        name: assignment.name.clone(),
        intent: Some(intent),
    }
}
