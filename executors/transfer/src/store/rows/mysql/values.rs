//! Converts values between MySQL's format and the common row format.
//!
//! The common row format uses PostgreSQL's text notation, such as `t` for true and `2026-01-31 02:00:00+00`.
//!
//! The difficult type is `timestamp`, which the server stores in UTC but shows in the session's time zone.
//! When the clocks in Berlin go back, 02:30 stands for both 00:30 and 01:30 UTC. The expressions here read
//! the stored instant where the server offers it, and otherwise make such a time an error instead of
//! guessing.

use mysql::{Row, Value};

use super::quoted;
use crate::table::column::{Column, Kind};
use crate::table::rows;
use crate::table::sql::NULL_REMEDY;

/// What [`select_expression`] yields for a `timestamp` whose instant is unknown.
const AMBIGUOUS: &str = "ambiguous";
/// The amounts by which clocks go back.
const CLOCK_CHANGES_S: [i32; 3] = [1800, 3600, 7200];

/// How a session sees `timestamp` columns.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Timestamps {
    Utc,
    /// They are shown in local time, but `unix_timestamp` returns the stored instant.
    Instants,
    /// Only the local time is known, because MySQL converts the columns of a view or subquery to it.
    LocalTimes,
}

/// Returns a `SELECT` expression that reads a column without losing precision.
pub(super) fn select_expression(column: &Column, timestamps: Timestamps) -> String {
    let expression = quoted(&column.name);
    match column.kind {
        // Convert to a double. Otherwise, MySQL returns a `float` with only six digits.
        Kind::Float(4) => format!("{expression} * 1e0"),
        Kind::TimestampTz(_) if timestamps != Timestamps::Utc => {
            let mut utc = in_utc(&expression);
            if timestamps == Timestamps::LocalTimes {
                utc = format!("if({}, '{AMBIGUOUS}', {utc})", is_repeated(&expression));
            }
            format!("if(year({expression}) = 0, '0000-00-00 00:00:00', {utc})")
        }
        // The database would return bytes.
        _ if column.bit_field_width().is_some() => format!("{expression} + 0"),
        // The server silently turns a character that Unicode lacks into `?`. That shows as fewer characters
        // other than `?` after the conversion. The expression then yields the byte 0xFF, which is not valid
        // UTF-8 and makes `read` fail.
        Kind::Text(_) | Kind::Char(_) if !is_convertible(column) => {
            let converted = format!("convert({expression} USING utf8mb4)");
            let count_other_chars = |text: &str| format!("char_length(replace({text}, '?', ''))");
            format!(
                "if({} < {}, x'ff', cast({converted} AS binary))",
                count_other_chars(&converted),
                count_other_chars(&expression)
            )
        }
        _ => expression,
    }
}

/// Returns `true` if Unicode is known to have all characters that a text column can hold.
fn is_convertible(column: &Column) -> bool {
    let collation = column.native_type_in(super::SCHEME).and_then(|name| name.rsplit_once(" COLLATE "));
    collation.is_some_and(|(_, name)| name.starts_with("utf8") || name.starts_with("latin1_"))
}

/// Returns an expression for a `timestamp` column in UTC. Unlike `convert_tz`, it does not go through local time,
/// which is ambiguous when the clocks go back.
fn in_utc(name: &str) -> String {
    format!("(TIMESTAMP '1970-01-01 00:00:00' + INTERVAL unix_timestamp({name}) * 1000000 MICROSECOND)")
}

/// Returns an expression for the latest time in UTC that a `timestamp` can stand for. An incremental export
/// compares this with its lower bound, so that it never misses a row whose local time is ambiguous.
pub(super) fn latest_instant(name: &str, timestamps: Timestamps) -> String {
    let instant = in_utc(name);
    if timestamps != Timestamps::LocalTimes {
        return instant;
    }

    // If the clock shows the same time again 30, 60 or 120 minutes later, use that later instant.
    let cases = CLOCK_CHANGES_S.map(|seconds| format!("WHEN {} THEN {seconds}", local_time(name, seconds)));
    format!("({instant} + INTERVAL (CASE {} {} ELSE 0 END) SECOND)", local_time(name, 0), cases.join(" "))
}

/// Returns the condition that the local time of a `timestamp` occurs twice, because the clocks go back.
fn is_repeated(name: &str) -> String {
    let others = CLOCK_CHANGES_S.map(|seconds| [local_time(name, -seconds), local_time(name, seconds)]);
    format!("{} IN ({})", local_time(name, 0), others.concat().join(", "))
}

