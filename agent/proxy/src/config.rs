//! The settings of a proxy process. To change one, start another process, which takes over.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::table::is_granted;

/// The default of [`Config::connections_per_tenant`].
pub const CONNECTIONS_PER_TENANT: usize = 4_096;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Config {
    /// A private directory for the control socket and the saved table. Created if missing.
    #[serde(rename = "dir")]
    pub dir: PathBuf,
    /// The name of this node.
    #[serde(rename = "node")]
    pub node: String,
    /// Identifies the program, so that an agent can tell whether the running proxy is from its own release.
    #[serde(rename = "release")]
    pub release: String,
    /// The directory of the node's credentials, which is reread to follow renewals. Without it, peers are neither
    /// authenticated nor is their traffic encrypted.
    #[serde(rename = "keys")]
    pub keys: Option<PathBuf>,
    /// Where the firewall redirects connections to virtual IP addresses. Port 0 picks a free port.
    #[serde(rename = "redirect_listen")]
    pub redirect_listen: Option<SocketAddr>,
    /// Where other proxies connect. Port 0 picks a free port.
    #[serde(rename = "peer_listen")]
    pub peer_listen: Option<SocketAddr>,
    /// The address on which published ports listen.
    #[serde(rename = "publish_address")]
    pub publish_address: IpAddr,
    /// The published ports that this node listens on.
    #[serde(rename = "publish_ports")]
    pub publish_ports: Vec<PortGrant>,
    /// How many connections a tenant may have from its tasks, and again from peers and on published ports.
    #[serde(rename = "connections_per_tenant")]
    pub connections_per_tenant: usize,
    /// How many bytes the connections of all tenants may hold, in the proxy and in the kernel.
    #[serde(rename = "memory_bytes")]
    pub memory_bytes: u64,
    /// Makes the proxy exit at the end of its standard input, so that it does not outlive `berth dev`.
    #[serde(rename = "exit_with_stdin")]
    pub exit_with_stdin: bool,
}

/// Published ports, and the tenants whose services get their connections.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortGrant {
    #[serde(rename = "ports")]
    pub ports: RangeInclusive<u16>,
    /// `None` stands for all tenants.
    #[serde(rename = "tenants")]
    pub tenants: Option<BTreeSet<String>>,
}

impl Config {
    /// Returns whether this node publishes a port for a tenant.
    pub(crate) fn publishes(&self, port: u16, tenant: &str) -> bool {
        self.publish_ports
            .iter()
            .any(|grant| grant.ports.contains(&port) && is_granted(grant.tenants.as_ref(), tenant))
    }

    /// Returns the arguments with which the `berth` program runs this proxy.
    ///
    /// # Errors
    /// Fails if a path is not UTF-8.
    pub fn arguments(&self) -> std::io::Result<[String; 2]> {
        Ok(["proxy".to_owned(), serde_json::to_string(self)?])
    }
}
