//! Hive partitioning, in which a directory named `COLUMN=VALUE` gives a value to all rows below it.

use std::collections::HashMap;
use std::path::Path;

use berth_connector::Type;
use jiff::civil::Date;
use percent_encoding::percent_decode_str;

const NULL: &str = "__HIVE_DEFAULT_PARTITION__";

/// Returns the columns and values in the directories of a file's relative path.
pub(super) fn parse(path: &Path) -> impl Iterator<Item = (String, Option<String>)> {
    let decode = |text: &str| percent_decode_str(text).decode_utf8().unwrap_or(text.into()).into_owned();
    path.parent().into_iter().flatten().filter_map(move |directory| {
        let (name, value) = directory.to_str()?.split_once('=').filter(|(name, _)| !name.is_empty())?;
        Some((decode(name), (value != NULL).then(|| decode(value))))
    })
}

/// Returns the type of each column that has a value. It is text unless another one preserves all spellings.
pub(super) fn types<'p>(paths: impl Iterator<Item = &'p Path>) -> HashMap<String, Type> {
    let mut types = HashMap::new();
    for (name, value) in paths.flat_map(parse) {
        let found = match value {
            None => continue,
            Some(text) if text.parse().is_ok_and(|number: i64| number.to_string() == text) => Type::Int64,
            Some(text)
                if text.parse().is_ok_and(|date: Date| date.year() > 0 && date.to_string() == text) =>
            {
                Type::Date
            }
            Some(_) => Type::Text,
        };
        let known = types.entry(name).or_insert(found);
        if *known != found {
            *known = Type::Text;
        }
    }
    types
}
