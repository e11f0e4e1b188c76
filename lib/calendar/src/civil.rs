//! Patterns on civil time: the date and the time that a clock on the wall shows, without a time zone.

use std::fmt::Debug;

use jiff::civil::{Date, DateTime, Time};

use crate::zone::Precision;

/// A pattern on civil time.
pub(crate) trait CivilPattern: Debug + Send + Sync {
    /// The first date and time of the pattern that is not before `from`. `None` when nothing follows.
    fn next(&self, from: DateTime) -> Option<DateTime>;

    fn has(&self, at: DateTime) -> bool {
        self.next(at) == Some(at)
    }

    /// That of its times.
    fn precision(&self) -> Precision {
        Precision::Second
    }

    /// True if the pattern has every time of this precision on a day. It may also say false if it does not know.
    fn has_all_of(&self, _date: Date, _precision: Precision) -> bool {
        false
    }
}

/// A text that is understood.
#[derive(Debug)]
pub(crate) struct Understood {
    pub(crate) pattern: Box<dyn CivilPattern>,
    /// The pattern names fixed times of the day. Otherwise it follows the elapsed time when clocks are changed.
    pub(crate) fixed: bool,
}

impl Understood {
    /// The texts of hour and minute decide whether the pattern names fixed times: a `*` at the beginning of one
    /// means that it does not.
    pub(crate) fn new(pattern: impl CivilPattern + 'static, hour: &str, minute: &str) -> Understood {
        let fixed = !hour.starts_with('*') && !minute.starts_with('*');
        Understood { pattern: Box::new(pattern), fixed }
    }
}

/// Decides which days a pattern has.
pub(crate) trait Days: Debug + Send + Sync {
    /// False if no day of the month can be one.
    fn has_month(&self, first: Date) -> bool;
    fn has_day(&self, date: Date) -> bool;
}

/// The same times on certain days.
#[derive(Debug)]
pub(crate) struct DaysAndTimes<D> {
    pub(crate) days: D,
    pub(crate) times: Times,
}

/// Weekdays and lengths of months repeat after 400 years, so a search over that time misses nothing.
const SEARCHED_YEARS: i16 = 400;

impl<D: Days> CivilPattern for DaysAndTimes<D> {
    fn next(&self, from: DateTime) -> Option<DateTime> {
        let last_year = from.year().saturating_add(SEARCHED_YEARS);
        let (mut date, mut time) = (from.date(), self.times.next(from.time()));
        while date.year() <= last_year {
            let next_date = if !self.days.has_month(date.first_of_month()) {
                date.last_of_month().tomorrow()
            } else if let Some(time) = time.filter(|_| self.days.has_day(date)) {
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
            Precision::Minute => seconds.has(0),
            Precision::Second => seconds.has_all(60),
            Precision::Finer => false,
        };
        has_seconds && hours.has_all(24) && minutes.has_all(60) && self.has_date(date)
    }
}

impl<D: Days> DaysAndTimes<D> {
    fn has_date(&self, date: Date) -> bool {
        self.days.has_month(date.first_of_month()) && self.days.has_day(date)
    }
}

/// All times of day with one of these hours, one of these minutes and one of these seconds.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Times {
    pub(crate) hours: Numbers,
    pub(crate) minutes: Numbers,
    pub(crate) seconds: Numbers,
}

impl Times {
    /// The first time that is not before `from`.
    fn next(self, from: Time) -> Option<Time> {
        let time = |hour, minute, second| Time::new(hour, minute, second, 0).ok();
        if self.hours.has(from.hour()) {
            if self.minutes.has(from.minute())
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
pub(crate) struct Numbers(u64);

impl Numbers {
    pub(crate) fn has(self, number: i8) -> bool {
        self.next(number) == Some(number)
    }

    fn is_only(self, number: u8) -> bool {
        self.0 == 1 << number
    }

    /// True if the set has all numbers below `end`.
    fn has_all(self, end: u8) -> bool {
        self.0 == (1 << end) - 1
    }

    /// The smallest number of the set that is not below `from`.
    fn next(self, from: i8) -> Option<i8> {
        let rest = self.0.checked_shr(from.unsigned_abs().into())?;
        let skipped = i8::try_from(rest.trailing_zeros()).ok()?;
        (rest != 0).then_some(from + skipped)
    }
}

impl FromIterator<u16> for Numbers {
    fn from_iter<I: IntoIterator<Item = u16>>(numbers: I) -> Numbers {
        Numbers(numbers.into_iter().fold(0, |set, number| set | 1 << (number % 64)))
    }
}
