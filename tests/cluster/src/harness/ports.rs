//! Allocates addresses that stay free while a server is down.

use std::net::{Ipv4Addr, SocketAddr};

/// Returns a free loopback address, a different one on each call.
pub(crate) fn free() -> SocketAddr {
    (Ipv4Addr::LOCALHOST, berth_test_support::free_port()).into()
}
