//! Builds a protobuf message from JSON, using its descriptor. Scalars and lists may also be given as strings,
//! as they are in a query.
//!
//! The REST gateway uses this to turn an HTTP request into a gRPC request. Unlike in protobuf's standard JSON
//! mapping, timestamps and durations are integers, and a job spec is written as in a spec file. Unknown
//! fields are rejected.

use berth_json::{TimeType, enum_values, key, unit_ms};
use berth_proto::convert::job_spec;
use berth_proto::{FieldMask, time};
use prost::Message;
use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MapKey, MessageDescriptor, Value};
use serde_json::{Map, Value as Json};

use crate::error::ApiError;

/// The name of the idempotency key field, which is set from the `Idempotency-Key` header.
pub(crate) const KEY: &str = "idempotency_key";
/// The name of the message type that callers write in job spec syntax instead of field by field.
pub(crate) const SPEC: &str = "JobSpec";
/// The name of the message type that callers write as a list of paths.
pub(crate) const MASK: &str = "FieldMask";
/// The paths of update masks whose JSON keys differ from their field names.
const RENAMED_PATHS: [(&str, &str); 2] =
    [("scaling.cool_down_ms", "scaling.cool_down"), ("scaling.start_timeout_ms", "scaling.start_timeout")];
/// Fields that only gRPC clients set. The gateway creates tokens itself, validates one spec at a time, and
/// returns all of Prometheus's targets at once.
const GRPC_ONLY: [&str; 4] = [
    "berth.v1.CreateTokenRequest.hash",
    "berth.v1.ValidateRequest.batch",
    "berth.v1.ListScrapeTargetsRequest.page_size",
    "berth.v1.ListScrapeTargetsRequest.page_token",
];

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
        let Some(field) = settable(descriptor).find(|field| key(field) == name) else {
            let known: Vec<_> = settable(descriptor).map(|field| key(&field)).collect();
            return Err(ApiError::invalid(format!(
                "unknown field `{name}`; expected one of [{}]",
                known.join(", ")
            )));
        };
        if !is_unset(&field, &json) {
            let set = message.try_set_field(&field, field_value(&name, &field, json)?);
            set.map_err(|error| ApiError::invalid(error.to_string()))?;
        }
    }
    Ok(message)
}

/// Returns true if a JSON value leaves its field unset.
///
/// Times are messages in protobuf but integers in JSON, so they follow protobuf's rule for integers: 0 means
/// unset, unless the field is `optional` or in a `oneof`.
fn is_unset(field: &FieldDescriptor, json: &Json) -> bool {
    // Protobuf represents `optional` as a `oneof` with one variant.
    let is_plain_time = TimeType::of(field).is_some() && field.containing_oneof().is_none();
    let is_zero = json.as_u64() == Some(0) || json.as_str() == Some("0");
    json.is_null() || (is_plain_time && is_zero)
}

/// Converts the whole value of a field, which may be a map or a list. `name` is the field's key, for error messages.
fn field_value(name: &str, field: &FieldDescriptor, json: Json) -> Result<Value, ApiError> {
    let list = |items: Vec<Json>| {
        items.into_iter().map(|item| single_value(name, field, item)).collect::<Result<_, _>>()
    };
    match (json, field.kind()) {
        (Json::Object(entries), Kind::Message(entry)) if field.is_map() => {
            let values = entry.map_entry_value_field();
            let entries = entries
                .into_iter()
                .map(|(key, json)| Ok((MapKey::String(key), single_value(name, &values, json)?)));
            entries.collect::<Result<_, _>>().map(Value::Map)
        }
        (Json::Array(items), _) if field.is_list() => list(items).map(Value::List),
        (Json::String(text), _) if field.is_list() => {
            list(text.split(',').map(Json::from).collect()).map(Value::List)
        }
        _ if field.is_list() => Err(type_error(name, "a list")),
        (json, _) => single_value(name, field, json),
    }
}

/// Converts a scalar or a message, which may be one element of a map or a list.
fn single_value(name: &str, field: &FieldDescriptor, json: Json) -> Result<Value, ApiError> {
    // Parsing scalars from text treats `5` in a body and `"5"` from a query alike.
    let text = json.as_str().map_or_else(|| json.to_string(), str::to_owned);
    let number_error = |max: u64| type_error(name, &format!("an integer between 0 and {max}"));
    let time_type = TimeType::of(field);

    match (&field.kind(), json) {
        (Kind::Message(inner), _) if time_type == Some(TimeType::Timestamp) => {
            let ms: u64 = text.parse().map_err(|_| type_error(name, "a Unix time in milliseconds"))?;
            to_value(inner, &time::timestamp(ms))
        }
        (Kind::Message(inner), _) if time_type == Some(TimeType::Duration) => {
            let unit = unit_ms(field);
            let max = time::DURATION_MS_MAX / unit;
            match text.parse::<u64>() {
                Ok(count) if count <= max => to_value(inner, &time::duration(count * unit)),
                _ => Err(number_error(max)),
            }
        }
        (Kind::Message(inner), json) if inner.name() == MASK => to_value(inner, &mask(name, json)?),
        (Kind::Message(inner), _) if inner.name() == SPEC => spec(inner, &text),
        (Kind::Message(inner), Json::Object(values)) => message(inner, values).map(Value::Message),
        (Kind::Message(_), _) => Err(type_error(name, "an object")),
        (Kind::String, Json::Array(_) | Json::Object(_) | Json::Null) => Err(type_error(name, "a string")),
        (Kind::String, _) => Ok(Value::String(text)),
        (Kind::Bool, _) => text.parse().map(Value::Bool).map_err(|_| type_error(name, "true or false")),
        (Kind::Uint32, _) => text.parse().map(Value::U32).map_err(|_| number_error(u32::MAX.into())),
        (Kind::Uint64, _) => text.parse().map(Value::U64).map_err(|_| number_error(u64::MAX)),
        (Kind::Double, _) => text.parse().map(Value::F64).map_err(|_| type_error(name, "a number")),
        (Kind::Enum(enumeration), _) => {
            let (words, numbers): (Vec<_>, Vec<_>) = enum_values(enumeration).into_iter().unzip();
            let found = words.iter().position(|word| *word == text).map(|at| Value::EnumNumber(numbers[at]));
            found.ok_or_else(|| type_error(name, &format!("one of {}", words.join(", "))))
        }
        _ => Err(ApiError::invalid(format!("`{name}` can only be set over gRPC"))),
    }
}

