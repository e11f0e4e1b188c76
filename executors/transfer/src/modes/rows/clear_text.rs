//! Keeps a merge with `mask` from succeeding while the destination has clear text in a masked column
//! (`docs/design/row-transfers.md#other-loads`).
//!
//! A merge leaves alone the rows that its source lacks, so it reads the column after it has written its own rows. A
//! [`Masked`] entry of the checkpoint spares later merges that scan, until a load writes the column without a mask.
//!
//! No scan reveals clear text that looks like a hash, or the hashes of another key. If the checkpoint shows that an
//! earlier load wrote either, the merge must have replaced all values.

use berth_transfer_spec::cast::Excess;
use tracing::debug;

use super::load::Load;
use super::transform::Mask;
use super::{incremental, overlap, stream};
use crate::copy::Summary;
use crate::error::{Error, Kind};
use crate::spec::TransferSpec;
use crate::spec::options::{RowsMode, Verify};
use crate::table::checkpoint::{self, Checkpoint, Entry as _, MaskKey, Masked, Watermark};
use crate::table::column::{self, Column};
use crate::table::rows::Reader;
use crate::table::{Destination, Export, ReadBack, Table};

/// Number of digits of a masked value.
const HASH_DIGITS: u32 = 32;
/// What a refusal says that the remaining rows have.
const CLEAR_TEXT: &str = "clear text";
const OTHER_HASHES: &str = "hashes of another `mask_key`";

/// Returns the destination's names of the columns that the load masks.
fn masked_columns(load: &Load<'_>) -> Vec<String> {
    let transforms = &load.spec.options.transforms;
    let is_masked = |name: &str| transforms.mask.iter().any(|own| transforms.name_after(own) == Some(name));
    let masked = load.mapping.written_pairs().filter(|(from, _)| is_masked(&from.name));
    masked.map(|(_, to)| to.name.clone()).collect()
}

/// Returns the positions of the masked columns in a converted row.
pub(super) fn masked_positions(load: &Load<'_>) -> Vec<usize> {
    let masked = masked_columns(load);
    let written = load.mapping.written_pairs().enumerate();
    written.filter(|(_, (_, to))| masked.contains(&to.name)).map(|(position, _)| position).collect()
}

/// Returns the destination's names of the columns that the load writes without a mask.
pub(super) fn unmasked_columns(load: &Load<'_>) -> Vec<String> {
    let masked = masked_columns(load);
    let written = load.mapping.written_pairs().map(|(_, to)| to.name.clone());
    written.filter(|name| !masked.contains(name)).collect()
}

/// Removes the entries of the columns that the load is about to write without a mask.
pub(super) fn forget_unmasked(load: &Load<'_>, checkpoint: &mut Checkpoint) {
    for column in unmasked_columns(load) {
        let id = checkpoint::id(&column);
        checkpoint.remove::<Masked>(&id);
        checkpoint.remove::<MaskKey>(&id);
    }
}

