//! Generates the OpenAPI document from the route table and the `.proto` files, so it always matches the
//! served API.

mod gateway_paths;
#[cfg(test)]
mod golden;

use std::sync::LazyLock;

use axum::http::Method;
use axum::http::header::CONTENT_TYPE;
use axum::response::IntoResponse;
use berth_json::{Schemas, TimeType, description, enum_values, key};
use prost_reflect::{FieldDescriptor, Kind};
use serde_json::{Value, json};

use crate::response::{BINARY, JSON, JSON_LINES};
use crate::rest::routes::{ROUTES, Reply, Route};
use crate::rest::{fields, prometheus};

pub(crate) async fn get() -> impl IntoResponse {
    static DOCUMENT: LazyLock<String> = LazyLock::new(|| document().to_string());
    ([(CONTENT_TYPE, JSON)], DOCUMENT.as_str())
}

/// Returns the OpenAPI document of the REST API.
pub fn document() -> Value {
    let mut schemas = Schemas::default();
    let mut paths = gateway_paths::paths(&mut schemas);
    for route in ROUTES {
        paths[route.path][route.verb.as_str().to_lowercase()] = operation(route, &mut schemas);
    }

    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Berth",
            "version": env!("CARGO_PKG_VERSION"),
            "description": "Timestamps are Unix time in milliseconds, CPU is in millicores, and memory is in bytes.",
        },
        "security": [{ "token": [] }, { "session": [] }],
        "paths": paths,
        "components": {
            "schemas": schemas.into_components(),
            "securitySchemes": { "token": { "type": "http", "scheme": "bearer" }, "session": gateway_paths::session_scheme() },
            "responses": { "Error": {
                "description": "An error. Run `berth explain CODE` for details.",
                "content": { JSON: { "schema": error_body() } },
            } },
        },
    })
}

fn operation(route: &Route, schemas: &mut Schemas) -> Value {
    let method = route.descriptor();

    // A field is a path parameter if the route names it. The others go into the body, if the verb has one.
    let mut parameters = Vec::new();
    let mut in_body = Vec::new();
    for field in fields::settable(&method.input()) {
        let name = key(&field);
        let schema = schema(&field);
        if route.path.contains(&format!("{{{name}}}")) {
            parameters.push(json!({ "name": name, "in": "path", "required": true, "schema": schema }));
        } else if [Method::GET, Method::DELETE].contains(&route.verb) {
            parameters.push(json!({ "name": name, "in": "query", "explode": false, "schema": schema }));
        } else {
            in_body.push(field);
        }
    }

    if method.input().get_field_by_name(fields::KEY).is_some() && !matches!(route.reply, Reply::Token) {
        parameters.push(json!({
            "name": "Idempotency-Key",
            "in": "header",
            "description": "A UUID. Repeating a request with the same key returns the original response and has no \
             further effect.",
            "schema": { "type": "string" },
        }));
    }

    let content = match route.reply {
        Reply::Message => json!({ JSON: { "schema": schemas.describe(&method.output()) } }),
        Reply::Token => json!({ JSON: { "schema": plain_object(&[("token", "string")]) } }),
        Reply::Files => json!({ JSON: { "schema": file_listing(schemas) }, BINARY: {} }),
        Reply::Targets => json!({ JSON: { "schema": prometheus::targets_schema() } }),
        Reply::Metrics => json!({ prometheus::TEXT_FORMAT: {} }),
        Reply::Log => json!({ JSON_LINES: { "schema": log_line() } }),
    };

    let mut operation = json!({
        "operationId": route.method.replace('/', "_"),
        "tags": [method.parent_service().name()],
        "description": description(&method.parent_file(), method.path(), &method.options()),
        "parameters": parameters,
        "responses": {
            "200": { "description": "Success.", "content": content },
            "default": { "$ref": "#/components/responses/Error" },
        },
    });
    if !in_body.is_empty() {
        operation["requestBody"] = json!({ "content": { JSON: { "schema": object(in_body) } } });
    }
    operation
}

