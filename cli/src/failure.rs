//! The CLI's error type, with its text and JSON forms and its exit code.

use std::fmt::Write;
use std::io;
use std::path::Path;

use berth_client::IdempotencyKey;
use berth_spec::{Code, Report, Severity, escape};
use berth_transfer_spec::secrets;
use serde_json::{Value, json};

use crate::failure::exit::Exit;

mod request;
pub(crate) mod exit;

/// A command's error: the message, further details and a remedy.
#[derive(Debug)]
pub(crate) struct Failure {
    exit: Exit,
    /// The error code, such as `E901`, or empty if there is none.
    code: String,
    message: String,
    /// Additional details, each printed on its own line.
    notes: Vec<String>,
    help: Option<String>,
    /// The idempotency key of a failed write, which makes a retry safe. `None` if a key would not help.
    key: Option<Box<IdempotencyKey>>,
    details: Option<Box<Details>>,
    /// Suppresses all output, for example because stdout was closed.
    silent: bool,
    /// No leader answered, so an earlier request with the same key may still have been applied.
    unanswered: bool,
}

#[derive(Debug)]
enum Details {
    /// Spec diagnostics, shown instead of the message.
    Report(Report),
    /// The individual failures that the message summarizes.
    Parts(Vec<Failure>),
}

impl Failure {
    pub(crate) fn new(exit: Exit, code: impl Into<Option<Code>>, message: impl Into<String>) -> Failure {
        let message: String = message.into();
        Failure {
            exit,
            code: code.into().map(|code: Code| code.to_string()).unwrap_or_default(),
            message: secrets::redact(&message),
            notes: Vec::new(),
            help: None,
            key: None,
            details: None,
            silent: false,
            unanswered: false,
        }
    }

    /// Combines the failures of a batch of `total` items. For a single-item batch, returns its failure
    /// unchanged.
    pub(crate) fn several(mut parts: Vec<Failure>, total: usize, message: impl Into<String>) -> Failure {
        if total == 1 && parts.len() == 1 {
            return parts.remove(0);
        }

        let exit = parts.first().map_or(Exit::Other, Failure::exit);
        let details = Some(Box::new(Details::Parts(parts)));
        Failure { details, ..Failure::new(exit, Code::Several, message) }
    }

    /// An invalid combination of arguments.
    pub(crate) fn usage(message: impl Into<String>) -> Failure {
        Failure::new(Exit::Usage, None, message)
    }

    /// An error with no dedicated exit code.
    pub(crate) fn other(message: impl Into<String>) -> Failure {
        Failure::new(Exit::Other, None, message)
    }

    pub(crate) fn cannot_write(path: &Path, error: &io::Error) -> Failure {
        Failure::other(format!("cannot write {}: {error}", path.display()))
    }

    /// A command line parse error.
    pub(crate) fn from_clap(error: &clap::Error) -> Failure {
        let original = error.render().to_string();
        let text = secrets::redact(&original);

        let mut lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
        let first = lines.next().unwrap_or_default();
        let mut failure = Failure::usage(first.strip_prefix("error: ").unwrap_or(first));
        for line in lines {
            failure = failure.note(line);
        }

        // If something was redacted, the user has put a credential on the command line.
        if text == original {
            return failure;
        }

        failure.help("`berth connection set` reads a key or a SAS from its prompt or from stdin")
    }

    pub(crate) fn spec(report: Report) -> Failure {
        let code = match report.diagnostics.as_slice() {
            [only] => only.code,
            _ => Code::Several,
        };

        let mut failure = Failure::new(Exit::InvalidSpec, code, report.summary());
        failure.details = Some(Box::new(Details::Report(report)));
        failure
    }

    /// Creates the failure for a spec that the cluster rejected. It has the same exit code as any other
    /// request that is rejected for the same reason.
    pub(crate) fn rejected_spec(report: Report) -> Failure {
        let errors = || report.diagnostics.iter().filter(|diagnostic| diagnostic.severity == Severity::Error);
        let exit = if errors().all(|diagnostic| diagnostic.code == Code::NotVisible) {
            Exit::NotFound
        } else if errors().all(|diagnostic| diagnostic.code == Code::NeverFits) {
            Exit::QuotaOrConflict
        } else {
            Exit::InvalidSpec
        };
        Failure { exit, ..Failure::spec(report) }
    }

