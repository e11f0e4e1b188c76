//! Terminal output: data goes to stdout, everything else to stderr. The submodules format tables, units and progress.

pub(crate) mod live_display;
pub(crate) mod run_progress;
pub(crate) mod table;
pub(crate) mod terminal;
pub(crate) mod units;
pub(crate) mod words;

use std::io::{self, IsTerminal, Write};

use serde_json::Value;

use crate::failure::Failure;
use crate::failure::exit::Exit;

/// The form of what is printed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub(crate) enum Format {
    /// For people.
    #[default]
    Table,
    /// For programs: JSON documents, errors too.
    Json,
}

/// Prints in the requested form.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Output {
    pub(crate) format: Format,
}

impl Output {
    /// Prints data, as a table or text or as one JSON document. For most verbs this is their successful end.
    pub(crate) fn data(
        self,
        table: impl FnOnce() -> String,
        json: impl FnOnce() -> Value,
    ) -> Result<Exit, Failure> {
        let text = match self.format {
            Format::Table => table(),
            Format::Json => format!("{:#}\n", json()),
        };
        self.raw(text.as_bytes())?;
        Ok(Exit::Ok)
    }

    /// Prints one of many JSON documents, in one line.
    pub(crate) fn json_line(self, json: &Value) -> Result<(), Failure> {
        self.raw(format!("{json}\n").as_bytes())
    }

    /// Writes bytes to stdout as they are.
    pub(crate) fn raw(self, bytes: &[u8]) -> Result<(), Failure> {
        let mut stdout = io::stdout().lock();
        stdout.write_all(bytes)?;
        Ok(stdout.flush()?)
    }

    /// Prints a message for people to stderr. Prints nothing with JSON output, because programs read only the
    /// document.
    pub(crate) fn say(self, text: &str) {
        if !self.is_json() {
            say(text);
        }
    }

    /// Prints a warning for people to stderr. With JSON output, the document must contain the warning
    /// instead.
    pub(crate) fn warn(self, text: &str) {
        if !self.is_json() {
            warn(text);
        }
    }

    pub(crate) fn is_json(self) -> bool {
        self.format == Format::Json
    }

    /// Prints why the command failed.
    pub(crate) fn fail(self, failure: &Failure) {
        if failure.is_silent() {
            return;
        }
        let text = match self.format {
            Format::Table => failure.render(color()),
            Format::Json => format!("{:#}\n", failure.to_json()),
        };
        to_stderr(&text);
    }
}

/// Prints a message to stderr. Ignores errors, because there is no other place for it.
pub(crate) fn say(text: &str) {
    to_stderr(&format!("{text}\n"));
}

/// Prints a warning to stderr.
pub(crate) fn warn(text: &str) {
    let (yellow, reset) = if color() { ("\x1b[1;33m", "\x1b[0m") } else { ("", "") };
    to_stderr(&format!("{yellow}warning{reset}: {text}\n"));
}

/// Whether to use colours on stderr.
pub(crate) fn color() -> bool {
    io::stderr().is_terminal() && wants_colors()
}

/// Whether to use colours on stdout.
pub(crate) fn stdout_has_colors() -> bool {
    io::stdout().is_terminal() && wants_colors()
}

fn wants_colors() -> bool {
    std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
}

/// Writes to stderr, without a new line.
pub(crate) fn to_stderr(text: &str) {
    let _ = io::stderr().lock().write_all(text.as_bytes());
}
