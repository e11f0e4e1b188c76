//! Timestamps and durations in whole milliseconds. This crate never reads a clock; the current time comes
//! with each command.

pub mod business;
pub mod date_math;
pub mod window;

use std::fmt;
use std::ops::{Add, Sub};

use serde::{Deserialize, Serialize};

use crate::encoding::canonical::canonical;

const DAY_MS: u64 = 86_400_000;
/// The number of days from 0000-03-01 to the Unix epoch.
const EPOCH_DAYS: u64 = 719_468;

/// Milliseconds since the Unix epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Timestamp(pub u64);

canonical!(Timestamp(_));

/// A reading of a host's boot clock, in milliseconds since an arbitrary origin. The clock is monotonic and
/// keeps running during suspend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct BootTime(pub u64);

/// A duration in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Millis(pub u64);

canonical!(Millis(_));

impl Timestamp {
    /// The latest representable time.
    pub const MAX: Timestamp = Timestamp(u64::MAX);

    /// The latest time that a spec or a request can name: late in the year 9999, where the calendar ends.
    pub const LATEST: Timestamp = Timestamp(253_402_207_200_000);

    /// Returns the time elapsed since `earlier`, saturating at zero.
    pub fn since(self, earlier: Timestamp) -> Millis {
        Millis(self.0.saturating_sub(earlier.0))
    }

    /// Returns the time in a zone, or `None` if it is after the year 9999.
    pub fn in_zone(self, zone: &jiff::tz::TimeZone) -> Option<jiff::ZonedDateTime> {
        let millis = i64::try_from(self.0).ok()?;
        let instant = jiff::Timestamp::from_millisecond(millis).ok()?;
        Some(instant.to_zoned_datetime(zone.clone()))
    }

    /// Returns the number of whole months since the beginning of the year 0, in UTC.
    pub fn months(self) -> u64 {
        let (year, month, _) = civil_from_days(self.0 / DAY_MS);
        12 * year + month - 1
    }

    /// Formats the timestamp as RFC 3339 in UTC, such as `2025-11-02T06:00:00Z`. Milliseconds are omitted if
    /// zero.
    pub fn rfc3339(self) -> String {
        let days = self.0 / DAY_MS;
        let in_day = self.0 % DAY_MS;
        let (year, month, day) = civil_from_days(days);

        let seconds = in_day / 1000;
        let millis = in_day % 1000;
        let hour = seconds / 3600;
        let minute = seconds / 60 % 60;
        let second = seconds % 60;

        let fraction = if millis == 0 { String::new() } else { format!(".{millis:03}") };
        format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}{fraction}Z")
    }
}

/// A logical date as a user writes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DayOrTime {
    /// A day in any time zone, given as its start in UTC.
    Day(Timestamp),
    Time(Timestamp),
}

canonical!(enum DayOrTime { 1: Day(day), 2: Time(time) });

impl DayOrTime {
    pub const EXPECTED: &str = "a day such as 2027-01-31, or a timestamp such as 2027-01-31T06:00:00Z";

    /// Returns `None` if the text has another form, or is before the Unix epoch.
    pub fn parse(text: &str) -> Option<DayOrTime> {
        match parse_date(text) {
            Some(day) => parse_instant(&format!("{day}T00:00:00Z")).map(DayOrTime::Day),
            None => parse_instant(text).map(DayOrTime::Time),
        }
    }
}

/// A logical date in a request for a run or a backfill. Only the job's time zone and schedules make it an instant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestedDate {
    Absolute(DayOrTime),
    /// The day that is this many days before today.
    DaysAgo(u32),
    /// A wall-clock time, given as if it were in UTC.
    LocalTime(Timestamp),
}

impl RequestedDate {
    pub const EXPECTED: &str = "expected a day such as `2026-12-01`, a number of days ago such as `1d`, or a \
        time such as `2026-12-01T02:00` or `2026-12-01T02:00:00Z`";

    /// Returns `None` if the text has another form, or is before the Unix epoch.
    pub fn parse(text: &str) -> Option<RequestedDate> {
        if let Some(days) = text.strip_suffix('d') {
            return days.parse().ok().map(RequestedDate::DaysAgo);
        }
        if let Some(date) = DayOrTime::parse(text) {
            return Some(RequestedDate::Absolute(date));
        }

        parse_instant(&format!("{text}Z")).map(RequestedDate::LocalTime)
    }
}

/// Parses a time with a UTC offset. Returns `None` if it is malformed, or before the Unix epoch.
fn parse_instant(text: &str) -> Option<Timestamp> {
    let instant: jiff::Timestamp = text.parse().ok()?;
    let millis = u64::try_from(instant.as_millisecond()).ok()?;
    Some(Timestamp(millis))
}

/// Parses a date that is written exactly as `YYYY-MM-DD`.
pub(crate) fn parse_date(text: &str) -> Option<jiff::civil::Date> {
    text.parse().ok().filter(|date: &jiff::civil::Date| date.year() >= 0 && date.to_string() == text)
}

