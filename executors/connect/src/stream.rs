//! What the connectors of streams share: positions, the columns of records without a schema, and the temporary
//! file that holds a batch.

use std::borrow::Cow;
use std::collections::HashMap;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, BufWriter, Read as _, Seek as _, Write as _};

use berth_connector::{Column, Error, ErrorKind, Type};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::server::Result;

/// Bounds the memory for documents that use their keys as data.
pub(crate) const MAX_FIELDS: usize = 4096;
/// The memory for the keys of a batch, each of which counts with [`KEY_OVERHEAD`].
pub(crate) const MAX_KEY_BYTES: usize = 16 << 20;
pub(crate) const KEY_OVERHEAD: usize = 64;
/// The remedy for a position that can no longer be used.
pub(crate) const START_OVER: &str = "to start over, drop the destination or write to a new one";
const BUFFER_BYTES: usize = 256 << 10;

pub(crate) fn parse_position<P: DeserializeOwned>(text: &str) -> Result<P> {
    serde_json::from_str(text)
        .map_err(|error| Error::invalid(format!("the stored position is malformed: {error}; {START_OVER}")))
}

pub(crate) fn format_position(position: &impl Serialize) -> Result<String> {
    serde_json::to_string(position).map_err(Error::invalid)
}

/// Returns the error for a position from which the stream cannot be continued.
pub(crate) fn lost(cause: &str) -> Error {
    Error::new(ErrorKind::Rejected, format!("{cause}; {START_OVER}"))
}

/// Returns the narrowest type that holds the values of two different types.
pub(crate) fn widen(one: Type, other: Type) -> Type {
    use Type::{Float64, Int32, Int64, Json, Numeric};
    match (one, other) {
        (Int32, wider @ (Int64 | Float64)) | (wider @ (Int64 | Float64), Int32) => wider,
        (Int32 | Int64 | Float64 | Numeric, Int32 | Int64 | Float64 | Numeric) => Numeric,
        _ => Json,
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FieldType {
    #[serde(flatten)]
    pub(crate) kind: Type,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) native_type: Option<Cow<'static, str>>,
}

impl From<Type> for FieldType {
    fn from(kind: Type) -> FieldType {
        FieldType { kind, native_type: None }
    }
}

impl FieldType {
    fn union(&self, other: &FieldType) -> FieldType {
        if self == other { self.clone() } else { widen(self.kind, other.kind).into() }
    }
}

/// The fields that have had a value, in the order of their first appearance.
///
/// A position includes them. A batch therefore has the columns of all earlier ones, so that a merge clears a field
/// that its records lack, and the values of a column are written in the same way by every run.
pub(crate) type KnownFields = Vec<(String, FieldType)>;

/// Extends the [`KnownFields`] with those of a batch.
pub(crate) struct Fields {
    all: KnownFields,
    indexes: HashMap<String, usize>,
    /// Number of fields that earlier batches have delivered. They cannot turn into JSON any more.
    delivered: usize,
}

impl Fields {
    pub(crate) fn new(known: KnownFields) -> Fields {
        let indexes = known.iter().map(|(name, _)| name.clone()).zip(0..).collect();
        Fields { delivered: known.len(), all: known, indexes }
    }

    /// Adds the fields of a record that are not null.
    ///
    /// # Errors
    /// Returns the reason if the record does not fit. Nothing is added then.
    pub(crate) fn add(&mut self, record: &[(&str, FieldType)]) -> Result<(), String> {
        let (mut widened, mut added) = (Vec::new(), Vec::new());
        for (name, found) in record {
            let Some(&index) = self.indexes.get(*name) else {
                added.push(((*name).to_owned(), found.clone()));
                continue;
            };
            let known = &self.all[index].1;
            let union = known.union(found);
            if union == *known {
                continue;
            }
            if union.kind == Type::Json && index < self.delivered {
                let name_of =
                    |of: &FieldType| of.native_type.as_deref().map_or(of.kind.to_string(), str::to_owned);
                return Err(format!("`{name}` is {}, but was {} before", name_of(found), name_of(known)));
            }
            widened.push((index, union));
        }
        if self.all.len() + added.len() > MAX_FIELDS {
            return Err(format!("the records would have more than {MAX_FIELDS} different fields"));
        }
        for (index, union) in widened {
            self.all[index].1 = union;
        }
        for (name, found) in added {
            self.indexes.insert(name.clone(), self.all.len());
            self.all.push((name, found));
        }
        Ok(())
    }

    /// Returns a column for each field. Integers have 64 bits, because later values may need them.
    pub(crate) fn columns(&self) -> Vec<Column> {
        let column = |(name, FieldType { kind, native_type }): &(String, FieldType)| Column {
            native_type: native_type.as_deref().map(str::to_owned),
            ..Column::new(name, if *kind == Type::Int32 { Type::Int64 } else { *kind })
        };
        self.all.iter().map(column).collect()
    }

    pub(crate) fn into_known(self) -> KnownFields {
        self.all
    }
}

/// The records of a batch, in a temporary file. The columns are known only after the last one.
pub(crate) struct Spool(BufWriter<File>);

impl Spool {
    pub(crate) fn new() -> Result<Spool> {
        Ok(Spool(BufWriter::with_capacity(BUFFER_BYTES, tempfile::tempfile().map_err(spool_failure)?)))
    }

    pub(crate) fn push(&mut self, record: &[u8]) -> Result<()> {
        self.0
            .write_all(&record.len().to_le_bytes())
            .and_then(|()| self.0.write_all(record))
            .map_err(spool_failure)
    }

    /// Calls `visit` for each record, in order. No record may be pushed afterwards.
    pub(crate) fn for_each(&mut self, mut visit: impl FnMut(&[u8]) -> Result<()>) -> Result<()> {
        self.0.rewind().map_err(spool_failure)?;
        let (mut file, mut record) = (BufReader::with_capacity(BUFFER_BYTES, self.0.get_ref()), Vec::new());
        while !file.fill_buf().map_err(spool_failure)?.is_empty() {
            let mut length = 0_usize.to_le_bytes();
            file.read_exact(&mut length).map_err(spool_failure)?;
            record.resize(usize::from_le_bytes(length), 0);
            file.read_exact(&mut record).map_err(spool_failure)?;
            visit(&record)?;
        }
        Ok(())
    }
}

pub(crate) fn spool_failure(error: io::Error) -> Error {
    Error::new(ErrorKind::Disk, format!("cannot keep the records in a temporary file: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delivered_fields_stay_and_only_their_numbers_widen() {
        let mut first = Fields::new(Vec::new());
        first.add(&[("n", Type::Int32.into()), ("mixed", Type::Text.into())]).unwrap();
        first.add(&[("mixed", Type::Bool.into()), ("at", Type::TimestampTz { digits: 3 }.into())]).unwrap();

        let mut second = Fields::new(parse_position(&format_position(&first.into_known()).unwrap()).unwrap());
        second.add(&[("n", Type::Float64.into()), ("mixed", Type::Text.into())]).unwrap();
        let reason = second.add(&[("new", Type::Bool.into()), ("n", Type::Text.into())]).unwrap_err();
        assert_eq!(reason, "`n` is text, but was float64 before");
        let types: Vec<Type> = second.columns().iter().map(|column| column.kind).collect();
        assert_eq!(types, [Type::Float64, Type::Json, Type::TimestampTz { digits: 3 }]);
    }
}
