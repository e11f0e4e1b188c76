//! A server address and its gRPC channel.
//!
//! An address like `host:7070` does not say whether to use TLS. A token has the form `SECRET.FINGERPRINT`, and the client
//! trusts the certificate authority with that fingerprint. Without a fingerprint or a configured dialer, the
//! connection is unencrypted, and a token may then only be sent to the same host. An address that starts with
//! `https://` is verified as by a browser instead.

use std::sync::OnceLock;

use berth_api::bearer::{self, Bearer};
use berth_api::tls::{Connector, Dialer, Fingerprint};
use tonic::client::Grpc;
use tonic::codegen::http::uri::{PathAndQuery, Uri};
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint as Address};
use tonic_prost::ProstCodec;

use crate::client::config::Config;
use crate::client::ingress::{self, WithoutErrorPages};
use crate::error::{Error, Rejection};

/// A channel that attaches the client's token to each request.
pub(crate) type Connection = InterceptedService<WithoutErrorPages, Bearer>;

/// Prefix of Unix socket addresses.
const SOCKET_PREFIX: &str = "unix:";

/// A server endpoint. It connects on first use and reconnects after a failure.
#[derive(Debug)]
pub(crate) struct Endpoint {
    name: String,
    address: Address,
    bearer: Bearer,
    dialer: Dialer,
    channel: OnceLock<Channel>,
}

/// Endpoints are compared by address.
impl PartialEq for Endpoint {
    fn eq(&self, other: &Endpoint) -> bool {
        self.name == other.name
    }
}

impl Endpoint {
    /// Parses an address such as `host:7070`, `https://host` or `unix:/run/berth/server.sock`. Does not
    /// connect.
    pub(crate) fn new(text: &str, config: &Config) -> Result<Endpoint, Error> {
        let invalid = |reason: &str| Error::Endpoint { endpoint: text.to_owned(), reason: reason.to_owned() };
        let trimmed = text.trim().trim_end_matches('/');
        if let Some(path) = trimmed.strip_prefix(SOCKET_PREFIX) {
            let invalid_path = || invalid("expected an absolute socket path after `unix:`");
            if !path.starts_with('/') {
                return Err(invalid_path());
            }

            let address = Address::from_shared(trimmed.to_owned()).map_err(|_| invalid_path())?;
            let dialer = pinned_dialer(config).map_err(token_error)?;
            return Endpoint::with_address(trimmed.to_owned(), address, dialer, config);
        }

        let name = match trimmed.split_once("://") {
            None => trimmed,
            Some(("http", rest)) => rest,
            Some(("https", _)) if config.dialer.is_some() => {
                return Err(invalid(
                    "agents and servers use mutual TLS, which an ingress cannot pass; use host:port",
                ));
            }
            Some(("https", _)) => {
                let address =
                    https_address(trimmed).ok_or_else(|| invalid("expected https://host[:port]"))?;
                let dialer = ingress::dialer(config.ca_file.as_deref()).map_err(|reason| invalid(&reason))?;
                return Endpoint::with_address(trimmed.to_owned(), address, dialer, config);
            }
            Some(_) => {
                return Err(invalid("unsupported scheme; use host:port, or https://host for an ingress"));
            }
        };

        // Tonic requires a scheme. It is never shown, because the dialer decides whether to use TLS.
        let address =
            Address::from_shared(format!("http://{name}")).map_err(|_| invalid("expected host:port"))?;
        if address.uri().port_u16().is_none() {
            return Err(invalid("missing port; servers listen on :7070 by default"));
        }
        if address.uri().path() != "/" || address.uri().query().is_some() {
            return Err(invalid("unexpected path or query after the port"));
        }

        Endpoint::with_address(name.to_owned(), address, pinned_dialer(config).map_err(token_error)?, config)
    }

    fn with_address(
        name: String,
        address: Address,
        dialer: Dialer,
        config: &Config,
    ) -> Result<Endpoint, Error> {
        let mut bearer =
            Bearer::new(config.token.as_deref()).map_err(|error| token_error(error.to_string()))?;
        bearer.epoch = config.epoch.clone();

        if matches!(dialer, Dialer::Plain) && config.token.is_some() && !is_same_host(&name, &address) {
            // Without TLS, the token would cross the network in plain text.
            return Err(token_error(
                "incomplete token: the cluster's CA fingerprint (the part after the dot) is missing, so the \
            connection cannot use TLS"
                    .to_owned(),
            ));
        }

        let address = address
            .connect_timeout(config.connect_timeout)
            .http2_keep_alive_interval(config.keep_alive)
            .keep_alive_timeout(config.keep_alive)
            .keep_alive_while_idle(true)
            .tcp_nodelay(true);
        Ok(Endpoint { name, address, bearer, dialer, channel: OnceLock::new() })
    }

    /// Returns the address as users see it: `host:7070`, `https://host` or `unix:PATH`.
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Returns true for a Unix socket.
    pub(crate) fn is_local(&self) -> bool {
        is_socket(&self.name)
    }

    /// Returns true if nobody on the network can read the connection or pose as the server.
    pub(crate) fn is_private(&self) -> bool {
        !matches!(self.dialer, Dialer::Plain) || is_same_host(&self.name, &self.address)
    }

