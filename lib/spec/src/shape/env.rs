//! Environment variables.

use berth_types::job_spec::template::Template;
use serde_json::{Value, json};

use crate::fields::SecretFields;
use crate::quote::quote;
use crate::reader::{At, Reader};
use crate::shape::Shape;
use crate::shape::secret;
use crate::shape::template;
use crate::tree::{self, Node};

/// Names with their values, in the order of the text.
#[derive(Debug)]
pub(crate) struct Env(pub(crate) Vec<(String, At<EnvValue>)>);

/// A value: a text, a number or a truth value, as it was written.
#[derive(Debug)]
pub(crate) struct EnvValue(pub(crate) Template);

/// The first characters of all names that Berth sets itself.
const RESERVED: &str = "BERTH_";

impl Shape for Env {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let wanted = ("a map of names and values", "write NAME: value, one a line");
        let env = reader.entries(node, wanted, |entry, reader| {
            check_name(entry, reader);
            EnvValue::read(&entry.value, reader).inspect(|value| secret::check(entry, &value.0, reader))
        });
        env.map(Env)
    }

    fn schema() -> Value {
        json!({
            "type": "object",
            "propertyNames": { "pattern": "^[A-Za-z_][A-Za-z0-9_]*$" },
            "additionalProperties": EnvValue::schema(),
        })
    }
}

impl Shape for EnvValue {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        if matches!(node.value, tree::Value::Map(_)) {
            return secret::reference(node, reader).map(EnvValue);
        }
        let Some(scalar) = node.scalar() else {
            return reader.refuse(reader.type_mistake(node, "a text or a number"));
        };
        if scalar.meaning() == tree::Meaning::Nothing {
            return reader.refuse(
                reader.type_mistake(node, "a text or a number").help("for an empty value write \"\""),
            );
        }
        template::parse(&scalar.text, node, reader).map(EnvValue)
    }

    fn schema() -> Value {
        json!({ "oneOf": [{ "type": ["string", "number", "boolean"] }, SecretFields::schema()] })
    }
}

fn check_name(entry: &tree::Entry, reader: &mut Reader<'_>) {
    let name = entry.key.as_str();
    let legal = name.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_')
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    if !legal {
        let message = format!("{} is not a legal name of an environment variable", quote(name));
        let why = "such a name has letters, digits and `_`, and does not begin with a digit";
        reader.note(reader.illegal(entry.key_span, message).why(why));
    } else if name.starts_with(RESERVED) {
        let message =
            format!("{} cannot be set: names that begin with {RESERVED} are set by Berth", quote(name));
        reader.note(reader.illegal(entry.key_span, message).help("choose another name"));
    }
}
