//! The fields of cron expressions. `croner` reads them and says which days they have.

use croner::parser::CronParser;
use croner::{CronComponent, CronPattern, Weekday};
use jiff::civil::Date;

use crate::Mistake;
use crate::civil::{Days, DaysAndTimes, Times};
use crate::diagnostic::quote;

/// An expression with all of its fields: seconds first, and years last.
pub(crate) type Fields = [String; 7];

pub(crate) const MINUTE: usize = 1;
pub(crate) const HOUR: usize = 2;
pub(crate) const DAY: usize = 3;
pub(crate) const WEEKDAY: usize = 5;

/// What a field is called, what is legal in it, and its first and last values.
struct Legal {
    name: &'static str,
    values: &'static str,
    numbers: (&'static str, &'static str),
    names: (&'static str, &'static str),
}

const fn legal(name: &'static str, values: &'static str, first: &'static str, last: &'static str) -> Legal {
    Legal { name, values, numbers: (first, last), names: (first, last) }
}

const LEGAL: [Legal; 7] = [
    legal("second", "0 to 59", "0", "59"),
    legal("minute", "0 to 59", "0", "59"),
    legal("hour", "0 to 23", "0", "23"),
    legal(
        "day of the month",
        "1 to 31, `L` for the last day, `L-3` for three days before it, or `15W` for the working day next to the 15th",
        "1",
        "31",
    ),
    Legal { names: ("JAN", "DEC"), ..legal("month", "1 to 12, or JAN to DEC", "1", "12") },
    Legal {
        names: ("SUN", "SAT"),
        ..legal(
            "day of the week",
            "SUN to SAT, `FRIL` for the last Friday of the month, or `FRI#2` for the second one",
            "0",
            "6",
        )
    },
    legal("year", "a number such as 2026", "1970", "2199"),
];

/// The days of a cron expression.
#[derive(Debug)]
pub(crate) struct CronDays {
    /// One pattern, or four: for months of 28, 29, 30 and 31 days.
    by_length: Vec<CronPattern>,
}

impl Days for CronDays {
    fn has_month(&self, first: Date) -> bool {
        let pattern = &self.by_length[0];
        pattern.year_match(first.year().into()) == Ok(true)
            && pattern.month_match(first.month().unsigned_abs().into()) == Ok(true)
    }

    fn has_day(&self, date: Date) -> bool {
        let length = usize::from(date.days_in_month().unsigned_abs());
        let pattern = self.by_length.get(length - 28).unwrap_or(&self.by_length[0]);
        let weekday = date.weekday().to_sunday_zero_offset().unsigned_abs();
        let (month, day) = (date.month().unsigned_abs(), date.day().unsigned_abs());
        let weekday = Weekday::from_days_from_sunday(weekday.into());
        pattern.day_match(date.year().into(), month.into(), day.into(), weekday) == Ok(true)
    }
}

/// Splits an expression, and adds the fields that it leaves out.
pub(crate) fn split(text: &str) -> Result<Fields, Mistake> {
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
        let help = "write minute, hour, day, month and weekday; 6 fields begin with the second, and 7 end with the year";
        Mistake::unclear(format!("{} has {wrong} fields", quote(text)), help)
    })?;
    Ok(fields.map(str::to_uppercase))
}

/// Reads the fields. Messages repeat them as they were written.
pub(crate) fn read(
    parser: CronParser,
    fields: &Fields,
    written: &Fields,
) -> Result<DaysAndTimes<CronDays>, Mistake> {
    // `croner` does not know `L-3`. In a month of a known length, it is a plain day.
    let lengths = if fields[DAY].contains("L-") { 28..=31 } else { 31..=31 };
    let by_length = lengths.map(|length| parser.parse(&in_month_of(length, fields).join(" ")));
    let Ok(by_length) = by_length.map(|cron| cron.map(|cron| cron.pattern)).collect::<Result<Vec<_>, _>>()
    else {
        return Err(explain(parser, &in_month_of(31, fields), written));
    };
    let numbers = |field: &CronComponent| field.values().into_iter().collect();
    let times = Times {
        hours: numbers(&by_length[0].hours),
        minutes: numbers(&by_length[0].minutes),
        seconds: numbers(&by_length[0].seconds),
    };
    Ok(DaysAndTimes { days: CronDays { by_length }, times })
}

/// Replaces days such as `L-3` by those that they are in a month of this length.
fn in_month_of(length: u8, fields: &Fields) -> Fields {
    let day = |item: &str| {
        let rest = item.strip_prefix("L-")?;
        let digits = rest.trim_end_matches('W');
        let before = digits.parse().ok().filter(|before| *before <= 30)?;
        // Short months have no day 31, so it stands for a day that the month does not have.
        let day = length.checked_sub(before).filter(|day| *day > 0).unwrap_or(31);
        Some(format!("{day}{}", &rest[digits.len()..]))
    };
    let mut fields = fields.clone();
    let days: Vec<String> = fields[DAY].split(',').map(|item| day(item).unwrap_or(item.to_owned())).collect();
    fields[DAY] = days.join(",");
    fields
}

/// Finds the field that cannot be understood, and says why.
fn explain(parser: CronParser, fields: &Fields, written: &Fields) -> Mistake {
    let is_legal = |at: usize, field: &str| {
        let alone: [&str; 7] = std::array::from_fn(|other| if other == at { field } else { "*" });
        parser.parse(&alone.join(" ")).is_ok()
    };
    let wrong = (0..fields.len()).find(|&at| !is_legal(at, &fields[at])).unwrap_or(DAY);
    for item in written[wrong].split(',') {
        let (range, step) = item.split_at(item.find('/').unwrap_or(item.len()));
        if let Some((from, to)) = range.split_once('-')
            && is_legal(wrong, &format!("{to}-{from}"))
        {
            let Legal { numbers, names, .. } = LEGAL[wrong];
            let (first, last) = if from.starts_with(|c: char| c.is_ascii_digit()) { numbers } else { names };
            return Mistake::unclear(
                format!("the range {} goes backwards", quote(item)),
                format!("write it as two ranges: `{from}-{last}{step},{first}-{to}{step}`"),
            );
        }
    }
    illegal(written, wrong)
}

/// Says that a field cannot be understood, and what is legal in it.
pub(crate) fn illegal(written: &Fields, at: usize) -> Mistake {
    let Legal { name, values, .. } = LEGAL[at];
    Mistake::unclear(
        format!("the {name} {} cannot be understood", quote(&written[at])),
        format!(
            "it can be {values}; also `*`, lists such as `1,2`, ranges such as `1-5`, and steps such as `*/5`"
        ),
    )
}