/// Fails with [`Kind::Rejected`] if a merge has left clear text, or the hashes of another key, in a column that it
/// masks.
pub(super) fn ensure_none(
    load: &Load<'_>,
    destination: &mut dyn Destination,
    mut checkpoint: Option<&mut Checkpoint>,
    summary: &Summary,
) -> Result<(), Error> {
    // A stream's later batches may still replace the clear text.
    let spec = load.spec;
    let is_unfinished = spec.batch.as_ref().is_some_and(|batch| !batch.is_last());
    if spec.options.rows != RowsMode::Merge || is_unfinished || overlap::is_log(spec) {
        return Ok(());
    }

    // Such a load scans the table anyway, so it also finds what was written without a record in the checkpoint.
    let is_sql = destination.read_back().table().and_then(Table::as_sql).is_some();
    let always_checks = is_sql && spec.options.newer_by.is_some() && spec.options.verify != Verify::None;

    let masked = masked_columns(load);
    for (from, to) in load.mapping.written_pairs().filter(|(_, to)| masked.contains(&to.name)) {
        let id = checkpoint::id(&to.name);
        let is_recorded = match &checkpoint {
            Some(checkpoint) => checkpoint.get::<Masked>(&id)?.is_some(),
            None => false,
        };
        // After a conversion, a hash cannot be told from other values.
        if !to.kind.is_text() || (is_recorded && !always_checks) {
            continue;
        }

        debug!("looking for clear text");
        destination.expose(RowsMode::Merge)?;
        let count = count_unmasked(destination, &to.name, truncated_digits(spec, from, to))?;
        if count > 0
            && count
                > rows_of_other_loads(
                    spec,
                    destination,
                    checkpoint.as_deref(),
                    Some(to.name.as_str()),
                    summary,
                )?
        {
            return Err(refusal(spec, &to.name, count, CLEAR_TEXT));
        }

        if let Some(checkpoint) = &mut checkpoint
            && count == 0
        {
            checkpoint.put(&id, &Masked(to.name.clone()));
        }
    }

    // A stream's position records its mask and key.
    match checkpoint {
        Some(checkpoint) if spec.batch.is_none() => ensure_replaced(load, destination, checkpoint, summary),
        _ => Ok(()),
    }
}

/// Fails if values remain that an earlier load wrote without the mask or with another key, and records the key.
fn ensure_replaced(
    load: &Load<'_>,
    destination: &mut dyn Destination,
    checkpoint: &mut Checkpoint,
    summary: &Summary,
) -> Result<(), Error> {
    let spec = load.spec;
    let Some(mask) = Mask::load(spec)? else { return Ok(()) };
    let key = MaskKey(checkpoint::id(&mask.hash(MaskKey::PREFIX)));

    let stored = checkpoint.stored::<Watermark>()?;
    let own_rows = overlap::rows_id(spec);
    let was_unmasked = |name: &String| {
        let mut own = stored.iter().filter(|(_, earlier)| earlier.rows == own_rows);
        own.any(|(_, earlier)| earlier.unmasked.as_ref().is_some_and(|names| names.contains(name)))
    };
    let own_id = if spec.options.newer_by.is_some() { Some(incremental::watermark_id(spec)?) } else { None };
    let has_run = stored.iter().any(|(id, _)| own_id.as_ref() == Some(id));

    let masked = masked_columns(load);
    for (position, (_, to)) in load.mapping.written_pairs().enumerate() {
        if !masked.contains(&to.name) {
            continue;
        }

        let id = checkpoint::id(&to.name);
        let earlier = match checkpoint.get::<MaskKey>(&id)? {
            Some(recorded) => (recorded != key).then_some(OTHER_HASHES),
            None => was_unmasked(&to.name).then_some(CLEAR_TEXT),
        };
        checkpoint.put(&id, &key);
        let Some(earlier) = earlier else { continue };

        // Incremental loads of separate rows may each keep their own key.
        destination.expose(RowsMode::Merge)?;
        let others = rows_of_other_loads(spec, destination, Some(&*checkpoint), None, summary)?;
        if has_run && others > 0 {
            continue;
        }

        let count = count_unwritten(destination, to, load.hashes.get(&position).copied(), summary)?;
        if count > others {
            return Err(refusal(spec, &to.name, count - others, earlier));
        }
    }
    Ok(())
}

/// Counts the rows that a merge has not written. Where it can, it leaves out those without a value in `column`, to
/// which the merge has sent this many `hashes`.
fn count_unwritten(
    destination: &mut dyn Destination,
    column: &Column,
    hashes: Option<u64>,
    summary: &Summary,
) -> Result<u64, Error> {
    let rows = destination.count()?.saturating_sub(summary.rows.unwrap_or_default());
    let Some(hashes) = hashes.filter(|_| column.kind.is_text()) else { return Ok(rows) };
    let Some(table) = destination.read_back().table().and_then(Table::as_sql) else { return Ok(rows) };

    let values = table.count_mismatches(&column.name, "^$")?;
    Ok(rows.min(values.saturating_sub(hashes.saturating_sub(summary.rejected_rows))))
}

