//! Errors and warnings about schedules.

use berth_types::code::Code;
use berth_types::job_spec::{Pattern, When};

use crate::pattern::fields::{self, DAY, WEEKDAY};
use crate::pattern::iso;
use crate::zone;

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

/// Finds what is legal in a schedule, and perhaps not meant.
pub fn warnings(when: &When) -> Vec<Mistake> {
    let warn = |pattern: &Pattern| match pattern {
        Pattern::Cron(text) => two_days(text),
        Pattern::Iso(text) => two_offsets(text, &when.timezone),
        Pattern::Every(_) | Pattern::At(_) | Pattern::Quartz(_) | Pattern::Calendar(_) => None,
    };
    let found = |patterns: &[Pattern], part: fn(usize) -> Part| {
        let found = patterns.iter().enumerate();
        found.filter_map(|(at, pattern)| Some(warn(pattern)?.at(part(at)))).collect::<Vec<Mistake>>()
    };
    [found(&when.patterns, Part::Pattern), found(&when.except, Part::Except)].concat()
}

/// Steps in one day field beside another day field. Some programs join these by "and".
fn two_days(text: &str) -> Option<Mistake> {
    let fields = fields::split(text).ok()?;
    let (day, weekday) = (&fields[DAY], &fields[WEEKDAY]);
    // A weekday with a plus is joined by "and" here, too.
    let is_clear = |field: &str| matches!(field, "*" | "?") || field.starts_with('+');
    if is_clear(day) || is_clear(weekday) || !(day.starts_with("*/") || weekday.starts_with("*/")) {
        return None;
    }
    let message = format!("{} runs on each day that matches one of its two day fields", quote(text));
    let help = format!("if a day must match both, write `+{weekday}` as the weekday");
    Some(Mistake::new(Code::Schedule, message, help))
}

/// A start with an offset that the time zone of the schedule does not have then.
fn two_offsets(text: &str, name: &str) -> Option<Mistake> {
    let start = text.split('/').nth(1)?;
    let (start, offset) = iso::read_start(start)?;
    let zone = zone::find(name).ok()?;
    let there = zone.to_offset(zone.to_timestamp(start).ok()?);
    if there == offset? {
        return None;
    }
    let message = format!("the start of {} is meant in {name}, and its offset is ignored", quote(text));
    Some(Mistake::new(Code::TimeZone, message, "remove the offset, or the time zone of the schedule"))
}