/// Returns the schema of an error response.
fn error_body() -> Value {
    let mut violation = plain_object(&[("path", "string"), ("code", "string"), ("message", "string")]);
    violation["properties"]["help"] = json!({ "type": ["string", "null"] });

    let properties = json!({
        "code": { "type": "string" },
        "message": { "type": "string" },
        "status": { "type": "integer", "description": "The HTTP status code." },
        "errors": {
            "type": ["array", "integer"],
            "items": violation,
            "description": "The invalid fields of the request or, if `diagnostics` is present, the number of \
             errors in that list.",
        },
        "idempotency_key": {
            "type": "string",
            "description": "Present if the outcome is unknown. Retry the request with this key.",
        },
        "diagnostics": {
            "type": "array",
            "items": diagnostic(),
            "description": "Present if a spec is invalid. Lists its errors and warnings in source order.",
        },
        "file": { "type": "string", "description": "The name of the document that `diagnostics` refers to." },
        "warnings": { "type": "integer", "description": "The number of warnings in `diagnostics`." },
        "unlisted": { "type": "integer", "description": "A lower bound on the number of omitted diagnostics." },
    });

    let required = ["code", "message", "status"];
    let error = json!({ "type": "object", "required": required, "properties": properties });
    json!({ "type": "object", "required": ["error"], "properties": { "error": error } })
}

/// Returns the schema of one error or warning in a spec.
fn diagnostic() -> Value {
    let with_span = |strings: &[&str]| {
        let mut fields = vec![("line", "integer"), ("column", "integer"), ("length", "integer")];
        fields.extend(strings.iter().map(|name| (*name, "string")));
        plain_object(&fields)
    };

    let mut schema = with_span(&["code", "severity", "message", "path"]);
    schema["properties"]["why"] = json!({ "type": "array", "items": { "type": "string" } });
    schema["properties"]["help"] = json!({ "type": ["string", "null"] });
    schema["properties"]["related"] = json!({ "type": "array", "items": with_span(&["label"]) });
    schema
}

fn file_listing(schemas: &mut Schemas) -> Value {
    let entry =
        berth_json::DESCRIPTORS.get_message_by_name("berth.v1.FileEntry").expect("the message exists");
    let mut schema = plain_object(&[("truncated", "boolean")]);
    schema["properties"]["items"] = json!({ "type": "array", "items": schemas.describe(&entry) });
    schema
}

/// Returns the schema of one line of a log response.
fn log_line() -> Value {
    let mut schema = plain_object(&[
        ("stream", "string"),
        ("offset", "integer"),
        ("next_offset", "integer"),
        ("text", "string"),
        ("gap_bytes", "integer"),
        ("complete", "boolean"),
    ]);
    schema["properties"]["written_ms"] = json!({
        "type": ["integer", "null"],
        "description": "When the text was written, by the node's clock. Null unless `times` was set.",
    });
    schema
}

fn plain_object(fields: &[(&str, &str)]) -> Value {
    let properties: Value = fields.iter().map(|(name, kind)| (*name, json!({ "type": kind }))).collect();
    json!({ "type": "object", "properties": properties })
}

fn object(fields: Vec<FieldDescriptor>) -> Value {
    let properties: Value = fields.iter().map(|field| (key(field), schema(field))).collect();
    json!({ "type": "object", "properties": properties, "additionalProperties": false })
}

