//! Calendar expressions of systemd: `Mon..Fri *-*-* 09:00`. They are described in systemd.time(7).

use jiff::Timestamp;
use jiff::civil::Date;
use jiff::tz::{Offset, TimeZone};

use crate::civil::{Days, DaysAndTimes, Numbers, Times, Understood};
use crate::diagnostic::quote;
use crate::{Mistake, zone};

const SHORTHANDS: [(&str, &str); 12] = [
    ("minutely", "*-*-* *:*:00"),
    ("hourly", "*-*-* *:00:00"),
    ("daily", "*-*-* 00:00:00"),
    ("weekly", "Mon *-*-* 00:00:00"),
    ("monthly", "*-*-01 00:00:00"),
    ("quarterly", "*-01,04,07,10-01 00:00:00"),
    ("semiannually", "*-01,07-01 00:00:00"),
    ("semi-annually", "*-01,07-01 00:00:00"),
    ("biannually", "*-01,07-01 00:00:00"),
    ("bi-annually", "*-01,07-01 00:00:00"),
    ("yearly", "*-01-01 00:00:00"),
    ("annually", "*-01-01 00:00:00"),
];

const WEEKDAYS: [&str; 7] = ["Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday", "Sunday"];

/// What a number means, and its limits.
#[derive(Debug, Clone, Copy)]
struct Unit {
    name: &'static str,
    min: u16,
    max: u16,
    /// The number counts from the end of the month.
    from_end: bool,
}

const fn unit(name: &'static str, min: u16, max: u16) -> Unit {
    Unit { name, min, max, from_end: false }
}

const YEAR: Unit = unit("year", 1970, 2199);
const MONTH: Unit = unit("month", 1, 12);
const DAY: Unit = unit("day", 1, 31);
const DAY_FROM_END: Unit = Unit { from_end: true, ..unit("day before the end of a month", 1, 28) };
const HOUR: Unit = unit("hour", 0, 23);
const MINUTE: Unit = unit("minute", 0, 59);
const SECOND: Unit = unit("second", 0, 59);

/// The days of an expression. A day must match all of it.
#[derive(Debug)]
struct CalendarDays {
    /// Monday is 0.
    weekdays: Numbers,
    /// `None` for all years.
    years: Option<Vec<u16>>,
    months: Numbers,
    days: Numbers,
    from_end: bool,
}

impl Days for CalendarDays {
    fn has_month(&self, first: Date) -> bool {
        let has_year = |years: &Vec<u16>| years.contains(&first.year().unsigned_abs());
        self.years.as_ref().is_none_or(has_year) && self.months.has(first.month())
    }

    fn has_day(&self, date: Date) -> bool {
        let day = if self.from_end { date.days_in_month() + 1 - date.day() } else { date.day() };
        self.days.has(day) && self.weekdays.has(date.weekday().to_monday_zero_offset())
    }
}

/// Reads an expression, and the time zone if it ends with one.
pub(crate) fn read(text: &str) -> Result<(Understood, Option<TimeZone>), Mistake> {
    let long = write_out(text);
    let words: Vec<&str> = long.split_whitespace().collect();
    let mut words = words.as_slice();
    let mut take = |is_meant: fn(&str) -> bool| {
        let (first, rest) = words.split_first().filter(|(first, _)| is_meant(first))?;
        words = rest;
        Some(*first)
    };
    let weekdays = take(|word| word.starts_with(|c: char| c.is_ascii_alphabetic()));
    let date = take(|word| word.starts_with(|c: char| c == '*' || c.is_ascii_digit()) && !word.contains(':'));
    let time = take(|word| word.contains(':'));
    let zone = take(|_| true);
    if !words.is_empty() || (weekdays, date, time) == (None, None, None) {
        let message = format!("{} is not a calendar expression", quote(text));
        return Err(Mistake::unclear(
            message,
            "write weekdays, date, time and time zone in this order, such as `Mon..Fri *-*-* 09:00`",
        ));
    }
    let days = days(weekdays, date.unwrap_or("*-*-*"))?;
    let time: Vec<&str> = time.unwrap_or("00:00").split(':').collect();
    let (hour, minute, second) = match time[..] {
        [hour, minute] => (hour, minute, "0"),
        [hour, minute, second] => (hour, minute, second),
        _ => {
            return Err(Mistake::unclear(
                format!("{} is not a time", quote(&time.join(":"))),
                "write hours and minutes, such as `09:00`",
            ));
        }
    };
    let times = Times {
        hours: numbers(hour, HOUR)?.into_iter().collect(),
        minutes: numbers(minute, MINUTE)?.into_iter().collect(),
        seconds: numbers(second, SECOND)?.into_iter().collect(),
    };
    let zone = zone.map(zone::find).transpose()?;
    Ok((Understood::new(DaysAndTimes { days, times }, hour, minute), zone))
}

