//! Values of parameters and of array items. Lists and maps are stored as JSON text.

use berth_types::job_spec::template::{Template, find_variable, unescape_variables};
use serde_json::{Value, json};

use crate::code::Code;
use crate::diagnostic::Diagnostic;
use crate::reader::Reader;
use crate::shape::Shape;
use crate::shape::template::{self, Argument, ValueText};
use crate::syntax::tree::{self, Node, ScalarKind};

const ESCAPE_HELP: &str = "write the value itself, or escape a literal `${` as `$${`";

/// A non-empty string without variables, or a number or boolean exactly as written.
#[derive(Debug)]
pub(crate) struct Literal(pub(crate) String);

impl Shape for Literal {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        without_variables(&ValueText::read(node, reader)?.0, node, reader).map(Literal)
    }

    fn schema() -> Value {
        ValueText::schema()
    }
}

/// An item of `for_each`: a template or a map.
#[derive(Debug)]
pub(crate) struct Item(pub(crate) Template);

impl Shape for Item {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        match node.value {
            tree::Value::Map(_) => Some(Item(Template::literal(Json::read(node, reader)?.0))),
            _ => Some(Item(ValueText::read(node, reader)?.0)),
        }
    }

    fn schema() -> Value {
        json!({ "anyOf": [ValueText::schema(), { "type": "object" }] })
    }
}

/// The default of a parameter: a template or a list.
#[derive(Debug)]
pub(crate) struct ParamDefault {
    pub(crate) template: Template,
    pub(crate) is_list: bool,
}

impl Shape for ParamDefault {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let is_list = matches!(node.value, tree::Value::List(_));
        let template = if is_list {
            Template::literal(Json::read(node, reader)?.0)
        } else {
            Argument::read(node, reader)?.0
        };
        Some(ParamDefault { template, is_list })
    }

    fn schema() -> Value {
        json!({ "anyOf": [Argument::schema(), { "type": "array" }] })
    }
}

/// Any value, as compact JSON. Scalars keep their spelling, so `3.10` is not shortened and `007` becomes a string.
struct Json(String);

impl Shape for Json {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        Some(Json(match &node.value {
            tree::Value::Scalar(scalar) => match scalar.kind() {
                ScalarKind::Null => "null".to_owned(),
                ScalarKind::Bool | ScalarKind::Number if scalar.text.parse::<Value>().is_ok() => {
                    scalar.text.clone()
                }
                _ => json!(without_variables(&template::parse(&scalar.text, node, reader)?, node, reader)?)
                    .to_string(),
            },
            tree::Value::List(_) => {
                let items = reader.items::<Json>(node, "a list")?.into_iter().map(|item| item.value.0);
                format!("[{}]", Vec::from_iter(items).join(","))
            }
            tree::Value::Map(_) => {
                let fields = reader.entries(node, "a map", "", |entry, reader| {
                    if find_variable(&entry.key).is_some() {
                        let message = "a key cannot contain variables";
                        return reader.reject(
                            Diagnostic::new(Code::Variable, entry.key_span, message).help(ESCAPE_HELP),
                        );
                    }
                    Json::read(&entry.value, reader)
                })?;
                let fields = fields
                    .iter()
                    .map(|(name, field)| format!("{}:{}", json!(unescape_variables(name)), field.value.0));
                format!("{{{}}}", Vec::from_iter(fields).join(","))
            }
        }))
    }

    fn schema() -> Value {
        Value::Bool(true)
    }
}

pub(super) fn without_variables(template: &Template, node: &Node, reader: &mut Reader<'_>) -> Option<String> {
    template.to_literal().or_else(|| {
        let diagnostic = Diagnostic::new(Code::Variable, node.span, "this value cannot contain variables");
        reader.reject(diagnostic.help(ESCAPE_HELP))
    })
}
