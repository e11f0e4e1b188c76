//! Copies a stream, such as a Kafka topic, from the position stored at the destination to where it ends when the
//! transfer starts (ADR 96).
//!
//! ```text
//! stored position ──> batch ──> an ordinary load, which commits the batch's end with its rows
//!        ^──────────────────────────┘
//! ```

use std::sync::{Arc, Mutex};

use berth_connector::Range;
use berth_transfer_spec::{Store, rules};

use super::{search_index, table_copy};
use crate::copy::Summary;
use crate::error::{Error, Kind};
use crate::spec::options::{Options, RowsMode};
use crate::spec::{Connection, TransferSpec, location};
use crate::store::connector::Connector;
use crate::table::{Table, rejected};
pub use batch::Batch;
use files::Directory;

mod batch;
mod files;
pub(crate) mod table;

/// Returns `true` if the source is read as a stream.
pub(crate) fn applies_to(spec: &TransferSpec) -> bool {
    Store::of(&spec.from).is_some_and(|from| rules::is_stream(from, &spec.options))
}

/// Copies what is new.
///
/// # Errors
/// If this fails, the destination keeps the batches that were committed, and the next transfer continues there.
pub(crate) fn copy(spec: &TransferSpec) -> Result<Summary, Error> {
    let mut source = open(spec)?;
    let (end, id) = (source.position()?, position_id(spec));
    let source = Arc::new(Mutex::new(source));
    let mut total = Summary { files: 1, rows: Some(0), ..Summary::default() };
    for number in 1.. {
        let mut destination = Destination::open(spec)?;
        let from = destination.position(spec, &id)?;
        let unfinished = destination.unfinished_end();
        let to = unfinished.unwrap_or(&end).to_owned();
        let batch =
            Batch::collect(&source, &id, Range { from, to, latest: spec.options.rows == RowsMode::Merge })?;
        let is_last = batch.is_last() && unfinished.is_none();
        if batch.is_needed() {
            total.rejected_rows += skip_records(spec, batch.rejected(), total.rejected_rows)?;
            let options =
                Options { bad_rows: spec.options.bad_rows - total.rejected_rows, ..spec.options.clone() };
            let summary = destination
                .load(&TransferSpec { options, batch: Some(batch.clone()), ..spec.clone() }, &batch)?;
            if summary.rejected_rows > 0 && !is_last {
                rejected::keep_for_batch(number)?;
            }
            total = add(&total, summary, &batch);
        }
        if is_last {
            break;
        }
    }
    Ok(total)
}

fn open(spec: &TransferSpec) -> Result<Connector, Error> {
    let (connection, table) = Connection::of_location(&spec.dir, &spec.from)?;
    let (scheme, rest) = spec.from.split_once("://").unwrap_or_default();
    let name = rest.split('/').next().unwrap_or_default();
    let mut source = Connector::open(scheme, name, &connection, table, spec.options.query.as_deref())?;
    if Store::of(&spec.from) == Store::of(&spec.to) {
        source.keep_native_types();
    }
    Ok(source)
}

/// Returns the name under which the destination stores the position. Unlike a watermark's, it does not depend on
/// transformations or columns, because reading a stream again would duplicate its records.
fn position_id(spec: &TransferSpec) -> String {
    let source = format!("{}\n{}", spec.from, spec.options.query.as_deref().unwrap_or_default());
    format!("position-{}", &blake3::hash(source.as_bytes()).to_hex()[..32])
}

/// Reports the records that did not become rows, and returns their number. `earlier` were rejected before.
fn skip_records(spec: &TransferSpec, reasons: &[String], earlier: u64) -> Result<u64, Error> {
    let allowed = usize::try_from(spec.options.bad_rows - earlier).unwrap_or(usize::MAX);
    if let Some(reason) = reasons.get(allowed) {
        let remedy =
            format!("set `bad_rows` to at least {} to skip such records", earlier + reasons.len() as u64);
        return Err(Error::new(Kind::Rejected, format!("cannot read {}: {reason}; {remedy}", spec.from)));
    }
    reasons.iter().for_each(|reason| spec.report.skipped("a record", reason));
    spec.report.ensure_exact().map(|()| reasons.len() as u64)
}

fn add(total: &Summary, summary: Summary, batch: &Batch) -> Summary {
    Summary {
        files: total.files,
        bytes: total.bytes + summary.bytes,
        copied: total.copied.max(summary.copied),
        deleted: total.deleted + batch.deleted_count(),
        rows: Some(total.rows.unwrap_or_default() + summary.rows.unwrap_or_default()),
        rejected_rows: total.rejected_rows + summary.rejected_rows,
        // It would describe only the last batch.
        data_version: None,
        ..summary
    }
}

/// A destination that can store a position. It is opened for one batch.
enum Destination {
    Table(Box<dyn Table>),
    Index,
    Files(Directory),
}

impl Destination {
    fn open(spec: &TransferSpec) -> Result<Destination, Error> {
        Ok(match location::table(&spec.dir, &spec.to, None)? {
            Some(mut table) => {
                table.as_sql().map(table_copy::lock).transpose()?;
                Destination::Table(table)
            }
            None if search_index::applies_to(spec) => Destination::Index,
            None => Destination::Files(Directory::open(spec)?),
        })
    }

    fn position(&mut self, spec: &TransferSpec, id: &str) -> Result<Option<String>, Error> {
        let position = match self {
            Destination::Table(destination) => table::position(&mut **destination, id)?,
            Destination::Index => search_index::position(spec, id)?,
            Destination::Files(directory) => directory.position(),
        };
        if spec.options.changes && position.is_none() && self.count(spec).is_ok_and(|rows| rows > 0) {
            spec.report.warn(format_args!(
                "{} already has rows; those that {} has deleted before this first run will stay",
                spec.to, spec.from
            ));
        }
        Ok(position)
    }

    /// Fails if the destination does not exist or cannot count its rows.
    fn count(&mut self, spec: &TransferSpec) -> Result<u64, Error> {
        match self {
            Destination::Table(table) => table.count(),
            Destination::Index => search_index::count(spec),
            Destination::Files(_) => Ok(0),
        }
    }

    /// Returns the position at which the next batch must end, because an earlier attempt has announced it.
    fn unfinished_end(&self) -> Option<&str> {
        match self {
            Destination::Files(directory) => directory.unfinished_end(),
            Destination::Table(_) | Destination::Index => None,
        }
    }

    /// Loads the `batch`, which is the source of `spec`.
    fn load(self, spec: &TransferSpec, batch: &Batch) -> Result<Summary, Error> {
        match self {
            Destination::Table(mut table) => table_copy::load::run(spec, &mut *table),
            Destination::Index => search_index::copy(spec),
            Destination::Files(directory) => directory.write(spec, batch),
        }
    }
}
