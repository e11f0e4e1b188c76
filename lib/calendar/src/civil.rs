//! Patterns over civil time: a wall-clock date and time without a time zone.
//!
//! A cron expression is parsed into a `DaysAndTimes`, which finds the next matching date and time on a
//! calendar without daylight saving. The `wall_clock` module then converts that to an instant in the
//! schedule's zone.

use std::fmt::Debug;

use jiff::civil::{Date, DateTime, Time};

use crate::pattern::fields::CronDays;
use crate::zone::Precision;

/// A set of civil times.
pub(crate) trait CivilPattern: Debug + Send + Sync {
    /// Returns the first match at or after `from`, if any.
    fn next(&self, from: DateTime) -> Option<DateTime>;

    fn has(&self, at: DateTime) -> bool {
        self.next(at) == Some(at)
    }

    /// Returns the largest time unit of which all matching times are multiples.
    fn precision(&self) -> Precision {
        Precision::Second
    }

    /// Returns whether the pattern matches every time on the given date, at the given precision. May return
    /// `false` even if it does.
    fn has_all_of(&self, _date: Date, _precision: Precision) -> bool {
        false
    }
}

/// A successfully parsed pattern.
#[derive(Debug)]
pub(crate) struct ParsedPattern {
    pub(crate) pattern: Box<dyn CivilPattern>,
    /// Whether the pattern names fixed times of day, such as 02:30. If not, it keeps firing at regular
    /// intervals across daylight saving transitions.
    pub(crate) fixed: bool,
}

impl ParsedPattern {
    /// Wraps a pattern. It counts as having fixed times of day unless its hour or minute field starts with
    /// `*`.
    pub(crate) fn new(pattern: impl CivilPattern + 'static, hour: &str, minute: &str) -> ParsedPattern {
        let fixed = !hour.starts_with('*') && !minute.starts_with('*');
        ParsedPattern { pattern: Box::new(pattern), fixed }
    }
}

/// A pattern that matches the same times of day on every matching date.
#[derive(Debug)]
pub(crate) struct DaysAndTimes {
    pub(crate) days: CronDays,
    pub(crate) times: Times,
}

/// How many years ahead to search for a match. The Gregorian calendar repeats every 400 years, so this is
/// exhaustive.
const SEARCH_YEARS: i16 = 400;

impl CivilPattern for DaysAndTimes {
    fn next(&self, from: DateTime) -> Option<DateTime> {
        let last_year = from.year().saturating_add(SEARCH_YEARS);
        let mut date = from.date();

        // The first matching time on `date`. It is `None` if all times of the first day have passed. The loop
        // advances by a day, or by a month if the month cannot match.
        let mut time = self.times.next(from.time());
        while date.year() <= last_year {
            let next_date = if !self.days.has_month(date.first_of_month()) {
                date.last_of_month().tomorrow()
            } else if let Some(time) = time
                && self.days.has_day(date)
            {
                return Some(date.to_datetime(time));
            } else {
                date.tomorrow()
            };
            date = next_date.ok()?;
            time = self.times.next(Time::midnight());
        }
        None
    }

    fn has(&self, at: DateTime) -> bool {
        self.has_date(at.date()) && self.times.next(at.time()) == Some(at.time())
    }

    fn precision(&self) -> Precision {
        if self.times.seconds.is_only(0) { Precision::Minute } else { Precision::Second }
    }

    fn has_all_of(&self, date: Date, precision: Precision) -> bool {
        let Times { hours, minutes, seconds } = self.times;
        let has_seconds = match precision {
            Precision::Minute => seconds.contains(0),
            Precision::Second => seconds.is_full(60),
            Precision::Subsecond => false,
        };
        has_seconds && hours.is_full(24) && minutes.is_full(60) && self.has_date(date)
    }
}

impl DaysAndTimes {
    fn has_date(&self, date: Date) -> bool {
        self.days.has_month(date.first_of_month()) && self.days.has_day(date)
    }
}

/// The Cartesian product of sets of hours, minutes and seconds.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Times {
    pub(crate) hours: BitSet,
    pub(crate) minutes: BitSet,
    pub(crate) seconds: BitSet,
}

impl Times {
    /// Returns the first time at or after `from`.
    ///
    /// It tries the same minute, then a later minute of the same hour, then a later hour. Returns `None` if
    /// the day has no further match.
    fn next(self, from: Time) -> Option<Time> {
        let time = |hour, minute, second| Time::new(hour, minute, second, 0).ok();
        if self.hours.contains(from.hour()) {
            if self.minutes.contains(from.minute())
                && let Some(second) = self.seconds.next(from.second())
            {
                return time(from.hour(), from.minute(), second);
            }
            if let Some(minute) = self.minutes.next(from.minute() + 1) {
                return time(from.hour(), minute, self.seconds.next(0)?);
            }
        }
        time(self.hours.next(from.hour() + 1)?, self.minutes.next(0)?, self.seconds.next(0)?)
    }
}

/// A set of numbers from 0 to 63.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BitSet(u64);

impl BitSet {
    pub(crate) fn contains(self, number: i8) -> bool {
        self.next(number) == Some(number)
    }

    fn is_only(self, number: u8) -> bool {
        self.0 == 1 << number
    }

    /// Returns whether the set is exactly `0..end`.
    fn is_full(self, end: u8) -> bool {
        self.0 == (1 << end) - 1
    }

    /// Returns the smallest member that is at least `from`.
    fn next(self, from: i8) -> Option<i8> {
        let rest = self.0.checked_shr(from.unsigned_abs().into())?;
        let skipped = i8::try_from(rest.trailing_zeros()).ok()?;
        (rest != 0).then_some(from + skipped)
    }
}

impl FromIterator<u16> for BitSet {
    fn from_iter<I: IntoIterator<Item = u16>>(numbers: I) -> BitSet {
        BitSet(numbers.into_iter().fold(0, |set, number| set | 1 << (number % 64)))
    }
}
