//! One server and the gRPC channel to it.

use std::sync::OnceLock;

use berth_proto::bearer::{self, Bearer};
use berth_tls::{Connector, Dialer, Fingerprint};
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint as Address};
use tonic_prost::ProstCodec;

use crate::client::config::Config;
use crate::error::{Error, Refusal};

/// A connection that shows the client's token with each request.
pub(crate) type Connection = InterceptedService<Channel, Bearer>;

/// Begins the address of a socket on this machine.
const SOCKET: &str = "unix:";

/// The address of a server. The connection opens at its first use, and opens again after a failure.
#[derive(Debug)]
pub(crate) struct Endpoint {
    name: String,
    address: Address,
    bearer: Bearer,
    dialer: Dialer,
    channel: OnceLock<Channel>,
}

/// Two endpoints with the same address are equal.
impl PartialEq for Endpoint {
    fn eq(&self, other: &Endpoint) -> bool {
        self.name == other.name
    }
}

impl Endpoint {
    /// Checks an address such as `http://host:7070`, `host:7070` or `unix:/run/berth/server.sock`. Does not connect.
    pub(crate) fn new(text: &str, config: &Config) -> Result<Endpoint, Error> {
        let refuse = |reason: &str| Error::Endpoint { endpoint: text.to_owned(), reason: reason.to_owned() };
        let trimmed = text.trim().trim_end_matches('/');
        if let Some(path) = trimmed.strip_prefix(SOCKET) {
            let address = Address::from_shared(trimmed.to_owned()).ok().filter(|_| path.starts_with('/'));
            let address = address.ok_or_else(|| refuse("write the path of the socket after `unix:`"))?;
            return Endpoint::at(trimmed.to_owned(), address, config);
        }
        let name = match trimmed.split_once("://") {
            None => format!("http://{trimmed}"),
            Some(("http", _)) => trimmed.to_owned(),
            Some(("https", _)) => {
                return Err(refuse(
                    "write it without https://; with a token of a cluster that has keys, everything is encrypted",
                ));
            }
            Some(_) => return Err(refuse("it begins with neither `http://` nor a host")),
        };
        let address = Address::from_shared(name.clone()).map_err(|_| refuse("write it as host:port"))?;
        if address.uri().port_u16().is_none() {
            return Err(refuse("it has no port; servers usually listen on :7070"));
        }
        if address.uri().path() != "/" || address.uri().query().is_some() {
            return Err(refuse("nothing may follow the port"));
        }
        Endpoint::at(name, address, config)
    }

    fn at(name: String, address: Address, config: &Config) -> Result<Endpoint, Error> {
        let unusable = |message: String| Error::Token(Refusal { code: String::new(), message });
        let mut bearer = Bearer::new(config.token.as_deref()).map_err(|error| unusable(error.to_string()))?;
        bearer.epoch = config.epoch.clone();
        let dialer = dialer(config).map_err(unusable)?;
        if matches!(dialer, Dialer::Plain) && config.token.is_some() && !stays_here(&address) {
            // Others on the way would read it.
            return Err(unusable(
                "the token is not complete: the part after the dot is missing, with which clients encrypt"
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

    /// The address with its scheme, such as `http://host:7070`.
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Whether it is a socket on this machine.
    pub(crate) fn is_local(&self) -> bool {
        self.name.starts_with(SOCKET)
    }

    /// Whether a server answers there, whatever it says.
    pub(crate) async fn is_there(&self) -> bool {
        let mut client = Grpc::new(self.connection(None));
        if client.ready().await.is_err() {
            return false;
        }
        let path = PathAndQuery::from_static("/grpc.health.v1.Health/Check");
        let asked = client.unary(tonic::Request::new(()), path, ProstCodec::<(), ()>::default()).await;
        asked.err().is_none_or(|status| std::error::Error::source(&status).is_none())
    }

    /// The connection. It shows `bearer`, or else the configured token. Call this within a tokio runtime.
    pub(crate) fn connection(&self, bearer: Option<&Bearer>) -> Connection {
        let connect = || match self.is_local() {
            true => self.address.connect_lazy(),
            false => self.address.connect_with_connector_lazy(Connector(self.dialer.clone())),
        };
        let channel = self.channel.get_or_init(connect).clone();
        InterceptedService::new(channel, bearer.unwrap_or(&self.bearer).clone())
    }
}

/// Whether what is sent there stays on this machine.
fn stays_here(address: &Address) -> bool {
    let host = address.uri().host().unwrap_or_default().trim_matches(['[', ']']);
    // The address of a socket has no host.
    host.is_empty()
        || host == "localhost"
        || host.parse().is_ok_and(|ip: std::net::IpAddr| ip.to_canonical().is_loopback())
}

/// A token says whom to trust, and so do the keys of an agent or server. Without either nothing is encrypted.
fn dialer(config: &Config) -> Result<Dialer, String> {
    let authority = config.token.as_deref().and_then(|token| bearer::parts(token).1);
    let authority = authority.map(str::parse::<Fingerprint>).transpose();
    let authority =
        authority.map_err(|error| format!("what follows the dot in the token is damaged: {error}"))?;
    match authority.or(config.keys.as_ref().map(|keys| keys.fingerprint())) {
        Some(authority) => {
            Dialer::trusting(authority, config.keys.as_deref()).map_err(|error| error.to_string())
        }
        None => Ok(Dialer::Plain),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> Result<String, String> {
        Endpoint::new(text, &Config::new([""; 0])).map(|e| e.name().to_owned()).map_err(|e| e.to_string())
    }

    #[test]
    fn an_address_may_leave_out_its_scheme() {
        assert_eq!(name("127.0.0.1:7070"), Ok("http://127.0.0.1:7070".into()));
        assert_eq!(name(" http://a.example:1/ "), Ok("http://a.example:1".into()));
        assert_eq!(name("[::1]:7070"), Ok("http://[::1]:7070".into()));
        assert_eq!(name("unix:/run/berth/server.sock"), Ok("unix:/run/berth/server.sock".into()));
    }

    #[test]
    fn what_is_no_address_says_what_is_missing() {
        for (text, part) in [
            ("localhost", "no port"),
            ("https://a:1", "without https"),
            ("ftp://a:1", "neither"),
            ("unix:a", "path"),
            ("a:1/x", "follow"),
            ("", "host:port"),
        ] {
            let message = name(text).unwrap_err();
            assert!(message.contains(part), "{text}: {message}");
        }
    }
}
