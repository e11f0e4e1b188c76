//! Lets an incremental load notice that another load has written its rows
//! (`docs/design/row-transfers.md#other-loads`).
//!
//! A merge that may replace other loads' rows changes the checkpoint's [`Overwrite`]. A load whose watermark has not
//! seen that value compares its rows before it trusts the watermark.
//!
//! Equal values do not show that two loads have separate keys, so each watermark also has a sample of its keys. Two
//! watermarks with a key in common never exist side by side.

use std::collections::BTreeSet;

use berth_transfer_spec::Store;

use super::clear_text;
use super::load::Load;
use crate::error::{Error, Kind};
use crate::spec::TransferSpec;
use crate::spec::options::RowsMode;
use crate::table::checkpoint::{self, Checkpoint, Entry as _, Masked, Overwrite, Watermark};
use crate::table::column::Column;
use crate::table::rows::Row;
use crate::table::{CHECKPOINTS_TABLE, Destination, Table};

/// Number of keys in a sample.
const SAMPLE_KEYS: usize = 16;
/// A hash has this many bits, which any reader of JSON keeps.
const HASH_BITS: u32 = 53;

/// Returns `true` if the destination only collects records, which expire. Its size says nothing about a load, and its
/// rows cannot be compared.
pub(super) fn is_log(spec: &TransferSpec) -> bool {
    spec.options.data_stream || Store::of(&spec.to) == Some(Store::Kafka)
}

/// Returns a digest of what selects the source's rows.
pub(super) fn rows_id(spec: &TransferSpec) -> String {
    checkpoint::id(&(&spec.from, &spec.options.query))
}

/// Fails if the load would make an entry of an SQL table's checkpoint false, and its account cannot change that entry.
pub(super) fn ensure_permitted(load: &Load<'_>, destination: &mut dyn Destination) -> Result<(), Error> {
    let Some(table) = destination.read_back().table().and_then(Table::as_sql) else { return Ok(()) };
    let name = table.table_name().to_owned();

    let unmasked = clear_text::unmasked_columns(load);
    let is_at_risk = |record: &String| match record.strip_prefix(Masked::PREFIX) {
        Some(id) => unmasked.iter().any(|column| checkpoint::id(column) == id),
        None => record.starts_with(Watermark::PREFIX) && load.spec.options.rows != RowsMode::Append,
    };
    if !table.read_only_records(&name)?.iter().any(is_at_risk) {
        return Ok(());
    }

    let cause = "an incremental or masked load also writes to it, and would not notice this one";
    let remedy = format!("grant this account SELECT, INSERT, UPDATE and DELETE on `{CHECKPOINTS_TABLE}`");
    Err(Error::new(Kind::AccessDenied, format!("cannot write to {}: {cause}; {remedy}", load.spec.to)))
}

/// The record that a merge in progress may replace the rows of incremental loads.
pub(super) struct Announcement {
    earlier: Option<Overwrite>,
    /// `None` if the account cannot count the destination.
    rows_before: Option<u64>,
}

impl Announcement {
    /// Returns `None` if no watermark is at risk. `own_id` is that of the load itself.
    pub(super) fn make(
        spec: &TransferSpec,
        destination: &mut dyn Destination,
        checkpoint: &mut Checkpoint,
        own_id: Option<&str>,
    ) -> Result<Option<Announcement>, Error> {
        let has_others = checkpoint.all::<Watermark>()?.iter().any(|(id, _)| own_id != Some(id));
        if is_log(spec) || !has_others {
            return Ok(None);
        }

        let rows_before = match destination.count() {
            Err(Error { kind: Kind::AccessDenied | Kind::Invalid, .. }) => None,
            rows => Some(rows?),
        };
        if let Some(rows) = rows_before {
            end_if_shrunk(checkpoint, rows)?;
        }
        if spec.options.rows != RowsMode::Merge {
            return Ok(None);
        }

        let earlier = checkpoint.get(Overwrite::ID)?;
        checkpoint.put(Overwrite::ID, &Overwrite::unique());
        Ok(Some(Announcement { earlier, rows_before }))
    }

    /// Withdraws the announcement if all `written` rows were new. Otherwise renews it, for a load that has compared
    /// its rows in the meantime.
    pub(super) fn settle(
        self,
        destination: &mut dyn Destination,
        checkpoint: &mut Checkpoint,
        written: u64,
    ) -> Result<(), Error> {
        destination.expose(RowsMode::Merge)?;
        let has_only_added = match self.rows_before {
            Some(before) => destination.count()? == before.saturating_add(written),
            None => false,
        };

        let overwrite = if has_only_added { self.earlier } else { Some(Overwrite::unique()) };
        match overwrite {
            Some(overwrite) => checkpoint.put(Overwrite::ID, &overwrite),
            None => checkpoint.clear::<Overwrite>(),
        }
        Ok(())
    }
}

/// Removes all watermarks if the destination has lost rows, which may be those of any source. New rows would hide that.
pub(super) fn end_if_shrunk(checkpoint: &mut Checkpoint, rows: u64) -> Result<(), Error> {
    if checkpoint.all::<Watermark>()?.iter().any(|(_, watermark)| rows < watermark.destination_rows) {
        checkpoint.clear::<Watermark>();
    }
    Ok(())
}

/// The lowest hashes of the keys that a load has written: a bottom-k sketch (Cohen and Kaplan, 2007). Loads that have
/// a large share of their keys in common also have some of these.
#[derive(Debug, Default)]
pub(super) struct KeySample {
    /// Where the key is in a converted row, in the order of the columns' names.
    indexes: Vec<usize>,
    pub(super) hashes: BTreeSet<u64>,
}

impl KeySample {
    /// Continues the sample `hashes`, for rows with these columns.
    pub(super) fn new<'c>(columns: impl Iterator<Item = &'c Column>, hashes: BTreeSet<u64>) -> KeySample {
        let mut key: Vec<_> =
            columns.enumerate().filter(|(_, column)| column.key_position.is_some()).collect();
        key.sort_by_key(|(_, column)| &column.name);
        KeySample { indexes: key.into_iter().map(|(index, _)| index).collect(), hashes }
    }

    pub(super) fn add(&mut self, row: &Row) {
        if self.indexes.is_empty() {
            return;
        }

        let mut hasher = blake3::Hasher::new();
        for index in &self.indexes {
            hasher.update(row[*index].as_deref().unwrap_or_default().as_bytes()).update(b"\0");
        }
        let first = hasher.finalize().as_bytes().first_chunk().copied().unwrap_or_default();
        let hash = u64::from_be_bytes(first) >> (u64::BITS - HASH_BITS);

        if self.hashes.len() < SAMPLE_KEYS {
            self.hashes.insert(hash);
        } else if self.hashes.last() > Some(&hash) && self.hashes.insert(hash) {
            self.hashes.pop_last();
        }
    }
}

/// Removes the watermarks that are known to cover some of the same keys as `own`.
pub(super) fn end_overlapping(checkpoint: &mut Checkpoint, own: &Watermark) -> Result<(), Error> {
    for (id, other) in checkpoint.all::<Watermark>()? {
        let overlaps = match (&own.keys, &other.keys) {
            (Some(own), Some(other)) => !own.is_disjoint(other),
            _ => own.rows == other.rows,
        };
        if overlaps {
            checkpoint.remove::<Watermark>(&id);
        }
    }
    Ok(())
}
