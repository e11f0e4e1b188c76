//! The catalog of user-visible error codes, shared by the CLI, the API and the web UI.
//!
//! Codes 700 to 799 are spec errors, 800 to 899 are rejected requests, 900 to 949 are server or connection
//! failures, and 950 and above are task failures. None can be mistaken for an HTTP status.

use std::fmt;
use std::str::FromStr;

/// Whether a diagnostic blocks the submission of a spec.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// The spec is rejected.
    Error,
    /// The message is shown, and the submission proceeds.
    Warning,
}

macro_rules! codes {
    ($($(#[doc = $doc:literal])+ $name:ident = $text:literal, $title:literal, $remedy:literal;)+) => {
        /// A stable error code. The meaning of a number never changes.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Code {
            $($(#[doc = $doc])+ $name,)+
        }

        const ALL: &[(Code, &str, &str)] = &[$((Code::$name, $text, $title),)+];

        impl Code {
            /// Returns the code as displayed, such as `E701`.
            pub fn as_str(self) -> &'static str {
                match self { $(Code::$name => $text,)+ }
            }

            /// Returns a one-line summary of the error.
            pub fn title(self) -> &'static str {
                match self { $(Code::$name => $title,)+ }
            }

            /// Returns advice on how to fix the error.
            pub fn remedy(self) -> &'static str {
                match self { $(Code::$name => $remedy,)+ }
            }
        }
    };
}

codes! {
    /// The key is not a known field at this position in the spec.
    UnknownField = "E701", "unknown field",
        "Use the field that the message suggests, or run `berth explain` to list the valid fields.";
    /// YAML allows only spaces for indentation.
    Tab = "E702", "tab used for indentation",
        "Indent with spaces.";
    /// A map has the same key twice, so one of the values would be ignored.
    KeyTwice = "E703", "duplicate key",
        "Remove one of the two keys.";
    /// The file is not valid UTF-8.
    Encoding = "E704", "invalid UTF-8",
        "Save the file as UTF-8, for example with `iconv -t UTF-8`.";
    /// The spec exceeds a size, depth or count limit.
    TooLarge = "E705", "spec too large",
        "Move large data into files and send them with `--upload`, or split the job.";
    /// The report contains more than one error.
    Several = "E706", "multiple errors",
        "Each error has its own code; fix them one by one.";
    /// The document is empty, or has an unsupported kind or version.
    WrongDocument = "E707", "unsupported document",
        "Start the spec with `apiVersion: berth/v1` and `kind: Job`. To convert another scheduler's \
         files, run `berth import`.";
    /// The value has the wrong type, for example a list where a string is expected.
    WrongType = "E709", "wrong value type",
        "Run `berth explain FIELD` to see the expected type. Quote strings that look like a number \
         or `true`.";
    /// The document cannot be parsed.
    Syntax = "E710", "invalid YAML",
        "Check the colons, quotes and indentation on this line and the one before it.";
    /// A required field is absent.
    Missing = "E711", "missing required field",
        "Add the field; `berth explain FIELD` has an example.";
    /// The value has the right type but is not allowed.
    IllegalValue = "E712", "invalid value",
        "Use one of the values that the message lists.";
    /// A memory amount has no unit, or an ambiguous one.
    MemoryUnit = "E721", "missing or ambiguous memory unit",
        "Add a unit, as in `512Mi` or `2Gi`.";
    /// The amount is negative, zero, too large or not a number.
    AmountRange = "E722", "resource amount out of range",
        "Use a positive amount, such as `500m` or `2` for cpu.";
    /// Tasks depend on each other in a cycle.
    Cycle = "E723", "dependency cycle",
        "Remove one of the `after` entries that the message lists.";
    /// Two tasks have the same name, or a name refers to no task.
    TaskName = "E724", "duplicate or unknown task name",
        "Give each task a unique name, and list only tasks of this spec in `after`.";
    /// The task has no executor, more than one, or an unknown one.
    Executor = "E725", "missing, duplicate or unknown executor",
        "Give each task exactly one executor, such as `exec`, `container` or `python`. `berth explain tasks` describes them all.";
    /// The variable is undefined or out of scope.
    Variable = "E726", "undefined variable",
        "Use one of the variables that the message lists. Outputs are available only to downstream \
         tasks.";
    /// The spec appears to contain a secret in plain text.
    LiteralSecret = "E727", "value looks like a secret",
        "Store the value with `berth secret set NAME`, and use `${secrets.NAME}` in the spec. This \
            is only a warning.";
    /// The hard memory limit is lower than the memory request.
    MemoryMax = "E728", "memory limit below the memory request",
        "Remove or raise `memory_max`.";
    /// The schedule expression cannot be parsed.
    Schedule = "E741", "invalid schedule",
        "Test the expression with `berth schedule preview`.";
    /// The time zone name is unknown or ambiguous.
    TimeZone = "E742", "unknown or ambiguous time zone",
        "Use an IANA name such as `Europe/Berlin`.";
    /// A daylight saving transition skips or repeats this local time.
    LocalTime = "E743", "local time is skipped or repeated",
        "Set `dst` to choose the behavior at daylight saving transitions. This is only a warning.";
    /// The schedule never fires, fires too often, or has too many scheduled times.
    ScheduleRange = "E744", "schedule never fires or exceeds a limit",
        "Run `berth schedule preview` to list the scheduled times.";
    /// The request is malformed. A client of the same release never sends such a request.
    Invalid = "E800", "invalid request",
        "Check that the client and the server have the same version. If they do, the client has a bug.";
    /// The run was accepted, but is queued until the tenant has free quota.
    QuotaQueued = "E801", "over quota, queued",
        "No action is needed: the run starts when the tenant's other runs finish. Run `berth tenant \
            show` to see the tenant's usage.";
    /// The resource request exceeds the capacity of every node or a tenant limit, so waiting will not help.
    NeverFits = "E802", "can never fit",
        "Request fewer resources, or add a larger node. Run `berth node list` to see the nodes' \
         capacity.";
    /// The object does not exist, or the caller may not see it.
    NotVisible = "E803", "not found or access denied",
        "Check the spelling and the tenant. Run `berth whoami` to see your permissions; an operator \
         or admin can grant access.";
    /// The token is expired, revoked or from another cluster.
    Token = "E804", "invalid token",
        "Ask an operator or the tenant's admin for a token, and save it with `berth login`.";
    /// The object was modified after the revision that the change is based on.
    StaleRevision = "E805", "modified concurrently",
        "Review the current version, then retry the change.";
    /// The idempotency key belongs to another request.
    KeyReused = "E806", "idempotency key reused",
        "Use `--idempotency-key` only to retry the same command.";
    /// Several runs match the name.
    AmbiguousRun = "E807", "ambiguous run ID",
        "Use a longer prefix of the run ID.";
    /// The cluster has reached one of its limits, or the tenant has used up its share of one.
    Full = "E808", "cluster limit reached",
        "Delete objects that are no longer needed; the message names the limit.";
    /// The object's current state does not allow the operation. For example, a node cannot be removed while
    /// it is running tasks.
    Conflict = "E809", "not allowed in the current state",
        "Do what the message describes, then retry.";
    /// The membership change would cause the cluster to lose quorum, or another membership change is in
    /// progress.
    Membership = "E810", "unsafe membership change",
        "Wait until the other change completes or a majority of the servers is up. Check with \
         `berth operator members`.";
    /// A service needs more than its tenant's guarantee.
    Borrowing = "E811", "service uses borrowed capacity",
        "Other tenants can preempt instances beyond the guarantee. Ask an operator to raise it with \
            `berth tenant apply`. This is only a warning.";
    /// A setting of a service depends on something that nodes do not provide.
    NodeSupport = "E812", "setting has no effect on these nodes",
        "A published port needs a node that lists it in `policy.publish_ports`, and `recycle.memory` needs nodes with \
            cgroups. This is only a warning.";
    /// The server encountered a bug. The message contains an ID that also appears in the server's log.
    Internal = "E900", "internal server error",
        "Report this as a bug, and include the error ID from the message and the server log lines \
            that contain it.";
    /// No server responded.
    Unreachable = "E901", "no server reachable",
        "Start a server, or set its address with `--server`, `BERTH_SERVER` or `berth context`.";
    /// Servers respond, but none is the leader.
    NoLeader = "E902", "the cluster has no leader",
        "A majority of the servers must be up and able to reach each other. Check with `berth \
         operator status`.";
    /// The request was rejected because a server queue is full.
    Overloaded = "E903", "the cluster is overloaded",
        "Retry after the delay given in the message. The request was not applied.";
    /// The request may or may not have been applied.
    OutcomeUnknown = "E904", "the outcome is unknown",
        "Retry the command with the `--idempotency-key KEY` from the message. The command is applied \
            at most once, and the retry returns its result.";
    /// The logs, or the node that stores them, cannot be reached.
    LogsUnavailable = "E905", "logs unavailable",
        "Run `berth node list` to check whether the node is down. Logs are deleted a few days after \
         their attempt finishes.";
    /// There is too little disk space to accept new work. Running tasks can still finish.
    DiskFull = "E906", "server disk almost full",
        "Free up disk space on the server named in the message.";
    /// The object is unknown, but the resume after a restore or promotion may recover it.
    AwaitingResume = "E907", "the cluster has not resumed",
        "Retry after `berth operator resume`. Do not submit the work again, because it may still be running.";
    /// The command failed or did not start.
    TaskFailed = "E951", "task failed",
        "Run `berth run show RUN` for the reason and the last log lines, and `berth run retry RUN` \
         to retry the failed tasks.";
    /// A human-readable string contains control characters.
    ControlCharacters = "E954", "control characters in text",
        "Remove the control characters. They usually come from pasted text.";
}

