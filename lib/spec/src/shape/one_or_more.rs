//! Fields that take one value or a list of them.

use serde_json::{Value, json};

use crate::reader::{At, Reader};
use crate::shape::Shape;
use crate::tree::{self, Node};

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
