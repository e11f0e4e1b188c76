//! Errors of subcommands: their text, their JSON form and their exit codes.

use std::fmt::Write;
use std::io;
use std::path::Path;

use berth_client::RequestKey;
use berth_spec::{Code, Report, Severity, escape};
use serde_json::{Value, json};

use crate::failure::exit::Exit;

mod request;
pub(crate) mod exit;
pub(crate) mod largest_node;

/// The error of a command: what failed, why, and what to do.
#[derive(Debug)]
pub(crate) struct Failure {
    exit: Exit,
    /// The code in the catalogue; empty if the error has none.
    code: String,
    message: String,
    /// One line each.
    notes: Vec<String>,
    help: Option<String>,
    /// The key of a failed write, which makes it safe to repeat. `None` if a key does not help.
    key: Option<Box<RequestKey>>,
    details: Option<Box<Details>>,
    /// Whether to print nothing. For example, the reader of the output has ended.
    silent: bool,
}

#[derive(Debug)]
enum Details {
    /// The mistakes of a spec. They replace the message.
    Report(Report),
    /// The failures that the message sums up.
    Parts(Vec<Failure>),
}

impl Failure {
    pub(crate) fn new(exit: Exit, code: impl Into<Option<Code>>, message: impl Into<String>) -> Failure {
        Failure {
            exit,
            code: code.into().map(|code: Code| code.to_string()).unwrap_or_default(),
            message: message.into(),
            notes: Vec::new(),
            help: None,
            key: None,
            details: None,
            silent: false,
        }
    }

    /// Sums up the failures of some of `all` things. That of an only thing stays as it is.
    pub(crate) fn several(mut parts: Vec<Failure>, all: usize, message: impl Into<String>) -> Failure {
        if all == 1 && parts.len() == 1 {
            return parts.remove(0);
        }
        let exit = parts.first().map_or(Exit::Other, Failure::exit);
        let details = Some(Box::new(Details::Parts(parts)));
        Failure { details, ..Failure::new(exit, Code::Several, message) }
    }

    /// The arguments of the command line do not make sense together.
    pub(crate) fn usage(message: impl Into<String>) -> Failure {
        Failure::new(Exit::Usage, None, message)
    }

    /// An error without an exit code of its own.
    pub(crate) fn other(message: impl Into<String>) -> Failure {
        Failure::new(Exit::Other, None, message)
    }

    pub(crate) fn cannot_write(path: &Path, error: &io::Error) -> Failure {
        Failure::other(format!("cannot write {}: {error}", path.display()))
    }

