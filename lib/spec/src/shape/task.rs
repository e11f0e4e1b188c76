//! Scheduling values of a task: array size, retry causes, constraints and spreading.
//!
//! An array is a task that runs several times: `count: 3` gives a number, and `for_each: [de, fr]` one value
//! per index. Both are read into a `CountShape`. Each type here implements `Shape`, whose `read` parses a
//! YAML node, or reports an error and returns `None`.

use std::collections::BTreeMap;

use berth_types::job_spec::PER_NODE;
use berth_types::job_spec::template::{Element, Piece, Template, Variable};
use berth_types::job_spec::{
    CAUSES_MAX, CONSTRAINT_BYTES_MAX, COUNT_MAX, Constraint, FailureKind, SHARES_MAX, Spread,
};
use berth_types::reason::EndReason;
use serde_json::{Value, json};

use crate::code::Code;
use crate::diagnostic::Diagnostic;
use crate::diagnostic::wording::{quote, with_separators};
use crate::reader::{Reader, Spanned};
use crate::shape::collection::OneOrMore;
use crate::shape::number::read_integer;
use crate::shape::template;
use crate::shape::value::Item;
use crate::shape::{Shape, integer};
use crate::syntax::tree::{self, Node, ScalarKind};

/// The size of a task array.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum CountShape {
    /// A fixed number of tasks.
    Fixed(u32),
    /// One task per value of an upstream output.
    LengthOf {
        task: String,
        key: String,
    },
    /// One task per listed value.
    Each(Vec<String>),
    /// The value of an integer parameter, or one task per item of a list parameter.
    Param(String),
    PerNode,
}

const OUTPUT_SYNTAX: &str = "\"${tasks.NAME.outputs.KEY}\"";

/// The values of `for_each`. Flattening the groups moves them to `count`.
#[derive(Debug)]
pub(crate) struct ForEachShape(pub(crate) CountShape);

impl Shape for ForEachShape {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        if let Some(scalar) = node.scalar()
            && scalar.text.contains("${")
        {
            let template = template::parse(&scalar.text, node, reader)?;
            if let [Piece::Variable(Variable::Param(name))] = template.pieces() {
                return Some(ForEachShape(CountShape::Param(name.clone())));
            }
            return read_output_ref(&template, node, reader).map(ForEachShape);
        }

        if let tree::Value::List(_) = &node.value {
            return read_values(node, reader).map(ForEachShape);
        }

        let is_number = node.scalar().is_some_and(|scalar| scalar.kind() == ScalarKind::Number);
        let error = reader.type_error(node, &format!("a list of values or {OUTPUT_SYNTAX}"));
        reader.reject(error.maybe_help(is_number.then(|| "for a number of indexes, use `count`".to_owned())))
    }

    fn schema() -> Value {
        json!({ "anyOf": [
            { "type": "array", "items": Item::schema(), "minItems": 1, "maxItems": COUNT_MAX },
            { "type": "string", "pattern": "^\\$\\{(tasks\\..+\\.outputs|params)\\.[^.]+\\}$" },
        ] })
    }
}

impl Shape for CountShape {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        if node.scalar().is_some_and(|scalar| scalar.text == PER_NODE) {
            return Some(CountShape::PerNode);
        }

        let text = node.scalar().map(|scalar| &scalar.text).filter(|text| text.contains("${"));
        if let Some(text) = text
            && let [Piece::Variable(Variable::Param(name))] = template::parse(text, node, reader)?.pieces()
        {
            return Some(CountShape::Param(name.clone()));
        }

        if text.is_some() || matches!(node.value, tree::Value::List(_)) {
            let error =
                reader.invalid_value(node.span, "`count` takes a number, an integer parameter or `per_node`");
            return reader.reject(error.help("for one index per value, use `for_each`"));
        }

        let number = read_integer(node, reader, "an integer")?;
        let max = || with_separators(COUNT_MAX.into());
        let diagnostic = match number.map(u32::try_from) {
            Some(Ok(count @ 1..=COUNT_MAX)) => return Some(CountShape::Fixed(count)),
            Some(Ok(0)) => {
                let message = "`count` is 0, so the task would never run";
                reader.invalid_value(node.span, message).help("remove `count`, or remove the task")
            }
            // `number` is `None` for both negative and huge values, so the text has to tell them apart.
            _ if reader.source.slice(node.span).starts_with('-') => {
                reader.invalid_value(node.span, format!("`count` must be between 1 and {}", max()))
            }
            _ => {
                let message = format!("`count` exceeds the maximum array size of {}", max());
                let help = "split the work across several tasks or jobs, or do more work in each instance";
                Diagnostic::new(Code::TooLarge, node.span, message).help(help)
            }
        };
        reader.reject(diagnostic)
    }

    fn schema() -> Value {
        json!({ "anyOf": [
            { "type": "integer", "minimum": 1, "maximum": COUNT_MAX },
            { "const": PER_NODE },
            { "type": "string", "pattern": "^\\$\\{params\\.[^.]+\\}$" },
        ] })
    }
}

fn read_values(node: &Node, reader: &mut Reader<'_>) -> Option<CountShape> {
    let OneOrMore(values) = OneOrMore::<Item>::read(node, reader)?;

    let mut strings = Vec::with_capacity(values.len());
    for Spanned { value: Item(value), span, .. } in values {
        let Some(text) = value.to_literal() else {
            let message = "the values of `for_each` cannot contain variables";
            let help = format!(
                "move the variable to where the value is used, or reference an output: {OUTPUT_SYNTAX}"
            );
            return reader.reject(Diagnostic::new(Code::Variable, span, message).help(help));
        };
        strings.push(text);
    }

    Some(CountShape::Each(strings))
}

