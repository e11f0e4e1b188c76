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

use super::table_copy::validity::POSITION_PREFIX;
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
    let (end, stream_id) = source.position()?;
    let new_id = position_id(spec, stream_id.as_deref());
    let source = Arc::new(Mutex::new(source));
    let mut total = Summary { files: 1, rows: Some(0), ..Summary::default() };
    for number in 1.. {
        let mut destination = Destination::open(spec)?;
        let stored = destination.position(spec, &new_id)?;
        if number == 1 {
            destination.check_rows(spec, stored.as_ref())?;
        }
        let (id, from) = stored.map_or((new_id.clone(), None), |stored| (stored.id, Some(stored.value)));
        let unfinished = destination.unfinished_end();
        let to = unfinished.unwrap_or(&end).to_owned();
        let batch =
            Batch::collect(&source, &id, Range { from, to, latest: spec.options.rows == RowsMode::Merge })?;
        let is_last = batch.is_last() && unfinished.is_none();
        batch
            .warnings()
            .iter()
            .for_each(|warning| spec.report.warn(format_args!("{}: {warning}", spec.from)));
        if batch.is_needed() {
            total.rejected_rows += skip_records(spec, batch.rejected(), total.rejected_rows)?;
            let options =
                Options { bad_rows: spec.options.bad_rows - total.rejected_rows, ..spec.options.clone() };
            let summary = destination
                .load(&TransferSpec { options, batch: Some(batch.clone()), ..spec.clone() }, &batch)?;
            let (has_bad_rows, has_bad_records) = (summary.rejected_rows > 0, !batch.rejected().is_empty());
            if has_bad_records {
                rejected::add_records(batch.rejected(), has_bad_rows)?;
            }
            if (has_bad_rows || has_bad_records) && !is_last {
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
    table_copy::source::keep_native_types(spec, &mut source);
    Ok(source)
}

/// Returns the name under which the destination stores a new position: `position-LOCATION-STREAM`. Either hash finds
/// it again, so that a renamed connection continues, and a recreated stream is noticed. Unlike a watermark's ID, it
/// does not depend on transformations or columns, because reading a stream again would duplicate its records.
fn position_id(spec: &TransferSpec, stream_id: Option<&str>) -> String {
    let query = spec.options.query.as_deref().unwrap_or_default();
    let hash = |name: &str| blake3::hash(format!("{name}\n{query}").as_bytes()).to_hex()[..24].to_owned();
    format!("{POSITION_PREFIX}{}-{}", hash(&spec.from), hash(stream_id.unwrap_or(&spec.from)))
}

/// Returns the hashes of the location and the stream in a [`position_id`].
fn hashes(id: &str) -> Option<(&str, &str)> {
    id.strip_prefix(POSITION_PREFIX)?.split_once('-')
}

/// A position that a destination stores.
struct Position {
    id: String,
    value: String,
    /// The table was rewritten or created again since, and has rows.
    predates_rewrite: bool,
}

impl From<(String, String)> for Position {
    fn from((id, value): (String, String)) -> Position {
        Position { id, value, predates_rewrite: false }
    }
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

    /// Returns the stored position of the stream in a [`position_id`], or else that of its location.
    fn position(&mut self, spec: &TransferSpec, id: &str) -> Result<Option<Position>, Error> {
        let mut all = match self {
            Destination::Table(destination) => table::positions(&mut **destination)?,
            Destination::Index => search_index::positions(spec)?.into_iter().map(Position::from).collect(),
            Destination::Files(directory) => {
                return Ok(directory.position().map(|value| (id.to_owned(), value).into()));
            }
        };
        let (location, stream) = hashes(id).unwrap_or_default();
        let of_stream = all.iter().position(|other| hashes(&other.id).is_some_and(|other| other.1 == stream));
        let of_location =
            || all.iter().position(|other| hashes(&other.id).is_some_and(|other| other.0 == location));
        Ok(of_stream.or_else(of_location).map(|index| all.swap_remove(index)))
    }

    /// Fails if the destination has lost the rows up to the `stored` position, and warns if it may have others.
    fn check_rows(&mut self, spec: &TransferSpec, stored: Option<&Position>) -> Result<(), Error> {
        let TransferSpec { from, to, report, options, .. } = spec;
        match stored {
            None if options.changes && self.has_rows(spec) == Ok(Some(true)) => report.warn(format_args!(
                "{to} already has rows; those that {from} has deleted before this first run will stay"
            )),
            Some(stored) if stored.predates_rewrite => report.warn(format_args!(
                "{to} was rewritten or created again, but {from} continues at its stored position; drop the \
                 destination to start over"
            )),
            Some(_) if !options.allow_empty && self.has_rows(spec)? == Some(false) => {
                let message = format!(
                    "cannot continue {from}: {to} is empty, but has a stored position; drop it to start over, or set \
                     `allow_empty` to load only the new records"
                );
                return Err(Error::new(Kind::Rejected, message));
            }
            _ => {}
        }
        Ok(())
    }

    /// Returns `None` if the destination cannot tell, as when it may only be written.
    fn has_rows(&mut self, spec: &TransferSpec) -> Result<Option<bool>, Error> {
        let found = match self {
            Destination::Table(table) => table.has_rows(),
            Destination::Index => search_index::count(spec).map(|count| count > 0),
            Destination::Files(_) => return Ok(None),
        };
        match found {
            Err(Error { kind: Kind::AccessDenied | Kind::Invalid, .. }) => Ok(None),
            found => found.map(Some),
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
