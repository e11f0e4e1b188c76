//! Hive's partitioning, which keeps the values of some columns in the names of directories.

use crate::table::column::Column;

/// Returns the columns and values in a file's path. The innermost come first, because they take precedence.
pub(crate) fn partitions(path: &str) -> impl Iterator<Item = (String, Option<String>)> {
    berth_connector::hive::partitions(path).into_iter().rev()
}

/// Returns a value for a column. A number such as `month=01` is padded only so that the directories sort.
pub(crate) fn unpadded<'v>(value: &'v str, column: &Column) -> &'v str {
    let is_padded = value.len() == 2 && column.kind.is_number();
    if !is_padded {
        return value;
    }

    value.strip_prefix('0').unwrap_or(value)
}

/// Returns `true` for a directory of a transactional table, as Hive's `AcidUtils` names it: `base_0000005`,
/// `delta_0000006_0000006_0000` or `delete_delta_0000007_0000007`. A date has more digits than these write IDs.
pub(crate) fn is_transactional(dir: &str) -> bool {
    let is_id = |id: &str| id.len() == 7 && id.bytes().all(|byte| byte.is_ascii_digit());
    match dir.split('_').collect::<Vec<_>>()[..] {
        ["base", id, ..] => is_id(id),
        ["delta", first, last, ..] | ["delete", "delta", first, last, ..] => is_id(first) && is_id(last),
        _ => false,
    }
}
