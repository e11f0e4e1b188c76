//! Cron expressions of the Quartz dialect: seconds first, Sunday is 1, and both day fields must match. The
//! `cron` crate reads them. It does not know `L`, `W`, `#` and ranges that go over the end of a week. `croner`
//! reads expressions with these.

use std::str::FromStr as _;

use chrono::{DateTime as ChronoDateTime, Utc};
use cron::Schedule;
use croner::parser::CronParser;
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::Offset;

use crate::Mistake;
use crate::civil::{CivilPattern, Understood};
use crate::diagnostic::quote;
use crate::pattern::fields::{self, HOUR, MINUTE};

/// Reads an expression.
pub(crate) fn read(text: &str) -> Result<Understood, Mistake> {
    if text.split_whitespace().count() == 5 {
        let message = format!("{} has no seconds", quote(text));
        return Err(Mistake::unclear(
            message,
            "the Quartz dialect begins with the second, such as `0 0 2 * * ?`",
        ));
    }
    let fields = fields::split(text)?;
    let (hour, minute) = (&fields[HOUR], &fields[MINUTE]);
    if let Ok(schedule) = Schedule::from_str(text) {
        return Ok(Understood::new(schedule, hour, minute));
    }
    let parser = CronParser::builder().alternative_weekdays(true).dom_and_dow(true).sloppy_ranges(true);
    Ok(Understood::new(fields::read(parser.build(), &fields, &fields)?, hour, minute))
}

/// Civil time goes through the `cron` crate as if it were UTC, because the crate is wrong about changes of the
/// clocks.
impl CivilPattern for Schedule {
    fn next(&self, from: DateTime) -> Option<DateTime> {
        let before = Offset::UTC.to_timestamp(from).ok()?.as_second() - 1;
        let next = self.after(&ChronoDateTime::<Utc>::from_timestamp(before, 0)?).next()?;
        Some(Offset::UTC.to_datetime(Timestamp::from_second(next.timestamp()).ok()?))
    }
}
