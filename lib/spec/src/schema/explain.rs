//! Implements `berth explain` for spec fields, using the parser's field definitions.
//!
//! It walks the JSON Schemas of a job and of a service, which are generated from those definitions. A path
//! names only fields and passes through lists and alternatives, so `tasks.retry` is `retry` in an item of
//! `tasks`.

use std::fmt::Write;

use serde_json::Value;

use crate::diagnostic::wording::{did_you_mean, nearest};
use crate::schema::documents;

/// Maximum nesting depth to traverse when listing fields.
const DEPTH_MAX: usize = 6;

/// The requested field does not exist.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("unknown spec field `{path}`{}", suggestion.as_deref().map(|word| format!("; {}", did_you_mean(word))).unwrap_or_default())]
pub struct NoSuchField {
    path: String,
    suggestion: Option<String>,
}

/// Describes a field: its type, default, an example and its nested fields. `path` is a spec path such as
/// `tasks.retry`, optionally prefixed with `job.`, a path such as `service.health`, or just a field name.
///
/// # Errors
/// Returns [`NoSuchField`] if no field matches.
pub fn explain(path: &str) -> Result<String, NoSuchField> {
    let [job, service] = documents();
    let segments: Vec<&str> = path.split('.').filter(|step| !step.is_empty()).collect();
    let steps = segments.strip_prefix(&["job"]).unwrap_or(&segments);
    let (root, rest) = match steps.strip_prefix(&["service"]) {
        Some(rest) => (&service, rest),
        None => (&job, steps),
    };
    if let Some(found) = rest.iter().try_fold(root, |schema, step| child(schema, step)) {
        return Ok(describe_field(&steps.join("."), found));
    }

    // The path does not start at the root, so describe every field whose path ends with it.
    let all = all_fields();
    let has_suffix = |known: &&(String, Value)| {
        known.0 == path || known.0.strip_suffix(path).is_some_and(|before| before.ends_with('.'))
    };
    let found: Vec<&(String, Value)> = all.iter().filter(has_suffix).collect();

    if found.is_empty() {
        let last = segments.last().copied().unwrap_or_default();
        let names = all.iter().filter_map(|(path, _)| path.rsplit('.').next());
        let suggestion = nearest(last, names).map(ToOwned::to_owned);
        return Err(NoSuchField { path: path.to_owned(), suggestion });
    }

    let descriptions: Vec<String> = found.iter().map(|(path, schema)| describe_field(path, schema)).collect();
    Ok(descriptions.join("\n"))
}

/// Returns the paths of all fields, such as `tasks.retry`.
pub fn field_paths() -> Vec<String> {
    all_fields().into_iter().map(|(path, _)| path).collect()
}

fn all_fields() -> Vec<(String, Value)> {
    let mut all = Vec::new();
    for (schema, prefix) in documents().iter().zip(["", "service"]) {
        collect(schema, prefix, &mut all);
    }
    all
}

/// Returns the schema of the nested field `name`, searching every alternative of `schema` that is a map.
fn child<'s>(schema: &'s Value, name: &str) -> Option<&'s Value> {
    maps(schema).into_iter().find_map(|map| map["properties"].get(name))
}

/// Returns all object schemas among a value's alternatives and list items.
fn maps(schema: &Value) -> Vec<&Value> {
    let mut found = Vec::new();
    if schema.get("properties").is_some() {
        found.push(schema);
    }

    let branches = ["oneOf", "anyOf"].iter().filter_map(|kind| schema.get(kind)?.as_array()).flatten();
    let inner = ["items", "additionalProperties"].iter().filter_map(|kind| schema.get(kind));
    found.extend(branches.chain(inner).flat_map(maps));

    // The schema of a "one map or a list of maps" value contains the map twice.
    found.dedup();
    found
}

/// Collects all fields under `schema` with their paths, parents first.
fn collect(schema: &Value, parent: &str, found: &mut Vec<(String, Value)>) {
    if parent.split('.').count() > DEPTH_MAX {
        return;
    }

    for map in maps(schema) {
        for (name, field) in map["properties"].as_object().into_iter().flatten() {
            let path = if parent.is_empty() { name.clone() } else { format!("{parent}.{name}") };
            if found.iter().all(|(known, _)| *known != path) {
                found.push((path.clone(), field.clone()));
                collect(field, &path, found);
            }
        }
    }
}

