//! Keeps a service with `network: host` off a port that something else serves. It would pass its health check there,
//! and its traffic would go to the other program.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, TcpStream};
use std::sync::Mutex;
use std::time::Duration;

use super::lock;

const PROBE_TIMEOUT: Duration = Duration::from_millis(100);

/// The name of the attempt that has reserved each port, and may not be listening yet.
#[derive(Debug, Default)]
pub(super) struct HostPorts(Mutex<BTreeMap<u16, String>>);

impl HostPorts {
    /// Reserves all of the ports, or returns one that is in use. Blocks.
    pub(super) fn reserve(&self, attempt: &str, ports: &[u16]) -> Result<(), u16> {
        let served = ports.iter().find(|port| is_served(**port));
        let mut owners = lock(&self.0);
        if let Some(port) = served.or_else(|| ports.iter().find(|port| owners.contains_key(*port))) {
            return Err(*port);
        }
        owners.extend(ports.iter().map(|port| (*port, attempt.to_owned())));
        Ok(())
    }

    pub(super) fn release(&self, attempt: &str) {
        lock(&self.0).retain(|_, owner| owner.as_str() != attempt);
    }
}

/// Connects instead of binding, because a concurrent fork could keep a listener open.
fn is_served(port: u16) -> bool {
    TcpStream::connect_timeout(&(Ipv4Addr::LOCALHOST, port).into(), PROBE_TIMEOUT).is_ok()
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn a_port_that_is_served_or_reserved_is_rejected() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        // Port 4 is unassigned and privileged.
        let free = 4;
        let served = listener.local_addr().unwrap().port();
        let ports = HostPorts::default();
        assert_eq!(ports.reserve("a", &[free, served]), Err(served));
        assert_eq!(ports.reserve("b", &[free]), Ok(()));
        ports.release("a");
        assert_eq!(ports.reserve("c", &[free]), Err(free));
        ports.release("b");
        assert_eq!(ports.reserve("c", &[free]), Ok(()));
    }
}
