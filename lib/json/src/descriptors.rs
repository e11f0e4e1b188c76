//! Access to the protobuf descriptors of the API.

use std::sync::LazyLock;

use berth_proto::spelling;
use prost::{Message, Name};
use prost_reflect::{DescriptorPool, DynamicMessage, EnumDescriptor, FileDescriptor, MessageDescriptor};

/// All of Berth's messages and services, with their comments and options.
pub static DESCRIPTORS: LazyLock<DescriptorPool> = LazyLock::new(|| {
    DescriptorPool::decode(berth_proto::DESCRIPTORS).expect("the descriptors are validated at build time")
});

/// The JSON name of an enum value that is unspecified, or that a newer release added.
pub(crate) const UNKNOWN: &str = "unknown";

pub(crate) fn descriptor_of<M: Name>() -> MessageDescriptor {
    DESCRIPTORS.get_message_by_name(&M::full_name()).expect("the message was generated from the descriptors")
}

pub(crate) fn to_dynamic<M: Name>(message: &M) -> DynamicMessage {
    DynamicMessage::decode(descriptor_of::<M>(), message.encode_to_vec().as_slice())
        .expect("a generated message matches its descriptor")
}

pub(crate) fn from_dynamic<M: Message + Default>(message: &DynamicMessage) -> M {
    message.transcode_to().expect("the message was decoded with this type's descriptor")
}

/// Returns an enum's JSON names and numbers, such as `failed` for `RUN_STATUS_FAILED`. The unspecified value
/// is left out.
pub fn enum_values(enumeration: &EnumDescriptor) -> Vec<(String, i32)> {
    let numbers = enumeration.values().map(|value| value.number());
    numbers.filter_map(|number| Some((enum_name(enumeration, number)?, number))).collect()
}

/// Returns the JSON name of an enum value, or `None` if it is unspecified or unknown.
pub(crate) fn enum_name(enumeration: &EnumDescriptor, number: i32) -> Option<String> {
    let unspecified = enumeration.default_value();
    let value = enumeration.get_value(number).filter(|value| *value != unspecified)?;
    Some(spelling::of(value.name(), unspecified.name()))
}

/// Returns the leading comment of the element at `path` in a `.proto` file, as a single line.
pub fn comment(file: &FileDescriptor, path: &[i32]) -> String {
    let mut locations = file.file_descriptor_proto().source_code_info.iter().flat_map(|info| &info.location);
    let text =
        locations.find(|location| location.path == path).map_or("", |location| location.leading_comments());
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Returns the [`comment`] of a method, field or enum value, after a notice if its `options` mark it as
/// unstable. See `stability.proto`.
pub fn description(file: &FileDescriptor, path: &[i32], options: &DynamicMessage) -> String {
    let text = comment(file, path);
    let is_unstable = options.extensions().any(|(option, value)| {
        option.full_name().starts_with("berth.v1.unstable_") && value.as_bool() == Some(true)
    });
    if !is_unstable {
        return text;
    }

    format!("**Unstable.** {text}").trim_end().to_owned()
}
