//! Decides whether a request uses a proxy, and checks its addresses.
//!
//! `ureq` resolves a host and then connects to the result. For a request that must use a proxy, the result is empty.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use ureq::config::Config;
use ureq::http::Uri;
use ureq::unversioned::resolver::{DefaultResolver, ResolvedSocketAddrs, Resolver};
use ureq::unversioned::transport::NextTimeout;

use crate::Guard;
use crate::proxies::{Proxies, bare_host, is_local, port};

/// Behind a proxy, the lookup of a public name often gets no answer at all.
const OPTIONAL_LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(crate) struct RoutingResolver {
    pub(crate) proxies: Proxies,
    pub(crate) guard: Option<Box<dyn Guard>>,
}

impl RoutingResolver {
    fn check(&self, url: &Uri, addresses: &[SocketAddr]) -> Result<(), ureq::Error> {
        let Some(guard) = &self.guard else { return Ok(()) };
        guard.check(url.host().unwrap_or_default(), addresses).map_err(ureq::Error::Io)
    }

    /// Returns the addresses that this host knows for a URL that may use a proxy.
    fn known_addresses(&self, url: &Uri, config: &Config, timeout: NextTimeout) -> ResolvedSocketAddrs {
        // A proxy takes `10.0.0.5.` and `127.1.` for addresses, whereas getaddrinfo(3) does so only without the last dot.
        let host = bare_host(url).trim_end_matches('.');
        let mut addresses = self.empty();
        if let Ok(address) = host.parse::<IpAddr>() {
            addresses.push(SocketAddr::new(address, port(url)));
            return addresses;
        }

        // The names of the cluster's services have no dots. Only a guard needs the addresses of other names.
        if self.guard.is_none() && host.contains('.') {
            return addresses;
        }

        let timeout = NextTimeout { after: OPTIONAL_LOOKUP_TIMEOUT.into(), ..timeout };
        let Ok(url) = format!("http://{host}:{}", port(url)).parse::<Uri>() else { return addresses };
        DefaultResolver::default().resolve(&url, config, timeout).unwrap_or(addresses)
    }
}

impl Resolver for RoutingResolver {
    fn resolve(
        &self,
        url: &Uri,
        config: &Config,
        timeout: NextTimeout,
    ) -> Result<ResolvedSocketAddrs, ureq::Error> {
        if self.proxies.select(url).is_none() {
            let addresses = DefaultResolver::default().resolve(url, config, timeout)?;
            self.check(url, &addresses)?;
            return Ok(addresses);
        }

        let addresses = self.known_addresses(url, config, timeout);
        self.check(url, &addresses)?;
        let is_direct = addresses.iter().any(|address| is_local(address.ip()));
        Ok(if is_direct { addresses } else { self.empty() })
    }
}
