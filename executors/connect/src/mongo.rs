//! MongoDB, through its official driver. A collection is a table whose columns are the top-level fields.
//!
//! `berth-transfer` copies rows between stores. It runs this connector as a child process, and each of its
//! requests calls one method of `Connector`. Values travel as text, and nested ones as Extended JSON.
//!
//! A collection has no schema, so a copy scans it twice: `describe` infers the columns, and `read` converts
//! the documents. `read` fails if a document no longer fits. The exception is a read with
//! `Selection::mapped`, which reads a destination back to verify a load: it ignores other fields, and returns
//! a value of the wrong type in a form that shows up as a difference.

mod catalog;
mod changes;
mod client;
mod json;
mod checkpoints;
mod load;
mod schema;
mod split;
mod value;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, HashMap};

use berth_connector::{
    Batch, Capability, Checkpoints, Column, Error, ErrorKind, Hello, Mode, Omission, Range, Row, Selection,
    Since, Type,
};
use bson::{Bson, Document, RawDocument, RawDocumentBuf, doc};
use mongodb::options::Hint;
use mongodb::sync::{Collection, Cursor};

use crate::server::{Connector, Emit, Load, Replay, Result, column_changed, empty_if_denied};
use checkpoints::CheckpointStore;
use client::{Databases, failure};

/// The field that identifies a document.
const ID: &str = "_id";

pub(crate) struct Mongo {
    databases: Databases,
    collection: Collection<RawDocumentBuf>,
    /// The aggregation stages that select the documents to read.
    pipeline: Vec<Document>,
    /// True if the transfer's destination is MongoDB too.
    same_kind: bool,
    /// The fields whose values the transfer interprets.
    interpreted: Vec<String>,
    /// The fields in which a nested document was found that Extended JSON would take for another type.
    ambiguous_fields: RefCell<BTreeSet<String>>,
}

impl Mongo {
    pub(crate) fn open(hello: &Hello) -> Result<Mongo> {
        let pipeline = hello.query.as_deref().map(parse_query).transpose()?.unwrap_or_default();
        let databases = client::connect(&hello.connection)?;
        Ok(Mongo {
            collection: databases.own.collection(&hello.table),
            databases,
            pipeline,
            same_kind: hello.same_kind,
            interpreted: hello.interpreted.clone(),
            ambiguous_fields: RefCell::default(),
        })
    }

    /// Returns `true` if a field must be copied without loss: each value keeps its BSON type, and a missing
    /// field does not become null.
    fn is_exact(&self, field: &str) -> bool {
        self.same_kind && self.interpreted.iter().all(|name| name != field)
    }

    /// Returns `false` if the query has a stage that can repeat an `_id`.
    fn has_unique_ids(&self) -> bool {
        self.pipeline.iter().flat_map(Document::keys).all(|stage| {
            ["$match", "$project", "$sort", "$skip", "$limit", "$unset", "$group"].contains(&stage.as_str())
        })
    }

    /// Lists the collections and views that the user may read.
    fn collection_names(&self) -> Result<Vec<String>> {
        self.databases.own.list_collection_names().authorized_collections(true).run().map_err(failure)
    }

    /// Calls `visit` for each result of the query, followed by one more stage.
    fn scan(&self, stage: Option<Document>, visit: impl FnMut(&RawDocument) -> Result<()>) -> Result<()> {
        let pipeline = self.pipeline.iter().cloned().chain(stage);
        drain(self.collection.aggregate(pipeline).run().map_err(failure)?, visit)
    }
}

fn drain<T>(mut cursor: Cursor<T>, mut visit: impl FnMut(&RawDocument) -> Result<()>) -> Result<()> {
    while cursor.advance().map_err(failure)? {
        visit(cursor.current())?;
    }
    Ok(())
}

impl Connector for Mongo {
    fn capabilities(&self) -> Vec<Capability> {
        use Capability::*;
        let splits = self.pipeline.is_empty().then_some(Splits);
        [Read, Documents, Query, Since, Stream, Replace, Merge, Append, Delete, Normalize, Checkpoints]
            .into_iter()
            .chain(splits)
            .collect()
    }

    fn check(&self) -> Result<()> {
        self.collection_names().map(drop)
    }

    fn describe(&self, since: Option<&Since>) -> Result<Option<Vec<Column>>> {
        let exists = self.collection_names()?.iter().any(|name| name == self.collection.name());
        if !exists {
            return Ok(None);
        }

        schema::describe(self, since).map(Some)
    }

    fn omissions(&self) -> Result<Vec<Omission>> {
        let ambiguity = |name: &String| {
            let reason =
                "a key such as `$date` makes them look like other types in Extended JSON; rename the key";
            Omission::of_column(name, "the type of some documents", reason)
        };
        let mut found: Vec<Omission> = self.ambiguous_fields.borrow().iter().map(ambiguity).collect();

        // Also report the parts of the collection's definition that a copy lacks, such as indexes. They are
        // irrelevant if the query does more than filter documents and select fields.
        if self.pipeline.iter().all(changes::preserves_id) {
            found.extend(empty_if_denied(catalog::definitions(&self.databases.own, self.collection.name()))?);
        }
        Ok(found)
    }

    /// Counts the keys of the `_id` index if possible, which examines no documents.
    fn count(&self) -> Result<u64> {
        if self.pipeline.is_empty() && catalog::has_id_index(&self.databases.own, self.collection.name())? {
            return self
                .collection
                .count_documents(doc! {})
                .hint(Hint::Keys(doc! { ID: 1 }))
                .run()
                .map_err(failure);
        }

        let mut count = 0;
        self.scan(Some(doc! { "$count": "n" }), |result| {
            count = result.get_i64("n").or_else(|_| result.get_i32("n").map(i64::from)).map_err(malformed)?;
            Ok(())
        })?;
        Ok(count.unsigned_abs())
    }