fn mask(name: &str, json: Json) -> Result<FieldMask, ApiError> {
    let mut paths: Vec<String> = match json {
        Json::String(text) => text.split_terminator(',').map(|path| path.trim().to_owned()).collect(),
        list => serde_json::from_value(list).map_err(|_| type_error(name, "a list of paths"))?,
    };

    for path in &mut paths {
        if let Some(&(_, renamed)) = RENAMED_PATHS.iter().find(|(in_json, _)| *in_json == path.as_str()) {
            renamed.clone_into(path);
        }
    }
    Ok(FieldMask { paths })
}

fn spec(descriptor: &MessageDescriptor, text: &str) -> Result<Value, ApiError> {
    let parsed = berth_spec::parse(text.as_bytes(), "spec")?;
    let mut spec = job_spec::to_proto(&parsed.job);

    // The server fills in the request's tenant, or else the caller's.
    if !parsed.has_field("tenant") {
        spec.tenant.clear();
    }
    to_value(descriptor, &spec)
}

fn to_value(descriptor: &MessageDescriptor, typed: &impl Message) -> Result<Value, ApiError> {
    let mut message = DynamicMessage::new(descriptor.clone());
    message.transcode_from(typed).map_err(|error| ApiError::invalid(error.to_string()))?;
    Ok(Value::Message(message))
}

fn type_error(name: &str, expected: &str) -> ApiError {
    ApiError::invalid(format!("invalid value for `{name}`: expected {expected}"))
}

#[cfg(test)]
mod tests {
    use berth_json::DESCRIPTORS;
    use berth_proto::v1;
    use prost::Name;
    use serde_json::json;

    use super::*;

    fn parse<M: Name + Default>(json: Json) -> Result<M, ApiError> {
        let descriptor = DESCRIPTORS.get_message_by_name(&M::full_name()).unwrap();
        Ok(message(&descriptor, serde_json::from_value(json).unwrap())?.transcode_to().unwrap())
    }

    #[test]
    fn times_are_integers_in_the_unit_of_their_key() {
        let list: v1::ListRunsRequest = parse(json!({ "since_ms": "1500", "until_ms": u64::MAX })).unwrap();
        assert_eq!(list.since, Some(time::timestamp(1_500)));
        assert_eq!(list.until, Some(time::timestamp(time::TIMESTAMP_MS_MAX)));

        let set: v1::SetStopAfterRequest = parse(json!({ "seconds": 90 })).unwrap();
        assert_eq!(set.stop_after, Some(time::duration(90_000)));
        assert!(parse::<v1::SetStopAfterRequest>(json!({ "seconds": time::DURATION_MS_MAX })).is_err());
    }

    #[test]
    fn a_zero_time_is_unset_unless_the_field_is_optional() {
        let list: v1::ListRunsRequest = parse(json!({ "since_ms": 0, "until_ms": "0" })).unwrap();
        assert_eq!((list.since, list.until), (None, None));

        let drain: v1::DrainNodeRequest = parse(json!({ "stop_after_ms": 0 })).unwrap();
        assert_eq!(drain.stop_after, Some(time::duration(0)));
    }

    #[test]
    fn a_mask_names_fields_by_their_json_keys() {
        let paths = |mask: Json| {
            let request: v1::ApplyPoolRequest = parse(json!({ "update_mask": mask })).unwrap();
            request.update_mask.unwrap().paths
        };

        for field in DESCRIPTORS.get_message_by_name("berth.v1.Scaling").unwrap().fields() {
            let path = format!("scaling.{}", key(&field));
            assert_eq!(paths(json!([path])), [format!("scaling.{}", field.name())]);
        }
        assert_eq!(paths(json!("policy,scaling.shape.gpu_ms")), ["policy", "scaling.shape.gpu_ms"]);
        assert!(paths(json!("")).is_empty());
    }

    #[test]
    fn a_weight_can_have_a_fraction() {
        let tenant: v1::TenantSpec = parse(json!({ "weight": 0.5 })).unwrap();
        assert_eq!(tenant.weight, Some(0.5));
    }

    #[test]
    fn a_spec_has_a_tenant_only_if_it_names_one() {
        for (line, tenant) in [("", ""), ("tenant: default\n", "default")] {
            let version = berth_spec::API_VERSION;
            let text = format!(
                "apiVersion: {version}\nkind: Job\nname: a\n{line}tasks: [{{name: b, fake: {{}}}}]\n"
            );
            let request: v1::SubmitRequest = parse(json!({ "spec": text })).unwrap();
            assert_eq!(request.spec.unwrap().tenant, tenant);
        }
    }
}
