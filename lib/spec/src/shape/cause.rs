//! Ends of attempts after which a task is tried again, or is not.

use berth_types::job_spec::{CAUSES_MAX, Cause};
use serde_json::{Value, json};

use crate::reader::{At, Reader};
use crate::shape::Shape;
use crate::tree::{self, Meaning, Node};

/// One cause or a list of causes.
#[derive(Debug)]
pub(crate) struct Causes(pub(crate) Vec<Cause>);

/// An exit code, or a word such as `timed_out`.
#[derive(Debug, Clone, Copy)]
struct CauseWord(Cause);

impl Shape for Causes {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let tree::Value::List(items) = &node.value else {
            return Some(Causes(vec![CauseWord::read(node, reader)?.0]));
        };
        if items.is_empty() || items.len() > CAUSES_MAX {
            let message = format!("the list has {} causes", items.len());
            let help = format!("name 1 to {CAUSES_MAX} exit codes or words, or leave the field out");
            return reader.refuse(reader.illegal(node.span, message).help(help));
        }
        let causes: Vec<At<CauseWord>> = reader.items(node, "a list of causes")?;
        Some(Causes(causes.into_iter().map(|cause| cause.value.0).collect()))
    }

    fn schema() -> Value {
        let list =
            json!({ "type": "array", "items": CauseWord::schema(), "minItems": 1, "maxItems": CAUSES_MAX });
        json!({ "oneOf": [CauseWord::schema(), list] })
    }
}

impl Shape for CauseWord {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        if node.scalar().is_some_and(|scalar| scalar.meaning() == Meaning::Number) {
            let code = super::number::IntIn::<1, 255>::read(node, reader)?;
            return i32::try_from(code.0).ok().map(|code| CauseWord(Cause::Exit(code)));
        }
        super::word::one_of(node, reader, &Cause::WORDS.map(|cause| (cause.word(), cause))).map(CauseWord)
    }

    fn schema() -> Value {
        let code = json!({ "type": "integer", "minimum": 1, "maximum": 255 });
        json!({ "oneOf": [code, { "enum": Cause::WORDS.map(Cause::word) }] })
    }
}
