//! ISO 8601 repeating intervals. For example, `R5/2026-01-31T02:00:00/P1M` fires at the end of the month for
//! five months.

use berth_types::code::Code;
use berth_types::time::Timestamp;
use jiff::Span;
use jiff::civil::{DateTime, Time};
use jiff::fmt::temporal::Pieces;
use jiff::tz::{Offset, TimeZone};

use crate::diagnostic::quote;
use crate::zone::{ClockChange, FireTime, Precision};
use crate::{ScheduleDiagnostic, wall_clock};

const DAY_MS: i64 = 86_400_000;
const EXAMPLE: &str = "use the format `REPETITIONS/START/PERIOD`, as in `R/2026-01-31T02:00:00/P1M`";

/// A repeating interval, which fires at multiples of a period after a start time. Each fire time is computed
/// from the start, so a 30-day month does not shift later times off the 31st.
#[derive(Debug)]
pub(crate) struct Interval {
    start: DateTime,
    zone: TimeZone,
    /// The months in the period. Months and days are added in civil (wall-clock) time.
    months: i64,
    days: i64,
    /// The time part of the period, in milliseconds. It is added last, as elapsed time.
    millis: i64,
    /// The number of repetitions, or `None` if unbounded.
    count: Option<i64>,
}

impl Interval {
    /// Parses an interval. The schedule's time zone takes precedence over an offset in the text.
    pub(crate) fn parse(text: &str, zone: Option<&TimeZone>) -> Result<Interval, ScheduleDiagnostic> {
        let invalid = |what: &str| ScheduleDiagnostic::invalid(format!("{} {what}", quote(text)), EXAMPLE);
        let parts: Vec<&str> = text.trim().split('/').collect();
        let [repetitions, start, period] = parts[..] else {
            return Err(invalid(if parts.len() < 3 { "has no period" } else { "has too many parts" }));
        };

        let count = repetitions.strip_prefix('R').ok_or_else(|| invalid("does not start with `R`"))?;
        let count = match count {
            "" => None,
            digits => {
                Some(digits.parse::<u32>().map_err(|_| invalid("has an invalid repetition count"))?.into())
            }
        };

        let (start, offset) =
            parse_start(start).ok_or_else(|| invalid("has an invalid start date or time"))?;
        let zone = zone.cloned().or(offset.map(Offset::to_time_zone)).unwrap_or(TimeZone::UTC);
        let (months, days, millis) = parse_period(period)
            .ok_or_else(|| invalid("needs a period in whole months, days, hours, minutes or seconds"))?;

        let interval = Interval { start, zone, months, days, millis, count };
        if interval.period(28) < 1000 && count.is_none_or(|count| count > 1) {
            let message = format!("{} has a period of less than a second", quote(text));
            return Err(ScheduleDiagnostic::new(Code::ScheduleRange, message, EXAMPLE));
        }
        Ok(interval)
    }

    pub(crate) fn precision(&self) -> Precision {
        let start = self.start.time().duration_since(Time::midnight()).as_millis();
        let start = u64::try_from(start).expect("a time of day fits in a u64");
        Precision::of(start).min(Precision::of(self.millis.unsigned_abs()))
    }

    /// Returns the first fire time after `after`, if any.
    pub(crate) fn next_after(&self, after: Timestamp) -> Option<FireTime> {
        let after = i64::try_from(after.0).ok()?;
        let elapsed = after - self.nth(0)?.0;

        // Month lengths and clock changes vary, so the repetition number cannot be computed directly.
        // Assuming months of 31 days gives a lower bound, and 28 days an upper one, with two days of margin
        // for changes of the UTC offset. Binary-search that range for the first repetition after `after`.
        let mut low = (elapsed - 2 * DAY_MS).checked_div(self.period(31)).unwrap_or(0).max(0);
        let mut high = (elapsed + 2 * DAY_MS).checked_div(self.period(28)).unwrap_or(0).max(0) + 1;
        if self.months == 0 && self.days == 0 && self.millis > 0 {
            // A period of elapsed time always has the same length, so there is nothing to search.
            low = (elapsed.div_euclid(self.millis) + 1).max(0);
            high = low;
        }

        while low < high {
            let middle = i64::midpoint(low, high);
            if self.nth(middle).is_none_or(|(at, _)| at > after) {
                high = middle;
            } else {
                low = middle + 1;
            }
        }

        if self.count.is_some_and(|count| low >= count) {
            return None;
        }
        let (at, change) = self.nth(low)?;
        Some(FireTime { at: Timestamp(u64::try_from(at).ok()?), change })
    }

    /// Returns the fire time of repetition number `position`, in Unix milliseconds, or `None` if it is after
    /// the year 9999.
    fn nth(&self, position: i64) -> Option<(i64, Option<ClockChange>)> {
        let months = Span::new().try_months(self.months.checked_mul(position)?).ok()?;
        let span = months.try_days(self.days.checked_mul(position)?).ok()?;
        let (at, change) = wall_clock::resolve(self.start.checked_add(span).ok()?, &self.zone)?;
        let at = at.as_millisecond().checked_add(self.millis.checked_mul(position)?)?;

        // The clock change concerns the civil time, which is not the fire time once elapsed time is added.
        let change = if self.millis == 0 { change } else { None };
        Some((at, change))
    }

    /// Returns the period in milliseconds, assuming the given month length.
    fn period(&self, days_of_month: i64) -> i64 {
        (self.months * days_of_month + self.days) * DAY_MS + self.millis
    }
}

/// Parses a date and time with an optional UTC offset. A bare date means midnight.
pub(crate) fn parse_start(text: &str) -> Option<(DateTime, Option<Offset>)> {
    let pieces = Pieces::parse(text).ok().filter(|pieces| pieces.time_zone_annotation().is_none())?;
    Some((pieces.date().to_datetime(pieces.time().unwrap_or(Time::midnight())), pieces.to_numeric_offset()))
}

/// Parses a period as `(months, days, milliseconds)`. A bare `P` is the zero period, used for a single fire
/// time.
fn parse_period(text: &str) -> Option<(i64, i64, i64)> {
    if text == "P" {
        return Some((0, 0, 0));
    }

    let span: Span = text.parse().ok().filter(|span: &Span| text.starts_with('P') && !span.is_negative())?;
    let months = i64::from(span.get_years()) * 12 + i64::from(span.get_months());
    let days = i64::from(span.get_weeks()) * 7 + i64::from(span.get_days());
    let minutes = i64::from(span.get_hours()) * 60 + span.get_minutes();
    let millis = (minutes * 60 + span.get_seconds()) * 1000 + span.get_milliseconds();
    (span.get_microseconds() == 0 && span.get_nanoseconds() == 0).then_some((months, days, millis))
}
