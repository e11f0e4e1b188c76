//! Reads and extends a collection's schema with the [Schema API].
//!
//! [Schema API]: https://solr.apache.org/guide/solr/latest/indexing-guide/schema-api.html
//!
//! Transfers use the schema to predict what the server does with a value. Solr can keep a field in three
//! independent ways: indexed (searchable), stored (returned as it was sent), and as doc values (a column for
//! sorting, which may be returned too). A dynamic field applies to all names that match a pattern such as
//! `*_s`.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{Solr, reason};
use crate::error::{Error, Kind};

/// The schema version from which fields have doc values by default, if their class supports them.
const DEFAULT_DOC_VALUES_VERSION: f64 = 1.7;

/// How a field type interprets values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Class {
    Boolean,
    Int,
    Long,
    Float,
    Double,
    Date,
    /// A string that is indexed as one term.
    String,
    /// A string that is analyzed.
    Text,
    /// Only the server can check the value.
    Other,
}

impl Class {
    fn of(java_class: &str) -> Class {
        match java_class.rsplit('.').next().unwrap_or_default() {
            "BoolField" => Class::Boolean,
            "IntPointField" | "TrieIntField" => Class::Int,
            "LongPointField" | "TrieLongField" => Class::Long,
            "FloatPointField" | "TrieFloatField" | "DenseVectorField" => Class::Float,
            "DoublePointField" | "TrieDoubleField" => Class::Double,
            "DatePointField" | "TrieDateField" => Class::Date,
            "StrField" => Class::String,
            "TextField" | "SortableTextField" => Class::Text,
            _ => Class::Other,
        }
    }
}

/// A field or dynamic field, with the properties that it inherits from its type.
#[derive(Debug, Clone)]
pub(crate) struct Field {
    pub(crate) type_name: String,
    pub(crate) class: Class,
    /// It holds a list: it is multivalued, or a vector.
    pub(crate) is_list: bool,
    pub(crate) is_indexed: bool,
    pub(crate) is_stored: bool,
    pub(crate) has_doc_values: bool,
    /// Searches return its doc values as if they were stored.
    returns_doc_values: bool,
}

impl Field {
    pub(crate) fn is_searchable(&self) -> bool {
        self.is_indexed || self.has_doc_values
    }

    /// Returns `true` if it can be searched, but searches do not return it.
    fn is_hidden(&self) -> bool {
        let is_returned = self.is_stored || (self.has_doc_values && self.returns_doc_values);
        self.is_searchable() && !is_returned
    }
}

/// A field to add to a schema.
#[derive(Debug, Serialize)]
pub(crate) struct NewField<'a> {
    pub(crate) name: &'a str,
    #[serde(rename = "type")]
    pub(crate) type_name: &'a str,
    #[serde(rename = "multiValued")]
    pub(crate) is_list: bool,
}

#[derive(Debug)]
pub(crate) struct Schema {
    /// The field that holds the document ID.
    pub(crate) unique_key: String,
    fields: BTreeMap<String, Field>,
    /// By pattern, in the order in which the server tries them.
    dynamic_fields: Vec<(String, Field)>,
    copies: Vec<CopyField>,
}

impl Schema {
    /// Returns the field or dynamic field that receives the values with this name.
    pub(crate) fn field(&self, name: &str) -> Option<&Field> {
        let dynamic = || self.dynamic_fields.iter().find(|(pattern, _)| matches(pattern, name));
        self.fields.get(name).or_else(|| dynamic().map(|(_, field)| field))
    }

    /// Returns the names of the fields that are not dynamic.
    pub(super) fn field_names(&self) -> impl Iterator<Item = &str> {
        self.fields.keys().map(String::as_str)
    }

    /// Returns `true` if a field takes values from clients, but searches do not return them.
    pub(super) fn is_unreadable(&self, name: &str) -> bool {
        let is_internal = name.starts_with('_') && name.ends_with('_');
        !is_internal && !self.is_copy_target(name) && self.field(name).is_some_and(Field::is_hidden)
    }

    pub(super) fn has_hidden_dynamic_fields(&self) -> bool {
        self.dynamic_fields.iter().any(|(_, field)| field.is_hidden())
    }

    /// Returns `true` if a `copyField` rule reads this field.
    pub(crate) fn is_copy_source(&self, name: &str) -> bool {
        self.copies.iter().any(|copy| matches(&copy.source, name))
    }

