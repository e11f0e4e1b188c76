//! The text forms of values in the connector protocol. A parser returns `None` unless its result is exact.

use std::fmt::{LowerExp, Write as _};

use jiff::SignedDuration;
use jiff::civil::{self, DateTime, Time};

const EPOCH: DateTime = civil::datetime(1970, 1, 1, 0, 0, 0, 0);
const NANOS_PER_SECOND: i128 = 1_000_000_000;
/// The Gregorian calendar repeats after this many years, which have this many days.
const CYCLE_YEARS: i128 = 400;
const CYCLE_DAYS: i128 = 146_097;
/// The offset that ends a `timestamptz` value.
pub(crate) const UTC: &str = "+00";

/// Returns the message for a value that its column cannot hold.
pub(crate) fn unfit(column: &str, value: &str, target: &str) -> String {
    let start: String = value.chars().take(60).collect();
    format!(
        "`{start}` in column `{column}` does not fit {target}; correct it, or skip its row with `bad_rows`"
    )
}

pub(crate) fn format_bool(value: bool) -> String {
    if value { "t" } else { "f" }.to_owned()
}

pub(crate) fn parse_bool(text: &str) -> Option<bool> {
    ["f", "t"].contains(&text).then_some(text == "t")
}

/// Returns the shortest text that identifies the number.
pub(crate) fn format_float<F: Copy + Into<f64> + LowerExp + ToString>(value: F) -> String {
    match value.into() {
        f64::INFINITY => "Infinity".to_owned(),
        f64::NEG_INFINITY => "-Infinity".to_owned(),
        wide if wide == 0.0 || (1e-5..1e15).contains(&wide.abs()) => value.to_string(),
        _ => format!("{value:e}"),
    }
}

/// Formats a double for a column that also has integers. The shortest text of a large one is another integer.
pub(crate) fn format_numeric(value: f64) -> String {
    if value.fract() == 0.0 && value.abs() < 1e20 { format!("{value:.0}") } else { format_float(value) }
}

/// Returns `true` if a JSON number has a fraction or an exponent, and survives as a double.
pub(crate) fn is_double(number: &str) -> bool {
    let significant_digits = |number: &str| {
        let mantissa = number.split(['e', 'E']).next().unwrap_or_default();
        mantissa.replace(['-', '.'], "").trim_matches('0').to_owned()
    };
    let survives = |double: f64| significant_digits(&format!("{double:e}")) == significant_digits(number);
    number.contains(['.', 'e', 'E']) && number.parse().is_ok_and(survives)
}

pub(crate) fn format_bytes(bytes: &[u8]) -> String {
    bytes.iter().fold("\\x".to_owned(), |mut text, byte| {
        let _ = write!(text, "{byte:02x}");
        text
    })
}

pub(crate) fn parse_bytes(text: &str) -> Option<Vec<u8>> {
    let digits = text.strip_prefix("\\x")?;
    (0..digits.len()).step_by(2).map(|at| u8::from_str_radix(digits.get(at..at + 2)?, 16).ok()).collect()
}

pub(crate) fn format_uuid(bytes: &[u8; 16]) -> String {
    let hex = format!("{:032x}", u128::from_be_bytes(*bytes));
    [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-")
}

pub(crate) fn parse_uuid(text: &str) -> Option<[u8; 16]> {
    parse_bytes(&format!("\\x{}", text.replace('-', "")))?.try_into().ok()
}

/// A unit in which a store counts time.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Unit {
    nanos: i128,
}

impl Unit {
    pub(crate) const DAY: Unit = Unit { nanos: 86_400 * NANOS_PER_SECOND };

    /// Returns the fraction of a second that has this many digits, up to 9.
    pub(crate) const fn with_digits(digits: u8) -> Unit {
        Unit { nanos: NANOS_PER_SECOND / 10_i128.pow(digits as u32) }
    }

    /// Formats the date that is `count` units after 1970. Returns `None` unless that is at midnight.
    pub(crate) fn format_date(self, count: i64) -> Option<String> {
        let (day, time, era) = self.after_epoch(count);
        (time == Time::MIN).then(|| day + era)
    }

    /// Formats the moment that is `count` units after 1970. `offset` is empty or [`UTC`].
    pub(crate) fn format_timestamp(self, count: i64, offset: &str) -> String {
        let (day, time, era) = self.after_epoch(count);
        format!("{day} {time}{offset}{era}")
    }

    /// Formats the time that is `count` units after midnight. Returns `None` if that is on another day.
    pub(crate) fn format_time(self, count: i64) -> Option<String> {
        let nanos = i128::from(count) * self.nanos;
        if nanos == Unit::DAY.nanos {
            return Some("24:00:00".to_owned());
        }
        Some(Time::MIN.checked_add(SignedDuration::from_nanos(nanos.try_into().ok()?)).ok()?.to_string())
    }

    /// Returns the units from 1970 to a date or timestamp, which has no offset or is in UTC.
    pub(crate) fn parse_timestamp(self, text: &str) -> Option<i64> {
        self.since_epoch(text.strip_suffix(UTC).unwrap_or(text).parse().ok()?)
    }

    /// Returns the units from midnight to a time of day.
    pub(crate) fn parse_time(self, text: &str) -> Option<i64> {
        self.since_epoch(EPOCH.date().to_datetime(text.parse().ok()?))
    }

    /// Returns the day, the time and the era as PostgreSQL writes them, also outside the years 1 to 9999.
    fn after_epoch(self, count: i64) -> (String, Time, &'static str) {
        let nanos = i128::from(count) * self.nanos;
        let cycle = CYCLE_DAYS * Unit::DAY.nanos;
        let moment = EPOCH + SignedDuration::from_nanos_i128(nanos % cycle);
        let year = i128::from(moment.year()) + nanos / cycle * CYCLE_YEARS;
        let (year, era) = if year < 1 { (1 - year, " BC") } else { (year, "") };
        (format!("{year:04}-{:02}-{:02}", moment.month(), moment.day()), moment.time(), era)
    }

    fn since_epoch(self, moment: DateTime) -> Option<i64> {
        let nanos = moment.duration_since(EPOCH).as_nanos();
        (nanos % self.nanos == 0).then(|| (nanos / self.nanos).try_into().ok())?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_exact_or_rejected() {
        let millis = Unit::with_digits(3);
        for text in ["0001-01-01 00:00:00", "1969-12-31 23:59:59.999", "9999-12-31 23:59:59.5"] {
            let count = millis.parse_timestamp(&format!("{text}{UTC}")).unwrap();
            assert_eq!(millis.format_timestamp(count, ""), text);
        }
        for text in ["2026-01-31 00:00:00.0001", "infinity", "0044-03-15 BC"] {
            assert_eq!(millis.parse_timestamp(text), None, "{text}");
        }
        assert_eq!(Unit::DAY.parse_timestamp("1969-12-31"), Some(-1));
        assert_eq!(millis.format_time(-1), None);
    }
}
