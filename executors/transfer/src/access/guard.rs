//! Applies a node's [`AddressRules`] to the requests that read a tenant's secrets from outside a sandbox.

use std::io;
use std::net::SocketAddr;

use berth_egress::{AddressRules, Guard};

use crate::spec::Connection;

#[derive(Debug, thiserror::Error)]
#[error(
    "tasks on this node may not connect to {0}; an operator can add it to `secret_stores` in the node's policy"
)]
pub(super) struct Denied(String);

impl Denied {
    pub(super) fn of(error: &ureq::Error) -> Option<&Denied> {
        let ureq::Error::Io(error) = error else { return None };
        error.get_ref()?.downcast_ref()
    }
}

#[derive(Debug)]
struct StoreGuard(AddressRules);

impl Guard for StoreGuard {
    fn check(&self, host: &str, addresses: &[SocketAddr]) -> io::Result<()> {
        self.0.find_denied(host, addresses).map_or(Ok(()), |name| Err(io::Error::other(Denied(name))))
    }
}

/// Returns the guard for all requests that a connection causes, if it has rules.
pub(super) fn of(connection: &Connection) -> Option<Box<dyn Guard>> {
    Some(Box::new(StoreGuard(connection.address_rules.clone()?)))
}