    /// Returns true if a server responds at this address, even with an error.
    pub(crate) async fn is_reachable(&self) -> bool {
        let mut client = Grpc::new(self.connection(None));
        if client.ready().await.is_err() {
            return false;
        }

        let path = PathAndQuery::from_static("/grpc.health.v1.Health/Check");
        let result = client.unary(tonic::Request::new(()), path, ProstCodec::<(), ()>::default()).await;
        match result {
            Ok(_) => true,
            // Only a transport error has a source. Any other status was sent by a server.
            Err(status) => std::error::Error::source(&status).is_none(),
        }
    }

    /// Returns a connection that sends `bearer`, or the configured token by default. Must be called in a
    /// Tokio runtime.
    pub(crate) fn connection(&self, bearer: Option<&Bearer>) -> Connection {
        let connect = || {
            if self.is_local() {
                self.address.connect_lazy()
            } else {
                self.address.connect_with_connector_lazy(Connector(self.dialer.clone()))
            }
        };

        let channel = self.channel.get_or_init(connect).clone();
        InterceptedService::new(WithoutErrorPages(channel), bearer.unwrap_or(&self.bearer).clone())
    }
}

fn token_error(message: String) -> Error {
    Error::Token(Rejection { code: String::new(), message })
}

/// Parses a URL without a path. The scheme appears only in requests, because the dialer does the handshake, not Tonic.
fn https_address(url: &str) -> Option<Address> {
    let origin: Uri = url.parse().ok()?;
    let host = origin.host()?;
    let port = if origin.authority()?.as_str() == host { 443 } else { origin.port_u16()? };
    if origin.path() != "/" || url.contains(['?', '#', '@']) {
        return None;
    }
    Some(Address::from_shared(format!("http://{host}:{port}")).ok()?.origin(origin))
}

/// Tells a socket's path from the port of a host that is named `unix`.
fn is_socket(name: &str) -> bool {
    name.strip_prefix(SOCKET_PREFIX).is_some_and(|path| path.starts_with('/'))
}

/// Returns true for loopback addresses and Unix sockets.
fn is_same_host(name: &str, address: &Address) -> bool {
    let host = address.uri().host().unwrap_or_default().trim_matches(['[', ']']);
    is_socket(name)
        || host == "localhost"
        || host.parse().is_ok_and(|ip: std::net::IpAddr| ip.to_canonical().is_loopback())
}

/// Returns the configured dialer, or else one that trusts the pinned CA. Without either, connections are
/// unencrypted.
fn pinned_dialer(config: &Config) -> Result<Dialer, String> {
    if let Some(dialer) = &config.dialer {
        return Ok(dialer.clone());
    }

    let pinned_by_token = config.token.as_deref().and_then(|token| bearer::split_token(token).1);
    let Some(fingerprint) = pinned_by_token.or(config.ca_fingerprint.as_deref()) else {
        return Ok(Dialer::Plain);
    };

    let ca = fingerprint.parse::<Fingerprint>().map_err(|error| {
        format!("invalid token: cannot parse the CA fingerprint (the part after the dot): {error}")
    })?;
    Dialer::pinned(ca).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> Result<String, String> {
        Endpoint::new(text, &Config::new([""; 0])).map(|e| e.name().to_owned()).map_err(|e| e.to_string())
    }

    #[test]
    fn scheme_is_optional_and_never_shown() {
        assert_eq!(name("127.0.0.1:7070"), Ok("127.0.0.1:7070".into()));
        assert_eq!(name(" http://a.example:1/ "), Ok("a.example:1".into()));
        assert_eq!(name("[::1]:7070"), Ok("[::1]:7070".into()));
        assert_eq!(name("unix:/run/berth/server.sock"), Ok("unix:/run/berth/server.sock".into()));
    }

    #[test]
    fn https_defaults_to_its_own_port() {
        for (url, dialed) in [("https://a.example", "a.example:443"), ("https://[::1]:8443", "[::1]:8443")] {
            assert_eq!(https_address(url).unwrap().uri().authority().unwrap().as_str(), dialed);
        }
    }

    #[test]
    fn https_never_falls_back_to_another_way_of_connecting() {
        let config = Config::new([""; 0]);
        for (config, part) in [
            (Config { ca_file: Some("/nonexistent".into()), ..config.clone() }, "cannot read the CA file"),
            (Config { ca_file: Some("/dev/null".into()), ..config.clone() }, "no CA certificates"),
            (Config { dialer: Some(Dialer::Plain), ..config }, "mutual TLS"),
        ] {
            let message = Endpoint::new("https://a", &config).unwrap_err().to_string();
            assert!(message.contains(part), "{message}");
        }
    }

    #[test]
    fn host_named_unix_is_not_a_socket() {
        let endpoint = Endpoint::new("http://unix:7070", &Config::new([""; 0])).unwrap();
        assert!(!endpoint.is_local() && !endpoint.is_private());
    }

    #[test]
    fn invalid_addresses_get_specific_errors() {
        for (text, part) in [
            ("localhost", "missing port"),
            ("https://a/berth", "expected https://host"),
            ("https://a:x", "expected https://host"),
            ("https://me@a:1", "expected https://host"),
            ("ftp://a:1", "unsupported scheme"),
            ("unix:a", "path"),
            ("a:1/x", "after the port"),
            ("", "host:port"),
        ] {
            let message = name(text).unwrap_err();
            assert!(message.contains(part), "{text}: {message}");
        }
    }
}
