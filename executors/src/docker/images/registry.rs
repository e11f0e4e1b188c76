//! Decides whether a tenant may make the engine connect to a registry. The engine connects from the host's
//! network, where the firewall for tasks does not apply.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use berth_types::image_reference::{Host, Registry};
use tokio::net::lookup_host;
use tokio::time::timeout;

use crate::networks;
use crate::policy::Policy;

const RESOLVE_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("this node allows only the registries in its policy")]
    NotListed,
    #[error("tasks on this node may not connect to its address")]
    Denied,
    #[error("its name does not resolve: {0}")]
    Unresolved(io::Error),
}

/// Checks a registry that the policy does not list for the tenant.
pub(super) async fn check_unlisted(registry: &Registry, policy: &Policy) -> Result<(), Error> {
    if policy.listed_registries_only {
        return Err(Error::NotListed);
    }
    // No tenant controls this name, and the engine may use a mirror where it does not resolve.
    if registry.is_docker_hub() {
        return Ok(());
    }
    if registry.port.is_some_and(|port| policy.is_berth_port(port)) {
        return Err(Error::Denied);
    }
    let addresses = match &registry.host {
        Host::Address(address) => vec![*address],
        // Resolvers disagree about these names, which RFC 6761 reserves for loopback.
        Host::Name(name) if name.rsplit('.').next() == Some("localhost") => return Err(Error::Denied),
        Host::Name(name) => resolve(name).await.map_err(Error::Unresolved)?,
    };
    if addresses.into_iter().any(is_denied) { Err(Error::Denied) } else { Ok(()) }
}

async fn resolve(name: &str) -> io::Result<Vec<IpAddr>> {
    let found = timeout(RESOLVE_TIMEOUT, lookup_host((name, 0))).await??;
    Ok(found.map(|address| address.ip()).collect())
}

fn is_denied(address: IpAddr) -> bool {
    let address = address.to_canonical();
    let is_local = match address {
        // Linux connects to the local host for 0.0.0.0.
        IpAddr::V4(v4) => v4.octets()[0] == 0 || v4.is_link_local() || networks::is_task_address(v4),
        IpAddr::V6(v6) => v6.is_unspecified() || v6.is_unicast_link_local(),
    };
    is_local || address.is_loopback() || networks::is_cloud_endpoint(address)
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn check(host: &str, policy: &Policy) -> Result<(), Error> {
        check_unlisted(&host.parse().unwrap(), policy).await
    }

    #[tokio::test]
    async fn denies_addresses_that_tasks_cannot_reach() {
        let loopback =
            "127.0.0.1:8500 127.9.9.9 0.0.0.0:80 localhost a.localhost:1 [::1] [::] [::ffff:7f00:1]";
        let others = "169.254.169.254 [fe80::1] 168.63.129.16 [fd00:ec2::254] 198.18.0.7 203.0.113.7:7070";
        for host in loopback.split(' ').chain(others.split(' ')) {
            assert!(matches!(check(host, &Policy::default()).await, Err(Error::Denied)), "{host}");
        }
        assert!(resolve("localhost").await.unwrap().into_iter().all(is_denied));
    }

    #[tokio::test]
    async fn allows_other_addresses_unless_registries_must_be_listed() {
        let strict = Policy { listed_registries_only: true, ..Policy::default() };
        for host in ["docker.io", "203.0.113.7", "10.1.2.3:5000", "[2001:db8::1]:443"] {
            assert!(check(host, &Policy::default()).await.is_ok(), "{host}");
            assert!(matches!(check(host, &strict).await, Err(Error::NotListed)), "{host}");
        }
    }
}