fn describe_field(path: &str, schema: &Value) -> String {
    let mut text = String::new();
    let title = if path.is_empty() { "job" } else { path };
    let _ = writeln!(text, "{title}: {}", kind(schema));
    if let Some(description) = schema["description"].as_str() {
        let _ = writeln!(text, "  {description}");
    }
    if let Some(default) = schema.get("default") {
        let _ = writeln!(text, "  default: {}", plain(default));
    }
    if let Some(example) = example(schema) {
        let _ = writeln!(text, "  example: {example}");
    }

    write_nested_fields(&mut text, schema);
    text
}

/// Lists the fields of a map, each with the first sentence of its description.
fn write_nested_fields(text: &mut String, schema: &Value) {
    let maps = maps(schema);
    let fields: Vec<_> = maps.iter().filter_map(|map| map["properties"].as_object()).flatten().collect();
    let Some(width) = fields.iter().map(|(name, _)| name.len()).max() else { return };

    let required_lists = maps.iter().filter_map(|map| map["required"].as_array());
    let required: Vec<&str> = required_lists.flatten().filter_map(Value::as_str).collect();

    text.push_str("  fields:\n");
    for (name, field) in fields {
        let prefix = if required.contains(&name.as_str()) { "required. " } else { "" };
        let description = field["description"].as_str().unwrap_or_default();
        let first_sentence = description.split_once(". ").map_or(description, |(first, _)| first);
        let _ = writeln!(text, "    {name:width$}  {prefix}{}", first_sentence.trim_end_matches('.'));
    }
}

/// Describes a value's type in words.
fn kind(schema: &Value) -> String {
    if let Some(only) = schema.get("const") {
        return format!("always `{}`", plain(only));
    }
    if let Some(words) = schema.get("enum").and_then(Value::as_array) {
        return words.iter().map(|word| format!("`{}`", plain(word))).collect::<Vec<_>>().join(" or ");
    }
    if let Some(branches) = ["oneOf", "anyOf"].iter().find_map(|kind| schema.get(kind)?.as_array())
        && schema.get("type").is_none()
    {
        let mut kinds: Vec<String> = branches.iter().map(kind).collect();
        kinds.dedup();
        return kinds.join(", or ");
    }

    let bounds = || match (schema.get("minimum"), schema.get("maximum")) {
        (Some(min), Some(max)) => format!(" from {min} to {max}"),
        (Some(min), None) => format!(" of at least {min}"),
        (None, Some(max)) => format!(" of at most {max}"),
        (None, None) => String::new(),
    };
    match schema["type"].as_str() {
        Some("integer") => format!("an integer{}", bounds()),
        Some("number") => format!("a number{}", bounds()),
        Some("boolean") => "`true` or `false`".to_owned(),
        Some("string") => "a string".to_owned(),
        Some("array") => format!("a list, each item {}", kind(&schema["items"])),
        Some("object") => "a map".to_owned(),
        _ => "a string or a number".to_owned(),
    }
}

/// Returns an example value from the schema, or from the text after "such as" in the description.
fn example(schema: &Value) -> Option<String> {
    let listed = |schema: &Value| Some(plain(schema.get("examples")?.get(0)?));
    let branches = || ["oneOf", "anyOf"].iter().filter_map(|kind| schema.get(kind)?.as_array()).flatten();
    let described = || {
        let after = schema["description"].as_str()?.split_once("such as `")?.1;
        after.split_once('`').map(|(example, _)| example.to_owned())
    };
    listed(schema).or_else(described).or_else(|| branches().find_map(listed))
}

fn plain(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), ToOwned::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_field_by_path_or_name() {
        let retry = explain("job.tasks.retry").unwrap();
        assert!(retry.starts_with("tasks.retry: a map\n") && retry.contains("max_attempts"), "{retry}");
        assert_eq!(explain("tasks.retry").unwrap(), retry);
        assert!(explain("max_attempts").unwrap().contains("tasks.retry.max_attempts: an integer"));
        assert!(explain("").unwrap().contains("apiVersion"));
    }

    #[test]
    fn suggests_similar_field() {
        let error = explain("tasks.max_attemps").unwrap_err().to_string();
        assert_eq!(error, "unknown spec field `tasks.max_attemps`; did you mean `max_attempts`?");
        assert_eq!(explain("xyzzy").unwrap_err().to_string(), "unknown spec field `xyzzy`");
    }
}
