//! Conversions of schedules. The texts of patterns are not read here: `spec` checks them before a client sends
//! them, and the server again before it takes them.

use berth_types::job_spec::{
    CatchUp, Dst, Missed, Overlap, PATTERN_BYTES_MAX, PATTERNS_MAX, Pattern, Schedule, When,
};
use berth_types::time::{Millis, Timestamp};

use super::SPAN_MS_MAX;
use crate::convert::field::{each, length, required, text, within};
use crate::convert::{Choice, Error, Fault};
use crate::v1;

/// The last instant that a spec can name: the end of the year 9999.
const INSTANT_MS_MAX: u64 = 253_402_300_799_999;
const ZONE_BYTES_MAX: usize = 100;

/// Converts a schedule, and checks its limits.
///
/// # Errors
/// The first error, with the path of its field.
pub fn from_proto(schedule: v1::Schedule) -> Result<Schedule, Error> {
    let when = when(required(schedule.when, "when")?).map_err(|error| error.inside("when"))?;
    let overlap = Overlap::from_proto(schedule.overlap, "overlap")?;
    within(u64::from(schedule.max_parallel), 1, u64::from(u32::MAX), "max_parallel")?;
    Ok(Schedule {
        when,
        overlap,
        max_parallel: schedule.max_parallel,
        catch_up: catch_up(required(schedule.catch_up, "catch_up")?)
            .map_err(|error| error.inside("catch_up"))?,
        jitter: Millis(within(schedule.jitter_ms, 0, SPAN_MS_MAX, "jitter_ms")?),
        count: schedule.count,
    })
}

fn when(when: v1::When) -> Result<When, Error> {
    length(when.patterns.len(), PATTERNS_MAX, "patterns")?;
    length(when.except.len(), PATTERNS_MAX, "except")?;
    if when.patterns.is_empty() {
        return Err(Error::at("patterns", Fault::Missing));
    }
    text(&when.timezone, ZONE_BYTES_MAX, "timezone")?;
    let instant = |instant: Option<u64>, field| {
        instant.map(|at| within(at, 0, INSTANT_MS_MAX, field).map(Timestamp)).transpose()
    };
    Ok(When {
        patterns: each(when.patterns, "patterns", pattern)?,
        except: each(when.except, "except", pattern)?,
        timezone: when.timezone,
        dst: Dst::from_proto(when.dst, "dst")?,
        not_before: instant(when.not_before_ms, "not_before_ms")?,
        not_after: instant(when.not_after_ms, "not_after_ms")?,
    })
}

fn pattern(pattern: v1::Pattern) -> Result<Pattern, Error> {
    use v1::pattern::Pattern as Wire;
    let checked = |words: String, field| text(&words, PATTERN_BYTES_MAX, field).map(|()| words);
    Ok(match required(pattern.pattern, "pattern")? {
        Wire::EveryMs(period) => Pattern::Every(Millis(within(period, 1000, SPAN_MS_MAX, "every_ms")?)),
        Wire::AtMs(at) => Pattern::At(Timestamp(within(at, 0, INSTANT_MS_MAX, "at_ms")?)),
        Wire::Cron(words) => Pattern::Cron(checked(words, "cron")?),
        Wire::Quartz(words) => Pattern::Quartz(checked(words, "quartz")?),
        Wire::Iso(words) => Pattern::Iso(checked(words, "iso")?),
        Wire::Calendar(words) => Pattern::Calendar(checked(words, "calendar")?),
    })
}

fn catch_up(catch_up: v1::CatchUp) -> Result<CatchUp, Error> {
    Ok(CatchUp {
        missed: Missed::from_proto(catch_up.missed, "missed")?,
        window: catch_up
            .window_ms
            .map(|span| within(span, 0, SPAN_MS_MAX, "window_ms").map(Millis))
            .transpose()?,
        max: catch_up.max,
    })
}

pub fn to_proto(schedule: &Schedule) -> v1::Schedule {
    let When { patterns, except, timezone, dst, not_before, not_after } = &schedule.when;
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
        max_parallel: schedule.max_parallel,
        catch_up: Some(v1::CatchUp {
            missed: schedule.catch_up.missed.to_proto(),
            window_ms: schedule.catch_up.window.map(|span| span.0),
            max: schedule.catch_up.max,
        }),
        jitter_ms: schedule.jitter.0,
        count: schedule.count,
    }
}

fn pattern_to_proto(pattern: &Pattern) -> v1::Pattern {
    use v1::pattern::Pattern as Wire;
    let pattern = match pattern {
        Pattern::Every(period) => Wire::EveryMs(period.0),
        Pattern::At(at) => Wire::AtMs(at.0),
        Pattern::Cron(words) => Wire::Cron(words.clone()),
        Pattern::Quartz(words) => Wire::Quartz(words.clone()),
        Pattern::Iso(words) => Wire::Iso(words.clone()),
        Pattern::Calendar(words) => Wire::Calendar(words.clone()),
    };
    v1::Pattern { pattern: Some(pattern) }
}
