//! Writes rows to a MongoDB collection, through a staging collection with the same options and indexes.
//!
//! The staging collection rejects duplicate keys and invalid documents before the destination changes. The
//! commit then publishes the documents, along with the checkpoints in which an incremental transfer records
//! how far it has got. How it does so depends on the mode:
//!
//! - A replacement renames the staging collection over the destination, which is atomic.
//! - A merge runs `$merge`, and then saves the checkpoints. That is not atomic, but can be repeated.
//! - An append first records the staging collection as committed, and then merges it into the destination. If
//!   that is interrupted, the next load completes it.
//!
//! Of two concurrent loads, the later one wins: it drops the staging collection of the earlier one, whose
//! commit then fails.

use std::collections::{BTreeMap, HashMap};

use berth_connector::{Column, Commit, Error, ErrorKind, Mode, Rejection, Row, Type};
use bson::oid::ObjectId;
use bson::{Bson, Document, RawDocument, RawDocumentBuf, Timestamp, doc};
use mongodb::error::{self, InsertManyError};
use mongodb::sync::{Collection, Database};

use super::catalog;
use super::checkpoints::CheckpointStore;
use super::client::{Databases, failure};
use super::schema::{CANONICAL, OBJECT_ID};
use super::value::Loss;
use super::{ID, drain, json, value};
use crate::server::{self, Load, Result};

/// A staging collection is named `berth_staging.DESTINATION.OBJECT_ID`.
const PREFIX: &str = "berth_staging.";
const MAX_DOCUMENT_BYTES: usize = 16 << 20;
/// Number of IDs that one command deletes.
const DELETE_IDS: usize = 1000;
/// The errors that concern one document: BadValue, Overflow, DollarPrefixedFieldName, InvalidIdField,
/// DocumentValidationFailure and DuplicateKey.
const DOCUMENT_ERRORS: [i32; 6] = [2, 15, 52, 53, 121, 11000];

pub(super) struct Staging {
    databases: Databases,
    collection: Collection<RawDocumentBuf>,
    /// The catalog entry of `collection`. Its UUID changes if it is dropped and an insert creates it again.
    entry: Option<Document>,
    destination: String,
    encoder: Encoder,
    mode: Mode,
    rows: u64,
    /// The IDs of the documents that a merge deletes.
    deleted: Vec<Bson>,
    /// The fields in which a merge replaces a value with a plainer type, such as a date with its text.
    lost_types: BTreeMap<String, Loss>,
    /// True if the staging collection may be dropped with this value. False once it may hold a committed
    /// append.
    is_disposable: bool,
}

impl Staging {
    /// Creates the staging collection, after dropping those of earlier loads into the same destination. If one of
    /// them is still running, it fails instead of publishing older rows.
    pub(super) fn create(
        databases: &Databases,
        destination: &str,
        mut columns: Vec<Column>,
        mode: Mode,
    ) -> Result<Staging> {
        let database = &databases.own;
        let text_id = columns.iter_mut().find(|column| column.name == ID && column.kind == Type::Text);

        // Other stores keep an ObjectId as text, which would not match the document that it came from. So
        // convert the text back if the destination uses ObjectIds. BSON sorts by type first, so it is enough
        // to check the lowest and the highest ID.
        if let Some(id) = text_id
            && mode != Mode::Replace
            && let [Bson::ObjectId(_), Bson::ObjectId(_)] = catalog::id_bounds(database, destination)?[..]
        {
            id.native_type = Some(OBJECT_ID.to_owned());
        }

        let encoder = Encoder::new(columns, mode)?;
        let existing = catalog::entry(database, destination)?;
        if let Some(entry) = &existing {
            ensure_writable(database, entry, mode)?;
        }

        let staging = take_over(database, destination, mode)?;

        let databases = databases.clone();
        let destination = destination.to_owned();
        let collection = database.collection(&staging);
        let mut staging = Staging {
            databases,
            collection,
            entry: None,
            destination,
            encoder,
            mode,
            rows: 0,
            deleted: Vec::new(),
            lost_types: BTreeMap::new(),
            is_disposable: true,
        };
        staging.define(existing.as_ref())?;
        Ok(staging)
    }

