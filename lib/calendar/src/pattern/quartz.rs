//! Quartz cron expressions: seconds come first, Sunday is 1, and both day fields must match. The `cron` crate
//! parses most of them. It lacks `L`, `W`, `#` and ranges that wrap around the week, so those fall back to
//! `croner`.

use std::str::FromStr as _;

use chrono::{DateTime as ChronoDateTime, Utc};
use cron::Schedule;
use croner::parser::CronParser;
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::Offset;

use crate::ScheduleDiagnostic;
use crate::civil::{CivilPattern, ParsedPattern};
use crate::diagnostic::quote;
use crate::pattern::fields::{self, HOUR, MINUTE};

pub(crate) fn parse(text: &str) -> Result<ParsedPattern, ScheduleDiagnostic> {
    if text.split_whitespace().count() == 5 {
        let message = format!("{} has no seconds field", quote(text));
        return Err(ScheduleDiagnostic::invalid(
            message,
            "Quartz expressions start with a seconds field, as in `0 0 2 * * ?`",
        ));
    }
    let fields = fields::split(text)?;
    let hour = &fields[HOUR];
    let minute = &fields[MINUTE];
    if let Ok(schedule) = Schedule::from_str(text) {
        return Ok(ParsedPattern::new(schedule, hour, minute));
    }
    let parser = CronParser::builder().alternative_weekdays(true).dom_and_dow(true).sloppy_ranges(true);
    Ok(ParsedPattern::new(fields::parse(parser.build(), &fields, &fields)?, hour, minute))
}

/// Civil time is passed to the `cron` crate as UTC, because the crate mishandles daylight saving transitions.
impl CivilPattern for Schedule {
    fn next(&self, from: DateTime) -> Option<DateTime> {
        let before = Offset::UTC.to_timestamp(from).ok()?.as_second() - 1;
        let next = self.after(&ChronoDateTime::<Utc>::from_timestamp(before, 0)?).next()?;
        Some(Offset::UTC.to_datetime(Timestamp::from_second(next.timestamp()).ok()?))
    }
}
