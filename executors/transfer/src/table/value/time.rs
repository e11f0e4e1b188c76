//! Dates and times in ISO 8601 form, with a space or `T` between them.
//!
//! They are counted in nanoseconds, because `jiff::Timestamp` ends before 9999-12-31, a common placeholder.

use std::path::Path;

use berth_transfer_spec::cast::{Excess, Zone};
use jiff::civil::{Date, DateTime, Time};
use jiff::fmt::strtime;
use jiff::tz::{AmbiguousOffset, Offset, TimeZone};
use jiff::{SignedDuration, Timestamp};

use crate::error::{Error, if_visible};

pub(crate) const SECOND: i128 = 1_000_000_000;
pub(crate) const DAY: i128 = 86_400 * SECOND;
const EPOCH: DateTime = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);
const ZONE_DIR: &str = "/usr/share/zoneinfo";

/// A date and time as it was written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Moment {
    /// Nanoseconds from 1970-01-01 00:00 to the time on the clock.
    pub(super) local: i128,
    /// Seconds east of UTC, if the text has an offset.
    pub(super) offset: Option<i32>,
}

impl Moment {
    /// Parses `YYYY-MM-DD`, optionally followed by a time and an offset.
    pub(crate) fn parse(text: &str) -> Option<Moment> {
        let (date, rest) = text.trim_ascii().split_at_checked(10)?;
        let (year, rest_of_date) = date.split_once('-')?;
        let (month, day) = rest_of_date.split_once('-')?;
        if year.len() != 4 || month.len() != 2 {
            return None;
        }

        let date = Date::new(digits(year)?, digits(month)?, digits(day)?).ok()?;
        let midnight = date.to_datetime(Time::midnight()).duration_since(EPOCH).as_nanos();
        if rest.is_empty() {
            return Some(Moment { local: midnight, offset: None });
        }

        let rest = rest.strip_prefix([' ', 'T'])?;
        let (clock, offset) = match rest.find(['+', '-', 'Z', ' ']) {
            Some(at) => (&rest[..at], Some(parse_offset(rest[at..].trim_start())?)),
            None => (rest, None),
        };
        let time_of_day = parse_clock(clock)?;
        if time_of_day > DAY {
            return None;
        }

        Some(Moment { local: midnight + time_of_day, offset })
    }

    /// Parses text in a `strptime` format.
    pub(super) fn parse_as(format: &str, text: &str) -> Option<Moment> {
        let fields = strtime::parse(format, text).ok()?;
        // `%Y` also accepts fewer than four digits.
        if fields.year().is_some_and(|year| year < 1000 && !text.contains(&format!("{year:04}"))) {
            return None;
        }

        match fields.to_datetime() {
            Ok(time) => Some(Moment {
                local: time.duration_since(EPOCH).as_nanos(),
                offset: fields.offset().map(Offset::seconds),
            }),
            // A format such as `%s` gives an instant instead of calendar fields.
            Err(_) => Some(Moment { local: fields.to_timestamp().ok()?.as_nanosecond(), offset: Some(0) }),
        }
    }

    pub(crate) fn has_offset(self) -> bool {
        self.offset.is_some()
    }

    /// Returns nanoseconds since 1970 in UTC. A time without an offset counts as UTC.
    pub(crate) fn utc(self) -> i128 {
        self.local - i128::from(self.offset.unwrap_or_default()) * SECOND
    }

    /// Returns the local time in `zone` at this moment.
    pub(super) fn to_local(self, zone: &TimeZone) -> i128 {
        let utc = self.utc().clamp(Timestamp::MIN.as_nanosecond(), Timestamp::MAX.as_nanosecond());
        let offset = zone.to_offset(Timestamp::from_nanosecond(utc).unwrap_or_default());
        self.utc() + i128::from(offset.seconds()) * SECOND
    }

    /// Interprets the time as local time in `zone`, and returns it in UTC. When the clocks change, a time that
    /// is repeated or skipped has the offset from before the change.
    pub(super) fn to_utc(self, zone: &TimeZone) -> i128 {
        let time = civil(self.local).unwrap_or(DateTime::MAX);
        let offset = match zone.to_ambiguous_timestamp(time).offset() {
            AmbiguousOffset::Unambiguous { offset } => offset,
            AmbiguousOffset::Gap { before, .. } | AmbiguousOffset::Fold { before, .. } => before,
        };
        self.local - i128::from(offset.seconds()) * SECOND
    }
}

/// Parses a number that consists of digits only. `str::parse` would also accept a sign.
fn digits<T: std::str::FromStr>(text: &str) -> Option<T> {
    if !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    text.parse().ok()
}

/// Parses `Z`, `UTC`, `+02`, `+0230`, `+02:30` or `+02:30:15` into seconds.
fn parse_offset(text: &str) -> Option<i32> {
    if ["Z", "UTC"].contains(&text) {
        return Some(0);
    }

    let number = text.strip_prefix(['+', '-'])?.replace(':', "");

    // Reads the two digits at `at`. The minutes are 0 if the text ends before them.
    let part = |at: usize| if number.len() == at { Some(0) } else { digits::<i32>(number.get(at..at + 2)?) };
    let seconds = match number.len() {
        2 | 4 => part(0)? * 3600 + part(2)? * 60,
        6 => part(0)? * 3600 + part(2)? * 60 + part(4)?,
        _ => return None,
    };
    Some(if text.starts_with('-') { -seconds } else { seconds })
}

