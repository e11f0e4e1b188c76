//! Builds a protobuf message from JSON, using its descriptor. Scalars and lists may also be given as strings,
//! as they are in a query.

use berth_json::enum_values;
use berth_proto::convert::job_spec;
use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MapKey, MessageDescriptor, Value};
use serde_json::{Map, Value as Json};

use crate::error::ApiError;

/// The name of the idempotency key field, which is set from the `Idempotency-Key` header.
pub(crate) const KEY: &str = "idempotency_key";
/// The name of the message type that callers write in job spec syntax instead of field by field.
pub(crate) const SPEC: &str = "JobSpec";
/// Fields that only gRPC clients set. The gateway creates tokens itself, and validates one spec at a time.
const GRPC_ONLY: [&str; 2] = ["berth.v1.CreateTokenRequest.hash", "berth.v1.ValidateRequest.batch"];

/// Returns the fields that a caller may set. The gateway fills in the rest.
pub(crate) fn settable(message: &MessageDescriptor) -> impl Iterator<Item = FieldDescriptor> {
    message.fields().filter(|field| field.name() != KEY && !GRPC_ONLY.contains(&field.full_name()))
}

pub(super) fn message(
    descriptor: &MessageDescriptor,
    values: Map<String, Json>,
) -> Result<DynamicMessage, ApiError> {
    let mut message = DynamicMessage::new(descriptor.clone());
    for (name, json) in values {
        let Some(field) = settable(descriptor).find(|field| field.name() == name) else {
            let known: Vec<_> = settable(descriptor).map(|field| field.name().to_owned()).collect();
            return Err(ApiError::invalid(format!(
                "unknown field `{name}`; expected one of [{}]",
                known.join(", ")
            )));
        };
        if !json.is_null() {
            let set = message.try_set_field(&field, value(&field, json)?);
            set.map_err(|error| ApiError::invalid(error.to_string()))?;
        }
    }
    Ok(message)
}

fn value(field: &FieldDescriptor, json: Json) -> Result<Value, ApiError> {
    let name = field.name();
    let kind = field.kind();
    let list =
        |items: Vec<Json>| items.into_iter().map(|item| single(name, &kind, item)).collect::<Result<_, _>>();
    match (json, &kind) {
        (Json::Object(entries), Kind::Message(entry)) if field.is_map() => {
            let kind = entry.map_entry_value_field().kind();
            let entries =
                entries.into_iter().map(|(key, json)| Ok((MapKey::String(key), single(name, &kind, json)?)));
            entries.collect::<Result<_, _>>().map(Value::Map)
        }
        (Json::Array(items), _) if field.is_list() => list(items).map(Value::List),
        (Json::String(text), _) if field.is_list() => {
            list(text.split(',').map(Json::from).collect()).map(Value::List)
        }
        _ if field.is_list() => Err(type_error(name, "a list")),
        (json, _) => single(name, &kind, json),
    }
}

fn single(name: &str, kind: &Kind, json: Json) -> Result<Value, ApiError> {
    let text = json.as_str().map_or_else(|| json.to_string(), str::to_owned);
    let number_error = |max: u64| type_error(name, &format!("an integer between 0 and {max}"));
    match (kind, json) {
        (Kind::Message(inner), _) if inner.name() == SPEC => spec(inner, &text),
        (Kind::Message(inner), Json::Object(values)) => message(inner, values).map(Value::Message),
        (Kind::Message(_), _) => Err(type_error(name, "an object")),
        (Kind::String, Json::Array(_) | Json::Object(_) | Json::Null) => Err(type_error(name, "a string")),
        (Kind::String, _) => Ok(Value::String(text)),
        (Kind::Bool, _) => text.parse().map(Value::Bool).map_err(|_| type_error(name, "true or false")),
        (Kind::Uint32, _) => text.parse().map(Value::U32).map_err(|_| number_error(u32::MAX.into())),
        (Kind::Uint64, _) => text.parse().map(Value::U64).map_err(|_| number_error(u64::MAX)),
        (Kind::Enum(enumeration), _) => {
            let (words, numbers): (Vec<_>, Vec<_>) = enum_values(enumeration).into_iter().unzip();
            let found = words.iter().position(|word| *word == text).map(|at| Value::EnumNumber(numbers[at]));
            found.ok_or_else(|| type_error(name, &format!("one of {}", words.join(", "))))
        }
        _ => Err(ApiError::invalid(format!("`{name}` can only be set over gRPC"))),
    }
}

fn spec(descriptor: &MessageDescriptor, text: &str) -> Result<Value, ApiError> {
    let spec = job_spec::to_proto(&berth_client::parse_spec("spec", text)?);
    let mut message = DynamicMessage::new(descriptor.clone());
    message.transcode_from(&spec).map_err(|error| ApiError::invalid(error.to_string()))?;
    Ok(Value::Message(message))
}

fn type_error(name: &str, expected: &str) -> ApiError {
    ApiError::invalid(format!("invalid value for `{name}`: expected {expected}"))
}
