//! Who opened a connection, and how an instance learns that: from the source address, or from a header of the PROXY
//! protocol, version 2 (<https://www.haproxy.org/download/3.0/doc/proxy-protocol.txt>).

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use ppp::v2::{self, Builder, Command, Protocol, Version};
use serde::{Deserialize, Serialize};

/// The two ends of a connection, as its client sees them. They have the same address family.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Addresses {
    #[serde(rename = "client")]
    pub client: SocketAddr,
    pub server: SocketAddr,
}

impl Addresses {
    /// Returns the PROXY protocol header that describes the connection.
    pub fn proxy_header(self) -> io::Result<Vec<u8>> {
        Builder::with_addresses(Version::Two | Command::Proxy, Protocol::Stream, (self.client, self.server))
            .build()
    }
}

/// On whose behalf the proxy connects to an instance.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) enum Source {
    /// An instance, whose address is its virtual IP address.
    #[serde(rename = "Instance")]
    Instance(Addresses),
    /// Another task, or a client outside the cluster.
    #[serde(rename = "Client")]
    Client(Addresses),
    /// The HTTP clients that share a pooled connection.
    #[serde(rename = "Pool")]
    Pool,
}

impl Source {
    pub(crate) fn addresses(self) -> Option<Addresses> {
        match self {
            Source::Instance(addresses) | Source::Client(addresses) => Some(addresses),
            Source::Pool => None,
        }
    }

    pub(crate) fn virtual_ip(self) -> Option<Ipv4Addr> {
        let Source::Instance(Addresses { client: SocketAddr::V4(client), .. }) = self else { return None };
        Some(*client.ip())
    }

    pub(crate) fn proxy_header(self) -> io::Result<Vec<u8>> {
        match self.addresses() {
            Some(addresses) => addresses.proxy_header(),
            // This happens only while an update changes the port's protocol.
            None => Builder::with_addresses(
                Version::Two | Command::Local,
                Protocol::Unspecified,
                v2::Addresses::Unspecified,
            )
            .build(),
        }
    }
}
