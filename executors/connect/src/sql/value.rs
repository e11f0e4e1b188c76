//! Values on their way to and from a database.
//!
//! Numbers and times travel as text, which the server converts. Both directions go through [`normalize`], so a value
//! that was stored exactly is read back as the same text.
//!
//! For example, `1.5`, `+01.500` and `15e-1` all become `1.50` in a column with two decimal places. Nothing
//! is rounded: `1.505` keeps its digits, and so differs from what that column would store. "The protocol"
//! below is the connector protocol, which carries rows between stores as text.

use std::str::FromStr;

use berth_connector::Type;
use jiff::civil::{Date, DateTime, Time};
use serde_json::Value as Json;

use super::catalog::Field;
use crate::text::{self, UTC};

/// No database here has numbers with more digits before or after the point.
const MAX_EXPONENT: i64 = 200;

/// A parameter. NULL has a type too.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Value {
    Text(Option<String>),
    Bytes(Option<Vec<u8>>),
    Float32(Option<f32>),
    Float64(Option<f64>),
}

impl Value {
    pub(super) fn text(text: impl Into<String>) -> Value {
        Value::Text(Some(text.into()))
    }

    /// Converts a result of [`normalize`]. A Boolean is `0` or `1`. A timestamp has a fraction and no offset.
    pub(super) fn of(field: &Field, value: Option<&str>) -> Value {
        match field.kind {
            Some(Type::Bytes) => Value::Bytes(value.and_then(text::parse_bytes)),
            Some(Type::Float32) => Value::Float32(value.and_then(|value| value.parse().ok())),
            Some(Type::Float64) => Value::Float64(value.and_then(|value| value.parse().ok())),
            kind => Value::Text(value.map(|value| match kind {
                Some(Type::Bool) => u8::from(value == "t").to_string(),
                Some(Type::Timestamp { .. } | Type::TimestampTz { .. }) => {
                    let value = value.strip_suffix(UTC).unwrap_or(value);
                    if value.contains('.') { value.to_owned() } else { format!("{value}.0") }
                }
                // In Oracle, an empty string would be NULL.
                _ if value.is_empty() && field.native.is_padded() => " ".to_owned(),
                _ => value.to_owned(),
            })),
        }
    }
}

/// Converts a value from the protocol or from a database to its one form in the protocol. Returns `None` if it is
/// invalid, or has no equivalent on the other side, like the date `infinity`.
pub(super) fn normalize(field: &Field, value: &str) -> Option<String> {
    match field.kind? {
        Type::Bool => match value {
            "0" | "1" => Some(text::format_bool(value == "1")),
            _ => text::parse_bool(value).map(text::format_bool),
        },
        Type::Int16 | Type::Int32 | Type::Int64 | Type::Numeric => decimal(value, 0),
        Type::Decimal { scale, .. } => decimal(value, scale.into()),
        Type::Float32 => value.parse::<f32>().ok().map(text::format_float),
        Type::Float64 => value.parse::<f64>().ok().map(text::format_float),
        Type::Text if field.native.is_padded() => Some(value.trim_end_matches(' ').to_owned()),
        Type::Text | Type::Json => Some(value.to_owned()),
        Type::Bytes => text::parse_bytes(value).map(|_| value.to_ascii_lowercase()),
        Type::Date => date(value).map(|date| date.to_string()),
        Type::Time { .. } => time(value).map(|time| time.to_string()),
        Type::Timestamp { .. } => timestamp(value),
        Type::TimestampTz { .. } => timestamp(value.strip_suffix(UTC).unwrap_or(value)).map(|utc| utc + UTC),
        Type::Uuid => text::parse_uuid(value).map(|bytes| text::format_uuid(&bytes)),
    }
}

/// Compares two results of [`normalize`].
pub(super) fn is_same(field: &Field, one: &str, other: &str) -> bool {
    fn both<T: FromStr>(one: &str, other: &str, is_same: impl Fn(&T, &T) -> bool) -> bool {
        let (Ok(one), Ok(other)) = (one.parse::<T>(), other.parse::<T>()) else { return false };
        is_same(&one, &other)
    }

    if one == other {
        return true;
    }

    match field.kind {
        // Zero may lose its sign.
        Some(Type::Float32 | Type::Float64) => both(one, other, f64::eq),
        Some(Type::Json) => both(one, other, is_same_json),
        _ => false,
    }
}