    /// The command line cannot be understood.
    pub(crate) fn of_arguments(error: &clap::Error) -> Failure {
        let text = error.render().to_string();
        let mut lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
        let first = lines.next().unwrap_or_default();
        let failure = Failure::usage(first.strip_prefix("error: ").unwrap_or(first));
        lines.fold(failure, Failure::note)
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

    /// A spec that the cluster refuses. The exit code is that of the same refusal of a request.
    pub(crate) fn refused_spec(report: Report) -> Failure {
        let errors = || report.diagnostics.iter().filter(|found| found.severity == Severity::Error);
        let exit = if errors().all(|found| found.code == Code::NotVisible) {
            Exit::NotFound
        } else if errors().all(|found| found.code == Code::NeverFits) {
            Exit::QuotaOrConflict
        } else {
            Exit::InvalidSpec
        };
        Failure { exit, ..Failure::spec(report) }
    }

    /// The mistakes of a spec; `None` for another error.
    pub(crate) fn report_mut(&mut self) -> Option<&mut Report> {
        match self.details.as_deref_mut() {
            Some(Details::Report(report)) => Some(report),
            Some(Details::Parts(_)) | None => None,
        }
    }

    /// Ends with this code and prints nothing.
    pub(crate) fn silent(exit: Exit) -> Failure {
        Failure { silent: true, ..Failure::new(exit, None, "") }
    }

    #[must_use]
    pub(crate) fn help(mut self, help: impl Into<String>) -> Failure {
        self.help = Some(help.into());
        self
    }

    /// Adds a line below the message.
    #[must_use]
    pub(crate) fn note(mut self, note: impl Into<String>) -> Failure {
        self.notes.push(note.into());
        self
    }

    /// Adds the key of the failed request, unless there is one already.
    #[must_use]
    pub(crate) fn of_request(mut self, key: RequestKey) -> Failure {
        self.key.get_or_insert_with(|| Box::new(key));
        self
    }

    pub(crate) fn exit(&self) -> Exit {
        self.exit
    }

    pub(crate) fn is_silent(&self) -> bool {
        self.silent
    }

    /// The error in one line, for a warning after which the command continues.
    pub(crate) fn in_short(&self) -> String {
        let mut text = self.message.clone();
        for note in &self.notes {
            let _ = write!(text, "; {note}");
        }
        escape(&text)
    }

    /// The error for people.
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

    /// The error for programs.
    pub(crate) fn to_json(&self) -> Value {
        let own =
            || json!({ "code": self.code, "message": self.message, "notes": self.notes, "help": self.help });
        let mut error = match self.details.as_deref() {
            Some(Details::Report(report)) => report.to_json(),
            Some(Details::Parts(parts)) => {
                let mut error = own();
                error["errors"] = parts.iter().map(|part| part.to_json()["error"].take()).collect();
                error
            }
            None => own(),
        };
        error["exit"] = self.exit.number().into();
        error["key"] = self.key.as_ref().map(ToString::to_string).into();
        json!({ "error": error })
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        // The reader of the output needs no more.
        if error.kind() == io::ErrorKind::BrokenPipe {
            return Failure::silent(Exit::Ok);
        }
        Failure::other(error.to_string())
    }
}

impl From<berth_daemon::config::Error> for Failure {
    fn from(error: berth_daemon::config::Error) -> Failure {
        let mut failure = Failure::new(Exit::InvalidSpec, None, error.to_string());
        failure.notes.extend(std::error::Error::source(&error).map(ToString::to_string));
        failure
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use berth_client::{Error, Tried};

    use super::*;

    fn tried() -> Vec<Tried> {
        ["a", "b"]
            .map(|host| Tried {
                endpoint: format!("http://{host}:7070"),
                answer: "connection refused".into(),
            })
            .into()
    }

    #[test]
    fn an_unreachable_cluster_names_each_server_with_its_answer() {
        let failure = Failure::from(Error::Unreachable { tried: tried() });
        insta::assert_snapshot!(failure.render(false), @r"
        error[E501]: no server can be reached
          http://a:7070: connection refused
          http://b:7070: connection refused
        help: is a server running there? Start one with `berth dev`, or give --server host:port
        ");
        assert_eq!(failure.exit().number(), 7);
        assert_eq!(failure.to_json()["error"]["code"], "E501");
    }

    #[test]
    fn a_cluster_without_a_leader_says_that_nothing_was_applied() {
        let failure = Failure::from(Error::NoLeader { tried: tried(), waited: Duration::from_secs(15) });
        let text = failure.render(false);
        assert!(
            text.starts_with("error[E502]: the cluster had no leader for 15000 ms; nothing was applied\n"),
            "{text}"
        );
        assert!(text.contains("safe to repeat"), "{text}");
    }

    #[test]
    fn a_write_in_doubt_says_how_to_learn_what_became_of_it() {
        let key = RequestKey::new(*b"nightly-20260731");
        let failure = Failure::from(Error::OutcomeUnknown { key, tried: tried() });
        let text = failure.render(false);
        assert!(text.starts_with("error[E504]: ") && text.contains(&format!("--key {key}")), "{text}");
        assert_eq!(failure.to_json()["error"]["key"], key.to_string());
        assert_eq!(key.to_string().parse(), Ok(key));
    }

    #[test]
    fn what_servers_say_cannot_move_the_cursor() {
        let text = Failure::new(Exit::Other, Code::Internal, "a\x1b[2Jb\nc\rd").render(false);
        assert_eq!(text, "error[E500]: a\\x1b[2Jb\n  c\\rd\n");
    }

    #[test]
    fn a_reader_that_leaves_is_no_failure() {
        let failure = Failure::from(io::Error::from(io::ErrorKind::BrokenPipe));
        assert!(failure.is_silent());
        assert_eq!(failure.exit(), Exit::Ok);
    }
}
