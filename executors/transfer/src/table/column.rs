//! What a column holds, in words that all databases have, and its values in JSON.

use serde_json::Value;
use serde_json::value::RawValue;

use crate::error::{self, Error};

/// A column of a table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Column {
    pub(crate) name: String,
    pub(crate) kind: Kind,
    /// The database that it comes from, and its type as it is written there.
    pub(crate) own: Option<(&'static str, String)>,
    /// Each row has a value.
    pub(crate) is_required: bool,
    /// Its place in the primary key, from 0.
    pub(crate) in_key: Option<u16>,
}

impl Column {
    /// A column of text that nobody has declared.
    pub(crate) fn text(name: &str) -> Column {
        Column { name: name.to_owned(), kind: Kind::Text(None), own: None, is_required: false, in_key: None }
    }

    /// Its type as this database writes it, if it comes from there.
    pub(crate) fn own_of(&self, database: &str) -> Option<&str> {
        self.own.as_ref().filter(|(from, _)| *from == database).map(|(_, text)| text.as_str())
    }
}

/// The names of the primary key, in its order.
pub(crate) fn key_of(columns: &[Column]) -> Vec<&str> {
    let mut key: Vec<(u16, &str)> =
        columns.iter().filter_map(|column| Some((column.in_key?, column.name.as_str()))).collect();
    key.sort_unstable();
    key.into_iter().map(|(_, name)| name).collect()
}

/// The columns and the primary key, as they stand in the making of a table. `typed` gives what follows the name of a column, or
/// `None` if the database has no type for it.
pub(crate) fn declared(
    shown: &str,
    columns: &[Column],
    quoted: fn(&str) -> String,
    typed: impl Fn(&Column) -> Option<String>,
) -> Result<String, Error> {
    let mut parts = Vec::new();
    for column @ Column { name, in_key, .. } in columns {
        let Some(of) = typed(column) else {
            let place = if in_key.is_some() { " of a primary key" } else { "" };
            let why = format!("there is no equal type for the column `{name}`{place}: make the table first");
            return Err(Error::new(error::Kind::Refused, format!("{shown}: {why}")));
        };
        parts.push(format!("{} {of}", quoted(name)));
    }
    let key = key_of(columns).into_iter().map(quoted).collect::<Vec<_>>().join(", ");
    parts.extend((!key.is_empty()).then(|| format!("PRIMARY KEY ({key})")));
    Ok(parts.join(", "))
}

/// What the values of a column are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Bool,
    /// With so many bytes: 2, 4 or 8.
    Int(u8),
    /// With so many digits, and so many of them after the point, if that is fixed.
    Decimal(Option<(u16, u16)>),
    /// With 4 or 8 bytes.
    Float(u8),
    /// With so many letters at most.
    Text(Option<u32>),
    Bytes,
    Date,
    Time,
    /// A time without a zone.
    DateTime,
    /// A time that is the same everywhere.
    Instant,
    Uuid,
    Json,
    /// Something that only this database has.
    Own,
}

impl Kind {
    /// Whether a clock gives the values, so that later rows can have earlier ones.
    pub(crate) fn is_time(self) -> bool {
        matches!(self, Kind::DateTime | Kind::Instant)
    }

    /// Writes a value as JSON. Numbers keep all their digits.
    pub(crate) fn to_json(self, value: &str, into: &mut Vec<u8>) {
        let is_raw = match self {
            Kind::Int(_) | Kind::Decimal(_) | Kind::Float(_) => is_number(value),
            Kind::Json | Kind::Own => serde_json::from_str::<&RawValue>(value).is_ok(),
            _ => false,
        };
        let text = match (self, value) {
            _ if is_raw => value.to_owned(),
            (Kind::Bool, "t" | "1") => "true".to_owned(),
            (Kind::Bool, "f" | "0") => "false".to_owned(),
            (Kind::DateTime, _) => Value::from(value.replacen(' ', "T", 1)).to_string(),
            (Kind::Instant, _) => {
                let hour = value.len().checked_sub(3).and_then(|at| value.get(at..));
                let is_short = hour.is_some_and(|hour| hour.starts_with(['+', '-']));
                let minutes = if is_short { ":00" } else { "" };
                Value::from(value.replacen(' ', "T", 1) + minutes).to_string()
            }
            _ => Value::from(value).to_string(),
        };
        into.extend_from_slice(text.as_bytes());
    }
}

/// Whether JSON has this number: no sign before it but a minus, no zero before other digits, and digits on both sides of the point.
fn is_number(text: &str) -> bool {
    serde_json::from_str::<serde_json::Number>(text).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_become_what_json_has_for_them() {
        let json = |kind: Kind, value: &str| {
            let mut text = Vec::new();
            kind.to_json(value, &mut text);
            String::from_utf8(text).unwrap()
        };
        for (kind, value, wanted) in [
            (Kind::Int(8), "9007199254740993", "9007199254740993"),
            (Kind::Decimal(None), "1.50", "1.50"),
            (Kind::Float(8), "NaN", "\"NaN\""),
            (Kind::Bool, "t", "true"),
            (Kind::Text(None), "a\"b", "\"a\\\"b\""),
            (Kind::Json, "{\"a\": [1]}", "{\"a\": [1]}"),
            (Kind::Own, "{1,2}", "\"{1,2}\""),
            (Kind::DateTime, "2026-01-31 02:00:00", "\"2026-01-31T02:00:00\""),
            (Kind::Instant, "2026-01-31 02:00:00+00", "\"2026-01-31T02:00:00+00:00\""),
        ] {
            assert_eq!(json(kind, value), wanted);
        }
    }
}
