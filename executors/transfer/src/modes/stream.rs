//! Copies a stream, such as a Kafka topic, from the position stored at the destination to where it ends when the
//! transfer starts (`docs/design/row-transfers.md#streams`).
//!
//! ```text
//! stored position ──> batch ──> an ordinary load, which commits the batch's end with its rows
//!        ^──────────────────────────┘
//! ```
//!
//! A *position* is an opaque text from the stream's connector, the child process that reads it. A *batch* is
//! the records between two positions. Because a batch's end is stored with its rows, a transfer that is
//! interrupted continues after the last committed batch.

use std::sync::{Arc, Mutex};

use berth_connector::Range;
use berth_transfer_spec::Store;

use super::rows::{self, transform};
use crate::copy::Summary;
use crate::error::{Error, Kind};
use crate::spec::options::{Options, RowsMode};
use crate::spec::{Connection, TransferSpec};
use crate::store::rows::connector::{Batch, Connector};
use crate::table::checkpoint::{self, Checkpoint, Position};
use crate::table::{self, Table as _, rejected};

pub(super) use continuity::count_rows;
use files::Directory;

mod continuity;
mod files;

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
        let (id, stored) = destination.position(&new_id)?;
        let from = stored.as_ref().map(|stored| stored.value.clone());
        // A destination of files records a batch's range before it writes the data. If an earlier attempt
        // stopped in between, repeat exactly that range first.
        let unfinished = destination.unfinished_end();
        let to = unfinished.unwrap_or(&end).to_owned();
        let range = Range { from, to, latest: spec.options.rows == RowsMode::Merge };
        let mut batch = Batch::collect(&source, &id, range)?;
        let is_last = batch.is_last() && unfinished.is_none();
        for warning in batch.warnings() {
            spec.report.notice_unless_exact(format_args!("{}: {warning}", spec.from))?;
        }

        if number == 1 {
            destination.check(spec, stored.as_ref(), batch.deleted_count())?;
        }
        if let Destination::Rows(table) = &mut destination {
            batch.rows_before = continuity::rows_before(spec, &mut **table, stored.as_ref(), &batch)?;
        }

        if batch.is_needed() {
            total.rejected_rows += skip_records(spec, batch.rejected(), total.rejected_rows)?;
            let options =
                Options { bad_rows: spec.options.bad_rows - total.rejected_rows, ..spec.options.clone() };
            let summary = destination
                .load(&TransferSpec { options, batch: Some(batch.clone()), ..spec.clone() }, &batch)?;

            let has_bad_rows = summary.rejected_rows > 0;
            let has_bad_records = !batch.rejected().is_empty();
            if has_bad_records {
                rejected::add_records(batch.rejected(), has_bad_rows)?;
            }
            if (has_bad_rows || has_bad_records) && !is_last {
                rejected::keep_for_batch(number)?;
            }
            total = add_batch(&total, summary, &batch);
        }

        if is_last {
            break;
        }
    }
    Ok(total)
}

/// Counts the rows that [`copy`] would write, and changes nothing.
pub(crate) fn plan(spec: &TransferSpec) -> Result<u64, Error> {
    let mut source = open(spec)?;
    let (to, stream_id) = source.position()?;
    let mut destination = Destination::open(spec)?;
    let (_, stored) = destination.position(&position_id(spec, stream_id.as_deref()))?;

    let from = stored.as_ref().map(|stored| stored.value.clone());
    let mut range = Range { from, to, latest: spec.options.rows == RowsMode::Merge };
    let mut batch = source.batch(range.clone())?;
    destination.check(spec, stored.as_ref(), batch.deleted.len() as u64)?;

    let mut rows = 0_u64;
    loop {
        rows = rows.saturating_add(batch.rows);
        if batch.last {
            return Ok(rows);
        }
        range.from = Some(batch.end);
        batch = source.batch(range.clone())?;
    }
}

/// Moves the position in a load's checkpoint to the end of the spec's batch, if it has one.
pub(super) fn advance(
    spec: &TransferSpec,
    destination: &mut dyn table::Destination,
    checkpoint: &mut Checkpoint,
) -> Result<(), Error> {
    let Some(batch) = &spec.batch else { return Ok(()) };
    let stored = checkpoint.get::<Position>(&batch.id)?;
    if stored.as_ref().map(|stored| &stored.value) != batch.start.as_ref() {
        let cause = "another transfer has loaded the same stream; run them one after the other";
        return Err(Error::new(Kind::Conflict, format!("cannot write to {}: {cause}", spec.to)));
    }

    let position = Position {
        source: spec.from.clone(),
        value: batch.end().to_owned(),
        settings: transform::settings(spec)?,
        source_columns: continuity::source_columns(
            stored.as_ref().map(|stored| &stored.source_columns),
            batch,
        ),
        added_key: continuity::added_key(spec, destination)?,
        last_key: stored.as_ref().map(|stored| stored.last_key.clone()).unwrap_or_default(),
        ignored: continuity::ignored_columns(spec, destination, stored, batch)?,
        rows: None,
        incarnation: checkpoint::incarnation(destination)?,
    };
    checkpoint.put(&batch.id, &position);
    Ok(())
}

