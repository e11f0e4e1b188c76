//! Interprets a gRPC status: as a refusal, or as a reason to ask another server or to retry later.

use std::error::Error as _;
use std::io;
use std::time::Duration;

use berth_proto::convert;
use berth_proto::v1::{ErrorCode, ErrorDetail, FieldViolation, Severity};
use tonic::{Code, Status};

use crate::error::{Error, Missing, Refusal, Tried, Violation};

/// The pause for an overloaded server that gives no time.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Nothing listens at a port, or at a socket of this machine.
const REFUSED: &str = "connection refused";
const NO_SOCKET: &str = "nobody listens there";
const NO_HOST: &str = "the name of the host is not known";

/// What to do after a failed try.
#[derive(Debug)]
pub(crate) enum Verdict {
    /// The refusal is final, except where [`crate::round::Round::refused`] says otherwise.
    Refused(Box<Error>),
    /// The same request may succeed at another server.
    Elsewhere(Elsewhere),
    /// The same request may succeed after this time.
    Later { message: String, after: Duration },
}

impl Verdict {
    /// No handler of a server has answered. `answer` says what happened instead.
    pub(crate) fn unanswered(answer: String, maybe_applied: bool) -> Verdict {
        let refused = [REFUSED, NO_SOCKET, NO_HOST].contains(&answer.as_str());
        Verdict::Elsewhere(Elsewhere { answer, leader: None, no_leader: false, maybe_applied, refused })
    }
}

/// Why another server must be asked.
#[derive(Debug)]
pub(crate) struct Elsewhere {
    /// The server's answer, for people.
    pub(crate) answer: String,
    /// The leader's address, if the server knew it.
    pub(crate) leader: Option<String>,
    /// The server answered, but knew no leader.
    pub(crate) no_leader: bool,
    /// The request may have been applied.
    pub(crate) maybe_applied: bool,
    /// Nothing listens there.
    pub(crate) refused: bool,
}

/// Decides what to do about a status.
pub(crate) fn judge(status: &Status) -> Verdict {
    match convert::status::from_status(status) {
        Some(detail) => judge_detail(status, detail),
        None => judge_bare(status),
    }
}

/// Why a stream ended. It cannot go on at another server.
pub(crate) fn broken(status: &Status) -> Error {
    let answer = match judge(status) {
        Verdict::Refused(error) => return *error,
        Verdict::Later { message, .. } => message,
        Verdict::Elsewhere(elsewhere) => elsewhere.answer,
    };
    Error::Unreachable { tried: vec![Tried { endpoint: "the connection broke".to_owned(), answer }] }
}

fn judge_detail(status: &Status, detail: ErrorDetail) -> Verdict {
    let error = detail.error();
    let message = if detail.message.is_empty() { status.message().to_owned() } else { detail.message };
    let refusal = Refusal { code: detail.code, message };
    let missing = |what, refusal| Error::NotFound { what, refusal };
    let leader = (!detail.leader_address.is_empty()).then_some(detail.leader_address);
    let elsewhere = |answer, no_leader, maybe_applied| {
        Verdict::Elsewhere(Elsewhere { answer, leader, no_leader, maybe_applied, refused: false })
    };
    Verdict::Refused(Box::new(match error {
        ErrorCode::NotLeader | ErrorCode::NoLeader | ErrorCode::StaleTerm => {
            return elsewhere(refusal.message, true, false);
        }
        ErrorCode::OutcomeUnknown => return elsewhere(refusal.message, true, true),
        ErrorCode::Overloaded => {
            let after = detail.retry_after_ms.map_or(RETRY_AFTER, Duration::from_millis);
            return Verdict::Later { message: refusal.message, after };
        }
        ErrorCode::Invalid => Error::Invalid {
            message: refusal.message,
            violations: detail.violations.into_iter().map(Violation::from).collect(),
        },
        ErrorCode::UnknownTenant => missing(Missing::Tenant, refusal),
        ErrorCode::UnknownJob => missing(Missing::Job, refusal),
        ErrorCode::UnknownRun => missing(Missing::Run, refusal),
        ErrorCode::UnknownPool => missing(Missing::Pool, refusal),
        ErrorCode::UnknownNode => missing(Missing::Node, refusal),
        ErrorCode::UnknownTask => missing(Missing::Task, refusal),
        ErrorCode::UnknownMember => missing(Missing::Member, refusal),
        ErrorCode::UnknownNotice => missing(Missing::Notice, refusal),
        ErrorCode::UnknownVolume => missing(Missing::Volume, refusal),
        ErrorCode::UnknownFile => missing(Missing::File, refusal),
        ErrorCode::UnknownToken => missing(Missing::Token, refusal),
        ErrorCode::UnknownSecret => missing(Missing::Secret, refusal),
        ErrorCode::Token => Error::Token(refusal),
        ErrorCode::AmbiguousRun => Error::AmbiguousRun(refusal),
        ErrorCode::NeverFits => Error::NeverFits(refusal),
        ErrorCode::Full | ErrorCode::DiskFull => Error::Full(refusal),
        ErrorCode::KeyReused => Error::KeyReused(refusal),
        ErrorCode::Denied => Error::Denied(refusal),
        ErrorCode::LogsUnavailable => Error::LogsUnavailable(refusal),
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
        | ErrorCode::Membership => Error::Conflict(refusal),
        ErrorCode::Internal | ErrorCode::Unspecified => Error::Internal(refusal),
    }))
}

