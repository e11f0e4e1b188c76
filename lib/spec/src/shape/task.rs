//! Scheduling values of a task: array size, retry causes, constraints and spreading.

use std::collections::BTreeMap;

use berth_types::job_spec::template::{Element, Template, Variable};
use berth_types::job_spec::{
    CAUSES_MAX, CONSTRAINT_BYTES_MAX, COUNT_MAX, Cause, Constraint, SHARES_MAX, Spread,
};
use serde_json::{Value, json};

use crate::code::Code;
use crate::diagnostic::Diagnostic;
use crate::diagnostic::wording::{grouped, quote};
use crate::reader::{At, Reader};
use crate::shape::Shape;
use crate::shape::collection::OneOrMore;
use crate::shape::number::{IntIn, whole_number};
use crate::shape::template::{self, ValueText};
use crate::syntax::tree::{self, Meaning, Node};

/// How many tasks a step has.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum CountShape {
    /// An array of this many tasks.
    Fixed(u32),
    /// One task for each value of an output.
    LengthOf { task: String, key: String },
    /// One task for each of these values.
    Each(Vec<String>),
}

const OUTPUT_FORM: &str = "\"${tasks.NAME.outputs.KEY}\"";

impl Shape for CountShape {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        if let Some(scalar) = node.scalar().filter(|scalar| scalar.text.contains("${")) {
            let template = template::parse(&scalar.text, node, reader)?;
            return length_of(&template, node, reader);
        }
        if let tree::Value::List(_) = &node.value {
            return each(node, reader);
        }
        let number =
            whole_number(node, reader, &format!("a whole number, a list of values or {OUTPUT_FORM}"))?;
        match number.map(u32::try_from) {
            Some(Ok(count @ 1..=COUNT_MAX)) => return Some(CountShape::Fixed(count)),
            Some(Ok(0)) => {
                let message = "`count` is 0: a task without any instance would never run";
                reader.note(reader.illegal(node.span, message).help("remove the task, or `count`"));
            }
            _ if reader.source.slice(node.span).starts_with('-') => {
                reader.note(
                    reader.illegal(
                        node.span,
                        format!("`count` must be from 1 to {}", grouped(COUNT_MAX.into())),
                    ),
                );
            }
            _ => {
                let message =
                    format!("`count` is more than {}, the largest array", grouped(COUNT_MAX.into()));
                let help = "split the work into several tasks or jobs, or give each instance more of it";
                reader.note(Diagnostic::new(Code::TooLarge, node.span, message).help(help));
            }
        }
        None
    }

    fn schema() -> Value {
        json!({ "anyOf": [
            { "type": "integer", "minimum": 1, "maximum": COUNT_MAX },
            { "type": "array", "items": ValueText::schema(), "minItems": 1, "maxItems": COUNT_MAX },
            { "type": "string", "pattern": "^\\$\\{tasks\\.[^.]+\\.outputs\\.[^.]+\\}$" },
        ] })
    }
}

fn each(node: &Node, reader: &mut Reader<'_>) -> Option<CountShape> {
    let OneOrMore(values) = OneOrMore::<ValueText>::read(node, reader)?;
    let mut texts = Vec::with_capacity(values.len());
    for At { value: ValueText(value), span, .. } in values {
        let Ok(text) = value.render(|_| Err(())) else {
            let message = "the values of `count` are plain texts, without variables";
            let help =
                format!("write the variable where the value is used, or give an output: {OUTPUT_FORM}");
            return reader.refuse(Diagnostic::new(Code::Variable, span, message).help(help));
        };
        texts.push(text);
    }
    Some(CountShape::Each(texts))
}

fn length_of(template: &Template, node: &Node, reader: &mut Reader<'_>) -> Option<CountShape> {
    let mut variables = template.variables();
    if let (Some(variable @ Variable::Output { task, key, element }), None) =
        (variables.next(), variables.next())
    {
        if *element == Element::All && template.to_string() == format!("${{{variable}}}") {
            return Some(CountShape::LengthOf { task: task.clone(), key: key.clone() });
        }
        if *element != Element::All {
            let message = "`count` is the number of values of an output, not one of its values";
            let help = format!("write \"${{tasks.{task}.outputs.{key}}}\"");
            return reader.refuse(Diagnostic::new(Code::Variable, node.span, message).help(help));
        }
    }
    let message = format!("`count` must be a number, a list of values, or exactly one output: {OUTPUT_FORM}");
    reader.refuse(Diagnostic::new(Code::Variable, node.span, message))
}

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
            let code = IntIn::<1, 255>::read(node, reader)?;
            return i32::try_from(code.0).ok().map(|code| CauseWord(Cause::Exit(code)));
        }
        super::text::one_of(node, reader, &Cause::WORDS.map(|cause| (cause.word(), cause))).map(CauseWord)
    }

    fn schema() -> Value {
        let code = json!({ "type": "integer", "minimum": 1, "maximum": 255 });
        json!({ "oneOf": [code, { "enum": Cause::WORDS.map(Cause::word) }] })
    }
}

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

type Share = IntIn<1, 1_000_000>;

/// The name of an attribute of nodes.
#[derive(Debug, Clone)]
pub(crate) struct Attribute(pub(crate) String);

/// `{ dc1: 70, dc2: 30 }`
#[derive(Debug, Clone)]
pub(crate) struct Shares(pub(crate) BTreeMap<String, u32>);

impl Shape for Attribute {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let text = reader.text(node, "the name of an attribute")?;
        Spread::attribute(text).map(Attribute).or_else(|| {
            let found = reader.illegal(node.span, format!("{} is no name of an attribute", quote(text)));
            reader.refuse(found.help("`berth node show` lists the attributes of a node"))
        })
    }

    fn schema() -> Value {
        json!({ "type": "string", "examples": ["rack"] })
    }
}

impl Shape for Shares {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let wanted = ("a map of values and numbers", "write { dc1: 70, dc2: 30 }");
        let shares = reader.entries(node, wanted, |entry, reader| {
            u32::try_from(Share::read(&entry.value, reader)?.0).ok()
        })?;
        if shares.len() > SHARES_MAX || shares.iter().any(|(value, _)| value.len() > CONSTRAINT_BYTES_MAX) {
            let message = format!(
                "`shares` has at most {SHARES_MAX} values, each of at most {CONSTRAINT_BYTES_MAX} bytes"
            );
            return reader.refuse(reader.illegal(node.span, message));
        }
        Some(Shares(shares.into_iter().map(|(value, share)| (value, share.value)).collect()))
    }

    fn schema() -> Value {
        json!({ "type": "object", "additionalProperties": Share::schema() })
    }
}
