//! Finds the fields that an index can search, but that its mapping [leaves out of `_source`].
//!
//! [leaves out of `_source`]: https://www.elastic.co/docs/reference/elasticsearch/mapping-reference/mapping-source-field

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value, json};
use ureq::http::Method;

use super::export::parse_query;
use super::{Search, encode};
use crate::error::{Error, Kind};

impl Search {
    /// Returns the paths of the fields that `_source` lacks, if the account may see the mappings.
    pub(crate) fn unreadable_fields(&self, name: &str) -> Result<Vec<String>, Error> {
        self.check_name(name)?;
        let mut unreadable = BTreeSet::new();
        for index in self.definitions(name)?.unwrap_or_default() {
            unreadable.extend(excluded_fields(&index.mappings));
        }
        Ok(unreadable.into_iter().collect())
    }

    /// Returns `true` if a document that matches `query` may have a value in a field.
    pub(crate) fn has_values(&self, name: &str, query: Option<&str>, path: &str) -> Result<bool, Error> {
        // The values of a nested field are in documents of their own, which only a query on its parent reaches.
        let exists = json!({ "exists": { "field": path } });
        let nested = |(dot, _): (usize, &str)| json!({ "nested": { "path": &path[..dot], "query": &exists, "ignore_unmapped": true } });
        let types = if path.contains('.') { self.field_types(name)? } else { BTreeMap::new() };
        let is_nested = |(dot, _): &(usize, &str)| {
            types.get(&path[..*dot]).is_some_and(|types| types.iter().any(|found| found == "nested"))
        };
        let has_value = path.rmatch_indices('.').find(is_nested).map_or_else(|| exists.clone(), nested);

        let body = json!({ "query": { "bool": { "filter": [parse_query(query)?, has_value] } } });
        let response = self.call("read", &Method::POST, &format!("/{}/_count", encode(name)), &body)?;
        if response["_shards"]["failed"] != 0 {
            return Err(self.error(Kind::Unavailable, "read", "some shards did not answer"));
        }
        Ok(response["count"] != 0)
    }
}

fn excluded_fields(mappings: &Value) -> Vec<String> {
    let includes = strings(&mappings["_source"]["includes"]);
    let excludes = strings(&mappings["_source"]["excludes"]);
    let mut leaves = Vec::new();
    collect_leaves(mappings, "", &mut leaves);

    // `copy_to` fills a field from others, so it has no values of its own to lose.
    let derived: Vec<&str> = leaves.iter().flat_map(|(_, field)| strings(&field["copy_to"])).collect();
    let is_excluded = |path: &str| {
        let is_included = includes.is_empty() || includes.iter().any(|pattern| covers(pattern, path));
        !is_included || excludes.iter().any(|pattern| covers(pattern, path))
    };

    leaves.retain(|(path, field)| {
        field["type"] != "alias" && !derived.contains(&path.as_str()) && is_excluded(path)
    });
    leaves.into_iter().map(|(path, _)| path).collect()
}

/// Adds the paths and definitions of the fields of an object that are not objects with fields.
fn collect_leaves<'a>(object: &'a Value, prefix: &str, leaves: &mut Vec<(String, &'a Value)>) {
    for (name, field) in object["properties"].as_object().into_iter().flat_map(Map::iter) {
        let path = format!("{prefix}{name}");
        if field["properties"].is_object() {
            collect_leaves(field, &format!("{path}."), leaves);
        } else {
            leaves.push((path, field));
        }
    }
}

fn strings(list: &Value) -> Vec<&str> {
    list.as_array().into_iter().flatten().filter_map(Value::as_str).collect()
}

/// Returns `true` if a pattern matches a path or one of its parents.
fn covers(pattern: &str, path: &str) -> bool {
    matches(pattern, path) || path.match_indices('.').any(|(dot, _)| matches(pattern, &path[..dot]))
}

/// Matches a text against a pattern in which only `*` is special.
fn matches(pattern: &str, text: &str) -> bool {
    let Some((first, rest)) = pattern.split_once('*') else { return pattern == text };
    let (middle, last) = rest.rsplit_once('*').unwrap_or(("", rest));
    let Some(inner) = text.strip_prefix(first).and_then(|text| text.strip_suffix(last)) else { return false };
    middle.split('*').try_fold(inner, |text, part| Some(text.split_once(part)?.1)).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_cover_nested_fields_but_not_derived_ones() {
        let properties = json!({
            "all": { "type": "text" },
            "body": { "type": "text", "copy_to": ["all"] },
            "user": { "properties": { "name": { "type": "text" }, "pin_hash": { "type": "text" } } },
        });
        for (source, expected) in [
            (json!({}), vec![]),
            (json!({ "excludes": ["all", "*.pin*h"] }), vec!["user.pin_hash"]),
            (json!({ "excludes": ["user"] }), vec!["user.name", "user.pin_hash"]),
            (json!({ "includes": ["u*"], "excludes": ["*.name"] }), vec!["body", "user.name"]),
        ] {
            assert_eq!(excluded_fields(&json!({ "_source": source, "properties": properties })), expected);
        }
    }
}
