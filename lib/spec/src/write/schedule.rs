use berth_types::job_spec::{CatchUp, Dst, JobSpec, Overlap, Pattern, Recurrence, Schedule};
use berth_types::time::Millis;
use berth_types::time::business::BusinessDays;

use super::{double_quote, list, map};

/// Pattern kinds, in spec field order.
const KINDS: [&str; 5] = ["every", "at", "cron", "iso", "calendar"];

/// Returns a schedule's fields as (spec key, YAML value) pairs, as written by [`super::to_yaml`]. Fields at
/// their default are omitted.
pub fn schedule_fields(schedule: &Schedule) -> Vec<(&'static str, String)> {
    // The policy is written with `concurrency`.
    let Schedule { when, overlap: _, catch_up, jitter, count } = schedule;
    let Recurrence { patterns: included, except, timezone, dst, not_before, not_after, business_days } = when;
    let is_quartz = included.iter().chain(except).any(|pattern| matches!(pattern, Pattern::Quartz(_)));
    let mut fields = patterns(included);
    let others = [
        is_quartz.then(|| ("dialect", "quartz".to_owned())),
        (!except.is_empty()).then(|| ("except", flow_map(&patterns(except)))),
        business_days.as_ref().map(|rule| ("business_days", format_business_days(rule))),
        (!timezone.is_empty()).then(|| ("timezone", double_quote(timezone))),
        (*dst != Dst::default()).then(|| ("dst", dst.as_str().to_owned())),
        not_before.map(|at| ("not_before", double_quote(&at.rfc3339()))),
        not_after.map(|at| ("not_after", double_quote(&at.rfc3339()))),
        count.map(|count| ("count", count.to_string())),
        (*jitter != Millis(0)).then(|| ("jitter", jitter.to_string())),
        (*catch_up != CatchUp::default()).then(|| ("catch_up", format_catch_up(catch_up))),
    ];
    fields.extend(others.into_iter().flatten());
    fields
}

/// Returns the value of a job's `concurrency`, or `None` if the job has neither a limit of its own nor a schedule.
pub(super) fn concurrency(job: &JobSpec) -> Option<String> {
    let overlap = job.schedule.as_ref().map(|schedule| schedule.overlap);
    Some(match (job.concurrency_limit, overlap) {
        (None, None) => return None,
        (Some(limit), None) => limit.to_string(),
        (None, Some(Overlap::AllowAll)) => "unlimited".to_owned(),
        (None, Some(overlap)) => format!("{{ overlap: {} }}", overlap.as_str()),
        (Some(limit), Some(Overlap::AllowAll)) => format!("{{ limit: {limit}, overlap: buffer_all }}"),
        (Some(limit), Some(overlap)) => format!("{{ limit: {limit}, overlap: {} }}", overlap.as_str()),
    })
}

/// Formats fields as a flow mapping.
pub(super) fn flow_map(fields: &[(&str, String)]) -> String {
    map(fields.iter().map(|(name, value)| format!("{name}: {value}")))
}

/// Returns one field per pattern kind, with a single value or a list.
fn patterns(patterns: &[Pattern]) -> Vec<(&'static str, String)> {
    let of_kind = |kind| {
        let mut values: Vec<String> =
            patterns.iter().filter(|pattern| pattern.keyword() == kind).map(value).collect();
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
        Pattern::Every(interval) => interval.to_string(),
        Pattern::At(timestamp) => double_quote(&timestamp.rfc3339()),
        Pattern::Cron(text) | Pattern::Quartz(text) | Pattern::Iso(text) | Pattern::Calendar(text) => {
            double_quote(text)
        }
    }
}

fn format_business_days(BusinessDays { calendar, of_month, roll }: &BusinessDays) -> String {
    let calendar = calendar.iter().map(|name| format!("calendar: {}", double_quote(name)));
    let days =
        (!of_month.is_empty()).then(|| format!("of_month: {}", list(of_month.iter().map(i32::to_string))));
    map(calendar.chain(days).chain([format!("roll: {}", roll.as_str())]))
}

fn format_catch_up(CatchUp { missed, window, max }: &CatchUp) -> String {
    let limits =
        [window.map(|window| ("window", window.to_string())), max.map(|max| ("max", max.to_string()))];
    let mut fields = vec![("policy", missed.as_str().to_owned())];
    fields.extend(limits.into_iter().flatten());
    if fields.len() == 1 { missed.as_str().to_owned() } else { flow_map(&fields) }
}
