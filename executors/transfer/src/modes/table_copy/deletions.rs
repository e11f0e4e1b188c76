//! Translates the keys that a stream has deleted into those of the destination.

use super::mapping::Mapping;
use super::source::TableSource;
use crate::error::Error;
use crate::spec::TransferSpec;
use crate::table::Deletions;
use crate::table::rejected::RejectedRows;
use crate::table::rows::Row;

/// Puts each deleted key through the same transformations and conversions as a row.
///
/// # Errors
/// Returns an error if the destination's primary key does not follow from the source's.
pub(super) fn collect(
    spec: &TransferSpec,
    source: &TableSource<'_>,
    mapping: &mut Mapping,
    mut rejected: RejectedRows,
) -> Result<Deletions, Error> {
    let (indexes, columns): (Vec<usize>, Vec<_>) =
        mapping.columns().into_iter().enumerate().filter(|(_, column)| column.key_position.is_some()).unzip();
    let mut keys = Vec::new();
    for row in source.deleted_rows() {
        let key: Row = match mapping.convert(row) {
            Ok(mut row) => indexes.iter().map(|index| row[*index].take()).collect(),
            Err(failure) => {
                rejected.skip(&failure.row, &format!("{} (a deletion)", failure.reason))?;
                continue;
            }
        };
        if key.is_empty() || key.contains(&None) {
            let cause = "its primary key is not the key of the source; `rename` that key to match it";
            return Err(Error::invalid(format!("cannot delete rows from {}: {cause}", spec.to)));
        }
        keys.push(key);
    }
    Ok(Deletions { columns, keys })
}
