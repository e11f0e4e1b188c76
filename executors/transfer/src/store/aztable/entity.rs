//! Converts between rows and Azure Table Storage entities.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use jiff::Timestamp;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use crate::table::column::{Column, Kind};
use crate::table::rows;

/// The system property that holds the first part of an entity's key.
pub(super) const PARTITION: &str = "PartitionKey";
/// The system property that holds the second part of an entity's key.
pub(super) const ROW: &str = "RowKey";
/// The system property that holds the modification time, which the service sets.
pub(super) const TIMESTAMP: &str = "Timestamp";
/// Maximum length of each key part, in characters.
const MAX_KEY_LEN: u32 = 1024;
/// Suffix of a property's type annotation.
const TYPE_SUFFIX: &str = "@odata.type";

/// An entity as returned by the service.
pub(super) type Entity<'a> = BTreeMap<String, &'a RawValue>;

/// Returns the system columns that every entity has.
pub(super) fn system_columns() -> Vec<Column> {
    let key = |name, position| Column {
        kind: Kind::Text(Some(MAX_KEY_LEN)),
        is_required: true,
        key_position: Some(position),
        ..Column::text(name)
    };
    let changed = Column { kind: Kind::TimestampTz(7), is_required: true, ..Column::text(TIMESTAMP) };
    vec![key(PARTITION, 0), key(ROW, 1), changed]
}

/// Returns the non-null properties and their types.
pub(super) fn properties<'a>(entity: &'a Entity<'_>) -> impl Iterator<Item = (&'a str, Kind)> {
    let named = entity.iter().filter(|(name, value)| !name.contains("odata.") && value.get() != "null");
    named.map(|(name, value)| {
        let edm_type = entity
            .get(&format!("{name}{TYPE_SUFFIX}"))
            .map_or("", |edm_type| edm_type.get().trim_matches('"'));
        let kind = match (edm_type, value.get()) {
            ("Edm.Int64", _) => Kind::Int(8),
            ("Edm.Double", _) => Kind::Float(8),
            ("Edm.DateTime", _) => Kind::TimestampTz(7),
            ("Edm.Guid", _) => Kind::Uuid,
            ("Edm.Binary", _) => Kind::Bytes,
            (_, "true" | "false") => Kind::Bool,
            (_, text) if text.starts_with('"') => Kind::Text(None),
            (_, number) if number.contains(['.', 'e', 'E']) => Kind::Float(8),
            _ => Kind::Int(4),
        };
        (name.as_str(), kind)
    })
}

/// Returns a type that can represent the values of both given types.
pub(super) fn widest(one: Kind, other: Kind) -> Kind {
    match (one, other) {
        _ if one == other => one,
        (Kind::Int(_), Kind::Int(_)) => Kind::Int(8),
        (Kind::Int(4), Kind::Float(8)) | (Kind::Float(8), Kind::Int(4)) => Kind::Float(8),
        _ => Kind::Text(None),
    }
}

/// Converts a property value to the common row format.
pub(super) fn read(kind: Kind, value: &RawValue) -> Option<String> {
    let text = match serde_json::from_str(value.get()) {
        Ok(Value::String(text)) => text,
        Ok(Value::Bool(value)) => return Some(if value { "t" } else { "f" }.to_owned()),
        Ok(Value::Null) | Err(_) => return None,
        // Use the raw text to preserve all digits.
        Ok(_) => return Some(value.get().to_owned()),
    };
    Some(match kind {
        Kind::TimestampTz(_) => text.replacen('T', " ", 1).trim_end_matches('Z').to_owned() + "+00",
        Kind::Bytes => match BASE64.decode(&text) {
            Ok(bytes) => rows::hex(&bytes),
            Err(_) => text,
        },
        _ => text,
    })
}