    /// The spec diagnostics, if this is a spec error.
    pub(crate) fn report_mut(&mut self) -> Option<&mut Report> {
        match self.details.as_deref_mut() {
            Some(Details::Report(report)) => Some(report),
            Some(Details::Parts(_)) | None => None,
        }
    }

    /// Exits with this code without printing anything.
    pub(crate) fn silent(exit: Exit) -> Failure {
        Failure { silent: true, ..Failure::new(exit, None, "") }
    }

    #[must_use]
    pub(crate) fn help(mut self, help: impl Into<String>) -> Failure {
        self.help = Some(secrets::redact(&help.into()));
        self
    }

    /// Adds a line below the message.
    #[must_use]
    pub(crate) fn note(mut self, note: impl Into<String>) -> Failure {
        self.notes.push(secrets::redact(&note.into()));
        self
    }

    /// Adapts the failure of a command that was given `--idempotency-key`.
    ///
    /// Such a command may be the retry of a write that was in fact applied. If no leader has answered, the
    /// error must say that the outcome is unknown, even if this invocation failed on a read before it sent
    /// the write.
    #[must_use]
    pub(crate) fn with_supplied_key(self, key: IdempotencyKey) -> Failure {
        if self.unanswered {
            Failure::outcome_unknown(key, self.notes)
        } else {
            Failure { key: Some(Box::new(key)), ..self }
        }
    }

    /// Adapts the failure of a request that followed a successful write. If no leader has answered, `message`
    /// replaces the usual text and advice, which would suggest that the write had failed.
    #[must_use]
    pub(crate) fn after_write(self, message: impl Into<String>) -> Failure {
        if self.unanswered {
            Failure { message: message.into(), help: None, unanswered: false, ..self }
        } else {
            self
        }
    }

    pub(crate) fn exit(&self) -> Exit {
        self.exit
    }

    pub(crate) fn is_silent(&self) -> bool {
        self.silent
    }

    /// A one-line form, for warnings.
    pub(crate) fn summary(&self) -> String {
        let mut text = self.message.clone();
        for note in &self.notes {
            let _ = write!(text, "; {note}");
        }
        escape(&text)
    }

    /// The human-readable form.
    pub(crate) fn render(&self, color: bool) -> String {
        let mut text = match self.details.as_deref() {
            Some(Details::Report(report)) => return report.render(color),
            Some(Details::Parts(parts)) => parts.iter().map(|part| part.render(color) + "\n").collect(),
            None => String::new(),
        };

        let (red, bold, reset) = if color { ("\x1b[1;31m", "\x1b[1m", "\x1b[0m") } else { ("", "", "") };
        let code = if self.code.is_empty() { String::new() } else { format!("[{}]", self.code) };
        let mut lines = self.message.lines().map(escape);
        let first = lines.next().unwrap_or_default();
        let _ = writeln!(text, "{red}error{code}{reset}: {bold}{first}{reset}");

        for line in lines.chain(self.notes.iter().map(|note| escape(note))) {
            let _ = writeln!(text, "  {line}");
        }
        if let Some(help) = &self.help {
            let _ = writeln!(text, "help: {}", escape(help));
        }
        text
    }

    /// The JSON form.
    pub(crate) fn to_json(&self) -> Value {
        let base =
            || json!({ "code": self.code, "message": self.message, "notes": self.notes, "help": self.help });
        let mut error = match self.details.as_deref() {
            Some(Details::Report(report)) => report.to_json(),
            Some(Details::Parts(parts)) => {
                let mut error = base();
                error["errors"] = parts.iter().map(|part| part.to_json()["error"].take()).collect();
                error
            }
            None => base(),
        };

        error["exit"] = self.exit.number().into();
        error["idempotency_key"] = self.key.as_ref().map(ToString::to_string).into();
        json!({ "error": error })
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        // The consumer closed stdout, as `head` does.
        if error.kind() == io::ErrorKind::BrokenPipe {
            return Failure::silent(Exit::Ok);
        }

        Failure::other(error.to_string())
    }
}