/// Parses `H:MM[:SS[.fraction]]` into nanoseconds. MySQL's `time` can be negative or longer than a day.
pub(super) fn parse_clock(text: &str) -> Option<i128> {
    let (sign, text) = text.strip_prefix('-').map_or((1, text), |text| (-1, text));
    let (hours, rest) = text.split_once(':')?;
    let (minutes, seconds) = rest.split_once(':').unwrap_or((rest, "0"));
    let (seconds, fraction) = seconds.split_once('.').unwrap_or((seconds, ""));

    let sixtieths = |text| digits::<u8>(text).filter(|number| *number < 60).map(i128::from);
    let seconds = i128::from(digits::<u16>(hours)?) * 3600 + sixtieths(minutes)? * 60 + sixtieths(seconds)?;

    let fraction = fraction.trim_end_matches('0');
    let nanos = match u8::try_from(fraction.len()).ok()? {
        0 => 0,
        length @ 1..=9 => digits::<i128>(fraction)?.checked_mul(unit(length))?,
        _ => return None,
    };
    Some(sign * (seconds * SECOND + nanos))
}

/// Parses a time of day in a `strptime` format.
pub(super) fn parse_clock_as(format: &str, text: &str) -> Option<i128> {
    Some(Time::strptime(format, text).ok()?.duration_since(Time::midnight()).as_nanos())
}

/// Returns the resolution, in nanoseconds, of a time with `digits` fractional digits: 1000 for six digits.
pub(super) fn unit(digits: u8) -> i128 {
    10_i128.pow(9 - u32::from(digits.min(9)))
}

/// Reduces a time to a multiple of `unit`.
pub(super) fn reduce(nanos: i128, unit: i128, excess: Excess) -> i128 {
    let nanos = if excess == Excess::Round { nanos + unit / 2 } else { nanos };
    nanos - nanos.rem_euclid(unit)
}

fn civil(nanos: i128) -> Option<DateTime> {
    let seconds = i64::try_from(nanos / SECOND).ok()?;
    let nanos = i32::try_from(nanos % SECOND).ok()?;
    EPOCH.checked_add(SignedDuration::new(seconds, nanos)).ok().filter(|time| time.year() >= 0)
}

/// Formats `YYYY-MM-DD`. Returns `None` outside the years 0 to 9999.
pub(crate) fn format_date(nanos: i128) -> Option<String> {
    Some(civil(nanos)?.date().to_string())
}

/// Formats `YYYY-MM-DD HH:MM:SS`, and a fraction if there is one. Returns `None` outside the years 0 to 9999.
pub(crate) fn format_timestamp(nanos: i128) -> Option<String> {
    let time = civil(nanos)?;
    Some(format!("{} {}", time.date(), time.time()))
}

pub(super) fn format_clock(nanos: i128) -> String {
    let sign = if nanos < 0 { "-" } else { "" };
    let seconds = nanos.abs() / SECOND;
    let hours = seconds / 3600;
    let minutes = seconds / 60 % 60;
    let seconds = seconds % 60;

    let text = format!("{sign}{hours:02}:{minutes:02}:{seconds:02}.{:09}", nanos.abs() % SECOND);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

/// Returns `true` for MySQL's dates with a zero month or day.
pub(super) fn is_zero_date(text: &str) -> bool {
    let Some(month_and_day) = text.get(4..10) else { return false };

    let has_zero_month = month_and_day.starts_with("-00-");
    let has_zero_day = month_and_day.starts_with('-') && month_and_day.ends_with("-00");
    has_zero_month || has_zero_day
}

/// Parses the time and offset of one of PostgreSQL's dates before the year 1 or after 9999.
pub(super) fn parse_distant(text: &str) -> Option<Moment> {
    let (text, is_bc) = text.strip_suffix(" BC").map_or((text, false), |text| (text, true));
    let (year, rest) = text.split_once('-')?;
    let number = digits::<u32>(year)?;
    let is_distant = is_bc || number > 9999;
    if year.len() < 4 || !is_distant {
        return None;
    }

    // Substitute a leap year, in which every day exists.
    Moment::parse(&format!("2000-{rest}"))
}

/// Loads a time zone, from the system's database if it has a name.
pub(super) fn load_zone(zone: &Zone) -> Result<TimeZone, Error> {
    match zone {
        Zone::Offset(seconds) => Offset::from_seconds(*seconds).map(TimeZone::fixed).map_err(Error::invalid),
        Zone::Named(name) => {
            let data = if_visible(std::fs::read(Path::new(ZONE_DIR).join(name)))
                .map_err(|error| Error::from_disk(format!("read the time zone `{name}`"), &error))?;
            data.and_then(|data| TimeZone::tzif(name, &data).ok()).ok_or_else(|| {
                Error::invalid(format!(
                    "cannot load the time zone `{name}`: it is not in {ZONE_DIR}; check its name, or install tzdata"
                ))
            })
        }
    }
}
