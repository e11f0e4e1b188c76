//! The field definitions of the index that documents are copied from (`docs/design/row-transfers.md#copies-of-indexes`).
//!
//! Values alone do not tell a `keyword` from a `text`, so a field that is derived from them would answer the same
//! queries differently.

use std::collections::BTreeMap;

use berth_transfer_spec::Store;
use serde_json::{Map, Value, json};

use crate::error::Error;
use crate::spec::options::Options;
use crate::spec::{Connection, TransferSpec};
use crate::store::rows::search::elastic::Search;
use crate::store::rows::search::solr::{Class, Schema, Solr};
use crate::table::column::Column;

/// Prefixes of the settings that the definitions of fields can depend on.
const FIELD_SETTINGS: [&str; 9] = [
    "index.analysis.",
    "index.knn",
    "index.mapping.depth.",
    "index.mapping.ignore_malformed",
    "index.mapping.nested_",
    "index.mapping.total_fields.",
    "index.max_ngram_diff",
    "index.max_shingle_diff",
    "index.similarity.",
];
/// Number of parts in the name of an analysis component, as in `index.analysis.analyzer.plain`.
const COMPONENT_PARTS: usize = 4;
/// The types whose name is enough to define a field.
const PLAIN_TYPES: &str = "binary boolean byte date date_nanos double float geo_point geo_shape half_float integer ip \
                           keyword long nested object short text unsigned_long";

/// The types of an index's fields and multi-fields, by their paths.
pub(super) type FieldTypes = BTreeMap<String, Vec<String>>;

/// What the source defines, if it is an index.
#[derive(Default)]
pub(super) struct Original {
    /// The definitions of the top-level fields whose values are copied unchanged, by their names in the copy.
    pub(super) properties: Map<String, Value>,
    /// The fields that Elasticsearch computes when it searches.
    pub(super) runtime: Map<String, Value>,
    pub(super) types: FieldTypes,
    settings: Map<String, Value>,
    schema: Option<Schema>,
}

impl Original {
    /// Reads the definitions. `columns` are those of the copy.
    pub(super) fn read(spec: &TransferSpec, columns: &[Column]) -> Result<Original, Error> {
        let Some(from) = &spec.staged_from else { return Ok(Original::default()) };
        match Store::of(from) {
            Some(Store::Search) => Original::read_search(spec, from),
            Some(Store::Solr) => Original::read_solr(spec, from, columns),
            _ => Ok(Original::default()),
        }
    }

    fn read_search(spec: &TransferSpec, from: &str) -> Result<Original, Error> {
        let (connection, name) = Connection::of_location(&spec.dir, from)?;
        let search = Search::new(from, &connection, &spec.options)?;
        let mut original = Original { types: search.field_types(name)?, ..Original::default() };

        let definitions = search.definitions(name)?;
        let mut properties =
            if definitions.is_some() { Map::new() } else { plain_definitions(&original.types) };
        for mut index in definitions.into_iter().flatten() {
            add_fields(&mut properties, &index.mappings);

            index.settings.retain(|name, _| FIELD_SETTINGS.iter().any(|prefix| name.starts_with(prefix)));
            add_settings(&mut original.settings, &index.settings);

            // A script names the fields that it reads.
            if let Some(runtime) = index.mappings["runtime"].as_object()
                && original.runtime.is_empty()
                && spec.options.transforms.is_empty()
            {
                original.runtime.clone_from(runtime);
            }
        }

        // If the indexes behind an alias disagree about a field, only its values tell which type holds them all.
        for (path, _) in original.types.iter().filter(|(_, types)| types.len() > 1) {
            properties.remove(top_level(path));
        }

        for (name, field) in &properties {
            let Some(new_name) = unchanged_name(&spec.options, name) else { continue };
            let target = field["path"].as_str().filter(|_| field["type"] == "alias").map(top_level);
            let has_target = |target: &str| {
                properties.contains_key(target) && unchanged_name(&spec.options, target) == Some(target)
            };
            if target.is_none_or(has_target) {
                original.properties.insert(new_name.to_owned(), field.clone());
            }
        }
        Ok(original)
    }

