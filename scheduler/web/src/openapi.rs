//! The OpenAPI document. It is made from the routes and the `.proto` files, so it says what is served.

mod gateway_paths;
mod reply;
#[cfg(test)]
mod golden;

use std::sync::LazyLock;

use axum::http::Method;
use axum::http::header::CONTENT_TYPE;
use axum::response::IntoResponse;
use prost_reflect::{FieldDescriptor, FileDescriptor, Kind};
use serde_json::{Value, json};

use crate::response::{JSON, JSON_LINES};
use crate::rest::fields;
use crate::rest::routes::{ROUTES, Reply, Route};

pub(crate) async fn get() -> impl IntoResponse {
    static DOCUMENT: LazyLock<String> = LazyLock::new(|| document().to_string());
    ([(CONTENT_TYPE, JSON)], DOCUMENT.as_str())
}

fn document() -> Value {
    let mut paths = gateway_paths::paths();
    for route in ROUTES {
        paths[route.path][route.verb.as_str().to_lowercase()] = operation(route);
    }
    let error = plain_object(&[("code", "string"), ("message", "string"), ("status", "integer")]);
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Berth",
            "version": env!("CARGO_PKG_VERSION"),
            "description": "Times are milliseconds since 1970, CPU is in thousandths of a core, and memory is in bytes.",
        },
        "security": [{ "token": [] }, { "session": [] }],
        "paths": paths,
        "components": {
            "securitySchemes": { "token": { "type": "http", "scheme": "bearer" }, "session": gateway_paths::session_scheme() },
            "responses": { "Error": {
                "description": "`berth explain CODE` says more about an error.",
                "content": { JSON: { "schema": { "type": "object", "properties": { "error": error } } } },
            } },
        },
    })
}

fn operation(route: &Route) -> Value {
    let method = route.descriptor();
    let (mut parameters, mut in_body) = (Vec::new(), Vec::new());
    for field in fields::of(&method.input()) {
        let (name, schema) = (field.name(), schema(&field));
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
            "description": "A UUID. A second request with the same one gets the answer of the first and changes nothing.",
            "schema": { "type": "string" },
        }));
    }
    let content = match route.reply {
        Reply::One(render) => json!({ JSON: { "schema": reply::schema(&method.output(), render) } }),
        Reply::Token => json!({ JSON: { "schema": plain_object(&[("token", "string")]) } }),
        Reply::Log => json!({ JSON_LINES: { "schema": plain_object(LOG_LINE) } }),
    };
    let mut operation = json!({
        "operationId": route.method.replace('/', "_"),
        "tags": [method.parent_service().name()],
        "description": comment(&method.parent_file(), method.path()),
        "parameters": parameters,
        "responses": {
            "200": { "description": "The reply.", "content": content },
            "default": { "$ref": "#/components/responses/Error" },
        },
    });
    if !in_body.is_empty() {
        operation["requestBody"] = json!({ "content": { JSON: { "schema": object(in_body) } } });
    }
    operation
}

const LOG_LINE: &[(&str, &str)] = &[
    ("stream", "string"),
    ("offset", "integer"),
    ("next_offset", "integer"),
    ("text", "string"),
    ("gap_bytes", "integer"),
    ("complete", "boolean"),
];

fn plain_object(fields: &[(&str, &str)]) -> Value {
    let properties: Value = fields.iter().map(|(name, kind)| (*name, json!({ "type": kind }))).collect();
    json!({ "type": "object", "properties": properties })
}

fn object(fields: Vec<FieldDescriptor>) -> Value {
    let properties: Value = fields.iter().map(|field| (field.name(), schema(field))).collect();
    json!({ "type": "object", "properties": properties, "additionalProperties": false })
}

/// The schema of a field of a request.
fn schema(field: &FieldDescriptor) -> Value {
    let single = match field.kind() {
        Kind::Message(entry) if field.is_map() => {
            json!({ "type": "object", "additionalProperties": schema(&entry.map_entry_value_field()) })
        }
        Kind::Message(spec) if spec.name() == fields::SPEC => {
            json!({ "type": ["string", "object"], "title": "A spec as YAML text, or as the object of `berth schema`" })
        }
        Kind::Message(inner) => object(fields::of(&inner).collect()),
        Kind::Enum(choice) => {
            let words: Value = fields::words(&choice).into_iter().map(|(word, _)| word).collect();
            json!({ "type": "string", "enum": words })
        }
        Kind::Bool => json!({ "type": "boolean" }),
        Kind::Uint32 | Kind::Uint64 => json!({ "type": "integer", "format": "int64", "minimum": 0 }),
        _ => json!({ "type": "string" }),
    };
    let mut schema = if field.is_list() { json!({ "type": "array", "items": single }) } else { single };
    schema["description"] = comment(&field.parent_file(), field.path()).into();
    schema
}

/// The comment above a part of a `.proto` file, in one line.
fn comment(file: &FileDescriptor, path: &[i32]) -> String {
    let mut places = file.file_descriptor_proto().source_code_info.iter().flat_map(|info| &info.location);
    let text = places.find(|place| place.path == path).map_or("", |place| place.leading_comments());
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_route_has_a_method_with_the_fields_of_its_path() {
        for route in ROUTES {
            let operation = operation(route);
            let in_path =
                operation["parameters"].as_array().unwrap().iter().filter(|one| one["in"] == "path");
            assert_eq!(in_path.count(), route.path.matches('{').count(), "{}", route.path);
            let changes = route.descriptor().input().get_field_by_name(fields::KEY).is_some();
            assert!(!(changes && route.verb == Method::GET), "{}", route.path);
        }
    }

    #[test]
    fn the_document_has_the_comments_of_the_api_and_the_json_form_of_replies() {
        let list = &document()["paths"]["/v1/runs"]["get"];
        assert_eq!(list["description"], "Newest first.");
        let run = &list["responses"]["200"]["content"][JSON]["schema"]["properties"]["items"]["items"]["properties"];
        assert_eq!(run["id"]["type"], "string");
        assert_eq!(run["ended_ms"]["type"], json!(["integer", "null"]));
        assert!(run["params"]["additionalProperties"].is_object());
    }
}
