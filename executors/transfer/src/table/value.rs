//! The values of the common row format: checking them against a column, and comparing them.
//!
//! Values travel between stores as text, and stores spell the same value differently: `1.50` and `1.5`, or
//! `03:00+01` and `02:00+00` in a timestamp. `canonical` maps all spellings to one, so that verification can
//! compare the source's rows with those that it reads back. `Converter` does the checking.

use std::borrow::Cow;
use std::convert::Infallible;

use super::column::{Column, Kind};
use array::Item;
pub(crate) use convert::Converter;
use number::Decimal;
use time::Moment;

pub(crate) mod number;
pub(crate) mod time;
mod array;
mod convert;
pub(crate) mod json;
mod meaning;

/// Returns a text that is the same for all spellings of a value, in any database or file. A value that is
/// invalid for the column is returned unchanged.
pub(crate) fn canonical<'v>(column: &Column, value: &'v str) -> Cow<'v, str> {
    let Some(element) = column.element else { return canonical_scalar(column.kind, value) };
    let (bounds, elements) = array::split_bounds(value);
    let Some(array) = Item::parse(elements) else { return value.into() };
    let Ok(array) =
        array.try_map(&mut |value| Ok::<_, Infallible>(Some(canonical_scalar(element, &value).into_owned())));
    format!("{bounds}{}", array.to_literal()).into()
}

/// Returns `true` if two values have the same [`canonical`] text. Most conversions only remove the zeros at the end of
/// a fraction or change the notation of a time, and these are compared without formatting them.
fn is_same(column: &Column, one: &str, other: &str) -> bool {
    let is_evident = match column.kind {
        Kind::Int(_) | Kind::Decimal(_) => without_trailing_zeros(one) == Some(other.as_bytes()),
        Kind::Date | Kind::DateTime(_) | Kind::TimestampTz(_) => {
            Moment::parse(one).zip(Moment::parse(other)).is_some_and(|(one, other)| one.utc() == other.utc())
        }
        _ => one == other,
    };
    is_evident || canonical(column, one) == canonical(column, other)
}

/// Trims the zeros at the end of a fraction: `1.50` becomes `1.5`, and `2.00` becomes `2`. Returns `None`
/// unless the number ends in a fraction.
fn without_trailing_zeros(number: &str) -> Option<&[u8]> {
    let bytes = number.as_bytes();
    let point = bytes.iter().rposition(|byte| !byte.is_ascii_digit()).filter(|at| bytes[*at] == b'.')?;
    let last = bytes.iter().rposition(|byte| *byte != b'0')?;
    Some(if last == point { &bytes[..point] } else { &bytes[..=last] })
}

/// Converts an array to JSON. Returns `None` if it has explicit bounds, which JSON cannot express.
pub(crate) fn array_to_json(literal: &str, element: Kind) -> Option<String> {
    Item::parse(literal).map(|array| array.to_json(element))
}

fn canonical_scalar(kind: Kind, value: &str) -> Cow<'_, str> {
    let text = match kind {
        Kind::Text(_) | Kind::Array => None,
        Kind::Native => {
            value.contains('"').then(|| value.split_inclusive(['"', '\\']).map(canonical_part).collect())
        }
        Kind::Char(_) => return value.trim_end_matches(' ').into(),
        Kind::Bool => parse_bool(value).map(|value| if value { "t" } else { "f" }.to_owned()),
        Kind::Int(_) | Kind::Decimal(_) => Decimal::parse(value).map(|number| number.to_string()),
        // Adding zero turns -0 into 0, which MySQL does not tell apart.
        Kind::Float(4) => value.trim_ascii().parse::<f32>().ok().map(|number| format!("{:e}", number + 0.0)),
        Kind::Float(_) => value.trim_ascii().parse::<f64>().ok().map(|number| format!("{:e}", number + 0.0)),
        Kind::Bytes => Some(value.to_ascii_lowercase()),
        Kind::Uuid => parse_uuid(value),
        Kind::Time(_) => time::parse_clock(value).map(time::format_clock),
        Kind::Date | Kind::DateTime(_) | Kind::TimestampTz(_) => {
            Moment::parse(value).and_then(|moment| time::format_timestamp(moment.utc()))
        }
        Kind::Json => json::Canonical::of(value).map(|json| json.text),
    };
    text.map_or(value.into(), Cow::Owned)
}

/// Normalizes a timestamp inside a range or composite value, which has the offset of its database. `part` ends
/// with the quote or backslash that follows it.
fn canonical_part(part: &str) -> Cow<'_, str> {
    let text = part.trim_end_matches(['"', '\\']);
    let moment = Moment::parse(text).filter(|moment| moment.offset.is_some());
    let utc = moment.and_then(|moment| time::format_timestamp(moment.utc()));
    utc.map_or(part.into(), |utc| format!("{utc}+00{}", &part[text.len()..]).into())
}

pub(crate) fn parse_bool(value: &str) -> Option<bool> {
    match value.trim_ascii().to_ascii_lowercase().as_str() {
        "t" | "true" | "y" | "yes" | "on" | "1" => Some(true),
        "f" | "false" | "n" | "no" | "off" | "0" => Some(false),
        _ => None,
    }
}

/// Parses a UUID with or without hyphens and braces, and returns its standard form.
pub(crate) fn parse_uuid(value: &str) -> Option<String> {
    let hex = value.trim_matches(['{', '}']).replace('-', "").to_ascii_lowercase();
    (hex.len() == 32 && hex.bytes().all(|byte| byte.is_ascii_hexdigit()))
        .then(|| [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_values_have_one_canonical_form() {
        for (kind, one, same, other) in [
            (Kind::Decimal(None), "1.50", "15e-1", "1.51"),
            (Kind::Decimal(None), "10.00", "10", "1"),
            (Kind::Decimal(None), "1.5e10", "15e9", "1.5e1"),
            (Kind::Int(4), "10", "10.0", "1"),
            (Kind::Float(4), "0.1", "0.10000000149011612", "0.2"),
            (Kind::Char(3), "DE ", "DE", " DE"),
            (Kind::Bool, "t", "TRUE", "2"),
            (
                Kind::TimestampTz(6),
                "2026-01-31 00:00:00+00",
                "2026-01-31T02:30:00.0+02:30",
                "2026-01-31 00:01",
            ),
            (
                Kind::Json,
                r#"{"a":1.0,"b":"é"}"#,
                r#"{"b": "\u00e9", "a": 1}"#,
                r#"{"a":1.00000000000000000001,"b":"é"}"#,
            ),
            (Kind::Array, "[0:0]={1}", r#"[0:0]={"1"}"#, "{1}"),
            (Kind::Array, "{{1,NULL},{2,3}}", "[[1.0, null], [2, 3]]", "{1,NULL,2,3}"),
        ] {
            let column =
                Column { kind, element: (kind == Kind::Array).then_some(Kind::Int(4)), ..Column::text("a") };
            assert_eq!(canonical(&column, one), canonical(&column, same));
            assert_ne!(canonical(&column, one), canonical(&column, other));
            assert!(is_same(&column, one, same) && !is_same(&column, one, other));
        }
    }
}
