//! Tells a task with `api` where the servers are (`docs/design/services.md#the-api-relay`). Its token is a secret.

use std::net::{SocketAddr, SocketAddrV4};

use berth_types::assignment::VirtualIp;

use crate::discovery::{Error, Registry};
use crate::executor::Launch;

/// The variable in which the CLI and the SDKs look for the servers.
const SERVER_VARIABLE: &str = "BERTH_SERVER";
/// Three addresses lead past any two servers that have lost their leader, the most that a cluster of five survives.
const RELAY_PORTS: [u16; 3] = [7070, 7071, 7072];

/// Returns the addresses at which the node's proxy relays connections to the servers.
pub fn relay_addresses() -> [SocketAddrV4; 3] {
    RELAY_PORTS.map(|port| SocketAddrV4::new(VirtualIp::PROXY.address(), port))
}

/// How a task's connections get to the servers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Route {
    /// From a private network, through the proxy.
    Relay,
    /// From the host's network.
    Host,
    /// From the bridge of a Docker engine, on a node whose agent is not root and so has no firewall.
    Bridge,
}

impl Launch {
    /// Returns true if the task may call the servers.
    pub fn has_api(&self) -> bool {
        self.params.runtime.api.is_some()
    }

    /// Returns the variable with the servers' addresses, unless the task has no `api`.
    pub(crate) fn server_variable(
        &self,
        registry: Option<&dyn Registry>,
        route: Route,
    ) -> Result<Option<(String, String)>, Error> {
        if !self.has_api() {
            return Ok(None);
        }

        let servers = registry.map(Registry::server_addresses).unwrap_or_default();
        Ok(Some((SERVER_VARIABLE.to_owned(), addresses(route, servers)?.join(","))))
    }
}

fn addresses(route: Route, mut servers: Vec<String>) -> Result<Vec<String>, Error> {
    match route {
        Route::Relay => Ok(relay_addresses().iter().map(ToString::to_string).collect()),
        Route::Host | Route::Bridge if servers.is_empty() => Err(Error::NoServers),
        Route::Host => Ok(servers),
        Route::Bridge => {
            servers.retain(|server| !is_loopback(server));
            if servers.is_empty() { Err(Error::ServersOnLoopback) } else { Ok(servers) }
        }
    }
}

fn is_loopback(server: &str) -> bool {
    server.starts_with("localhost:")
        || server.parse().is_ok_and(|address: SocketAddr| address.ip().is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn task_gets_only_addresses_that_its_network_reaches() {
        let of = |route, servers: &str| {
            let servers = servers.split_whitespace().map(str::to_owned).collect();
            addresses(route, servers).map(|addresses| addresses.join(" "))
        };

        assert_eq!(of(Route::Relay, "s1:7070").unwrap(), "198.19.0.1:7070 198.19.0.1:7071 198.19.0.1:7072");
        assert_eq!(of(Route::Host, "127.0.0.1:7070 s1:7070").unwrap(), "127.0.0.1:7070 s1:7070");
        assert_eq!(of(Route::Bridge, "127.0.0.1:7070 s1:7070").unwrap(), "s1:7070");
        assert!(matches!(of(Route::Bridge, "[::1]:7070 localhost:1"), Err(Error::ServersOnLoopback)));
        assert!(matches!(of(Route::Host, ""), Err(Error::NoServers)));
    }
}
