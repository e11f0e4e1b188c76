//! The wire format only grows: a field, value or method that is in the golden list and not in the descriptors was removed or
//! renumbered, and old logs and clients would read something else.

use std::collections::BTreeSet;
use std::path::Path;

use berth_proto::{json, v1};
use prost::Message;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, EnumDescriptorProto, FileDescriptorSet};
use serde_json::Value;

const GOLDEN: &str = "tests/golden/wire.txt";

#[test]
fn nothing_on_the_wire_is_removed_or_renumbered() {
    compare(GOLDEN, &listing());
}

/// Compares with a list that is kept. `UPDATE_GOLDEN=1` adds what is new, and removes nothing.
fn compare(path: &str, now: &BTreeSet<String>) {
    let golden = std::fs::read_to_string(Path::new(path)).expect("there is a list");
    let golden: BTreeSet<String> = golden.lines().map(str::to_owned).collect();
    let gone: Vec<&String> = golden.difference(now).collect();
    assert!(gone.is_empty(), "removed or renumbered, which breaks old logs and clients: {gone:#?}");
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        let text: String = now.iter().map(|line| format!("{line}\n")).collect();
        std::fs::write(path, text).expect("the list can be written");
        return;
    }
    let new: Vec<&String> = now.difference(&golden).collect();
    assert!(new.is_empty(), "new; if they are meant, run with UPDATE_GOLDEN=1: {new:#?}");
}

/// The documents of programs that read JSON, with every field there is.
#[test]
fn no_field_of_a_json_document_is_removed() {
    let mut now = BTreeSet::new();
    let attempt = v1::AttemptView { reason: Some(reason()), ..Default::default() };
    let task = v1::TaskView {
        attempts: vec![attempt],
        reason: Some(reason()),
        wait: Some(Default::default()),
        silence: Some(Default::default()),
        ..Default::default()
    };
    let step = v1::StepView {
        wait: Some(Default::default()),
        silence: Some(Default::default()),
        first_failure: Some(reason()),
        mark: Some(Default::default()),
        ..Default::default()
    };
    let run = v1::RunView {
        steps: vec![step],
        reason: Some(reason()),
        retries: Some(Default::default()),
        ..Default::default()
    };
    let job =
        v1::JobView { runs: vec![run.clone()], schedule: Some(Default::default()), ..Default::default() };
    let usage = v1::TaskUsage { usage: Some(Default::default()), ..Default::default() };
    let spec = Some(v1::PoolSpec { scaling: Some(Default::default()), ..Default::default() });
    let pool = v1::PoolView { spec, machines: vec![Default::default()], ..Default::default() };
    for (name, document) in [
        ("run", json::run(&run)),
        ("task", json::task(&task)),
        ("job", json::job(&job)),
        ("pool", json::pool(&pool)),
        ("node", json::node(&Default::default())),
        ("tenant", json::tenant(&Default::default())),
        ("queued", json::queued(&Default::default())),
        ("caller", json::caller(&Default::default())),
        ("member", json::member(&Default::default())),
        ("status", json::status(&Default::default())),
        ("notice", json::notice(&Default::default())),
        ("volume", json::volume(&Default::default())),
        ("secret", json::secret(&Default::default())),
        ("token", json::token(&Default::default())),
        ("deed", json::deed(&Default::default())),
        ("usage", json::usage(&usage)),
    ] {
        list_fields(name, &document, &mut now);
    }
    compare("tests/golden/json.txt", &now);
}

fn reason() -> v1::EndReason {
    v1::EndReason::default()
}

fn list_fields(path: &str, value: &Value, lines: &mut BTreeSet<String>) {
    match value {
        Value::Object(fields) => {
            for (name, value) in fields {
                lines.insert(format!("{path}.{name}"));
                list_fields(&format!("{path}.{name}"), value, lines);
            }
        }
        Value::Array(items) => items.iter().for_each(|item| list_fields(path, item, lines)),
        _ => {}
    }
}

#[test]
fn every_enum_begins_with_unspecified() {
    let zeros = listing();
    let zeros: Vec<&String> = zeros.iter().filter(|line| line.ends_with(" = 0")).collect();
    assert!(!zeros.is_empty());
    for zero in zeros {
        assert!(zero.contains("UNSPECIFIED"), "{zero}");
    }
}

/// A line for every field, enum value and method.
fn listing() -> BTreeSet<String> {
    let files = [berth_proto::DESCRIPTORS, berth_raft::DESCRIPTORS]
        .map(|bytes| FileDescriptorSet::decode(bytes).expect("the build wrote it"));
    let mut lines = BTreeSet::new();
    for file in files.into_iter().flat_map(|set| set.file) {
        let package = file.package().to_owned();
        for message in &file.message_type {
            list_message(&package, message, &mut lines);
        }
        for one in &file.enum_type {
            list_enum(&package, one, &mut lines);
        }
        for service in &file.service {
            for method in &service.method {
                let stream = |is: bool| if is { "stream " } else { "" };
                lines.insert(format!(
                    "rpc {package}.{}.{}({}{}) returns ({}{})",
                    service.name(),
                    method.name(),
                    stream(method.client_streaming()),
                    method.input_type(),
                    stream(method.server_streaming()),
                    method.output_type(),
                ));
            }
        }
    }
    lines
}

fn list_message(scope: &str, message: &DescriptorProto, lines: &mut BTreeSet<String>) {
    let name = format!("{scope}.{}", message.name());
    for field in &message.field {
        let kind = match field.r#type() {
            Type::Message | Type::Enum => field.type_name().to_owned(),
            scalar => format!("{scalar:?}").to_lowercase(),
        };
        let repeated = if field.label() == Label::Repeated { "repeated " } else { "" };
        lines.insert(format!("{name}.{} = {} {repeated}{kind}", field.name(), field.number()));
    }
    for inner in &message.nested_type {
        list_message(&name, inner, lines);
    }
    for inner in &message.enum_type {
        list_enum(&name, inner, lines);
    }
}

fn list_enum(scope: &str, one: &EnumDescriptorProto, lines: &mut BTreeSet<String>) {
    for value in &one.value {
        lines.insert(format!("{scope}.{}.{} = {}", one.name(), value.name(), value.number()));
    }
}
