//! Durations with units: `10s`, `1h30m`, `500ms`.

use berth_types::job_spec::STOP_AFTER_MIN;
use berth_types::job_spec::limits::STOP_AFTER;
use berth_types::time::Millis;
use serde_json::{Value, json};

use crate::code::Code;
use crate::diagnostic::Diagnostic;
use crate::diagnostic::wording::quote;
use crate::reader::Reader;
use crate::shape::number::Decimal;
use crate::shape::{Shape, notation};
use crate::syntax::tree::Node;

/// A duration between `MIN` and `MAX` milliseconds, inclusive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DurationIn<const MIN: u64, const MAX: u64>(pub(crate) Millis);

const UNITS: [(&str, u64); 5] = [("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1000), ("ms", 1)];

/// The duration syntax as a JSON Schema pattern.
pub(crate) const PATTERN: &str = "^([0-9]+d)?([0-9]+h)?([0-9]+m)?([0-9]+s)?([0-9]+ms)?$";
/// Describes the expected value in messages.
const EXPECTED: &str = "a duration with a unit, such as `30s` or `1h30m`";

impl<const MIN: u64, const MAX: u64> Shape for DurationIn<MIN, MAX> {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let duration = read(node, reader, Code::IllegalValue)?;
        if (MIN..=MAX).contains(&duration.0) {
            return Some(DurationIn(duration));
        }

        let min = Millis(MIN);
        let max = Millis(MAX);
        let message = format!("{} is {duration}, but must be between {min} and {max}", quote(reader.field()));
        reader.reject(reader.invalid_value(node.span, message))
    }

    fn schema() -> Value {
        json!({ "type": "string", "pattern": PATTERN, "examples": ["10m"] })
    }
}

/// Time that a task keeps running while its node is disconnected from the servers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DisconnectTimeout(pub(crate) Millis);

impl Shape for DisconnectTimeout {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        const MAX: Millis = Millis(STOP_AFTER.max);
        let duration = read(node, reader, Code::IllegalValue)?;
        if (STOP_AFTER_MIN..=MAX).contains(&duration) {
            return Some(DisconnectTimeout(duration));
        }
        let message = format!(
            "{} is {duration}, but must be between {STOP_AFTER_MIN} and {MAX}",
            quote(reader.field())
        );
        let why = "nodes send a heartbeat every second and are declared lost after 5s; a shorter timeout \
         would stop tasks on connected nodes";
        reader.reject(reader.invalid_value(node.span, message).why(why))
    }

    fn schema() -> Value {
        json!({ "type": "string", "pattern": PATTERN, "examples": ["10m"] })
    }
}

/// Reads a duration without checking its range. Syntax errors are reported with `code`.
pub(super) fn read(node: &Node, reader: &mut Reader<'_>, code: Code) -> Option<Millis> {
    let scalar = reader.scalar(node, EXPECTED)?;
    if let Some(duration) = parse(&scalar.text) {
        return Some(duration);
    }

    let message = format!("{} is {}; expected {EXPECTED}", quote(reader.field()), node.describe());
    let why = "valid units are d, h, m, s and ms, in descending order, each preceded by an integer";
    let help = suggestion(&notation::as_typed(node, scalar, reader));
    reader.reject(Diagnostic::new(code, node.span, message).why(why).help(help))
}

/// Parses a duration. Returns `None` on invalid syntax or overflow.
pub(crate) fn parse(text: &str) -> Option<Millis> {
    if text.is_empty() {
        return None;
    }

    let mut rest = text;
    let mut total = 0u64;
    let mut units = UNITS.iter();
    while !rest.is_empty() {
        let end = rest.find(|c: char| !c.is_ascii_digit())?;
        let number: u64 = rest[..end].parse().ok()?;

        let unit_end = rest[end..].find(|c: char| c.is_ascii_digit()).map_or(rest.len(), |more| end + more);
        let unit = &rest[end..unit_end];

        // The search consumes `units`, which rejects a unit that is repeated or out of order.
        let (_, size) = units.find(|(name, _)| *name == unit)?;

        total = total.checked_add(number.checked_mul(*size)?)?;
        rest = &rest[unit_end..];
    }

    Some(Millis(total))
}

