//! The progress of row transfers, which is stored at the destination and committed with the rows.
//!
//! A load reads the `Checkpoint`, changes it in memory, and passes the old and new entries to the
//! destination's commit. There are these kinds of entry:
//!
//! - A receipt shows that a run has appended its rows, so that a retry does not append them again.
//! - A watermark is the newest value that an incremental load has seen in a column such as `updated_at`.
//! - An overwrite identifies the last merge that may have replaced the rows of an incremental load.
//! - A masked column is one in which a merge has found no clear text.
//! - A mask key identifies the key with which the last merge has masked a column.
//! - A position says how far a stream, such as a Kafka topic, has been read.
//! - A list of fields says which ones the documents of a schemaless source have had.
//!
//! Watermarks and positions are valid only while the destination has the rows. Each records the incarnation
//! of its SQL table, a string that changes when the table is recreated, truncated or rewritten. If it has
//! changed, rows may have been lost. Watermarks are then discarded, because reading all rows again is
//! harmless. Positions are discarded only if the table is also empty, because reading a stream again would
//! duplicate records or miss deletions.

use std::collections::{BTreeMap, BTreeSet};

use berth_connector::{CheckpointUpdate, Checkpoints};
use jiff::Timestamp;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{Destination, Table};
use crate::error::{Error, Kind};

/// Number of hexadecimal digits in an entry's ID.
const ID_DIGITS: usize = 24;

/// A kind of entry. Each is stored as JSON, under its prefix and an ID.
pub(crate) trait Entry: Serialize + DeserializeOwned {
    const PREFIX: &str;
}

/// Shows that a run has appended its rows, at this time in seconds since 1970.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Receipt(pub(crate) i64);

/// How far an incremental load has come.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Watermark {
    /// The location of the source, for people who read the record.
    #[serde(rename = "source")]
    pub(crate) source: String,
    /// A digest of what selects the source's rows.
    #[serde(rename = "rows")]
    pub(crate) rows: String,
    /// The newest value of the `newer_by` column, in the common row format. Empty if the next load must read all rows.
    #[serde(rename = "value")]
    pub(crate) value: String,
    /// A digest of the columns that were written.
    #[serde(rename = "columns")]
    pub(crate) columns: String,
    /// The checksum of the source's rows, in the versions that the destination has. `None` if it was not computed.
    #[serde(rename = "checksum")]
    pub(crate) checksum: Option<u64>,
    /// The two stores give different checksums for the same rows, as when a trigger changes `newer_by` values.
    #[serde(rename = "is_incomparable", default)]
    pub(crate) is_incomparable: bool,
    /// Number of rows in the source when it was read, without those that were rejected.
    #[serde(rename = "source_rows")]
    pub(crate) source_rows: u64,
    /// At most this many of them are too old for the next load to read.
    #[serde(rename = "old_rows")]
    pub(crate) old_rows: u64,
    /// Number of rows in the destination after the load.
    #[serde(rename = "destination_rows")]
    pub(crate) destination_rows: u64,
    #[serde(rename = "incarnation")]
    pub(crate) incarnation: Option<String>,
    /// The last overwrite after which the destination had this load's rows.
    #[serde(rename = "overwrite", default)]
    pub(crate) overwrite: Option<Overwrite>,
    /// A sample of the hashes of the keys. `None` if the load did not look out for other loads.
    #[serde(rename = "keys", default)]
    pub(crate) keys: Option<BTreeSet<u64>>,
    /// The destination's columns that the load writes without a mask. `None` if they were not recorded.
    #[serde(rename = "unmasked", default, skip_serializing_if = "Option::is_none")]
    pub(crate) unmasked: Option<Vec<String>>,
}

/// A value that changes whenever a merge may replace rows that it has not written itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Overwrite(pub(crate) String);

impl Overwrite {
    /// A checkpoint has only this one.
    pub(crate) const ID: &str = "last";

    /// Returns a value that no watermark has seen.
    pub(crate) fn unique() -> Overwrite {
        Overwrite(id(&(Timestamp::now().to_string(), std::process::id())))
    }
}

/// The name of a column that has only masked values. Its ID is that of the name.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Masked(pub(crate) String);

/// A digest that identifies the key of a column's hashes. Its ID is that of the column's name.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MaskKey(pub(crate) String);

