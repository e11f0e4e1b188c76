//! What happens to instants that passed while no server was up: a word, or a table.

use berth_types::job_spec::CatchUp;
use serde_json::{Value, json};

use crate::fields::CatchUpFields;
use crate::reader::Reader;
use crate::shape::Shape;
use crate::shape::word::MissedWord;
use crate::tree::{self, Node};

/// `latest`, or `{ policy: all, window: 7d }`.
#[derive(Debug)]
pub(crate) struct CatchUpShape(pub(crate) CatchUp);

impl Shape for CatchUpShape {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        if !matches!(node.value, tree::Value::Map(_)) {
            let MissedWord(missed) = MissedWord::read(node, reader)?;
            return Some(CatchUpShape(CatchUp { missed, ..CatchUp::default() }));
        }
        let fields = CatchUpFields::read(node, reader)?;
        Some(CatchUpShape(CatchUp {
            missed: fields.policy.value()?.0,
            window: fields.window.value().map(|window| window.0),
            max: fields.max.value().and_then(|max| u32::try_from(max.0).ok()),
        }))
    }

    fn schema() -> Value {
        json!({ "oneOf": [MissedWord::schema(), CatchUpFields::schema()] })
    }
}
