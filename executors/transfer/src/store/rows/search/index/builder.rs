//! Turns rows into documents with IDs.
//!
//! The loaders for search indexes call `prepare` with the source's columns, and then `spool`, which writes
//! all documents to a temporary file and collects the types of their fields (the `Shape`).
//!
//! An index has no transactions, so a retry must produce the same IDs to avoid duplicates. The ID is the
//! row's key: `7` for a single column, and `["de","7"]` for two. A row without a key later gets a hash of its
//! content.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use jiff::Timestamp;
use serde_json::json;

use super::documents::Documents;
use super::json::Json;
use super::shape::Shape;
use super::spool::{Header, Record, SpoolWriter};
use crate::error::Error;
use crate::format::ObjectWriter;
use crate::spec::TransferSpec;
use crate::spec::options::{Mode, Options, RowsMode};
use crate::store::rows::search::elastic::ID_FIELD;
use crate::table::column::{self, Column, Kind};
use crate::table::rows::{self, Row, Rows};
use crate::table::{Deletions, Import};

/// The server's limit for a document ID.
const MAX_ID_BYTES: usize = 512;
/// Precedes the hash that stands for a key which cannot be an ID.
pub(super) const HASHED_ID_PREFIX: &str = "blake3:";
const NO_KEY: &str = "the source has no primary key; set `id` to the fields that identify a row";

/// Builds the documents of one load.
pub(super) struct Builder<'a> {
    spec: &'a TransferSpec,
    /// The columns with the types that new fields get.
    declared: Vec<Column>,
    /// The columns with the types that their values arrive in.
    pub(super) columns: Vec<Column>,
    /// The fields that identify a row. Empty if there are none.
    pub(super) key: Vec<String>,
    /// The field of the destination whose value is the ID of a row without a key.
    unique_key: Option<String>,
    /// The ID of the stream, such as a Kafka topic, if the rows are a batch of one.
    pub(super) stream: Option<String>,
    /// Keeps the IDs of appended rows without a key apart from those of other runs.
    id_scope: String,
}

