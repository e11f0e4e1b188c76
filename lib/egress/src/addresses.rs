//! The rule for requests that a node sends from the host's network on behalf of a tenant, where the firewall for tasks
//! does not apply (`docs/design/sandbox.md`).

use std::net::SocketAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

/// The addresses that a tenant may make a node connect to.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressRules {
    /// In CIDR notation.
    pub denied_networks: Vec<String>,
    pub denied_ports: Vec<u16>,
    /// The hosts that are allowed whatever their addresses, as `HOST` for the default ports or as `HOST:PORT`.
    pub listed: Vec<String>,
}

impl AddressRules {
    /// Returns true if the address is denied for a host that is not listed.
    pub fn denies(&self, address: SocketAddr) -> bool {
        let ip = address.ip().to_canonical();
        let contains = |network: &String| network.parse::<IpNet>().is_ok_and(|network| network.contains(&ip));
        self.denied_ports.contains(&address.port()) || self.denied_networks.iter().any(contains)
    }

    /// Returns `HOST:PORT` if one of a host's addresses is denied.
    pub fn find_denied(&self, host: &str, addresses: &[SocketAddr]) -> Option<String> {
        addresses.iter().filter(|address| self.denies(**address)).find_map(|address| {
            let name = format!("{host}:{}", address.port());
            let has_default_port = matches!(address.port(), 80 | 443);
            let is_listed =
                self.listed.iter().any(|listed| *listed == name || (has_default_port && listed == host));
            (!is_listed).then_some(name)
        })
    }
}
