//! Describes rendered messages in JSON Schema (draft 2020-12, as used by OpenAPI 3.1).

use std::collections::BTreeMap;

use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use serde_json::{Map, Value, json};

use crate::descriptors::{UNKNOWN, comment, description, enum_values};
use crate::layout::{Layout, Property};
use crate::summary::{self, Summary};
use crate::time::TimeType;

/// Collects the named schemas of an OpenAPI document.
#[derive(Debug, Default)]
pub struct Schemas {
    components: BTreeMap<String, Value>,
}

impl Schemas {
    /// Returns the schema of the output of [`render`](crate::render) for this message type. Objects are
    /// references into `#/components/schemas/`.
    pub fn describe(&mut self, message: &MessageDescriptor) -> Value {
        let message = &summary::find(message).map_or_else(|| message.clone(), Summary::descriptor);
        let properties = match Layout::of(message) {
            Layout::Object(properties) => properties,
            Layout::Transparent(property) => return self.describe_field(&property.field),
        };

        let name =
            message.full_name().trim_start_matches("berth.v1.").trim_start_matches("berth.internal.v1.");
        if !self.components.contains_key(name) {
            // Insert a placeholder first, because messages can be recursive.
            self.components.insert(name.to_owned(), Value::Null);
            let object = self.describe_object(properties);
            let docs = comment(&message.parent_file(), message.path());
            self.components.insert(name.to_owned(), documented(object, docs));
        }

        json!({ "$ref": format!("#/components/schemas/{name}") })
    }

    /// Returns the value of `components.schemas`, which resolves all references handed out so far.
    pub fn into_components(self) -> Value {
        self.components.into_iter().collect()
    }

    fn describe_object(&mut self, properties: &[Property]) -> Value {
        let mut schemas = Map::new();
        let mut required = Vec::new();
        for property in flatten(properties) {
            let field = &property.field;
            let schema = self.describe_field(field);
            let schema = if property.is_nullable() { nullable(schema) } else { schema };
            let docs = description(&field.parent_file(), field.path(), &field.options());
            schemas.insert(property.key().to_owned(), documented(schema, docs));

            if !property.is_variant() {
                required.push(property.key());
            }
        }

        json!({ "type": "object", "properties": schemas, "required": required })
    }

    fn describe_field(&mut self, field: &FieldDescriptor) -> Value {
        let single = match field.kind() {
            Kind::Message(entry) if field.is_map() => {
                let values = self.describe_field(&entry.map_entry_value_field());
                json!({ "type": "object", "additionalProperties": values })
            }
            Kind::Message(message) if TimeType::of(field).is_none() => self.describe(&message),
            Kind::Enum(enumeration) => {
                let names = enum_values(&enumeration).into_iter().map(|(name, _)| name);
                json!({ "type": "string", "enum": names.chain([UNKNOWN.to_owned()]).collect::<Value>() })
            }
            Kind::Bool => json!({ "type": "boolean" }),
            Kind::String => json!({ "type": "string" }),
            Kind::Bytes => json!({ "type": "string", "contentEncoding": "base16" }),
            Kind::Float | Kind::Double => json!({ "type": "number" }),
            _ => json!({ "type": "integer", "format": "int64" }),
        };

        if field.is_list() { json!({ "type": "array", "items": single }) } else { single }
    }
}

/// Replaces each flattened property with the properties of its message.
fn flatten(properties: &[Property]) -> Vec<&Property> {
    let mut expanded = Vec::new();
    for property in properties {
        match property.field.kind().as_message().map(Layout::of) {
            Some(Layout::Object(inner)) if property.is_flattened() => expanded.extend(flatten(inner)),
            _ => expanded.push(property),
        }
    }
    expanded
}

fn nullable(mut schema: Value) -> Value {
    if schema.get("$ref").is_some() || schema.get("enum").is_some() {
        return json!({ "anyOf": [schema, { "type": "null" }] });
    }

    schema["type"] = json!([schema["type"], "null"]);
    schema
}

fn documented(mut schema: Value, description: String) -> Value {
    if !description.is_empty() {
        schema["description"] = description.into();
    }
    schema
}
