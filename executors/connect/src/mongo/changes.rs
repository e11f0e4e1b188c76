//! Reads a collection incrementally: all its documents first, and then those that have changed (`docs/design/row-transfers.md`).
//!
//! A position is a MongoDB cluster time. The transfer asks for the current `position`, and calls `batch`
//! until it gets there. A batch takes only the `_id`s from the events of the [change stream], and then looks
//! up the current documents. A document that is not found, or no longer matches the query, is a deletion.
//!
//! A batch can therefore be newer than its position. If a document changes at the times 5 and 12, the batch
//! that ends at 10 may already deliver the second version. That is harmless: the next batch sees the event at
//! 12, and delivers the document again, and the destination merges rows by key.
//!
//! [change stream]: https://www.mongodb.com/docs/manual/changeStreams/

use std::collections::{BTreeSet, HashMap};

use berth_connector::{Batch, Column, Error, ErrorKind, Range, Type};
use bson::{Bson, Document, RawDocument, RawDocumentBuf, Timestamp, doc};
use mongodb::change_stream::event::ResumeToken;
use mongodb::error;
use mongodb::options::{ReadConcern, ReadPreference, SelectionCriteria};
use serde::{Deserialize, Serialize};

use super::client::failure;
use super::{ID, Mongo, catalog, malformed, schema, value};
use crate::infer::{self, FieldType, Fields, KnownFields};
use crate::server::{Replay, Result};
use crate::spool::Spool;
use crate::stream::{self, KEY_OVERHEAD, MAX_KEY_BYTES};

/// Number of keys that one query looks up.
const LOOKUP_KEYS: usize = 1000;
/// The code of the error `ChangeStreamHistoryLost`.
const HISTORY_LOST: i32 = 286;
/// Maximum number of rejected documents in a batch. The reason for each is kept in memory, and the first
/// batch covers the whole collection.
const MAX_REJECTED: usize = 100_000;
const PRIMARY: SelectionCriteria = SelectionCriteria::ReadPreference(ReadPreference::Primary);

#[derive(Debug, Serialize, Deserialize)]
struct Position {
    /// The collection's UUID, which changes when it is dropped or replaced.
    #[serde(rename = "collection")]
    collection: String,
    /// The cluster time up to which all changes were read: seconds in the upper half, and a counter in the lower.
    #[serde(rename = "time")]
    time: u64,
    #[serde(rename = "fields", default, skip_serializing_if = "Vec::is_empty")]
    fields: KnownFields,
}

/// The fields of a change event that `changed_keys` requests.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Event {
    operation_type: String,
    cluster_time: Timestamp,
    document_key: Option<Document>,
}

/// Returns the time of the last change that a majority of the replica set has.
pub(super) fn position(mongo: &Mongo) -> Result<String> {
    let collection = collection_id(mongo)?;
    let probe = doc! { "find": mongo.collection.name(), "limit": 1, "projection": { ID: 1 }, "readConcern": { "level": "majority" } };
    let reply = mongo.databases.own.run_command(probe).selection_criteria(PRIMARY).run().map_err(failure)?;
    let time = reply.get_timestamp("operationTime").map_err(|_| {
        Error::invalid(
            "a standalone server has no change streams; run it as a replica set, or remove `changes`",
        )
    })?;
    stream::format_position(&Position { collection, time: pack(time), fields: Vec::new() })
}

fn collection_id(mongo: &Mongo) -> Result<String> {
    let entry = catalog::entry(&mongo.databases.own, mongo.collection.name())?;
    let entry = entry
        .ok_or_else(|| Error::new(ErrorKind::NotFound, "the collection does not exist; check its name"))?;
    match entry.get_document("info").ok().and_then(|info| info.get("uuid")) {
        Some(Bson::Binary(id)) => Ok(id.to_uuid().map_err(malformed)?.to_string()),
        _ => Err(Error::invalid("a view or a time series has no change stream; remove `changes`")),
    }
}

pub(super) fn batch(mongo: &Mongo, range: &Range) -> Result<(Batch, Replay)> {
    if !range.latest || !mongo.pipeline.iter().all(preserves_id) {
        let supported = "`rows.mode: merge`, and no stages in `query` but `$match`, `$project` and `$unset` that keep `_id`";
        return Err(Error::invalid(format!("`changes` requires {supported}")));
    }

    let from: Option<Position> = range.from.as_deref().map(stream::parse_position).transpose()?;
    let to: Position = stream::parse_position(&range.to)?;
    let known = from.as_ref().map(|from| from.fields.clone()).unwrap_or_default();
    let mut collector = Collector::new(mongo, known)?;

    let ensure_same_collection = || {
        let current = collection_id(mongo)?;
        let is_same = from.iter().chain([&to]).all(|position| position.collection == current);
        if is_same {
            Ok(())
        } else {
            Err(stream::lost("the collection was dropped or replaced since it was last read"))
        }
    };
    ensure_same_collection()?;

    let (keys, time) = match &from {
        Some(from) => changed_keys(mongo, from.time, to.time)?,
        None => {
            // The first batch has all documents.
            collector.find(doc! {}, |_| {})?;
            (BTreeSet::new(), to.time)
        }
    };
    let keys = Vec::from_iter(keys);
    for chunk in keys.chunks(LOOKUP_KEYS) {
        collector.look_up(chunk)?;
    }

    // In a collection that was dropped in the meantime, every key would look deleted.
    ensure_same_collection()?;

    let end = Position { collection: to.collection.clone(), time, fields: Vec::new() };
    let is_last = time >= to.time;
    collector.finish(end, is_last)
}

