//! The catalogue of all problems that users can see: one list for CLI, API and UI.
//!
//! Numbers from 100 to 399 are mistakes in the text of a spec. Those from 400 to 499 are refusals, those from
//! 500 to 599 are answers that did not come, and those from 600 on say what happened to a task.

use std::fmt;
use std::str::FromStr;

/// Decides whether a diagnostic stops the submission of a spec.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// The spec is refused.
    Error,
    /// The user sees the message, and the submission goes on.
    Warning,
}

macro_rules! codes {
    ($($(#[doc = $doc:literal])+ $name:ident = $text:literal, $title:literal, $remedy:literal;)+) => {
        /// What is wrong, from a closed list. Numbers keep their meaning for ever.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Code {
            $($(#[doc = $doc])+ $name,)+
        }

        const ALL: &[(Code, &str, &str)] = &[$((Code::$name, $text, $title),)+];

        impl Code {
            /// The code as people see it: `E101`.
            pub fn as_str(self) -> &'static str {
                match self { $(Code::$name => $text,)+ }
            }

            /// One line that says what kind of mistake it is.
            pub fn title(self) -> &'static str {
                match self { $(Code::$name => $title,)+ }
            }

            /// What to do about it.
            pub fn remedy(self) -> &'static str {
                match self { $(Code::$name => $remedy,)+ }
            }
        }
    };
}

