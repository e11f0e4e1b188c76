//! Has the engine publish a container's ports on the host.

use std::collections::HashMap;

use berth_shim::record::PortForward;
use bollard::models::{ContainerCreateBody, PortBinding};

use crate::executor::PublishedPort;

/// Adds the port bindings to `body`.
pub(crate) fn publish(ports: &[PortForward], body: &mut ContainerCreateBody) {
    let mut bindings = HashMap::<String, Option<Vec<PortBinding>>>::new();
    for port in ports {
        let inside = format!("{}/{}", port.container, if port.udp { "udp" } else { "tcp" });
        body.exposed_ports.get_or_insert_default().push(inside.clone());
        let binding = PortBinding { host_ip: None, host_port: Some(port.host.to_string()) };
        bindings.entry(inside).or_default().get_or_insert_default().push(binding);
    }
    body.host_config.get_or_insert_default().port_bindings = Some(bindings);
}

/// Replaces the engine's error with a clearer message if it is a port conflict.
pub(crate) fn explain(rejection: String, chosen: &[PublishedPort]) -> String {
    let is_conflict =
        ["port is already allocated", "address already in use"].iter().any(|words| rejection.contains(words));
    let is_named = |port: &u16| [' ', ':'].iter().any(|end| rejection.contains(&format!(":{port}{end}")));
    match chosen.iter().map(|published| published.port).find(is_named) {
        Some(port) if is_conflict => PortForward::conflict_message(port),
        _ => rejection,
    }
}
