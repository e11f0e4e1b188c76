//! Golden tests for the list of REST paths and the method reference. Run with `UPDATE_GOLDEN=1` to regenerate
//! them.

use std::collections::{BTreeMap, BTreeSet};
use std::{env, fs};

use berth_json::{DESCRIPTORS, comment};
use prost_reflect::{EnumDescriptor, FieldDescriptor, Kind, MessageDescriptor, MethodDescriptor};

use super::document;
use crate::rest::routes::ROUTES;

const PATHS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/paths.txt");
const REFERENCE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/methods.md");

const INTRODUCTION: &str = "# gRPC methods and REST paths

This page lists every method in the gRPC package `berth.v1` with its REST path. It is generated from the `.proto` files and the route table. See the [API reference](api.md) for how to call them.
The types shown are protobuf types. The [REST API](../guides/web-ui.md#rest-api) maps them to JSON as defined in `json.proto`, and each server describes the result at `/v1/openapi.json`.
";

#[test]
fn paths_are_never_removed() {
    let mut served = BTreeSet::new();
    for (path, methods) in document()["paths"].as_object().unwrap() {
        served.extend(
            methods.as_object().unwrap().keys().map(|verb| format!("{path} {}\n", verb.to_uppercase())),
        );
    }
    for published in fs::read_to_string(PATHS).unwrap().split_inclusive('\n') {
        assert!(served.contains(published), "removing this path would break clients: {published}");
    }
    compare(PATHS, &served.into_iter().collect::<String>());
}

#[test]
fn method_reference_is_up_to_date() {
    let mut page = INTRODUCTION.to_owned();
    let mut types = Types::default();
    let mut services: Vec<_> =
        DESCRIPTORS.services().filter(|service| service.package_name() == "berth.v1").collect();
    services.sort_by(|one, other| one.name().cmp(other.name()));
    for service in services {
        page += &format!(
            "\n## {}\n{}",
            service.name(),
            paragraph(&comment(&service.parent_file(), service.path()))
        );
        page.extend(service.methods().map(|one| method(&one, &mut types)));
    }
    page += "\n## Types\n";
    page.extend(types.sections.iter().map(|(name, text)| format!("\n### type {name}\n{text}")));
    compare(REFERENCE, &page);
}

fn compare(path: &str, text: &str) {
    if env::var_os("UPDATE_GOLDEN").is_some() {
        fs::write(path, text).unwrap();
    }
    assert!(fs::read_to_string(path).unwrap() == text, "{path} is out of date; rerun with UPDATE_GOLDEN=1");
}

fn method(method: &MethodDescriptor, types: &mut Types) -> String {
    let name = format!("{}/{}", method.parent_service().name(), method.name());
    let mut text = format!("\n### {name}\n");
    let routes = ROUTES.iter().filter(|route| route.method == name);
    text.extend(routes.map(|route| format!("\n`{} {}`\n", route.verb, route.path)));
    text += &paragraph(&comment(&method.parent_file(), method.path()));
    text += &types
        .fields(if method.is_client_streaming() { "Request stream" } else { "Request" }, &method.input());
    text + &types
        .fields(if method.is_server_streaming() { "Response stream" } else { "Response" }, &method.output())
}

/// The messages and enums referenced so far.
#[derive(Default)]
struct Types {
    sections: BTreeMap<String, String>,
}

impl Types {
    fn fields(&mut self, title: &str, message: &MessageDescriptor) -> String {
        let doc = |path: &[i32]| comment(&message.parent_file(), path);
        let rows: String = message
            .fields()
            .map(|field| row(field.name(), &self.field_type(&field), &doc(field.path())))
            .collect();
        let head = if rows.is_empty() {
            String::new()
        } else {
            format!("\n| {title} | Type | Description |\n|---|---|---|\n")
        };
        paragraph(&doc(message.path())) + &head + &rows
    }

    fn field_type(&mut self, field: &FieldDescriptor) -> String {
        let single = match field.kind() {
            Kind::Message(entry) if field.is_map() => {
                format!("map to {}", self.field_type(&entry.map_entry_value_field()))
            }
            Kind::Message(message) => self.link(message.full_name(), |types| types.fields("Field", &message)),
            Kind::Enum(enumeration) => self.link(enumeration.full_name(), |_| values(&enumeration)),
            scalar => format!("{scalar:?}"),
        };
        match field.containing_oneof() {
            Some(_) if field.field_descriptor_proto().proto3_optional() => format!("optional {single}"),
            Some(group) => format!("{single}, one of `{}`", group.name()),
            None if field.is_list() => format!("list of {single}"),
            None => single,
        }
    }

    fn link(&mut self, full_name: &str, describe: impl FnOnce(&mut Types) -> String) -> String {
        let name = full_name.trim_start_matches("berth.v1.");
        if !self.sections.contains_key(name) {
            // Insert a placeholder first, because types can be recursive.
            self.sections.insert(name.to_owned(), String::new());
            let text = describe(self);
            self.sections.insert(name.to_owned(), text);
        }
        format!("[{name}](#type-{})", name.to_lowercase().replace('.', ""))
    }
}

fn values(enumeration: &EnumDescriptor) -> String {
    let doc = |path: &[i32]| comment(&enumeration.parent_file(), path);
    let rows: String = enumeration
        .values()
        .map(|value| row(value.name(), &value.number().to_string(), &doc(value.path())))
        .collect();
    format!(
        "{}\n| Value | Number | Description |\n|---|---|---|\n{rows}",
        paragraph(&doc(enumeration.path()))
    )
}

fn row(name: &str, kind: &str, description: &str) -> String {
    format!("| `{name}` | {kind} | {} |\n", description.replace('|', "\\|"))
}

fn paragraph(text: &str) -> String {
    if text.is_empty() { String::new() } else { format!("\n{text}\n") }
}