fn refusal(spec: &TransferSpec, column: &str, count: u64, values: &str) -> Error {
    let cause = format!("{count} rows that this merge does not write have {values} there");
    let remedy = match spec.batch {
        Some(_) => "delete those rows, or drop the destination to start over",
        None => "load it once with `rows.mode: replace`, or delete those rows",
    };
    Error::new(Kind::Rejected, format!("cannot mask `{column}` in {}: {cause}; {remedy}", spec.to))
}

/// Returns the number of digits that are left of a hash, if a cast cuts it off.
fn truncated_digits(spec: &TransferSpec, from: &Column, to: &Column) -> Option<usize> {
    let cast = spec.options.cast(&to.name).or(spec.options.cast(&from.name))?;
    let (column::Kind::Text(Some(length)) | column::Kind::Char(length)) = to.kind else { return None };
    (cast.excess == Some(Excess::Truncate) && length < HASH_DIGITS).then_some(length as usize)
}

/// Returns the number of rows that incremental loads of other rows keep. With `unmasked`, only the loads that write
/// this column without a mask count.
fn rows_of_other_loads(
    spec: &TransferSpec,
    destination: &mut dyn Destination,
    checkpoint: Option<&Checkpoint>,
    unmasked: Option<&str>,
    summary: &Summary,
) -> Result<u64, Error> {
    let Some(checkpoint) = checkpoint else { return Ok(0) };

    let own_rows = overlap::rows_id(spec);
    let mut rows = 0_u64;
    for (_, other) in checkpoint.all::<Watermark>()? {
        let counts = other
            .unmasked
            .zip(unmasked)
            .is_none_or(|(names, column)| names.iter().any(|name| name == column));
        // The same selection is this load before it had the mask, whichever keys the source had then. Only an
        // incremental load has ended the watermarks of other queries for the same keys.
        let is_separate =
            other.rows != own_rows && (other.source != spec.from || spec.options.newer_by.is_some());
        if counts && is_separate {
            rows = rows.saturating_add(other.source_rows);
        }
    }
    if rows == 0 || spec.options.newer_by.is_some() {
        return Ok(rows);
    }

    // If fewer rows are left beside those of this merge, it has replaced theirs, as after a connection was renamed.
    let unwritten = destination.count()?.saturating_sub(summary.rows.unwrap_or_default());
    Ok(if unwritten < rows { 0 } else { rows })
}

/// `digits` is the result of [`truncated_digits`].
fn count_unmasked(
    destination: &mut dyn Destination,
    column: &str,
    digits: Option<usize>,
) -> Result<u64, Error> {
    let is_hash = |value: &str| match digits {
        Some(digits) => {
            value.len() == digits && value.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'))
        }
        None => Mask::is_hash(value),
    };
    let mut count = 0;
    let mut visit = |value: &str| count += u64::from(!value.is_empty() && !is_hash(value.trim_end()));

    let table = match destination.read_back() {
        ReadBack::Scan(table) => table,
        ReadBack::Lookup(index) => return index.visit_values(column, &mut visit).map(|()| count),
    };
    if let Some(table) = table.as_sql() {
        let truncated = digits.map(|digits| format!("^([0-9a-f]{{{digits}}})?$"));
        return table.count_mismatches(column, truncated.as_deref().unwrap_or(Mask::HASH_OR_EMPTY));
    }

    stream::pipe(
        |to| table.export(&Export::default(), to),
        |from| {
            let mut from = Reader::new(from);
            let names = from.read_header().map_err(Error::from_read)?;
            let index = names.iter().position(|name| name == column);
            while let Some(row) = from.next_checked().map_err(Error::from_read)? {
                index.and_then(|index| row[index].as_deref()).map(&mut visit);
            }
            Ok(())
        },
    )?;
    Ok(count)
}