impl<'a> Builder<'a> {
    pub(super) fn new(spec: &'a TransferSpec) -> Builder<'a> {
        // The receipt key identifies an appending run, so a retry gets the same IDs and the next run does
        // not. An append without such a key gets a unique scope.
        let id_scope = match spec.receipt() {
            Some(receipt) => receipt,
            None if spec.options.rows == RowsMode::Append => {
                format!("{}/{}", Timestamp::now(), std::process::id())
            }
            None => String::new(),
        };

        Builder {
            spec,
            declared: Vec::new(),
            columns: Vec::new(),
            key: Vec::new(),
            unique_key: None,
            stream: None,
            id_scope,
        }
    }

    /// Chooses the key, and returns the columns to which the caller must convert the rows.
    ///
    /// A column for which the user has set a `cast` gets the type of its field in the index, which
    /// `field_kind` looks up. Other values are checked against their fields later, once they are documents.
    pub(super) fn prepare(
        &mut self,
        wanted: &[Column],
        unique_key: Option<&str>,
        field_kind: impl Fn(&str) -> Option<Kind>,
    ) -> Result<Vec<Column>, Error> {
        let TransferSpec { to, options, .. } = self.spec;
        let mut key = column::primary_key(wanted);

        if key.is_empty() && options.rows == RowsMode::Merge {
            key.push(unique_key.ok_or_else(|| Error::invalid(format!("cannot merge into {to}: {NO_KEY}")))?);
        }
        if key.is_empty() && options.rows == RowsMode::Append && options.mode == Mode::Verify {
            return Err(Error::invalid(format!("cannot find the rows that were appended to {to}: {NO_KEY}")));
        }

        self.key = key.into_iter().map(str::to_owned).collect();
        self.unique_key = unique_key.map(str::to_owned);

        self.declared = wanted.iter().filter(|column| column.name != ID_FIELD).cloned().collect();
        self.columns = wanted.iter().map(|column| arriving_column(column, options, &field_kind)).collect();
        Ok(self.columns.clone())
    }

    /// Reads all rows, and returns their documents with what is known about their fields.
    pub(super) fn spool(
        &mut self,
        next: &mut Rows<'_>,
        import: &mut Import,
    ) -> Result<(Shape, Documents), Error> {
        self.stream.clone_from(&import.stream);
        // After a crash, the records since the stream's last stored position are written again. They need a
        // key to replace their earlier copies.
        if self.stream.is_some() && self.key.is_empty() {
            return Err(Error::invalid(format!("cannot append a stream to {}: {NO_KEY}", self.spec.to)));
        }

        let mut shape = Shape::of_table(&self.declared);
        let mut spool = SpoolWriter::new()?;
        let mut writer = ObjectWriter::new(&self.columns);

        // An appended record's key is its position in the stream. Other streams have the same positions, so the
        // stream's ID becomes part of the document's.
        let is_keyed_by_position = import.rows == RowsMode::Append && self.spec.options.id.is_none();
        let scope = if is_keyed_by_position { self.stream.as_deref() } else { None };

        while let Some(row) = next()? {
            let origin = import.origin.to_string();
            let built = self.document(&mut writer, &self.columns, &row);
            match built.and_then(|mut document| Ok((take_id(scope, &self.key, &mut document)?, document))) {
                Ok((id, document)) => {
                    let id = id.or_else(|| self.unique_key_value(&document));
                    shape
                        .add_document(&document)
                        .map_err(|cause| Error::invalid(format!("cannot index {origin}: {cause}")))?;
                    spool.push(&Record { header: Header { origin, id }, document })?;
                }
                Err(reason) => import.rejected.skip(&row, &format!("cannot index {origin}: {reason}"))?,
            }
        }
        Ok((shape, Documents::new(spool.finish()?, self.id_scope.clone())))
    }

    /// Returns the document's value for the destination's unique key, if both exist.
    fn unique_key_value(&self, document: &Json) -> Option<String> {
        let name = self.unique_key.as_ref()?;
        let value = document.get(name)?.scalar()?;
        Some(value.to_owned())
    }

    /// Returns the document ID for each of the `keys`, or `None` if it cannot be one.
    pub(super) fn ids(&self, columns: &[Column], keys: &[Row]) -> Vec<Option<String>> {
        let mut writer = ObjectWriter::new(columns);
        let id = |key| {
            let mut document = self.document(&mut writer, columns, key).ok()?;
            take_id(None, &self.key, &mut document).ok().flatten()
        };
        keys.iter().map(id).collect()
    }

    /// Returns the IDs of the documents that a stream has deleted.
    pub(super) fn deleted_ids(&self, Deletions { columns, keys }: &Deletions) -> Result<Vec<String>, Error> {
        self.ids(columns, keys).into_iter().collect::<Option<_>>().ok_or_else(|| {
            let cause = "a deleted key is not a string or number, so it cannot be a document ID";
            Error::invalid(format!("cannot delete documents from {}: {cause}", self.spec.to))
        })
    }

    fn document(&self, writer: &mut ObjectWriter, columns: &[Column], row: &Row) -> Result<Json, String> {
        let mut text = Vec::new();
        writer.write(row, &mut text);
        let mut document = Json::parse(&String::from_utf8_lossy(&text))?;

        // If the source is documents, the columns are the union of their fields, and a missing field is NULL.
        // Remove those nulls, or a document would depend on which others were loaded with it. Nulls of table
        // columns and of JSON columns stay. The members are in column order, so one pass finds all columns.
        if let Json::Object(members) = &mut document {
            let mut in_order = columns.iter();
            members.retain(|(name, value)| {
                let column = in_order.find(|column| column.name == *name);
                *value != Json::Null
                    || column.is_some_and(|column| !column.is_document_field() || column.kind == Kind::Json)
            });
        }

        encode_bytes(&mut document, columns);
        // The documents of another index are copied as they are.
        if !self.spec.is_staged {
            document.unwrap_extended();
        }
        Ok(document)
    }
}

/// Returns `column` with the type in which its values must arrive.
fn arriving_column(column: &Column, options: &Options, field_kind: &impl Fn(&str) -> Option<Kind>) -> Column {
    let column = Column { generated: None, ..column.clone() };
    let Some(cast) = options.cast(&column.name) else {
        // An inferred type only defines a new field. An existing one may want the cell's text.
        let is_inferred = column.native_type.is_none() && !column.is_document_field();
        return if is_inferred { Column { kind: Kind::Text(None), ..column } } else { column };
    };

    let format = cast.format.as_deref().unwrap_or_default();
    let format_has_zone = ["%z", "%:z", "%s"].iter().any(|part| format.contains(part));
    let has_zone = cast.zone.is_some() || matches!(column.kind, Kind::TimestampTz(_)) || format_has_zone;
    let kind = match field_kind(&column.name).unwrap_or(column.kind) {
        Kind::DateTime(digits) if has_zone => Kind::TimestampTz(digits),
        kind => kind,
    };

    // Any field can hold several values, so for an array the field's type applies to the elements.
    let element = column.element.map(|element| if kind == Kind::Array { element } else { kind });
    let kind = if element.is_some() { Kind::Array } else { kind };
    Column { kind, element, native_type: None, restriction: None, ..column }
}

/// Converts the values of binary columns to base64, as `binary` fields require.
fn encode_bytes(document: &mut Json, columns: &[Column]) {
    fn encode(value: &mut Json) {
        match value {
            Json::String(text) => {
                *text = rows::bytes(text).map_or_else(|| text.clone(), |bytes| BASE64.encode(bytes))
            }
            Json::Array(items) => items.iter_mut().for_each(encode),
            _ => {}
        }
    }

    let Json::Object(members) = document else { return };
    for column in columns.iter().filter(|column| column.element.unwrap_or(column.kind) == Kind::Bytes) {
        members.iter_mut().filter(|(name, _)| *name == column.name).for_each(|(_, value)| encode(value));
    }
}

/// Returns the ID that a key gives a document within a `scope`, and removes the field `_id` if it is that key.
fn take_id(scope: Option<&str>, key: &[String], document: &mut Json) -> Result<Option<String>, String> {
    let mut parts: Vec<&str> = Vec::from_iter(scope);
    for name in key {
        let Some(value) = document.get(name).and_then(Json::scalar) else {
            return Err(format!("the ID field `{name}` has no string or number; check `id`"));
        };
        parts.push(value);
    }

    let id = match parts.as_slice() {
        [] => None,
        [only] => Some((*only).to_owned()),
        // Unlike a separator, quoting keeps `a,b` + `c` apart from `a` + `b,c`.
        parts => Some(json!(parts).to_string()),
    };

    if let Json::Object(members) = document
        && let Some(at) = members.iter().position(|(name, _)| name == ID_FIELD)
    {
        if key != [ID_FIELD] {
            return Err(format!(
                "the field `{ID_FIELD}` is reserved; set `id: {ID_FIELD}`, or use `rename` or `drop`"
            ));
        }
        members.remove(at);
    }

    let Some(id) = id else { return Ok(None) };
    if (1..=MAX_ID_BYTES).contains(&id.len()) {
        return Ok(Some(id));
    }

    // The server would refuse an empty or longer ID.
    Ok(Some(format!("{HASHED_ID_PREFIX}{}", blake3::hash(id.as_bytes()).to_hex())))
}
