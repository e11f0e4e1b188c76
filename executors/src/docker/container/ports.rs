//! Publishes container ports on the host.

use std::collections::HashMap;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};

use berth_types::job_spec::{Network, Port};
use bollard::models::{ContainerCreateBody, PortBinding};

use crate::executor::{Launch, Published};

/// Chooses a port of the node for each port of the container. Another program can still take it before the container
/// starts; then the engine refuses the start.
pub(crate) fn choose(launch: &Launch) -> Vec<Published> {
    let shares_node = launch.what.handling.network == Some(Network::Host);
    let of_node = |port: &Port| match port.node {
        _ if shares_node => port.container,
        Some(wanted) => wanted,
        None => free(port.udp),
    };
    let ports = launch.what.container.ports.iter();
    ports.map(|port| Published { name: port.name.clone(), port: of_node(port) }).collect()
}

/// A port that no program has now. 0 if there is none, which lets the engine look for one.
fn free(udp: bool) -> u16 {
    let any = (Ipv4Addr::UNSPECIFIED, 0);
    let address = match udp {
        true => UdpSocket::bind(any).and_then(|socket| socket.local_addr()),
        false => TcpListener::bind(any).and_then(|listener| listener.local_addr()),
    };
    address.map_or(0, |address| address.port())
}

/// Tells the engine of the ports, and the task by its environment: `BERTH_PORT_HTTP`.
pub(crate) fn publish(launch: &Launch, chosen: &[Published], body: &mut ContainerCreateBody) {
    let shares_node = launch.what.handling.network == Some(Network::Host);
    let mut bindings = HashMap::new();
    for (port, published) in launch.what.container.ports.iter().zip(chosen) {
        let name = port.name.to_uppercase().replace('-', "_");
        body.env.get_or_insert_default().push(format!("BERTH_PORT_{name}={}", published.port));
        if !shares_node {
            let inside = format!("{}/{}", port.container, if port.udp { "udp" } else { "tcp" });
            body.exposed_ports.get_or_insert_default().push(inside.clone());
            let binding = PortBinding { host_ip: None, host_port: Some(published.port.to_string()) };
            bindings.entry(inside).or_insert_with(|| Some(Vec::new())).get_or_insert_default().push(binding);
        }
    }
    body.host_config.get_or_insert_default().port_bindings = Some(bindings);
}

/// Puts plain words in the place of the engine's refusal, if that is about a port which is taken.
pub(crate) fn explain(refusal: String, chosen: &[Published]) -> String {
    let is_taken =
        ["port is already allocated", "address already in use"].iter().any(|words| refusal.contains(words));
    match chosen
        .iter()
        .find(|one| is_taken && [' ', ':'].iter().any(|end| refusal.contains(&format!(":{}{end}", one.port))))
    {
        Some(Published { port, .. }) => format!(
            "port {port} of the node is taken; name only the container's port to get a free one, or give an array `distinct: node`"
        ),
        None => refusal,
    }
}