/// Returns every code with its title, in numeric order.
pub fn catalog() -> impl Iterator<Item = (Code, &'static str)> {
    ALL.iter().map(|&(code, _, title)| (code, title))
}

impl Code {
    /// Returns the default severity of diagnostics with this code.
    pub fn severity(self) -> Severity {
        if matches!(
            self,
            Code::LiteralSecret | Code::LocalTime | Code::QuotaQueued | Code::Borrowing | Code::NodeSupport
        ) {
            Severity::Warning
        } else {
            Severity::Error
        }
    }
}

impl Severity {
    pub fn as_str(self) -> &'static str {
        match self {
            Severity::Error => "error",
            Severity::Warning => "warning",
        }
    }
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("unknown error code")]
pub struct ParseCodeError;

impl FromStr for Code {
    type Err = ParseCodeError;

    fn from_str(text: &str) -> Result<Code, ParseCodeError> {
        ALL.iter().find(|(_, known, _)| *known == text).map(|&(code, _, _)| code).ok_or(ParseCodeError)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_round_trip_and_are_sorted() {
        let texts: Vec<&str> = catalog().map(|(code, _)| code.as_str()).collect();
        assert!(texts.is_sorted());
        for (code, title) in catalog() {
            assert_eq!(code.as_str().parse(), Ok(code));
            assert_eq!(code.title(), title);
        }
        assert_eq!("E999".parse::<Code>(), Err(ParseCodeError));
    }
}