    fn read_solr(spec: &TransferSpec, from: &str, columns: &[Column]) -> Result<Original, Error> {
        let schema = Solr::open(spec, from)?.schema()?;

        let mut properties = Map::new();
        for Column { name, .. } in columns.iter().filter(|column| !column.name.contains('.')) {
            let field = source_name(&spec.options, name).and_then(|name| schema.field(name));
            if field.is_some_and(|field| field.class == Class::String && field.is_searchable()) {
                properties.insert(name.clone(), json!({ "type": "keyword" }));
            }
        }
        Ok(Original { properties, schema: Some(schema), ..Original::default() })
    }

    /// Adds the settings that the copied fields need, unless an index has its own.
    pub(super) fn add_settings_to(&self, settings: &mut Map<String, Value>) {
        add_settings(settings, &self.settings);
    }

    /// Returns the type that a new field of a Solr collection takes from the source, and whether it is multivalued.
    pub(super) fn solr_type(&self, options: &Options, name: &str) -> Option<(&str, bool)> {
        let name = source_name(options, name)?;
        if let Some(schema) = &self.schema {
            return schema.field(name).map(|field| (field.type_name.as_str(), field.is_list));
        }

        let is_keyword = self.types.get(name)?.iter().all(|found| found == "keyword");
        is_keyword.then_some(("string", false))
    }
}

/// Returns the name that a top-level field has in the copy, unless the spec drops it or changes its values or type.
pub(super) fn unchanged_name<'a>(options: &'a Options, name: &'a str) -> Option<&'a str> {
    let new_name = options.transforms.name_after(name)?;
    let is_changed = options.cast(new_name).is_some()
        || options.types.iter().any(|(typed, _)| typed == new_name)
        || options.transforms.rewritten().any(|rewritten| rewritten == name)
        || options.transforms.produces(name);
    (!is_changed).then_some(new_name)
}

/// The inverse of [`unchanged_name`].
fn source_name<'a>(options: &'a Options, name: &'a str) -> Option<&'a str> {
    let renamed = options.transforms.rename.iter().find(|(_, new)| new == name);
    let old_name = renamed.map_or(name, |(old, _)| old.as_str());
    (unchanged_name(options, old_name) == Some(name)).then_some(old_name)
}

pub(super) fn top_level(path: &str) -> &str {
    path.split_once('.').map_or(path, |(top, _)| top)
}

/// Adds the fields of `object`, at any depth, that `properties` lacks.
fn add_fields(properties: &mut Map<String, Value>, object: &Value) {
    for (name, field) in object["properties"].as_object().into_iter().flatten() {
        let known = properties.entry(name.clone()).or_insert_with(|| field.clone());
        if let Some(Value::Object(nested)) = known.get_mut("properties") {
            add_fields(nested, field);
        }
    }
}

/// Adds the settings that `settings` lacks. An analyzer or filter is added whole or not at all.
fn add_settings(settings: &mut Map<String, Value>, others: &Map<String, Value>) {
    let component = |name: &str| name.split('.').take(COMPONENT_PARTS).collect::<Vec<_>>().join(".");
    let known: Vec<String> = settings.keys().map(|name| component(name)).collect();
    let missing = others.iter().filter(|(name, _)| !known.contains(&component(name)));
    settings.extend(missing.map(|(name, value)| (name.clone(), value.clone())));
}

/// Defines fields by their types alone, for an account that may not see the mapping.
fn plain_definitions(types: &FieldTypes) -> Map<String, Value> {
    let mut properties = Map::new();
    // A parent sorts before its fields.
    for (path, found) in types {
        let Some(type_name) = found.first() else { continue };
        if !path.starts_with('_') && PLAIN_TYPES.split(' ').any(|plain| plain == type_name) {
            define(&mut properties, path, type_name);
        }
    }
    properties
}

/// Defines a field or multi-field, if its parent is defined.
fn define(properties: &mut Map<String, Value>, path: &str, type_name: &str) {
    let Some((parent, rest)) = path.split_once('.') else {
        properties.insert(path.to_owned(), json!({ "type": type_name }));
        return;
    };

    let Some(Value::Object(parent)) = properties.get_mut(parent) else { return };
    let is_object = parent.get("type").is_some_and(|found| found == "object" || found == "nested");
    let children = parent.entry(if is_object { "properties" } else { "fields" }).or_insert_with(|| json!({}));
    if let Value::Object(children) = children {
        define(children, rest, type_name);
    }
}
