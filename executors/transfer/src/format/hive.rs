//! Hive's partitioning, which keeps the values of some columns in the names of directories.

use crate::table::column::Column;

/// Returns the columns and values in a file's path. The innermost come first, because they take precedence.
pub(crate) fn partitions(path: &str) -> impl Iterator<Item = (String, Option<String>)> {
    berth_connector::hive::partitions(path).into_iter().rev()
}

/// Returns a value for a column. A number such as `month=01` is padded only so that the directories sort.
pub(crate) fn unpadded<'v>(value: &'v str, column: &Column) -> &'v str {
    let is_padded = value.len() == 2 && column.kind.is_number();
    value.strip_prefix('0').filter(|_| is_padded).unwrap_or(value)
}
