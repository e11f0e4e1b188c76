//! Repeating intervals of ISO 8601: `R5/2026-01-31T02:00:00/P1M` has five instants at the ends of months.

use berth_types::code::Code;
use berth_types::time::Timestamp;
use jiff::Span;
use jiff::civil::{DateTime, Time};
use jiff::fmt::temporal::Pieces;
use jiff::tz::{Offset, TimeZone};

use crate::diagnostic::quote;
use crate::zone::{ClockChange, Instant, Precision};
use crate::{Mistake, wall_clock};

const DAY_MS: i64 = 86_400_000;
const EXAMPLE: &str = "write repetitions, start and period, such as `R/2026-01-31T02:00:00/P1M`";

/// Instants at multiples of a period after a start. Each is computed from the start, so the 31st is not lost when
/// a month has only 30 days.
#[derive(Debug)]
pub(crate) struct Interval {
    start: DateTime,
    zone: TimeZone,
    /// Months and days are added to what clocks show.
    months: i64,
    days: i64,
    /// This part of the period is elapsed time, and is added last.
    millis: i64,
    /// How many instants there are. `None` for no end.
    count: Option<i64>,
}

impl Interval {
    /// Reads an interval. The zone of the schedule wins over the offset in the text.
    pub(crate) fn read(text: &str, zone: Option<&TimeZone>) -> Result<Interval, Mistake> {
        let unclear = |what: &str| Mistake::unclear(format!("{} {what}", quote(text)), EXAMPLE);
        let parts: Vec<&str> = text.trim().split('/').collect();
        let [repetitions, start, period] = parts[..] else {
            return Err(unclear(if parts.len() < 3 { "has no period" } else { "has too many parts" }));
        };
        let count = repetitions.strip_prefix('R').ok_or_else(|| unclear("does not begin with `R`"))?;
        let count = match count {
            "" => None,
            digits => Some(
                digits.parse::<u32>().map_err(|_| unclear("does not begin with `R` and a number"))?.into(),
            ),
        };
        let (start, offset) =
            read_start(start).ok_or_else(|| unclear("has no start that is a date and a time"))?;
        let zone = zone.cloned().or(offset.map(Offset::to_time_zone)).unwrap_or(TimeZone::UTC);
        let (months, days, millis) = read_period(period)
            .ok_or_else(|| unclear("has no period of whole months, days, hours, minutes or seconds"))?;
        let interval = Interval { start, zone, months, days, millis, count };
        if interval.period(28) < 1000 && count.is_none_or(|count| count > 1) {
            let message = format!("{} has a period of less than a second", quote(text));
            return Err(Mistake::new(Code::ScheduleRange, message, EXAMPLE));
        }
        Ok(interval)
    }

    pub(crate) fn precision(&self) -> Precision {
        let start = self.start.time().duration_since(Time::midnight()).as_millis();
        let start = u64::try_from(start).expect("a day has fewer milliseconds");
        Precision::of(start).min(Precision::of(self.millis.unsigned_abs()))
    }

    /// The first instant after `after`. `None` when nothing follows.
    pub(crate) fn next_after(&self, after: Timestamp) -> Option<Instant> {
        let after = i64::try_from(after.0).ok()?;
        let elapsed = after - self.nth(0)?.0;
        // The length of months and changes of the clocks leave a few positions that can be the first one.
        let mut low = (elapsed - 2 * DAY_MS).checked_div(self.period(31)).unwrap_or(0).max(0);
        let mut high = (elapsed + 2 * DAY_MS).checked_div(self.period(28)).unwrap_or(0).max(0) + 1;
        while low < high {
            let middle = i64::midpoint(low, high);
            if self.nth(middle).is_none_or(|(at, _)| at > after) {
                high = middle;
            } else {
                low = middle + 1;
            }
        }
        let (at, change) = self.nth(low).filter(|_| self.count.is_none_or(|count| low < count))?;
        Some(Instant { at: Timestamp(u64::try_from(at).ok()?), change })
    }

    /// The instant at this position, in milliseconds since the Unix epoch. `None` after the year 9999.
    fn nth(&self, position: i64) -> Option<(i64, Option<ClockChange>)> {
        let months = Span::new().try_months(self.months.checked_mul(position)?).ok()?;
        let span = months.try_days(self.days.checked_mul(position)?).ok()?;
        let (at, change) = wall_clock::resolve(self.start.checked_add(span).ok()?, &self.zone)?;
        let at = at.as_millisecond().checked_add(self.millis.checked_mul(position)?)?;
        Some((at, change.filter(|_| self.millis == 0)))
    }

    /// The length of the period in milliseconds if a month has this many days.
    fn period(&self, days_of_month: i64) -> i64 {
        (self.months * days_of_month + self.days) * DAY_MS + self.millis
    }
}

/// Reads a date and a time, and their offset to UTC if there is one. A date alone means its midnight.
pub(crate) fn read_start(text: &str) -> Option<(DateTime, Option<Offset>)> {
    let pieces = Pieces::parse(text).ok().filter(|pieces| pieces.time_zone_annotation().is_none())?;
    Some((pieces.date().to_datetime(pieces.time().unwrap_or(Time::midnight())), pieces.to_numeric_offset()))
}

/// Reads a period as months, days and milliseconds. `P` alone is no time at all: it is for a single instant.
fn read_period(text: &str) -> Option<(i64, i64, i64)> {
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