codes! {
    /// A key that does not exist where it stands.
    UnknownField = "E101", "a field that does not exist",
        "Look at the nearest field that the message names, or at `berth explain` for all fields of that place.";
    /// YAML allows only spaces there.
    Tab = "E102", "a tab as indentation",
        "Indent with spaces.";
    /// One of the two values would be lost.
    KeyTwice = "E103", "a key that is set twice",
        "Keep one of the two.";
    /// Not UTF-8.
    Encoding = "E104", "text that is not UTF-8",
        "Save the file as UTF-8, for example with `iconv -t UTF-8`.";
    /// Beyond a limit of size, depth or number.
    TooLarge = "E105", "a spec beyond the limits",
        "Put large data into files that come along with `--upload`, or make several jobs of one.";
    /// The report contains more than one mistake.
    Several = "E106", "several mistakes at once",
        "Each mistake has its own code; mend them one by one.";
    /// Empty, of another kind or of another version.
    WrongDocument = "E107", "not a document that this server speaks",
        "A spec begins with `apiVersion: berth/v1` and `kind: Job`. `berth import` makes specs of other schedulers' files.";
    /// Part of the spec format, but not supported yet. It is refused rather than ignored.
    NotHonoured = "E108", "a field that is not honoured yet",
        "Remove the field. A later release will honour it.";
    /// For example a list where a text is expected.
    WrongType = "E109", "a value of the wrong type",
        "`berth explain FIELD` says what the field takes. A text that looks like a number or `true` needs quotes.";
    /// The parser cannot go on.
    Syntax = "E110", "text that is not valid YAML",
        "Most often a colon, a quote or the indentation of the line before it is the reason.";
    /// A field that must be there.
    Missing = "E111", "a required field is missing",
        "Add the field; `berth explain FIELD` has an example.";
    /// Of the right type, but not one of the legal values.
    IllegalValue = "E112", "a value that is not allowed",
        "The message lists what is allowed.";
    /// Memory without a unit or with an unclear one.
    MemoryUnit = "E201", "an amount of memory without a clear unit",
        "Write the unit: `512Mi`, `2Gi`.";
    /// Negative, zero, too large, not a number.
    AmountRange = "E202", "an amount of a resource outside its range",
        "Write a positive amount, such as `500m` or `2` for cpu.";
    /// Tasks that wait for each other.
    Cycle = "E203", "tasks that depend on each other in a circle",
        "Remove one of the `after` that the message lists.";
    /// Two tasks of one name, or a name that no task has.
    TaskName = "E204", "a task name used twice, or a task that does not exist",
        "Give each task a name of its own, and name in `after` only tasks of this spec.";
    /// No executor, two executors, or an unknown one.
    Executor = "E205", "not exactly one known executor",
        "Give each task either `exec` or `docker`.";
    /// Undefined, or defined only in another place.
    Variable = "E206", "a variable that is not defined here",
        "The message lists the variables of that place. Outputs are there only for tasks that come later.";
    /// A password in plain text.
    LiteralSecret = "E207", "a value that looks like a secret",
        "Keep it with `berth secret set NAME`, and write `{ secret: NAME }` in the spec. The spec is accepted as it is.";
    /// A hard limit below the amount that is asked for.
    MemoryMax = "E208", "a memory limit below the memory asked for",
        "Leave `memory_max` out, or raise it.";
    /// The text of a schedule cannot be understood.
    Schedule = "E301", "a schedule that cannot be understood",
        "`berth schedule preview` shows what an expression means before you use it.";
    /// Unknown or ambiguous.
    TimeZone = "E302", "a time zone that is unknown or ambiguous",
        "Use a name such as `Europe/Berlin`.";
    /// A local time that some days do not have, or have twice.
    LocalTime = "E303", "a local time that is skipped or repeated",
        "`dst` says what happens on days when clocks change. The spec is accepted as it is.";
    /// The schedule never fires, fires too often or has too many instants.
    ScheduleRange = "E304", "a schedule that never fires, or beyond the limits",
        "`berth schedule preview` shows the instants of an expression.";
    /// A client of this release never sends such fields.
    Invalid = "E400", "a request that is not valid",
        "The program that sent it is of another release, or has a mistake.";
    /// Accepted and waiting for the tenant's quota.
    QuotaQueued = "E401", "over quota now, queued",
        "Nothing is to be done: the run starts when others of the tenant end. `berth tenant show` says what is in use.";
    /// Waiting does not help.
    NeverFits = "E402", "can never fit",
        "Ask for less, or add a larger node. `berth node list` shows what there is.";
    /// Unknown, or not visible to the caller.
    NotVisible = "E403", "not found or not visible to you",
        "Look at the spelling and the tenant. `berth whoami` says what you may see; an operator or admin gives access.";
    /// Expired, revoked or of another cluster.
    Token = "E404", "a token that is not valid here",
        "Ask an operator or the tenant's admin for a token, and keep it with `berth login`.";
    /// Planned against an older revision.
    StaleRevision = "E405", "changed in the meantime",
        "Look at it again, and repeat the change.";
    /// The key already belongs to another request.
    KeyReused = "E406", "a key that was used for another request",
        "Use `--key` only to repeat the same command.";
    /// Several runs match the name.
    AmbiguousRun = "E407", "a run that is not named clearly",
        "Give more digits of the run's id.";
    /// The cluster has as many jobs, runs or nodes as it may have.
    Full = "E408", "a bound of the cluster is reached",
        "Delete what is no longer needed; the message says what there is too much of.";
    /// For example, a node cannot be removed while it runs tasks.
    Conflict = "E409", "not possible in the present state",
        "The message says what has to happen first.";
    /// The change would lose the quorum, or another change is under way.
    Membership = "E410", "a change of members that is not safe now",
        "Wait until the other change is done, or until more than half of the servers are up: `berth operator members`.";
    /// A bug. The message has an id that the server's log contains too.
    Internal = "E500", "a fault of the server",
        "Please report it, with the id and the lines of the server's log that have it.";
    /// No server answered.
    Unreachable = "E501", "no server can be reached",
        "Start a server, or say where it is with `--server`, `BERTH_SERVER` or `berth context`.";
    /// Servers answer, but none of them leads.
    NoLeader = "E502", "the cluster has no leader",
        "More than half of the servers must be up and reach each other: `berth operator status` asks each.";
    /// A queue is full.
    Overloaded = "E503", "the cluster is overloaded",
        "Repeat it after the time that the message names. Nothing was applied.";
    /// The request may have been carried out.
    OutcomeUnknown = "E504", "the connection ended before the answer",
        "Repeat the same command with `--key KEY` from the message: it is applied once at most, and says what became of it.";
    /// The logs, or the node that has them, cannot be reached.
    LogsUnavailable = "E505", "logs that cannot be had",
        "The node may be down: `berth node list`. Logs go some days after their attempt has ended.";
    /// The disk has too little room for new work. Running tasks can still end.
    DiskFull = "E506", "a server's disk is almost full",
        "Free some room on the disk of the server that the message names.";
    /// The program did not start, or it failed.
    TaskFailed = "E601", "a task failed",
        "`berth run show RUN` has the reason and the last lines; `berth run retry RUN` repeats what failed.";
    /// Control characters in a text that people read.
    ControlCharacters = "E604", "control characters in text",
        "Remove them; most often they come from copied text.";
}

/// Every code with its title, in the order of their numbers.
pub fn catalogue() -> impl Iterator<Item = (Code, &'static str)> {
    ALL.iter().map(|&(code, _, title)| (code, title))
}

impl Code {
    /// The severity of a diagnostic that does not set its own.
    pub fn severity(self) -> Severity {
        if matches!(self, Code::LiteralSecret | Code::LocalTime | Code::QuotaQueued) {
            Severity::Warning
        } else {
            Severity::Error
        }
    }
}

impl Severity {
    /// `error` or `warning`.
    pub fn word(self) -> &'static str {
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
#[error("no such code")]
pub struct NoSuchCode;

impl FromStr for Code {
    type Err = NoSuchCode;

    fn from_str(text: &str) -> Result<Code, NoSuchCode> {
        ALL.iter().find(|(_, known, _)| *known == text).map(|&(code, _, _)| code).ok_or(NoSuchCode)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_code_reads_back_from_its_text_and_stands_in_order() {
        let texts: Vec<&str> = catalogue().map(|(code, _)| code.as_str()).collect();
        assert!(texts.is_sorted());
        for (code, title) in catalogue() {
            assert_eq!(code.as_str().parse(), Ok(code));
            assert_eq!(code.title(), title);
        }
        assert_eq!("E999".parse::<Code>(), Err(NoSuchCode));
    }
}
