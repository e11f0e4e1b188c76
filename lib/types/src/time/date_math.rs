//! Offsets, truncation and formats for a run's logical date, such as `run.date-1M/M:%Y%m%d`. The operators are those
//! of date math in Grafana and Elasticsearch, and the formats are those of `strftime(3)`.
//!
//! The logical date is the scheduled time that a run stands for. Operations apply from left to right, in the
//! run's time zone. For 2026-03-15, the example subtracts a month (`-1M`), rounds down to the start of that
//! month (`/M`), and prints `20260201`.

use std::fmt;

use jiff::tz::TimeZone;
use jiff::{SignedDuration, Span, ZonedDateTime};

use crate::encoding::canonical::canonical;
use crate::time::Timestamp;

const OPERATIONS_MAX: usize = 8;
const FORMAT_BYTES_MAX: usize = 100;
/// The specifiers that depend on no locale and have a short result.
const SPECIFIERS: &str = "YyqmdejHIMSpFTGVuwaAbBzZs%";

const DATE: &str = "run.date";
const LOGICAL_DATE: &str = "run.logical_date";

/// A time that is derived from the logical date. The default is plain `run.date`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct DateExpression {
    /// True for `run.logical_date`, whose default format is RFC 3339 in UTC instead of the local date.
    has_time: bool,
    operations: Vec<Operation>,
    format: Option<String>,
}

canonical!(DateExpression { 1: has_time, 2: operations, 3: format });

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Operation {
    Add { amount: i32, unit: Unit },
    Truncate(Unit),
}

canonical!(enum Operation { 1: Add { 1: amount, 2: unit }, 2: Truncate(unit) });

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Unit {
    Year,
    Quarter,
    Month,
    Week,
    Day,
    Hour,
    Minute,
    Second,
}

canonical!(enum Unit { 1: Year, 2: Quarter, 3: Month, 4: Week, 5: Day, 6: Hour, 7: Minute, 8: Second });

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error(
        "write up to {OPERATIONS_MAX} offsets such as `-7d` or truncations such as `/w`, and then a format such as \
         `:%Y%m%d`; the units are y, Q, M, w, d, h, m and s"
    )]
    Syntax,
    #[error("write `M` for months, or use `run.logical_date` for minutes")]
    MinutesOfDate,
    #[error(
        "use a format of at most {FORMAT_BYTES_MAX} bytes, such as `%Y%m%d`, with one of `{SPECIFIERS}` after each `%`"
    )]
    Format,
}

impl DateExpression {
    /// Parses a variable. Returns `None` if it does not refer to the logical date.
    pub fn parse(text: &str) -> Option<Result<DateExpression, Error>> {
        let rest = text.strip_prefix(DATE).or_else(|| text.strip_prefix(LOGICAL_DATE))?.trim_start();
        let has_time = text.starts_with(LOGICAL_DATE);
        rest.starts_with(['+', '-', '/', ':', '|']).then(|| DateExpression::parse_suffix(rest, has_time))
    }

    /// Like [`DateExpression::parse`], but also accepts plain `run.date` and `run.logical_date`.
    pub(crate) fn parse_any(text: &str) -> Option<DateExpression> {
        match text {
            DATE | LOGICAL_DATE => {
                Some(DateExpression { has_time: text == LOGICAL_DATE, ..DateExpression::default() })
            }
            _ => DateExpression::parse(text)?.ok(),
        }
    }

    fn parse_suffix(text: &str, has_time: bool) -> Result<DateExpression, Error> {
        let (math, format) = text.split_once(':').map_or((text, None), |(math, format)| (math, Some(format)));

        // Each operation ends with the letter of its unit.
        let terms = math.trim_end().split_inclusive(char::is_alphabetic).take(OPERATIONS_MAX + 1);
        let operations: Vec<_> = terms.map(Operation::parse).collect::<Option<_>>().ok_or(Error::Syntax)?;
        if operations.len() > OPERATIONS_MAX {
            return Err(Error::Syntax);
        }

        // In `run.date-1m`, the user most likely means a month, but `m` stands for minutes.
        if !has_time && math.contains(Unit::Minute.letter()) {
            return Err(Error::MinutesOfDate);
        }
        if !format.is_none_or(is_format) {
            return Err(Error::Format);
        }
        Ok(DateExpression { has_time, operations, format: format.map(str::to_owned) })
    }

    /// Returns true if the result is the logical date moved by some amount, without truncation or a format.
    pub fn is_offset(&self) -> bool {
        let only_adds = self.operations.iter().all(|operation| matches!(operation, Operation::Add { .. }));
        self.has_time && only_adds && self.format.is_none()
    }

