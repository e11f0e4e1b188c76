//! Ports of a container.

use berth_types::job_spec::{PORTS_MAX, Port};
use serde_json::{Value, json};

use crate::reader::Reader;
use crate::shape::Shape;
use crate::tree::Node;

/// Names with the ports of the container: `http: 80`, or `http: "8080:80"` with the port of the node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Ports(pub(crate) Vec<Port>);

const HOW: &str =
    "write `http: 80` for a free port of the node, `http: \"8080:80\"` for its port 8080, or `dns: 53/udp`";

impl Shape for Ports {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let ports = reader.entries(node, ("a map of names and ports", HOW), |entry, reader| {
            super::text::check_key(entry, reader);
            let found = entry.value.scalar().and_then(|scalar| port(&entry.key, &scalar.text));
            found.or_else(|| reader.refuse(reader.illegal(entry.value.span, "this is not a port").help(HOW)))
        })?;
        if ports.len() > PORTS_MAX {
            let message = format!("a container can have {PORTS_MAX} ports at most");
            reader.note(reader.illegal(node.span, message));
        }
        Some(Ports(ports.into_iter().map(|(_, port)| port.value).collect()))
    }

    fn schema() -> Value {
        let port = json!({ "type": "string", "pattern": "^([0-9]+:)?[0-9]+(/(tcp|udp))?$" });
        let number = json!({ "type": "integer", "minimum": 1, "maximum": 65535 });
        json!({
            "type": "object",
            "additionalProperties": { "oneOf": [number, port] },
            "maxProperties": PORTS_MAX,
        })
    }
}

fn port(name: &str, text: &str) -> Option<Port> {
    let (numbers, kind) = text.split_once('/').unwrap_or((text, "tcp"));
    let (node, container) = match numbers.split_once(':') {
        Some((node, container)) => (Some(number(node)?), container),
        None => (None, numbers),
    };
    let udp = match kind {
        "tcp" => false,
        "udp" => true,
        _ => return None,
    };
    Some(Port { name: name.to_owned(), container: number(container)?, node, udp })
}

fn number(text: &str) -> Option<u16> {
    text.parse().ok().filter(|port| *port > 0)
}
