//! Finds cron steps that read as an interval which they do not give. A step starts afresh in each cycle of its field,
//! so `*/90` in the minute matches only minute 0, and `*/45` matches the minutes 0 and 45.

use berth_types::time::Millis;

use crate::ScheduleDiagnostic;
use crate::diagnostic::quote;
use crate::pattern::every::Every;
use crate::pattern::fields::{self, DAY, FIELD_INFO, Fields, HOUR, YEAR};

/// The length of one step in the fields from the second to the day.
const UNIT_SECONDS: [u64; 4] = [1, 60, 3_600, 86_400];
/// The period after which each field, except for the year, starts again.
const CYCLES: [&str; YEAR] = ["minute", "hour", "day", "month", "year", "week"];

/// Returns an error if a valid expression has a step that is longer than its field.
pub(crate) fn reject_overlong(text: &str) -> Option<ScheduleDiagnostic> {
    let fields = fields::split(text).ok()?;
    for (at, cycle) in CYCLES.into_iter().enumerate() {
        let info = &FIELD_INFO[at];
        for item in fields[at].trim_start_matches('+').split(',') {
            let Some((range, step)) = split_step(item) else { continue };
            if step <= info.size() {
                continue;
            }

            let only = match range.split_once('-') {
                _ if range.starts_with('H') => range.to_owned(),
                Some((start, _)) => start.to_owned(),
                None if matches!(range, "*" | "?" | "") => info.spell_first(),
                None => range.to_owned(),
            };
            let message = format!(
                "the {} {} matches only {}, because a step starts again every {cycle}",
                info.name,
                quote(item),
                quote(&only)
            );
            return Some(ScheduleDiagnostic::invalid(message, interval_help(&fields, at, step)));
        }
    }
    None
}

/// Warns if a time of day is `*/N`, and N does not divide its field.
pub(crate) fn warn_uneven(text: &str) -> Option<ScheduleDiagnostic> {
    let fields = fields::split(text).ok()?;
    (0..=HOUR).find_map(|at| {
        let info = &FIELD_INFO[at];
        let (range, step) = split_step(&fields[at])?;
        let last_gap = info.size().checked_rem(step)?;
        if range != "*" || last_gap == 0 {
            return None;
        }

        let message = format!(
            "the {} {} starts again every {}, so its last step is {last_gap} instead of {step}",
            info.name,
            quote(&fields[at]),
            CYCLES[at]
        );
        let help = format!(
            "{}; to keep these times, write `0-{}/{step}`",
            interval_help(&fields, at, step),
            info.size() - 1
        );
        Some(ScheduleDiagnostic::invalid(message, help))
    })
}

fn split_step(item: &str) -> Option<(&str, usize)> {
    let (range, step) = item.split_once('/')?;
    Some((range, step.parse().ok()?))
}

fn interval_help(fields: &Fields, at: usize, step: usize) -> String {
    match interval(fields, at, step) {
        Some(period) => format!("for a fixed interval, use `@every {period}`"),
        None => "for a fixed interval, use `every` or `iso`".to_owned(),
    }
}

/// Returns the interval that a step stands for, unless the other fields say something that the interval would lose.
fn interval(fields: &Fields, at: usize, step: usize) -> Option<Millis> {
    let is_only_step = at <= DAY
        && fields[..at].iter().all(|field| field == "0")
        && fields[at] == format!("*/{step}")
        && fields[at + 1..].iter().all(|field| field == "*" || field == "?");
    if !is_only_step {
        return None;
    }

    let period = Millis(UNIT_SECONDS[at].checked_mul(step as u64)?.checked_mul(1000)?);
    Every::new(period, Millis(0)).is_ok().then_some(period)
}
