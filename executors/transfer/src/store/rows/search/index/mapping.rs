//! Reconciles the mapping that the source needs with the one that the index has. A field that someone else
//! has defined is never changed, except by `types`.

use serde_json::{Map, Value, json};

use super::original::{FieldTypes, top_level, unchanged_name};
use super::shape::Shape;
use crate::error::Error;
use crate::spec::options::Options;
use crate::store::rows::search::elastic::{State, Target};

/// Number of hexadecimal digits in the fingerprint of a field's definition.
const FINGERPRINT_DIGITS: usize = 12;

/// What an object's mapping does with a field that it does not define.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Dynamic {
    Add,
    /// The field is stored, but not indexed.
    Ignore,
    Reject,
}

impl Dynamic {
    /// Returns the setting of an object whose parent has this setting.
    pub(super) fn within(self, object: &Value) -> Dynamic {
        match (&object["dynamic"], object["dynamic"].as_str()) {
            (Value::Null, _) => self,
            (Value::Bool(false), _) | (_, Some("false")) => Dynamic::Ignore,
            (_, Some("strict")) => Dynamic::Reject,
            _ => Dynamic::Add,
        }
    }
}

/// Returns the type of a field. The server omits it for objects.
pub(super) fn type_of(field: &Value) -> &str {
    field["type"].as_str().unwrap_or("object")
}

/// Returns `true` if a field has subfields that are indexed.
pub(super) fn has_properties(field: &Value) -> bool {
    matches!(type_of(field), "object" | "nested") && field["enabled"] != false
}

/// The mapping that a transfer needs.
pub(super) struct Wanted<'a> {
    shape: &'a Shape,
    types: &'a [(String, String)],
}

impl<'a> Wanted<'a> {
    /// `types` has the field types of some top-level fields.
    pub(super) fn new(shape: &'a Shape, types: &'a [(String, String)]) -> Result<Wanted<'a>, Error> {
        let fields = shape.fields();
        if !fields.is_empty()
            && let Some((name, _)) = types.iter().find(|(name, _)| !fields.contains_key(name))
        {
            let cause = "the documents have no top-level field with this name";
            return Err(Error::invalid(format!("cannot apply `types` to `{name}`: {cause}")));
        }
        Ok(Wanted { shape, types })
    }

    fn explicit_type(&self, name: &str) -> Option<&str> {
        self.types.iter().find(|(known, _)| known == name).map(|(_, wanted)| wanted.as_str())
    }

    /// Returns the definitions from `types` that a mapping lacks or contradicts.
    fn overrides(&self, mappings: &Value) -> Map<String, Value> {
        let mut overrides = Map::new();
        for (name, wanted) in self.types {
            let existing = mappings["properties"].get(name).map(type_of);
            if existing != Some(wanted.as_str()) {
                overrides.insert(name.clone(), json!({ "type": wanted }));
            }
        }
        overrides
    }

    /// Returns the definition of a top-level field.
    pub(super) fn definition(&self, name: &str) -> Option<Value> {
        let explicit = self.explicit_type(name).map(|wanted| json!({ "type": wanted }));
        explicit.or_else(|| self.shape.fields().get(name)?.definition())
    }

    /// Prepares the mapping of an index for its replacement. Fields that are still as a transfer derived them
    /// are removed, so that they follow the source.
    pub(super) fn adapt(&self, mappings: &mut Value, state: &State) {
        if !mappings.is_object() {
            *mappings = json!({});
        }

        let mut properties = mappings["properties"].as_object().cloned().unwrap_or_default();
        properties.extend(self.overrides(mappings));

        // Only a dynamic mapping gets the removed fields back.
        if Dynamic::Add.within(mappings) == Dynamic::Add {
            properties.retain(|name, field| state.derived.get(name) != Some(&fingerprint(field)));
        }
        mappings["properties"] = Value::Object(properties);
    }

    /// Returns the fields that must be added to a mapping.
    pub(super) fn additions(&self, mappings: &Value) -> Map<String, Value> {
        let mut additions = missing_fields(self.shape, mappings, Dynamic::Add);
        // If a field exists with another type, the server rejects this and names both.
        additions.extend(self.overrides(mappings));
        additions
    }

    /// Returns the state of `before`, updated with the fields that were derived to arrive at `after`.
    pub(super) fn record(&self, before: &Target, after: &Target) -> State {
        let mut state = after.state.clone();
        let Some(properties) = after.index.mappings["properties"].as_object() else { return state };

        for (name, field) in properties {
            let previous = before.index.mappings["properties"].get(name);
            let is_ours = previous.is_none_or(|old| state.derived.get(name) == Some(&fingerprint(old)));
            if is_ours && self.explicit_type(name).is_none() {
                state.derived.insert(name.clone(), fingerprint(field));
            }
        }
        state
    }
}

