//! The errors of requests.

use std::fmt;
use std::time::Duration;

use berth_types::code::Code;

use crate::client::request_key::RequestKey;

/// Why a request failed. [`Error::code`] returns the code in the catalogue of messages.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// An address in the configuration is not valid.
    #[error("`{endpoint}` is not an address of a server: {reason}")]
    Endpoint { endpoint: String, reason: String },
    /// No server answered within the deadline; nothing was applied.
    #[error("no server can be reached: {}", Listed(.tried))]
    Unreachable { tried: Vec<Tried> },
    /// Servers answered, but none knew a leader within the deadline; nothing was applied.
    #[error("the cluster has no leader after {} ms: {}", .waited.as_millis(), Listed(.tried))]
    NoLeader { tried: Vec<Tried>, waited: Duration },
    /// The connection ended before the answer came, and no other server could be asked. To learn whether the
    /// request was applied, send it again with this key.
    #[error("it is not known whether the request was applied: {}", Listed(.tried))]
    OutcomeUnknown { key: RequestKey, tried: Vec<Tried> },
    /// A queue of the cluster was full until the deadline. Nothing was applied.
    #[error("{message}")]
    Overloaded { message: String, retry_after: Duration },
    /// The text of a spec has mistakes. Nothing was sent.
    #[error("{}", .0.summary())]
    Spec(Box<berth_spec::Report>),
    /// Fields of the request are wrong.
    #[error("{message}")]
    Invalid { message: String, violations: Vec<Violation> },
    /// The object does not exist, or is not visible to the caller.
    #[error("{}", .refusal.message)]
    NotFound { what: Missing, refusal: Refusal },
    /// More than one run begins with the given prefix.
    #[error("{}", .0.message)]
    AmbiguousRun(Refusal),
    /// The servers do not know who the caller is: it shows no token, or one that is not valid.
    #[error("{}", .0.message)]
    Token(Refusal),
    /// The caller may not do this.
    #[error("{}", .0.message)]
    Denied(Refusal),
    /// A task asks for more than its tenant's limit, or more than any node has.
    #[error("{}", .0.message)]
    NeverFits(Refusal),
    /// The present state of the cluster forbids the request. For example, a node still runs tasks.
    #[error("{}", .0.message)]
    Conflict(Refusal),
    /// The key was used before, for another request.
    #[error("{}", .0.message)]
    KeyReused(Refusal),
    /// A limit of the cluster is reached, or the disk of its leader is almost full.
    #[error("{}", .0.message)]
    Full(Refusal),
    /// The logs, or the node that stores them, cannot be reached.
    #[error("{}", .0.message)]
    LogsUnavailable(Refusal),
    /// A bug of the server. The message has an id, under which the server's own log shows the details.
    #[error("{}", .0.message)]
    Internal(Refusal),
    /// The server's answer lacks a part that this release expects.
    #[error("the server's answer lacks {what}")]
    Malformed { what: &'static str },
}

/// A server that was asked, and its answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tried {
    pub endpoint: String,
    /// The server's latest answer, or the reason why there was none.
    pub answer: String,
}

/// A refusal by a server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    /// The code in the catalogue, such as `E402`; may be empty.
    pub code: String,
    /// The reason, for people.
    pub message: String,
}

/// A field that is wrong, or that causes a warning.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// The path of the field in the spec, such as `tasks[3].resources.cpu`.
    pub path: String,
    /// The code in the catalogue.
    pub code: String,
    pub message: String,
    /// How to correct the field, if known.
    pub help: Option<String>,
    /// If true, the spec is accepted nevertheless.
    pub warning: bool,
}

/// The kind of object that was not found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Missing {
    Tenant,
    Job,
    Run,
    Node,
    Pool,
    /// A task, an index or an attempt of a run.
    Task,
    Member,
    /// A message in the outbox.
    Notice,
    Volume,
    Token,
    Secret,
    /// A file of a task.
    File,
    /// The server did not say what was missing.
    Other,
}

impl Error {
    /// The code in the catalogue, which the command line, the API and the UI share.
    pub fn code(&self) -> &str {
        let (refusal, usual) = match self {
            Error::Endpoint { .. } | Error::Unreachable { .. } => return Code::Unreachable.as_str(),
            Error::NoLeader { .. } => return Code::NoLeader.as_str(),
            Error::Overloaded { .. } => return Code::Overloaded.as_str(),
            Error::OutcomeUnknown { .. } => return Code::OutcomeUnknown.as_str(),
            Error::Malformed { .. } => return Code::Internal.as_str(),
            Error::Spec(report) => {
                return match report.diagnostics.as_slice() {
                    [only] => only.code.as_str(),
                    _ => Code::Several.as_str(),
                };
            }
            Error::Invalid { violations, .. } => {
                return violations
                    .iter()
                    .find(|v| !v.warning)
                    .map_or(Code::Invalid.as_str(), |first| first.code.as_str());
            }
            Error::NotFound { refusal, .. } | Error::Denied(refusal) => (refusal, Code::NotVisible),
            Error::Token(refusal) => (refusal, Code::Token),
            Error::NeverFits(refusal) => (refusal, Code::NeverFits),
            Error::Conflict(refusal) => (refusal, Code::Conflict),
            Error::KeyReused(refusal) => (refusal, Code::KeyReused),
            Error::AmbiguousRun(refusal) => (refusal, Code::AmbiguousRun),
            Error::Full(refusal) => (refusal, Code::Full),
            Error::LogsUnavailable(refusal) => (refusal, Code::LogsUnavailable),
            Error::Internal(refusal) => (refusal, Code::Internal),
        };
        if refusal.code.is_empty() { usual.as_str() } else { &refusal.code }
    }

    /// Whether the same request may succeed later, and can do no harm if it is sent again. Repeat an
    /// [`Error::OutcomeUnknown`] with its key.
    pub fn is_safe_to_repeat(&self) -> bool {
        matches!(
            self,
            Error::Unreachable { .. }
                | Error::NoLeader { .. }
                | Error::OutcomeUnknown { .. }
                | Error::Overloaded { .. }
                | Error::LogsUnavailable(_)
        )
    }
}

/// Shows servers and their answers in one line.
struct Listed<'a>(&'a [Tried]);

impl fmt::Display for Listed<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, tried) in self.0.iter().enumerate() {
            let comma = if at > 0 { "; " } else { "" };
            write!(f, "{comma}{}: {}", tried.endpoint, tried.answer)?;
        }
        Ok(())
    }
}
