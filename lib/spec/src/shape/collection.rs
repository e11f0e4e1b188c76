//! Generic collections: one value or a list, and string maps.

use berth_types::job_spec::template::Template;
use serde_json::{Value, json};

use crate::diagnostic::wording::quote;
use crate::reader::{Reader, Spanned};
use crate::shape::Shape;
use crate::shape::template::TemplateText;
use crate::syntax::tree::{self, Node};

/// A single value or a non-empty list: `"0 2 * * *"` or `["0 2 * * *", "0 14 * * *"]`.
#[derive(Debug)]
pub(crate) struct OneOrMore<T>(pub(crate) Vec<Spanned<T>>);

impl<T: Shape> Shape for OneOrMore<T> {
    /// Reads every value so that all errors are reported, then returns `None` if any was invalid.
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let read = |node: &Node, reader: &mut Reader<'_>| {
            let value = T::read(node, reader)?;
            Some(Spanned { value, span: node.span, key: node.span, path: reader.spanned_path() })
        };

        let tree::Value::List(items) = &node.value else {
            return Some(OneOrMore(vec![read(node, reader)?]));
        };
        if items.is_empty() {
            return reader.reject(
                reader.invalid_value(node.span, "the list is empty").help("remove the field, or add a value"),
            );
        }

        let mut values = Vec::with_capacity(items.len());
        for (index, item) in items.iter().enumerate() {
            values.push(reader.in_item(index, |reader| read(item, reader)));
        }
        values.into_iter().collect::<Option<Vec<_>>>().map(OneOrMore)
    }

    fn schema() -> Value {
        json!({ "anyOf": [T::schema(), { "type": "array", "items": T::schema(), "minItems": 1 }] })
    }
}

/// Key-value pairs in source order, such as `{ cust_name: name }`.
#[derive(Debug, Clone)]
pub(crate) struct Pairs(pub(crate) Vec<(String, Template)>);

impl Shape for Pairs {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let help = "use { NAME: VALUE }";
        let pairs = reader.entries(node, "a map of names to values", help, |entry, reader| {
            if entry.key.is_empty() {
                let message = format!("invalid name {}: must not be empty", quote(&entry.key));
                return reader.reject(reader.invalid_value(entry.key_span, message));
            }
            TemplateText::read(&entry.value, reader)
        })?;
        Some(Pairs(pairs.into_iter().map(|(name, at)| (name, at.value.0)).collect()))
    }

    fn schema() -> Value {
        json!({ "type": "object", "additionalProperties": TemplateText::schema() })
    }
}
