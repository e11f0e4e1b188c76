//! Resolves the addresses of receivers, with protection against server-side request forgery (SSRF): a channel reaches a
//! private address only if its definition allows that.
//!
//! Callers connect to the returned addresses and not to the name, which prevents DNS rebinding.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use berth_egress::Guard;
use tokio::net::lookup_host;

/// A receiver's address could not be resolved or is not allowed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("cannot resolve the receiver's host name")]
    Resolve(#[source] io::Error),
    #[error(
        "the receiver's address {0} is not public; to allow it, set `private = true` in the \
            receiver's configuration section"
    )]
    Private(SocketAddr),
}

/// Resolves a host. Unless `private` is set, fails if any of its addresses is not public.
pub(super) async fn resolve(host: &str, port: u16, private: bool) -> Result<Vec<SocketAddr>, Error> {
    let found: Vec<SocketAddr> = lookup_host((host, port)).await.map_err(Error::Resolve)?.collect();
    if !private {
        require_public(&found)?;
    }
    Ok(found)
}

/// Applies the same rule to an HTTP client.
#[derive(Debug)]
pub(super) struct PublicOnly;

impl Guard for PublicOnly {
    fn check(&self, _: &str, addresses: &[SocketAddr]) -> io::Result<()> {
        require_public(addresses).map_err(io::Error::other)
    }
}

fn require_public(addresses: &[SocketAddr]) -> Result<(), Error> {
    match addresses.iter().find(|address| !is_public(address.ip())) {
        Some(address) => Err(Error::Private(*address)),
        None => Ok(()),
    }
}

/// Returns `true` if the address is globally routable.
fn is_public(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => is_public_v4(address),
        IpAddr::V6(address) => match embedded_v4(address) {
            Some(embedded) => is_public_v4(embedded),
            None => is_public_v6(address),
        },
    }
}

/// Returns `true` unless the address is in the special-purpose address registry (RFC 6890).
fn is_public_v4(address: Ipv4Addr) -> bool {
    let special = match address.octets() {
        // "This network", and shared address space for carrier-grade NAT.
        [0, ..] | [100, 64..=127, ..] => true,
        // IETF protocol assignments, and benchmarking.
        [192, 0, 0, _] | [198, 18..=19, ..] => true,
        // Multicast and reserved.
        [224..=255, ..] => true,
        _ => false,
    };
    let local = address.is_private() || address.is_loopback() || address.is_link_local();
    !(special || local || address.is_documentation())
}

/// Returns `true` if the address is in `2000::/3` (global unicast) and outside its reserved ranges.
fn is_public_v6(address: Ipv6Addr) -> bool {
    match address.segments() {
        // IETF protocol assignments and tunnels, documentation, and 6to4.
        [0x2001, 0..=0x01ff, ..] | [0x2001, 0x0db8, ..] | [0x2002, ..] | [0x3fff, 0..=0x0fff, ..] => false,
        [first, ..] => first & 0xe000 == 0x2000,
    }
}

/// Extracts the IPv4 address from an IPv4-mapped (`::ffff:a.b.c.d`) or NAT64 (`64:ff9b::a.b.c.d`) address.
fn embedded_v4(address: Ipv6Addr) -> Option<Ipv4Addr> {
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
    fn only_globally_routable_addresses_are_public() {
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
