//! Fills a message from JSON, by its descriptor. Text may stand for any plain value or list, because a query has only text.

use berth_proto::convert::job_spec;
use prost_reflect::{
    DynamicMessage, EnumDescriptor, FieldDescriptor, Kind, MapKey, MessageDescriptor, Value,
};
use serde_json::{Map, Value as Json};

use crate::error::ApiError;

/// The field that makes a request safe to repeat. It comes from a header.
pub(crate) const KEY: &str = "key";
/// This message is written as people write specs.
pub(crate) const SPEC: &str = "JobSpec";

/// The fields that a caller may give. The gateway fills in the others.
pub(crate) fn of(message: &MessageDescriptor) -> impl Iterator<Item = FieldDescriptor> {
    message
        .fields()
        .filter(|field| field.name() != KEY && field.full_name() != "berth.v1.CreateTokenRequest.hash")
}

/// The values of an enum with their numbers: `failed` for `RUN_STATUS_FAILED`.
pub(crate) fn words(choice: &EnumDescriptor) -> Vec<(String, i32)> {
    let unspecified = choice.default_value();
    let prefix = unspecified.name().trim_end_matches("UNSPECIFIED");
    let values = choice.values().filter(|value| *value != unspecified);
    values.map(|value| (value.name().trim_start_matches(prefix).to_lowercase(), value.number())).collect()
}

pub(super) fn message(
    descriptor: &MessageDescriptor,
    given: Map<String, Json>,
) -> Result<DynamicMessage, ApiError> {
    let mut message = DynamicMessage::new(descriptor.clone());
    for (name, json) in given {
        let Some(field) = of(descriptor).find(|field| field.name() == name) else {
            let known: Vec<_> = of(descriptor).map(|field| field.name().to_owned()).collect();
            return Err(ApiError::invalid(format!(
                "there is no field `{name}`; the fields are [{}]",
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
    let (name, kind) = (field.name(), field.kind());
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
        _ if field.is_list() => Err(takes(name, "a list")),
        (json, _) => single(name, &kind, json),
    }
}

fn single(name: &str, kind: &Kind, json: Json) -> Result<Value, ApiError> {
    let text = json.as_str().map_or_else(|| json.to_string(), str::to_owned);
    let no_number = |max: u64| takes(name, &format!("a whole number from 0 to {max}"));
    match (kind, json) {
        (Kind::Message(inner), _) if inner.name() == SPEC => spec(inner, &text),
        (Kind::Message(inner), Json::Object(given)) => message(inner, given).map(Value::Message),
        (Kind::Message(_), _) => Err(takes(name, "an object")),
        (Kind::String, Json::Array(_) | Json::Object(_) | Json::Null) => Err(takes(name, "text")),
        (Kind::String, _) => Ok(Value::String(text)),
        (Kind::Bool, _) => text.parse().map(Value::Bool).map_err(|_| takes(name, "true or false")),
        (Kind::Uint32, _) => text.parse().map(Value::U32).map_err(|_| no_number(u32::MAX.into())),
        (Kind::Uint64, _) => text.parse().map(Value::U64).map_err(|_| no_number(u64::MAX)),
        (Kind::Enum(choice), _) => {
            let (words, numbers): (Vec<_>, Vec<_>) = words(choice).into_iter().unzip();
            let found = words.iter().position(|word| *word == text).map(|at| Value::EnumNumber(numbers[at]));
            found.ok_or_else(|| takes(name, &format!("one of {}", words.join(", "))))
        }
        _ => Err(ApiError::invalid(format!("`{name}` can be given only over gRPC"))),
    }
}

fn spec(descriptor: &MessageDescriptor, text: &str) -> Result<Value, ApiError> {
    let spec = job_spec::to_proto(&berth_client::parse_spec("spec", text)?);
    let mut message = DynamicMessage::new(descriptor.clone());
    message.transcode_from(&spec).map_err(|error| ApiError::invalid(error.to_string()))?;
    Ok(Value::Message(message))
}

fn takes(name: &str, what: &str) -> ApiError {
    ApiError::invalid(format!("`{name}` takes {what}"))
}