/// Describes a derived field of a `copy` that answers queries differently than in the `source` index.
pub(super) fn changed_type(
    source: &FieldTypes,
    copy: &FieldTypes,
    state: &State,
    options: &Options,
) -> Option<String> {
    let is_leaf = |types: &Vec<String>| types.iter().all(|name| name != "object" && name != "nested");

    for (source_path, types) in source {
        let top = top_level(source_path);
        let Some(name) = unchanged_name(options, top) else { continue };
        if !state.derived.contains_key(name) {
            continue;
        }

        let path = format!("{name}{}", &source_path[top.len()..]);
        let old = types.join("` or `");
        let parent = path.rsplit_once('.').and_then(|(parent, _)| copy.get(parent));
        match copy.get(&path).and_then(|types| types.first()) {
            Some(new) if types.iter().all(|old| is_widening(old, new)) => {}
            Some(new) => return Some(format!("`{path}` is `{old}` in the source, but `{new}` here")),
            None if parent.is_some_and(is_leaf) => return Some(format!("it lacks the multi-field `{path}`")),
            // No document has a value for the field.
            None => {}
        }
    }
    None
}

/// Returns the definitions in `properties`, at any depth, that the mapping `object` lacks and allows adding.
pub(super) fn missing_definitions(
    properties: &Map<String, Value>,
    object: &Value,
    inherited: Dynamic,
) -> Map<String, Value> {
    let dynamic = inherited.within(object);
    let missing = |name: &str, definition: &Value| match object["properties"].get(name) {
        Some(field) if has_properties(field) => {
            let nested = missing_definitions(definition["properties"].as_object()?, field, dynamic);
            (!nested.is_empty()).then(|| json!({ "type": type_of(field), "properties": nested }))
        }
        None if dynamic == Dynamic::Add => Some(definition.clone()),
        Some(_) | None => None,
    };
    properties.iter().filter_map(|(name, field)| Some((name.clone(), missing(name, field)?))).collect()
}

/// Returns `true` if the type `new` supports the same queries as `old`, for at least the same values.
fn is_widening(old: &str, new: &str) -> bool {
    match (old, new) {
        ("byte" | "short" | "integer", "long")
        | ("byte" | "short" | "integer" | "long" | "half_float" | "float" | "scaled_float", "double")
        | ("date", "date_nanos") => true,
        _ => old == new,
    }
}

/// Returns a short digest of a definition, which shows whether someone has changed it since.
fn fingerprint(field: &Value) -> String {
    blake3::hash(field.to_string().as_bytes()).to_hex()[..FINGERPRINT_DIGITS].to_owned()
}

/// Returns the definitions of the fields of `shape`, at any depth, that the mapping `object` lacks and allows adding.
fn missing_fields(shape: &Shape, object: &Value, inherited: Dynamic) -> Map<String, Value> {
    let dynamic = inherited.within(object);
    let missing = |name: &str, shape: &Shape| match object["properties"].get(name) {
        Some(field) if has_properties(field) => {
            let properties = missing_fields(shape, field, dynamic);
            (!properties.is_empty()).then(|| json!({ "type": type_of(field), "properties": properties }))
        }
        None if dynamic == Dynamic::Add => shape.definition(),
        Some(_) | None => None,
    };
    shape.fields().iter().filter_map(|(name, shape)| Some((name.clone(), missing(name, shape)?))).collect()
}
