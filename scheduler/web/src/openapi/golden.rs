//! Tests of the files that list the API. `UPDATE_GOLDEN=1` writes them anew.

use std::collections::{BTreeMap, BTreeSet};
use std::{env, fs};

use prost_reflect::{EnumDescriptor, FieldDescriptor, Kind, MessageDescriptor, MethodDescriptor};

use super::{comment, document};
use crate::rest::routes::{DESCRIPTORS, ROUTES};

const PATHS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/paths.txt");
const REFERENCE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/methods.md");

const INTRODUCTION: &str = "# Methods and paths

All methods of the gRPC package `berth.v1` with their paths in REST, made from the `.proto` files and the routes. [The API](../api.md) says how to call them.
The types are those of gRPC. [REST](../page.md#rest) has a form of its own in JSON, which each server describes at `/v1/openapi.json`.
";

#[test]
fn no_path_is_ever_removed() {
    let mut served = BTreeSet::new();
    for (path, verbs) in document()["paths"].as_object().unwrap() {
        served.extend(
            verbs.as_object().unwrap().keys().map(|verb| format!("{path} {}\n", verb.to_uppercase())),
        );
    }
    for promised in fs::read_to_string(PATHS).unwrap().split_inclusive('\n') {
        assert!(served.contains(promised), "clients still need {promised}");
    }
    compare(PATHS, &served.into_iter().collect::<String>());
}

#[test]
fn the_reference_has_the_present_methods() {
    let (mut page, mut types) = (INTRODUCTION.to_owned(), Types::default());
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
    assert!(fs::read_to_string(path).unwrap() == text, "{path} is stale: run this with UPDATE_GOLDEN=1");
}

fn method(method: &MethodDescriptor, types: &mut Types) -> String {
    let name = format!("{}/{}", method.parent_service().name(), method.name());
    let mut text = format!("\n### {name}\n");
    let routes = ROUTES.iter().filter(|route| route.method == name);
    text.extend(routes.map(|route| format!("\n`{} {}`\n", route.verb, route.path)));
    text += &paragraph(&comment(&method.parent_file(), method.path()));
    text += &types
        .fields(if method.is_client_streaming() { "stream of requests" } else { "request" }, &method.input());
    text + &types
        .fields(if method.is_server_streaming() { "stream of replies" } else { "reply" }, &method.output())
}

/// The messages and enums that fields have named so far.
#[derive(Default)]
struct Types {
    sections: BTreeMap<String, String>,
}

impl Types {
    fn fields(&mut self, title: &str, message: &MessageDescriptor) -> String {
        let said = |path: &[i32]| comment(&message.parent_file(), path);
        let rows: String = message
            .fields()
            .map(|field| row(field.name(), &self.shape(&field), &said(field.path())))
            .collect();
        let head = if rows.is_empty() {
            String::new()
        } else {
            format!("\n| {title} | type | meaning |\n|---|---|---|\n")
        };
        paragraph(&said(message.path())) + &head + &rows
    }

    fn shape(&mut self, field: &FieldDescriptor) -> String {
        let single = match field.kind() {
            Kind::Message(entry) if field.is_map() => {
                format!("map to {}", self.shape(&entry.map_entry_value_field()))
            }
            Kind::Message(message) => self.link(message.full_name(), |types| types.fields("field", &message)),
            Kind::Enum(choice) => self.link(choice.full_name(), |_| values(&choice)),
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
            // A type may contain itself.
            self.sections.insert(name.to_owned(), String::new());
            let text = describe(self);
            self.sections.insert(name.to_owned(), text);
        }
        format!("[{name}](#type-{})", name.to_lowercase().replace('.', ""))
    }
}

fn values(choice: &EnumDescriptor) -> String {
    let said = |path: &[i32]| comment(&choice.parent_file(), path);
    let rows: String = choice
        .values()
        .map(|value| row(value.name(), &value.number().to_string(), &said(value.path())))
        .collect();
    format!("{}\n| value | number | meaning |\n|---|---|---|\n{rows}", paragraph(&said(choice.path())))
}

fn row(name: &str, kind: &str, meaning: &str) -> String {
    format!("| `{name}` | {kind} | {} |\n", meaning.replace('|', "\\|"))
}

fn paragraph(text: &str) -> String {
    if text.is_empty() { String::new() } else { format!("\n{text}\n") }
}
