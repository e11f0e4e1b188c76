//! Infers columns from records or files that need not agree on their fields and types.

use std::borrow::Cow;
use std::collections::HashMap;

use berth_connector::{Column, Type};
use serde::{Deserialize, Serialize};

/// Bounds the memory for documents that use their keys as data.
const MAX_FIELDS: usize = 4096;

/// Returns the narrowest type that holds the values of both types, unless they are of different kinds.
pub(crate) fn widen(one: Type, other: Type) -> Option<Type> {
    use Type::*;
    let is_number =
        |kind| matches!(kind, Int16 | Int32 | Int64 | Float32 | Float64 | Decimal { .. } | Numeric);

    Some(match (one, other) {
        _ if one == other => one,
        (Int16 | Int32, Int16 | Int32) => Int32,
        (Int16 | Int32 | Int64, Int16 | Int32 | Int64) => Int64,
        (Int16 | Int32 | Float32 | Float64, Int16 | Int32 | Float32 | Float64) => Float64,
        _ if is_number(one) && is_number(other) => Numeric,
        (Time { digits: a }, Time { digits: b }) => Time { digits: a.max(b) },
        (Timestamp { digits: a }, Timestamp { digits: b }) => Timestamp { digits: a.max(b) },
        (TimestampTz { digits: a }, TimestampTz { digits: b }) => TimestampTz { digits: a.max(b) },
        _ => return None,
    })
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FieldType {
    #[serde(flatten)]
    pub(crate) kind: Type,
    #[serde(rename = "native_type", default, skip_serializing_if = "Option::is_none")]
    pub(crate) native_type: Option<Cow<'static, str>>,
}

impl From<Type> for FieldType {
    fn from(kind: Type) -> FieldType {
        FieldType { kind, native_type: None }
    }
}

impl FieldType {
    pub(crate) fn union(&self, other: &FieldType) -> FieldType {
        match widen(self.kind, other.kind) {
            Some(kind) if self.native_type == other.native_type => FieldType { kind, ..self.clone() },
            _ => Type::Json.into(),
        }
    }

    pub(crate) fn column(&self, name: &str) -> Column {
        Column { native_type: self.native_type.as_deref().map(str::to_owned), ..Column::new(name, self.kind) }
    }
}

#[derive(Default)]
pub(crate) struct Field {
    pub(crate) name: String,
    /// The type that holds all values, or `None` if all were null.
    pub(crate) value_type: Option<FieldType>,
    /// The values have more than one type, apart from null.
    pub(crate) is_mixed: bool,
    /// The number of records that have the field.
    pub(crate) records: u64,
}

/// The fields of a stream that have had a value. A position includes them, so that a batch has the columns of all
/// earlier ones, and their types never become narrower.
pub(crate) type KnownFields = Vec<(String, FieldType)>;

/// The top-level fields of some records, in the order of their first appearance.
#[derive(Default)]
pub(crate) struct Fields {
    all: Vec<Field>,
    indexes: HashMap<String, usize>,
}

impl Fields {
    pub(crate) fn new(known: KnownFields) -> Fields {
        let mut fields = Fields::default();
        for (name, value_type) in known {
            fields.widen(&name, Some(&value_type));
        }
        fields
    }

    /// Adds the fields of a record. A null has no type.
    ///
    /// # Errors
    /// Returns the reason if there would be too many fields. Nothing is added then.
    pub(crate) fn add(&mut self, record: &[(&str, Option<FieldType>)]) -> Result<(), String> {
        let room = MAX_FIELDS.saturating_sub(self.all.len());
        let new_fields = record.iter().filter(|(name, _)| !self.indexes.contains_key(*name));
        // The first comparison spares most records the lookups of the second.
        if record.len() > room && new_fields.count() > room {
            return Err(format!("there would be more than {MAX_FIELDS} different fields"));
        }

        for (name, found) in record {
            self.widen(name, found.as_ref()).records += 1;
        }
        Ok(())
    }

    /// Makes a field hold the values of a type, after adding the field if it is new.
    pub(crate) fn widen(&mut self, name: &str, found: Option<&FieldType>) -> &mut Field {
        let index = self.indexes.get(name).copied().unwrap_or(self.all.len());
        if index == self.all.len() {
            self.indexes.insert(name.to_owned(), index);
            self.all.push(Field { name: name.to_owned(), ..Field::default() });
        }

        let field = &mut self.all[index];
        if let Some(found) = found {
            let known = field.value_type.as_ref().unwrap_or(found);
            field.is_mixed |= known != found;
            field.value_type = Some(known.union(found));
        }
        field
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Field> {
        self.all.iter()
    }

    pub(crate) fn into_known(self) -> KnownFields {
        self.all.into_iter().filter_map(|field| Some((field.name, field.value_type?))).collect()
    }
}

/// Returns the columns of a stream. Integers have 64 bits, because later values may need them.
pub(crate) fn stream_columns(fields: &KnownFields) -> Vec<Column> {
    let column = |(name, value_type): &(String, FieldType)| match value_type.kind {
        Type::Int32 => Column::new(name, Type::Int64),
        _ => value_type.column(name),
    };
    fields.iter().map(column).collect()
}
