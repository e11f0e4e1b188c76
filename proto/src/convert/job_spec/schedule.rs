//! Conversions of schedules. Pattern expressions are not parsed here: `berth-spec` validates them on the
//! client, and the server validates them again on submission.

use berth_types::job_spec::{
    CatchUp, Dst, Missed, Overlap, PATTERN_BYTES_MAX, PATTERNS_MAX, Pattern, Recurrence, Schedule,
};
use berth_types::time::{Millis, Timestamp};

use super::DURATION_MS_MAX;
use crate::convert::field::{check_len, check_range, check_text, convert_each, required};
use crate::convert::{Error, ErrorKind, ProtoEnum};
use crate::v1;

/// The latest timestamp allowed in a spec: the end of the year 9999.
const TIMESTAMP_MS_MAX: u64 = 253_402_300_799_999;
const ZONE_BYTES_MAX: usize = 100;

/// Converts a schedule and checks its limits.
///
/// # Errors
/// Returns the first error, with its field path.
pub fn from_proto(schedule: v1::Schedule) -> Result<Schedule, Error> {
    let when = when(required(schedule.when, "when")?).map_err(|error| error.in_field("when"))?;
    let overlap = Overlap::from_proto(schedule.overlap, "overlap")?;
    Ok(Schedule {
        when,
        overlap,
        catch_up: catch_up(required(schedule.catch_up, "catch_up")?)
            .map_err(|error| error.in_field("catch_up"))?,
        jitter: Millis(check_range(schedule.jitter_ms, 0, DURATION_MS_MAX, "jitter_ms")?),
        count: schedule.count,
    })
}

fn when(when: v1::When) -> Result<Recurrence, Error> {
    check_len(when.patterns.len(), PATTERNS_MAX, "patterns")?;
    check_len(when.except.len(), PATTERNS_MAX, "except")?;
    if when.patterns.is_empty() {
        return Err(Error::at("patterns", ErrorKind::Missing));
    }
    check_text(&when.timezone, ZONE_BYTES_MAX, "timezone")?;
    let timestamp = |timestamp: Option<u64>, field| {
        timestamp.map(|at| check_range(at, 0, TIMESTAMP_MS_MAX, field).map(Timestamp)).transpose()
    };
    Ok(Recurrence {
        patterns: convert_each(when.patterns, "patterns", pattern)?,
        except: convert_each(when.except, "except", pattern)?,
        timezone: when.timezone,
        dst: Dst::from_proto(when.dst, "dst")?,
        not_before: timestamp(when.not_before_ms, "not_before_ms")?,
        not_after: timestamp(when.not_after_ms, "not_after_ms")?,
    })
}

fn pattern(pattern: v1::Pattern) -> Result<Pattern, Error> {
    use v1::pattern::Pattern as Wire;
    let checked =
        |expression: String, field| check_text(&expression, PATTERN_BYTES_MAX, field).map(|()| expression);
    Ok(match required(pattern.pattern, "pattern")? {
        Wire::EveryMs(interval) => {
            Pattern::Every(Millis(check_range(interval, 1000, DURATION_MS_MAX, "every_ms")?))
        }
        Wire::AtMs(at) => Pattern::At(Timestamp(check_range(at, 0, TIMESTAMP_MS_MAX, "at_ms")?)),
        Wire::Cron(expression) => Pattern::Cron(checked(expression, "cron")?),
        Wire::Quartz(expression) => Pattern::Quartz(checked(expression, "quartz")?),
        Wire::Iso(expression) => Pattern::Iso(checked(expression, "iso")?),
        Wire::Calendar(expression) => Pattern::Calendar(checked(expression, "calendar")?),
    })
}

fn catch_up(catch_up: v1::CatchUp) -> Result<CatchUp, Error> {
    Ok(CatchUp {
        missed: Missed::from_proto(catch_up.missed, "missed")?,
        window: catch_up
            .window_ms
            .map(|duration| check_range(duration, 0, DURATION_MS_MAX, "window_ms").map(Millis))
            .transpose()?,
        max: catch_up.max,
    })
}

pub fn to_proto(schedule: &Schedule) -> v1::Schedule {
    let Recurrence { patterns, except, timezone, dst, not_before, not_after } = &schedule.when;
    v1::Schedule {
        overlap: schedule.overlap.to_proto(),
        when: Some(v1::When {
            patterns: patterns.iter().map(pattern_to_proto).collect(),
            except: except.iter().map(pattern_to_proto).collect(),
            timezone: timezone.clone(),
            dst: dst.to_proto(),
            not_before_ms: not_before.map(|at| at.0),
            not_after_ms: not_after.map(|at| at.0),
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
        Pattern::Calendar(expression) => Wire::Calendar(expression.clone()),
    };
    v1::Pattern { pattern: Some(pattern) }
}
