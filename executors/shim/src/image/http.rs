//! The HTTP client that pulls container images, with protection against server-side request forgery.
//!
//! A tenant chooses the registry, and the registry chooses its token service and the targets of redirects.
//! The requests start in the host's network, where the firewall for tasks does not apply, so a tenant could
//! use them to reach addresses that its tasks cannot. Every connection is therefore checked against
//! `AddressRules`. In this file, the type `Agent` is a `ureq` client.

use std::fs;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use ureq::config::Config;
use ureq::http::header::{ACCEPT, AUTHORIZATION, LOCATION};
use ureq::http::{Method, Request, Uri};
use ureq::tls::{Certificate, PemItem, parse_pem};
use ureq::unversioned::resolver::{DefaultResolver, ResolvedSocketAddrs, Resolver};
use ureq::unversioned::transport::{DefaultConnector, NextTimeout};
use ureq::{Agent, Body, Proxy};
use url::{Host, Url};

use super::{Failure, FailureKind};
use crate::fetch;

pub(super) type Response = ureq::http::Response<Body>;

/// Where Docker looks for the certificate authorities of a registry, in a subdirectory with its name.
const CERTIFICATES_DIR: &str = "/etc/docker/certs.d";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
const READ_TIMEOUT: Duration = Duration::from_secs(60);
const REDIRECTS_MAX: usize = 10;

/// The addresses that a tenant may make a node connect to.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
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

    fn check(&self, host: &str, addresses: &[SocketAddr]) -> Result<(), Failure> {
        for address in addresses {
            let name = format!("{host}:{}", address.port());
            let has_default_port = matches!(address.port(), 80 | 443);
            let is_listed =
                self.listed.iter().any(|listed| *listed == name || (has_default_port && listed == host));
            if !is_listed && self.denies(*address) {
                return Err(Failure::other(format!(
                    "tasks on this node may not connect to {name}; an operator can add it to `registries` in the \
                     node's policy"
                )));
            }
        }
        Ok(())
    }
}

/// Checks the very addresses that are connected to, so that a DNS answer cannot change after the check.
impl Resolver for AddressRules {
    fn resolve(
        &self,
        uri: &Uri,
        config: &Config,
        timeout: NextTimeout,
    ) -> Result<ResolvedSocketAddrs, ureq::Error> {
        let addresses = DefaultResolver::default().resolve(uri, config, timeout)?;
        self.check(uri.host().unwrap_or_default(), &addresses).map_err(io::Error::other)?;
        Ok(addresses)
    }
}

pub(super) struct HttpClient {
    direct: Agent,
    /// Used if the agent's environment names a proxy, as with `HTTPS_PROXY`.
    proxied: Option<(Proxy, Agent)>,
    rules: AddressRules,
}

impl HttpClient {
    /// Creates a client that trusts the host's certificate authorities, and those that Docker has for `registry`.
    pub(super) fn new(registry: &str, rules: AddressRules) -> io::Result<HttpClient> {
        let tls = fetch::tls_config(docker_authorities(registry)?);
        let config = |proxy| {
            Agent::config_builder()
                .tls_config(tls.clone())
                .proxy(proxy)
                .user_agent(concat!("berth/", env!("CARGO_PKG_VERSION")))
                .http_status_as_error(false)
                .max_redirects(0)
                .timeout_connect(Some(CONNECT_TIMEOUT))
                .timeout_recv_response(Some(RESPONSE_TIMEOUT))
                .timeout_per_read(Some(READ_TIMEOUT))
                .build()
        };
        Ok(HttpClient {
            direct: Agent::with_parts(config(None), DefaultConnector::default(), rules.clone()),
            proxied: Proxy::try_from_env().map(|proxy| (proxy.clone(), config(Some(proxy)).into())),
            rules,
        })
    }

