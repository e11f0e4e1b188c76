//! The typed header of a stream of rows.
//!
//! Plans and checkpoints store columns and types as JSON, and stored digests cover the text of a type. Neither may change.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Column {
    #[serde(rename = "name")]
    pub name: String,
    #[serde(flatten)]
    pub kind: Type,
    /// The store's own type, prefixed with the connector's name, as in `mongodb:objectId`. Values pass
    /// unchecked between columns with the same native type.
    #[serde(rename = "native_type")]
    pub native_type: Option<String>,
    /// The column is never NULL.
    #[serde(rename = "required", default)]
    pub required: bool,
    /// Position in the primary key, from 0.
    #[serde(rename = "key")]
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
#[serde(tag = "type")]
pub enum Type {
    #[serde(rename = "bool")]
    Bool,
    #[serde(rename = "int16")]
    Int16,
    #[serde(rename = "int32")]
    Int32,
    #[serde(rename = "int64")]
    Int64,
    #[serde(rename = "float32")]
    Float32,
    #[serde(rename = "float64")]
    Float64,
    #[serde(rename = "decimal")]
    Decimal {
        #[serde(rename = "precision")]
        precision: u16,
        #[serde(rename = "scale")]
        scale: u16,
    },
    /// A decimal number with any number of digits.
    #[serde(rename = "numeric")]
    Numeric,
    #[serde(rename = "text")]
    Text,
    #[serde(rename = "bytes")]
    Bytes,
    #[serde(rename = "date")]
    Date,
    #[serde(rename = "time")]
    Time {
        #[serde(rename = "digits")]
        digits: u8,
    },
    /// A timestamp without a time zone.
    #[serde(rename = "timestamp")]
    Timestamp {
        #[serde(rename = "digits")]
        digits: u8,
    },
    /// An instant, written in UTC.
    #[serde(rename = "timestamptz")]
    TimestampTz {
        #[serde(rename = "digits")]
        digits: u8,
    },
    #[serde(rename = "uuid")]
    Uuid,
    #[serde(rename = "json")]
    Json,
}

impl fmt::Display for Type {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Type::Bool => f.write_str("bool"),
            Type::Int16 => f.write_str("int16"),
            Type::Int32 => f.write_str("int32"),
            Type::Int64 => f.write_str("int64"),
            Type::Float32 => f.write_str("float32"),
            Type::Float64 => f.write_str("float64"),
            Type::Decimal { precision, scale } => write!(f, "decimal({precision},{scale})"),
            Type::Numeric => f.write_str("numeric"),
            Type::Text => f.write_str("text"),
            Type::Bytes => f.write_str("bytes"),
            Type::Date => f.write_str("date"),
            Type::Time { digits } => write!(f, "time({digits})"),
            Type::Timestamp { digits } => write!(f, "timestamp({digits})"),
            Type::TimestampTz { digits } => write!(f, "timestamptz({digits})"),
            Type::Uuid => f.write_str("uuid"),
            Type::Json => f.write_str("json"),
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn types_keep_their_stored_text_and_json() {
        let plain = "bool int16 int32 int64 float32 float64 numeric text bytes date uuid json";
        let mut forms: Vec<_> = plain.split(' ').map(|name| (name, json!({ "type": name }))).collect();
        forms.extend([
            ("decimal(9,2)", json!({ "type": "decimal", "precision": 9, "scale": 2 })),
            ("time(3)", json!({ "type": "time", "digits": 3 })),
            ("timestamp(6)", json!({ "type": "timestamp", "digits": 6 })),
            ("timestamptz(9)", json!({ "type": "timestamptz", "digits": 9 })),
        ]);

        for (text, stored) in forms {
            let kind: Type = serde_json::from_value(stored.clone()).unwrap();
            assert_eq!(kind.to_string(), text);
            assert_eq!(json!(kind), stored);
        }
    }

    #[test]
    fn column_keeps_its_stored_json() {
        let stored =
            json!({ "name": "id", "type": "text", "native_type": "x:id", "required": true, "key": 0 });
        let column: Column = serde_json::from_value(stored.clone()).unwrap();
        assert_eq!(json!(column), stored);
    }
}
