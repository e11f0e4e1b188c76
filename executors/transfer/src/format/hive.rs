//! Hive's partitioning, which keeps the values of some columns in the names of directories.

use percent_encoding::percent_decode_str;

use crate::table::column::Column;

/// The name that Hive gives to the partition for NULL.
pub(crate) const NULL: &str = "__HIVE_DEFAULT_PARTITION__";

/// Returns the columns and values that Hive's partitioning puts into a path, as in `country=DE/part-0.csv`.
pub(crate) fn partitions(path: &str) -> impl Iterator<Item = (String, String)> {
    let decode = |text: &str| percent_decode_str(text).decode_utf8().map_or(text.to_owned(), String::from);
    let pairs =
        path.rsplit('/').skip(1).filter_map(|dir| dir.split_once('=')).filter(|(name, _)| !name.is_empty());
    pairs.map(move |(name, value)| (decode(name), decode(value)))
}

/// Returns a value for a column. A number such as `month=01` is padded only so that the directories sort.
pub(crate) fn unpadded<'v>(value: &'v str, column: &Column) -> &'v str {
    let is_padded = value.len() == 2 && column.kind.is_number();
    value.strip_prefix('0').filter(|_| is_padded).unwrap_or(value)
}
