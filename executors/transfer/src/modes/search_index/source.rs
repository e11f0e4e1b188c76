//! Reads a table or files into the spool, as documents with IDs.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::json;

use super::json::Json;
use super::rejects::Rejects;
use super::shape::Shape;
use super::spool::{Header, Record, Spool, SpoolWriter};
use super::transform::FieldTransformer;
use crate::error::Error;
use crate::format::{self, ObjectWriter, ReadOptions, RecordReader, html};
use crate::modes::table_copy::ensure_source_key;
use crate::modes::table_copy::source::{self, TableSource};
use crate::spec::TransferSpec;
use crate::spec::location;
use crate::spec::options::{Options, RowsMode};
use crate::store::search::ID_FIELD;
use crate::table::column::{self, Column, Kind};
use crate::table::rows::{self, Row};
use crate::task::shutdown;

/// The server's limit for a document ID.
const MAX_ID_BYTES: usize = 512;

/// What the source contained.
#[derive(Debug, Default)]
pub(super) struct Contents {
    pub(super) files: u64,
    pub(super) bytes: u64,
    /// Number of rows that were read, including rejected ones.
    pub(super) rows: u64,
    /// The fields that identify a row. Empty if there are none.
    pub(super) key: Vec<String>,
    pub(super) shape: Shape,
    /// For an incremental load, its ID and the watermark for the next load.
    pub(super) watermark: Option<(String, String)>,
    /// The documents that a stream has deleted.
    pub(super) deleted_ids: Vec<String>,
}

/// Reads the whole source or, with `newer_by`, what is new since its entry in `watermarks`. If the rows have no
/// key, those with a value for the destination's `unique_key` field use that as their ID.
pub(super) fn read(
    spec: &TransferSpec,
    watermarks: &BTreeMap<String, String>,
    unique_key: Option<&str>,
    rejects: &mut Rejects<'_>,
) -> Result<(Contents, Spool), Error> {
    let mut collector =
        Collector { spec, unique_key, rejects, spool: SpoolWriter::new()?, contents: Contents::default() };
    match TableSource::open(spec)? {
        Some(table) => collector.read_table(table, watermarks)?,
        None => collector.read_files()?,
    }
    Ok((collector.contents, collector.spool.finish()?))
}

struct Collector<'a, 'r> {
    spec: &'a TransferSpec,
    unique_key: Option<&'a str>,
    rejects: &'a mut Rejects<'r>,
    spool: SpoolWriter,
    contents: Contents,
}

impl Collector<'_, '_> {
    /// Chooses the key: the fields in `id`, or else the table's primary key.
    fn set_key(&mut self, primary_key: &[&str]) -> Result<(), Error> {
        let TransferSpec { to, options, .. } = self.spec;
        let mut key = options.id_fields().unwrap_or_else(|| primary_key.to_vec());
        // A stream's records are written again if their position was not stored.
        if key.is_empty() && (options.rows == RowsMode::Merge || self.spec.batch.is_some()) {
            let cause = "the source has no primary key; set `id` to the fields that identify a row";
            key.push(
                self.unique_key.ok_or_else(|| Error::invalid(format!("cannot merge into {to}: {cause}")))?,
            );
        }
        self.contents.key = key.into_iter().map(str::to_owned).collect();
        Ok(())
    }

    fn read_table(
        &mut self,
        table: TableSource<'_>,
        watermarks: &BTreeMap<String, String>,
    ) -> Result<(), Error> {
        let columns = table.columns().to_vec();
        let names: Vec<String> = column::names(&columns);
        self.set_key(&column::primary_key(&columns))?;
        if let Some(missing) = self.contents.key.iter().find(|name| !names.contains(name)) {
            let cause = format!("there is no such column; the columns are {}", names.join(", "));
            return Err(Error::invalid(format!("cannot use `{missing}` as the document ID: {cause}")));
        }
        ensure_source_key(self.spec, &columns, &self.contents.key)?;
        self.rejects.set_columns(&names);
        self.contents.shape = Shape::of_table(columns.iter().filter(|column| column.name != ID_FIELD));
        let mut writer = ObjectWriter::new(&columns);
        let mut to_document = |row: &Row| {
            let mut text = Vec::new();
            writer.write(row, &mut text);
            let text = String::from_utf8_lossy(&text);
            let mut document = Json::parse(&text).map_err(|reason| (text.into_owned(), reason))?;
            encode_bytes(&mut document, &columns);
            document.unwrap_extended();
            Ok::<_, (String, String)>(document)
        };
        for row in table.deleted_rows() {
            let id = to_document(&row)
                .ok()
                .and_then(|mut key| take_id(None, &self.contents.key, &mut key).ok()?);
            self.contents.deleted_ids.push(id.ok_or_else(|| {
                let cause = "a deleted key is not a string or number, so it cannot be a document ID";
                Error::invalid(format!("cannot delete documents from {}: {cause}", self.spec.to))
            })?);
        }
        let read = table.read(watermarks, |row| {
            let origin = format!("row {}", self.contents.rows + 1);
            match to_document(&row) {
                Ok(document) => self.add(origin, document, false),
                Err((text, reason)) => self.add_malformed(text, &format!("cannot index {origin}: {reason}")),
            }
        })?;
        (self.contents.files, self.contents.bytes, self.contents.watermark) = (1, read.bytes, read.watermark);
        Ok(())
    }

