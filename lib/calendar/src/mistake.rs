use berth_types::code::Code;

/// What is wrong with a schedule.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Mistake {
    pub part: Part,
    pub code: Code,
    pub message: String,
    /// A way out.
    pub help: Option<String>,
}

/// The part of a [`berth_types::job_spec::When`] that is wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Part {
    /// The pattern at this position.
    Pattern(usize),
    /// The exception at this position.
    Except(usize),
    TimeZone,
    /// `not_before` and `not_after`, or all patterns together.
    Whole,
}

/// The longest text of a user that a message repeats, in characters.
const QUOTED_MAX: usize = 60;

impl Mistake {
    pub(crate) fn new(code: Code, message: impl Into<String>, help: impl Into<String>) -> Mistake {
        Mistake { part: Part::Whole, code, message: message.into(), help: Some(help.into()) }
    }

    /// A text that cannot be understood.
    pub(crate) fn unclear(message: impl Into<String>, help: impl Into<String>) -> Mistake {
        Mistake::new(Code::Schedule, message, help)
    }

    /// Says which part of the schedule is wrong.
    pub(crate) fn at(self, part: Part) -> Mistake {
        Mistake { part, ..self }
    }
}

/// Puts a text in backticks. Replaces control characters, and cuts a long text.
pub(crate) fn quote(text: &str) -> String {
    let shown: String = text.chars().take(QUOTED_MAX).collect();
    let rest = if shown.len() < text.len() { "…" } else { "" };
    format!("`{}{rest}`", shown.escape_debug())
}
