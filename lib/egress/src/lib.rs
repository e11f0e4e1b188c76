//! Creates the HTTP clients with which Berth fetches and sends, so that all follow one rule for proxies.
//!
//! [`Proxies`] reads the conventional variables, and decides which requests use a proxy. The decision is made for each
//! connection, so it also holds for the target of a redirect. In this crate, the type `Agent` is a `ureq` client.

#![forbid(unsafe_code)]

mod addresses;
mod connector;
mod proxies;
mod resolver;
#[cfg(test)]
mod tests;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use rustls::pki_types::CertificateDer;
use ureq::Agent;
use ureq::config::ConfigBuilder;
use ureq::tls::{Certificate, RootCerts, TlsConfig, TlsProvider};
use ureq::typestate::AgentScope;
use ureq::unversioned::transport::{Connector as _, RustlsConnector, TcpConnector};

pub use crate::addresses::AddressRules;
use crate::connector::ProxyConnector;
pub use crate::proxies::Proxies;
use crate::resolver::RoutingResolver;

/// The variables that replace the host's CA certificates with a file, and with a list of directories.
pub const CA_FILE_VARIABLE: &str = "SSL_CERT_FILE";
pub const CA_DIR_VARIABLE: &str = "SSL_CERT_DIR";

/// A request did not get past its proxy. Messages never include the proxy's password.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(
        "invalid proxy for {scheme} URLs; use a URL such as http://proxy.example.org:3128, and percent-encode \
         its password (SOCKS is not supported)"
    )]
    InvalidProxy { scheme: String },
    #[error(
        "the proxy {proxy} requires a password; put it in the proxy's URL, and for what a task fetches, grant \
         `proxy_password` in the node's policy"
    )]
    PasswordRequired { proxy: String },
    #[error("the proxy {proxy} rejected the user name or password in its URL")]
    PasswordRejected { proxy: String },
    #[error(
        "the proxy {proxy} forbids connections to {host}; have it allow that host, or list the host in NO_PROXY"
    )]
    Forbidden { proxy: String, host: String },
    #[error("cannot connect through the proxy {proxy}: {cause}; to bypass it, list the host in NO_PROXY")]
    Connect { proxy: String, cause: String },
}

impl Error {
    /// Returns the cause of a failed request, if that was its proxy.
    pub fn of(error: &ureq::Error) -> Option<&Error> {
        let ureq::Error::Io(error) = error else { return None };
        error.get_ref()?.downcast_ref()
    }

    /// Returns true if repeating the request cannot help.
    pub fn is_permanent(&self) -> bool {
        !matches!(self, Error::Connect { .. })
    }
}

impl From<Error> for ureq::Error {
    fn from(error: Error) -> ureq::Error {
        ureq::Error::Io(io::Error::other(error))
    }
}

/// Limits the addresses that a client connects to, as a protection against server-side request forgery.
///
/// A direct connection uses the very addresses that were checked. A proxy resolves a name itself, so only the addresses
/// that this host finds are checked, and there may be none.
pub trait Guard: std::fmt::Debug + Send + Sync + 'static {
    /// # Errors
    /// Returns the error with which the request fails, as `ureq::Error::Io`.
    fn check(&self, host: &str, addresses: &[SocketAddr]) -> io::Result<()>;
}

/// Creates a client that uses `proxies`, whatever `config` says about them.
pub fn agent(config: ConfigBuilder<AgentScope>, proxies: Proxies, guard: Option<Box<dyn Guard>>) -> Agent {
    let connector = ProxyConnector { proxies: proxies.clone() };
    let connector = connector.chain(TcpConnector::default()).chain(RustlsConnector::default());
    Agent::with_parts(config.proxy(None).build(), connector, RoutingResolver { proxies, guard })
}

/// Returns the host's CA certificates, or those that [`CA_FILE_VARIABLE`] and [`CA_DIR_VARIABLE`] name. Blocks.
pub fn host_roots() -> Vec<CertificateDer<'static>> {
    rustls_native_certs::load_native_certs().certs
}

/// Returns TLS settings that trust these CAs.
pub fn tls_config(roots: &[CertificateDer<'_>]) -> TlsConfig {
    let roots = roots.iter().map(|root| Certificate::from_der(root).to_owned()).collect();

    #[expect(
        deprecated,
        reason = "the other crypto providers offer a newer key exchange, but take minutes to build"
    )]
    let provider = rustls::crypto::ring::default_provider();
    TlsConfig::builder()
        .provider(TlsProvider::Rustls)
        .unversioned_rustls_crypto_provider(Arc::new(provider))
        .root_certs(RootCerts::Specific(Arc::new(roots)))
        .build()
}
