//! Converts between rows and Azure Table Storage entities.
//!
//! A property whose values have different types in different entities becomes two columns: the values, and
//! an annotation (see [`edm`]) with the type of each.
//!
//! For example, if `size` is a number in one entity and a string in another, the rows are as follows. Loading
//! them into another table restores both types. EDM is the type system of the service's protocol.
//!
//! ```text
//! size   size@odata.type
//! 42     Edm.Int32
//! large  Edm.String
//! ```

use std::collections::{BTreeMap, BTreeSet};

use jiff::fmt::temporal::Pieces;
use jiff::tz::Offset;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use crate::format::edm::{self, EdmType};
use crate::table::column::{Column, Field, Kind};
use crate::table::rows::Row;
use crate::table::value::number::Decimal;

/// The system property that holds the first part of an entity's key.
pub(super) const PARTITION: &str = "PartitionKey";
/// The system property that holds the second part of an entity's key.
pub(super) const ROW: &str = "RowKey";
/// The system property that holds the modification time, which the service sets.
pub(super) const TIMESTAMP: &str = "Timestamp";
const SYSTEM_PROPERTIES: [&str; 3] = [PARTITION, ROW, TIMESTAMP];
/// Maximum length of each key part, in characters.
const MAX_KEY_LEN: u32 = 1024;
/// The first year that `Edm.DateTime` can hold.
const FIRST_YEAR: i16 = 1601;

/// An entity as returned by the service.
pub(super) type Entity<'a> = BTreeMap<String, &'a RawValue>;

/// Returns the non-null properties with their types and values.
fn properties<'a>(entity: &'a Entity<'_>) -> impl Iterator<Item = (&'a str, EdmType, &'a RawValue)> {
    entity.iter().filter(|(name, _)| !name.contains("odata.")).filter_map(|(name, value)| {
        let annotation = entity.get(&edm::annotation(name));
        let annotated = annotation.and_then(|text| EdmType::parse(text.get().trim_matches('"')));
        let implied = EdmType::of_json(value.get())?;
        let edm_type = if name == TIMESTAMP { EdmType::DateTime } else { annotated.unwrap_or(implied) };
        Some((name.as_str(), edm_type, *value))
    })
}

/// The types that each property has in the entities seen so far.
#[derive(Debug, Clone, Default)]
pub(super) struct Schema {
    types: BTreeMap<String, Vec<EdmType>>,
    /// The properties that every entity has, or `None` before the first one.
    universal: Option<BTreeSet<String>>,
}

impl Schema {
    pub(super) fn add(&mut self, entity: &Entity<'_>) {
        for (name, edm_type, _) in properties(entity).filter(|(name, ..)| !SYSTEM_PROPERTIES.contains(name)) {
            let types = self.types.entry(name.to_owned()).or_default();
            if !types.contains(&edm_type) {
                types.push(edm_type);
            }
        }

        let universal = self.universal.get_or_insert_with(|| entity.keys().cloned().collect());
        universal.retain(|name| entity.get(name).is_some_and(|value| value.get() != "null"));
    }

    /// Returns `true` if every entity has the property, with the same type. A filter on any other property never
    /// matches some of the entities.
    pub(super) fn is_uniform(&self, name: &str) -> bool {
        self.universal.as_ref().is_some_and(|names| names.contains(name))
            && self.types.get(name).is_none_or(|types| types.len() == 1)
    }

    /// Returns the system columns, and then the other properties by name.
    pub(super) fn columns(&self) -> Vec<Column> {
        let system =
            |name, kind, key_position| Column { kind, key_position, is_required: true, ..Column::text(name) };
        let mut columns = vec![
            system(PARTITION, Kind::Text(Some(MAX_KEY_LEN)), Some(0)),
            system(ROW, Kind::Text(Some(MAX_KEY_LEN)), Some(1)),
            system(TIMESTAMP, EdmType::DateTime.kind(), None),
        ];

        for (name, types) in &self.types {
            // A property with one type needs no annotation column. Otherwise, the values get a numeric type
            // if one holds them all exactly, and are text if not.
            let kind = match types[..] {
                [only] => {
                    let native_type = Some((edm::SCHEME, only.name().to_owned()));
                    columns.push(Column { kind: only.kind(), native_type, ..Column::text(name) });
                    continue;
                }
                [EdmType::Int32, wider @ (EdmType::Int64 | EdmType::Double)]
                | [wider @ (EdmType::Int64 | EdmType::Double), EdmType::Int32] => wider.kind(),
                _ => Kind::Text(None),
            };
            columns.extend([Column { kind, ..Column::text(name) }, Column::text(&edm::annotation(name))]);
        }

        columns.iter_mut().for_each(|column| column.field = Some(Field::Present));
        columns
    }

