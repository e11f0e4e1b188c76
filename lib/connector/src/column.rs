//! The typed header of a stream of rows.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Column {
    pub name: String,
    #[serde(flatten)]
    pub kind: Type,
    /// The store's own type, prefixed with the connector's name, as in `mongodb:objectId`. Values pass
    /// unchecked between columns with the same native type.
    pub native_type: Option<String>,
    /// The column is never NULL.
    #[serde(default)]
    pub required: bool,
    /// Position in the primary key, from 0.
    pub key: Option<u16>,
}

impl Column {
    /// Creates a nullable column that is not part of the key.
    pub fn new(name: &str, kind: Type) -> Column {
        Column { name: name.to_owned(), kind, native_type: None, required: false, key: None }
    }

    /// Returns the column with this type. It keeps its native type only if the type is unchanged.
    pub fn with_type(self, kind: Type) -> Column {
        if kind == self.kind {
            return self;
        }

        Column { kind, native_type: None, ..self }
    }
}

/// The type of a column. `digits` counts the fractional digits of a second, from 0 to 9.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "lowercase")]
pub enum Type {
    Bool,
    Int16,
    Int32,
    Int64,
    Float32,
    Float64,
    Decimal {
        precision: u16,
        scale: u16,
    },
    /// A decimal number with any number of digits.
    Numeric,
    Text,
    Bytes,
    Date,
    Time {
        digits: u8,
    },
    /// A timestamp without a time zone.
    Timestamp {
        digits: u8,
    },
    /// An instant, written in UTC.
    TimestampTz {
        digits: u8,
    },
    Uuid,
    Json,
}

impl fmt::Display for Type {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Type::Decimal { precision, scale } => write!(f, "decimal({precision},{scale})"),
            Type::Time { digits } => write!(f, "time({digits})"),
            Type::Timestamp { digits } => write!(f, "timestamp({digits})"),
            Type::TimestampTz { digits } => write!(f, "timestamptz({digits})"),
            plain => f.write_str(&format!("{plain:?}").to_lowercase()),
        }
    }
}

/// Parses the form that [`Type`] is displayed in. Without a number of digits, a time has microseconds.
impl FromStr for Type {
    type Err = String;

    fn from_str(text: &str) -> Result<Type, String> {
        use Type::*;

        let compact = text.replace(' ', "").to_ascii_lowercase();
        let (name, arguments) = compact.strip_suffix(')').and_then(|call| call.split_once('(')).unzip();
        let digits = arguments.unwrap_or("6").parse().ok().filter(|digits| *digits <= 9);

        let plain = [Bool, Int16, Int32, Int64, Float32, Float64, Numeric, Text, Bytes, Date, Uuid, Json];
        let parsed = match name.unwrap_or(&compact) {
            "time" => digits.map(|digits| Time { digits }),
            "timestamp" => digits.map(|digits| Timestamp { digits }),
            "timestamptz" => digits.map(|digits| TimestampTz { digits }),
            "decimal" => arguments.and_then(parse_decimal),
            _ => plain.into_iter().find(|kind| kind.to_string() == compact),
        };

        parsed.ok_or_else(|| {
            let plain = plain.map(|kind| kind.to_string()).join(", ");
            format!("unknown type `{text}`; use {plain}, decimal(P,S), time, timestamp or timestamptz")
        })
    }
}

/// Parses the arguments of `decimal(P,S)`.
fn parse_decimal(arguments: &str) -> Option<Type> {
    let (precision, scale) = arguments.split_once(',')?;
    let precision: u16 = precision.parse().ok()?;
    let scale: u16 = scale.parse().ok()?;

    let is_valid = precision > 0 && scale <= precision;
    is_valid.then_some(Type::Decimal { precision, scale })
}
