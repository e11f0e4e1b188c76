//! Hive partitioning, in which a directory named `COLUMN=VALUE` gives a value to all rows below it.

use std::collections::HashMap;
use std::path::Path;

use berth_connector::{Type, hive};
use jiff::civil::Date;

/// Returns the columns and values in the directories of a file's relative path.
pub(super) fn parse(path: &Path) -> impl Iterator<Item = (String, Option<String>)> {
    hive::partitions(&path.to_string_lossy()).into_iter()
}

/// Returns the type of each column that has a value. It is text unless another one preserves all spellings.
pub(super) fn types<'p>(paths: impl Iterator<Item = &'p Path>) -> HashMap<String, Type> {
    let mut types = HashMap::new();
    for (name, value) in paths.flat_map(parse) {
        let Some(text) = value else { continue };
        let found = type_of(&text);

        let known = types.entry(name).or_insert(found);
        if *known != found {
            *known = Type::Text;
        }
    }
    types
}

/// Returns the narrowest type that writes a value exactly as it is spelled.
fn type_of(text: &str) -> Type {
    if text.parse().is_ok_and(|number: i64| number.to_string() == text) {
        return Type::Int64;
    }
    if text.parse().is_ok_and(|date: Date| date.year() > 0 && date.to_string() == text) {
        return Type::Date;
    }
    Type::Text
}
