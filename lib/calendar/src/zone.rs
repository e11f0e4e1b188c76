//! Time zone lookup, and parsing and formatting of timestamps in a zone.

mod advice;

use std::fmt;

use berth_types::code::Code;
use berth_types::time::Timestamp;
use berth_types::time::date_math::DateExpression;
use berth_types::time::window::Offset;
use jiff::civil::Time;
use jiff::tz::{self, TimeZone, TimeZoneDatabase};

use crate::ScheduleDiagnostic;
use crate::diagnostic::quote;

/// Looks up a time zone by name. The host's database takes precedence, because it is usually newer than the
/// bundled one.
///
/// # Errors
/// Fails if the name is unknown. The help names a zone only if the name can mean no other.
pub fn find(name: &str) -> Result<TimeZone, ScheduleDiagnostic> {
    let found = tz::db().get(name).or_else(|_| TimeZoneDatabase::bundled().get(name));
    found.map_err(|_| {
        ScheduleDiagnostic::new(
            Code::TimeZone,
            format!("unknown time zone {}", quote(name)),
            advice::help(name),
        )
    })
}

/// Evaluates a date expression in the named zone. Falls back to UTC if the name is empty or unknown.
pub fn format_date(name: &str, logical_date: Timestamp, expression: &DateExpression) -> Option<String> {
    let zone = if name.is_empty() { None } else { find(name).ok() };
    expression.render(logical_date, &zone.unwrap_or(TimeZone::UTC))
}

/// Returns a zone's UTC offsets from 1970 to 2100. The last one applies indefinitely.
///
/// # Errors
/// See [`find`].
pub fn offsets(name: &str) -> Result<Vec<Offset>, ScheduleDiagnostic> {
    const YEAR_2100_MS: u64 = 4_102_444_800_000;
    let zone = find(name)?;
    let first = jiff::Timestamp::UNIX_EPOCH;

    let mut offsets = vec![(Timestamp(0), zone.to_offset(first).seconds())];
    for change in zone.following(first) {
        let from_ms = change.timestamp().as_millisecond().unsigned_abs();
        if from_ms >= YEAR_2100_MS {
            break;
        }
        offsets.push((Timestamp(from_ms), change.offset().seconds()));
    }
    Ok(offsets)
}

/// A time at which a schedule fires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FireTime {
    pub at: Timestamp,
    /// Set if a clock change affects this time.
    pub change: Option<ClockChange>,
}

/// The largest time unit that evenly divides all of a pattern's times.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Precision {
    Subsecond,
    Second,
    Minute,
}

impl Precision {
    /// Returns the precision of a time given in milliseconds.
    pub(crate) fn of(millis: u64) -> Precision {
        if millis.is_multiple_of(60_000) {
            Precision::Minute
        } else if millis.is_multiple_of(1000) {
            Precision::Second
        } else {
            Precision::Subsecond
        }
    }
}

/// The effect of a clock change that skips or repeats a time of day.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClockChange {
    /// The time is skipped, and the job fires at `instead`.
    Skipped { time: Time, instead: Time },
    /// The first occurrence of a repeated time.
    First(Time),
    /// The second occurrence of a repeated time.
    Second(Time),
}

impl FireTime {
    pub(crate) fn plain(at: Timestamp) -> FireTime {
        FireTime { at, change: None }
    }
}

impl fmt::Display for ClockChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ClockChange::Skipped { time, instead } => {
                write!(
                    f,
                    "{} does not exist on this day: runs at {}",
                    format_time(*time),
                    format_time(*instead)
                )
            }
            ClockChange::First(time) => {
                write!(f, "{} occurs twice on this day: runs at the first occurrence", format_time(*time))
            }
            ClockChange::Second(time) => {
                write!(
                    f,
                    "{} occurs twice on this day: also runs at the second occurrence",
                    format_time(*time)
                )
            }
        }
    }
}

/// Formats a time of day, omitting zero seconds.
fn format_time(time: Time) -> String {
    let text = time.to_string();
    text.strip_suffix(":00").map(str::to_owned).unwrap_or(text)
}