    fn read_files(&mut self) -> Result<(), Error> {
        let Options { extract, transforms, .. } = &self.spec.options;
        self.set_key(extract.and_then(|_| transforms.name_after(html::KEY)).as_slice())?;
        let mut transformer = FieldTransformer::new(self.spec)?;
        let (source, options) = (location::source(self.spec)?, ReadOptions::new(self.spec));
        for entry in source::list_files(self.spec, &*source)? {
            self.contents.files += 1;
            self.contents.bytes += entry.size;
            if let Some(mut file) = RecordReader::open_entry(&*source, &entry, &options)? {
                self.read_file(&entry.path, &mut file, &mut transformer)?;
            }
        }
        transformer.report(&self.spec.report);
        if self.contents.rows == 0 { Ok(()) } else { transformer.ensure_all_seen() }
    }

    fn read_file(
        &mut self,
        path: &str,
        file: &mut RecordReader<'_>,
        transformer: &mut FieldTransformer<'_>,
    ) -> Result<(), Error> {
        if !file.names().is_empty() {
            self.rejects.set_columns(&transformer.names(file.names())?);
        }
        while let Some(record) = file.next()? {
            let members = match record {
                format::Record::Values(values) => {
                    let values = values.into_iter().map(|value| value.map_or(Json::Null, Json::String));
                    Ok(file.names().iter().cloned().zip(values).collect())
                }
                format::Record::Object(object) => {
                    let members = object.members.iter().map(|(name, value)| (name.clone(), &**value));
                    Json::parse_members(members).map_err(|reason| (object.to_string(), file.error(reason)))
                }
                format::Record::Malformed { text, error } => Err((text, error)),
            };
            match members {
                Ok(mut members) => {
                    // The documents of another index are copied as they are.
                    if !self.spec.is_staged {
                        members.iter_mut().for_each(|(_, value)| value.unwrap_extended());
                    }
                    let document = Json::Object(transformer.apply(members)?);
                    self.add(format!("{path}, line {}", file.line()), document, !file.is_json())?;
                }
                Err((text, error)) => self.add_malformed(text, &error.message)?,
            }
        }
        Ok(())
    }

    fn add(&mut self, origin: String, mut document: Json, is_untyped: bool) -> Result<(), Error> {
        if shutdown::is_requested() {
            return Err(Error::stopped());
        }
        self.contents.rows += 1;
        // An appended record's key is its place in its own stream, and another stream has the same places.
        let TransferSpec { batch, options, .. } = self.spec;
        let stream = batch.as_ref().filter(|_| options.rows == RowsMode::Append && options.id.is_none());
        let id = match take_id(stream.map(|batch| batch.id.as_str()), &self.contents.key, &mut document) {
            Ok(id) => id.or_else(|| Some(document.get(self.unique_key?)?.scalar()?.to_owned())),
            Err(reason) => return self.rejects.document(&origin, &document, &reason),
        };
        let added = self.contents.shape.add_document(&document, is_untyped);
        added.map_err(|cause| Error::invalid(format!("cannot index {origin}: {cause}")))?;
        self.spool.push(&Record { header: Header { origin, id, is_untyped }, document })
    }

    /// Rejects a record that cannot be made into a document.
    fn add_malformed(&mut self, text: String, reason: &str) -> Result<(), Error> {
        self.contents.rows += 1;
        self.rejects.text(text, reason)
    }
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
    let value = |name: &String| {
        document
            .get(name)
            .and_then(Json::scalar)
            .ok_or_else(|| format!("the ID field `{name}` has no string or number; check `id`"))
    };
    let parts = scope.map(Ok).into_iter().chain(key.iter().map(value));
    let id = match &parts.collect::<Result<Vec<&str>, String>>()?[..] {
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
    let is_valid = |id: &String| (1..=MAX_ID_BYTES).contains(&id.len());
    Ok(id.map(
        |id| if is_valid(&id) { id } else { format!("blake3:{}", blake3::hash(id.as_bytes()).to_hex()) },
    ))
}
