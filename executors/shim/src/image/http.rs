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

use berth_egress::{AddressRules, Guard, Proxies};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use ureq::http::header::{ACCEPT, AUTHORIZATION, LOCATION};
use ureq::http::{Method, Request};
use ureq::{Agent, Body};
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

#[derive(Debug)]
struct RegistryGuard(AddressRules);

impl Guard for RegistryGuard {
    fn check(&self, host: &str, addresses: &[SocketAddr]) -> io::Result<()> {
        let Some(name) = self.0.find_denied(host, addresses) else { return Ok(()) };
        Err(io::Error::other(Failure::other(format!(
            "tasks on this node may not connect to {name}; an operator can add it to `registries` in the node's policy"
        ))))
    }
}

pub(super) struct HttpClient {
    agent: Agent,
}

impl HttpClient {
    /// Creates a client that trusts the host's certificate authorities, and those that Docker has for `registry`.
    pub(super) fn new(registry: &str, rules: AddressRules) -> io::Result<HttpClient> {
        let mut roots = docker_authorities(registry)?;
        roots.extend(fetch::load_roots(rustls_native_certs::load_native_certs));

        let config = Agent::config_builder()
            .tls_config(berth_egress::tls_config(&roots))
            .user_agent(concat!("berth/", env!("CARGO_PKG_VERSION")))
            .http_status_as_error(false)
            .max_redirects(0)
            .timeout_connect(Some(CONNECT_TIMEOUT))
            .timeout_recv_response(Some(RESPONSE_TIMEOUT))
            .timeout_per_read(Some(READ_TIMEOUT));
        Ok(HttpClient {
            agent: berth_egress::agent(config, Proxies::from_env(), Some(Box::new(RegistryGuard(rules)))),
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
            let response = self.agent.run(request).map_err(|error| describe_error(&url, error))?;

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
        let request = self.agent.post(url.as_str());
        request.send_form(form.iter().copied()).map_err(|error| describe_error(url, error))
    }
}

/// Reads the certificate authorities that Docker has for a registry. Most registries have none.
fn docker_authorities(registry: &str) -> io::Result<Vec<CertificateDer<'static>>> {
    let entries = crate::fault::if_available(fs::read_dir(Path::new(CERTIFICATES_DIR).join(registry)))?;
    let Some(entries) = entries else { return Ok(Vec::new()) };

    let mut authorities = Vec::new();
    for entry in entries {
        let path = entry?.path();
        if path.extension().is_none_or(|extension| extension != "crt") {
            continue;
        }

        for certificate in CertificateDer::pem_slice_iter(&fs::read(path)?) {
            authorities.push(certificate.map_err(io::Error::other)?);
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
        ureq::Error::Timeout(_) | ureq::Error::HostNotFound | ureq::Error::ConnectionFailed => {
            unreachable(&error)
        }
        _ => Failure::other(format!("the request to {host} failed: {error}")),
    }
}