/// Returns `true` if a stage turns each document into at most one, with the same `_id`.
pub(super) fn preserves_id(stage: &Document) -> bool {
    let is_id = |path: &str| path.split('.').next() == Some(ID);
    stage.iter().all(|(name, argument)| match (name.as_str(), argument) {
        ("$match", _) => true,
        ("$project", Bson::Document(fields)) => fields.iter().all(|(path, how)| {
            !is_id(path) || path == ID && matches!(how, Bson::Int32(1) | Bson::Boolean(true))
        }),
        ("$unset", Bson::Array(paths)) => !paths.iter().filter_map(Bson::as_str).any(is_id),
        ("$unset", Bson::String(path)) => !is_id(path),
        _ => false,
    })
}

/// A document that has only `_id`, in BSON.
type Key = Vec<u8>;

fn key_of(id: Bson) -> Result<Key> {
    Ok(RawDocumentBuf::try_from(&doc! { ID: id }).map_err(malformed)?.into_bytes())
}

/// Returns the keys of the documents that changed after `from`, and the time up to which they are complete.
///
/// That time is before `to` if the keys have reached their memory limit.
fn changed_keys(mongo: &Mongo, from: u64, to: u64) -> Result<(BTreeSet<Key>, u64)> {
    let mut keys = BTreeSet::new();
    let mut memory = 0;
    let mut reached = from;
    if from >= to {
        return Ok((keys, from));
    }

    let project = doc! { "$project": { "operationType": 1, "clusterTime": 1, "documentKey": 1 } };
    let watch = mongo.collection.watch().pipeline([project]).selection_criteria(PRIMARY);
    let watch =
        watch.start_at_operation_time(unpack(from + 1)).max_await_time(std::time::Duration::from_millis(100));
    let mut events = watch.run().map_err(stream_failure)?.with_type::<Event>();

    loop {
        let Some(event) = events.next_if_any().map_err(stream_failure)? else {
            // An empty reply does not prove that there are no more events. The resume token shows how far the
            // server has scanned.
            if time_of(events.resume_token()).ok_or_else(unknown_token)? >= to {
                return Ok((keys, to));
            }
            continue;
        };

        let time = pack(event.cluster_time);
        if time > to {
            return Ok((keys, to));
        }
        // End a full batch only where the time advances. The events of a transaction share one time, and the
        // next batch starts after `reached`, so it would miss the rest of them.
        if time > reached && memory > MAX_KEY_BYTES {
            return Ok((keys, reached));
        }

        let Some(id) = event.document_key.and_then(|mut key| key.remove(ID)) else {
            let operation = event.operation_type;
            return Err(stream::lost(&format!(
                "the event `{operation}` has ended the collection's change stream"
            )));
        };
        let key = key_of(id)?;
        let size = key.len() + KEY_OVERHEAD;
        if keys.insert(key) {
            memory += size;
        }
        reached = time;
    }
}

/// Returns the cluster time that a stream has reached. A token starts with it, after the type byte 0x82.
fn time_of(token: Option<ResumeToken>) -> Option<u64> {
    let token = bson::serialize_to_document(&token?).ok()?;
    let data = token.get_str("_data").ok()?;
    let hex_time = data.strip_prefix("82")?.get(..16)?;
    u64::from_str_radix(hex_time, 16).ok()
}

fn unknown_token() -> Error {
    Error::invalid("the server's resume tokens have an unknown format; remove `changes`")
}

fn pack(Timestamp { time, increment }: Timestamp) -> u64 {
    u64::from(time) << 32 | u64::from(increment)
}

fn unpack(time: u64) -> Timestamp {
    let [a, b, c, d, e, f, g, h] = time.to_be_bytes();
    Timestamp { time: u32::from_be_bytes([a, b, c, d]), increment: u32::from_be_bytes([e, f, g, h]) }
}

fn stream_failure(error: error::Error) -> Error {
    match &*error.kind {
        error::ErrorKind::Command(failed) if failed.code == HISTORY_LOST => stream::lost(
            "the oplog no longer has the changes since the last run; enlarge it, or run more often",
        ),
        _ => failure(error),
    }
}

/// Collects the documents of one batch in a temporary file, and infers their columns.
struct Collector<'a> {
    mongo: &'a Mongo,
    spool: Spool,
    rows: u64,
    fields: Fields,
    /// The type in which earlier batches have delivered `_id`.
    key_type: Option<FieldType>,
    deleted: Vec<Key>,
    rejected: Vec<String>,
}

