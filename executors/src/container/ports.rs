//! Chooses the host's ports for those that a container publishes.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpListener, UdpSocket};

use berth_shim::fault;
use berth_shim::record::PortForward;
use berth_types::job_spec::Port;
use nix::errno::Errno;

use crate::executor::{Launch, PublishedPort};
use crate::policy::Policy;

/// Maximum number of unused ports to draw before giving up.
const DRAWS_MAX: usize = 64;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Error {
    #[error(
        "cannot publish host port {0}: this node's policy does not grant it to the tenant in `static_ports`; \
         specify only the container port to be assigned a free host port"
    )]
    NotAllowed(u16),
    #[error("cannot publish host port {0}: it is reserved for Berth; choose another port")]
    Reserved(u16),
    #[error("cannot look for a free port: {0}")]
    Bind(#[source] Errno),
    #[error("cannot publish a port: this node has no free one")]
    Exhausted,
    #[error("cannot publish `ports` for a container without a network")]
    NoNetwork,
}

/// Chooses a host port for each container port. If another process binds a chosen port first, the container
/// fails to start.
pub(crate) fn choose(
    launch: &Launch,
    policy: &Policy,
    is_host_network: bool,
) -> Result<Vec<PortForward>, Error> {
    let publish = |port: &Port| {
        let chosen = if is_host_network {
            port.container
        } else {
            host_port(port, policy, &launch.params.labels.tenant)?
        };
        Ok(PortForward { name: port.name.clone(), host: chosen, container: port.container, udp: port.udp })
    };
    launch.params.container.ports.iter().map(publish).collect()
}

fn host_port(port: &Port, policy: &Policy, tenant: &str) -> Result<u16, Error> {
    match port.node {
        Some(wanted) if policy.is_berth_port(wanted) => Err(Error::Reserved(wanted)),
        Some(wanted) if policy.is_static_port(wanted, tenant) => Ok(wanted),
        Some(wanted) => Err(Error::NotAllowed(wanted)),
        None => {
            for _ in 0..DRAWS_MAX {
                let drawn = unused_port(port)
                    .map_err(|error| Error::Bind(fault::errno_of(&error).unwrap_or(Errno::EIO)))?;
                if let Some(drawn) = drawn
                    && !policy.is_berth_port(drawn)
                    && !policy.is_port_of_others(drawn, tenant)
                {
                    return Ok(drawn);
                }
            }
            Err(Error::Exhausted)
        }
    }
}

/// Returns a port from the kernel's ephemeral range that is currently unused for the protocol of `port`.
fn unused_port(port: &Port) -> io::Result<Option<u16>> {
    let bind = |any: IpAddr| {
        if port.udp {
            UdpSocket::bind((any, 0)).and_then(|socket| socket.local_addr())
        } else {
            TcpListener::bind((any, 0)).and_then(|listener| listener.local_addr())
        }
    };

    // By default, a socket for IPv6 takes its port for IPv4 too.
    let address = bind(Ipv6Addr::UNSPECIFIED.into()).or_else(|_| bind(Ipv4Addr::UNSPECIFIED.into()));
    Ok(fault::if_available(address)?.map(|address| address.port()))
}

/// Returns the variable that tells a container one of its host ports, such as `BERTH_PORT_HTTP`.
pub(crate) fn variable(port: &PortForward) -> (String, String) {
    (format!("BERTH_PORT_{}", port.name.to_uppercase().replace('-', "_")), port.host.to_string())
}

/// Returns the ports as they are reported to the servers.
pub(crate) fn published(ports: &[PortForward]) -> Vec<PublishedPort> {
    ports.iter().map(|port| PublishedPort { name: port.name.clone(), port: port.host }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::{Grant, PortRange, Tenants};

    fn request(node: Option<u16>, policy: &Policy) -> Result<u16, Error> {
        host_port(&Port { name: "a".to_owned(), container: 80, node, udp: false }, policy, "default")
    }

    #[test]
    fn static_ports_need_a_range_in_the_policy() {
        assert_eq!(request(Some(22), &Policy::default()), Err(Error::NotAllowed(22)));
        let policy = Policy { static_ports: vec![PortRange(8000..=8999).into()], ..Policy::default() };
        assert_eq!(request(Some(8999), &policy), Ok(8999));
        assert_eq!(request(Some(9000), &policy), Err(Error::NotAllowed(9000)));
        assert_eq!(request(Some(0), &policy), Err(Error::NotAllowed(0)));
        assert!(policy.attributes().contains_key("allows.static_ports"));
    }

    #[test]
    fn ports_of_another_tenant_are_never_assigned() {
        let others = vec![Grant { value: PortRange(1..=u16::MAX), tenants: Tenants::named(&["other"]) }];
        let policy = Policy { static_ports: others.clone(), ..Policy::default() };
        assert_eq!(request(Some(8000), &policy), Err(Error::NotAllowed(8000)));
        assert_eq!(request(None, &policy), Err(Error::Exhausted));
        assert_eq!(
            request(None, &Policy { publish_ports: others, ..Policy::default() }),
            Err(Error::Exhausted)
        );
    }

    #[test]
    fn berth_ports_are_never_assigned() {
        let mut policy = Policy {
            static_ports: vec![PortRange(1..=u16::MAX).into()],
            berth_ports: vec![9000],
            ..Policy::default()
        };
        for port in [7070, 7073, 7080, 9000] {
            assert_eq!(request(Some(port), &policy), Err(Error::Reserved(port)));
        }
        assert!(request(None, &policy).is_ok());
        policy.berth_ports = (1..=u16::MAX).collect();
        assert_eq!(request(None, &policy), Err(Error::Exhausted));
    }
}
