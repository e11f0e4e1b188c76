//! Conversions of schedules.

use std::sync::Arc;

use berth_types::job_spec::{CatchUp, Dst, Missed, Overlap, Pattern, Recurrence, Schedule};
use berth_types::time::business::{BusinessDays, Roll};

use crate::convert::field::{convert_each, required};
use crate::convert::time::{
    duration_to_proto, optional_duration, optional_timestamp, parse_duration, parse_timestamp,
    timestamp_to_proto,
};
use crate::convert::{Error, ProtoEnum};
use crate::v1;

/// Converts a schedule without checking its patterns or limits. The defaults are those of a frequent job that has
/// neither `data` nor `depends_on_past`.
///
/// # Errors
/// Returns the first field that is missing or has an unknown value.
pub fn from_proto(schedule: v1::Schedule) -> Result<Schedule, Error> {
    for_job(schedule, false)
}

pub(super) fn for_job(schedule: v1::Schedule, needs_every_date: bool) -> Result<Schedule, Error> {
    let when = when(required(schedule.when, "when")?).map_err(|error| error.in_field("when"))?;
    let catch_up = schedule.catch_up.unwrap_or_default();
    let missed = Missed::from_optional(catch_up.missed, "catch_up.missed")?
        .unwrap_or(Missed::default_for(needs_every_date));
    let overlap = Overlap::from_optional(schedule.overlap, "overlap")?.unwrap_or(Overlap::Skip);

    Ok(Schedule {
        when,
        overlap,
        catch_up: CatchUp {
            missed,
            window: optional_duration(catch_up.window, "catch_up.window")?,
            max: catch_up.max,
        },
        jitter: optional_duration(schedule.jitter, "jitter")?.unwrap_or_default(),
        count: schedule.count,
    })
}

fn when(when: v1::When) -> Result<Recurrence, Error> {
    Ok(Recurrence {
        patterns: convert_each(when.patterns, "patterns", pattern)?,
        except: convert_each(when.except, "except", pattern)?,
        timezone: when.timezone,
        dst: Dst::from_optional(when.dst, "dst")?.unwrap_or(Dst::Vixie),
        not_before: optional_timestamp(when.not_before, "not_before")?,
        not_after: optional_timestamp(when.not_after, "not_after")?,
        business_days: when.business_days.map(business_days).transpose()?.map(Arc::new),
    })
}

fn business_days(rule: v1::BusinessDays) -> Result<BusinessDays, Error> {
    let roll = Roll::from_optional(rule.roll, "business_days.roll")?.unwrap_or_default();
    Ok(BusinessDays { calendar: rule.calendar, of_month: rule.of_month, roll })
}

fn pattern(pattern: v1::Pattern) -> Result<Pattern, Error> {
    use v1::pattern::Pattern as Wire;
    Ok(match required(pattern.pattern, "pattern")? {
        Wire::Every(interval) => Pattern::Every(parse_duration(interval, "every")?),
        Wire::At(at) => Pattern::At(parse_timestamp(at, "at")?),
        Wire::Cron(expression) => Pattern::Cron(expression),
        Wire::Quartz(expression) => Pattern::Quartz(expression),
        Wire::Iso(expression) => Pattern::Iso(expression),
    })
}

pub fn to_proto(schedule: &Schedule) -> v1::Schedule {
    let Recurrence { patterns, except, timezone, dst, not_before, not_after, business_days } = &schedule.when;
    v1::Schedule {
        overlap: schedule.overlap.to_proto(),
        when: Some(v1::When {
            patterns: patterns.iter().map(pattern_to_proto).collect(),
            except: except.iter().map(pattern_to_proto).collect(),
            timezone: timezone.clone(),
            dst: dst.to_proto(),
            not_before: not_before.map(timestamp_to_proto),
            not_after: not_after.map(timestamp_to_proto),
            business_days: business_days.as_ref().map(|rule| v1::BusinessDays {
                calendar: rule.calendar.clone(),
                of_month: rule.of_month.clone(),
                roll: rule.roll.to_proto(),
            }),
        }),
        catch_up: Some(v1::CatchUp {
            missed: schedule.catch_up.missed.to_proto(),
            window: schedule.catch_up.window.map(duration_to_proto),
            max: schedule.catch_up.max,
        }),
        jitter: Some(duration_to_proto(schedule.jitter)),
        count: schedule.count,
    }
}

fn pattern_to_proto(pattern: &Pattern) -> v1::Pattern {
    use v1::pattern::Pattern as Wire;
    let pattern = match pattern {
        Pattern::Every(interval) => Wire::Every(duration_to_proto(*interval)),
        Pattern::At(at) => Wire::At(timestamp_to_proto(*at)),
        Pattern::Cron(expression) => Wire::Cron(expression.clone()),
        Pattern::Quartz(expression) => Wire::Quartz(expression.clone()),
        Pattern::Iso(expression) => Wire::Iso(expression.clone()),
    };
    v1::Pattern { pattern: Some(pattern) }
}