    /// Creates the collection like the `existing` destination.
    fn define(&mut self, existing: Option<&Document>) -> Result<()> {
        let name = self.collection.name();
        let mut create = doc! { "create": name };
        if let Some(entry) = existing
            && let Ok(options) = entry.get_document("options")
        {
            create.extend(options.clone());
        }
        run(&self.databases.own, create)?;

        if existing.is_some() {
            let indexes = catalog::secondary_indexes(&self.databases.own, &self.destination)?;
            // A committed append must not fail on a key that the destination already has.
            if self.mode == Mode::Append
                && indexes.iter().any(|index| index.get_bool("unique").unwrap_or(false))
            {
                return Err(Error::invalid("it has a unique index besides `_id`; use `rows.mode: merge`"));
            }
            if !indexes.is_empty() {
                run(&self.databases.own, doc! { "createIndexes": name, "indexes": indexes })?;
            }
        }

        self.entry = catalog::entry(&self.databases.own, name)?;
        Ok(())
    }

    /// Fails if the staging collection was dropped since it was created.
    fn ensure_intact(&self) -> Result<()> {
        if self.entry.is_some() && catalog::entry(&self.databases.own, self.collection.name())? == self.entry
        {
            return Ok(());
        }
        Err(server::conflict())
    }

    /// Fails if the destination has the ID of a staged document.
    fn ensure_new_ids(&self) -> Result<()> {
        if self.encoder.key.is_empty() {
            return Ok(());
        }

        let pipeline = [
            doc! { "$project": { ID: 1 } },
            doc! { "$lookup": { "from": &self.destination, "localField": ID, "foreignField": ID, "as": "old" } },
            doc! { "$match": { "old": { "$ne": [] } } },
            doc! { "$project": { ID: 1 } },
            doc! { "$limit": 1 },
        ];
        let found =
            self.collection.aggregate(pipeline).run().and_then(|mut cursor| cursor.next().transpose());
        let Some(id) = found.map_err(failure)? else { return Ok(()) };
        Err(Error::new(
            ErrorKind::Rejected,
            format!("it already has the document {id}; use `rows.mode: merge`"),
        ))
    }

    /// Fails if the destination has one of the documents under an ID of another type.
    ///
    /// IDs lose their types in a text file. If the stored ID `7` comes back as `"7"`, the load would add a
    /// second document instead of matching the first.
    fn ensure_same_id_types(&self, documents: &[RawDocumentBuf]) -> Result<()> {
        let is_exact = |index: &usize| value::is_native(&self.encoder.columns[*index], CANONICAL);
        if self.mode == Mode::Replace || self.encoder.key.iter().all(is_exact) {
            return Ok(());
        }

        let destination = self.databases.own.collection::<Document>(&self.destination);
        let find =
            |ids: Vec<Bson>| destination.distinct(ID, doc! { ID: { "$in": ids } }).run().map_err(failure);
        let ids = documents.iter().filter_map(|document| Bson::try_from(document.get(ID).ok()??).ok());
        let stored_in_other_types = find(ids.flat_map(|id| value::lookalikes(&id)).collect())?;

        for stored in stored_in_other_types {
            // A destination that already has the ID in several types tells them apart on purpose.
            if find(value::lookalikes(&stored))?.is_empty() {
                let cause = format!(
                    "a row has the `_id` {stored} in another type, and would duplicate that document"
                );
                let remedy = "declare the key's type in `types`, where `text` also matches ObjectIds";
                return Err(Error::new(ErrorKind::Rejected, format!("{cause}; {remedy}")));
            }
        }
        Ok(())
    }

    /// Compares the documents with those that a merge would replace, and adds the fields that would lose
    /// their BSON type to `lost_types`.
    fn note_lost_types(&mut self, documents: &[RawDocumentBuf]) -> Result<()> {
        let is_plain = |column: &&Column| {
            matches!(column.kind, Type::Text | Type::Json) && !value::is_native(column, CANONICAL)
        };
        let names = self.encoder.columns.iter().filter(is_plain).map(|column| &column.name);
        let names: Vec<&String> = names.filter(|name| *name != ID).collect();
        if self.mode != Mode::Merge || names.is_empty() {
            return Ok(());
        }

        let field = |document: &RawDocument, name: &str| Bson::try_from(document.get(name).ok()??).ok();
        // The server takes integers of both widths for the same ID, and so does the relaxed form.
        let key = |document: &RawDocument| field(document, ID).map(|id| json::to_relaxed(id).to_string());
        let by_id: HashMap<_, _> = documents.iter().map(|document| (key(document), document)).collect();
        let ids: Vec<Bson> = documents.iter().filter_map(|document| field(document, ID)).collect();

        let destination = self.databases.own.collection::<RawDocumentBuf>(&self.destination);
        drain(destination.find(doc! { ID: { "$in": ids } }).run().map_err(failure)?, |stored| {
            let Some(new) = by_id.get(&key(stored)) else { return Ok(()) };
            for &name in &names {
                if let Some((stored, new)) = field(stored, name).zip(field(new, name))
                    && let Some(loss) = value::lost_type(&stored, &new)
                {
                    let worst = self.lost_types.entry(name.clone()).or_insert(loss);
                    *worst = loss.max(*worst);
                }
            }
            Ok(())
        })
    }

