//! Serializes `schedule` and `concurrency`.

use berth_types::job_spec::{CatchUp, Dst, Overlap, Pattern, Recurrence, Schedule};
use berth_types::time::Millis;
use berth_types::time::business::BusinessDays;

use super::node::{Map, Node, list, plain, quoted};

/// Pattern kinds, in spec field order.
const KINDS: [&str; 4] = ["every", "at", "cron", "iso"];

/// Returns a schedule's fields as (spec key, YAML value) pairs, as written by [`super::to_yaml`]. Fields at
/// their default are omitted.
pub fn schedule_fields(schedule: &Schedule) -> Vec<(&'static str, String)> {
    let needs_catch_up = false;
    fields(schedule, needs_catch_up)
        .fields()
        .filter_map(|(key, value)| Some((key, value?.to_string())))
        .collect()
}

/// Returns a schedule's fields. With `needs_catch_up`, they include `catch_up` even if it has its usual default.
pub(super) fn fields(schedule: &Schedule, needs_catch_up: bool) -> Map {
    // The policy is written with `concurrency`.
    let Schedule { when, overlap: _, catch_up, jitter, count } = schedule;
    let Recurrence { patterns: included, except, timezone, dst, not_before, not_after, business_days } = when;
    let is_quartz = included.iter().chain(except).any(|pattern| matches!(pattern, Pattern::Quartz(_)));
    let has_catch_up = needs_catch_up || *catch_up != CatchUp::default();

    patterns(included)
        .optional("dialect", is_quartz.then(|| plain("quartz")))
        .non_empty("except", patterns(except))
        .optional("business_days", business_days.as_deref().map(business_day_rule))
        .non_empty("timezone", quoted(timezone))
        .optional("dst", (*dst != Dst::default()).then(|| plain(dst.as_str())))
        .optional("not_before", not_before.map(|at| quoted(at.rfc3339())))
        .optional("not_after", not_after.map(|at| quoted(at.rfc3339())))
        .optional("count", count.map(plain))
        .optional("jitter", (*jitter != Millis(0)).then(|| plain(jitter)))
        .optional("catch_up", has_catch_up.then(|| catch_up_policy(catch_up)))
}

/// Returns the value of a job's `concurrency`, or `None` if the job has neither a limit of its own nor a schedule.
pub(super) fn concurrency(limit: Option<u32>, schedule: Option<&Schedule>) -> Option<Node> {
    let overlap = match schedule.map(|schedule| schedule.overlap) {
        None => return limit.map(plain),
        Some(Overlap::AllowAll) if limit.is_none() => return Some(plain("unlimited")),
        Some(Overlap::AllowAll) => plain("buffer_all"),
        Some(overlap) => plain(overlap.as_str()),
    };
    Some(Map::new().optional("limit", limit.map(plain)).field("overlap", overlap).into())
}

/// Returns one field per pattern kind, with a single value or a list.
fn patterns(patterns: &[Pattern]) -> Map {
    let mut fields = Map::new();
    for kind in KINDS {
        let mut values: Vec<Node> =
            patterns.iter().filter(|pattern| pattern.keyword() == kind).map(value).collect();
        let one_or_list = if values.len() > 1 { Some(Node::List(values)) } else { values.pop() };
        fields = fields.optional(kind, one_or_list);
    }
    fields
}

fn value(pattern: &Pattern) -> Node {
    match pattern {
        Pattern::Every(interval) => plain(interval),
        Pattern::At(timestamp) => quoted(timestamp.rfc3339()),
        Pattern::Cron(text) | Pattern::Quartz(text) | Pattern::Iso(text) => quoted(text),
    }
}

fn business_day_rule(BusinessDays { calendar, of_month, roll }: &BusinessDays) -> Map {
    Map::new()
        .optional("calendar", calendar.as_ref().map(quoted))
        .non_empty("of_month", list(of_month, plain))
        .field("roll", plain(roll.as_str()))
}

fn catch_up_policy(CatchUp { missed, window, max }: &CatchUp) -> Node {
    let policy = plain(missed.as_str());
    if window.is_none() && max.is_none() {
        return policy;
    }
    Map::new()
        .field("policy", policy)
        .optional("window", window.map(plain))
        .optional("max", max.map(plain))
        .into()
}
