//! Connects through a proxy: with a `CONNECT` tunnel for HTTPS, and with forwarded requests for plain HTTP.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use ureq::config::Config;
use ureq::http::Uri;
use ureq::unversioned::resolver::{DefaultResolver, Resolver as _};
use ureq::unversioned::transport::{
    Buffers, ConnectProxyConnector, ConnectionDetails, Connector, DefaultConnector, NextTimeout, Transport,
};
use ureq::{Proxy, ProxyProtocol};

use crate::{Error, Proxies, tls_config};

/// The status with which a proxy asks for credentials (RFC 9110, section 15.5.8).
const AUTHENTICATION_REQUIRED: &str = "407";
/// The status with which a proxy's policy refuses a tunnel (RFC 9110, section 15.5.4).
const FORBIDDEN: &str = "403";

/// The first link in a chain of connectors. It leaves direct connections to the next one.
#[derive(Debug)]
pub(crate) struct ProxyConnector {
    pub(crate) proxies: Proxies,
}

impl Connector for ProxyConnector {
    type Out = Box<dyn Transport>;

    fn connect(
        &self,
        target: &ConnectionDetails<'_>,
        _: Option<()>,
    ) -> Result<Option<Self::Out>, ureq::Error> {
        // The resolver returns addresses only for a direct connection.
        if !target.addrs.is_empty() {
            return Ok(None);
        }

        let scheme = target.uri.scheme_str().unwrap_or_default().to_owned();
        let proxy = self.proxies.select(target.uri).and_then(parse).ok_or(Error::InvalidProxy { scheme })?;
        let connected = if target.needs_tls() {
            tunnel(&proxy, &self.proxies, target)
        } else {
            forward(&proxy, &self.proxies, target)
        };

        connected.map(Some).map_err(|error| match error {
            // The library has the proxy's status only in this text.
            ureq::Error::ConnectProxyFailed(reason) if reason.contains(AUTHENTICATION_REQUIRED) => {
                authentication_error(&proxy).into()
            }
            ureq::Error::ConnectProxyFailed(reason) if reason.contains(FORBIDDEN) => {
                let host = target.uri.host().unwrap_or_default().to_owned();
                Error::Forbidden { proxy: address(&proxy), host }.into()
            }
            error => Error::Connect { proxy: address(&proxy), cause: error.into_io().to_string() }.into(),
        })
    }
}

pub(crate) fn parse(url: &str) -> Option<Proxy> {
    let proxy = Proxy::new(url).ok()?;
    let is_http = matches!(proxy.protocol(), ProxyProtocol::Http | ProxyProtocol::Https);

    // An unescaped slash in a password would turn the user name into the host.
    let is_misread = url.contains('@') && proxy.username().is_none();
    (is_http && !is_misread).then_some(proxy)
}

fn address(proxy: &Proxy) -> String {
    format!("{}:{}", proxy.host(), proxy.port())
}

fn authentication_error(proxy: &Proxy) -> Error {
    match proxy.username() {
        Some(_) => Error::PasswordRejected { proxy: address(proxy) },
        None => Error::PasswordRequired { proxy: address(proxy) },
    }
}

/// Returns the settings of the connection to the proxy itself. The target's CAs and client certificate do not apply.
fn config_for(
    proxy: &Proxy,
    proxies: &Proxies,
    via: Option<Proxy>,
    target: &ConnectionDetails<'_>,
) -> Config {
    let config = Config::builder().proxy(via).user_agent(target.config.user_agent().clone());
    if proxy.protocol() == ProxyProtocol::Https {
        return config.tls_config(tls_config(&proxies.roots())).build();
    }
    config.build()
}

/// Returns the details of `target` with other settings, and with neither this crate's resolver nor its connector.
fn unrouted<'a>(
    target: &ConnectionDetails<'a>,
    config: &'a Config,
    resolver: &'a DefaultResolver,
) -> ConnectionDetails<'a> {
    ConnectionDetails {
        uri: target.uri,
        addrs: resolver.empty(),
        config,
        request_level: false,
        resolver,
        now: target.now,
        timeout: target.timeout,
        current_time: Arc::clone(&target.current_time),
        run_connector: Arc::new(connect_directly),
        register_shutdown: Arc::clone(&target.register_shutdown),
    }
}