    fn fields_with(&self, loss: Loss) -> Vec<String> {
        self.lost_types.iter().filter(|(_, found)| **found == loss).map(|(name, _)| name.clone()).collect()
    }

    /// Fails if the destination has the key of a staged document under another `_id`. A merge makes the key the
    /// `_id`, so it would add that row a second time.
    fn ensure_keys_are_ids(&self) -> Result<()> {
        let Encoder { columns, key } = &self.encoder;
        let names: Vec<&str> = key.iter().map(|index| columns[*index].name.as_str()).collect();
        // An expression would interpret a dot or a dollar sign in a name.
        if self.rows == 0 || names.iter().any(|name| *name == ID || name.contains(['.', '$'])) {
            return Ok(());
        }

        let field = |name: &str| Bson::String(format!("${name}"));
        let (id, forms) = if let [only] = names[..] {
            // The key may be stored as a number and staged as its text, or the other way round.
            let convert = |to: &str| {
                Bson::Document(
                    doc! { "$convert": { "input": field(only), "to": to, "onError": field(only) } },
                )
            };
            (field(only), vec![field(only), convert("string"), convert("decimal")])
        } else {
            let parts: Document = names.iter().map(|&name| (name.to_owned(), field(name))).collect();
            (Bson::Document(parts.clone()), vec![Bson::Document(parts)])
        };

        let mut is_misplaced = doc! { "$expr": { "$ne": ["$_id", id] } };
        for &name in &names {
            is_misplaced.insert(name, doc! { "$exists": true });
        }

        let staging = self.collection.name();
        let pipeline = [
            doc! { "$match": is_misplaced },
            doc! { "$project": { "forms": forms } },
            doc! { "$lookup": { "from": staging, "localField": "forms", "foreignField": ID, "as": "new" } },
            doc! { "$match": { "new": { "$ne": [] } } },
            doc! { "$project": { ID: 1 } },
            doc! { "$limit": 1 },
        ];
        let destination = self.databases.own.collection::<Document>(&self.destination);
        let found = destination.aggregate(pipeline).run().and_then(|mut cursor| cursor.next().transpose());
        let Some(document) = found.map_err(failure)? else { return Ok(()) };
        Err(Error::invalid(format!(
            "its document {document} has the `{}` of a row, so that row would be added a second time; load it once \
             with `rows.mode: replace`",
            names.join(",")
        )))
    }

    /// Inserts documents, and returns those that the server rejects, by their index in `documents`.
    fn insert(&self, documents: &[RawDocumentBuf]) -> Result<Vec<Rejection>> {
        if documents.is_empty() {
            return Ok(Vec::new());
        }

        let Err(error) = self.collection.insert_many(documents).ordered(false).run() else {
            return Ok(Vec::new());
        };
        match &*error.kind {
            error::ErrorKind::InsertMany(InsertManyError {
                write_errors: Some(all),
                write_concern_error: None,
                ..
            }) if all.iter().all(|one| DOCUMENT_ERRORS.contains(&one.code)) => {
                let reason = |message: &str| {
                    let message = message.replace(self.collection.name(), &self.destination);
                    format!("{message}; correct the row, or skip it with `bad_rows`")
                };
                Ok(all
                    .iter()
                    .map(|one| Rejection { index: one.index, reason: reason(&one.message) })
                    .collect())
            }
            _ => Err(failure(error)),
        }
    }
}

