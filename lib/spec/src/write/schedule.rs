use berth_types::job_spec::{CatchUp, Dst, Pattern, Schedule, When};
use berth_types::time::Millis;

use super::{list, map, quoted};

/// The kinds of patterns, in the order of their fields in specs.
const KINDS: [&str; 5] = ["every", "at", "cron", "iso", "calendar"];

/// Returns the fields of a schedule by their names in specs. Each has the text that follows its name in
/// [`super::to_yaml`]. Fields with their default are left out, except `overlap`.
pub fn schedule_fields(schedule: &Schedule) -> Vec<(&'static str, String)> {
    let Schedule { when, overlap, max_parallel, catch_up, jitter, count } = schedule;
    let When { patterns: named, except, timezone, dst, not_before, not_after } = when;
    let is_quartz = named.iter().chain(except).any(|pattern| matches!(pattern, Pattern::Quartz(_)));
    let mut fields = patterns(named);
    let others = [
        is_quartz.then(|| ("dialect", "quartz".to_owned())),
        (!except.is_empty()).then(|| ("except", table(&patterns(except)))),
        (!timezone.is_empty()).then(|| ("timezone", quoted(timezone))),
        (*dst != Dst::default()).then(|| ("dst", dst.word().to_owned())),
        not_before.map(|at| ("not_before", quoted(&at.rfc3339()))),
        not_after.map(|at| ("not_after", quoted(&at.rfc3339()))),
        count.map(|count| ("count", count.to_string())),
        (*jitter != Millis(0)).then(|| ("jitter", jitter.to_string())),
        Some(("overlap", overlap.word().to_owned())),
        (*max_parallel != 1).then(|| ("max_parallel", max_parallel.to_string())),
        (*catch_up != CatchUp::default()).then(|| ("catch_up", caught_up(catch_up))),
    ];
    fields.extend(others.into_iter().flatten());
    fields
}

/// Writes fields as a map on one line.
pub(super) fn table(fields: &[(&str, String)]) -> String {
    map(fields.iter().map(|(name, value)| format!("{name}: {value}")))
}

/// A field for each kind of pattern, with one value or a list.
fn patterns(patterns: &[Pattern]) -> Vec<(&'static str, String)> {
    let of_kind = |kind| {
        let mut values: Vec<String> =
            patterns.iter().filter(|pattern| pattern.word() == kind).map(value).collect();
        match values.len() {
            0 => None,
            1 => values.pop().map(|only| (kind, only)),
            _ => Some((kind, list(values.into_iter()))),
        }
    };
    KINDS.into_iter().filter_map(of_kind).collect()
}

fn value(pattern: &Pattern) -> String {
    match pattern {
        Pattern::Every(period) => period.to_string(),
        Pattern::At(instant) => quoted(&instant.rfc3339()),
        Pattern::Cron(text) | Pattern::Quartz(text) | Pattern::Iso(text) | Pattern::Calendar(text) => {
            quoted(text)
        }
    }
}

fn caught_up(CatchUp { missed, window, max }: &CatchUp) -> String {
    let limits =
        [window.map(|window| ("window", window.to_string())), max.map(|max| ("max", max.to_string()))];
    let mut fields = vec![("policy", missed.word().to_owned())];
    fields.extend(limits.into_iter().flatten());
    if fields.len() == 1 { missed.word().to_owned() } else { table(&fields) }
}
