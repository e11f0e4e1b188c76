//! Client errors.

use std::fmt;
use std::time::Duration;

use crate::client::idempotency_key::IdempotencyKey;

/// An error from a request.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A configured address is invalid.
    #[error("invalid server address `{endpoint}`: {reason}")]
    Endpoint { endpoint: String, reason: String },
    /// No server responded before the deadline. The request was not applied.
    #[error("cannot reach any server: {}", FailureList(.tried))]
    Unreachable { tried: Vec<ServerFailure> },
    /// Servers responded, but no leader was found before the deadline. The request was not applied.
    #[error("the cluster still has no leader after {} ms: {}", .waited.as_millis(), FailureList(.tried))]
    NoLeader { tried: Vec<ServerFailure>, waited: Duration },
    /// No leader has confirmed the result of a request that may have been applied: its response was lost, or
    /// the application supplied `key`. Retry with `key` to find out whether the request was applied.
    ///
    /// A request that takes no key, such as a key rotation, is not safe to repeat. Check the cluster's state instead.
    #[error("the request may or may not have been applied: {}", FailureList(.tried))]
    OutcomeUnknown { key: Option<IdempotencyKey>, tried: Vec<ServerFailure> },
    /// The cluster stayed overloaded until the deadline. The request was not applied.
    #[error("{message}")]
    Overloaded { message: String, retry_after: Duration },
    /// The request has invalid fields.
    #[error("{message}")]
    Invalid { message: String, violations: Vec<Violation> },
    /// The object does not exist, or is not visible to the caller.
    #[error("{}", .rejection.message)]
    NotFound { what: ObjectKind, rejection: Rejection },
    /// The run ID prefix matches more than one run.
    #[error("{}", .0.message)]
    AmbiguousRun(Rejection),
    /// Authentication failed because the token is missing or invalid.
    #[error("{}", .0.message)]
    Token(Rejection),
    /// The node whose certificate the client has is no longer in the cluster, because it has removed itself.
    #[error("{}", .0.message)]
    NodeLeft(Rejection),
    /// The caller does not have permission.
    #[error("{}", .0.message)]
    Denied(Rejection),
    /// A task requests more than its tenant's limit or more than any node's capacity.
    #[error("{}", .0.message)]
    NeverFits(Rejection),
    /// The request conflicts with the cluster's current state, for example because a node still has running
    /// tasks.
    #[error("{}", .0.message)]
    Conflict(Rejection),
    /// The idempotency key was already used for a different request.
    #[error("{}", .0.message)]
    KeyReused(Rejection),
    /// A cluster limit was reached, or the leader's disk is almost full.
    #[error("{}", .0.message)]
    Full(Rejection),
    /// The logs, or the node that stores them, are unreachable.
    #[error("{}", .0.message)]
    LogsUnavailable(Rejection),
    /// The object is unknown, but the cluster awaits its resume after a restore or promotion, which may recover it.
    /// Waiting for a run, watching it and following its logs wait for the resume instead of failing.
    #[error("{}", .0.message)]
    AwaitingResume(Rejection),
    /// An internal server error. The message contains an ID for finding the details in the server's log.
    #[error("{}", .0.message)]
    Internal(Rejection),
    /// The response is missing data that this release expects.
    #[error("the server's response does not contain {what}")]
    Malformed { what: &'static str },
}

/// The failure of a request on one server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerFailure {
    pub endpoint: String,
    /// The server's latest error, or the reason why it did not respond.
    pub reason: String,
}

/// A server's rejection of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rejection {
    /// The error code, such as `E802`. May be empty.
    pub code: String,
    /// Human-readable description.
    pub message: String,
}

/// An error or warning about a field.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// The path of the field in the spec, such as `tasks[3].resources.cpu`.
    pub path: String,
    /// The error code.
    pub code: String,
    pub message: String,
    /// A suggested fix, if available.
    pub help: Option<String>,
    /// True if this is only a warning, which does not prevent the spec from being accepted.
    pub warning: bool,
}

/// The kind of object that was not found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ObjectKind {
    Tenant,
    Job,
    Run,
    /// A backfill or repair.
    Batch,
    Node,
    Pool,
    /// A task, array index or attempt of a run.
    Task,
    Member,
    /// A notification in the outbox.
    Notification,
    Calendar,
    /// An uploaded file or a large output.
    Blob,
    Volume,
    Semaphore,
    Token,
    Secret,
    Variable,
    /// A task's file.
    File,
    /// The server did not specify the kind.
    Other,
}

impl Error {
    /// Returns the code that the server gave this error, such as `E802`. `berth explain` describes it. An error
    /// that arose in the client, such as a missed deadline, has none.
    pub fn code(&self) -> Option<&str> {
        let code = match self {
            Error::Endpoint { .. }
            | Error::Unreachable { .. }
            | Error::NoLeader { .. }
            | Error::Overloaded { .. }
            | Error::OutcomeUnknown { .. }
            | Error::Malformed { .. } => return None,
            Error::Invalid { violations, .. } => {
                &violations.iter().find(|violation| !violation.warning)?.code
            }
            Error::NotFound { rejection, .. }
            | Error::Denied(rejection)
            | Error::Token(rejection)
            | Error::NodeLeft(rejection)
            | Error::NeverFits(rejection)
            | Error::Conflict(rejection)
            | Error::KeyReused(rejection)
            | Error::AmbiguousRun(rejection)
            | Error::Full(rejection)
            | Error::LogsUnavailable(rejection)
            | Error::AwaitingResume(rejection)
            | Error::Internal(rejection) => &rejection.code,
        };
        (!code.is_empty()).then_some(code.as_str())
    }

    /// Returns true if the request may succeed later and is safe to retry. After [`Error::OutcomeUnknown`],
    /// retry with the same key.
    pub fn is_retryable(&self) -> bool {
        matches!(
            self,
            Error::Unreachable { .. }
                | Error::NoLeader { .. }
                | Error::OutcomeUnknown { key: Some(_), .. }
                | Error::Overloaded { .. }
                | Error::LogsUnavailable(_)
                | Error::AwaitingResume(_)
        )
    }
}

/// Formats per-server failures on one line.
struct FailureList<'a>(&'a [ServerFailure]);

impl fmt::Display for FailureList<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, tried) in self.0.iter().enumerate() {
            let separator = if at > 0 { "; " } else { "" };
            write!(f, "{separator}{}: {}", tried.endpoint, tried.reason)?;
        }
        Ok(())
    }
}

/// Returns the API's form of an argument that narrows a write. An empty one would select everything.
pub(crate) fn narrowing(name: &str, value: Option<&str>) -> Result<String, Error> {
    if value == Some("") {
        let message = format!("`{name}` is empty; pass a value, or `None`");
        return Err(Error::Invalid { message, violations: Vec::new() });
    }
    Ok(value.unwrap_or_default().to_owned())
}
