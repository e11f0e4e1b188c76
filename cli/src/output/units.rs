//! Human-readable amounts and times.
//!
//! The API counts memory in bytes and every other resource in thousandths, so a `cpu` amount of 500 is shown
//! as `0.5`. Timestamps are milliseconds since the Unix epoch.

use std::time::{SystemTime, UNIX_EPOCH};

use berth_spec::truncate;
use jiff::tz::TimeZone;

const MEMORY: &str = "memory";
const CPU: &str = "cpu";
/// Maximum width of a list cell, in terminal columns.
const CELL_MAX: usize = 60;

/// Truncates text to fit a list cell. The `show` commands print it in full.
pub(crate) fn ellipsize(text: String) -> String {
    if truncate(&text, CELL_MAX).len() == text.len() {
        return text;
    }
    format!("{}...", truncate(&text, CELL_MAX - 3).trim_end())
}

/// The current time, in milliseconds since the Unix epoch.
pub(crate) fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// Formats a duration: `850ms`, `12.3s`, `2m05s`, `1h03m`, `4d02h`.
pub(crate) fn duration(ms: u64) -> String {
    let seconds = ms / 1000;
    match seconds {
        0 => format!("{ms}ms"),
        1..60 => format!("{seconds}.{}s", ms % 1000 / 100),
        60..3600 => format!("{}m{:02}s", seconds / 60, seconds % 60),
        3600..86_400 => format!("{}h{:02}m", seconds / 3600, seconds % 3600 / 60),
        _ => format!("{}d{:02}h", seconds / 86_400, seconds % 86_400 / 3600),
    }
}

/// Formats a timestamp relative to now: `3m ago`, `in 2h`, `now`.
pub(crate) fn relative(now_ms: u64, then_ms: u64) -> String {
    let coarse = |ms: u64| match ms / 1000 {
        s @ 0..60 => format!("{s}s"),
        s @ 60..3600 => format!("{}m", s / 60),
        s @ 3600..86_400 => format!("{}h", s / 3600),
        s => format!("{}d", s / 86_400),
    };
    match now_ms.abs_diff(then_ms) {
        0..1000 => "now".to_owned(),
        past if now_ms > then_ms => format!("{} ago", coarse(past)),
        ahead => format!("in {}", coarse(ahead)),
    }
}

/// The time zone for display: the system's, or `TZ`.
pub(crate) fn zone() -> TimeZone {
    // Keep tests independent of the host.
    if cfg!(test) { TimeZone::UTC } else { TimeZone::system() }
}

/// Formats a timestamp as RFC 3339 in the local time zone, with second precision.
pub(crate) fn timestamp(ms: u64) -> String {
    let second = i64::try_from(ms / 1000).ok().and_then(|second| jiff::Timestamp::from_second(second).ok());
    let Some(second) = second else { return format!("{ms} ms") };
    let local = second.to_zoned_datetime(zone());
    if local.offset().is_zero() {
        second.to_string()
    } else {
        local.strftime("%Y-%m-%dT%H:%M:%S%:z").to_string()
    }
}

/// Formats a timestamp in the given time zone: `Sun 2025-03-09 03:00:00 EDT`.
pub(crate) fn in_zone(ms: u64, zone: &TimeZone) -> String {
    let timestamp = i64::try_from(ms).ok().and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    let local = timestamp.unwrap_or(jiff::Timestamp::MAX).to_zoned_datetime(zone.clone());
    local.strftime("%a %Y-%m-%d %H:%M:%S%.f %Z").to_string()
}

/// Formats the local time of day: `14:03:59`.
pub(crate) fn time_of_day(ms: u64) -> String {
    let timestamp = i64::try_from(ms).ok().and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    timestamp.unwrap_or(jiff::Timestamp::MAX).to_zoned_datetime(zone()).strftime("%H:%M:%S").to_string()
}

/// Formats a resource amount: memory as `1.5Gi`, anything else as a number such as `0.5`.
pub(crate) fn amount(resource: &str, amount: u64) -> String {
    if resource == MEMORY { bytes(amount) } else { berth_spec::milli(amount) }
}

/// Like [`amount`], but lossless: the text parses back to the same amount.
pub(crate) fn exact(resource: &str, exact: u64) -> String {
    let short = amount(resource, exact);
    match berth_spec::parse_amount(resource, &short) {
        Ok(read) if read == exact => short,
        // Only memory amounts are rounded, so this must be a byte count.
        Ok(_) | Err(_) => berth_spec::bytes(exact),
    }
}

/// Formats resource limits without rounding, such as `cpu 0.5, memory 1Gi`. Returns `-` if there are none.
pub(crate) fn limits<'a>(all: impl IntoIterator<Item = (&'a String, &'a u64)>) -> String {
    let all: Vec<String> = all.into_iter().map(|(name, &n)| format!("{name} {}", exact(name, n))).collect();
    if all.is_empty() { "-".to_owned() } else { all.join(", ") }
}

