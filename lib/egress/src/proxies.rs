//! The proxy variables, read as curl and Go read them. There is no standard for them.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::{env, fmt};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use rustls::pki_types::CertificateDer;
use ureq::http::Uri;
use ureq::http::uri::Scheme;

use crate::{Error, connector, host_roots};

/// The variables with which a node passes its settings to the programs that fetch for a task. They have names of their
/// own, so that they do not affect the task's commands. The builder of Python environments reads them too.
const NODE_HTTP: &str = "BERTH_NODE_HTTP_PROXY";
const NODE_HTTPS: &str = "BERTH_NODE_HTTPS_PROXY";
const NODE_NO_PROXY: &str = "BERTH_NODE_NO_PROXY";

/// These names and networks would mean something else to a proxy. A metadata service, for example, would answer with
/// the identity of the proxy's machine.
const LOCAL_DOMAINS: [&str; 2] = ["localhost", "metadata.google.internal"];
const LOCAL_NETWORKS: [IpNet; 11] = [
    // This host.
    v4(Ipv4Addr::UNSPECIFIED, 8),
    v4(Ipv4Addr::new(127, 0, 0, 0), 8),
    v6(Ipv6Addr::UNSPECIFIED, 127),
    // Link-local addresses, which include most metadata services, and the endpoints of Azure, AWS, Google and Alibaba.
    v4(Ipv4Addr::new(169, 254, 0, 0), 16),
    v6(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0), 10),
    v4(Ipv4Addr::new(168, 63, 129, 16), 32),
    v6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0), 32),
    v6(Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254), 128),
    v4(Ipv4Addr::new(100, 100, 100, 200), 32),
    // The networks of tasks, and the virtual addresses of the cluster's services.
    v4(Ipv4Addr::new(198, 18, 0, 0), 16),
    v4(Ipv4Addr::new(198, 19, 0, 0), 16),
];

const fn v4(address: Ipv4Addr, prefix: u8) -> IpNet {
    IpNet::V4(Ipv4Net::new_assert(address, prefix))
}

const fn v6(address: Ipv6Addr, prefix: u8) -> IpNet {
    IpNet::V6(Ipv6Net::new_assert(address, prefix))
}

/// The URLs of the proxies, and the hosts that bypass them. An empty URL means no proxy, which is the default.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Proxies {
    http: String,
    https: String,
    no_proxy: String,
    /// The CAs for a proxy's own certificate, if they are not this process's.
    roots: Option<Vec<CertificateDer<'static>>>,
}

/// Omits the URLs, which may contain a password.
impl fmt::Debug for Proxies {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Proxies").field("no_proxy", &self.no_proxy).finish_non_exhaustive()
    }
}

impl Proxies {
    /// Reads this process's variables.
    pub fn from_env() -> Proxies {
        Proxies::from_variables(|name| env::var(name).ok())
    }

    /// Reads `https_proxy`, `http_proxy`, `all_proxy` and `no_proxy`, in lower or else upper case. Where these name no
    /// proxy, not even an empty one, the result of a node's [`Proxies::for_task`] applies.
    pub fn from_variables(variable: impl Fn(&str) -> Option<String>) -> Proxies {
        let first_of = |names: &[&str]| {
            let values = names.iter().flat_map(|name| [variable(name), variable(&name.to_uppercase())]);
            let values: Vec<String> = values.flatten().collect();

            // The first value that is not empty wins. If all are empty, the proxy is disabled.
            values.iter().find(|value| !value.is_empty()).or(values.first()).cloned()
        };
        let proxy = |own, of_node| first_of(&[own, "all_proxy"]).or_else(|| variable(of_node));
        let lists: Vec<String> = first_of(&["no_proxy"]).into_iter().chain(variable(NODE_NO_PROXY)).collect();

        Proxies {
            http: proxy("http_proxy", NODE_HTTP).unwrap_or_default(),
            https: proxy("https_proxy", NODE_HTTPS).unwrap_or_default(),
            no_proxy: lists.join(","),
            roots: None,
        }
    }

    /// Verifies an `https://` proxy with these CAs. It is for a process that cannot read the host's when it connects.
    #[must_use]
    pub fn with_roots(self, roots: Vec<CertificateDer<'static>>) -> Proxies {
        Proxies { roots: Some(roots), ..self }
    }

