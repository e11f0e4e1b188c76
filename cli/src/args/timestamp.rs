//! Timestamps in flags: RFC 3339 such as `2026-12-01T02:00:00Z`, a date or time of day in the local time zone, or a
//! duration such as `2h`, relative to now.

use std::str::FromStr;

use jiff::tz::TimeZone;

use crate::args::duration::Span;
use crate::output::units;

/// An instant, in milliseconds since the Unix epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Moment(pub(crate) u64);

const WANTED: &str = "write an instant such as `2026-12-01T02:00:00Z`, a day such as `2026-12-01`, or a span of time such as `2h`";

impl FromStr for Moment {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Moment, &'static str> {
        if let Ok(span) = text.parse::<Span>() {
            return Ok(Moment(units::now_ms().saturating_add(span.millis().0)));
        }
        let text = text.trim();
        let local = || text.parse::<jiff::civil::DateTime>().ok()?.to_zoned(TimeZone::system()).ok();
        let instant = text.parse().ok().or_else(|| local().map(|local| local.timestamp()));
        let instant: jiff::Timestamp = instant.ok_or(WANTED)?;
        u64::try_from(instant.as_millisecond()).map(Moment).map_err(|_| WANTED)
    }
}

/// An instant that has passed, in milliseconds since the Unix epoch. A span of time counts back from now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Past(pub(crate) u64);

impl FromStr for Past {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Past, &'static str> {
        match text.parse::<Span>() {
            Ok(span) => Ok(Past(units::now_ms().saturating_sub(span.millis().0))),
            Err(_) => text.parse::<Moment>().map(|moment| Past(moment.0)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_instant_has_its_zone_and_a_span_counts_from_now() {
        assert_eq!("2025-11-02T06:00:00+01:00".parse::<Moment>().unwrap(), Moment(1_762_059_600_000));
        assert!("2h".parse::<Moment>().unwrap().0 > units::now_ms());
        assert!("7d".parse::<Past>().unwrap().0 < units::now_ms());
        assert!("2025-11-02".parse::<Moment>().unwrap() < "2025-11-02T06:00".parse::<Moment>().unwrap());
        assert!("tomorrow".parse::<Moment>().is_err());
    }
}