/// Replaces a shorthand, or seconds since the Unix epoch such as `@1735776000`, by what it stands for.
fn write_out(text: &str) -> String {
    let (word, rest) = text.trim().split_once(' ').unwrap_or((text.trim(), ""));
    if let Some((_, long)) = SHORTHANDS.iter().find(|(short, _)| word.eq_ignore_ascii_case(short)) {
        return format!("{long} {rest}");
    }
    let instant =
        word.strip_prefix('@').and_then(|seconds| Timestamp::from_second(seconds.parse().ok()?).ok());
    match instant.map(|instant| Offset::UTC.to_datetime(instant)) {
        Some(at) => format!("{} {} UTC", at.date(), at.time()),
        None => text.to_owned(),
    }
}

fn days(weekdays: Option<&str>, date: &str) -> Result<CalendarDays, Mistake> {
    let weekdays = match weekdays {
        None => (0..7).collect(),
        Some(text) => read_weekdays(text).ok_or_else(|| {
            let help = "write names such as Mon or Monday, lists such as `Sat,Sun`, and ranges within a week such as `Mon..Fri`";
            Mistake::unclear(format!("{} is not a weekday", quote(text)), help)
        })?,
    };
    let (before, day, day_unit) = match (date.rsplit_once('-'), date.rsplit_once('~')) {
        (_, Some((before, "*"))) => (before, "*", DAY),
        (_, Some((before, day))) => (before, day, DAY_FROM_END),
        (Some((before, day)), None) => (before, day, DAY),
        (None, None) => {
            return Err(Mistake::unclear(
                format!("{} is not a date", quote(date)),
                "write year, month and day, such as `*-12-24`",
            ));
        }
    };
    let (year, month) = before.split_once('-').unwrap_or(("*", before));
    Ok(CalendarDays {
        weekdays,
        years: if year == "*" { None } else { Some(numbers(year, YEAR)?) },
        months: numbers(month, MONTH)?.into_iter().collect(),
        days: numbers(day, day_unit)?.into_iter().collect(),
        from_end: day_unit.from_end,
    })
}

fn read_weekdays(text: &str) -> Option<Numbers> {
    let day = |name: &str| {
        let is_meant = |day: &&str| name.eq_ignore_ascii_case(day) || name.eq_ignore_ascii_case(&day[..3]);
        (0u16..).zip(&WEEKDAYS).find(|(_, day)| is_meant(day)).map(|(number, _)| number)
    };
    let mut days = Vec::new();
    for item in text.strip_suffix(',').unwrap_or(text).split(',') {
        let range = item.split_once("..").or_else(|| item.split_once('-'));
        let (from, to) = range.unwrap_or((item, item));
        let range = day(from)?..=day(to)?;
        if range.is_empty() {
            return None;
        }
        days.extend(range);
    }
    Some(days.into_iter().collect())
}

/// Reads the numbers of a list such as `1,3..5,10/2`.
fn numbers(text: &str, unit: Unit) -> Result<Vec<u16>, Mistake> {
    if text == "*" {
        return Ok((unit.min..=unit.max).collect());
    }
    let series: Option<Vec<Vec<u16>>> = text.split(',').map(|item| series(item, unit)).collect();
    series.map(|series| series.concat()).ok_or_else(|| {
        let Unit { name, min, max, .. } = unit;
        Mistake::unclear(
            format!("the {name} {} cannot be understood", quote(text)),
            format!("it can be {min} to {max}; also `*`, lists such as `1,2`, ranges such as `1..5`, and steps such as `{min}/5`"),
        )
    })
}

/// Reads a number, a range such as `3..5`, or steps such as `10/2`.
fn series(item: &str, unit: Unit) -> Option<Vec<u16>> {
    let value = |text: &str| {
        let number = number(text)?;
        let number = if unit.min == YEAR.min { full_year(number) } else { number };
        (unit.min..=unit.max).contains(&number).then_some(number)
    };
    let (range, step) = match item.split_once('/') {
        Some((range, step)) => (range, Some(number(step).filter(|step| *step > 0)?.into())),
        None => (item, None),
    };
    if let Some((from, to)) = range.split_once("..") {
        let range = value(from)?..=value(to)?;
        return (!range.is_empty()).then(|| range.step_by(step.unwrap_or(1)).collect());
    }
    let first = value(range)?;
    let Some(step) = step else { return Some(vec![first]) };
    // Steps go on to the largest number. Those from the end of a month go on to its last day.
    let steps: Vec<u16> = if unit.from_end {
        (unit.min..=first).rev().step_by(step).collect()
    } else {
        (first..=unit.max).step_by(step).collect()
    };
    // As in systemd, a step that ends before the second number is taken as a mistake.
    (steps.len() > 1).then_some(steps)
}

fn number(text: &str) -> Option<u16> {
    text.bytes().all(|byte| byte.is_ascii_digit()).then(|| text.parse().ok())?
}

/// The year of two digits, from 1970 to 2069. Others are complete.
fn full_year(year: u16) -> u16 {
    match year {
        0..70 => year + 2000,
        70..100 => year + 1900,
        _ => year,
    }
}
