//! Cron field handling shared by both dialects. The `croner` crate parses the fields and matches dates.
//!
//! The dialects are Unix cron and Quartz. Each calls `split`, rewrites its own syntax, and passes the fields
//! to `parse`. This module adds days that count from the end of the month, such as `L-3`, names of more than
//! three letters, and error messages that name the invalid field.

use croner::parser::CronParser;
use croner::{CronComponent, CronPattern, Weekday};
use jiff::civil::Date;

use crate::ScheduleDiagnostic;
use crate::civil::{DaysAndTimes, Times};
use crate::diagnostic::quote;

/// All seven fields of an expression, from seconds to years.
pub(crate) type Fields = [String; 7];

pub(crate) const SECOND: usize = 0;
pub(crate) const MINUTE: usize = 1;
pub(crate) const HOUR: usize = 2;
pub(crate) const DAY: usize = 3;
const MONTH: usize = 4;
pub(crate) const WEEKDAY: usize = 5;
pub(crate) const YEAR: usize = 6;

/// The length of the names that `croner` knows, such as `FRI`.
const ABBREVIATION_LENGTH: usize = 3;

/// A field's name and valid values.
pub(super) struct FieldInfo {
    pub(super) name: &'static str,
    /// Describes the values in error messages.
    values: &'static str,
    first: usize,
    last: usize,
    /// The names of the values from `first` to `last`, if they have any.
    names: &'static [&'static str],
}

const fn field_info(name: &'static str, values: &'static str, first: usize, last: usize) -> FieldInfo {
    FieldInfo { name, values, first, last, names: &[] }
}

pub(super) static FIELD_INFO: [FieldInfo; 7] = [
    field_info("second", "0 to 59", 0, 59),
    field_info("minute", "0 to 59", 0, 59),
    field_info("hour", "0 to 23", 0, 23),
    field_info(
        "day of the month",
        "1 to 31, `L` for the last day, `L-3` for three days before it, or `15W` for the weekday \
         nearest the 15th",
        1,
        31,
    ),
    FieldInfo {
        names: &[
            "JANUARY",
            "FEBRUARY",
            "MARCH",
            "APRIL",
            "MAY",
            "JUNE",
            "JULY",
            "AUGUST",
            "SEPTEMBER",
            "OCTOBER",
            "NOVEMBER",
            "DECEMBER",
        ],
        ..field_info("month", "1 to 12, or JAN to DEC", 1, 12)
    },
    FieldInfo {
        names: &["SUNDAY", "MONDAY", "TUESDAY", "WEDNESDAY", "THURSDAY", "FRIDAY", "SATURDAY"],
        ..field_info(
            "day of the week",
            "SUN to SAT, `FRIL` for the last Friday of the month, or `FRI#2` for the second one",
            0,
            6,
        )
    },
    field_info("year", "a number such as 2026", 1970, 2199),
];

impl FieldInfo {
    /// Returns the number of values.
    pub(super) fn size(&self) -> usize {
        self.last - self.first + 1
    }

    /// Returns the value of a name, of which `word` must have at least the abbreviation.
    fn value_of_name(&self, word: &str) -> Option<usize> {
        if word.len() < ABBREVIATION_LENGTH {
            return None;
        }

        let position = self.names.iter().position(|name| name.starts_with(word))?;
        Some(self.first + position)
    }

    /// Returns the value of a number or name.
    fn value(&self, word: &str) -> Option<usize> {
        word.parse().ok().or_else(|| self.value_of_name(word))
    }

    /// Writes a value as a name if it has one, because the dialects number weekdays differently.
    fn spell(&self, value: usize) -> String {
        match self.names.get(value - self.first) {
            Some(name) => name[..ABBREVIATION_LENGTH].to_owned(),
            None => value.to_string(),
        }
    }

    pub(super) fn spell_first(&self) -> String {
        self.spell(self.first)
    }

