//! Generic collections: one value or a list, and string maps.

use berth_types::job_spec::template::Template;
use serde_json::{Value, json};

use crate::diagnostic::wording::quote;
use crate::reader::{At, Reader};
use crate::shape::Shape;
use crate::shape::template::TemplateText;
use crate::syntax::tree::{self, Node};

/// `"0 2 * * *"`, or `["0 2 * * *", "0 14 * * *"]`. There is at least one value.
#[derive(Debug)]
pub(crate) struct OneOrMore<T>(pub(crate) Vec<At<T>>);

impl<T: Shape> Shape for OneOrMore<T> {
    /// Returns `None` if one of the values is wrong, after all of them were read.
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let read = |node: &Node, reader: &mut Reader<'_>| {
            let value = T::read(node, reader)?;
            Some(At { value, span: node.span, key: node.span, path: reader.path().to_owned() })
        };
        let tree::Value::List(items) = &node.value else {
            return Some(OneOrMore(vec![read(node, reader)?]));
        };
        if items.is_empty() {
            return reader.refuse(
                reader.illegal(node.span, "the list is empty").help("remove the field, or add a value"),
            );
        }
        let items = items.iter().enumerate();
        let values: Vec<Option<At<T>>> =
            items.map(|(place, item)| reader.in_item(place, |reader| read(item, reader))).collect();
        values.into_iter().collect::<Option<Vec<_>>>().map(OneOrMore)
    }

    fn schema() -> Value {
        json!({ "anyOf": [T::schema(), { "type": "array", "items": T::schema(), "minItems": 1 }] })
    }
}

/// `{ cust_name: name }`: names without a `=`, in the order of the text.
#[derive(Debug, Clone)]
pub(crate) struct Pairs(pub(crate) Vec<(String, Template)>);

impl Shape for Pairs {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let wanted = ("a map of names and values", "write { NAME: VALUE }");
        let pairs = reader.entries(node, wanted, |entry, reader| {
            if entry.key.is_empty() || entry.key.contains('=') {
                let message =
                    format!("{} cannot be a name here: it is empty or has a `=`", quote(&entry.key));
                return reader.refuse(reader.illegal(entry.key_span, message));
            }
            TemplateText::read(&entry.value, reader)
        })?;
        Some(Pairs(pairs.into_iter().map(|(name, at)| (name, at.value.0)).collect()))
    }

    fn schema() -> Value {
        json!({ "type": "object", "additionalProperties": TemplateText::schema() })
    }
}
