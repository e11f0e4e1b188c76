//! Conversions of schedules.

use std::sync::Arc;

use berth_types::job_spec::{CatchUp, Dst, Missed, Overlap, Pattern, Recurrence, Schedule};
use berth_types::time::business::{BusinessDays, Roll};
use berth_types::time::{Millis, Timestamp};

use crate::convert::field::{convert_each, parse_keyword, required};
use crate::convert::{Error, ProtoEnum};
use crate::v1;

/// Converts a schedule without checking its patterns or limits.
///
/// # Errors
/// Returns the first field that is missing or has an unknown value.
pub fn from_proto(schedule: v1::Schedule) -> Result<Schedule, Error> {
    let catch_up = required(schedule.catch_up, "catch_up")?;
    Ok(Schedule {
        when: when(required(schedule.when, "when")?).map_err(|error| error.in_field("when"))?,
        overlap: Overlap::from_proto(schedule.overlap, "overlap")?,
        catch_up: CatchUp {
            missed: Missed::from_proto(catch_up.missed, "catch_up.missed")?,
            window: catch_up.window_ms.map(Millis),
            max: catch_up.max,
        },
        jitter: Millis(schedule.jitter_ms),
        count: schedule.count,
    })
}

fn when(when: v1::When) -> Result<Recurrence, Error> {
    Ok(Recurrence {
        patterns: convert_each(when.patterns, "patterns", pattern)?,
        except: convert_each(when.except, "except", pattern)?,
        timezone: when.timezone,
        dst: Dst::from_proto(when.dst, "dst")?,
        not_before: when.not_before_ms.map(Timestamp),
        not_after: when.not_after_ms.map(Timestamp),
        business_days: when.business_days.map(business_days).transpose()?.map(Arc::new),
    })
}

fn business_days(rule: v1::BusinessDays) -> Result<BusinessDays, Error> {
    let roll = parse_keyword(&rule.roll, &Roll::ALL, Roll::as_str, "business_days.roll")?.unwrap_or_default();
    Ok(BusinessDays { calendar: rule.calendar, of_month: rule.of_month, roll })
}

fn pattern(pattern: v1::Pattern) -> Result<Pattern, Error> {
    use v1::pattern::Pattern as Wire;
    Ok(match required(pattern.pattern, "pattern")? {
        Wire::EveryMs(interval) => Pattern::Every(Millis(interval)),
        Wire::AtMs(at) => Pattern::At(Timestamp(at)),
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
            not_before_ms: not_before.map(|at| at.0),
            not_after_ms: not_after.map(|at| at.0),
            business_days: business_days.as_ref().map(|rule| v1::BusinessDays {
                calendar: rule.calendar.clone(),
                of_month: rule.of_month.clone(),
                roll: rule.roll.as_str().to_owned(),
            }),
        }),
        catch_up: Some(v1::CatchUp {
            missed: schedule.catch_up.missed.to_proto(),
            window_ms: schedule.catch_up.window.map(|duration| duration.0),
            max: schedule.catch_up.max,
        }),
        jitter_ms: schedule.jitter.0,
        count: schedule.count,
    }
}

fn pattern_to_proto(pattern: &Pattern) -> v1::Pattern {
    use v1::pattern::Pattern as Wire;
    let pattern = match pattern {
        Pattern::Every(interval) => Wire::EveryMs(interval.0),
        Pattern::At(at) => Wire::AtMs(at.0),
        Pattern::Cron(expression) => Wire::Cron(expression.clone()),
        Pattern::Quartz(expression) => Wire::Quartz(expression.clone()),
        Pattern::Iso(expression) => Wire::Iso(expression.clone()),
    };
    v1::Pattern { pattern: Some(pattern) }
}
