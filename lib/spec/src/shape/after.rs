//! The jobs that a job follows: names, or a table.

use berth_types::job_spec::{Join, Upon};
use serde_json::{Value, json};

use crate::fields::AfterFields;
use crate::reader::{At, Reader, Slot};
use crate::shape::Shape;
use crate::shape::text::Name;
use crate::tree::{self, Node};

/// `[import, clean]`, or `{ jobs: [import, clean], join: latest }`.
#[derive(Debug)]
pub(crate) struct AfterShape {
    pub(crate) jobs: Vec<At<Name>>,
    /// `None` for the default, which depends on the schedule.
    pub(crate) join: Option<Join>,
    pub(crate) on: Upon,
}

impl Shape for AfterShape {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let shape = if matches!(node.value, tree::Value::Map(_)) {
            let fields = AfterFields::read(node, reader)?;
            let join = fields.join.value().map(|join| join.0);
            let on = fields.on.value()?.0;
            let Slot::Good(jobs) = fields.jobs else { return None };
            AfterShape { jobs: jobs.value, join, on }
        } else {
            AfterShape { jobs: reader.items(node, "a list of jobs")?, join: None, on: Upon::Succeeded }
        };
        if shape.jobs.is_empty() {
            return reader
                .refuse(reader.illegal(node.span, "`after` names no job").help("remove it, or name one"));
        }
        Some(shape)
    }

    fn schema() -> Value {
        json!({ "oneOf": [<Vec<At<Name>>>::schema(), AfterFields::schema()] })
    }
}
