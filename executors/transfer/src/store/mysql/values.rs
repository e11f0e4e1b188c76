//! Converts values between MySQL's format and the common row format.

use jiff::Timestamp;
use mysql::{Row, Value};

use super::SCHEME;
use crate::table::column::{Column, Kind};
use crate::table::rows;

/// Returns a `SELECT` expression that reads a column without losing precision. `expression` is either the
/// column's name or an SQL expression that computes its maximum value.
pub(super) fn select_expression(column: &Column, expression: String) -> String {
    match column.kind {
        // Convert to a double. Otherwise, MySQL returns a `float` with only six digits.
        Kind::Float(4) => format!("{expression} * 1e0"),
        _ if is_bits(column) => format!("{expression} + 0"),
        _ => expression,
    }
}

/// Returns `true` for `BIT` columns, which are treated as numbers. They need special handling, because the
/// database returns them as bytes and would also interpret a quoted number as bytes.
fn is_bits(column: &Column) -> bool {
    column.native_type_in(SCHEME).is_some_and(|of| of.starts_with("bit"))
}

/// Converts a value returned by the database to the text used in the common row format.
///
/// # Errors
/// Returns an error if the value is not valid UTF-8.
pub(super) fn read(column: &Column, bytes: Vec<u8>) -> Result<String, String> {
    if matches!(column.kind, Kind::Bytes | Kind::Native) {
        return Ok(rows::hex(&bytes));
    }
    let mut text = String::from_utf8(bytes)
        .map_err(|_| format!("a value in column `{}` is not valid UTF-8", column.name))?;
    match (column.kind, text.as_str()) {
        (Kind::Bool, "1") => return Ok("t".to_owned()),
        (Kind::Bool, "0") => return Ok("f".to_owned()),
        // Use the shortest text that round-trips as an `f32`.
        (Kind::Float(4), _) => return Ok(text.parse::<f32>().map_or(text, |number| number.to_string())),
        (Kind::Time(_) | Kind::DateTime(_) | Kind::TimestampTz(_), _) if text.contains('.') => {
            text.truncate(text.trim_end_matches('0').trim_end_matches('.').len());
        }
        _ => {}
    }
    if column.kind == Kind::TimestampTz(6) {
        text.push_str("+00");
    }
    Ok(text)
}

/// Appends a value as an SQL literal, rejecting values that the database would silently alter.
///
/// # Errors
/// Returns an error if the value is invalid for the column.
pub(super) fn write(column: &Column, value: Option<&str>, into: &mut String) -> Result<(), String> {
    let invalid = |expected: &str| Err(format!("column `{}` requires {expected}", column.name));
    let Some(value) = value else {
        // Reject NULL here, because old MySQL versions would silently replace it with the current time.
        if column.is_required && column.kind == Kind::TimestampTz(6) {
            return invalid("a non-null value");
        }
        into.push_str("NULL");
        return Ok(());
    };
    match column.kind {
        Kind::Bool => match value.to_ascii_lowercase().as_str() {
            "t" | "true" | "y" | "yes" | "on" => into.push('1'),
            "f" | "false" | "n" | "no" | "off" => into.push('0'),
            other if other.parse::<i8>().is_ok() => into.push_str(other),
            _ => return invalid(&format!("true or false, not `{value}`")),
        },
        Kind::Int(_) => match value.trim().parse::<i128>() {
            Ok(number) => into.push_str(&number.to_string()),
            Err(_) => return invalid(&format!("an integer, not `{value}`")),
        },
        Kind::Decimal(_) if is_bits(column) && value.parse::<u64>().is_ok() => into.push_str(value),
        Kind::Bytes | Kind::Native if value.starts_with("\\x") => {
            let digits = &value[2..];
            if digits.len() % 2 != 0 || !digits.bytes().all(|digit| digit.is_ascii_hexdigit()) {
                return invalid("an even number of hexadecimal digits");
            }
            into.push_str(&format!("X'{digits}'"));
        }
        Kind::DateTime(_) | Kind::TimestampTz(_) => match without_zone(value) {
            Some(value) => quote(&value, into),
            None => return invalid(&format!("a timestamp, not `{value}`")),
        },
        _ => quote(value, into),
    }
    Ok(())
}

/// Converts a timestamp with an offset to UTC and removes the offset.
fn without_zone(value: &str) -> Option<String> {
    let short = ["+00", "+00:00", "Z"].iter().find_map(|zone| value.strip_suffix(zone));
    if let Some(short) = short {
        return Some(short.to_owned());
    }
    let has_zone = value.get(11..).is_some_and(|time| time.contains(['+', '-']));
    if !has_zone {
        return Some(value.to_owned());
    }
    let time: Timestamp = value.parse().ok()?;
    Some(time.strftime("%Y-%m-%d %H:%M:%S%.f").to_string())
}

/// Appends a quoted string literal.
pub(super) fn quote(text: &str, into: &mut String) {
    into.push('\'');
    for c in text.chars() {
        if matches!(c, '\'' | '\\') {
            into.push('\\');
        }
        into.push(c);
    }
    into.push('\'');
}

/// Converts a row to the common format.
pub(super) fn convert_row(columns: &[Column], row: Row) -> Result<rows::Row, String> {
    let value = |(column, value)| match value {
        Value::Bytes(bytes) => read(column, bytes).map(Some),
        Value::NULL => Ok(None),
        other => Ok(Some(other.as_sql(true))),
    };
    columns.iter().zip(row.unwrap()).map(value).collect()
}

#[cfg(test)]
mod tests {
    use super::super::types;
    use super::*;

    #[test]
    fn round_trips_values_through_common_format() {
        for (of, given, text, written) in [
            ("tinyint(1)", "1", "t", "1"),
            ("tinyint(1)", "2", "2", "2"),
            ("bit(8)", "7", "7", "7"),
            ("float", "0.10000000149011612", "0.1", "'0.1'"),
            ("decimal(5,2)", "-1.50", "-1.50", "'-1.50'"),
            ("varbinary(9)", "a\0", "\\x6100", "X'6100'"),
            (
                "datetime(6)",
                "2026-01-31 02:00:00.120000",
                "2026-01-31 02:00:00.12",
                "'2026-01-31 02:00:00.12'",
            ),
            ("timestamp(3)", "2026-01-31 02:00:00.000", "2026-01-31 02:00:00+00", "'2026-01-31 02:00:00'"),
            ("text", "it's \\", "it's \\", "'it\\'s \\\\'"),
        ] {
            let column = types::column("a", of);
            assert_eq!(read(&column, given.into()).as_deref(), Ok(text));
            let mut query = String::new();
            write(&column, Some(text), &mut query).unwrap();
            assert_eq!(query, written);
        }
    }

    #[test]
    fn converts_offsets_to_utc_and_rejects_invalid_values() {
        assert_eq!(without_zone("2026-01-31T02:00:00.5+02:00").as_deref(), Some("2026-01-31 00:00:00.5"));
        assert_eq!(without_zone("2026-01-31 02:00:00-05").as_deref(), Some("2026-01-31 07:00:00"));
        assert_eq!(without_zone("2026-01-31").as_deref(), Some("2026-01-31"));
        for (of, value) in
            [("int", "1.5"), ("int", ""), ("tinyint(1)", "maybe"), ("blob", "\\x0"), ("blob", "\\xäb")]
        {
            assert!(write(&types::column("a", of), Some(value), &mut String::new()).is_err(), "{value}");
        }
    }
}
