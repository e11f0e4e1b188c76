//! The JSON layout of each message: its visible fields and their `(json)` options.
//!
//! The CLI and the REST gateway derive their JSON from the API's protobuf descriptors. The custom field
//! option `(json)`, defined in `json.proto`, can rename, omit or flatten a field. This module decodes those
//! options once, for both the rendering of messages and their schemas.

use std::collections::HashMap;
use std::sync::LazyLock;

use berth_proto::v1::JsonOptions;
use prost_reflect::{ExtensionDescriptor, FieldDescriptor, MessageDescriptor};

use crate::{DESCRIPTORS, TimeType};

/// Returns a field's key in JSON requests and responses.
pub fn key(field: &FieldDescriptor) -> String {
    Property::new(field.clone()).key
}

/// Returns the unit of a time field's JSON value, in milliseconds.
pub fn unit_ms(field: &FieldDescriptor) -> u64 {
    Property::new(field.clone()).unit_ms()
}

/// A field that appears in JSON.
#[derive(Debug)]
pub(crate) struct Property {
    pub(crate) field: FieldDescriptor,
    pub(crate) time: Option<TimeType>,
    key: String,
    options: JsonOptions,
}

#[derive(Debug)]
pub(crate) enum Layout {
    Object(Vec<Property>),
    /// The message is represented by the value of its only visible field.
    Transparent(Property),
}

impl Layout {
    pub(crate) fn of(message: &MessageDescriptor) -> &'static Layout {
        // Cached, because reading a field's options decodes them.
        static LAYOUTS: LazyLock<HashMap<String, Layout>> = LazyLock::new(|| {
            let messages = DESCRIPTORS.all_messages();
            messages.map(|message| (message.full_name().to_owned(), Layout::new(&message))).collect()
        });
        &LAYOUTS[message.full_name()]
    }

    fn new(message: &MessageDescriptor) -> Layout {
        let properties = message.fields().map(Property::new);
        match <[Property; 1]>::try_from(properties.filter(Property::is_visible).collect::<Vec<_>>()) {
            Ok([only]) if only.is_flattened() => Layout::Transparent(only),
            Ok(only) => Layout::Object(only.into()),
            Err(properties) => Layout::Object(properties),
        }
    }
}

impl Property {
    fn new(field: FieldDescriptor) -> Property {
        static OPTION: LazyLock<ExtensionDescriptor> = LazyLock::new(|| {
            DESCRIPTORS.get_extension_by_name("berth.v1.json").expect("defined in json.proto")
        });
        let options =
            field.options().get_extension(&OPTION).as_message().and_then(|set| set.transcode_to().ok());
        let options: JsonOptions = options.expect("the option has the type JsonOptions");

        let time = TimeType::of(&field);
        let name = field.name();

        // A time is a number in JSON, so its default key names the unit: `started_at` becomes `started_ms`.
        let key = if !options.name.is_empty() {
            options.name.clone()
        } else if time.is_some() {
            format!("{}_ms", name.strip_suffix("_at").unwrap_or(name))
        } else {
            name.to_owned()
        };
        Property { field, time, key, options }
    }

    /// Log positions are hidden because they change with every write, which would make equal responses differ.
    fn is_visible(&self) -> bool {
        let is_log_position = self.field.parent_message().name().ends_with("Reply")
            && matches!(self.field.name(), "index" | "as_of_index");
        !self.options.omit && !is_log_position
    }

    pub(crate) fn key(&self) -> &str {
        &self.key
    }

    pub(crate) fn unit_ms(&self) -> u64 {
        if self.options.in_seconds { 1_000 } else { 1 }
    }

    pub(crate) fn is_flattened(&self) -> bool {
        self.options.flatten
    }

    /// Returns true for a variant of a `oneof`. Its key is left out unless it is set.
    pub(crate) fn is_variant(&self) -> bool {
        // Protobuf represents an `optional` field as a synthetic `oneof`, which is not a real choice.
        self.field.containing_oneof().is_some() && !self.field.field_descriptor_proto().proto3_optional()
    }

    /// Returns true if the value is null while the field is unset.
    pub(crate) fn is_nullable(&self) -> bool {
        if self.options.null_if_empty {
            return true;
        }

        // A time is a message in protobuf, but follows the rule for integers in JSON.
        if self.time.is_some() {
            return self.field.field_descriptor_proto().proto3_optional();
        }

        self.field.supports_presence() && !self.is_flattened() && !self.is_variant()
    }
}