    /// Replaces names such as `FRIDAY` or `THURS` with their abbreviations.
    fn abbreviate(&self, field: &str) -> String {
        const SEPARATORS: [char; 5] = [',', '-', '/', '#', '+'];

        let mut abbreviated = String::new();
        for part in field.split_inclusive(SEPARATORS) {
            let word = part.trim_end_matches(SEPARATORS);
            // A final `L` selects the last such weekday, unless it belongs to the name.
            let name = [word, word.trim_end_matches('L')]
                .into_iter()
                .find(|name| self.value_of_name(name).is_some());
            match name {
                Some(name) => abbreviated.extend([&name[..ABBREVIATION_LENGTH], &part[name.len()..]]),
                None => abbreviated.push_str(part),
            }
        }
        abbreviated
    }
}

/// The dates matched by a cron expression.
#[derive(Debug)]
pub(crate) struct CronDays {
    /// The parsed pattern. If the expression counts days from the end of the month, there is one pattern for
    /// each month length from 28 to 31 days.
    by_length: Vec<CronPattern>,
}

impl CronDays {
    /// Returns false if no day can match in the month that starts on `first`.
    pub(crate) fn has_month(&self, first: Date) -> bool {
        let pattern = &self.by_length[0];
        pattern.year_match(first.year().into()) == Ok(true)
            && pattern.month_match(first.month().unsigned_abs().into()) == Ok(true)
    }

    pub(crate) fn has_day(&self, date: Date) -> bool {
        let length = usize::from(date.days_in_month().unsigned_abs());
        let pattern = self.by_length.get(length - 28).unwrap_or(&self.by_length[0]);

        let weekday = date.weekday().to_sunday_zero_offset().unsigned_abs();
        let month = date.month().unsigned_abs();
        let day = date.day().unsigned_abs();
        let weekday = Weekday::from_days_from_sunday(weekday.into());
        pattern.day_match(date.year().into(), month.into(), day.into(), weekday) == Ok(true)
    }
}

/// Splits an expression into fields, filling in omitted seconds and years.
pub(crate) fn split(text: &str) -> Result<Fields, ScheduleDiagnostic> {
    let mut fields: Vec<&str> = text.split_whitespace().collect();
    if fields.len() == 5 {
        fields.insert(0, "0");
    }
    if fields.len() == 6 {
        fields.push("*");
    }

    let count = fields.len();
    let fields = <[&str; 7]>::try_from(fields).map_err(|_| {
        let wrong = if count < 5 { "too few" } else { "too many" };
        let help = "use 5 fields (minute, hour, day, month, weekday), 6 with a leading second, or 7 with a \
         trailing year";
        ScheduleDiagnostic::invalid(format!("{} has {wrong} fields", quote(text)), help)
    })?;
    Ok(fields.map(str::to_uppercase))
}

/// Parses `fields`. Error messages quote `original`, the fields as the user wrote them.
pub(crate) fn parse(
    parser: CronParser,
    fields: &Fields,
    original: &Fields,
) -> Result<DaysAndTimes, ScheduleDiagnostic> {
    let mut fields = fields.clone();
    for at in [MONTH, WEEKDAY] {
        fields[at] = FIELD_INFO[at].abbreviate(&fields[at]);
    }

    // `croner` does not support `L-3`, but for a given month length it is an ordinary day number.
    let lengths = if fields[DAY].contains("L-") { 28..=31 } else { 31..=31 };
    let mut by_length = Vec::new();
    for length in lengths {
        let expression = resolve_last_days(length, &fields).join(" ");
        let Ok(cron) = parser.parse(&expression) else {
            return Err(diagnose(parser, &resolve_last_days(31, &fields), original));
        };
        by_length.push(cron.pattern);
    }

    let numbers = |field: &CronComponent| field.values().into_iter().collect();
    let times = Times {
        hours: numbers(&by_length[0].hours),
        minutes: numbers(&by_length[0].minutes),
        seconds: numbers(&by_length[0].seconds),
    };
    Ok(DaysAndTimes { days: CronDays { by_length }, times })
}

