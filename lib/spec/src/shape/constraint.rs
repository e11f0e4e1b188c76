//! What a node must be or have.

use berth_types::job_spec::{CONSTRAINT_BYTES_MAX, Constraint};
use serde_json::{Value, json};

use crate::quote::quote;
use crate::reader::Reader;
use crate::shape::Shape;
use crate::tree::Node;

/// A constraint such as `class == db`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ConstraintText(pub(crate) Constraint);

impl Shape for ConstraintText {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let text = reader.text(node, "a text such as `class == db`")?;
        let parsed = match text.len() > CONSTRAINT_BYTES_MAX {
            true => Err(format!("it is longer than {CONSTRAINT_BYTES_MAX} bytes")),
            false => Constraint::parse(text),
        };
        match parsed {
            Ok(constraint) => Some(ConstraintText(constraint)),
            Err(why) => {
                let message = format!("{} is no condition on a node", quote(text));
                reader.refuse(reader.illegal(node.span, message).help(why))
            }
        }
    }

    fn schema() -> Value {
        json!({ "type": "string", "maxLength": CONSTRAINT_BYTES_MAX })
    }
}
