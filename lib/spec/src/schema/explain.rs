//! Explains a field of a spec, from the same tables as the parser.

use std::fmt::Write;

use serde_json::Value;

use crate::diagnostic::wording::{did_you_mean, nearest};
use crate::schema::json_schema;

/// How deep maps are nested, at most. Lists of tasks occur within themselves no more than this.
const DEPTH_MAX: usize = 6;

/// There is no such field.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("a spec has no field `{path}`{}", suggestion.as_deref().map(|word| format!("; {}", did_you_mean(word))).unwrap_or_default())]
pub struct NoSuchField {
    path: String,
    suggestion: Option<String>,
}

/// Says what a field is: its type, its default, an example and its own fields. The path is that of a spec, such as
/// `tasks.retry`, with or without `job.` before it. The name of a field is enough.
///
/// # Errors
/// When a spec has no such field.
pub fn explain(path: &str) -> Result<String, NoSuchField> {
    let schema = json_schema();
    let wanted: Vec<&str> = path.split('.').filter(|step| !step.is_empty()).collect();
    let steps = wanted.strip_prefix(&["job"]).unwrap_or(&wanted);
    if let Some(found) = steps.iter().try_fold(&schema, |schema, step| child(schema, step)) {
        return Ok(text_of(&steps.join("."), found));
    }
    let mut all = Vec::new();
    collect(&schema, "", &mut all);
    let ends_so = |known: &&(String, Value)| {
        known.0 == path || known.0.strip_suffix(path).is_some_and(|before| before.ends_with('.'))
    };
    let found: Vec<&(String, Value)> = all.iter().filter(ends_so).collect();
    match found.as_slice() {
        [] => {
            let last = wanted.last().copied().unwrap_or_default();
            let names = all.iter().filter_map(|(path, _)| path.rsplit('.').next());
            let suggestion = nearest(last, names).map(ToOwned::to_owned);
            Err(NoSuchField { path: path.to_owned(), suggestion })
        }
        found => Ok(found.iter().map(|(path, schema)| text_of(path, schema)).collect::<Vec<_>>().join("\n")),
    }
}

/// The paths of all fields, such as `tasks.retry`.
pub fn field_paths() -> Vec<String> {
    let mut all = Vec::new();
    collect(&json_schema(), "", &mut all);
    all.into_iter().map(|(path, _)| path).collect()
}

/// The schema of a field, whatever else could stand in the place of its map.
fn child<'s>(schema: &'s Value, name: &str) -> Option<&'s Value> {
    maps(schema).into_iter().find_map(|map| map["properties"].get(name))
}

/// All maps that a value can be, or that its list can hold.
fn maps(schema: &Value) -> Vec<&Value> {
    let mut found = Vec::new();
    if schema.get("properties").is_some() {
        found.push(schema);
    }
    let branches = ["oneOf", "anyOf"].iter().filter_map(|kind| schema.get(kind)?.as_array()).flatten();
    let inner = ["items", "additionalProperties"].iter().filter_map(|kind| schema.get(kind));
    found.extend(branches.chain(inner).flat_map(maps));
    // A value that is one map or a list of them names the map twice.
    found.dedup();
    found
}

/// Every field below this schema with its path, those above before those below.
fn collect(schema: &Value, above: &str, found: &mut Vec<(String, Value)>) {
    if above.split('.').count() > DEPTH_MAX {
        return;
    }
    for map in maps(schema) {
        for (name, field) in map["properties"].as_object().into_iter().flatten() {
            let path = if above.is_empty() { name.clone() } else { format!("{above}.{name}") };
            if found.iter().all(|(known, _)| *known != path) {
                found.push((path.clone(), field.clone()));
                collect(field, &path, found);
            }
        }
    }
}

fn text_of(path: &str, schema: &Value) -> String {
    let mut text = String::new();
    let title = if path.is_empty() { "job" } else { path };
    let _ = writeln!(text, "{title}: {}", kind(schema));
    if let Some(meaning) = schema["description"].as_str() {
        let _ = writeln!(text, "  {meaning}");
    }
    if let Some(default) = schema.get("default") {
        let _ = writeln!(text, "  default: {}", plain(default));
    }
    if let Some(example) = example(schema) {
        let _ = writeln!(text, "  example: {example}");
    }
    let fields: Vec<_> =
        maps(schema).iter().flat_map(|map| map["properties"].as_object()).flatten().collect();
    if !fields.is_empty() {
        let required: Vec<&str> = maps(schema)
            .iter()
            .filter_map(|map| map["required"].as_array())
            .flatten()
            .filter_map(Value::as_str)
            .collect();
        let _ = writeln!(text, "  fields:");
        let width = fields.iter().map(|(name, _)| name.len()).max().unwrap_or(0);
        for (name, field) in fields {
            let must = if required.contains(&name.as_str()) { "required. " } else { "" };
            let meaning = field["description"].as_str().unwrap_or_default();
            let first = meaning.split_once(". ").map_or(meaning, |(first, _)| first).trim_end_matches('.');
            let _ = writeln!(text, "    {name:width$}  {must}{first}");
        }
    }
    text
}

/// What kind of value it is, in words.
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
        Some("integer") => format!("a whole number{}", bounds()),
        Some("number") => format!("a number{}", bounds()),
        Some("boolean") => "`true` or `false`".to_owned(),
        Some("string") => "a text".to_owned(),
        Some("array") => format!("a list, each item {}", kind(&schema["items"])),
        Some("object") => "a map".to_owned(),
        _ => "a text or a number".to_owned(),
    }
}

/// A value that may stand there: one that the schema names, or that the description gives after "such as".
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
    fn a_field_is_found_by_its_path_or_by_its_name_alone() {
        let retry = explain("job.tasks.retry").unwrap();
        assert!(retry.starts_with("tasks.retry: a map\n") && retry.contains("max_attempts"), "{retry}");
        assert_eq!(explain("tasks.retry").unwrap(), retry);
        assert!(explain("max_attempts").unwrap().contains("tasks.retry.max_attempts: a whole number"));
        assert!(explain("").unwrap().contains("apiVersion"));
    }

    #[test]
    fn a_slip_names_what_was_meant() {
        let slip = explain("tasks.max_attemps").unwrap_err().to_string();
        assert_eq!(slip, "a spec has no field `tasks.max_attemps`; did you mean `max_attempts`?");
        assert_eq!(explain("xyzzy").unwrap_err().to_string(), "a spec has no field `xyzzy`");
    }
}
