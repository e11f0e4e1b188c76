//! The checkpoints of collections, and appends that were committed but may be incomplete.
//!
//! A transaction is too small for a load, so an append has a commit point instead: one update stores its
//! checkpoints and the name of its staging collection. Whoever finds that name completes the append.

use berth_connector::{CheckpointUpdate, Checkpoints, Error, ErrorKind};
use bson::{Bson, Document, doc};
use mongodb::sync::{Collection, Database};

use super::catalog::collection_uuid;
use super::client::failure;
use super::{ID, malformed};
use crate::server::{Result, conflict};

/// It has one document for each collection, with the collection's name as its `_id`.
const COLLECTION: &str = "berth_checkpoints";
/// The checkpoints as JSON text, which has no restrictions on keys.
const CHECKPOINTS: &str = "checkpoints";
/// The UUID of the collection to which the checkpoints apply. A new collection with the same name has none.
const UUID: &str = "uuid";
/// The staging collection of the only load that may commit an append.
const OWNER: &str = "owner";
/// The staging collection of a committed append.
const PENDING: &str = "pending";

pub(super) struct CheckpointStore<'a> {
    pub(super) database: &'a Database,
    pub(super) destination: &'a str,
}

impl CheckpointStore<'_> {
    /// Returns the checkpoints, after completing the append that they may stand for.
    pub(super) fn read(&self) -> Result<Checkpoints> {
        let record = self.record()?;
        self.complete(record.as_ref())?;
        self.checkpoints(record.as_ref())
    }

    /// Keeps earlier loads from committing an append, and completes one that was committed.
    pub(super) fn take_over(&self, staging: &str, is_append: bool) -> Result<()> {
        let records = self.records();
        let update =
            records.find_one_and_update(doc! { ID: self.destination }, doc! { "$set": { OWNER: staging } });
        let previous = update.upsert(is_append).run().map_err(failure)?;

        self.complete(previous.as_ref())
    }

    /// Fails unless the checkpoints are the `previous` ones. Returns a filter that matches while that holds.
    pub(super) fn expect(&self, update: Option<&CheckpointUpdate>) -> Result<Document> {
        let record = self.record()?;
        let current = self.checkpoints(record.as_ref())?;
        if update.is_some_and(|update| update.previous != current) {
            return Err(conflict());
        }

        let stored = record.and_then(|mut record| record.remove(CHECKPOINTS)).unwrap_or(Bson::Null);
        Ok(doc! { ID: self.destination, CHECKPOINTS: stored })
    }

    /// Stores checkpoints for the collection that is now named `holder`. `filter` is from [`CheckpointStore::expect`].
    pub(super) fn save(&self, filter: Document, holder: &str, next: &Checkpoints) -> Result<()> {
        let change = doc! { "$set": self.fields(holder, next)? };
        // If the filter does not match an existing record, the insert fails on its `_id`.
        match self.records().update_one(filter, change).upsert(true).run().map_err(failure) {
            Err(error) if error.kind == ErrorKind::Rejected => Err(conflict()),
            result => result.map(drop),
        }
    }

    /// Commits an append. After this, the staging collection must be kept until [`CheckpointStore::read`] succeeds.
    pub(super) fn commit_append(
        &self,
        mut filter: Document,
        staging: &str,
        next: Option<&Checkpoints>,
    ) -> Result<()> {
        let mut fields = match next {
            Some(next) => self.fields(self.destination, next)?,
            None => Document::new(),
        };
        fields.insert(PENDING, staging);

        // The update matches nothing if a later load has taken over.
        filter.insert(OWNER, staging);
        let result = self.records().update_one(filter, doc! { "$set": fields }).run().map_err(failure)?;
        if result.matched_count == 1 { Ok(()) } else { Err(conflict()) }
    }

    /// Adds the documents of a committed append. They already have their IDs, so this can be repeated.
    fn complete(&self, record: Option<&Document>) -> Result<()> {
        let Some(staging) = record.and_then(|record| record.get_str(PENDING).ok()) else { return Ok(()) };

        let merge = doc! { "$merge": { "into": self.destination, "whenMatched": "keepExisting" } };
        self.database.collection::<Document>(staging).aggregate([merge]).run().map_err(failure)?;

        let filter = doc! { ID: self.destination, PENDING: staging };
        self.records().update_one(filter, doc! { "$unset": { PENDING: 1 } }).run().map_err(failure)?;
        self.database.collection::<Document>(staging).drop().run().map_err(failure)
    }

    /// Returns the checkpoints in a record, or none if they belong to an earlier collection of the same name.
    fn checkpoints(&self, record: Option<&Document>) -> Result<Checkpoints> {
        let uuid = collection_uuid(self.database, self.destination)?;
        let Some(record) = record.filter(|record| uuid.is_some() && record.get(UUID) == uuid.as_ref()) else {
            return Ok(Checkpoints::new());
        };

        serde_json::from_str(record.get_str(CHECKPOINTS).map_err(malformed)?).map_err(|error| {
            Error::new(
                ErrorKind::Rejected,
                format!("its document in `{COLLECTION}` is malformed: {error}; delete it"),
            )
        })
    }

    fn fields(&self, holder: &str, next: &Checkpoints) -> Result<Document> {
        let uuid = collection_uuid(self.database, holder)?.ok_or_else(conflict)?;
        Ok(doc! { UUID: uuid, CHECKPOINTS: serde_json::json!(next).to_string() })
    }

    fn record(&self) -> Result<Option<Document>> {
        self.records().find_one(doc! { ID: self.destination }).run().map_err(failure)
    }

    fn records(&self) -> Collection<Document> {
        self.database.collection(COLLECTION)
    }
}