    /// Sends a request and follows redirects. Only the origin of `first` gets the `authorization`. Returns the
    /// response and the URL that it came from.
    pub(super) fn request(
        &self,
        method: &Method,
        first: &Url,
        accept: &str,
        authorization: Option<&str>,
    ) -> Result<(Response, Url), Failure> {
        let mut url = first.clone();
        for _ in 0..=REDIRECTS_MAX {
            let mut request = Request::builder().method(method).uri(url.as_str()).header(ACCEPT, accept);
            if let Some(authorization) = authorization
                && url.origin() == first.origin()
            {
                request = request.header(AUTHORIZATION, authorization);
            }
            let request = request.body(()).map_err(Failure::other)?;
            let response = self.agent_for(&url)?.run(request).map_err(|error| describe_error(&url, error))?;

            let location = response.headers().get(LOCATION).and_then(|location| location.to_str().ok());
            match location {
                Some(location) if response.status().is_redirection() => {
                    url = url
                        .join(location)
                        .map_err(|error| Failure::other(format!("invalid redirect: {error}")))?;
                }
                _ => return Ok((response, url)),
            }
        }
        Err(Failure::other("the registry redirects too often"))
    }

    pub(super) fn post_form(&self, url: &Url, form: &[(&str, &str)]) -> Result<Response, Failure> {
        let request = self.agent_for(url)?.post(url.as_str());
        request.send_form(form.iter().copied()).map_err(|error| describe_error(url, error))
    }

    fn agent_for(&self, url: &Url) -> Result<&Agent, Failure> {
        let Some((proxy, agent)) = &self.proxied else { return Ok(&self.direct) };
        if is_loopback(url) || proxy.is_no_proxy(&url.as_str().parse().map_err(Failure::other)?) {
            return Ok(&self.direct);
        }

        // The proxy resolves the name itself, so only the addresses that the node finds can be checked. A
        // failed lookup is no error, because public names often do not resolve behind a proxy.
        let addresses = url.socket_addrs(|| None).unwrap_or_default();
        self.rules.check(url.host_str().unwrap_or_default(), &addresses)?;
        Ok(agent)
    }
}

/// Reads the certificate authorities that Docker has for a registry. Most registries have none.
fn docker_authorities(registry: &str) -> io::Result<Vec<Certificate<'static>>> {
    let entries = crate::fault::if_available(fs::read_dir(Path::new(CERTIFICATES_DIR).join(registry)))?;
    let Some(entries) = entries else { return Ok(Vec::new()) };

    let mut authorities = Vec::new();
    for entry in entries {
        let path = entry?.path();
        if path.extension().is_none_or(|extension| extension != "crt") {
            continue;
        }

        for item in parse_pem(&fs::read(path)?) {
            if let PemItem::Certificate(certificate) = item.map_err(io::Error::other)? {
                authorities.push(certificate);
            }
        }
    }
    Ok(authorities)
}

pub(super) fn is_loopback(url: &Url) -> bool {
    match url.host() {
        Some(Host::Domain(name)) => name == "localhost",
        Some(Host::Ipv4(address)) => address.is_loopback(),
        Some(Host::Ipv6(address)) => IpAddr::V6(address).is_loopback(),
        None => false,
    }
}

/// Names only the host, because the rest of a redirect's URL is often a signature.
fn describe_error(url: &Url, error: ureq::Error) -> Failure {
    let host = &url[url::Position::BeforeHost..url::Position::AfterPort];
    let unreachable = |cause: &dyn std::fmt::Display| {
        Failure::new(FailureKind::Unreachable, format!("cannot reach {host}: {cause}"))
    };

    match error {
        ureq::Error::Io(error) => match error.downcast::<Failure>() {
            Ok(denial) => denial,
            Err(error) if error.get_ref().is_some_and(|cause| cause.is::<rustls::Error>()) => {
                Failure::other(format!(
                    "cannot establish TLS with {host}: {error}; put its certificate authority into \
                 {CERTIFICATES_DIR}/{host}/ca.crt, or for plain HTTP, list it in the policy's `registries` with \
                 `plain_http = true`"
                ))
            }
            Err(error) => unreachable(&error),
        },
        ureq::Error::Timeout(_)
        | ureq::Error::HostNotFound
        | ureq::Error::ConnectionFailed
        | ureq::Error::ConnectProxyFailed(_) => unreachable(&error),
        _ => Failure::other(format!("the request to {host} failed: {error}")),
    }
}
