//! Values of a service: its ports, its replicas, and the list of a job's run-scoped services.

use std::collections::BTreeMap;

use berth_types::job_spec::{PORTS_MAX, Protocol, RUN_SERVICES_MAX, Replicas, ServicePort};
use serde_json::{Value, json};

use crate::build;
use crate::fields::TaskFields;
use crate::fields::service::{PortFields, ProcessFields, ReplicasFields, entry_layout};
use crate::reader::object::Object;
use crate::reader::{CheckedMap, Reader, Spanned};
use crate::shape::{Shape, integer};
use crate::syntax::tree::{self, Node, ScalarKind};

/// A service's task, and the fields that an ordinary task lacks.
#[derive(Debug)]
pub(crate) struct ServiceEntry {
    pub(crate) task: TaskFields,
    pub(crate) process: ProcessFields,
}

impl ServiceEntry {
    pub(crate) fn from_map(map: &CheckedMap<'_>, reader: &mut Reader<'_>) -> ServiceEntry {
        ServiceEntry {
            task: TaskFields::from_map(map, reader),
            process: ProcessFields::from_map(map, reader),
        }
    }
}

impl Shape for ServiceEntry {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let map = reader.open(node, &entry_layout())?;
        Some(ServiceEntry::from_map(&map, reader))
    }

    fn schema() -> Value {
        entry_layout().schema()
    }
}

/// The `services` field.
#[derive(Debug)]
pub(crate) struct ServiceList(pub(crate) Vec<Spanned<ServiceEntry>>);

impl Shape for ServiceList {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        const EXPECTED: &str = "a list of services";
        match &node.value {
            tree::Value::List(items) if items.len() > RUN_SERVICES_MAX => {
                let message =
                    format!("the job has {} services, but the limit is {RUN_SERVICES_MAX}", items.len());
                reader.reject(
                    reader.invalid_value(node.span, message).help("use `count` for identical services"),
                )
            }
            tree::Value::List(_) => reader.items(node, EXPECTED).map(ServiceList),
            _ => {
                reader.reject(reader.type_error(node, EXPECTED).help("start each service with `- name: ...`"))
            }
        }
    }

    fn schema() -> Value {
        json!({ "type": "array", "items": ServiceEntry::schema(), "maxItems": RUN_SERVICES_MAX })
    }
}

/// Named ports, in source order.
#[derive(Debug)]
pub(crate) struct PortMap(pub(crate) Vec<ServicePort>);

impl Shape for PortMap {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let ports = reader.entries(node, "a map of names to ports", "use { http: 8080 }", read_port)?;
        Some(PortMap(ports.into_iter().map(|(_, port)| port.value).collect()))
    }

    fn schema() -> Value {
        let port = json!({ "oneOf": [<integer!(PORT)>::schema(), PortFields::schema()] });
        json!({ "type": "object", "additionalProperties": port, "maxProperties": PORTS_MAX })
    }
}

/// Reads an entry of `ports`, whose value is a number or a map.
fn read_port(entry: &tree::Entry, reader: &mut Reader<'_>) -> Option<ServicePort> {
    super::text::check_key(entry, reader);
    let name = entry.key.clone();
    if entry.value.scalar().is_some() {
        let port = <integer!(PORT)>::read(&entry.value, reader)?.narrow()?;
        return Some(ServicePort {
            name,
            port,
            protocol: Protocol::default(),
            publish: None,
            proxy_protocol: false,
        });
    }

    let fields = PortFields::read(&entry.value, reader)?;
    Some(ServicePort {
        name,
        port: fields.port.value()?.narrow()?,
        protocol: fields.protocol.value()?.0,
        publish: fields.publish.value().and_then(|port| port.narrow()),
        proxy_protocol: fields.proxy_protocol.value().is_some_and(|flag| flag.0),
    })
}

/// Published ports, by the names of the service's ports.
#[derive(Debug)]
pub(crate) struct PublishedPorts(pub(crate) BTreeMap<String, u16>);

impl Shape for PublishedPorts {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let ports =
            reader.entries(node, "a map of port names to ports", "use { pg: 5432 }", |entry, reader| {
                let port: u16 = <integer!(PORT)>::read(&entry.value, reader)?.narrow()?;
                Some((entry.key.clone(), port))
            })?;
        Some(PublishedPorts(ports.into_iter().map(|(_, entry)| entry.value).collect()))
    }

    fn schema() -> Value {
        json!({ "type": "object", "additionalProperties": <integer!(PORT)>::schema(), "maxProperties": PORTS_MAX })
    }
}

/// The `replicas` field.
#[derive(Debug)]
pub(crate) struct ReplicasShape(pub(crate) Replicas);

impl Shape for ReplicasShape {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        Some(ReplicasShape(match &node.value {
            tree::Value::Scalar(scalar) if scalar.text == "per_node" => Replicas::PerNode,
            tree::Value::Scalar(scalar) if scalar.kind() == ScalarKind::Number => {
                Replicas::Fixed(<integer!(REPLICAS)>::read(node, reader)?.narrow()?)
            }
            tree::Value::Map(_) => {
                let fields = ReplicasFields::read(node, reader)?;
                Replicas::Auto(build::service::autoscaling(&fields, reader)?)
            }
            _ => {
                return reader
                    .reject(reader.type_error(node, "a number, `per_node` or a map with `min` and `max`"));
            }
        }))
    }

    fn schema() -> Value {
        json!({ "oneOf": [<integer!(REPLICAS)>::schema(), { "enum": ["per_node"] }, ReplicasFields::schema()] })
    }
}

/// A percentage of the CPU request.
#[derive(Debug)]
pub(crate) struct CpuPercent(pub(crate) u32);

impl Shape for CpuPercent {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let percent = node.scalar().and_then(|scalar| scalar.text.strip_suffix('%')?.parse().ok());
        percent
            .map(CpuPercent)
            .or_else(|| reader.reject(reader.type_error(node, "a whole percentage such as `70%`")))
    }

    fn schema() -> Value {
        json!({ "type": "string", "pattern": "^[0-9]+%$" })
    }
}
