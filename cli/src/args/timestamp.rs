//! Timestamps in flags: RFC 3339 such as `2026-12-01T02:00:00Z`, a date or time of day in the local time zone, or a
//! duration such as `2h`, relative to now.

use std::str::FromStr;

use berth_types::time::{RequestedDate, Timestamp};
use jiff::tz::TimeZone;

use crate::args::duration::DurationArg;
use crate::output::units;

/// A timestamp in milliseconds since the Unix epoch. A duration is counted forward from now.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TimestampArg(pub(crate) u64);

const EXPECTED: &str = "expected a timestamp such as `2026-12-01T02:00:00Z`, a date such as `2026-12-01`, or a duration \
 such as `2h`";

impl FromStr for TimestampArg {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<TimestampArg, &'static str> {
        if let Ok(duration) = text.parse::<DurationArg>() {
            return Ok(TimestampArg(units::now_ms().saturating_add(duration.millis().0)));
        }
        let text = text.trim();
        let local = || text.parse::<jiff::civil::DateTime>().ok()?.to_zoned_datetime(TimeZone::system()).ok();
        let timestamp = text.parse().ok().or_else(|| local().map(|local| local.timestamp()));
        let timestamp: jiff::Timestamp = timestamp.ok_or(EXPECTED)?;
        u64::try_from(timestamp.as_millisecond()).map(TimestampArg).map_err(|_| EXPECTED)
    }
}

/// A timestamp in milliseconds since the Unix epoch. A duration is counted back from now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PastTimestampArg(pub(crate) u64);

impl FromStr for PastTimestampArg {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<PastTimestampArg, &'static str> {
        match text.parse::<DurationArg>() {
            Ok(duration) => Ok(PastTimestampArg(units::now_ms().saturating_sub(duration.millis().0))),
            Err(_) => text.parse::<TimestampArg>().map(|timestamp| PastTimestampArg(timestamp.0)),
        }
    }
}

/// A logical date of a job. Days and wall-clock times stay as they are written, because only the servers know the job's
/// time zone and schedules. Any other duration is counted back from now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LogicalDateArg(pub(crate) String);

impl FromStr for LogicalDateArg {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<LogicalDateArg, &'static str> {
        let text = text.trim();
        if RequestedDate::parse(text).is_some() {
            return Ok(LogicalDateArg(text.to_owned()));
        }

        let duration = text.parse::<DurationArg>().map_err(|_| RequestedDate::EXPECTED)?;
        Ok(LogicalDateArg((Timestamp(units::now_ms()) - duration.millis()).rfc3339()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logical_dates_do_not_depend_on_the_local_time_zone() {
        for text in ["2026-12-20", "3d", "2026-12-20T02:00", "2026-12-20T02:00:00+01:00"] {
            assert_eq!(text.parse::<LogicalDateArg>().unwrap().0, text);
        }
        assert!("36h".parse::<LogicalDateArg>().unwrap().0.ends_with('Z'));
        assert!("2026-02-30".parse::<LogicalDateArg>().is_err());
    }

    #[test]
    fn parses_timestamps_and_relative_durations() {
        assert_eq!(
            "2025-11-02T06:00:00+01:00".parse::<TimestampArg>().unwrap(),
            TimestampArg(1_762_059_600_000)
        );
        assert!("2h".parse::<TimestampArg>().unwrap().0 > units::now_ms());
        assert!("7d".parse::<PastTimestampArg>().unwrap().0 < units::now_ms());
        assert!(
            "2025-11-02".parse::<TimestampArg>().unwrap()
                < "2025-11-02T06:00".parse::<TimestampArg>().unwrap()
        );
        assert!("tomorrow".parse::<TimestampArg>().is_err());
    }
}
