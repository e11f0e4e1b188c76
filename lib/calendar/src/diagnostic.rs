//! Errors and warnings about schedules.
//!
//! This crate does not see the text of a job spec. A diagnostic names a `Part` of the schedule instead, which
//! the spec parser maps to a line and column.

use berth_types::code::Code;
use berth_types::job_spec::{Pattern, Recurrence};
use berth_types::time::Millis;

use crate::pattern::fields::{self, DAY, SECOND, WEEKDAY};
use crate::pattern::{every, iso, steps};
use crate::zone;

/// An error or warning about a schedule.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct ScheduleDiagnostic {
    pub part: Part,
    pub code: Code,
    pub message: String,
    /// A suggested fix.
    pub help: Option<String>,
}

/// The part of a [`berth_types::job_spec::Recurrence`] that a diagnostic refers to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Part {
    /// The pattern at this index in `patterns`.
    Pattern(usize),
    /// The exception at this index in `except`.
    Except(usize),
    TimeZone,
    /// The schedule as a whole: its `not_before` and `not_after` bounds, or the combination of all patterns.
    Whole,
}

/// The maximum number of characters of user input quoted in a message.
const QUOTED_MAX: usize = 60;

impl ScheduleDiagnostic {
    pub(crate) fn new(code: Code, message: impl Into<String>, help: impl Into<String>) -> ScheduleDiagnostic {
        ScheduleDiagnostic { part: Part::Whole, code, message: message.into(), help: Some(help.into()) }
    }

    /// Creates a syntax error.
    pub(crate) fn invalid(message: impl Into<String>, help: impl Into<String>) -> ScheduleDiagnostic {
        ScheduleDiagnostic::new(Code::Schedule, message, help)
    }

    /// Sets the part of the schedule that the diagnostic refers to.
    pub(crate) fn at(self, part: Part) -> ScheduleDiagnostic {
        ScheduleDiagnostic { part, ..self }
    }
}

/// Wraps `text` in backticks, escaping control characters and truncating long input.
pub(crate) fn quote(text: &str) -> String {
    let shown: String = text.chars().take(QUOTED_MAX).collect();
    let rest = if shown.len() < text.len() { "…" } else { "" };
    format!("`{}{rest}`", shown.escape_debug())
}

/// Returns warnings about constructs that are valid but probably unintended.
pub fn warnings(when: &Recurrence) -> Vec<ScheduleDiagnostic> {
    diagnose_patterns(when, |pattern| match pattern {
        Pattern::Every(period) => warn_ignored_zone(*period, &when.timezone),
        Pattern::Cron(text) | Pattern::Quartz(text) if text.starts_with('@') => {
            let period = every::parse_duration(text.strip_prefix("@every")?.trim()).ok()?;
            warn_ignored_zone(period, &when.timezone)
        }
        Pattern::Cron(text) => warn_leading_seconds(text)
            .or_else(|| warn_ambiguous_days(text))
            .or_else(|| steps::warn_uneven(text)),
        Pattern::Quartz(text) => steps::warn_uneven(text),
        Pattern::Iso(text) => warn_conflicting_offset(text, &when.timezone),
        Pattern::At(_) => None,
    })
}

/// Returns what `diagnose` finds in each pattern and exception.
pub(crate) fn diagnose_patterns(
    when: &Recurrence,
    diagnose: impl Fn(&Pattern) -> Option<ScheduleDiagnostic>,
) -> Vec<ScheduleDiagnostic> {
    let mut found = Vec::new();
    for (index, pattern) in when.patterns.iter().enumerate() {
        if let Some(diagnostic) = diagnose(pattern) {
            found.push(diagnostic.at(Part::Pattern(index)));
        }
    }
    for (index, exception) in when.except.iter().enumerate() {
        if let Some(diagnostic) = diagnose(exception) {
            found.push(diagnostic.at(Part::Except(index)));
        }
    }
    found
}

