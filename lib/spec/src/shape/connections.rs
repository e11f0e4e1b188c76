//! A task's `connections`, which is shorthand for environment variables such as `${connections.crm.host}`.

use std::collections::BTreeSet;

use berth_types::job_spec::CONNECTION_FIELDS;
use berth_types::job_spec::template::{Piece, Template, Variable};
use berth_types::name::{NameKind, RESERVED_ENV_PREFIX, is_env_name};
use serde_json::{Value, json};

use crate::diagnostic::wording::quote;
use crate::reader::Reader;
use crate::shape::Shape;
use crate::shape::collection::OneOrMore;
use crate::shape::text::Name;
use crate::syntax::tree::{self, Node};

/// The environment variables that the connections stand for.
#[derive(Debug)]
pub(crate) struct Connections(pub(crate) Vec<(String, Template)>);

impl Shape for Connections {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let prefixes = read_prefixes(node, reader)?;

        let mut env = Vec::new();
        let mut used = BTreeSet::new();
        for (name, prefix) in &prefixes {
            let problem = if !NameKind::Object.is_valid(name) {
                "has an invalid name; see `berth connection list`"
            } else if !is_env_name(prefix) || prefix.starts_with(RESERVED_ENV_PREFIX) || !used.insert(prefix)
            {
                "needs a valid prefix of its own for its variables; use { NAME: PREFIX }"
            } else {
                env.extend(CONNECTION_FIELDS.map(|field| {
                    let variable = Variable::Connection { name: name.clone(), field: field.to_owned() };
                    (format!("{prefix}{}", field.to_uppercase()), Piece::Variable(variable).into())
                }));
                continue;
            };

            let message = format!("connection {} {problem}", quote(name));
            return reader.reject(reader.invalid_value(node.span, message));
        }

        Some(Connections(env))
    }

    fn schema() -> Value {
        let prefixes = json!({ "type": "object", "additionalProperties": { "type": "string" } });
        json!({ "anyOf": [Name::schema(), { "type": "array", "items": Name::schema(), "minItems": 1 }, prefixes] })
    }
}

/// Reads the name of each connection with the prefix of its variables. Unless a map sets the prefix, it is derived
/// from the name: `crm-eu` has `CRM_EU_`.
fn read_prefixes(node: &Node, reader: &mut Reader<'_>) -> Option<Vec<(String, String)>> {
    if matches!(node.value, tree::Value::Map(_)) {
        let entries = reader.entries(node, "a map", "use { NAME: PREFIX }", |entry, reader| {
            reader.string(&entry.value, "a prefix such as `PG`").map(str::to_owned)
        })?;
        return Some(entries.into_iter().map(|(name, prefix)| (name, prefix.value)).collect());
    }

    let mut prefixes = Vec::new();
    for entry in OneOrMore::<Name>::read(node, reader)?.0 {
        let name = entry.value.0;
        let prefix = name.to_uppercase().replace(['-', '.'], "_") + "_";
        prefixes.push((name, prefix));
    }
    Some(prefixes)
}