/// Returns the JSON Schema of a request field.
fn schema(field: &FieldDescriptor) -> Value {
    let single = match field.kind() {
        Kind::Message(entry) if field.is_map() => {
            json!({ "type": "object", "additionalProperties": schema(&entry.map_entry_value_field()) })
        }
        Kind::Message(spec) if spec.name() == fields::SPEC => {
            let title = "A job spec, as a YAML string or as an object that matches `berth schema`";
            json!({ "type": ["string", "object"], "title": title })
        }
        Kind::Message(mask) if mask.name() == fields::MASK => {
            let title = "Paths, as a list or separated by commas";
            json!({ "type": ["array", "string"], "items": { "type": "string" }, "title": title })
        }
        Kind::Message(inner) if TimeType::of(field).is_none() => object(fields::settable(&inner).collect()),
        Kind::Enum(enumeration) => {
            let names: Value = enum_values(&enumeration).into_iter().map(|(word, _)| word).collect();
            json!({ "type": "string", "enum": names })
        }
        Kind::Bool => json!({ "type": "boolean" }),
        Kind::Double => json!({ "type": "number" }),
        // The remaining messages are times.
        Kind::Uint32 | Kind::Uint64 | Kind::Message(_) => {
            json!({ "type": "integer", "format": "int64", "minimum": 0 })
        }
        _ => json!({ "type": "string" }),
    };

    let mut schema = if field.is_list() { json!({ "type": "array", "items": single }) } else { single };
    schema["description"] = description(&field.parent_file(), field.path(), &field.options()).into();
    schema
}

#[cfg(test)]
mod tests {
    use berth_proto::v1::JsonOptions;

    use super::*;

    #[test]
    fn path_parameters_match_request_fields() {
        for route in ROUTES {
            let operation = operation(route, &mut Schemas::default());
            let parameters = operation["parameters"].as_array().unwrap();
            let in_path = parameters.iter().filter(|parameter| parameter["in"] == "path");
            assert_eq!(in_path.count(), route.path.matches('{').count(), "{}", route.path);

            let is_write = route.descriptor().input().get_field_by_name(fields::KEY).is_some();
            assert!(!(is_write && route.verb == Method::GET), "{}", route.path);
        }
    }

    /// Requests support fewer types and `(json)` options than responses.
    #[test]
    fn request_fields_have_supported_types_and_are_not_flattened() {
        let option = berth_json::DESCRIPTORS.get_extension_by_name("berth.v1.json").unwrap();
        let mut messages: Vec<_> = ROUTES.iter().map(|route| route.descriptor().input()).collect();
        while let Some(message) = messages.pop() {
            for field in fields::settable(&message) {
                let options = field.options().get_extension(&option).as_message().unwrap().transcode_to();
                let JsonOptions { flatten, .. } = options.unwrap();
                assert!(!flatten, "{}", field.full_name());
                match field.kind() {
                    Kind::Message(_) if TimeType::of(&field).is_some() => {}
                    Kind::Message(inner) if inner.name() == fields::SPEC => {}
                    Kind::Message(inner) => messages.push(inner),
                    Kind::String
                    | Kind::Bool
                    | Kind::Uint32
                    | Kind::Uint64
                    | Kind::Double
                    | Kind::Enum(_) => {}
                    other => panic!("{} has the unsupported type {other:?}", field.full_name()),
                }
            }
        }
    }

    #[test]
    fn unstable_methods_and_fields_are_marked() {
        let document = document();
        let is_marked =
            |element: &Value| element["description"].as_str().unwrap().starts_with("**Unstable.**");
        assert!(is_marked(&document["paths"]["/v1/upgrade"]["get"]));
        assert!(is_marked(&document["components"]["schemas"]["StatusReply"]["properties"]["state_hash"]));
        assert!(!is_marked(&document["paths"]["/v1/runs"]["get"]));
    }

    #[test]
    fn document_includes_proto_comments_and_response_schemas() {
        let document = document();
        let resolve = |schema: &Value| document.pointer(&schema["$ref"].as_str().unwrap()[1..]).unwrap();
        let list = &document["paths"]["/v1/runs"]["get"];
        assert_eq!(list["description"], "Lists runs, newest first.");

        let page = resolve(&list["responses"]["200"]["content"][JSON]["schema"]);
        let run = &resolve(&page["properties"]["items"]["items"])["properties"];
        assert_eq!(run["id"]["type"], "string");
        assert_eq!(run["version"]["description"], "The job version.");
        assert_eq!(run["ended_ms"]["type"], json!(["integer", "null"]));
        assert!(run["params"]["additionalProperties"].is_object());
    }
}