/// Interprets a status that did not come from Berth's handlers, but from the transport or another kind of
/// server.
fn judge_bare(status: &Status) -> Verdict {
    let message = status.message().to_owned();
    let refusal = || Refusal { code: String::new(), message: message.clone() };
    if let Some((answer, maybe_applied)) = transport_answer(status) {
        return Verdict::unanswered(answer, maybe_applied);
    }
    Verdict::Refused(Box::new(match status.code() {
        Code::InvalidArgument | Code::OutOfRange => Error::Invalid { message, violations: Vec::new() },
        Code::NotFound => Error::NotFound { what: Missing::Other, refusal: refusal() },
        Code::PermissionDenied | Code::Unauthenticated => Error::Denied(refusal()),
        Code::AlreadyExists | Code::FailedPrecondition => Error::Conflict(refusal()),
        Code::ResourceExhausted => return Verdict::Later { message, after: RETRY_AFTER },
        Code::Unimplemented => {
            return Verdict::unanswered(
                "it does not know this request; is it a Berth server of this release?".to_owned(),
                false,
            );
        }
        Code::Unavailable => return Verdict::unanswered(format!("unavailable: {message}"), true),
        Code::DeadlineExceeded | Code::Cancelled | Code::Aborted | Code::Unknown | Code::Ok => {
            return Verdict::unanswered(format!("the connection ended before the answer: {message}"), true);
        }
        Code::Internal | Code::DataLoss => Error::Internal(refusal()),
    }))
}

/// The error of the transport, for people, and whether the request may have reached a server. `None` if the
/// transport did not fail.
fn transport_answer(status: &Status) -> Option<(String, bool)> {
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
        // Of a socket on this machine.
        Some(io::ErrorKind::NotFound) => (NO_SOCKET.to_owned(), false),
        Some(io::ErrorKind::PermissionDenied) => ("this user may not connect there".to_owned(), false),
        Some(io::ErrorKind::TimedOut) => ("no connection within the time for it".to_owned(), false),
        Some(io::ErrorKind::HostUnreachable | io::ErrorKind::NetworkUnreachable) => {
            ("the host cannot be reached".to_owned(), false)
        }
        _ => {
            let texts: Vec<String> = chain.iter().map(ToString::to_string).collect();
            let all = texts.join(": ");
            if all.contains("dns error") || all.contains("lookup address") {
                (NO_HOST.to_owned(), false)
            } else if all.contains("UnknownIssuer") {
                ("it is no server of the cluster for which the token is".to_owned(), false)
            } else if all.contains("deadline has elapsed") {
                ("no connection within the time for it".to_owned(), false)
            } else if all.contains("frame with invalid size")
                || all.contains("invalid preface")
                || all.contains("FRAME_SIZE")
            {
                ("what listens there speaks another protocol (TLS or plain HTTP?)".to_owned(), false)
            } else {
                (format!("the connection broke: {innermost}"), true)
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