    /// Evaluates the expression. Returns `None` if the result is outside the years 0 to 9999.
    pub fn render(&self, logical_date: Timestamp, zone: &TimeZone) -> Option<String> {
        let start = logical_date.in_zone(zone)?;
        let time = self.operations.iter().try_fold(start, |time, operation| operation.apply(&time)).ok()?;
        if time.year() < 0 {
            return None;
        }

        match &self.format {
            Some(format) => jiff::fmt::strtime::format(format, &time).ok(),
            None if !self.has_time => Some(time.date().to_string()),
            None if time.millisecond() == 0 => Some(time.timestamp().to_string()),
            None => Some(format!("{:.3}", time.timestamp())),
        }
    }

    /// Like [`DateExpression::render`], in UTC.
    pub fn render_utc(&self, logical_date: Timestamp) -> Option<String> {
        self.render(logical_date, &TimeZone::UTC)
    }
}

/// Returns whether a format is short enough, and has at least one specifier and only supported ones.
fn is_format(format: &str) -> bool {
    let is_specifier = |text: &str| {
        text.starts_with(":z")
            || text.strip_prefix('-').unwrap_or(text).starts_with(|c| SPECIFIERS.contains(c))
    };
    let unescaped = format.replace("%%", "");
    format.len() <= FORMAT_BYTES_MAX
        && unescaped.contains('%')
        && unescaped.split('%').skip(1).all(is_specifier)
}

impl Operation {
    fn parse(text: &str) -> Option<Operation> {
        let (operator, rest) = text.trim_start().split_at_checked(1)?;
        let (digits, unit) =
            Unit::ALL.into_iter().find_map(|unit| Some((rest.strip_suffix(unit.letter())?, unit)))?;

        match (operator, digits.trim_start()) {
            ("/", "") => Some(Operation::Truncate(unit)),
            ("+" | "-", digits) => {
                Some(Operation::Add { amount: format!("{operator}{digits}").parse().ok()?, unit })
            }
            _ => None,
        }
    }

    fn apply(self, time: &ZonedDateTime) -> Result<ZonedDateTime, jiff::Error> {
        match self {
            Operation::Add { amount, unit } => time.checked_add(unit.span(amount.into())?),
            Operation::Truncate(unit) => unit.start(time),
        }
    }
}

impl Unit {
    const ALL: [Unit; 8] = [
        Unit::Year,
        Unit::Quarter,
        Unit::Month,
        Unit::Week,
        Unit::Day,
        Unit::Hour,
        Unit::Minute,
        Unit::Second,
    ];

    fn letter(self) -> char {
        match self {
            Unit::Year => 'y',
            Unit::Quarter => 'Q',
            Unit::Month => 'M',
            Unit::Week => 'w',
            Unit::Day => 'd',
            Unit::Hour => 'h',
            Unit::Minute => 'm',
            Unit::Second => 's',
        }
    }

    fn span(self, amount: i64) -> Result<Span, jiff::Error> {
        let span = Span::new();
        match self {
            Unit::Year => span.try_years(amount),
            Unit::Quarter => span.try_months(3 * amount),
            Unit::Month => span.try_months(amount),
            Unit::Week => span.try_weeks(amount),
            Unit::Day => span.try_days(amount),
            Unit::Hour => span.try_hours(amount),
            Unit::Minute => span.try_minutes(amount),
            Unit::Second => span.try_seconds(amount),
        }
    }

    /// Returns the start of the period that contains `time`.
    fn start(self, time: &ZonedDateTime) -> Result<ZonedDateTime, jiff::Error> {
        // When daylight saving time ends, a local time such as 02:00 occurs twice. Subtracting the elapsed
        // seconds, instead of setting the clock fields, stays within the same occurrence.
        let rewind = |seconds| time.checked_sub(SignedDuration::new(seconds, time.subsec_nanosecond()));
        let date = time.date();
        let first_day = match self {
            Unit::Year => date.first_of_year(),
            Unit::Quarter => date.with().month(date.month() - (date.month() - 1) % 3).day(1).build()?,
            Unit::Month => date.first_of_month(),
            Unit::Week => date.checked_sub(Unit::Day.span(date.weekday().to_monday_zero_offset().into())?)?,
            Unit::Day => date,
            Unit::Hour => return rewind(60 * i64::from(time.minute()) + i64::from(time.second())),
            Unit::Minute => return rewind(time.second().into()),
            Unit::Second => return rewind(0),
        };
        first_day.to_zoned_datetime(time.time_zone().clone())
    }
}

impl fmt::Display for DateExpression {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.has_time { LOGICAL_DATE } else { DATE })?;
        for operation in &self.operations {
            match operation {
                Operation::Add { amount, unit } => write!(f, "{amount:+}{}", unit.letter())?,
                Operation::Truncate(unit) => write!(f, "/{}", unit.letter())?,
            }
        }
        self.format.iter().try_for_each(|format| write!(f, ":{format}"))
    }
}
