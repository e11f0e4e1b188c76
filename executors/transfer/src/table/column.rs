//! Database-independent column types, and the conversion of their values to JSON.
//!
//! Every source and destination of rows describes itself as a list of `Column`s, which decide how values are
//! checked and converted. A type has up to three parts. For MySQL's `tinyint unsigned`, the `kind` is
//! `Int(2)`, which every store understands, the `restriction` is the range 0 to 255, and the `native_type` is
//! the name itself, with which another MySQL database can create the same column.

use std::ops::RangeInclusive;

use serde_json::Value;
use serde_json::value::RawValue;

/// A column of a table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Column {
    pub(crate) name: String,
    pub(crate) kind: Kind,
    /// The database's scheme and its native type name. Domains and enums are resolved to their base types.
    pub(crate) native_type: Option<(&'static str, String)>,
    /// The column is `NOT NULL`.
    pub(crate) is_required: bool,
    /// Position in the primary key, from 0.
    pub(crate) key_position: Option<u16>,
    /// The type of the elements, if `kind` is [`Kind::Array`].
    pub(crate) element: Option<Kind>,
    pub(crate) generated: Option<Generated>,
    pub(crate) restriction: Option<Restriction>,
    /// Set if the column is a field of documents, or may have been exported from one, so that it can come and go.
    pub(crate) field: Option<Field>,
    /// Set for a PostgreSQL column whose collation is not the database's default.
    pub(crate) collation: Option<Collation>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Collation {
    /// The name without its schema.
    pub(crate) name: String,
    /// What follows the name in `CREATE COLLATION`.
    pub(crate) definition: String,
    /// Only identical strings are equal.
    pub(crate) is_deterministic: bool,
}

/// Whether a field occurs in the documents that are being read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Field {
    Present,
    /// A Parquet file declares it with a type. The next file may lack it, because writers infer their schemas.
    Declared,
    /// The spec declares it, or an earlier load had it. All its values are NULL.
    Absent,
}

/// How the database generates the values of a column.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Generated {
    /// The database computes the value, so it can be read but not written.
    Computed,
    /// `GENERATED ALWAYS AS IDENTITY`: a value can be inserted, but not updated.
    Identity,
}

/// A limit of a native type that its [`Kind`] does not express.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Restriction {
    /// The range of an integer type, such as an unsigned one. On a Boolean, the integers that it also holds.
    Range(RangeInclusive<i128>),
    /// The maximum number of digits after the point.
    Scale(i16),
    MaxBytes(u32),
    /// Shorter values are padded with zero bytes.
    ExactBytes(u32),
    /// The labels of an enum.
    OneOf(Vec<String>),
    /// The members of a set, in the order in which they are stored.
    SetOf(Vec<String>),
    /// A JSON type that keeps only one of several members with the same name.
    UniqueKeys,
    /// An interval type whose smallest unit is larger than a second.
    CoarseInterval,
    /// An amount with two digits after the point, which may have a currency symbol and thousands separators.
    Money,
    /// A bit string, written as `0101`.
    Bits,
    /// A range or multirange whose bounds are dates or timestamps of this kind.
    Bounds(Kind),
    /// The definition of a user-defined composite or range type, whose name says nothing about it.
    Parts(String),
}

impl Column {
    /// Creates an untyped text column.
    pub(crate) fn text(name: &str) -> Column {
        Column {
            name: name.to_owned(),
            kind: Kind::Text(None),
            native_type: None,
            is_required: false,
            key_position: None,
            element: None,
            generated: None,
            restriction: None,
            field: None,
            collation: None,
        }
    }

    /// Returns `true` if both columns have the same type in the same kind of database.
    pub(crate) fn has_type_of(&self, other: &Column) -> bool {
        self.kind == other.kind
            && self.native_type == other.native_type
            && self.restriction == other.restriction
    }

    /// Returns the width of a MySQL `bit` column, whose values are written as numbers.
    pub(crate) fn bit_field_width(&self) -> Option<usize> {
        self.native_type_in("mysql")?.strip_prefix("bit(")?.strip_suffix(')')?.parse().ok()
    }

