//! Finds the schema of a reply. The JSON form is code, so two samples go through it: a full one shows all fields with their
//! types, and a bare one shows which of them are never null.

use prost::Message;
use prost_reflect::{DynamicMessage, Kind, MapKey, MessageDescriptor, Value};
use serde_json::{Value as Json, json};

use crate::rest::routes::Render;

/// The key of each map in a sample. It tells maps from objects.
const ANY_KEY: &str = "*";
/// How deep samples go. Messages may contain themselves.
const DEPTH_MAX: usize = 6;

pub(super) fn schema(reply: &MessageDescriptor, render: Render) -> Json {
    let rendered =
        |full| render(&sample(reply, full, 0).encode_to_vec()).expect("a route decodes its method's reply");
    infer(&rendered(true), &rendered(false))
}

/// A message with one element in each list of messages. A `full` one has all other fields, too.
fn sample(descriptor: &MessageDescriptor, full: bool, depth: usize) -> DynamicMessage {
    let single = |kind: Kind| match kind {
        Kind::Message(inner) => Value::Message(sample(&inner, full, depth + 1)),
        Kind::String => Value::String("x".to_owned()),
        Kind::Uint64 => Value::U64(1),
        other => Value::default_value(&other),
    };
    let mut message = DynamicMessage::new(descriptor.clone());
    for field in descriptor.fields().filter(|_| depth < DEPTH_MAX) {
        let value = match field.kind() {
            Kind::Message(entry) if field.is_map() => {
                let value = single(entry.map_entry_value_field().kind());
                Value::Map([(MapKey::String(ANY_KEY.to_owned()), value)].into())
            }
            Kind::String if field.name() == "name" => Value::String(ANY_KEY.to_owned()),
            Kind::Message(inner) if field.is_list() && is_choice(&inner) => alternatives(&inner),
            kind if field.is_list() => Value::List(vec![single(kind)]),
            kind if full || depth == 0 && kind.as_message().is_some() => single(kind),
            _ => continue,
        };
        // A map with other keys than text stays empty.
        let _ = message.try_set_field(&field, value);
    }
    message
}

/// Whether the message is nothing but a `oneof`.
fn is_choice(message: &MessageDescriptor) -> bool {
    message.oneofs().any(|choice| choice.fields().len() == message.fields().len())
}

/// A list with a message for each field of a choice.
fn alternatives(choice: &MessageDescriptor) -> Value {
    let each = choice.fields().map(|field| {
        let mut message = DynamicMessage::new(choice.clone());
        message.set_field(&field, Value::default_value_for_field(&field));
        Value::Message(message)
    });
    Value::List(each.collect())
}

/// One element that has the fields of all elements of a list.
fn element(list: &Json) -> Json {
    let objects = list.as_array().into_iter().flatten().filter_map(Json::as_object);
    if list[0].is_object() { objects.flat_map(Clone::clone).collect() } else { list[0].clone() }
}

fn infer(full: &Json, bare: &Json) -> Json {
    let (kind, mut schema) = match full {
        Json::Null => return json!({}),
        Json::Bool(_) => ("boolean", json!({})),
        Json::Number(number) if number.is_f64() => ("number", json!({})),
        Json::Number(_) => ("integer", json!({ "format": "int64" })),
        Json::String(_) => ("string", json!({})),
        Json::Array(_) => ("array", json!({ "items": infer(&element(full), &element(bare)) })),
        Json::Object(map) if map.contains_key(ANY_KEY) => {
            ("object", json!({ "additionalProperties": infer(&full[ANY_KEY], &bare[ANY_KEY]) }))
        }
        Json::Object(fields) => {
            let properties: Json =
                fields.iter().map(|(name, field)| (name, infer(field, &bare[name]))).collect();
            ("object", json!({ "properties": properties }))
        }
    };
    schema["type"] = if bare.is_null() { json!([kind, "null"]) } else { kind.into() };
    schema
}