impl Load for Staging {
    fn add(&mut self, rows: &[Row]) -> Result<Vec<Rejection>> {
        let mut documents = Vec::new();
        let mut indexes = Vec::new();
        let mut rejected = Vec::new();
        for (index, row) in rows.iter().enumerate() {
            match self.encoder.encode(row) {
                Ok(document) => {
                    documents.push(document);
                    indexes.push(index);
                }
                Err(reason) => rejected.push(Rejection { index, reason }),
            }
        }

        self.ensure_same_id_types(&documents)?;
        self.note_lost_types(&documents)?;

        let refused = self.insert(&documents)?.into_iter();
        rejected.extend(refused.filter_map(|one| Some(Rejection { index: *indexes.get(one.index)?, ..one })));
        self.rows += rows.len().saturating_sub(rejected.len()) as u64;
        Ok(rejected)
    }

    fn retyped(&self) -> Vec<String> {
        self.fields_with(Loss::Meaning)
    }

    fn resized(&self) -> Vec<String> {
        self.fields_with(Loss::Width)
    }

    fn delete(&mut self, keys: &[Row]) -> Result<()> {
        for key in keys {
            let id = self.encoder.id_of_key(key).map_err(|reason| Error::new(ErrorKind::Rejected, reason))?;
            self.deleted.push(id);
        }
        Ok(())
    }

    fn commit(mut self: Box<Self>, commit: &Commit) -> Result<()> {
        server::ensure_complete(self.rows, commit.rows)?;
        self.ensure_intact()?;

        let database = &self.databases.own;
        let destination = self.destination.as_str();
        let store = CheckpointStore { database, destination };
        let staging = self.collection.name();
        let filter = store.expect(commit.checkpoints.as_ref())?;
        let next = commit.checkpoints.as_ref().map(|update| &update.next);

        if self.mode != Mode::Replace && catalog::entry(database, destination)?.is_none() {
            run(database, doc! { "create": destination })?;
        }

        match self.mode {
            Mode::Replace => {
                // Checkpoints are tied to a collection's UUID, which a rename preserves. Saving them for the
                // staging collection thus makes them take effect atomically with the rename.
                if let Some(next) = next {
                    store.save(filter, staging, next)?;
                }

                let from = self.collection.namespace();
                let to = format!("{}.{destination}", database.name());
                let rename = doc! { "renameCollection": from.to_string(), "to": to, "dropTarget": true };
                run(&self.databases.admin, rename)
            }
            Mode::Merge => {
                self.ensure_keys_are_ids()?;
                for ids in self.deleted.chunks(DELETE_IDS) {
                    // A later load may have written these documents again.
                    self.ensure_intact()?;
                    let documents = database.collection::<Document>(destination);
                    documents.delete_many(doc! { ID: { "$in": ids } }).run().map_err(failure)?;
                }

                let merge = doc! { "$merge": { "into": destination, "whenMatched": "replace" } };
                self.collection.aggregate([merge]).run().map_err(failure)?;

                // If another load has just dropped the staging collection, `$merge` succeeds without writing
                // anything. The checkpoints must not advance in that case.
                self.ensure_intact()?;

                let Some(next) = next else { return Ok(()) };
                store.save(filter, destination, next)
            }
            Mode::Append => {
                self.ensure_new_ids()?;
                // The commit may take effect even if its reply is lost, so the staged documents must stay.
                self.is_disposable = false;
                store.commit_append(filter, staging, next)?;

                // Reading the checkpoints also completes a committed append.
                store.read().map(drop)
            }
        }
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        if self.is_disposable {
            // If this fails, the next load drops the collection.
            let _ = self.collection.drop().run();
        }
    }
}

/// Takes a destination over from earlier loads, and drops their staging collections. Returns the name for a new one.
fn take_over(database: &Database, destination: &str, mode: Mode) -> Result<String> {
    let prefix = format!("{PREFIX}{destination}.");
    let staging = format!("{prefix}{}", ObjectId::new());

    // List the collections before taking over. A list made afterwards could include the staging collection of
    // an even newer load, which must not be dropped.
    let names = database.list_collection_names().run().map_err(failure)?;
    CheckpointStore { database, destination }.take_over(&staging, mode == Mode::Append)?;

    for name in names {
        if name.strip_prefix(&prefix).is_some_and(|id| ObjectId::parse_str(id).is_ok()) {
            database.collection::<Document>(&name).drop().run().map_err(failure)?;
        }
    }
    Ok(staging)
}

