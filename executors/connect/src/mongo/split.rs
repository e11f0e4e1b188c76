//! Divides a collection into ranges of its `_id` index.
//!
//! The bounds are given as `min` and `max`, which follow the order of the index across all types. `$gte` and `$lt`
//! would match only values of the bound's own type.

use berth_connector::{Error, ErrorKind};
use bson::{Bson, Document, RawDocumentBuf, doc};
use mongodb::options::{FindOptions, Hint};
use mongodb::sync::{Collection, Cursor, Database};

use super::catalog::{self, collection_uuid};
use super::client::failure;
use super::{ID, json};
use crate::server::Result;

/// The number of sampled documents for each split.
const SAMPLES_PER_SPLIT: u16 = 32;

/// Returns splits in canonical Extended JSON. Each has the collection's `uuid`, and a `min` and a `max` except at
/// the two ends.
pub(super) fn plan(
    database: &Database,
    collection: &Collection<RawDocumentBuf>,
    count: u32,
) -> Result<Vec<String>> {
    let uuid = collection_uuid(database, collection.name())?;

    // Views and time series are not ordered by `_id`.
    let entry = catalog::entry(database, collection.name())?;
    let is_ordered = entry.is_some_and(|entry| entry.get_str("type").ok() == Some("collection"));
    let ids = if is_ordered { sample(collection, count)? } else { Vec::new() };

    // Evenly spaced samples become the bounds. Each ends one split and starts the next.
    let wanted_splits = usize::try_from(count).unwrap_or(usize::MAX).max(1);
    let step = ids.len().div_ceil(wanted_splits).max(1);
    let mut splits = Vec::new();
    let mut split = doc! { "uuid": &uuid };
    for id in ids.into_iter().step_by(step).skip(1) {
        split.insert("max", id.clone());
        splits.push(std::mem::replace(&mut split, doc! { "uuid": &uuid, "min": id }));
    }
    splits.push(split);

    Ok(splits.into_iter().map(|split| Bson::Document(split).into_canonical_extjson().to_string()).collect())
}

/// Returns random keys of the index, without repetitions and in its order.
fn sample(collection: &Collection<RawDocumentBuf>, count: u32) -> Result<Vec<Document>> {
    let pipeline = [
        doc! { "$sample": { "size": i64::from(count) * i64::from(SAMPLES_PER_SPLIT) } },
        doc! { "$group": { ID: "$_id" } },
        doc! { "$sort": { ID: 1 } },
    ];
    let cursor = collection.aggregate(pipeline).allow_disk_use(true).run();
    cursor.and_then(Iterator::collect).map_err(failure)
}

/// Finds the documents of a split that match a filter.
pub(super) fn find(
    collection: &Collection<RawDocumentBuf>,
    split: &str,
    filter: Document,
) -> Result<Cursor<RawDocumentBuf>> {
    let split = parse(split)?;
    let mut options = FindOptions::default();
    options.min = split.get_document("min").ok().cloned();
    options.max = split.get_document("max").ok().cloned();
    // The server accepts bounds only with a hint that names their index.
    if options.min.is_some() || options.max.is_some() {
        options.hint = Some(Hint::Keys(doc! { ID: 1 }));
    }

    collection.find(filter).with_options(options).run().map_err(failure)
}

/// Fails if the collection was replaced since the split was planned. The other splits would have the old documents.
pub(super) fn ensure_same_collection(database: &Database, name: &str, split: &str) -> Result<()> {
    let planned = parse(split)?;
    let current_uuid = collection_uuid(database, name)?.unwrap_or(Bson::Null);
    if planned.get("uuid") == Some(&current_uuid) {
        return Ok(());
    }
    Err(Error::new(ErrorKind::Rejected, "the collection was replaced during the transfer; run it again"))
}

fn parse(split: &str) -> Result<Document> {
    match json::parse(split) {
        Ok(Bson::Document(split)) => Ok(split),
        _ => Err(Error::invalid("a split is malformed; use the results of `plan`")),
    }
}
