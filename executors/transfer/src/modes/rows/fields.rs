//! Remembers which fields a transfer's documents have had (`docs/design/row-transfers.md#absent-fields`).
//!
//! When documents such as JSON objects are loaded into a table, the table may have a column that none of them
//! has a field for. If earlier documents had that field, it has been removed, and the column must become
//! NULL. If the column is filled by something else, as `created_at` may be, it must keep its value and its
//! default.
//!
//! The current documents cannot tell the two cases apart. So each load records its field names in the
//! *checkpoint*, the bookkeeping that the destination stores with its rows. An entry is found by its
//! *source*, the exact location, or else by its *series*, which connects sources such as `orders-01.json` and
//! `orders-02.json`.

use berth_transfer_spec::Store;
use jiff::Timestamp;

use super::transform;
use crate::error::{Error, if_visible};
use crate::spec::options::{Mode, RowsMode};
use crate::spec::{TransferSpec, location};
use crate::table::checkpoint::{self, Checkpoint, Fields};
use crate::table::column::{self, Column};
use crate::table::{Destination, Layout};
use crate::task;

/// Number of transfers whose fields a destination remembers.
const MAX_TRANSFERS: usize = 100;
/// Limits the field names per transfer, in case documents use data, such as IDs, as their keys. No table has
/// more columns.
const MAX_NAMES: usize = 4096;
const SECONDS_PER_DAY: i64 = 86_400;

/// Returns the fields that the current documents lack, but whose columns must be set to NULL, because the
/// spec declares them or an earlier load had them.
///
/// Also records them and the `present` fields in `checkpoint`, for the next load. If `checkpoint` is `None`,
/// it is read from the destination where possible.
pub(super) fn recall(
    spec: &TransferSpec,
    destination: &mut dyn Destination,
    layout: &Layout,
    present: &[Column],
    checkpoint: &mut Option<Checkpoint>,
) -> Result<Vec<String>, Error> {
    if present.iter().all(|column| column.field.is_none()) {
        return Ok(Vec::new());
    }

    // Find the destination's columns that no current document has a field for.
    let transforms = &spec.options.transforms;
    let is_missing = |name: &str| column::find(present, name, destination.ignores_case()).is_none();
    let mut unwritten =
        column::names(&transform::source_columns(transforms, layout.columns(), destination.ignores_case()));
    unwritten.retain(|name| layout.has_schema() && is_missing(name));

    // If the spec names such a column in `types` or `drop`, it is known to belong to this transfer.
    let is_declared = |name: &mut String| {
        let is_dropped =
            transforms.drop.contains(name) && column::find(layout.columns(), name, false).is_some();
        is_dropped || spec.options.types.iter().any(|(column, _)| transforms.name_after(name) == Some(column))
    };
    let mut known: Vec<String> = unwritten.extract_if(.., is_declared).collect();

    if checkpoint.is_none() && layout.has_schema() {
        *checkpoint = Checkpoint::read_if_permitted(destination, spec.options.mode == Mode::Copy)?;
    }
    let Some(checkpoint) = checkpoint else {
        report_kept(spec, &unwritten, "this account cannot record whether earlier loads had it")?;
        return Ok(known);
    };

    let (source, series) = identify(spec)?;
    let entries = checkpoint.all::<Fields>()?;
    let own = find_own_entry(&entries, &source, &series, present);

    let id = if let Some((id, Fields { names, .. })) = own {
        let is_absent = |name: &&String| column::find(present, name, destination.ignores_case()).is_none();
        known.extend(names.iter().filter(is_absent).filter(|name| !transforms.produces(name)).cloned());
        id.clone()
    } else {
        checkpoint.make_room(MAX_TRANSFERS, |fields: &Fields| fields.loaded)?;
        checkpoint::id(&(&source, column::names(present)))
    };

    // Report the columns that only other entries have written, since those may be this feed under another
    // name. Entries of other series cause the notice only on this source's first load. Those of the same
    // series cause it until the spec names the column.
    let others = entries.iter().filter(|(_, other)| own.is_none() || other.series == series);
    let was_written = |name: &String| others.clone().any(|(_, other)| other.names.contains(name));
    unwritten.retain(|name| !known.contains(name) && was_written(name));
    report_kept(spec, &unwritten, "only another source has written it")?;

    let names = column::names(present).into_iter().chain(known.iter().cloned()).take(MAX_NAMES).collect();
    // Rounding the time keeps most loads from changing the record.
    let loaded = Timestamp::now().as_second() / SECONDS_PER_DAY;
    checkpoint.put(&id, &Fields { source, series, names, loaded });
    Ok(known)
}

/// Returns the entry of this `source`, or else the latest entry of its `series` that has all the `present`
/// fields.
fn find_own_entry<'e>(
    entries: &'e [(String, Fields)],
    source: &str,
    series: &str,
    present: &[Column],
) -> Option<&'e (String, Fields)> {
    if let Some(same) = entries.iter().find(|(_, fields)| fields.source == source) {
        return Some(same);
    }

    // A similar name is weak evidence: `vendor2.json` may be another feed than `vendor1.json`. So a source
    // inherits an entry only if it brings no new fields.
    let continues = |fields: &Fields| {
        fields.series == series && present.iter().all(|column| fields.names.contains(&column.name))
    };
    let candidates = entries.iter().filter(|(_, fields)| continues(fields));
    candidates.max_by_key(|(_, fields)| (fields.loaded, fields.names.len()))
}

/// Reports that a merge leaves the old values in these columns.
fn report_kept(spec: &TransferSpec, fields: &[String], cause: &str) -> Result<(), Error> {
    if spec.options.rows != RowsMode::Merge {
        return Ok(());
    }

    for name in fields {
        spec.report.notice_unless_exact(format_args!(
            "`{name}` keeps its values, because no document has this field and {cause}; name it in `types` to clear it, or in `drop`"
        ))?;
    }
    Ok(())
}

/// Returns the IDs of the source and of its series.
///
/// All runs of a job's task form a series. Outside a job, the series is the location, from which the digits
/// of a file's path are removed, so that dates and sequence numbers do not matter.
fn identify(spec: &TransferSpec) -> Result<(String, String), Error> {
    let from = spec.staged_from.as_ref().unwrap_or(&spec.from);
    let failed = |error: std::io::Error| Error::from_disk("look up the source", &error);
    let from = if Store::of(from) == Some(Store::Disk)
        && let Some(path) = if_visible(std::fs::canonicalize(from)).map_err(failed)?
    {
        path.display().to_string()
    } else {
        location::masked(from)
    };

    // A query that is a JSON array is an aggregation pipeline. Unlike a filter, it can change which fields
    // the documents have, so it is part of the source's identity.
    let pipeline = spec.options.query.as_deref().filter(|query| query.trim_start().starts_with('['));
    let pipeline = pipeline.unwrap_or_default();

    let without_digits = |text: &str| text.replace(|c: char| c.is_ascii_digit(), "");
    let name = if location::is_table(&from) { from.clone() } else { without_digits(&from) };
    let series = task::task_key().unwrap_or_else(|| format!("{name}\n{}", without_digits(pipeline)));
    Ok((checkpoint::id(&(from, pipeline)), checkpoint::id(&series)))
}