    /// Returns `true` if a `copyField` rule adds values to this field.
    pub(crate) fn is_copy_target(&self, name: &str) -> bool {
        self.copies.iter().any(|copy| matches(&copy.dest, name))
    }
}

/// Matches a name against a pattern that may start or end with `*`.
fn matches(pattern: &str, name: &str) -> bool {
    match pattern.split_once('*') {
        Some((prefix, suffix)) => name.starts_with(prefix) && name.ends_with(suffix),
        None => pattern == name,
    }
}

#[derive(Deserialize)]
struct SchemaResponse {
    schema: Definitions,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Definitions {
    version: f64,
    unique_key: Option<String>,
    field_types: Vec<Definition>,
    fields: Vec<Definition>,
    dynamic_fields: Vec<Definition>,
    copy_fields: Vec<CopyField>,
}

/// A field, which has a `type`, or a field type, which has a `class`.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Definition {
    name: String,
    #[serde(rename = "type")]
    type_name: String,
    class: String,
    multi_valued: Option<bool>,
    indexed: Option<bool>,
    stored: Option<bool>,
    doc_values: Option<bool>,
    use_doc_values_as_stored: Option<bool>,
}

#[derive(Debug, Deserialize)]
struct CopyField {
    source: String,
    dest: String,
}

impl Definitions {
    /// Fills in the properties that a field leaves to its type, or to Solr's defaults. Returns it with its name.
    fn resolve(&self, field: &Definition) -> Option<(String, Field)> {
        let of_type = self.field_types.iter().find(|of_type| of_type.name == field.type_name)?;
        let class = Class::of(&of_type.class);
        let has_default_doc_values = of_type.class.ends_with("SortableTextField")
            || (self.version >= DEFAULT_DOC_VALUES_VERSION && !matches!(class, Class::Text | Class::Other));

        let resolved = Field {
            type_name: field.type_name.clone(),
            class,
            is_list: field.multi_valued.or(of_type.multi_valued).unwrap_or(false)
                || of_type.class.ends_with("DenseVectorField"),
            is_indexed: field.indexed.or(of_type.indexed).unwrap_or(true),
            is_stored: field.stored.or(of_type.stored).unwrap_or(true),
            has_doc_values: field.doc_values.or(of_type.doc_values).unwrap_or(has_default_doc_values),
            returns_doc_values: field
                .use_doc_values_as_stored
                .or(of_type.use_doc_values_as_stored)
                .unwrap_or(true),
        };
        Some((field.name.clone(), resolved))
    }

    /// Returns `None` if there is no unique key.
    fn into_schema(self) -> Option<Schema> {
        let fields = self.fields.iter().filter_map(|field| self.resolve(field)).collect();
        let mut dynamic_fields: Vec<_> =
            self.dynamic_fields.iter().filter_map(|field| self.resolve(field)).collect();
        dynamic_fields.sort_by_key(|(pattern, _)| Reverse(pattern.len()));
        Some(Schema { unique_key: self.unique_key?, fields, dynamic_fields, copies: self.copy_fields })
    }
}

impl Solr {
    /// Fetches the schema.
    ///
    /// # Errors
    /// Returns an error if the collection does not exist or has no unique key.
    pub(crate) fn schema(&self) -> Result<Schema, Error> {
        let SchemaResponse { schema } = self.parse("read the schema of", &self.get("/schema")?)?;
        schema
            .into_schema()
            .ok_or_else(|| self.error(Kind::Invalid, "use", "add a `uniqueKey` to its schema"))
    }

    /// Adds all fields or none, and returns the new schema.
    ///
    /// # Errors
    /// Returns an error if the schema cannot be edited or lacks one of the types.
    pub(crate) fn add_fields(&self, fields: &[NewField<'_>]) -> Result<Schema, Error> {
        let response = self.post("/schema", &json!({ "add-field": fields }).to_string())?;

        // A request that was repeated after its response was lost fails, so only the outcome counts.
        let schema = self.schema()?;
        let Some(missing) = fields.iter().find(|field| !schema.fields.contains_key(field.name)) else {
            return Ok(schema);
        };

        let kind = if matches!(response.status, 401 | 403) { Kind::AccessDenied } else { Kind::Invalid };
        let cause = format!(
            "HTTP {} ({}); define fields such as `{}` in the schema, choose their types with `types`, or omit \
             them with `drop`",
            response.status,
            reason(&response),
            missing.name
        );
        Err(self.error(kind, "add fields to", cause))
    }
}