    /// Converts an entity to a row with [`Schema::columns`]. Fails with the name of a property that does not
    /// fit them.
    pub(super) fn row(&self, entity: &Entity<'_>) -> Result<Row, String> {
        let mut values: BTreeMap<&str, (EdmType, &RawValue)> =
            properties(entity).map(|(name, edm_type, value)| (name, (edm_type, value))).collect();
        let mut row: Row = SYSTEM_PROPERTIES
            .iter()
            .map(|name| values.remove(name).and_then(|(edm_type, value)| read(edm_type, value)))
            .collect();

        for (name, types) in &self.types {
            let found = values.remove(name.as_str());
            row.push(match found {
                None => None,
                Some((edm_type, _)) if !types.contains(&edm_type) => return Err(name.clone()),
                // A column of mixed types is text, so keep `true` and `false` instead of `t` and `f`.
                Some((EdmType::Boolean, value)) if types.len() > 1 => Some(value.get().to_owned()),
                Some((edm_type, value)) => Some(read(edm_type, value).ok_or_else(|| name.clone())?),
            });
            if types.len() > 1 {
                row.push(found.map(|(edm_type, _)| edm_type.name().to_owned()));
            }
        }

        if let Some(unknown) = values.into_keys().next() {
            return Err(unknown.to_owned());
        }
        Ok(row)
    }
}

/// Converts a property value to the common row format. Returns `None` if it is malformed.
fn read(edm_type: EdmType, value: &RawValue) -> Option<String> {
    // Numbers keep their text, to preserve all digits.
    let text: String = if value.get().starts_with('"') {
        serde_json::from_str(value.get()).ok()?
    } else {
        value.get().to_owned()
    };

    Some(match edm_type {
        EdmType::Boolean => if text == "true" { "t" } else { "f" }.to_owned(),
        EdmType::DateTime => utc_time(&text)?.to_string().replacen('T', " ", 1) + "+00",
        EdmType::Binary => edm::from_base64(&text)?,
        EdmType::Double => text.replace("INF", "Infinity"),
        EdmType::Guid | EdmType::Int32 | EdmType::Int64 | EdmType::String => text,
    })
}

/// Parses a time with an offset. The result is civil, because `jiff::Timestamp` ends before 9999-12-31.
fn utc_time(text: &str) -> Option<jiff::civil::DateTime> {
    let pieces = Pieces::parse(text).ok()?;
    let offset = pieces.to_numeric_offset()?.duration_since(Offset::UTC);
    pieces.date().to_datetime(pieces.time()?).checked_sub(offset).ok()
}

/// Serializes rows as entities.
pub(super) struct EntityWriter {
    properties: Vec<Property>,
}

struct Property {
    name: String,
    /// The index of its value in a row.
    index: usize,
    /// The index of its type annotation in a row.
    annotation: Option<usize>,
    /// The type of a value without an annotation.
    edm_type: EdmType,
}

impl EntityWriter {
    /// Types with no equivalent become strings. Fails with the reason why a column cannot be stored.
    pub(super) fn new(columns: &[Column]) -> Result<EntityWriter, String> {
        let position = |name: &str| columns.iter().position(|column| column.name == name);
        let mut properties = Vec::new();
        for (index, Column { name, kind, .. }) in columns.iter().enumerate() {
            // The service sets the timestamp itself, and an annotation is written with the column it
            // describes.
            if name == TIMESTAMP || edm::annotated(name).and_then(position).is_some() {
                continue;
            }
            if name.contains("odata.") {
                return Err(format!("`{name}` is not a valid property name; drop or rename it"));
            }

            // Both parts of the key are always strings.
            let is_key = SYSTEM_PROPERTIES.contains(&name.as_str());
            let (annotation, edm_type) = if is_key {
                (None, EdmType::String)
            } else {
                (position(&edm::annotation(name)), EdmType::of_kind(*kind).unwrap_or(EdmType::String))
            };
            properties.push(Property { name: name.clone(), index, annotation, edm_type });
        }
        Ok(EntityWriter { properties })
    }

