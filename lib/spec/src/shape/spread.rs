//! The values of `spread`.

use std::collections::BTreeMap;

use berth_types::job_spec::{CONSTRAINT_BYTES_MAX, SHARES_MAX, Spread};
use serde_json::{Value, json};

use crate::quote::quote;
use crate::reader::Reader;
use crate::shape::Shape;
use crate::shape::number::IntIn;
use crate::tree::Node;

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
