//! Compatibility tests. A field, enum value or method that is in the golden file but not in the descriptors
//! was removed or renumbered, which would break old logs and clients.

use std::collections::BTreeSet;
use std::path::Path;

use prost::Message;
use prost_types::descriptor_proto::ReservedRange;
use prost_types::enum_descriptor_proto::EnumReservedRange;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{
    DescriptorProto, EnumDescriptorProto, EnumValueDescriptorProto, FieldDescriptorProto,
    FileDescriptorProto, FileDescriptorSet,
};

const GOLDEN: &str = "tests/golden/wire.txt";
const PYTHON_DESCRIPTORS: &str = "../sdk/python/api.binpb";

#[test]
fn wire_format_is_backward_compatible() {
    compare(GOLDEN, &listing());
}

/// Compares `current` with a golden file. `UPDATE_GOLDEN=1` adds new entries but never removes any.
fn compare(path: &str, current: &BTreeSet<String>) {
    let golden = std::fs::read_to_string(Path::new(path)).expect("cannot read the golden file");
    let golden: BTreeSet<String> = golden.lines().map(str::to_owned).collect();
    let removed: Vec<&String> = golden.difference(current).collect();
    assert!(removed.is_empty(), "removed or renumbered, which breaks old logs and clients: {removed:#?}");
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        let text: String = current.iter().map(|line| format!("{line}\n")).collect();
        std::fs::write(path, text).expect("cannot write the golden file");
        return;
    }
    let new: Vec<&String> = current.difference(&golden).collect();
    assert!(new.is_empty(), "new entries; if they are intended, run with UPDATE_GOLDEN=1: {new:#?}");
}

/// The Python SDK has a copy of the public API's descriptors, so that it builds from its own directory.
#[test]
fn python_sdk_has_current_descriptors() {
    let mut set = FileDescriptorSet::decode(berth_proto::DESCRIPTORS).unwrap();
    set.file.retain(|file| matches!(file.package(), "berth.v1" | "google.protobuf"));
    for file in &mut set.file {
        file.source_code_info = None;
    }
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        std::fs::write(PYTHON_DESCRIPTORS, set.encode_to_vec()).unwrap();
    }
    let is_current = std::fs::read(PYTHON_DESCRIPTORS).unwrap() == set.encode_to_vec();
    assert!(is_current, "{PYTHON_DESCRIPTORS} is out of date; run with UPDATE_GOLDEN=1");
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

/// Without unexplained gaps, the next free number is always the one after the highest.
#[test]
fn numbers_have_no_gaps_unless_reserved() {
    for file in own_files() {
        let gaps = find_gaps(&file.message_type, &file.enum_type);
        assert!(gaps.is_empty(), "{} skips numbers that are not `reserved`: {gaps:?}", file.name());
    }
}

/// The reserved range from 1 to 2 includes 2 in an enum but not in a message, so the first gaps differ.
#[test]
fn finds_gaps_next_to_reserved_numbers() {
    let inner = EnumDescriptorProto {
        name: Some("Inner".to_owned()),
        value: vec![EnumValueDescriptorProto { number: Some(4), ..Default::default() }],
        reserved_range: vec![EnumReservedRange { start: Some(1), end: Some(2) }],
        ..Default::default()
    };
    let outer = DescriptorProto {
        name: Some("Outer".to_owned()),
        field: vec![FieldDescriptorProto { number: Some(3), ..Default::default() }],
        reserved_range: vec![ReservedRange { start: Some(1), end: Some(2) }],
        enum_type: vec![inner],
        ..Default::default()
    };

    assert_eq!(find_gaps(&[outer], &[]), [("Outer", 2), ("Inner", 3)]);
}

/// Returns the name and the first skipped number of each type that has a gap, including nested types.
fn find_gaps<'a>(messages: &'a [DescriptorProto], enums: &'a [EnumDescriptorProto]) -> Vec<(&'a str, i32)> {
    let mut gaps = Vec::new();
    for message in messages {
        let used = message.field.iter().map(|field| field.number());
        let reserved = message.reserved_range.iter().flat_map(|range| range.start()..range.end());
        gaps.extend(first_gap(used.chain(reserved)).map(|number| (message.name(), number)));
        gaps.extend(find_gaps(&message.nested_type, &message.enum_type));
    }

    for descriptor in enums {
        let used = descriptor.value.iter().map(|value| value.number());
        // Unlike those of a message, an enum's ranges include their end.
        let reserved = descriptor.reserved_range.iter().flat_map(|range| range.start()..=range.end());
        gaps.extend(first_gap(used.chain(reserved)).map(|number| (descriptor.name(), number)));
    }
    gaps
}

fn first_gap(numbers: impl Iterator<Item = i32>) -> Option<i32> {
    let numbers: BTreeSet<i32> = numbers.collect();
    let highest = *numbers.last()?;
    (1..highest).find(|number| !numbers.contains(number))
}

/// Returns the descriptors of all of Berth's `.proto` files.
fn own_files() -> impl Iterator<Item = FileDescriptorProto> {
    let sets = [berth_proto::DESCRIPTORS, berth_raft::DESCRIPTORS]
        .map(|bytes| FileDescriptorSet::decode(bytes).expect("the build script wrote valid descriptors"));
    sets.into_iter().flat_map(|set| set.file).filter(|file| file.package() != "google.protobuf")
}

/// Returns one line per field, enum value and method.
fn listing() -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    for file in own_files() {
        let package = file.package().to_owned();
        for message in &file.message_type {
            list_message(&package, message, &mut lines);
        }
        for descriptor in &file.enum_type {
            list_enum(&package, descriptor, &mut lines);
        }
        for service in &file.service {
            for method in &service.method {
                let stream = |streaming: bool| if streaming { "stream " } else { "" };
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

fn list_enum(scope: &str, descriptor: &EnumDescriptorProto, lines: &mut BTreeSet<String>) {
    for value in &descriptor.value {
        lines.insert(format!("{scope}.{}.{} = {}", descriptor.name(), value.name(), value.number()));
    }
}
