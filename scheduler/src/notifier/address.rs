//! Resolves the addresses of receivers, with protection against server-side request forgery (SSRF): a channel reaches a
//! private address only if its definition allows that.
//!
//! Callers connect to the returned addresses and not to the name, which prevents DNS rebinding.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use tokio::net::lookup_host;

/// Why a receiver has no address.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("the name of the receiver's host has no address")]
    Resolve(#[source] io::Error),
    #[error(
        "the receiver has the address {0}, which is not public; if that is right, add `private = true` to its section"
    )]
    Private(SocketAddr),
}

/// The addresses of a host, if it may be reached at all of them.
pub(super) async fn resolve(host: &str, port: u16, private: bool) -> Result<Vec<SocketAddr>, Error> {
    let found: Vec<SocketAddr> = lookup_host((host, port)).await.map_err(Error::Resolve)?.collect();
    match found.iter().find(|address| !private && !is_public(address.ip())) {
        Some(address) => Err(Error::Private(*address)),
        None => Ok(found),
    }
}

/// True if the address is one of the open internet.
fn is_public(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => is_public_v4(address),
        IpAddr::V6(address) => match v4_inside(address) {
            Some(inside) => is_public_v4(inside),
            None => is_public_v6(address),
        },
    }
}

/// By the registry of special addresses (RFC 6890).
fn is_public_v4(address: Ipv4Addr) -> bool {
    let special = match address.octets() {
        // This network, and addresses for carriers.
        [0, ..] | [100, 64..=127, ..] => true,
        // Protocols, and tests of speed.
        [192, 0, 0, _] | [198, 18..=19, ..] => true,
        // Multicast, and what is reserved for later.
        [224..=255, ..] => true,
        _ => false,
    };
    let local = address.is_private() || address.is_loopback() || address.is_link_local();
    !(special || local || address.is_documentation())
}

/// Only `2000::/3` is given out, and parts of it have another use.
fn is_public_v6(address: Ipv6Addr) -> bool {
    match address.segments() {
        // Protocols and tunnels, documentation, and 6to4.
        [0x2001, 0..=0x01ff, ..] | [0x2001, 0x0db8, ..] | [0x2002, ..] | [0x3fff, 0..=0x0fff, ..] => false,
        [first, ..] => first & 0xe000 == 0x2000,
    }
}

/// The address of version 4 that an address of version 6 stands for: `::ffff:a.b.c.d`, or `64:ff9b::a.b.c.d`
/// behind a translator.
fn v4_inside(address: Ipv6Addr) -> Option<Ipv4Addr> {
    match address.segments() {
        [0, 0, 0, 0, 0, 0xffff, high, low] | [0x64, 0xff9b, 0, 0, 0, 0, high, low] => {
            Some(Ipv4Addr::from_bits(u32::from(high) << 16 | u32::from(low)))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_addresses_of_the_open_internet_are_public() {
        for address in
            ["1.1.1.1", "172.15.0.1", "172.32.0.1", "100.128.0.1", "2606:4700::1111", "::ffff:1.1.1.1"]
        {
            assert!(is_public(address.parse().unwrap()), "{address}");
        }
        for address in [
            "127.0.0.1",
            "0.0.0.0",
            "10.0.0.1",
            "172.16.0.1",
            "192.168.1.1",
            "169.254.169.254",
            "100.64.0.1",
            "198.18.0.1",
            "192.0.2.1",
            "224.0.0.1",
            "255.255.255.255",
            "::",
            "::1",
            "fe80::1",
            "fd00::1",
            "ff02::1",
            "2001:db8::1",
            "2002:7f00:1::",
            "::ffff:127.0.0.1",
            "64:ff9b::a00:1",
            "::7f00:1",
        ] {
            assert!(!is_public(address.parse().unwrap()), "{address}");
        }
    }
}
