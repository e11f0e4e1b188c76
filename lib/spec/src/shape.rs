//! The types of values that fields can have. Each type can be read from a node, and has a JSON schema.

use berth_types::job_spec::OnDisconnect;
use serde_json::{Value, json};

use crate::fields::StopAfterFields;
use crate::reader::{At, Reader};
use crate::tree::Node;

pub(crate) mod decimal;
pub(crate) mod text;

pub(crate) mod after;
pub(crate) mod amount;
pub(crate) mod catch_up;
pub(crate) mod cause;
pub(crate) mod command;
pub(crate) mod constraint;
pub(crate) mod count;
pub(crate) mod data;
pub(crate) mod deadline;
pub(crate) mod document;
pub(crate) mod duration;
pub(crate) mod env;
pub(crate) mod file;
pub(crate) mod notify;
pub(crate) mod number;
pub(crate) mod one_or_more;
pub(crate) mod pairs;
pub(crate) mod params;
pub(crate) mod ports;
pub(crate) mod remote;
pub(crate) mod schedule;
pub(crate) mod spread;
pub(crate) mod secret;
pub(crate) mod task_list;
pub(crate) mod template;
pub(crate) mod transfer;
pub(crate) mod volume;
pub(crate) mod wait;
pub(crate) mod word;

/// A type of value.
pub(crate) trait Shape: Sized {
    /// Reads the value. If it is wrong, this notes the mistake and returns `None`.
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self>;

    fn schema() -> Value;
}

/// A list of values of one type.
impl<T: Shape> Shape for Vec<At<T>> {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        reader.items(node, "a list")
    }

    fn schema() -> Value {
        json!({ "type": "array", "items": T::schema() })
    }
}

/// The type of fields outside a table if the table allows none.
#[derive(Debug)]
pub(crate) enum Nothing {}

impl Shape for Nothing {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        reader.refuse(reader.type_mistake(node, "nothing here"))
    }

    fn schema() -> Value {
        Value::Bool(false)
    }
}

/// `{ stop_after: 10m }`, `keep_running` or `replace`.
#[derive(Debug)]
pub(crate) struct OnDisconnectShape(pub(crate) OnDisconnect);

impl Shape for OnDisconnectShape {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        const WANTED: &str = "`{ stop_after: 10m }`, `keep_running` or `replace`";
        match node.scalar() {
            None if matches!(node.value, crate::tree::Value::Map(_)) => {
                let fields = StopAfterFields::read(node, reader)?;
                Some(OnDisconnectShape(OnDisconnect::StopAfter(fields.stop_after.value()?.0)))
            }
            Some(scalar) if scalar.text == "keep_running" => {
                Some(OnDisconnectShape(OnDisconnect::KeepRunning))
            }
            Some(scalar) if scalar.text == "replace" => Some(OnDisconnectShape(OnDisconnect::Replace)),
            _ => reader.refuse(reader.type_mistake(node, WANTED).help(format!("write {WANTED}"))),
        }
    }

    fn schema() -> Value {
        json!({ "oneOf": [{ "enum": ["keep_running", "replace"] }, StopAfterFields::schema()] })
    }
}