    fn has_rows(&self) -> Result<bool> {
        let mut has_rows = false;
        self.scan(Some(doc! { "$limit": 1 }), |_| {
            has_rows = true;
            Ok(())
        })?;
        Ok(has_rows)
    }

    fn position(&self) -> Result<String> {
        changes::position(self)
    }

    fn batch(&self, range: &Range) -> Result<(Batch, Replay)> {
        changes::batch(self, range)
    }

    fn plan(&self, count: u32) -> Result<Vec<String>> {
        split::plan(&self.databases.own, &self.collection, count)
    }

    fn read(
        &self,
        Selection { columns, since, split, mapped }: &Selection,
        emit: &mut Emit<'_>,
    ) -> Result<()> {
        let indexes: HashMap<&str, usize> =
            columns.iter().map(|column| column.name.as_str()).zip(0..).collect();
        let filter = since.as_ref().map(since_filter).transpose()?;

        let visit = |document: &RawDocument| {
            let mut row = vec![None; columns.len()];
            for field in document {
                let (name, value) = field.map_err(malformed)?;
                let converted =
                    indexes.get(name.as_str()).map(|&index| (index, value::to_text(value, &columns[index])));
                match converted {
                    Some((index, Some(text))) => row[index] = text,
                    // In the remaining cases, the field has no column, or its value does not fit the column's type.
                    _ if !mapped => return Err(column_changed(name.as_str())),
                    Some((index, None)) if name.as_str() == ID && value.as_object_id().is_some() => {
                        row[index] = value.as_object_id().map(|id| id.to_hex());
                    }
                    // A value of another type must not compare as equal.
                    Some((index, None)) => row[index] = Some(format!("{value:?}")),
                    None => {}
                }
            }
            emit(row)
        };

        match split {
            Some(split) => {
                drain(split::find(&self.collection, split, filter.unwrap_or_default())?, visit)?;
                split::ensure_same_collection(&self.databases.own, self.collection.name(), split)
            }
            None => self.scan(filter.map(|filter| doc! { "$match": filter }), visit),
        }
    }

    fn map(&self, columns: Vec<Column>, _: &BTreeMap<String, String>) -> Result<Vec<Column>> {
        let has_id = columns.iter().any(|column| column.name == ID);
        let map = |column: Column| {
            let key = if has_id { (column.name == ID).then_some(0) } else { column.key };
            schema::map(Column { key, ..column })
        };
        Ok(columns.into_iter().map(map).collect())
    }

    fn normalize(&self, columns: &[Column], rows: &mut [Row]) -> Result<()> {
        let cells = rows.iter_mut().flat_map(|row| columns.iter().zip(row));
        for (column, cell) in cells.filter(|(column, _)| column.kind == Type::Json) {
            if let Some(Ok(value)) = cell.as_deref().map(|text| value::from_text(text, column)) {
                *cell = Some(value::to_json(value, column));
            }
        }
        Ok(())
    }

    fn checkpoints(&self) -> Result<Checkpoints> {
        CheckpointStore { database: &self.databases.own, destination: self.collection.name() }.read()
    }

    fn write(&self, columns: Vec<Column>, mode: Mode) -> Result<Box<dyn Load>> {
        Ok(Box::new(load::Staging::create(&self.databases, self.collection.name(), columns, mode)?))
    }
}

/// Parses a filter or an aggregation pipeline, in Extended JSON.
fn parse_query(text: &str) -> Result<Vec<Document>> {
    let invalid = |cause: &str| {
        let remedy = r#"use a filter such as {"status": "paid"}, or an array of aggregation stages"#;
        Error::invalid(format!("invalid `query`: {cause}; {remedy}"))
    };
    let stage = |stage| match stage {
        Bson::Document(stage) if stage.contains_key("$out") || stage.contains_key("$merge") => {
            Err(invalid("it writes to a collection"))
        }
        Bson::Document(stage) => Ok(stage),
        _ => Err(invalid("a stage is not an object")),
    };

    match json::parse(text).map_err(|cause| invalid(&cause))? {
        Bson::Document(filter) => Ok(vec![doc! { "$match": filter }]),
        Bson::Array(stages) => stages.into_iter().map(stage).collect(),
        _ => Err(invalid("it is neither an object nor an array")),
    }
}

fn lower_bound(Since { column, value }: &Since) -> Result<Bson> {
    let incomparable = || {
        Error::invalid(format!("cannot compare `{column}` with {value}; use another field for `newer_by`"))
    };

    // In a filter, a dot would select a nested field.
    if column.contains('.') {
        return Err(incomparable());
    }

    let number = value.parse().map(Bson::Int64).or_else(|_| value.parse().map(Bson::Decimal128));
    number.ok().or_else(|| value::floor_date(value)).ok_or_else(incomparable)
}

/// Returns the filter of an incremental read: "not less than the bound".
///
/// Unlike `$gte`, it also matches null, a missing field and values of other types, and it can use an index
/// just as well.
fn since_filter(since: &Since) -> Result<Document> {
    Ok(doc! { &since.column: { "$not": { "$lt": lower_bound(since)? } } })
}

fn malformed(error: bson::error::Error) -> Error {
    Error::new(ErrorKind::Rejected, format!("a document is malformed: {error}; exclude it with `query`"))
}
