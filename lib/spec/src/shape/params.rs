//! The parameters of a job.

use berth_types::job_spec::PARAMS_MAX;
use serde_json::{Value, json};

use crate::fields::ParamFields;
use crate::reader::{At, Reader};
use crate::shape::Shape;
use crate::tree::Node;

/// Parameters by name, in the order of the text.
#[derive(Debug)]
pub(crate) struct Params(pub(crate) Vec<(String, At<ParamFields>)>);

impl Shape for Params {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let help = "write `day: { type: date, default: \"2026-01-31\" }`, one a line";
        let params = reader.entries(node, ("a map of names and parameters", help), |entry, reader| {
            super::text::check_key(entry, reader);
            ParamFields::read(&entry.value, reader)
        })?;
        if params.len() > PARAMS_MAX {
            let message = format!("a job has at most {PARAMS_MAX} parameters");
            return reader.refuse(reader.illegal(node.span, message));
        }
        Some(Params(params))
    }

    fn schema() -> Value {
        json!({ "type": "object", "additionalProperties": ParamFields::schema(), "maxProperties": PARAMS_MAX })
    }
}