/// Returns an expression for the local time some seconds after a `timestamp`.
fn local_time(name: &str, seconds: i32) -> String {
    format!("from_unixtime(unix_timestamp({name}) + {seconds})")
}

/// Converts a value returned by the database to the text used in the common row format.
///
/// # Errors
/// Returns an error if the value is not valid UTF-8, or is a `timestamp` whose instant is unknown.
pub(super) fn read(column: &Column, bytes: Vec<u8>) -> Result<String, String> {
    if column.kind == Kind::Bytes {
        return Ok(rows::hex(&bytes));
    }

    let mut text = String::from_utf8(bytes).map_err(|_| {
        let remedy = "correct it, or cast it to binary in a `query`";
        format!("a value in column `{}` is not valid in its character set; {remedy}", column.name)
    })?;

    match (column.kind, text.as_str()) {
        (Kind::Bool, "1") => return Ok("t".to_owned()),
        (Kind::Bool, "0") => return Ok("f".to_owned()),
        (Kind::TimestampTz(_), AMBIGUOUS) => {
            return Err(format!(
                "a time in column `{}` occurs twice because the clocks went back, and in a view or query MySQL does not \
                 say which is meant; copy the table itself, or select `unix_timestamp` of the table's column",
                column.name
            ));
        }
        // Use the shortest text that round-trips as an `f32`.
        (Kind::Float(4), _) => return Ok(text.parse::<f32>().map_or(text, |number| number.to_string())),
        (Kind::Time(_) | Kind::DateTime(_) | Kind::TimestampTz(_), _) if text.contains('.') => {
            text.truncate(text.trim_end_matches('0').trim_end_matches('.').len());
        }
        _ => {}
    }

    if matches!(column.kind, Kind::TimestampTz(_)) {
        text.push_str("+00");
    }
    Ok(text)
}

/// Appends a value as an SQL literal. The value has been checked against the column.
///
/// # Errors
/// Returns an error for NULL in a `NOT NULL` column, which the database might replace with the current time or
/// the next `AUTO_INCREMENT` value.
pub(super) fn write(column: &Column, value: Option<&str>, into: &mut String) -> Result<(), String> {
    let Some(value) = value else {
        if column.is_required {
            return Err(format!("column `{}` cannot be NULL; {NULL_REMEDY}", column.name));
        }
        into.push_str("NULL");
        return Ok(());
    };
    write_literal(column, value, into);
    Ok(())
}

/// Appends a value that is not NULL as an SQL literal.
pub(super) fn write_literal(column: &Column, value: &str, into: &mut String) {
    let is_hex = |digits: &&str| digits.bytes().all(|digit| digit.is_ascii_hexdigit());
    match (column.kind, value) {
        (Kind::Bool, "t") => into.push('1'),
        (Kind::Bool, "f") => into.push('0'),
        // `bit` and `year` interpret a quoted number differently.
        (Kind::Bool | Kind::Int(_) | Kind::Decimal(_), _) if value.parse::<i128>().is_ok() => {
            into.push_str(value)
        }
        // The database parses a double and narrows it, so it needs all of the double's digits.
        (Kind::Float(4), _) => {
            quote(
                &value.parse::<f32>().map_or(value.to_owned(), |number| format!("{:e}", f64::from(number))),
                into,
            );
        }
        (Kind::Bytes, _) => match value.strip_prefix("\\x").filter(is_hex) {
            Some(digits) => into.extend(["X'", digits, "'"]),
            None => quote(value, into),
        },
        // MySQL compares a `time(3)` in a row constructor with a string as text, and then misses `12:00:00.000`.
        (Kind::Time(_), _) => {
            into.push_str("TIME");
            quote(value, into);
        }
        // A session that writes such a column is in UTC.
        (Kind::TimestampTz(_), _) => quote(value.strip_suffix("+00").unwrap_or(value), into),
        _ => quote(value, into),
    }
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
    let no_backslash_escapes = true;
    let value = |(column, value)| match value {
        Value::Bytes(bytes) => read(column, bytes).map(Some),
        Value::NULL => Ok(None),
        other => Ok(Some(other.as_sql(no_backslash_escapes))),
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
            ("float", "0.10000000149011612", "0.1", "'1.0000000149011612e-1'"),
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
}