/// How far a stream has been loaded.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Position {
    #[serde(rename = "source")]
    pub(crate) source: String,
    /// Only the stream's connector interprets it.
    #[serde(rename = "value")]
    pub(crate) value: String,
    #[serde(rename = "settings")]
    pub(crate) settings: Settings,
    /// The columns that the source has had so far. Empty if they were not recorded.
    #[serde(rename = "source_columns", default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) source_columns: BTreeSet<String>,
    /// The values that `add` has given to columns of a merge's key.
    #[serde(rename = "added_key", default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) added_key: BTreeMap<String, String>,
    /// The columns that `new_columns: ignore` has left out of the rows so far.
    #[serde(rename = "ignored", default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) ignored: BTreeSet<String>,
    /// An SQL table has at least this many rows, unless others have deleted some. `None` if they were not counted.
    #[serde(rename = "rows", default, skip_serializing_if = "Option::is_none")]
    pub(crate) rows: Option<u64>,
    /// The primary key, by column, of the row that the stream has written last to an SQL table. Empty if unknown.
    #[serde(rename = "last_key", default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) last_key: BTreeMap<String, String>,
    #[serde(rename = "incarnation")]
    pub(crate) incarnation: Option<String>,
}

/// The settings that decided what the records of a stream became, each as a phrase for messages.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Settings {
    /// Adding or removing one of these would have changed the earlier rows.
    #[serde(rename = "transforms")]
    pub(crate) transforms: BTreeSet<String>,
    /// Adding one of these loses nothing of the earlier rows, but removing it does not restore them.
    #[serde(rename = "losses")]
    pub(crate) losses: BTreeSet<String>,
}

/// The fields that the documents of one transfer have had.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Fields {
    /// A digest of the location and query of the last load.
    #[serde(rename = "source")]
    pub(crate) source: String,
    /// A digest that successive loads of one feed share even if their locations differ, as with dated file
    /// names.
    #[serde(rename = "series")]
    pub(crate) series: String,
    #[serde(rename = "names")]
    pub(crate) names: BTreeSet<String>,
    /// The day of the last load, counted from 1970.
    #[serde(rename = "loaded")]
    pub(crate) loaded: i64,
}

impl Entry for Receipt {
    const PREFIX: &str = "receipt/";
}

impl Entry for Watermark {
    const PREFIX: &str = "watermark/";
}

impl Entry for Overwrite {
    const PREFIX: &str = "overwrite/";
}

impl Entry for Masked {
    const PREFIX: &str = "masked/";
}

impl Entry for MaskKey {
    const PREFIX: &str = "mask_key/";
}

impl Entry for Position {
    const PREFIX: &str = "position/";
}

impl Entry for Fields {
    const PREFIX: &str = "fields/";
}

/// The kinds of entry that say what the destination's rows hold.
pub(crate) const CLAIMS: [&str; 4] = [Watermark::PREFIX, Overwrite::PREFIX, Masked::PREFIX, MaskKey::PREFIX];

/// The entries that a destination has stored, and the changes that the next commit makes to them.
#[derive(Debug, Clone)]
pub(crate) struct Checkpoint(CheckpointUpdate);

impl Checkpoint {
    /// Reads the entries that are still valid. `receipt` is the ID of the only receipt that the caller needs.
    pub(crate) fn read(
        destination: &mut dyn Destination,
        receipt: Option<&str>,
    ) -> Result<Checkpoint, Error> {
        let stored = destination.checkpoints(receipt.map(name::<Receipt>).as_deref())?;
        Checkpoint::new(stored, destination)
    }

    /// Returns `None` if the destination or the account cannot keep checkpoints, which must not prevent an ordinary
    /// load. `will_add` says that the load has entries of its own, which need a place.
    pub(crate) fn read_if_permitted(
        destination: &mut dyn Destination,
        will_add: bool,
    ) -> Result<Option<Checkpoint>, Error> {
        let ready = if will_add { destination.require_checkpoints() } else { Ok(()) };
        let stored = match ready.and_then(|()| destination.checkpoints(None)) {
            Err(Error { kind: Kind::AccessDenied | Kind::Invalid, .. }) => return Ok(None),
            stored => stored?,
        };

        match Checkpoint::new(stored, destination) {
            Err(Error { kind: Kind::AccessDenied, .. }) => Ok(None),
            checkpoint => checkpoint.map(Some),
        }
    }

    /// Keeps those of a destination's `previous` entries that are still valid.
    fn new(previous: Checkpoints, destination: &mut dyn Destination) -> Result<Checkpoint, Error> {
        let mut checkpoint = Checkpoint(CheckpointUpdate { next: previous.clone(), previous });

        let current = incarnation(destination)?;
        if checkpoint.all::<Watermark>()?.iter().any(|(_, entry)| entry.incarnation != current) {
            checkpoint.clear::<Watermark>();
        }

        // The incarnation also changes when a table is rewritten or restored with all its rows.
        if checkpoint.all::<Position>()?.iter().any(|(_, entry)| entry.incarnation != current)
            && !destination.has_rows()?
        {
            checkpoint.clear::<Position>();
        }
        Ok(checkpoint)
    }