fn open(spec: &TransferSpec) -> Result<Connector, Error> {
    let (connection, table) = Connection::of_location(&spec.dir, &spec.from)?;
    let (scheme, rest) = spec.from.split_once("://").unwrap_or_default();
    let name = rest.split('/').next().unwrap_or_default();
    let mut source = Connector::open(scheme, name, &connection, table, spec.options.query.as_deref())?;
    source.configure(rows::source::read_settings(spec))?;
    Ok(source)
}

/// Returns the ID under which the destination stores a new position: a hash of the source's location, a dash,
/// and a hash of the stream's own ID.
///
/// A stored position is found if either half matches. The second half still matches after a connection is
/// renamed. The first still matches after the stream is recreated, so that this is noticed. Transformations
/// and columns are not part of the ID, because starting over when they change would duplicate records.
fn position_id(spec: &TransferSpec, stream_id: Option<&str>) -> String {
    let hash = |name: &str| checkpoint::id(&(name, &spec.options.query));
    format!("{}-{}", hash(&spec.from), hash(stream_id.unwrap_or(&spec.from)))
}

/// Reports the records that did not become rows, and returns their number. Fails if they exceed `bad_rows`,
/// together with the `earlier` rejections of this transfer.
fn skip_records(spec: &TransferSpec, reasons: &[String], earlier: u64) -> Result<u64, Error> {
    let allowed = usize::try_from(spec.options.bad_rows - earlier).unwrap_or(usize::MAX);
    if let Some(reason) = reasons.get(allowed) {
        let remedy =
            format!("set `bad_rows` to at least {} to skip such records", earlier + reasons.len() as u64);
        return Err(Error::new(Kind::Rejected, format!("cannot read {}: {reason}; {remedy}", spec.from)));
    }

    for reason in reasons {
        spec.report.skipped("a record", reason);
    }
    spec.report.ensure_exact()?;
    Ok(reasons.len() as u64)
}

/// Returns the `total` so far, increased by the `summary` of one more batch.
fn add_batch(total: &Summary, summary: Summary, batch: &Batch) -> Summary {
    Summary {
        files: total.files,
        bytes: total.bytes + summary.bytes,
        copied: total.copied.max(summary.copied),
        deleted: total.deleted + batch.deleted_count(),
        rows: Some(total.rows.unwrap_or_default() + summary.rows.unwrap_or_default()),
        rejected_rows: total.rejected_rows + summary.rejected_rows,
        // The digest from verification would describe only the last batch.
        data_version: None,
        ..summary
    }
}

/// A destination that can store a position. It is opened for one batch.
enum Destination<'a> {
    Rows(Box<dyn table::Destination + 'a>),
    Files(Box<Directory>),
}

impl<'a> Destination<'a> {
    fn open(spec: &'a TransferSpec) -> Result<Destination<'a>, Error> {
        if Store::of(&spec.to).is_some_and(Store::has_files) {
            Directory::open(spec).map(Box::new).map(Destination::Files)
        } else {
            rows::open_destination(spec).map(Destination::Rows)
        }
    }

    /// Finds the stored position that matches a [`position_id`], by its stream or else by its location.
    /// Returns it with the ID under which it is stored, or `id` and `None` if there is none.
    fn position(&mut self, id: &str) -> Result<(String, Option<Position>), Error> {
        let mut all = match self {
            Destination::Rows(destination) => {
                Checkpoint::read(&mut **destination, None)?.all::<Position>()?
            }
            Destination::Files(directory) => return Ok((id.to_owned(), directory.position())),
        };

        let (location, stream) = id.split_once('-').unwrap_or_default();
        let of_stream = all.iter().position(|(other, _)| other.ends_with(stream));
        let index = of_stream.or_else(|| all.iter().position(|(other, _)| other.starts_with(location)));
        let Some(index) = index else { return Ok((id.to_owned(), None)) };

        let (stored_id, stored) = all.swap_remove(index);
        Ok((stored_id, Some(stored)))
    }

    /// Fails unless the destination's rows are those that the spec would have written up to the `stored` position.
    /// `deletions` is the number of keys that the next batch deletes.
    fn check(&mut self, spec: &TransferSpec, stored: Option<&Position>, deletions: u64) -> Result<(), Error> {
        let Some(stored) = stored else { return Ok(()) };
        match self {
            Destination::Rows(table) => continuity::check_table(spec, &mut **table, stored, deletions),
            Destination::Files(_) => continuity::check_files(spec, stored),
        }
    }

    /// Returns the position at which the next batch must end, because an earlier attempt has announced it.
    fn unfinished_end(&self) -> Option<&str> {
        match self {
            Destination::Files(directory) => directory.unfinished_end(),
            Destination::Rows(_) => None,
        }
    }

    /// Loads the `batch`, which is the source of `spec`.
    fn load(self, spec: &TransferSpec, batch: &Batch) -> Result<Summary, Error> {
        match self {
            Destination::Rows(mut table) => rows::load::run(spec, &mut *table),
            Destination::Files(directory) => directory.write(spec, batch),
        }
    }
}
