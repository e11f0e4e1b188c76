//! Translates the keys that a stream has deleted into those of the destination.
//!
//! A batch from a stream of changes has rows to merge, and the keys of rows to delete. The transfer may
//! rename, mask or convert the key columns, so a deleted key matches the stored row only after the same
//! treatment. The loader calls `collect` before it imports a batch.

use super::load::Load;
use super::mapping::Purpose;
use crate::error::Error;
use crate::spec::TransferSpec;
use crate::spec::options::RowsMode;
use crate::store::rows::connector::Batch;
use crate::table::Deletions;
use crate::table::column::{self, Column};
use crate::table::rejected::RejectedRows;
use crate::table::rows::Row;

/// Fails unless the destination's primary `key` consists of the source's key columns, plus any constants from
/// `add`. `columns` are the source's columns after the transformations.
///
/// With any other key, an update that changes the key's value would leave the old row behind, and a deletion
/// would not find its row.
fn ensure_source_key(spec: &TransferSpec, columns: &[Column], key: &[String]) -> Result<(), Error> {
    let own = column::primary_key(columns);
    let is_constant = |name: &String| spec.options.transforms.add.iter().any(|(added, _)| added == name);
    let is_same = !own.is_empty()
        && own.iter().all(|name| key.iter().any(|part| part == name))
        && key.iter().all(|part| own.contains(&part.as_str()) || is_constant(part));
    if is_same {
        return Ok(());
    }

    let remedy = if spec.options.id.is_some() {
        "remove `id`, or set it to that key"
    } else {
        "`rename` that key to match it"
    };
    Err(Error::invalid(format!(
        "cannot merge into {}: its primary key is not the key of the source; {remedy}",
        spec.to
    )))
}

/// Puts each deleted key through the same transformations and conversions as a row.
///
/// # Errors
/// Returns an error if the destination's primary key is not the source's.
pub(super) fn collect(load: &mut Load<'_>, mut rejected: RejectedRows) -> Result<Deletions, Error> {
    let Load { spec, source, mapping, .. } = load;
    if spec.batch.is_none() || spec.options.rows != RowsMode::Merge {
        return Ok(Deletions::default());
    }
    ensure_source_key(spec, source.columns(), &mapping.key_sources())?;

    let (indexes, columns): (Vec<usize>, Vec<_>) =
        mapping.columns().into_iter().enumerate().filter(|(_, column)| column.key_position.is_some()).unzip();
    let mut keys = Vec::new();
    for row in spec.batch.iter().flat_map(Batch::deleted_rows) {
        let converted = source.transformer.apply(row).and_then(|row| mapping.convert(row, Purpose::Write));
        let mut row = match converted {
            Ok(row) => row,
            Err(failure) => {
                rejected.skip(&failure.row, &format!("{} (a deletion)", failure.reason))?;
                continue;
            }
        };

        let key: Row = indexes.iter().map(|index| row.get_mut(*index)?.take()).collect();
        if key.contains(&None) {
            rejected.skip(&key, "the key is NULL (a deletion)")?;
        } else {
            keys.push(key);
        }
    }
    Ok(Deletions { columns, keys })
}
