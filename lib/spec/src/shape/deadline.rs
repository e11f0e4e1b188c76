//! By when a run should have succeeded.

use berth_types::job_spec::Deadline;
use serde_json::{Value, json};

use crate::fields::{DeadlineFields, Timeout};
use crate::reader::Reader;
use crate::shape::Shape;
use crate::tree::{self, Node};

/// `2h`, or `{ after: 2h, cancel: true }`.
#[derive(Debug)]
pub(crate) struct DeadlineShape(pub(crate) Deadline);

impl Shape for DeadlineShape {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        if !matches!(node.value, tree::Value::Map(_)) {
            return Some(DeadlineShape(Deadline { after: Timeout::read(node, reader)?.0, cancel: false }));
        }
        let fields = DeadlineFields::read(node, reader)?;
        let (after, cancel) = (fields.after.value()?.0, fields.cancel.value()?.0);
        Some(DeadlineShape(Deadline { after, cancel }))
    }

    fn schema() -> Value {
        json!({ "oneOf": [Timeout::schema(), DeadlineFields::schema()] })
    }
}
