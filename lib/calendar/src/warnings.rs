use berth_types::code::Code;
use berth_types::job_spec::{Pattern, When};

use crate::fields::{self, DAY, WEEKDAY};
use crate::mistake::quote;
use crate::{Mistake, Part, iso, zone};

/// Finds what is legal in a schedule, and perhaps not meant.
pub fn warnings(when: &When) -> Vec<Mistake> {
    let warn = |pattern: &Pattern| match pattern {
        Pattern::Cron(text) => two_days(text),
        Pattern::Iso(text) => two_offsets(text, &when.timezone),
        Pattern::Every(_) | Pattern::At(_) | Pattern::Quartz(_) | Pattern::Calendar(_) => None,
    };
    let found = |patterns: &[Pattern], part: fn(usize) -> Part| {
        let found = patterns.iter().enumerate();
        found.filter_map(|(at, pattern)| Some(warn(pattern)?.at(part(at)))).collect::<Vec<Mistake>>()
    };
    [found(&when.patterns, Part::Pattern), found(&when.except, Part::Except)].concat()
}

/// Steps in one day field beside another day field. Some programs join these by "and".
fn two_days(text: &str) -> Option<Mistake> {
    let fields = fields::split(text).ok()?;
    let (day, weekday) = (&fields[DAY], &fields[WEEKDAY]);
    // A weekday with a plus is joined by "and" here, too.
    let is_clear = |field: &str| matches!(field, "*" | "?") || field.starts_with('+');
    if is_clear(day) || is_clear(weekday) || !(day.starts_with("*/") || weekday.starts_with("*/")) {
        return None;
    }
    let message = format!("{} runs on each day that matches one of its two day fields", quote(text));
    let help = format!("if a day must match both, write `+{weekday}` as the weekday");
    Some(Mistake::new(Code::Schedule, message, help))
}

/// A start with an offset that the time zone of the schedule does not have then.
fn two_offsets(text: &str, name: &str) -> Option<Mistake> {
    let start = text.split('/').nth(1)?;
    let (start, offset) = iso::read_start(start)?;
    let zone = zone::find(name).ok()?;
    let there = zone.to_offset(zone.to_timestamp(start).ok()?);
    if there == offset? {
        return None;
    }
    let message = format!("the start of {} is meant in {name}, and its offset is ignored", quote(text));
    Some(Mistake::new(Code::TimeZone, message, "remove the offset, or the time zone of the schedule"))
}