/// Converts days since the Unix epoch to a Gregorian `(year, month, day)`. Internally, years start in March
/// so that the leap day comes last, and are grouped into 400-year eras of equal length.
pub(crate) fn civil_from_days(days: u64) -> (u64, u64, u64) {
    const ERA_DAYS: u64 = 146_097;

    let since_era = days + EPOCH_DAYS;
    let era = since_era / ERA_DAYS;
    let day_of_era = since_era % ERA_DAYS;

    // Count the leap days so far in this 400-year era. Every 4th year (1,461 days) is a leap year, except for
    // every 100th (36,524 days), unless it is also a 400th.
    let leap_days = day_of_era / 1_460 + day_of_era / (ERA_DAYS - 1) - day_of_era / 36_524;
    let year_of_era = (day_of_era - leap_days) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);

    // Starting in March, every five months have 153 days: 31, 30, 31, 30, 31.
    let month_from_march = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * month_from_march + 2) / 5 + 1;
    let month = if month_from_march < 10 { month_from_march + 3 } else { month_from_march - 9 };
    let year = era * 400 + year_of_era + u64::from(month <= 2);
    (year, month, day)
}

/// The inverse of [`civil_from_days`], for dates from 1970 on.
pub(crate) fn days_from_civil(year: u64, month: u64, day: u64) -> u64 {
    let (year, month_from_march) = if month <= 2 { (year - 1, month + 9) } else { (year, month - 3) };
    let day_of_year = (153 * month_from_march + 2) / 5 + day - 1;
    let leap_days = year / 4 - year / 100 + year / 400;
    365 * year + leap_days + day_of_year - EPOCH_DAYS
}

impl BootTime {
    /// Returns the time elapsed since `earlier`, saturating at zero.
    pub fn since(self, earlier: BootTime) -> Millis {
        Millis(self.0.saturating_sub(earlier.0))
    }
}

impl Add<Millis> for BootTime {
    type Output = BootTime;

    fn add(self, duration: Millis) -> BootTime {
        BootTime(self.0.saturating_add(duration.0))
    }
}

impl Millis {
    pub const fn from_secs(n: u64) -> Millis {
        Millis(n * 1000)
    }

    /// Returns a pseudorandom duration in `0..=self`. It depends only on `salt`, so all members compute the
    /// same value.
    #[must_use]
    pub fn jitter(self, salt: u128) -> Millis {
        Millis(u64::try_from(salt % (u128::from(self.0) + 1)).unwrap_or(self.0))
    }
}

impl Add for Millis {
    type Output = Millis;

    fn add(self, duration: Millis) -> Millis {
        Millis(self.0.saturating_add(duration.0))
    }
}

impl Add<Millis> for Timestamp {
    type Output = Timestamp;

    fn add(self, duration: Millis) -> Timestamp {
        Timestamp(self.0.saturating_add(duration.0))
    }
}

impl Sub<Millis> for Timestamp {
    type Output = Timestamp;

    fn sub(self, duration: Millis) -> Timestamp {
        Timestamp(self.0.saturating_sub(duration.0))
    }
}

impl From<std::time::Duration> for Millis {
    /// Rounds down, and saturates.
    fn from(duration: std::time::Duration) -> Millis {
        Millis(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
    }
}

impl From<Millis> for std::time::Duration {
    fn from(duration: Millis) -> Self {
        Self::from_millis(duration.0)
    }
}

impl fmt::Display for Millis {
    /// Formats the duration in a compact form, such as `10s` or `1h30m`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const UNITS: [(u64, &str); 4] = [(DAY_MS, "d"), (3_600_000, "h"), (60_000, "m"), (1000, "s")];

        let mut text = String::new();
        let mut rest = self.0;
        for (size, unit) in UNITS {
            if rest >= size {
                text.push_str(&format!("{}{unit}", rest / size));
                rest %= size;
            }
        }

        if rest > 0 || text.is_empty() {
            text.push_str(&format!("{rest}ms"));
        }
        f.pad(&text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_timestamps_as_rfc3339() {
        for (seconds, text) in [
            (0, "1970-01-01T00:00:00Z"),
            (951_782_400, "2000-02-29T00:00:00Z"),
            (951_868_800, "2000-03-01T00:00:00Z"),
            (1_709_251_199, "2024-02-29T23:59:59Z"),
            (1_735_689_599, "2024-12-31T23:59:59Z"),
            (1_762_063_200, "2025-11-02T06:00:00Z"),
            (4_107_542_400, "2100-03-01T00:00:00Z"),
        ] {
            assert_eq!(Timestamp(seconds * 1000).rfc3339(), text);
        }
        assert_eq!(Timestamp(1_762_063_200_007).rfc3339(), "2025-11-02T06:00:00.007Z");
    }

    #[test]
    fn civil_dates_are_consecutive() {
        let mut before = civil_from_days(0);
        for day in 1..200_000 {
            let (year, month, date) = civil_from_days(day);
            let leap = year % 4 == 0 && (year % 100 != 0 || year % 400 == 0);
            if date == 1 {
                let longest = match before.1 {
                    2 => 28 + u64::from(leap),
                    4 | 6 | 9 | 11 => 30,
                    _ => 31,
                };
                assert_eq!(before.2, longest);
                assert_eq!(month, before.1 % 12 + 1);
                assert_eq!(year, before.0 + u64::from(month == 1));
            } else {
                assert_eq!((year, month, date), (before.0, before.1, before.2 + 1));
            }
            before = (year, month, date);
        }
    }
}