fn connect_directly(details: &ConnectionDetails<'_>) -> Result<Box<dyn Transport>, ureq::Error> {
    DefaultConnector::default().connect(details, None)?.ok_or(ureq::Error::ConnectionFailed)
}

fn tunnel(
    proxy: &Proxy,
    proxies: &Proxies,
    target: &ConnectionDetails<'_>,
) -> Result<Box<dyn Transport>, ureq::Error> {
    let config = config_for(proxy, proxies, Some(proxy.clone()), target);
    let resolver = DefaultResolver::default();
    let tunnel =
        ConnectProxyConnector::default().connect(&unrouted(target, &config, &resolver), None::<()>)?;
    Ok(tunnel.ok_or(ureq::Error::ConnectionFailed)?.boxed())
}

/// `ureq` would tunnel plain HTTP as well, but most proxies allow tunnels only to port 443.
fn forward(
    proxy: &Proxy,
    proxies: &Proxies,
    target: &ConnectionDetails<'_>,
) -> Result<Box<dyn Transport>, ureq::Error> {
    let config = config_for(proxy, proxies, None, target);
    let resolver = DefaultResolver::default();
    let addrs = resolver.resolve(proxy.uri(), &config, target.timeout)?;
    let details = ConnectionDetails { uri: proxy.uri(), addrs, ..unrouted(target, &config, &resolver) };

    Ok(Box::new(Forwarded {
        inner: connect_directly(&details)?,
        proxy: proxy.clone(),
        unsent_origin: Some(origin(target.uri)),
        has_status: false,
    }))
}

fn origin(url: &Uri) -> String {
    let port = url.port().map(|port| format!(":{port}")).unwrap_or_default();
    format!("http://{}{port}", url.host().unwrap_or_default())
}

/// A connection to a proxy for one request, whose target it converts to the absolute form (RFC 9112, section 3.2.2).
#[derive(Debug)]
struct Forwarded {
    inner: Box<dyn Transport>,
    proxy: Proxy,
    /// `None` once the request line has been sent.
    unsent_origin: Option<String>,
    /// Whether the response's status has arrived.
    has_status: bool,
}

impl Forwarded {
    /// Adds the origin and the proxy's credentials to the start of a request.
    fn rewrite(&self, start: &[u8], origin: &str) -> Option<Vec<u8>> {
        let (method, rest) = start.split_at(start.iter().position(|byte| *byte == b' ')? + 1);
        let (line, rest) = rest.split_at(rest.iter().position(|byte| *byte == b'\n')? + 1);

        let mut header = String::new();
        if let Some(user) = self.proxy.username() {
            let credentials = BASE64.encode(format!("{user}:{}", self.proxy.password().unwrap_or_default()));
            header = format!("proxy-authorization: Basic {credentials}\r\n");
        }
        Some([method, origin.as_bytes(), line, header.as_bytes(), rest].concat())
    }
}

impl Transport for Forwarded {
    fn buffers(&mut self) -> &mut dyn Buffers {
        self.inner.buffers()
    }

    fn transmit_output(&mut self, amount: usize, timeout: NextTimeout) -> Result<(), ureq::Error> {
        let Some(origin) = self.unsent_origin.take() else {
            return self.inner.transmit_output(amount, timeout);
        };

        let start = self.inner.buffers().output()[..amount].to_vec();
        let start = self.rewrite(&start, &origin).ok_or(ureq::Error::ConnectionFailed)?;
        for chunk in start.chunks(self.inner.buffers().output().len()) {
            self.inner.buffers().output()[..chunk.len()].copy_from_slice(chunk);
            self.inner.transmit_output(chunk.len(), timeout)?;
        }
        Ok(())
    }

    fn await_input(&mut self, timeout: NextTimeout) -> Result<bool, ureq::Error> {
        let has_progressed = self.inner.await_input(timeout)?;

        // A response starts like `HTTP/1.1 407`.
        if !self.has_status
            && let Some(status) = self.inner.buffers().input().get(9..12)
        {
            self.has_status = true;
            if status == AUTHENTICATION_REQUIRED.as_bytes() {
                return Err(authentication_error(&self.proxy).into());
            }
        }
        Ok(has_progressed)
    }

    /// Keeps the connection from being reused, because only its first request is converted.
    fn is_open(&mut self) -> bool {
        false
    }
}
