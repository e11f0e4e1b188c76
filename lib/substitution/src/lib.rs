//! Puts values into text that something else will parse, so that they cannot change its structure
//! (`docs/design/jobs.md#substitution`).
//!
//! A template's text comes from the job's author, but a parameter, an output or an event can be anything. The caller
//! names the [`Syntax`] of the text. Each value is then escaped for the place at which it stands, or refused:
//!
//! ```text
//!   syntax    template                  value     result
//!   Url       https://h/?q=VALUE        a&b       https://h/?q=a%26b
//!   Json      {"name": "VALUE"}         a"b       {"name": "a\"b"}
//!   Shell     echo VALUE                $(id)     export BERTH_VALUE_0_0='$(id)'; echo "${BERTH_VALUE_0_0}"
//!   Location  /out/VALUE/               ../other  refused
//! ```

mod code;
pub mod command;
mod config;
mod draft;
mod escape;
mod json;
mod location;
mod lucene;
mod pattern;
mod shell;
mod sql;
mod syntax;
mod url;
mod xml;
mod yaml;

pub use code::Language;
pub use escape::Escape;
pub use sql::Dialect;
pub use syntax::{Body, Syntax};

use draft::Draft;

/// A piece of a template whose variables have been looked up.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Segment {
    /// What the author has written.
    Text(String),
    Value(Value),
    /// A secret, whose value only the node receives. A raw one is never escaped.
    Secret {
        name: String,
        is_raw: bool,
    },
}

/// The value of a variable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Value {
    /// The variable, such as `params.day`, for messages.
    pub variable: String,
    /// Exactly one item if `shape` is [`Shape::Single`].
    pub items: Vec<String>,
    pub shape: Shape,
    pub origin: Origin,
    /// The job was stored by a release that substituted unquoted values as code, and may rely on that. Where such a
    /// value would now mean something else, it is refused.
    pub was_code: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Shape {
    Single,
    /// A list whose items are separated by spaces in text.
    Words,
    /// A list with `[*]`. It repeats an argument, and is one line per item in text.
    Each,
}

/// Who has chosen a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// A user, a task or an event. The value can be any text.
    Free,
    /// A user, but as a number, a boolean or JSON.
    Typed,
    /// Berth, as for a date or the run's directory.
    Berth,
    /// Anybody, and the author has asked for it to be substituted as code.
    Raw,
}

/// A piece of the result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Part {
    Text(String),
    Secret { name: String, escape: Option<Escape> },
}

/// A value that cannot stand where its variable is.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("cannot substitute `{variable}`: {}", problem.describe(variable))]
pub struct Error {
    pub variable: String,
    pub problem: Problem,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Problem {
    /// The value is part of code for which Berth cannot escape it. The text names what runs that code.
    Code(&'static str),
    /// See [`Value::was_code`].
    WasCode,
    /// The rest of a sentence that starts with "its value".
    Value(&'static str),
}

impl Problem {
    fn describe(&self, variable: &str) -> String {
        match self {
            Problem::Code(runner) => format!(
                "its value has characters that could change the code for {runner}; add \
                 `env: {{ VALUE: \"${{{variable}}}\" }}`, and let that code itself read the variable, as with \
                 `os.environ`, `awk -v` or `psql -v`, instead of pasting it into the code; or write \
                 `${{raw:{variable}}}` if the value is meant to be code"
            ),
            Problem::WasCode => format!(
                "the release that stored this job would have split or expanded its value; to upgrade the job, write \
                 `${{raw:{variable}}}` to keep that, or leave it to pass text, and apply it again; before the \
                 cluster's upgrade is finalized, put the variable in quotes or in `env` instead"
            ),
            Problem::Value(problem) => format!("its value {problem}"),
        }
    }
}

impl Value {
    /// Returns the value as one string.
    pub fn text(&self) -> String {
        match self.shape {
            Shape::Single | Shape::Words => self.items.join(" "),
            Shape::Each => self.items.iter().flat_map(|item| [item, "\n"]).collect(),
        }
    }
}

/// Returns the text with its values. It alternates between text and secrets, and starts and ends with text.
///
/// # Errors
/// Returns the first value that would change the structure of the text.
pub fn substitute(syntax: Syntax, segments: &[Segment]) -> Result<Vec<Part>, Error> {
    let mut draft = Draft::new(segments);
    syntax.escape(&mut draft);
    draft.finish()
}

/// Returns true if a value would be refused because of [`Value::was_code`], whatever else is wrong.
pub fn refuses_former_code(syntax: Syntax, segments: &[Segment]) -> bool {
    let mut draft = Draft::new(segments);
    syntax.escape(&mut draft);
    draft.holes.iter().any(|hole| hole.problem == Some(Problem::WasCode))
}