impl<'a> Collector<'a> {
    fn new(mongo: &'a Mongo, known: KnownFields) -> Result<Collector<'a>> {
        Ok(Collector {
            mongo,
            spool: Spool::new()?,
            rows: 0,
            key_type: known.iter().find(|(name, _)| name == ID).map(|(_, key_type)| key_type.clone()),
            fields: Fields::new(known),
            deleted: Vec::new(),
            rejected: Vec::new(),
        })
    }

    /// Adds the documents that match a filter and the query, and passes their `_id` to `found`.
    fn find(&mut self, filter: Document, mut found: impl FnMut(Bson)) -> Result<()> {
        let pipeline = [doc! { "$match": filter }].into_iter().chain(self.mongo.pipeline.iter().cloned());
        // A weaker read concern could miss changes before the position, or see some that are rolled back.
        let query = self.mongo.collection.aggregate(pipeline).read_concern(ReadConcern::majority());
        let mut cursor = query.selection_criteria(PRIMARY).run().map_err(failure)?;

        while cursor.advance().map_err(failure)? {
            let document = cursor.current();
            let id = match document.get(ID).map_err(malformed)? {
                Some(id) => Bson::try_from(id).map_err(malformed)?,
                None => Bson::Null,
            };

            match self.add_columns(document) {
                Ok(()) => {
                    self.spool.push(document.as_bytes())?;
                    self.rows += 1;
                }
                Err(reason) if self.rejected.len() < MAX_REJECTED => {
                    self.rejected.push(format!("document {id}: {reason}"))
                }
                Err(reason) => {
                    return Err(stream::lost(&format!("too many documents do not fit: {reason}")));
                }
            }
            found(id);
        }
        Ok(())
    }

    /// Adds the current document of each key, and records a deletion for each key that has none.
    fn look_up(&mut self, keys: &[Key]) -> Result<()> {
        let id = |key: &Key| Ok(Document::from_reader(&key[..]).map_err(malformed)?.remove(ID));
        let ids = keys.iter().map(id).collect::<Result<Vec<Option<Bson>>>>()?;

        let mut found = BTreeSet::new();
        self.find(doc! { ID: { "$in": ids } }, |id| found.extend(key_of(id)))?;
        for key in keys.iter().filter(|key| !found.contains(*key)) {
            // A key that does not fit its column has never been delivered.
            if self.add_columns(RawDocument::from_bytes(key).map_err(malformed)?).is_ok() {
                self.deleted.push(key.clone());
            }
        }
        Ok(())
    }

    /// Adds or widens columns so that the document fits, or returns why that is impossible.
    fn add_columns(&mut self, document: &RawDocument) -> Result<(), String> {
        let mut types = schema::inspect(self.mongo, document)?;
        for (name, found) in &mut types {
            if self.mongo.is_exact(name) {
                // A copy into another collection must distinguish null from a missing field, which only a
                // JSON column can. Any later document may lack the field, so use JSON from the start.
                *found = Some(schema::exact_type());
            } else if *name == ID
                && let Some((known, found)) = self.key_type.as_ref().zip(found.as_ref())
                && known.kind != Type::Json
                && known.union(found).kind == Type::Json
            {
                // In the destination's key column, `7` and `"7"` would be the same row.
                return Err(format!(
                    "its `_id` has another type than the earlier ones ({})",
                    stream::START_OVER
                ));
            }
        }
        self.fields.add(&types)
    }

    fn finish(self, mut end: Position, last: bool) -> Result<(Batch, Replay)> {
        let Collector { spool, rows, fields, deleted, rejected, .. } = self;
        end.fields = fields.into_known();

        let mut columns = infer::stream_columns(&end.fields);
        let id = columns.iter().position(|column| column.name == ID).unwrap_or_else(|| {
            columns.push(Column::new(ID, Type::Text));
            columns.len() - 1
        });
        columns[id].key = Some(0);

        let row_of = |key: &Key| to_row(key, &columns[id..=id], &HashMap::from([(ID, 0)]));
        let deleted = deleted.iter().map(row_of).collect::<Result<_>>()?;
        let batch = Batch {
            end: stream::format_position(&end)?,
            last,
            columns: columns.clone(),
            rows,
            deleted,
            rejected,
            warnings: Vec::new(),
        };

        let replay: Replay = Box::new(move |emit| {
            let indexes = columns.iter().map(|column| column.name.as_str()).zip(0..).collect();
            spool.for_each(|document| emit(to_row(document, &columns, &indexes)?))
        });
        Ok((batch, replay))
    }
}

/// Converts a document that the columns hold. A field that has only ever been null has no column.
fn to_row(
    document: &[u8],
    columns: &[Column],
    indexes: &HashMap<&str, usize>,
) -> Result<berth_connector::Row> {
    let mut row = vec![None; columns.len()];
    for field in RawDocument::from_bytes(document).map_err(malformed)? {
        let (name, value) = field.map_err(malformed)?;
        if let Some(&index) = indexes.get(name.as_str()) {
            row[index] = value::to_text(value, &columns[index])
                .ok_or_else(|| crate::server::column_changed(name.as_str()))?;
        }
    }
    Ok(row)
}