fn read_output_ref(template: &Template, node: &Node, reader: &mut Reader<'_>) -> Option<CountShape> {
    let mut variables = template.variables();
    if let Some(variable @ Variable::Output { task, key, element }) = variables.next()
        && variables.next().is_none()
    {
        if *element != Element::All {
            let message = "`for_each` must reference a whole output, not one of its elements";
            let help = format!("use \"${{tasks.{task}.outputs.{key}}}\"");
            return reader.reject(Diagnostic::new(Code::Variable, node.span, message).help(help));
        }

        let has_no_other_text = template.to_string() == format!("${{{variable}}}");
        if has_no_other_text {
            return Some(CountShape::LengthOf { task: task.clone(), key: key.clone() });
        }
    }

    let message =
        format!("`for_each` must be a list of values, a parameter, or exactly one output: {OUTPUT_SYNTAX}");
    reader.reject(Diagnostic::new(Code::Variable, node.span, message))
}

/// The failure causes in a retry policy, written as one cause or a list.
#[derive(Debug)]
pub(crate) struct Causes(pub(crate) Vec<FailureKind>);

/// One failure cause: an exit code, or a keyword such as `timed_out`.
#[derive(Debug, Clone, Copy)]
struct CauseWord(FailureKind);

impl Shape for Causes {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let tree::Value::List(items) = &node.value else {
            return Some(Causes(vec![CauseWord::read(node, reader)?.0]));
        };
        if items.is_empty() || items.len() > CAUSES_MAX {
            let message = format!("the list has {} failure causes", items.len());
            let help = format!("list 1 to {CAUSES_MAX} exit codes or keywords, or remove the field");
            return reader.reject(reader.invalid_value(node.span, message).help(help));
        }

        let causes: Vec<Spanned<CauseWord>> = reader.items(node, "a list of causes")?;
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
        if node.scalar().is_some_and(|scalar| scalar.kind() == ScalarKind::Number) {
            let code = <integer!(RETRY_EXIT_CODE)>::read(node, reader)?;
            return i32::try_from(code.0).ok().map(|code| CauseWord(FailureKind::Exit(code)));
        }

        if node.scalar().is_some_and(|scalar| scalar.text == EndReason::PostconditionFailed.as_str()) {
            let error = reader.invalid_value(node.span, "`retry` does not cover postconditions");
            let help = "to retry on a bad result, check it in the task's own command; to poll, set `postconditions.timeout`";
            return reader.reject(error.help(help));
        }

        let keywords = FailureKind::NAMED.map(|cause| (cause.as_str(), cause));
        super::text::one_of(node, reader, &keywords).map(CauseWord)
    }

    fn schema() -> Value {
        let code = json!({ "type": "integer", "minimum": 1, "maximum": 255 });
        json!({ "oneOf": [code, { "enum": FailureKind::NAMED.map(FailureKind::as_str) }] })
    }
}

/// A constraint such as `class == db`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ConstraintText(pub(crate) Constraint);

impl Shape for ConstraintText {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let text = reader.string(node, "a string such as `class == db`")?;
        let parsed = if text.len() > CONSTRAINT_BYTES_MAX {
            Err(format!("shorten it to at most {CONSTRAINT_BYTES_MAX} bytes"))
        } else {
            Constraint::parse(text)
        };

        match parsed {
            Ok(constraint) => Some(ConstraintText(constraint)),
            Err(why) => {
                let message = format!("invalid constraint {}", quote(text));
                reader.reject(reader.invalid_value(node.span, message).help(why))
            }
        }
    }

    fn schema() -> Value {
        json!({ "type": "string", "maxLength": CONSTRAINT_BYTES_MAX })
    }
}

type Share = integer!(SPREAD_SHARE);

/// The name of a node attribute.
#[derive(Debug, Clone)]
pub(crate) struct Attribute(pub(crate) String);

/// Weights by attribute value, such as `{ dc1: 70, dc2: 30 }`.
#[derive(Debug, Clone)]
pub(crate) struct Shares(pub(crate) BTreeMap<String, u32>);

impl Shape for Attribute {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let text = reader.string(node, "an attribute name")?;
        if let Some(attribute) = Spread::attribute(text) {
            return Some(Attribute(attribute));
        }

        let diagnostic = reader.invalid_value(node.span, format!("invalid attribute name {}", quote(text)));
        reader.reject(diagnostic.help("run `berth node show` to list a node's attributes"))
    }

    fn schema() -> Value {
        json!({ "type": "string", "examples": ["rack"] })
    }
}

impl Shape for Shares {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let help = "use { dc1: 70, dc2: 30 }";
        let shares =
            reader.entries(node, "a map of attribute values to weights", help, |entry, reader| {
                u32::try_from(Share::read(&entry.value, reader)?.0).ok()
            })?;

        if shares.len() > SHARES_MAX || shares.iter().any(|(value, _)| value.len() > CONSTRAINT_BYTES_MAX) {
            let message = format!(
                "`shares` can have at most {SHARES_MAX} values of at most {CONSTRAINT_BYTES_MAX} \
                 bytes each"
            );
            return reader.reject(reader.invalid_value(node.span, message));
        }

        Some(Shares(shares.into_iter().map(|(value, share)| (value, share.value)).collect()))
    }

    fn schema() -> Value {
        json!({ "type": "object", "additionalProperties": Share::schema() })
    }
}
