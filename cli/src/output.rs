//! Terminal output: data goes to stdout, everything else to stderr. The submodules format tables and units.

pub(crate) mod table;
pub(crate) mod terminal;
pub(crate) mod units;
pub(crate) mod labels;

use std::io::{self, IsTerminal, Write};

use serde_json::Value;

use crate::failure::Failure;
use crate::failure::exit::Exit;

/// The output format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub(crate) enum Format {
    /// Human-readable tables and text
    #[default]
    Table,
    /// JSON documents, including errors
    Json,
}

/// Prints in the selected format.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Output {
    pub(crate) format: Format,
}

impl Output {
    /// Prints a command's result, as text or as one JSON document. Returns `Exit::Ok`, so most commands can
    /// end with this call.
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

    /// Prints one line of JSON Lines output.
    pub(crate) fn json_line(self, json: &Value) -> Result<(), Failure> {
        self.raw(format!("{json}\n").as_bytes())
    }

    /// Writes bytes to stdout unchanged.
    pub(crate) fn raw(self, bytes: &[u8]) -> Result<(), Failure> {
        let mut stdout = io::stdout().lock();
        stdout.write_all(bytes)?;
        Ok(stdout.flush()?)
    }

    /// Prints an informational message to stderr. Suppressed with JSON output.
    pub(crate) fn info(self, text: &str) {
        if !self.is_json() {
            info(text);
        }
    }

    /// Prints a warning to stderr. Suppressed with JSON output, where the document must include the warning
    /// instead.
    pub(crate) fn warn(self, text: &str) {
        if !self.is_json() {
            warn(text);
        }
    }

    pub(crate) fn is_json(self) -> bool {
        self.format == Format::Json
    }

    /// Prints a command's error to stderr.
    pub(crate) fn print_error(self, failure: &Failure) {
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

/// Prints a message to stderr. Write errors are ignored, because there is nowhere to report them.
pub(crate) fn info(text: &str) {
    to_stderr(&format!("{text}\n"));
}

/// Prints a warning to stderr.
pub(crate) fn warn(text: &str) {
    let (yellow, reset) = if color() { ("\x1b[1;33m", "\x1b[0m") } else { ("", "") };
    to_stderr(&format!("{yellow}warning{reset}: {text}\n"));
}

/// Returns true if stderr should be colored.
pub(crate) fn color() -> bool {
    io::stderr().is_terminal() && colors_enabled()
}

/// Returns true if stdout should be colored.
pub(crate) fn stdout_has_colors() -> bool {
    io::stdout().is_terminal() && colors_enabled()
}

fn colors_enabled() -> bool {
    std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
}

/// Writes to stderr without a trailing newline.
pub(crate) fn to_stderr(text: &str) {
    let _ = io::stderr().lock().write_all(text.as_bytes());
}
