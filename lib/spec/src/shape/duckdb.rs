//! The inputs and the output of a `duckdb` task.

use std::sync::Arc;

use serde_json::{Value, json};

use crate::diagnostic::wording::quote;
use crate::reader::{Reader, Spanned};
use crate::shape::Shape;
use crate::syntax::tree::{self, Entry, Node, Scalar};

const INPUTS_MAX: usize = 64;

/// The fields of a transfer whose other side is a staged file. They are checked once that side has been added.
#[derive(Debug)]
pub(crate) struct PartialTransfer(pub(crate) Vec<Entry>);

impl PartialTransfer {
    /// Reads a map, or a location as the value of `own`. `own` and `staged` are `from` and `to`, in either order.
    fn read_side(node: &Node, own: &str, staged: &str, reader: &mut Reader<'_>) -> Option<Self> {
        if let Some(value) = node.get(staged) {
            let message = format!("a `duckdb` task sets `{staged}` itself, to a staged Parquet file");
            return reader.reject(reader.invalid_value(value.span, message).help("remove it"));
        }

        if let tree::Value::Map(entries) = &node.value {
            return Some(PartialTransfer(entries.clone()));
        }

        // A bare location is shorthand for a map with that one field.
        let text = reader.string(node, "a location or a map")?.to_owned();
        let value = Arc::new(Node::new(node.span, tree::Value::Scalar(Scalar { text, plain: false })));
        Some(PartialTransfer(vec![Entry { key: own.to_owned(), key_span: node.span, value }]))
    }
}

impl Shape for PartialTransfer {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        PartialTransfer::read_side(node, "to", "from", reader)
    }

    fn schema() -> Value {
        json!({ "type": ["string", "object"] })
    }
}

/// The sources, by table name.
#[derive(Debug)]
pub(crate) struct Tables(pub(crate) Vec<(String, Spanned<PartialTransfer>)>);

impl Shape for Tables {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let help = "use { NAME: LOCATION }";
        let tables = reader.entries(node, "a map of table names to sources", help, |entry, reader| {
            let is_identifier = entry.key.starts_with(|c: char| c.is_ascii_lowercase())
                && entry.key.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_'));
            let is_reserved = matches!(entry.key.as_str(), "query" | "load");
            if !is_identifier || is_reserved {
                let message = format!("invalid table name {}", quote(&entry.key));
                let help = "use lowercase letters, digits and `_`, but not the names `query` and `load`";
                return reader.reject(reader.invalid_value(entry.key_span, message).help(help));
            }

            PartialTransfer::read_side(&entry.value, "from", "to", reader)
        })?;

        if !(1..=INPUTS_MAX).contains(&node.entries().len()) {
            let message = format!("a `duckdb` task must have 1 to {INPUTS_MAX} inputs");
            return reader.reject(reader.invalid_value(node.span, message));
        }
        Some(Tables(tables))
    }

    fn schema() -> Value {
        json!({ "type": "object", "additionalProperties": PartialTransfer::schema() })
    }
}
