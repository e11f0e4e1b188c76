//! Parses a schedule pattern. Each submodule implements one syntax: Unix cron, Quartz cron,
//! ISO 8601 intervals, or a fixed interval.

pub(crate) mod every;
pub(crate) mod fields;
pub(crate) mod iso;
mod quartz;
pub(crate) mod steps;
pub(crate) mod unix;

use berth_types::code::Code;
use berth_types::job_spec::{Dst, Pattern, ScheduleOwner};
use berth_types::time::{Millis, Timestamp};
use jiff::civil::{DateTime, date};
use jiff::tz::TimeZone;

use crate::ScheduleDiagnostic;
use crate::civil::ParsedPattern;
use crate::diagnostic::quote;
use crate::wall_clock::WallClock;
use crate::zone::{FireTime, Precision};
use every::Every;
use iso::Interval;

/// A source of fire times: one parsed pattern of a schedule.
#[derive(Debug)]
pub(crate) enum Source {
    Every(Every),
    At(Timestamp),
    /// Never fires; the job runs only on request.
    Manually,
    WallClock(WallClock),
    Iso(Interval),
}

/// Cron macros such as `@daily`, and their expansions.
const MACROS: [(&str, &str); 7] = [
    ("yearly", "0 0 1 1 *"),
    ("annually", "0 0 1 1 *"),
    ("monthly", "0 0 1 * *"),
    ("weekly", "0 0 * * 0"),
    ("daily", "0 0 * * *"),
    ("midnight", "0 0 * * *"),
    ("hourly", "0 * * * *"),
];

const EPOCH: DateTime = date(1970, 1, 1).at(0, 0, 0, 0);

impl Source {
    /// Parses a pattern. `zone` is the schedule's time zone, if it has one.
    pub(crate) fn parse(
        pattern: &Pattern,
        zone: Option<&TimeZone>,
        dst: Dst,
        owner: ScheduleOwner<'_>,
    ) -> Result<Source, ScheduleDiagnostic> {
        let (text, parsed) = match pattern {
            Pattern::Every(period) => return Every::new(*period, Millis(0)).map(Source::Every),
            Pattern::At(at) => return Ok(Source::At(*at)),
            Pattern::Iso(text) => return Interval::parse(text, zone).map(Source::Iso),
            Pattern::Cron(text) | Pattern::Quartz(text) if text.starts_with('@') => {
                match parse_macro(text)? {
                    Macro::Source(source) => return Ok(source),
                    Macro::Cron(long) => (text, unix::parse(long, owner)?),
                }
            }
            Pattern::Cron(text) => (text, unix::parse(text, owner)?),
            Pattern::Quartz(text) => (text, quartz::parse(text)?),
        };
        ensure_fires(text, &parsed)?;

        let zone = zone.cloned().unwrap_or(TimeZone::UTC);
        let is_literal = dst == Dst::Literal;
        Ok(Source::WallClock(WallClock::new(parsed, zone, is_literal)))
    }

    /// Returns the first fire time after `after`, if any.
    pub(crate) fn next_after(&self, after: Timestamp) -> Option<FireTime> {
        match self {
            Source::Every(every) => Some(FireTime::plain(every.next_after(after))),
            Source::At(at) => (*at > after).then(|| FireTime::plain(*at)),
            Source::Manually => None,
            Source::WallClock(pattern) => pattern.next_after(after),
            Source::Iso(interval) => interval.next_after(after),
        }
    }

    pub(crate) fn precision(&self) -> Precision {
        match self {
            Source::Every(every) => every.precision(),
            Source::At(at) => Precision::of(at.0),
            Source::Manually => Precision::Minute,
            Source::WallClock(pattern) => pattern.precision(),
            Source::Iso(interval) => interval.precision(),
        }
    }

    /// Checks whether this pattern matches `at`, and returns `None` if not. Otherwise, returns a time up to
    /// which the pattern keeps matching every time at the given precision. The result may equal `at`.
    pub(crate) fn covers(&self, at: Timestamp, precision: Precision) -> Option<Timestamp> {
        match self {
            Source::WallClock(pattern) => pattern.covers(at, precision),
            Source::Every(_) | Source::At(_) | Source::Manually | Source::Iso(_) => {
                self.next_after(at - Millis(1)).is_some_and(|next| next.at == at).then_some(at)
            }
        }
    }
}

enum Macro {
    /// The equivalent cron expression.
    Cron(&'static str),
    Source(Source),
}

/// Parses a pattern that starts with `@`.
fn parse_macro(text: &str) -> Result<Macro, ScheduleDiagnostic> {
    let (word, rest) = text.trim().split_once(' ').unwrap_or((text.trim(), ""));
    let word = word.trim_start_matches('@').to_lowercase();
    if rest.is_empty()
        && let Some((_, long)) = MACROS.iter().find(|(short, _)| *short == word)
    {
        return Ok(Macro::Cron(long));
    }

    Ok(Macro::Source(match (&*word, rest) {
        ("every", period) => Source::Every(Every::parse(period.trim())?),
        ("at", instant) => Source::At(parse_timestamp(instant.trim())?),
        ("manually", "") => Source::Manually,
        ("reboot", _) => {
            let help = "a schedule cannot be triggered when a node boots";
            return Err(ScheduleDiagnostic::invalid("`@reboot` is not supported in a cluster", help));
        }
        _ => {
            let help = "use @yearly, @monthly, @weekly, @daily, @hourly, `@every 90m`, `@at \
             2026-01-31T02:00:00Z` or @manually";
            return Err(ScheduleDiagnostic::invalid(
                format!("{} is not a valid schedule", quote(text)),
                help,
            ));
        }
    }))
}

fn parse_timestamp(text: &str) -> Result<Timestamp, ScheduleDiagnostic> {
    let instant = text.parse::<jiff::Timestamp>().ok();
    let millis = instant.and_then(|instant| u64::try_from(instant.as_millisecond()).ok());
    millis.map(Timestamp).ok_or_else(|| {
        let message = format!("{} is not a valid timestamp after 1970", quote(text));
        ScheduleDiagnostic::invalid(
            message,
            "use a date, a time and a UTC offset, such as `@at 2026-01-31T02:00:00Z`",
        )
    })
}

/// Rejects a pattern that matches no date, such as February 30.
fn ensure_fires(text: &str, parsed: &ParsedPattern) -> Result<(), ScheduleDiagnostic> {
    if parsed.pattern.next(EPOCH).is_some() {
        return Ok(());
    }

    let message = format!("{} never fires: no date matches all of its fields", quote(text));
    let help = "February has 28 or 29 days; April, June, September and November have 30";
    Err(ScheduleDiagnostic::new(Code::ScheduleRange, message, help))
}