fn is_same_json(one: &Json, other: &Json) -> bool {
    match (one, other) {
        (Json::Number(one), Json::Number(other)) => {
            decimal(one.as_str(), 0).is_some_and(|one| Some(one) == decimal(other.as_str(), 0))
        }
        (Json::Array(one), Json::Array(other)) => {
            one.len() == other.len() && one.iter().zip(other).all(|(one, other)| is_same_json(one, other))
        }
        (Json::Object(one), Json::Object(other)) => {
            one.len() == other.len()
                && one.iter().all(|(name, one)| other.get(name).is_some_and(|other| is_same_json(one, other)))
        }
        _ => one == other,
    }
}

/// Writes a number without an exponent, and with trailing zeros only up to `scale` digits after the point.
pub(super) fn decimal(text: &str, scale: usize) -> Option<String> {
    let (mantissa, exponent) = text.trim_ascii().split_once(['e', 'E']).unwrap_or((text.trim_ascii(), "0"));
    let exponent: i64 = exponent.parse().ok()?;
    if !(-MAX_EXPONENT..=MAX_EXPONENT).contains(&exponent) {
        return None;
    }

    let unsigned = mantissa.strip_prefix(['-', '+']).unwrap_or(mantissa);
    let (whole, fraction) = unsigned.split_once('.').unwrap_or((unsigned, ""));
    let digits = [whole, fraction].concat();
    if digits.is_empty() || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }

    // With zeros on both sides, the exponent can move the point in either direction.
    let zeros = "0".repeat(exponent.unsigned_abs().try_into().ok()?);
    let padded = [zeros.as_str(), &digits, &zeros].concat();
    let point = (zeros.len() + whole.len()).checked_add_signed(exponent.try_into().ok()?)?;
    let (whole, fraction) = padded.split_at_checked(point)?;

    let whole = whole.trim_start_matches('0');
    let fraction = fraction.trim_end_matches('0');
    let sign = if mantissa.starts_with('-') && whole.len() + fraction.len() > 0 { "-" } else { "" };
    let point = if fraction.is_empty() && scale == 0 { "" } else { "." };
    Some(format!("{sign}{whole:0>1}{point}{fraction:0<scale$}"))
}

/// Oracle writes a space in place of the sign of a positive year.
fn date(text: &str) -> Option<Date> {
    let text = text.trim_start();
    text.parse().ok().filter(|date: &Date| date.year() >= 1 && date.to_string() == text)
}

fn time(text: &str) -> Option<Time> {
    // The parser would ignore an offset, and change a leap second.
    let is_plain = text.bytes().all(|byte| byte.is_ascii_digit() || b":.".contains(&byte));
    if !is_plain {
        return None;
    }

    let time: Time = text.parse().ok()?;
    text.starts_with(&time.to_string()).then_some(time)
}

fn timestamp(text: &str) -> Option<String> {
    let (day, clock) = text.trim_start().split_once([' ', 'T'])?;
    let moment = DateTime::from_parts(date(day)?, time(clock)?);
    Some(format!("{} {}", moment.date(), moment.time()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_keep_all_digits() {
        for (text, scale, expected) in [
            (".5", 2, "0.50"),
            ("-0.00", 0, "0"),
            ("-1.250e2", 0, "-125"),
            ("12E-4", 2, "0.0012"),
            ("+001e3", 1, "1000.0"),
            ("99999999999999999999999999999999999999.1", 0, "99999999999999999999999999999999999999.1"),
        ] {
            assert_eq!(decimal(text, scale).as_deref(), Some(expected));
        }
        for text in ["", ".", "NaN", "1e", "1e999999999", "--1", "1.2.3", "1,5", "é"] {
            assert_eq!(decimal(text, 0), None, "{text}");
        }
    }

    #[test]
    fn timestamps_are_exact_or_invalid() {
        assert_eq!(timestamp(" 0001-01-01 00:00:00.500000000").unwrap(), "0001-01-01 00:00:00.5");
        assert_eq!(timestamp("9999-12-31 23:59:59.000").unwrap(), "9999-12-31 23:59:59");
        for text in ["-0044-03-15 00:00:00", "2026-01-31 02:00:00+01", "2016-12-31 23:59:60", "infinity"] {
            assert_eq!(timestamp(text), None, "{text}");
        }
    }
}
