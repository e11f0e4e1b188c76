//! Hive's partitioning, in which a directory named `COLUMN=VALUE` gives a value to all rows below it.

use percent_encoding::percent_decode_str;

/// The name that Hive gives to the partition for NULL.
const NULL: &str = "__HIVE_DEFAULT_PARTITION__";

/// Returns the columns and values in a file's path, such as `country=DE/part-0.csv`, from the top down. `None` is NULL.
pub fn partitions(path: &str) -> Vec<(String, Option<String>)> {
    let decode = |text: &str| percent_decode_str(text).decode_utf8().map_or(text.to_owned(), String::from);
    let (dirs, _) = path.rsplit_once('/').unwrap_or_default();
    let pairs = dirs.split('/').filter_map(|dir| dir.split_once('=')).filter(|(name, _)| !name.is_empty());
    pairs.map(|(name, value)| (decode(name), (value != NULL).then(|| decode(value)))).collect()
}