    /// Returns the name of the type for messages.
    pub(crate) fn type_name(&self) -> &str {
        let generic = match self.kind {
            Kind::Bool => "boolean",
            Kind::Int(_) => "integer",
            Kind::Date => "date",
            Kind::Json => "json",
            kind if kind.is_number() => "number",
            kind if kind.is_time() => "timestamp",
            _ => "text",
        };
        let name = self.native_type.as_ref().map_or(generic, |(_, name)| name);
        name.split(" COLLATE ").next().unwrap_or(name)
    }

    /// Returns the name of the column's collation, unless it is known to compare code points.
    pub(crate) fn linguistic_collation(&self) -> Option<&str> {
        if let Some(Collation { name, .. }) = &self.collation {
            return Some(name.as_str()).filter(|name| !matches!(*name, "C" | "POSIX" | "ucs_basic"));
        }

        let (_, sql_type) = self.native_type.as_ref()?;
        let (_, name) = sql_type.rsplit_once(" COLLATE ")?;
        (!name.to_ascii_lowercase().contains("_bin")).then_some(name)
    }

    /// Returns `true` if the column's strings can contain U+0000.
    pub(crate) fn holds_nul(&self) -> bool {
        self.native_type_in("pg").is_none()
    }

    /// Returns `true` for a JSON column that may stand for a field with values of several types.
    pub(crate) fn has_mixed_types(&self) -> bool {
        self.kind == Kind::Json && (self.field.is_some() || self.native_type_in("connector").is_some())
    }

    /// Returns `true` for text from a file or a spec, which may stand for a value of any type.
    pub(crate) fn is_untyped(&self) -> bool {
        self.native_type.is_none() && self.kind == Kind::Text(None)
    }

    /// Returns `true` if the column's type follows from the values in documents.
    pub(crate) fn is_document_field(&self) -> bool {
        self.field.is_some_and(|field| field != Field::Declared)
    }

    /// Returns `true` if `value`, from this column, is taken as JSON text when it is loaded into a JSON
    /// column.
    ///
    /// For example, `[1]` then becomes an array. Otherwise, the value is encoded as a scalar: the string
    /// `"[1]"`.
    pub(crate) fn is_json_text(&self, value: &str) -> bool {
        let connector_field = self.native_type_in("connector").and(self.field);
        let is_string = match connector_field {
            // A document store would have kept JSON as a nested document, so its strings are only strings.
            Some(Field::Present | Field::Absent) => true,
            // Most writers of Parquet ignore its JSON type, and put objects and arrays into strings.
            Some(Field::Declared) => self.kind.is_text() && !value.trim_start().starts_with(['{', '[']),
            None => false,
        };

        let can_hold_json = self.kind.is_text() || self.kind == Kind::Bytes;
        self.kind == Kind::Json || (can_hold_json && !is_string)
    }

    pub(crate) fn is_computed(&self) -> bool {
        self.generated == Some(Generated::Computed)
    }

    /// Returns the native type name if the column comes from `database`.
    pub(crate) fn native_type_in(&self, database: &str) -> Option<&str> {
        self.native_type.as_ref().filter(|(from, _)| *from == database).map(|(_, text)| text.as_str())
    }
}

pub(crate) fn names(columns: &[Column]) -> Vec<String> {
    columns.iter().map(|column| column.name.clone()).collect()
}

/// Returns the column with this name, preferring the exact spelling.
pub(crate) fn find<'c>(columns: &'c [Column], name: &str, ignores_case: bool) -> Option<&'c Column> {
    let is_similar = |column: &&Column| ignores_case && column.name.to_lowercase() == name.to_lowercase();
    columns.iter().find(|column| column.name == name).or_else(|| columns.iter().find(is_similar))
}

/// Returns the primary key's column names in order.
pub(crate) fn primary_key(columns: &[Column]) -> Vec<&str> {
    let mut key: Vec<(u16, &str)> =
        columns.iter().filter_map(|column| Some((column.key_position?, column.name.as_str()))).collect();
    key.sort_unstable();
    key.into_iter().map(|(_, name)| name).collect()
}

/// Formats the columns and primary key for `CREATE TABLE`. `typed` returns a column's type and constraints.
pub(crate) fn table_definition(
    columns: &[Column],
    quoted: fn(&str) -> String,
    typed: impl Fn(&Column) -> String,
) -> String {
    let mut parts: Vec<String> =
        columns.iter().map(|column| format!("{} {}", quoted(&column.name), typed(column))).collect();
    let key = primary_key(columns).into_iter().map(quoted).collect::<Vec<_>>().join(", ");
    if !key.is_empty() {
        parts.push(format!("PRIMARY KEY ({key})"));
    }
    parts.join(", ")
}