/// Replaces items such as `L-3` with their day number in a month of the given length.
fn resolve_last_days(length: u8, fields: &Fields) -> Fields {
    let day = |item: &str| {
        let rest = item.strip_prefix("L-")?;
        let digits = rest.trim_end_matches('W');
        let before = digits.parse().ok().filter(|before| *before <= 30)?;

        // If counting back passes the start of the month, use day 31, which never matches in a month that
        // short.
        let day = length.checked_sub(before).filter(|day| *day > 0).unwrap_or(31);
        Some(format!("{day}{}", &rest[digits.len()..]))
    };

    let mut fields = fields.clone();
    let days: Vec<String> = fields[DAY].split(',').map(|item| day(item).unwrap_or(item.to_owned())).collect();
    fields[DAY] = days.join(",");
    fields
}

/// Finds the invalid field and builds a diagnostic for it.
fn diagnose(parser: CronParser, fields: &Fields, original: &Fields) -> ScheduleDiagnostic {
    // Tests one field in isolation, by parsing an expression in which all others are `*`.
    let is_valid = |at: usize, field: &str| {
        let isolated: [&str; 7] = std::array::from_fn(|other| if other == at { field } else { "*" });
        parser.parse(&isolated.join(" ")).is_ok()
    };
    let wrong = (0..fields.len()).find(|&at| !is_valid(at, &fields[at])).unwrap_or(DAY);

    // A range that wraps around, such as `FRI-MON`, is a common mistake and has its own remedy.
    let info = &FIELD_INFO[wrong];
    let is_accepted = |text: &str| is_valid(wrong, &info.abbreviate(text));
    for item in original[wrong].trim_start_matches('+').split(',') {
        let (range, step) = item.split_once('/').unwrap_or((item, "1"));
        if let Some((from, to)) = range.split_once('-')
            && is_accepted(from)
            && is_accepted(to)
            && !is_accepted(range)
            && let (Some(from), Some(to), Ok(step @ 1..)) =
                (info.value(from), info.value(to), step.parse::<usize>())
            && from > to
        {
            let message = format!("the range {} is reversed", quote(item));
            return ScheduleDiagnostic::invalid(message, reversed_range_help(wrong, from, to, step));
        }
    }

    invalid_field(original, wrong)
}

/// Shows how to write the values from `from` past the end of the field at index `at`, and on to `to`.
fn reversed_range_help(at: usize, from: usize, to: usize, step: usize) -> String {
    if at == YEAR {
        return "write the earlier year first".to_owned();
    }
    if at == DAY && step > 1 {
        return "list the days; a step cannot continue into the next month, because months vary in length"
            .to_owned();
    }

    // The weekday 7 is past the end already.
    let info = &FIELD_INFO[at];
    if step == 1 && from <= info.last {
        let [from, last, first, to] = [from, info.last, info.first, to].map(|value| info.spell(value));
        return format!("split it into two ranges: `{from}-{last},{first}-{to}`");
    }

    // A second range would start its steps afresh.
    let wrap = |value: usize| if value > info.last { value - info.size() } else { value };
    let values: Vec<String> =
        (from..=to + info.size()).step_by(step).map(|value| info.spell(wrap(value))).collect();
    format!("list its values: `{}`", values.join(","))
}

/// Builds a diagnostic that lists the valid values of a field.
pub(crate) fn invalid_field(original: &Fields, at: usize) -> ScheduleDiagnostic {
    let FieldInfo { name, values, .. } = &FIELD_INFO[at];
    ScheduleDiagnostic::invalid(
        format!("invalid {name} {}", quote(&original[at])),
        format!(
            "use {values}; `*`, lists such as `1,2`, ranges such as `1-5` and steps such as `*/5` \
             are also valid"
        ),
    )
}