/// Rejects a destination that would not keep the documents, or would lose its definition.
fn ensure_writable(database: &Database, entry: &Document, mode: Mode) -> Result<()> {
    let is_capped =
        entry.get_document("options").is_ok_and(|options| options.get_bool("capped").unwrap_or(false));
    if is_capped || entry.get_str("type").ok() != Some("collection") {
        return Err(Error::invalid("it is a view, a time series or capped; use an ordinary collection"));
    }

    let server = database.run_command(doc! { "hello": 1 }).run().map_err(failure)?;
    // This is how mongos, the router of a sharded cluster, identifies itself.
    let is_sharded = server.get_str("msg").ok() == Some("isdbgrid");
    if mode == Mode::Replace && is_sharded {
        return Err(Error::invalid(
            "replacing it in a sharded cluster would drop its shard key; use `rows.mode: merge`",
        ));
    }
    Ok(())
}

/// Runs a command that changes the catalog, and waits for a majority of the replica set.
fn run(database: &Database, mut command: Document) -> Result<()> {
    command.insert("writeConcern", doc! { "w": "majority" });
    match database.run_command(command).run().map_err(failure)?.get("writeConcernError") {
        Some(error) => Err(Error::new(ErrorKind::Unavailable, format!("{error}; check the replica set"))),
        None => Ok(()),
    }
}

/// Turns rows into documents.
struct Encoder {
    columns: Vec<Column>,
    /// The indexes of the columns that make up `_id`. Empty if the driver generates it.
    key: Vec<usize>,
}

impl Encoder {
    fn new(columns: Vec<Column>, mode: Mode) -> Result<Encoder> {
        let mut key: Vec<usize> = (0..columns.len()).filter(|index| columns[*index].key.is_some()).collect();
        key.sort_by_key(|index| columns[*index].key);
        if key.is_empty() && mode == Mode::Merge {
            return Err(Error::invalid(
                "the rows have no primary key to merge by; `rename` a column to `_id`",
            ));
        }
        Ok(Encoder { columns, key })
    }

    /// Returns the reason if the row cannot be stored exactly.
    fn encode(&self, row: &Row) -> Result<RawDocumentBuf, String> {
        let mut document = Document::new();
        for (column, text) in self.columns.iter().zip(row) {
            match text {
                Some(text) => document.insert(&column.name, value::from_text(text, column)?),
                // In a JSON column, NULL stands for a missing field, and the text `null` for null.
                None if column.kind == Type::Json => continue,
                None => document.insert(&column.name, Bson::Null),
            };
        }

        if document.values().any(|value| *value == Bson::Timestamp(Timestamp { time: 0, increment: 0 })) {
            return Err(
                "the server would replace Timestamp(0, 0) with the current time; correct the row".to_owned()
            );
        }

        if let Some(id) = self.id(&document)? {
            document.insert(ID, id);
        }
        match RawDocumentBuf::try_from(&document) {
            Ok(raw) if raw.as_bytes().len() <= MAX_DOCUMENT_BYTES => Ok(raw),
            Ok(_) => Err("the document is larger than 16 MiB; `drop` a column, or set `bad_rows`".to_owned()),
            Err(error) => Err(format!("{error}; correct the row, or skip it with `bad_rows`")),
        }
    }

    /// Returns the ID of the document that has these values in its key columns.
    fn id_of_key(&self, key: &Row) -> Result<Bson, String> {
        let mut document = Document::new();
        for (column, text) in self.columns.iter().filter(|column| column.key.is_some()).zip(key) {
            let value = match text {
                Some(text) => value::from_text(text, column)?,
                None => Bson::Null,
            };
            document.insert(&column.name, value);
        }
        self.id(&document)?.ok_or_else(|| "the rows have no key to delete by".to_owned())
    }

    /// Returns the value of a single key column, or a document of several.
    fn id(&self, document: &Document) -> Result<Option<Bson>, String> {
        let part = |index: &usize| {
            let name = &self.columns[*index].name;
            let missing = || format!("a row has no `{name}`; add it, or `drop` the column to generate IDs");
            document.get(name).map(|value| (name.clone(), value.clone())).ok_or_else(missing)
        };
        Ok(match &self.key[..] {
            [] => None,
            [only] => Some(part(only)?.1),
            several => Some(Bson::Document(several.iter().map(part).collect::<Result<_, String>>()?)),
        })
    }
}
