//! Golden tests for the list of REST paths and the method reference. Run with `UPDATE_GOLDEN=1` to regenerate
//! them.
//!
//! The first test fails if a path in `tests/paths.txt` is no longer served, even when regenerating. The
//! second renders `docs/reference/methods.md` from the protobuf descriptors and the route table. The rest of
//! this file is that renderer: a section for each method, followed by one for each type that the methods
//! refer to.

use std::collections::{BTreeMap, BTreeSet};
use std::{env, fs};

use berth_json::{DESCRIPTORS, comment, description};
use prost_reflect::{
    EnumDescriptor, FieldDescriptor, FileDescriptor, Kind, MessageDescriptor, MethodDescriptor,
};

use super::document;
use crate::rest::routes::ROUTES;

const PATHS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/paths.txt");
const REFERENCE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/methods.md");

const INTRODUCTION: &str = "# gRPC methods and REST paths

This page lists every method in the gRPC package `berth.v1` with its REST path. It is generated from the `.proto` files and the route table. See the [API reference](api.md) for how to call them.
The types shown are protobuf types. The [REST API](../guides/web-ui.md#rest-api) maps them to JSON as defined in `json.proto`, and each server describes the result at `/v1/openapi.json`.
A `JobSpec` is what `Jobs/Parse` makes of a [spec](spec.md), so its types link to their `.proto` files.
`Timestamp`, `Duration` and `FieldMask` are the well-known types of `google.protobuf`. A later version may change or remove what is marked as unstable, with an upgrade step in the changelog.

A field that is listed without a type is one of these:

- `idempotency_key` (bytes): Up to 128 optional bytes that the caller chooses. A retry with the same key returns the original response. A retry without a key can apply the request twice.
- `page_size` (uint32): The maximum number of results per page, which is at most 1,000 and defaults to 100.
- `page_token` (string): The previous response's `next_page_token`, or empty for the first page.
- `next_page_token` (string): Empty on the last page.
- `stale_ok` (bool): Lets any member respond from its local state, without contacting the leader.
- `as_of_index` (uint64): The log index of the state that was read.
- `index` (uint64): The log index at which the change was applied.
";

/// The name, type and comment of each field that the introduction describes.
const COMMON_FIELDS: [(&str, &str, &str); 7] = [
    ("idempotency_key", "bytes", "Optional. Up to 128 bytes that make the request safe to retry."),
    ("page_size", "uint32", "Maximum number of results per page. At most 1,000; defaults to 100."),
    (
        "page_token",
        "string",
        "The previous response's `next_page_token`. If empty, the first page is returned.",
    ),
    ("next_page_token", "string", "Empty on the last page."),
    ("stale_ok", "bool", ""),
    ("as_of_index", "uint64", ""),
    ("index", "uint64", ""),
];
/// The files whose types repeat the spec reference.
const SPEC_FILES: [&str; 2] = ["berth/v1/job_spec.proto", "berth/v1/service_spec.proto"];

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

/// Stability is marked per method, so a new method of an unstable service would be promised by accident.
#[test]
fn unstable_services_have_no_stable_method() {
    let names =
        ["History", "Keys", "Lineage", "Operator", "Placement", "Recovery", "Search", "Tasks", "Upgrades"];
    for name in names {
        let service = DESCRIPTORS.get_service_by_name(&format!("berth.v1.{name}")).unwrap();
        for method in service.methods() {
            let text = description(&method.parent_file(), method.path(), &method.options());
            assert!(text.starts_with("**Unstable.**"), "{} needs `unstable_method`", method.full_name());
        }
    }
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
    text += &paragraph(&description(&method.parent_file(), method.path(), &method.options()));

    let request_title = if method.is_client_streaming() { "Request stream" } else { "Request" };
    let response_title = if method.is_server_streaming() { "Response stream" } else { "Response" };
    text += &types.payload(request_title, &method.input());
    text += &types.payload(response_title, &method.output());
    text
}

/// The messages and enums referenced so far.
#[derive(Default)]
struct Types {
    sections: BTreeMap<String, String>,
}

impl Types {
    /// Describes a request or a response. A larger one that several methods share is described once, as a type.
    fn payload(&mut self, title: &str, message: &MessageDescriptor) -> String {
        let uses = |method: &MethodDescriptor| method.input() == *message || method.output() == *message;
        let users: usize = DESCRIPTORS.services().map(|service| service.methods().filter(uses).count()).sum();
        if users > 1 && message.fields().count() > 2 {
            format!("\n**{title}:** {}\n", self.message_link(message))
        } else {
            self.fields(title, message)
        }
    }

    fn fields(&mut self, title: &str, message: &MessageDescriptor) -> String {
        let file = message.parent_file();
        let items = message.fields().map(|field| {
            item(field.name(), &self.field_type(&field), description(&file, field.path(), &field.options()))
        });
        paragraph(&comment(&file, message.path())) + &list(title, items)
    }

    fn field_type(&mut self, field: &FieldDescriptor) -> String {
        let single = match field.kind() {
            Kind::Message(entry) if field.is_map() => {
                format!("map to {}", self.field_type(&entry.map_entry_value_field()))
            }
            Kind::Message(message) if message.package_name() == "google.protobuf" => {
                message.name().to_owned()
            }
            Kind::Message(message) => self.message_link(&message),
            Kind::Enum(enumeration) => {
                self.link(&enumeration.parent_file(), enumeration.full_name(), |_| values(&enumeration))
            }
            scalar => format!("{scalar:?}"),
        };

        match field.containing_oneof() {
            Some(_) if field.field_descriptor_proto().proto3_optional() => format!("optional {single}"),
            Some(group) => format!("{single}, one of `{}`", group.name()),
            None if field.is_list() => format!("list of {single}"),
            None => single,
        }
    }

    fn message_link(&mut self, message: &MessageDescriptor) -> String {
        self.link(&message.parent_file(), message.full_name(), |types| types.fields("Fields", message))
    }

    /// Returns a Markdown link to a type. On its first use, `describe` writes the section that it points to.
    fn link(
        &mut self,
        file: &FileDescriptor,
        full_name: &str,
        describe: impl FnOnce(&mut Types) -> String,
    ) -> String {
        let name = full_name.trim_start_matches("berth.v1.");
        if SPEC_FILES.contains(&file.name()) {
            return format!("[{name}](../../proto/api/proto/{})", file.name());
        }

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
    let file = enumeration.parent_file();
    let items = enumeration.values().map(|value| {
        item(value.name(), &value.number().to_string(), description(&file, value.path(), &value.options()))
    });
    paragraph(&comment(&file, enumeration.path())) + &list("Values", items)
}

/// A field or an enum value.
struct Item {
    label: String,
    description: String,
}

fn item(name: &str, kind: &str, description: String) -> Item {
    if COMMON_FIELDS.contains(&(name, kind, description.as_str())) {
        Item { label: format!("`{name}`"), description: String::new() }
    } else {
        Item { label: format!("`{name}` ({kind})"), description }
    }
}

/// Lists the items without a description on one line, and each of the others on its own.
fn list(title: &str, items: impl Iterator<Item = Item>) -> String {
    let mut lines = Vec::new();
    let mut undescribed = Vec::new();
    for Item { label, description } in items {
        if description.is_empty() {
            undescribed.push(label);
        } else {
            lines.push(format!("{label}: {description}"));
        }
    }
    if !undescribed.is_empty() {
        lines.insert(0, undescribed.join(", "));
    }

    match lines.as_slice() {
        [] => String::new(),
        [line] => format!("\n**{title}:** {line}\n"),
        _ => format!("\n**{title}:**\n\n- {}\n", lines.join("\n- ")),
    }
}

fn paragraph(text: &str) -> String {
    if text.is_empty() { String::new() } else { format!("\n{text}\n") }
}