/// The type of a column.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Bool,
    /// An integer with this width in bytes: 2, 4 or 8.
    Int(u8),
    /// A decimal number, with its precision and scale if they are fixed.
    Decimal(Option<(u16, u16)>),
    /// A floating-point number with this width in bytes: 4 or 8.
    Float(u8),
    /// A string, with its maximum length in characters if it has one.
    Text(Option<u32>),
    /// A string of this many characters, in which trailing spaces are padding.
    Char(u32),
    Bytes,
    Date,
    /// A time of day, with this many fractional digits.
    Time(u8),
    /// A timestamp without a time zone, with this many fractional digits.
    DateTime(u8),
    /// A timestamp with a time zone, with this many fractional digits.
    TimestampTz(u8),
    Uuid,
    Json,
    /// An array of [`Column::element`], written as `{1,2}`.
    Array,
    /// A database-specific type.
    Native,
}

impl Kind {
    /// Returns `true` for timestamp types, with or without a time zone.
    pub(crate) fn is_time(self) -> bool {
        matches!(self, Kind::DateTime(_) | Kind::TimestampTz(_))
    }

    pub(crate) fn is_number(self) -> bool {
        matches!(self, Kind::Int(_) | Kind::Decimal(_) | Kind::Float(_))
    }

    pub(crate) fn is_text(self) -> bool {
        matches!(self, Kind::Text(_) | Kind::Char(_))
    }

    /// Writes a value as JSON without losing numeric precision.
    pub(crate) fn to_json(self, value: &str, into: &mut Vec<u8>) {
        let is_raw = match self {
            Kind::Int(_) | Kind::Decimal(_) | Kind::Float(_) => is_number(value),
            Kind::Json => serde_json::from_str::<&RawValue>(value).is_ok(),
            _ => false,
        };

        let text = match (self, value) {
            // In valid JSON, a line break can only be white space between tokens.
            _ if is_raw => value.replace(['\n', '\r'], " "),
            (Kind::Bool, "t" | "1") => "true".to_owned(),
            (Kind::Bool, "f" | "0") => "false".to_owned(),
            (Kind::DateTime(_), _) => Value::from(value.replacen(' ', "T", 1)).to_string(),
            (Kind::TimestampTz(_), _) => {
                // PostgreSQL writes an offset of whole hours as `+02`, but RFC 3339 requires the minutes.
                let hour = value.len().checked_sub("+02".len()).and_then(|at| value.get(at..));
                let is_short = hour.is_some_and(|hour| hour.starts_with(['+', '-']));
                let minutes = if is_short { ":00" } else { "" };
                Value::from(value.replacen(' ', "T", 1) + minutes).to_string()
            }
            _ => Value::from(value).to_string(),
        };
        into.extend_from_slice(text.as_bytes());
    }
}

/// Returns `true` if `text` is a valid JSON number: no plus sign, no leading zero, and digits on both sides
/// of the point.
fn is_number(text: &str) -> bool {
    serde_json::from_str::<serde_json::Number>(text).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn converts_values_to_json() {
        let json = |kind: Kind, value: &str| {
            let mut text = Vec::new();
            kind.to_json(value, &mut text);
            String::from_utf8(text).unwrap()
        };
        for (kind, value, expected) in [
            (Kind::Int(8), "9007199254740993", "9007199254740993"),
            (Kind::Decimal(None), "1.50", "1.50"),
            (Kind::Float(8), "NaN", "\"NaN\""),
            (Kind::Bool, "t", "true"),
            (Kind::Text(None), "a\"b", "\"a\\\"b\""),
            (Kind::Json, "{\"a\": [1]}", "{\"a\": [1]}"),
            (Kind::Native, "{1,2}", "\"{1,2}\""),
            (Kind::DateTime(6), "2026-01-31 02:00:00", "\"2026-01-31T02:00:00\""),
            (Kind::TimestampTz(6), "2026-01-31 02:00:00+00", "\"2026-01-31T02:00:00+00:00\""),
        ] {
            assert_eq!(json(kind, value), expected);
        }
    }
}