/// Serializes a row as an entity. Types with no equivalent in the service's Entity Data Model become strings.
///
/// # Errors
/// Returns an error if a value is invalid for its column's type.
pub(super) fn write(columns: &[Column], row: &[Option<String>]) -> Result<String, String> {
    let mut entity = serde_json::Map::new();
    for (column, value) in columns.iter().zip(row) {
        let Some(value) = value.as_deref().filter(|_| column.name != TIMESTAMP) else { continue };
        let invalid = || format!("invalid value `{value}` for column `{}`", column.name);
        let (edm_type, value) = match column.kind {
            Kind::Bool => match value {
                "t" | "true" | "1" => (None, json!(true)),
                "f" | "false" | "0" => (None, json!(false)),
                _ => return Err(invalid()),
            },
            Kind::Int(2 | 4) => (None, json!(value.parse::<i32>().map_err(|_| invalid())?)),
            Kind::Int(_) => {
                (Some("Edm.Int64"), json!(value.parse::<i64>().map_err(|_| invalid())?.to_string()))
            }
            Kind::Float(_) => {
                let number: f64 = value.parse().map_err(|_| invalid())?;
                (Some("Edm.Double"), if number.is_finite() { json!(number) } else { json!(value) })
            }
            Kind::TimestampTz(_) => {
                let time: Timestamp = value.parse().map_err(|_| invalid())?;
                (Some("Edm.DateTime"), json!(time.to_string()))
            }
            Kind::Uuid => (Some("Edm.Guid"), json!(value)),
            Kind::Bytes => {
                let bytes = rows::bytes(value).ok_or_else(invalid)?;
                (Some("Edm.Binary"), json!(BASE64.encode(bytes)))
            }
            _ => (None, json!(value)),
        };
        if let Some(edm_type) = edm_type {
            entity.insert(format!("{}{TYPE_SUFFIX}", column.name), json!(edm_type));
        }
        entity.insert(column.name.clone(), value);
    }
    Ok(Value::Object(entity).to_string())
}

/// Formats a value as an OData literal.
pub(super) fn literal(kind: Kind, value: &str) -> String {
    match kind {
        Kind::Int(8) => format!("{value}L"),
        Kind::Int(_) | Kind::Float(_) => value.to_owned(),
        Kind::TimestampTz(_) => format!("datetime'{value}'"),
        Kind::Uuid => format!("guid'{value}'"),
        _ => format!("'{}'", value.replace('\'', "''")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trips_values_and_types() {
        let column = |name, kind| Column { kind, ..Column::text(name) };
        let columns = [
            column("a", Kind::Int(8)),
            column("b", Kind::Float(8)),
            column("c", Kind::TimestampTz(7)),
            column("d", Kind::Bytes),
            column("e", Kind::Bool),
            column("f", Kind::Text(None)),
            column("g", Kind::Int(4)),
        ];
        let row = ["9007199254740993", "5", "2026-01-31 02:00:00.123456+00", "\\x00ff", "t", "", "-5"];
        let row = row.map(|text| Some(text.to_owned()));
        let text = write(&columns, &row).unwrap();
        let entity: Entity<'_> = serde_json::from_str(&text).unwrap();
        let kinds: Vec<Kind> = properties(&entity).map(|(_, kind)| kind).collect();
        assert_eq!(kinds, columns.each_ref().map(|column| column.kind));
        let back = columns.each_ref().map(|column| read(column.kind, entity[&column.name]));
        assert_eq!(back[0], row[0]);
        assert_eq!((back[1].as_deref(), &back[2..]), (Some("5.0"), &row[2..]));
        assert!(write(&columns, &[Some("x".to_owned())]).unwrap_err().contains("`a`"));
    }

    #[test]
    fn widens_conflicting_property_types() {
        assert_eq!(widest(Kind::Int(4), Kind::Int(8)), Kind::Int(8));
        assert_eq!(widest(Kind::Float(8), Kind::Int(4)), Kind::Float(8));
        assert_eq!(widest(Kind::Int(8), Kind::Float(8)), Kind::Text(None));
    }
}
