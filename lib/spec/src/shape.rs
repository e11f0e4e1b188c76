//! Value types for spec fields. Each type can be parsed from a node and has a JSON Schema.

pub(crate) mod amount;
pub(crate) mod builtin;
pub(crate) mod collection;
pub(crate) mod connections;
pub(crate) mod control;
pub(crate) mod data;
pub(crate) mod duckdb;
pub(crate) mod duration;
pub(crate) mod flow;
pub(crate) mod job;
mod notation;
pub(crate) mod number;
pub(crate) mod program;
pub(crate) mod python;
pub(crate) mod schedule;
pub(crate) mod secret;
pub(crate) mod service;
pub(crate) mod standalone;
pub(crate) mod task;
pub(crate) mod template;
pub(crate) mod tenancy;
pub(crate) mod text;
pub(crate) mod transfer;
pub(crate) mod value;

use berth_types::job_spec::OnDisconnect;
use serde_json::{Value, json};

use crate::fields::StopAfterFields;
use crate::reader::{Reader, Spanned};
use crate::syntax::tree::Node;

/// The type of an integer field, given the name of its range in `berth_types::job_spec::limits`.
macro_rules! integer {
    ($bounds:ident) => {
        $crate::shape::number::IntIn<
            { berth_types::job_spec::limits::$bounds.min },
            { berth_types::job_spec::limits::$bounds.max },
        >
    };
}
pub(crate) use integer;

/// Like `integer!`, for a duration.
macro_rules! millis {
    ($bounds:ident) => {
        $crate::shape::duration::DurationIn<
            { berth_types::job_spec::limits::$bounds.min },
            { berth_types::job_spec::limits::$bounds.max },
        >
    };
}
pub(crate) use millis;

/// The type of a spec value.
pub(crate) trait Shape: Sized {
    /// True if one value may be written instead of a list of them. That is ambiguous for text that could stand for
    /// several items, such as the arguments of a command.
    const CAN_OMIT_LIST: bool = false;

    /// Parses the value. If it is invalid, reports a diagnostic and returns `None`.
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self>;

    fn schema() -> Value;
}

/// A homogeneous list.
impl<T: Shape> Shape for Vec<Spanned<T>> {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        reader.items(node, "a list")
    }

    fn schema() -> Value {
        let list = json!({ "type": "array", "items": T::schema() });
        if T::CAN_OMIT_LIST { json!({ "anyOf": [T::schema(), list] }) } else { list }
    }
}

/// An uninhabited type, used as the value type of extra keys in maps that allow none.
#[derive(Debug)]
pub(crate) enum Nothing {}

impl Shape for Nothing {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        reader.reject(reader.type_error(node, "no value"))
    }

    fn schema() -> Value {
        Value::Bool(false)
    }
}

/// The `on_disconnect` field: `{ stop_after: 10m }`, `keep_running` or `replace`.
#[derive(Debug)]
pub(crate) struct OnDisconnectShape(pub(crate) OnDisconnect);

impl Shape for OnDisconnectShape {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        const EXPECTED: &str = "`{ stop_after: 10m }`, `keep_running` or `replace`";
        match node.scalar() {
            None if matches!(node.value, crate::syntax::tree::Value::Map(_)) => {
                let fields = StopAfterFields::read(node, reader)?;
                Some(OnDisconnectShape(OnDisconnect::StopAfter(fields.stop_after.value()?.0)))
            }
            Some(scalar) if scalar.text == "keep_running" => {
                Some(OnDisconnectShape(OnDisconnect::KeepRunning))
            }
            Some(scalar) if scalar.text == "replace" => Some(OnDisconnectShape(OnDisconnect::Replace)),
            _ => reader.reject(reader.type_error(node, EXPECTED).help(format!("use {EXPECTED}"))),
        }
    }

    fn schema() -> Value {
        json!({ "oneOf": [{ "enum": ["keep_running", "replace"] }, StopAfterFields::schema()] })
    }
}
