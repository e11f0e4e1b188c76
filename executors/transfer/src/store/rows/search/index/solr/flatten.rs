//! Turns nested JSON into flat fields. Solr would take an object for a child document or an atomic update.

use std::collections::BTreeMap;

use crate::store::rows::search::index::json::Json;

/// The values of one field.
#[derive(Debug, Default)]
pub(super) struct Values<'a> {
    /// Strings, numbers and Booleans.
    pub(super) scalars: Vec<&'a Json>,
    /// They were in an array.
    pub(super) is_list: bool,
    /// They were in an array whose structure a list of scalars cannot express.
    pub(super) has_lost_structure: bool,
}

/// Returns the fields of a document by their dotted paths. Null and empty containers make no field.
pub(super) fn flatten(document: &Json) -> BTreeMap<String, Values<'_>> {
    let mut fields = BTreeMap::new();
    collect(&mut fields, "", document, Position::Single);
    fields
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Position {
    Single,
    /// In an array of scalars.
    InList,
    /// In an array that has nulls, objects or arrays.
    InStructure,
}

fn collect<'a>(fields: &mut BTreeMap<String, Values<'a>>, path: &str, value: &'a Json, position: Position) {
    match value {
        Json::Null => {}
        Json::Object(members) => {
            for (name, value) in members {
                collect(fields, &member_path(path, name), value, position);
            }
        }
        Json::Array(items) => {
            let is_plain = position == Position::Single && items.iter().all(|item| item.scalar().is_some());
            let position = if is_plain { Position::InList } else { Position::InStructure };
            for item in items {
                collect(fields, path, item, position);
            }
        }
        Json::Bool(_) | Json::Number(_) | Json::String(_) => {
            let values = fields.entry(path.to_owned()).or_default();
            values.is_list |= position != Position::Single || !values.scalars.is_empty();
            values.has_lost_structure |= position == Position::InStructure;
            values.scalars.push(value);
        }
    }
}

/// Returns the dotted path of a member of the object at `parent`.
fn member_path(parent: &str, name: &str) -> String {
    if parent.is_empty() {
        return name.to_owned();
    }

    // Solr does not allow the `$` of MongoDB's references, and `rename` cannot reach a nested field.
    match name.strip_prefix('$') {
        Some(rest) => format!("{parent}._{rest}"),
        None => format!("{parent}.{name}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn joins_paths_and_notes_lost_structure() {
        let document =
            Json::parse(r#"{"a":{"$id":1,"b":1,"c":null},"d":[1],"e":[{"f":1},{"f":2}],"g":[]}"#).unwrap();
        let fields = flatten(&document);
        let found = fields.iter().map(|(name, values)| {
            (name.as_str(), values.scalars.len(), values.is_list, values.has_lost_structure)
        });
        assert_eq!(
            found.collect::<Vec<_>>(),
            [
                ("a._id", 1, false, false),
                ("a.b", 1, false, false),
                ("d", 1, true, false),
                ("e.f", 2, true, true)
            ]
        );
    }
}