/// Warns if an expression steps through seconds here, but through minutes in Nomad, whose sixth field is the year.
fn warn_leading_seconds(text: &str) -> Option<ScheduleDiagnostic> {
    let written: Vec<&str> = text.split_whitespace().collect();
    if written.len() != 6 || written[WEEKDAY] != "*" || !written[SECOND].contains('/') {
        return None;
    }

    let message = format!("{} has six fields, so {} counts seconds", quote(text), quote(written[SECOND]));
    let help = "if the last field is the year, as in Nomad, remove it; for seconds, add a seventh field `*`";
    Some(ScheduleDiagnostic::invalid(message, help))
}

/// Warns if an interval of whole hours seems to start at local midnight, but does not. Intervals are aligned in UTC.
///
/// For example, `every: 24h` in Europe/Berlin fires at 01:00 in winter and at 02:00 in summer. There is no
/// warning if the zone's offsets are multiples of the period, because both alignments then give the same
/// times.
fn warn_ignored_zone(period: Millis, name: &str) -> Option<ScheduleDiagnostic> {
    const HOUR_MS: u64 = 3_600_000;
    // This crate has no clock, so January 1 and July 1, 2026 stand for winter and summer.
    const SEASONS: [jiff::Timestamp; 2] =
        [jiff::Timestamp::constant(1_767_225_600, 0), jiff::Timestamp::constant(1_782_864_000, 0)];

    if name.is_empty() || !period.0.is_multiple_of(HOUR_MS) {
        return None;
    }

    let replacement = match period.0 / HOUR_MS {
        1 => "cron: \"0 * * * *\"".to_owned(),
        hours @ (2 | 3 | 4 | 6 | 8 | 12) => format!("cron: \"0 */{hours} * * *\""),
        24 => "cron: \"0 0 * * *\"".to_owned(),
        // These keep the days of the interval, which counts from Thursday, January 1, 1970.
        168 => "cron: \"0 0 * * THU\"".to_owned(),
        hours if hours.is_multiple_of(24) => format!("iso: R/1970-01-01T00:00:00/P{}D", hours / 24),
        // Other intervals have no fixed times of day in any zone.
        _ => return None,
    };

    let zone = zone::find(name).ok()?;
    let offsets_ms = SEASONS.map(|at| u64::from(zone.to_offset(at).seconds().unsigned_abs()) * 1000);
    if offsets_ms.iter().all(|offset| offset.is_multiple_of(period.0)) {
        return None;
    }

    let message = format!("an interval of {period} counts from midnight in UTC, not in {name}");
    Some(ScheduleDiagnostic::new(Code::TimeZone, message, format!("for local times, use `{replacement}`")))
}

/// Warns if both the day of the month and the weekday are restricted, and one of them has a step. Berth
/// combines the two fields with OR, but some cron implementations use AND.
fn warn_ambiguous_days(text: &str) -> Option<ScheduleDiagnostic> {
    let fields = fields::split(text).ok()?;
    let day = &fields[DAY];
    let weekday = &fields[WEEKDAY];

    // A leading `+` on the weekday explicitly selects AND.
    let is_unambiguous = |field: &str| matches!(field, "*" | "?") || field.starts_with('+');
    let has_step = day.starts_with("*/") || weekday.starts_with("*/");
    if is_unambiguous(day) || is_unambiguous(weekday) || !has_step {
        return None;
    }

    let message = format!("{} runs on every day that matches either of its two day fields", quote(text));
    let help = format!("to require both, use `+{weekday}` as the weekday");
    Some(ScheduleDiagnostic::new(Code::Schedule, message, help))
}

/// Warns if an interval's start has an offset that differs from the schedule's time zone.
fn warn_conflicting_offset(text: &str, name: &str) -> Option<ScheduleDiagnostic> {
    let start = text.split('/').nth(1)?;
    let (start, offset) = iso::parse_start(start)?;
    let zone = zone::find(name).ok()?;
    let zone_offset = zone.to_offset(zone.to_timestamp(start).ok()?);
    if zone_offset == offset? {
        return None;
    }

    let message = format!("the start of {} is interpreted in {name}, and its offset is ignored", quote(text));
    Some(ScheduleDiagnostic::new(
        Code::TimeZone,
        message,
        "remove either the offset or the schedule's time zone",
    ))
}
