//! Names with a value each.

use berth_types::job_spec::template::Template;
use serde_json::{Value, json};

use crate::quote::quote;
use crate::reader::Reader;
use crate::shape::Shape;
use crate::shape::template::TemplateText;
use crate::tree::Node;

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