/// Formats resource amounts, such as `cpu 0.5, memory 1Gi`. Returns `-` if there are none.
pub(crate) fn amounts<'a>(all: impl IntoIterator<Item = (&'a String, &'a u64)>) -> String {
    let all: Vec<String> = all.into_iter().map(|(name, &n)| format!("{name} {}", amount(name, n))).collect();
    if all.is_empty() { "-".to_owned() } else { all.join(", ") }
}

/// Formats a byte count using the largest binary unit that fits. Shows one decimal place, unless that digit
/// is 0 or the number is at least 100.
pub(crate) fn bytes(bytes: u64) -> String {
    const UNITS: [(&str, u64); 4] = [("Ti", 1 << 40), ("Gi", 1 << 30), ("Mi", 1 << 20), ("Ki", 1 << 10)];
    let Some((unit, size)) = UNITS.into_iter().find(|(_, size)| bytes >= *size) else {
        return format!("{bytes}B");
    };
    let tenths = u128::from(bytes) * 10 / u128::from(size);
    if tenths.is_multiple_of(10) || tenths >= 1000 {
        format!("{}{unit}", tenths / 10)
    } else {
        format!("{}.{}{unit}", tenths / 10, tenths % 10)
    }
}

/// Parses an amount such as `cpu=4`, `cpu=500m`, `memory=8Gi` or `gpu=2`. Returns memory in bytes and
/// anything else in thousandths.
pub(crate) fn parse_amount(text: &str) -> Result<(String, u64), String> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=AMOUNT, such as cpu=4 or memory=8Gi")?;
    if name.is_empty() {
        return Err(format!("missing resource name, such as {CPU}"));
    }
    let amount = berth_spec::parse_amount(name, value.trim()).map_err(|error| {
        // Other resources, such as `disk`, can be given a size by mistake too.
        let means_memory = matches!(name, "mem" | "ram") || berth_spec::nearest(name, [MEMORY]).is_some();
        if means_memory && berth_spec::parse_amount(MEMORY, value.trim()).is_ok() {
            format!("{error}; did you mean `{MEMORY}`, not `{name}`?")
        } else {
            error.to_string()
        }
    })?;
    Ok((name.to_owned(), amount))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_durations_and_timestamps() {
        let durations = [0, 850, 12_340, 125_000, 3_780_000, 352_800_000].map(duration);
        assert_eq!(durations, ["0ms", "850ms", "12.3s", "2m05s", "1h03m", "4d02h"]);
        let now = 1_000_000_000;
        assert_eq!(relative(now, now - 180_000), "3m ago");
        assert_eq!(relative(now, now + 7_300_000), "in 2h");
        assert_eq!(relative(now, now + 10), "now");
        assert_eq!(timestamp(1_785_499_439_123), "2026-07-31T12:03:59Z");
        assert_eq!(time_of_day(1_785_499_439_123), "12:03:59");
    }

    #[test]
    fn amounts_round_trip() {
        assert!(parse_amount("mem=1Gi").unwrap_err().contains("not `mem`"));
        assert!(!parse_amount("disk=1Gi").unwrap_err().contains(MEMORY));
        assert_eq!(parse_amount("cpu=1.5"), Ok(("cpu".into(), 1500)));
        assert_eq!(parse_amount("cpu=250m"), Ok(("cpu".into(), 250)));
        assert_eq!(parse_amount("memory=8Gi"), Ok(("memory".into(), 8 << 30)));
        for invalid in ["cpu", "cpu=", "cpu=-1", "cpu=1.2345", "memory=8", "=4", "cpu=99999999999999999999"] {
            assert!(parse_amount(invalid).is_err(), "{invalid}");
        }
        assert_eq!(amount("memory", 1_610_612_736), "1.5Gi");
        for (resource, n, text) in [
            ("memory", 3 << 29, "1.5Gi"),
            ("memory", 1566 << 20, "1566Mi"),
            ("memory", 0, "0B"),
            ("cpu", 1, "0.001"),
        ] {
            assert_eq!(exact(resource, n), text);
            assert_eq!(parse_amount(&format!("{resource}={text}")), Ok((resource.into(), n)));
        }
        assert_eq!(amount("cpu", 500), "0.5");
        assert_eq!(bytes(100), "100B");
    }

    #[test]
    fn ellipsize_measures_display_width() {
        assert_eq!(ellipsize("x".repeat(61)), format!("{}...", "x".repeat(57)));
        assert_eq!(ellipsize("日".repeat(31)), format!("{}...", "日".repeat(28)));
        assert_eq!(ellipsize("e\u{301}".repeat(60)), "e\u{301}".repeat(60));
    }
}
