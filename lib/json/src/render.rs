//! Renders messages as JSON by reflection.

use prost::Name;
use prost_reflect::{DynamicMessage, Kind, MapKey, ReflectMessage, Value};
use serde_json::{Map, Value as Json};

use crate::descriptors::{UNKNOWN, enum_name, to_dynamic};
use crate::layout::{Layout, Property};
use crate::summary;

/// Renders a `berth.v1` message.
///
/// # Panics
/// If `M` is not one of Berth's messages.
pub fn render<M: Name>(message: &M) -> Json {
    render_dynamic(&to_dynamic(message))
}

/// Renders messages as an array. See [`render`].
pub fn render_all<M: Name>(messages: &[M]) -> Json {
    messages.iter().map(render).collect()
}

/// Renders a message whose descriptor comes from [`DESCRIPTORS`](crate::DESCRIPTORS). Unknown fields, such as
/// those of a newer release, are left out.
pub fn render_dynamic(message: &DynamicMessage) -> Json {
    if let Some(summary) = summary::find(&message.descriptor()) {
        return render_dynamic(&summary.convert(message));
    }

    let properties = match Layout::of(&message.descriptor()) {
        Layout::Object(properties) => properties,
        Layout::Transparent(property) => return render_property(message, property),
    };

    let mut object = Map::new();
    for property in properties {
        if property.is_variant() && !message.has_field(&property.field) {
            continue;
        }
        match render_property(message, property) {
            Json::Object(inner) if property.is_flattened() => object.extend(inner),
            value => {
                object.insert(property.key().to_owned(), value);
            }
        }
    }
    Json::Object(object)
}

fn render_property(message: &DynamicMessage, property: &Property) -> Json {
    if property.is_nullable() && !message.has_field(&property.field) {
        return Json::Null;
    }

    let kind = match property.field.kind() {
        Kind::Message(entry) if property.field.is_map() => entry.map_entry_value_field().kind(),
        kind => kind,
    };
    render_value(&message.get_field(&property.field), &kind, property)
}

/// For a list or a map, `kind` is the type of its elements.
fn render_value(value: &Value, kind: &Kind, property: &Property) -> Json {
    match value {
        Value::Bool(value) => (*value).into(),
        Value::I32(value) => (*value).into(),
        Value::I64(value) => (*value).into(),
        Value::U32(value) => (*value).into(),
        Value::U64(value) => (*value).into(),
        Value::F32(value) => (*value).into(),
        Value::F64(value) => render_double(*value),
        Value::String(text) => text.as_str().into(),
        Value::Bytes(bytes) => bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>().into(),
        Value::EnumNumber(number) => {
            let name = kind.as_enum().and_then(|enumeration| enum_name(enumeration, *number));
            name.map_or_else(|| UNKNOWN.into(), Json::String)
        }
        Value::Message(message) => match property.time {
            Some(time) => (time.milliseconds(message) / property.unit_ms()).into(),
            None => render_dynamic(message),
        },
        Value::List(items) => items.iter().map(|item| render_value(item, kind, property)).collect(),
        Value::Map(entries) => {
            let mut entries: Vec<_> = entries.iter().collect();
            entries.sort_by_key(|(key, _)| *key);
            entries
                .into_iter()
                .map(|(key, value)| (render_key(key, property), render_value(value, kind, property)))
                .collect()
        }
    }
}

/// Renders a whole number without a fraction: `2` instead of `2.0`.
fn render_double(value: f64) -> Json {
    match value.to_string().parse::<i64>() {
        Ok(whole) => whole.into(),
        Err(_) => value.into(),
    }
}

fn render_key(key: &MapKey, property: &Property) -> String {
    match key {
        MapKey::String(text) => text.clone(),
        scalar => render_value(&scalar.clone().into(), &Kind::String, property).to_string(),
    }
}