/// Returns true if a value that could also be a path is meant as a duration, even if it is misspelled, as in `20`,
/// `1.5h`, `5 minutes` or `${params.pause}s`.
pub(crate) fn resembles_duration(node: &Node) -> bool {
    let Some(scalar) = node.scalar() else { return false };
    if let Some((_, unit)) = scalar.text.strip_prefix("${").and_then(|rest| rest.split_once('}')) {
        return UNITS.iter().any(|(name, _)| *name == unit);
    }

    scalar.text.split(['.', ':']).all(|part| {
        part.starts_with(|c: char| c.is_ascii_digit())
            && part.chars().all(|c| c.is_ascii_alphanumeric() || c == ' ')
    })
}

/// Returns the ISO 8601 form of a number of months or years, such as `P3M` for `3M` or `3 months`.
pub(super) fn calendar_period(text: &str) -> Option<String> {
    let (number, word) = notation::split_unit(text.trim());
    let unit = match word.to_lowercase().as_str() {
        // As in date expressions, only the capital letter is a month.
        "m" if word == "M" => 'M',
        "mo" | "mon" | "month" | "months" => 'M',
        "y" | "yr" | "yrs" | "year" | "years" => 'Y',
        _ => return None,
    };

    let count: u16 = number.parse().ok()?;
    Some(format!("P{count}{unit}"))
}

/// Suggests the correct syntax for an invalid duration.
fn suggestion(text: &str) -> String {
    if let Some((first, second)) = text.split_once(':')
        && let (Ok(first), Ok(second)) = (first.parse::<u32>(), second.parse::<u32>())
    {
        return format!(
            "use {first}h{second}m for hours and minutes, or {first}m{second}s for minutes and seconds"
        );
    }

    if notation::is_digits(text) {
        return format!("add a unit: {text}s, {text}m or {text}h");
    }

    if calendar_period(text).is_some() {
        return "months and years vary in length, so count days with `d`; minutes are `m`".to_owned();
    }

    match evaluate(text) {
        Some(duration) => format!("use {duration}"),
        None => "use a duration such as 500ms, 30s, 10m or 1h30m".to_owned(),
    }
}

/// Evaluates a duration with a fraction or a spelled-out unit, such as `1.5 hours`.
fn evaluate(text: &str) -> Option<Millis> {
    let (number, word) = notation::split_unit(text);
    let unit = match word.to_lowercase().as_str() {
        "ms" | "msec" | "millis" | "milliseconds" => "1ms",
        "s" | "sec" | "secs" | "second" | "seconds" => "1s",
        "m" if word == "M" => return None,
        "m" | "min" | "mins" | "minute" | "minutes" => "1m",
        "h" | "hr" | "hrs" | "hour" | "hours" => "1h",
        "d" | "day" | "days" => "1d",
        "w" | "week" | "weeks" => "7d",
        _ => return None,
    };

    let number = notation::plain(number)?;
    let (number, _) = Decimal::split(&number)?;
    number.ok()?.in_units(parse(unit)?.0).ok().map(Millis)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_round_trip() {
        for millis in [0, 1, 999, 1000, 61_001, 86_400_000, 90_061_001, u64::MAX] {
            assert_eq!(parse(&Millis(millis).to_string()), Some(Millis(millis)));
        }
    }

    #[test]
    fn rejects_malformed_durations() {
        for text in ["", "5", "1.5h", "30m1h", "1h1h", "h", "-1s", "1 h", "10S", "99999999999999999999s"] {
            assert_eq!(parse(text), None, "{text}");
        }
    }

    #[test]
    fn suggests_correct_syntax() {
        assert_eq!(suggestion("1.5h"), "use 1h30m");
        assert_eq!(suggestion("5 minutes"), "use 5m");
        assert_eq!(suggestion("30"), "add a unit: 30s, 30m or 30h");
    }
}