    /// Returns the CAs for a proxy's own certificate. May block.
    pub(crate) fn roots(&self) -> Vec<CertificateDer<'static>> {
        self.roots.clone().unwrap_or_else(host_roots)
    }

    /// Checks the URLs, without connecting to them.
    ///
    /// # Errors
    /// Fails if every request through one of the proxies would.
    pub fn check(&self) -> Result<(), Error> {
        for (scheme, url) in [("https", &self.https), ("http", &self.http)] {
            if !url.is_empty() && connector::parse(url.trim()).is_none() {
                return Err(Error::InvalidProxy { scheme: scheme.to_owned() });
            }
        }
        Ok(())
    }

    /// Returns the variables that pass these settings to a program in a task's sandbox.
    pub fn for_task(&self) -> Vec<(String, String)> {
        let all = [(NODE_HTTP, &self.http), (NODE_HTTPS, &self.https), (NODE_NO_PROXY, &self.no_proxy)];
        let set = all.into_iter().filter(|(_, value)| !value.is_empty());
        set.map(|(name, value)| (name.to_owned(), value.clone())).collect()
    }

    /// Removes the user names and passwords from the URLs.
    #[must_use]
    pub fn without_credentials(self) -> Proxies {
        Proxies { http: without_credentials(&self.http), https: without_credentials(&self.https), ..self }
    }

    /// Returns the destinations that never use a proxy, in the format of `NO_PROXY`.
    pub fn local_destinations() -> String {
        let networks = LOCAL_NETWORKS.iter().map(IpNet::to_string);
        LOCAL_DOMAINS.map(str::to_owned).into_iter().chain(networks).collect::<Vec<_>>().join(",")
    }

    /// Returns true for a variable such as `https_proxy`.
    pub fn is_variable(name: &str) -> bool {
        let known = ["http_proxy", "https_proxy", "all_proxy", "no_proxy"];
        known.iter().any(|known| name.eq_ignore_ascii_case(known))
    }

    /// Returns the URL of the proxy for `target`, judging by the target's URL alone.
    pub(crate) fn select(&self, target: &Uri) -> Option<&str> {
        let proxy = if target.scheme() == Some(&Scheme::HTTPS) { &self.https } else { &self.http };
        if proxy.is_empty() {
            return None;
        }

        let host = bare_host(target).trim_end_matches('.').to_ascii_lowercase();
        let is_own = LOCAL_DOMAINS.iter().any(|domain| is_in_domain(&host, domain));
        if is_own || host.parse().is_ok_and(is_local) {
            return None;
        }

        let mut entries = self.no_proxy.split([',', ' ']).filter(|entry| !entry.is_empty());
        if entries.any(|entry| is_exempt(&host, port(target), &entry.to_ascii_lowercase())) {
            return None;
        }
        Some(proxy.trim())
    }
}

/// Returns true for an address that never uses a proxy.
pub(crate) fn is_local(address: IpAddr) -> bool {
    LOCAL_NETWORKS.iter().any(|network| network.contains(&address.to_canonical()))
}

/// Returns the host without the brackets around an IPv6 address.
pub(crate) fn bare_host(url: &Uri) -> &str {
    url.host().unwrap_or_default().trim_matches(['[', ']'])
}

pub(crate) fn port(url: &Uri) -> u16 {
    url.port_u16().unwrap_or(if url.scheme() == Some(&Scheme::HTTPS) { 443 } else { 80 })
}

/// Matches an entry of `no_proxy`: `*`, a network, or an address or domain with an optional port.
fn is_exempt(host: &str, port: u16, entry: &str) -> bool {
    let address = host.parse::<IpAddr>().ok();
    if let Ok(network) = entry.parse::<IpNet>() {
        return address.is_some_and(|address| network.contains(&address));
    }

    // A bare IPv6 address may end in something that looks like a port.
    let is_address = entry.parse::<IpAddr>().is_ok();
    let entry = if is_address { entry } else { entry.strip_suffix(&format!(":{port}")).unwrap_or(entry) };
    if entry == "*" {
        return true;
    }

    match address {
        Some(address) => entry.trim_matches(['[', ']']).parse::<IpAddr>() == Ok(address),
        None => is_in_domain(host, entry.trim_start_matches('*').trim_matches('.')),
    }
}

fn is_in_domain(host: &str, domain: &str) -> bool {
    host.strip_suffix(domain).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
}

/// Works on the text, so that a malformed URL loses its password too.
fn without_credentials(url: &str) -> String {
    let Some((_, server)) = url.rsplit_once('@') else { return url.to_owned() };
    match url.split_once("://") {
        Some((scheme, _)) if scheme.bytes().all(|byte| byte.is_ascii_alphanumeric()) => {
            format!("{scheme}://{server}")
        }
        _ => server.to_owned(),
    }
}
