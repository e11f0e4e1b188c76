//! Keeps a merge with `mask` from succeeding while the destination has clear text in a masked column
//! (`docs/design/row-transfers.md#other-loads`).
//!
//! A merge leaves alone the rows that its source lacks, so it reads the column after it has written its own rows. A
//! [`Masked`] entry of the checkpoint spares later merges that scan, until a load writes the column without a mask.

use tracing::debug;

use super::load::Load;
use super::transform::Mask;
use super::{overlap, stream};
use crate::error::{Error, Kind};
use crate::spec::TransferSpec;
use crate::spec::options::{RowsMode, Verify};
use crate::table::checkpoint::{self, Checkpoint, Masked, Watermark};
use crate::table::rows::Reader;
use crate::table::{Destination, Export, ReadBack, Table};

/// Returns the destination's names of the columns that the load masks.
pub(super) fn masked_columns(load: &Load<'_>) -> Vec<String> {
    let transforms = &load.spec.options.transforms;
    let is_masked = |name: &str| transforms.mask.iter().any(|own| transforms.name_after(own) == Some(name));
    let masked = load.mapping.written_pairs().filter(|(from, _)| is_masked(&from.name));
    masked.map(|(_, to)| to.name.clone()).collect()
}

/// Removes the entries of the columns that the load is about to write without a mask.
pub(super) fn forget_unmasked(load: &Load<'_>, checkpoint: &mut Checkpoint) {
    let masked = masked_columns(load);
    for (_, column) in load.mapping.written_pairs().filter(|(_, to)| !masked.contains(&to.name)) {
        checkpoint.remove::<Masked>(&checkpoint::id(&column.name));
    }
}

/// Fails with [`Kind::Rejected`] if a merge has left clear text in a column that it masks.
pub(super) fn ensure_none(
    load: &Load<'_>,
    destination: &mut dyn Destination,
    mut checkpoint: Option<&mut Checkpoint>,
) -> Result<(), Error> {
    let spec = load.spec;
    if spec.options.rows != RowsMode::Merge || spec.batch.is_some() || overlap::is_log(spec) {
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
        let is_converted =
            !to.kind.is_text() || spec.options.cast(&to.name).or(spec.options.cast(&from.name)).is_some();
        if is_converted || (is_recorded && !always_checks) {
            continue;
        }

        debug!("looking for clear text");
        destination.expose(RowsMode::Merge)?;
        let count = count_unmasked(destination, &to.name)?;
        if count > rows_of_other_loads(spec, checkpoint.as_deref(), &to.name)? {
            return Err(refusal(spec, &to.name, count));
        }

        if let Some(checkpoint) = &mut checkpoint
            && count == 0
        {
            checkpoint.put(&id, &Masked(to.name.clone()));
        }
    }
    Ok(())
}

fn refusal(spec: &TransferSpec, column: &str, count: u64) -> Error {
    let cause = format!("{count} rows that this merge does not write have clear text there");
    let remedy = "load it once with `rows.mode: replace`, or delete those rows";
    Error::new(Kind::Rejected, format!("cannot mask `{column}` in {}: {cause}; {remedy}", spec.to))
}

/// Returns the number of rows that incremental loads of other rows keep without a mask.
fn rows_of_other_loads(
    spec: &TransferSpec,
    checkpoint: Option<&Checkpoint>,
    column: &str,
) -> Result<u64, Error> {
    let Some(checkpoint) = checkpoint else { return Ok(0) };

    // Only an incremental load has ended the watermarks of other queries for the same keys.
    let is_separate = |other: &Watermark| other.source != spec.from || spec.options.newer_by.is_some();
    let others = checkpoint.all::<Watermark>()?.into_iter().map(|(_, other)| other);
    let unmasked = others.filter(|other| is_separate(other) && other.masked.iter().all(|own| own != column));
    Ok(unmasked.map(|other| other.source_rows).fold(0, u64::saturating_add))
}

fn count_unmasked(destination: &mut dyn Destination, column: &str) -> Result<u64, Error> {
    let mut count = 0;
    let mut visit = |value: &str| count += u64::from(!value.is_empty() && !Mask::is_hash(value.trim_end()));

    let table = match destination.read_back() {
        ReadBack::Scan(table) => table,
        ReadBack::Lookup(index) => return index.visit_values(column, &mut visit).map(|()| count),
    };
    if let Some(table) = table.as_sql() {
        return table.count_mismatches(column, Mask::HASH_OR_EMPTY);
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
