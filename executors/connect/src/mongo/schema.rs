//! The columns of a collection, and the types in which a collection keeps the columns of other stores.

use std::collections::HashMap;

use berth_connector::{Column, Error, ErrorKind, Type};
use bson::spec::BinarySubtype;
use bson::{RawBsonRef, RawDocument};

use super::value::MILLIS;
use super::{ID, malformed};
use crate::server::Result;
use crate::stream::{FieldType, MAX_FIELDS, widen};

/// The native type of text that stands for an ObjectId.
pub(super) const OBJECT_ID: &str = "mongodb:objectId";
/// The native type of JSON in the canonical form of Extended JSON, which keeps all types.
pub(super) const CANONICAL: &str = "mongodb:canonical";
const DATE: Type = Type::TimestampTz { digits: 3 };

/// The type of a value, or of all values of a field.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Shape {
    Null,
    ObjectId,
    Plain(Type),
}

impl Shape {
    fn of(value: RawBsonRef<'_>) -> Shape {
        Shape::Plain(match value {
            RawBsonRef::Null => return Shape::Null,
            RawBsonRef::ObjectId(_) => return Shape::ObjectId,
            RawBsonRef::Boolean(_) => Type::Bool,
            RawBsonRef::Int32(_) => Type::Int32,
            RawBsonRef::Int64(_) => Type::Int64,
            RawBsonRef::Double(_) => Type::Float64,
            RawBsonRef::Decimal128(_) => Type::Numeric,
            RawBsonRef::String(_) => Type::Text,
            RawBsonRef::DateTime(date) if MILLIS.format_timestamp(date.timestamp_millis()).is_some() => DATE,
            RawBsonRef::Binary(binary) => match binary.subtype {
                BinarySubtype::Generic => Type::Bytes,
                BinarySubtype::Uuid if binary.bytes.len() == 16 => Type::Uuid,
                _ => Type::Json,
            },
            _ => Type::Json,
        })
    }

    /// Returns the narrowest shape that holds the values of both.
    fn union(self, other: Shape) -> Shape {
        Shape::Plain(match (self, other) {
            (Shape::Null, shape) | (shape, Shape::Null) => return shape,
            _ if self == other => return self,
            (Shape::Plain(one), Shape::Plain(other)) => widen(one, other),
            _ => Type::Json,
        })
    }
}

/// Returns the type of a value in a change stream, or `None` if it is NULL. An exact field is always JSON, because a
/// later document may lack it.
pub(super) fn field_type(value: RawBsonRef<'_>, is_exact: bool) -> Option<FieldType> {
    match Shape::of(value) {
        _ if is_exact => Some(FieldType { kind: Type::Json, native_type: Some(CANONICAL.into()) }),
        Shape::Null => None,
        Shape::ObjectId => Some(FieldType { kind: Type::Text, native_type: Some(OBJECT_ID.into()) }),
        Shape::Plain(kind) => Some(kind.into()),
    }
}

#[derive(Debug)]
struct Field {
    name: String,
    shape: Shape,
    /// The values have more than one type, apart from null.
    is_mixed: bool,
    /// Number of documents that have the field.
    documents: u64,
    /// The number of the last of them.
    last_document: u64,
}

/// The top-level fields of the documents so far, in the order of their first appearance.
#[derive(Debug, Default)]
pub(super) struct Schema {
    fields: Vec<Field>,
    indexes: HashMap<String, usize>,
    documents: u64,
}

impl Schema {
    /// # Errors
    /// Returns an error if the document is malformed or repeats a field, or there are too many fields.
    pub(super) fn add(&mut self, document: &RawDocument) -> Result<()> {
        self.documents += 1;
        let number = self.documents;
        for element in document {
            let (name, value) = element.map_err(malformed)?;
            let (field, shape) = (self.field(name.as_str())?, Shape::of(value));
            if field.last_document == number {
                let message = format!("a document has the field `{}` twice; correct it", field.name);
                return Err(Error::new(ErrorKind::Rejected, message));
            }
            field.is_mixed |= shape != field.shape && ![shape, field.shape].contains(&Shape::Null);
            field.shape = field.shape.union(shape);
            (field.documents, field.last_document) = (field.documents + 1, number);
        }
        Ok(())
    }

    fn field(&mut self, name: &str) -> Result<&mut Field> {
        if let Some(index) = self.indexes.get(name) {
            return Ok(&mut self.fields[*index]);
        }
        let index = self.fields.len();
        if index == MAX_FIELDS {
            let remedy = "select some with a `$project` stage in `query`";
            return Err(Error::invalid(format!(
                "the documents have more than {MAX_FIELDS} fields; {remedy}"
            )));
        }
        let name = name.to_owned();
        self.indexes.insert(name.clone(), index);
        self.fields.push(Field { name, shape: Shape::Null, is_mixed: false, documents: 0, last_document: 0 });
        Ok(&mut self.fields[index])
    }

    /// Returns one column for each field. `has_key` says that `_id` is unique. Where `is_exact`, they also
    /// keep number types apart, and missing fields from null.
    pub(super) fn columns(&self, has_key: bool, is_exact: impl Fn(&str) -> bool) -> Vec<Column> {
        let column = |field: &Field| {
            let is_sparse = field.documents < self.documents;
            let needs_json = field.is_mixed || is_sparse || field.shape == Shape::Plain(Type::Json);
            let (kind, native_type) = match field.shape {
                _ if needs_json && is_exact(&field.name) => (Type::Json, Some(CANONICAL)),
                Shape::ObjectId => (Type::Text, Some(OBJECT_ID)),
                Shape::Null => (Type::Text, None),
                Shape::Plain(kind) => (kind, None),
            };
            let key = (has_key && field.name == ID && !is_sparse).then_some(0);
            Column { native_type: native_type.map(str::to_owned), key, ..Column::new(&field.name, kind) }
        };
        if self.fields.is_empty() {
            return vec![Column { key: Some(0), ..Column::new(ID, Type::Text) }];
        }
        self.fields.iter().map(column).collect()
    }
}

/// Returns the column with the type that BSON has for its values.
pub(super) fn map(column: Column) -> Column {
    let kind = match column.kind {
        Type::Int16 => Type::Int32,
        Type::Float32 => Type::Float64,
        Type::Decimal { .. } => Type::Numeric,
        Type::Time { .. } => Type::Text,
        Type::Timestamp { .. } | Type::TimestampTz { .. } => DATE,
        kind => kind,
    };
    column.with_type(kind)
}
