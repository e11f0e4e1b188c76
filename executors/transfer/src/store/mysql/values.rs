//! Values as the database gives and takes them, and as all rows have them.

use jiff::Timestamp;
use mysql::{Row, Value};

use super::WORD;
use crate::table::column::{Column, Kind};
use crate::table::rows;

/// What is selected so that the values of a column come whole. `of` is the column, or its greatest value.
pub(super) fn selected(column: &Column, of: String) -> String {
    match column.kind {
        // Otherwise six digits come.
        Kind::Float(4) => format!("{of} * 1e0"),
        _ if is_bits(column) => format!("{of} + 0"),
        _ => of,
    }
}

/// Bits are numbers here. The database gives them as bytes, and would take the letters of a number for bits.
fn is_bits(column: &Column) -> bool {
    column.own_of(WORD).is_some_and(|of| of.starts_with("bit"))
}

/// A value that the database has given.
///
/// # Errors
/// It is no text.
pub(super) fn read(column: &Column, bytes: Vec<u8>) -> Result<String, String> {
    if matches!(column.kind, Kind::Bytes | Kind::Own) {
        return Ok(rows::hex(&bytes));
    }
    let mut text = String::from_utf8(bytes)
        .map_err(|_| format!("a value of the column `{}` is no text in UTF-8", column.name))?;
    match (column.kind, text.as_str()) {
        (Kind::Bool, "1") => return Ok("t".to_owned()),
        (Kind::Bool, "0") => return Ok("f".to_owned()),
        // The shortest text that is the same number with 4 bytes.
        (Kind::Float(4), _) => return Ok(text.parse::<f32>().map_or(text, |number| number.to_string())),
        (Kind::Time | Kind::DateTime | Kind::Instant, _) if text.contains('.') => {
            text.truncate(text.trim_end_matches('0').trim_end_matches('.').len());
        }
        _ => {}
    }
    if column.kind == Kind::Instant {
        text.push_str("+00");
    }
    Ok(text)
}

/// Adds a value to a query. What the database would change silently is refused.
///
/// # Errors
/// It is no value of this column.
pub(super) fn write(column: &Column, value: Option<&str>, into: &mut String) -> Result<(), String> {
    let wrong = |what: &str| Err(format!("the column `{}` takes {what}", column.name));
    let Some(value) = value else {
        // Old releases put the time of day there.
        if column.is_required && column.kind == Kind::Instant {
            return wrong("no empty values");
        }
        into.push_str("NULL");
        return Ok(());
    };
    match column.kind {
        Kind::Bool => match value.to_ascii_lowercase().as_str() {
            "t" | "true" | "y" | "yes" | "on" => into.push('1'),
            "f" | "false" | "n" | "no" | "off" => into.push('0'),
            other if other.parse::<i8>().is_ok() => into.push_str(other),
            _ => return wrong(&format!("true and false, and not `{value}`")),
        },
        Kind::Int(_) => match value.trim().parse::<i128>() {
            Ok(number) => into.push_str(&number.to_string()),
            Err(_) => return wrong(&format!("whole numbers, and not `{value}`")),
        },
        Kind::Decimal(_) if is_bits(column) && value.parse::<u64>().is_ok() => into.push_str(value),
        Kind::Bytes | Kind::Own if value.starts_with("\\x") => {
            let digits = &value[2..];
            if digits.len() % 2 != 0 || !digits.bytes().all(|digit| digit.is_ascii_hexdigit()) {
                return wrong("bytes, and this is half of one or no number to the base of 16");
            }
            into.push_str(&format!("X'{digits}'"));
        }
        Kind::DateTime | Kind::Instant => match without_zone(value) {
            Some(value) => quote(&value, into),
            None => return wrong(&format!("times, and not `{value}`")),
        },
        _ => quote(value, into),
    }
    Ok(())
}

/// The time in UTC, if the value has a zone.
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

/// Adds a text to a query.
pub(super) fn quote(text: &str, into: &mut String) {
    into.push('\'');
    for letter in text.chars() {
        if matches!(letter, '\'' | '\\') {
            into.push('\\');
        }
        into.push(letter);
    }
    into.push('\'');
}

/// A row in the form of all databases.
pub(super) fn of_row(columns: &[Column], row: Row) -> Result<rows::Row, String> {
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
    fn values_have_the_form_of_all_rows_and_come_back() {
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
    fn a_time_with_a_zone_becomes_utc_and_what_does_not_fit_is_refused() {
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
