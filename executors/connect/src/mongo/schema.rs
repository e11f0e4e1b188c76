//! Infers the columns of a MongoDB collection, and chooses BSON types for the columns of other stores.
//!
//! Each top-level field becomes a column whose type is widened until it holds all of the field's values.
//! Nested documents, arrays and BSON types without a portable equivalent become JSON. A column's native type
//! is an additional tag, from which a MongoDB destination restores the BSON type.
//!
//! In a copy between collections, fields are exact (`Mongo::is_exact`): nothing may be lost. An ordinary
//! column would unify mixed types, and turn a missing field into null, so such fields travel as canonical
//! Extended JSON instead.

use berth_connector::{Column, Error, ErrorKind, Since, Type};
use bson::spec::BinarySubtype;
use bson::{Bson, RawBson, RawBsonRef, RawDocument, doc};

use super::value::ISO_DATES;
use super::{ID, Mongo, catalog, json, lower_bound, since_filter};
use crate::infer::{Field, FieldType, Fields};
use crate::server::Result;

/// The native type of text that stands for an ObjectId.
pub(super) const OBJECT_ID: &str = "mongodb:objectId";
/// The native type of JSON in the canonical form of Extended JSON, which keeps all types.
pub(super) const CANONICAL: &str = "mongodb:canonical";
const DATE: Type = Type::TimestampTz { digits: 3 };

pub(super) fn exact_type() -> FieldType {
    FieldType { kind: Type::Json, native_type: Some(CANONICAL.into()) }
}

/// Returns `None` for null.
fn field_type(value: RawBsonRef<'_>) -> Option<FieldType> {
    let kind = match value {
        RawBsonRef::Null => return None,
        RawBsonRef::ObjectId(_) => {
            return Some(FieldType { kind: Type::Text, native_type: Some(OBJECT_ID.into()) });
        }
        RawBsonRef::Boolean(_) => Type::Bool,
        RawBsonRef::Int32(_) => Type::Int32,
        RawBsonRef::Int64(_) => Type::Int64,
        RawBsonRef::Double(_) => Type::Float64,
        RawBsonRef::Decimal128(_) => Type::Numeric,
        RawBsonRef::String(_) => Type::Text,
        RawBsonRef::DateTime(date) if ISO_DATES.contains(&date.timestamp_millis()) => DATE,
        RawBsonRef::Binary(binary) => match binary.subtype {
            BinarySubtype::Generic => Type::Bytes,
            BinarySubtype::Uuid if binary.bytes.len() == 16 => Type::Uuid,
            _ => Type::Json,
        },
        _ => Type::Json,
    };
    Some(FieldType::from(kind))
}

/// Returns the names and types of a document's fields, and notes those that JSON makes ambiguous.
///
/// # Errors
/// Returns the reason if the document is malformed, or repeats a key at any depth.
pub(super) fn inspect<'d>(
    mongo: &Mongo,
    document: &'d RawDocument,
) -> Result<Vec<(&'d str, Option<FieldType>)>, String> {
    let mut types = Vec::new();
    for (name, value) in distinct_fields(document)? {
        if has_reserved_key(value)? && !mongo.is_exact(name) {
            mongo.ambiguous_fields.borrow_mut().insert(name.to_owned());
        }
        types.push((name, field_type(value)));
    }
    Ok(types)
}

fn distinct_fields(document: &RawDocument) -> Result<Vec<(&str, RawBsonRef<'_>)>, String> {
    let fields = document.iter().map(|field| field.map(|(name, value)| (name.as_str(), value)));
    let fields = fields.collect::<Result<Vec<_>, _>>().map_err(|error| error.to_string())?;

    let mut names: Vec<&str> = fields.iter().map(|(name, _)| *name).collect();
    names.sort_unstable();
    match names.windows(2).find(|pair| pair[0] == pair[1]) {
        Some(pair) => Err(format!("it has the field `{}` twice", pair[0])),
        None => Ok(fields),
    }
}

/// Returns `true` if a key at any depth has a meaning in Extended JSON. It does not stop at the first one, because
/// every nested document must also be checked for repeated keys.
fn has_reserved_key(value: RawBsonRef<'_>) -> Result<bool, String> {
    let mut found = false;
    match value {
        RawBsonRef::Document(document) => {
            for (key, value) in distinct_fields(document)? {
                found |= has_reserved_key(value)? || json::is_reserved(key);
            }
        }
        RawBsonRef::Array(items) => {
            for item in items.into_iter().flatten() {
                found |= has_reserved_key(item)?;
            }
        }
        _ => {}
    }
    Ok(found)
}

/// Scans the documents that a read would return, because any of them can have a field or a type that no other has.
pub(super) fn describe(mongo: &Mongo, since: Option<&Since>) -> Result<Vec<Column>> {
    let type_of = |value: Bson| field_type(RawBson::try_from(value).ok()?.as_raw_bson_ref());
    let database = &mongo.databases.own;
    let mut fields = Fields::default();

    // An incremental read scans only recent documents, but the type of `_id` must not depend on which those
    // are, or the same key could be spelled differently in the next run. So include the types of the lowest
    // and the highest ID of the whole collection.
    if since.is_some()
        && mongo.pipeline.is_empty()
        && catalog::has_id_index(database, mongo.collection.name())?
    {
        for id in catalog::id_bounds(database, mongo.collection.name())? {
            fields.widen(ID, type_of(id).as_ref());
        }
    }

    let mut documents = 0;
    let filter = since.map(since_filter).transpose()?;
    mongo.scan(filter.map(|filter| doc! { "$match": filter }), |document| {
        documents += 1;
        inspect(mongo, document).and_then(|types| fields.add(&types)).map_err(|reason| {
            let remedy = "select other documents or fields with `query`";
            Error::new(ErrorKind::Rejected, format!("a document does not fit: {reason}; {remedy}"))
        })
    })?;

    // Even if no document matched, the result needs at least one column, and must include the column that
    // `since` compares. If that has no values, it gets the type of the bound.
    if fields.iter().next().is_none() {
        fields.widen(ID, None);
    }
    if let Some(since) = since {
        let field = fields.widen(&since.column, None);
        field.value_type = field.value_type.take().or(type_of(lower_bound(since)?));
    }

    let column = |field: &Field| {
        let is_sparse = field.records < documents;
        let mut value_type = field.value_type.clone().unwrap_or(Type::Text.into());
        if mongo.is_exact(&field.name) && (field.is_mixed || is_sparse || value_type.kind == Type::Json) {
            value_type = exact_type();
        }

        let is_key = field.name == ID && !is_sparse && mongo.has_unique_ids();
        let key = is_key.then_some(0);
        Column { key, ..value_type.column(&field.name) }
    };
    Ok(fields.iter().map(column).collect())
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