    /// Returns the JSON text of an entity, or the reason why the row cannot be stored exactly.
    pub(super) fn write(&self, row: &Row) -> Result<String, String> {
        let mut entity = serde_json::Map::new();
        let field = |index: usize| row.get(index).and_then(Option::as_deref);
        for Property { name, index, annotation, edm_type } in &self.properties {
            let Some(text) = field(*index) else { continue };
            let edm_type = match annotation.and_then(field) {
                Some(given) => EdmType::parse(given)
                    .ok_or_else(|| format!("`{name}` has the unknown type `{given:.40}`"))?,
                None => *edm_type,
            };

            let inexact =
                || format!("{} cannot hold the value `{text:.60}` of `{name}` exactly", edm_type.name());
            entity.insert(name.clone(), json_value(edm_type, text).ok_or_else(inexact)?);

            // The service infers these three types from the JSON value. All others are stated.
            if !matches!(edm_type, EdmType::String | EdmType::Boolean | EdmType::Int32) {
                entity.insert(edm::annotation(name), json!(edm_type.name()));
            }
        }

        // The emulator takes these characters for line breaks, and then fails the batch.
        Ok(Value::Object(entity).to_string().replace('\u{2028}', "\\u2028").replace('\u{2029}', "\\u2029"))
    }
}

/// Converts a value from the common row format. Returns `None` if the type cannot hold it exactly.
fn json_value(edm_type: EdmType, text: &str) -> Option<Value> {
    Some(match edm_type {
        EdmType::Boolean => match text.to_ascii_lowercase().as_str() {
            "t" | "true" | "1" => json!(true),
            "f" | "false" | "0" => json!(false),
            _ => return None,
        },
        EdmType::Int32 => json!(text.parse::<i32>().ok()?),
        EdmType::Int64 => json!(text.parse::<i64>().ok()?.to_string()),
        EdmType::Double if matches!(text, "NaN" | "Infinity" | "-Infinity") => json!(text),
        EdmType::Double => json!(exact_double(text)?),
        EdmType::DateTime => {
            // The type counts ticks of 100 nanoseconds.
            let time =
                utc_time(text).filter(|time| time.year() >= FIRST_YEAR && time.nanosecond() % 100 == 0)?;
            json!(format!("{time}Z"))
        }
        EdmType::Binary => json!(edm::to_base64(text)?),
        EdmType::Guid | EdmType::String => json!(text),
    })
}

/// Parses a number, unless a double would lose some of its digits.
fn exact_double(text: &str) -> Option<f64> {
    let given = Decimal::parse(text)?;
    text.parse::<f64>().ok().filter(|number| number.is_finite() && given.is_kept_by(*number))
}

/// Formats a value as an OData literal.
pub(super) fn literal(kind: Kind, value: &str) -> String {
    match kind {
        Kind::Int(8) => format!("{value}L"),
        Kind::Float(_) if !value.contains('.') => format!("{value}.0"),
        Kind::Int(_) | Kind::Float(_) => value.to_owned(),
        Kind::TimestampTz(_) => format!("datetime'{}'", value.replacen(' ', "T", 1).replace("+00", "Z")),
        Kind::Uuid => format!("guid'{value}'"),
        _ => format!("'{}'", value.replace('\'', "''")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trips_a_property_with_mixed_types() {
        let texts = [
            r#"{"v":"5"}"#,
            r#"{"v":5}"#,
            r#"{"v":true}"#,
            r#"{"v":"5","v@odata.type":"Edm.Int64"}"#,
            r#"{"v":"AP8=","v@odata.type":"Edm.Binary"}"#,
            r#"{"v":"9999-12-31T23:59:59.9999999Z","v@odata.type":"Edm.DateTime"}"#,
        ];
        let entities = texts.map(|text| serde_json::from_str::<Entity<'_>>(text).unwrap());
        let mut schema = Schema::default();
        entities.iter().for_each(|entity| schema.add(entity));

        let writer = EntityWriter::new(&schema.columns()).unwrap();
        assert_eq!(
            entities.each_ref().map(|entity| writer.write(&schema.row(entity).unwrap()).unwrap()),
            texts
        );
        assert_eq!(Schema::default().row(&entities[0]), Err("v".to_owned()));
    }

    #[test]
    fn rejects_values_that_would_change() {
        for (edm_type, text) in [
            (EdmType::Double, "9007199254740993"),
            (EdmType::Double, "1e-999"),
            (EdmType::Double, "1e999"),
            (EdmType::Int32, "2147483648"),
            (EdmType::DateTime, "1600-12-31 23:59:59+00"),
            (EdmType::DateTime, "2026-01-31 02:00:00.12345678+00"),
            (EdmType::DateTime, "2026-01-31 02:00:00"),
        ] {
            assert_eq!(json_value(edm_type, text), None, "{text}");
        }
        assert_eq!(["1.50", "0.10000000000000001", "0"].map(exact_double), [Some(1.5), Some(0.1), Some(0.0)]);
    }
}