    pub(crate) fn get<E: Entry>(&self, id: &str) -> Result<Option<E>, Error> {
        self.0.next.get(&name::<E>(id)).map(|text| parse(id, text)).transpose()
    }

    /// Returns the entries of one kind with their IDs.
    pub(crate) fn all<E: Entry>(&self) -> Result<Vec<(String, E)>, Error> {
        parse_all(&self.0.next)
    }

    /// Like [`Checkpoint::all`], without the changes that are not committed.
    pub(crate) fn stored<E: Entry>(&self) -> Result<Vec<(String, E)>, Error> {
        parse_all(&self.0.previous)
    }

    pub(crate) fn put<E: Entry>(&mut self, id: &str, entry: &E) {
        self.0.next.insert(name::<E>(id), serde_json::json!(entry).to_string());
    }

    pub(crate) fn remove<E: Entry>(&mut self, id: &str) {
        self.0.next.remove(&name::<E>(id));
    }

    pub(crate) fn clear<E: Entry>(&mut self) {
        self.0.next.retain(|name, _| !name.starts_with(E::PREFIX));
    }

    /// Removes the oldest entry of a kind if there are `limit` of them, and returns its `time`.
    pub(crate) fn make_room<E: Entry>(
        &mut self,
        limit: usize,
        time: fn(&E) -> i64,
    ) -> Result<Option<i64>, Error> {
        let entries = self.all::<E>()?;
        if entries.len() < limit {
            return Ok(None);
        }

        let Some((id, oldest)) = entries.iter().min_by_key(|(_, entry)| time(entry)) else { return Ok(None) };
        self.remove::<E>(id);
        Ok(Some(time(oldest)))
    }

    /// Commits the changes to the [`CLAIMS`], before any rows are written.
    ///
    /// If a load wrote rows and crashed, the next one would otherwise trust claims that those rows have made false. An
    /// SQL table needs no such step, because it commits rows and checkpoints together.
    pub(crate) fn commit_ended_claims(&mut self, destination: &mut dyn Destination) -> Result<(), Error> {
        let CheckpointUpdate { previous, next } = &mut self.0;
        let is_claim = |name: &str| CLAIMS.iter().any(|prefix| name.starts_with(prefix));
        let mut kept = previous.clone();
        kept.retain(|name, _| !is_claim(name));
        kept.extend(
            next.iter().filter(|(name, _)| is_claim(name)).map(|(name, text)| (name.clone(), text.clone())),
        );
        if kept == *previous || destination.read_back().table().and_then(Table::as_sql).is_some() {
            return Ok(());
        }

        let previous = std::mem::replace(previous, kept.clone());
        destination.commit(Some(CheckpointUpdate { previous, next: kept }))
    }

    pub(crate) fn has_changes(&self) -> bool {
        self.0.previous != self.0.next
    }

    /// Applies the changes to whatever entries the destination has by now, in a commit without rows.
    pub(crate) fn commit_alone(self, destination: &mut dyn Destination) -> Result<(), Error> {
        let CheckpointUpdate { previous, next } = self.0;
        let mut current = Checkpoint::read(destination, None)?.0;
        current.next.retain(|name, _| next.contains_key(name) || !previous.contains_key(name));
        current.next.extend(next.into_iter().filter(|(name, text)| previous.get(name) != Some(text)));
        destination.commit(Some(current))
    }

    pub(crate) fn into_update(self) -> CheckpointUpdate {
        self.0
    }
}

/// Returns the incarnation of an existing SQL table. Other stores drop the checkpoints with the rows.
pub(crate) fn incarnation(destination: &mut dyn Destination) -> Result<Option<String>, Error> {
    let Some(table) = destination.read_back().table().and_then(Table::as_sql) else { return Ok(None) };
    let exists = table.columns()?.is_some();
    if !exists {
        return Ok(None);
    }

    table.incarnation().map(Some)
}

/// Returns the ID of the entry that `key` identifies.
pub(crate) fn id(key: &impl Serialize) -> String {
    blake3::hash(serde_json::json!(key).to_string().as_bytes()).to_hex()[..ID_DIGITS].to_owned()
}

fn name<E: Entry>(id: &str) -> String {
    format!("{}{id}", E::PREFIX)
}

fn parse_all<E: Entry>(entries: &Checkpoints) -> Result<Vec<(String, E)>, Error> {
    let own = entries.iter().filter_map(|(name, text)| Some((name.strip_prefix(E::PREFIX)?, text)));
    own.map(|(id, text)| Ok((id.to_owned(), parse(id, text)?))).collect()
}

fn parse<E: Entry>(id: &str, text: &str) -> Result<E, Error> {
    serde_json::from_str(text).map_err(|error| {
        let name = name::<E>(id);
        Error::invalid(format!(
            "cannot read the destination's checkpoint `{name}`: {error}; correct or delete it"
        ))
    })
}