impl From<berth_daemon::config::Error> for Failure {
    fn from(error: berth_daemon::config::Error) -> Failure {
        let mut failure = Failure::new(Exit::InvalidSpec, None, error.to_string());
        if let Some(cause) = std::error::Error::source(&error) {
            failure.notes.push(cause.to_string());
        }
        failure
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use berth_client::{Error, ServerFailure};

    use super::*;

    fn tried() -> Vec<ServerFailure> {
        ["a", "b"]
            .map(|host| ServerFailure {
                endpoint: format!("{host}:7070"),
                reason: "connection refused".into(),
            })
            .into()
    }

    #[test]
    fn usage_error_masks_secrets() {
        for argument in ["AccountName=a;AccountKey=SECRET", "https://a/b?sv=1&sig=SECRET"] {
            let error = clap::Command::new("berth").try_get_matches_from(["berth", argument]).unwrap_err();
            let text = Failure::from_clap(&error).render(false);
            assert!(text.contains("stdin") && !text.contains("SECRET"), "{text}");
        }
    }

    #[test]
    fn unreachable_error_lists_each_server() {
        let failure = Failure::from(Error::Unreachable { tried: tried() });
        insta::assert_snapshot!(failure.render(false), @r"
        error[E901]: cannot reach any server
          a:7070: connection refused
          b:7070: connection refused
        help: start a server with `berth dev`, or specify one with --server host:port
        ");
        assert_eq!(failure.exit().number(), 7);
        assert_eq!(failure.to_json()["error"]["code"], "E901");
    }

    #[test]
    fn no_leader_error_states_nothing_was_applied() {
        let failure = Failure::from(Error::NoLeader { tried: tried(), waited: Duration::from_secs(15) });
        let text = failure.render(false);
        assert!(
            text.starts_with("error[E902]: the cluster had no leader for 15000 ms; nothing was applied\n"),
            "{text}"
        );
        assert!(text.contains("safe to retry"), "{text}");
    }

    #[test]
    fn unknown_outcome_error_includes_idempotency_key() {
        let key = IdempotencyKey::new(*b"nightly-20260731");
        let failure = Failure::from(Error::OutcomeUnknown { key: Some(key), tried: tried() });
        let text = failure.render(false);
        assert!(
            text.starts_with("error[E904]: ") && text.contains(&format!("--idempotency-key {key}")),
            "{text}"
        );
        assert_eq!(failure.to_json()["error"]["idempotency_key"], key.to_string());
        assert_eq!(key.to_string().parse(), Ok(key));
    }

    #[test]
    fn repeated_command_never_claims_that_nothing_was_applied() {
        let key = IdempotencyKey::new(*b"nightly-20260731");
        for error in [
            Error::NoLeader { tried: tried(), waited: Duration::from_secs(15) },
            Error::Unreachable { tried: tried() },
            Error::Overloaded { message: "busy".into(), retry_after: Duration::from_secs(1) },
        ] {
            let text = Failure::from(error.clone()).with_supplied_key(key).render(false);
            assert!(text.starts_with("error[E904]: ") && !text.contains("nothing was applied"), "{text}");
            let text = Failure::from(error).after_write("cannot wait").render(false);
            assert!(!text.contains("nothing was applied") && !text.contains("safe to retry"), "{text}");
        }
    }

    #[test]
    fn escapes_control_characters_from_servers() {
        let text = Failure::new(Exit::Other, Code::Internal, "a\x1b[2Jb\nc\rd").render(false);
        assert_eq!(text, "error[E900]: a\\x1b[2Jb\n  c\\rd\n");
    }

    #[test]
    fn broken_pipe_exits_silently() {
        let failure = Failure::from(io::Error::from(io::ErrorKind::BrokenPipe));
        assert!(failure.is_silent());
        assert_eq!(failure.exit(), Exit::Ok);
    }
}
