//! Time zone lookup, and parsing and formatting of timestamps in a zone.

use std::fmt;

use berth_types::code::Code;
use berth_types::time::Timestamp;
use berth_types::time::date_math::DateExpression;
use berth_types::time::window::Offset;
use jiff::civil::Time;
use jiff::tz::{self, TimeZone, TimeZoneDatabase};

use crate::ScheduleDiagnostic;
use crate::diagnostic::quote;

/// No city is similar to a longer name, and comparing one with every zone takes time in proportion to its length.
const SUGGESTED_BYTES_MAX: usize = 32;

/// Looks up a time zone by name. The host's database takes precedence, because it is usually newer than the
/// bundled one.
///
/// # Errors
/// Fails if the name is unknown, suggesting a similar one.
pub fn find(name: &str) -> Result<TimeZone, ScheduleDiagnostic> {
    let found = tz::db().get(name).or_else(|_| TimeZoneDatabase::bundled().get(name));
    found.map_err(|_| {
        let help = match suggest(name) {
            Some(suggest) => format!("did you mean `{suggest}`?"),
            None => "use an IANA name such as `Europe/Berlin` or `UTC`; abbreviations such as `CST` are \
             ambiguous"
                .to_owned(),
        };
        ScheduleDiagnostic::new(Code::TimeZone, format!("unknown time zone {}", quote(name)), help)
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

/// Suggests a zone for a city name that lacks its region or has a typo.
fn suggest(name: &str) -> Option<String> {
    let city = |name: &str| name.rsplit('/').next().unwrap_or(name).to_lowercase().replace(' ', "_");
    let query = city(name);
    if query.len() > SUGGESTED_BYTES_MAX {
        return None;
    }

    let distance = |zone: &str| strsim::osa_distance(&city(zone), &query);
    let zones = TimeZoneDatabase::bundled();
    let nearest = zones.available().min_by_key(|zone| distance(zone.as_str()))?;

    // Allow one typo in four letters. Anything shorter is probably an abbreviation, not a city.
    let typos_max = query.len() / 4;
    if typos_max == 0 || distance(nearest.as_str()) > typos_max {
        return None;
    }
    Some(nearest.to_string())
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
