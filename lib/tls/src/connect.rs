//! Outgoing connections, and the stream type shared by plain and TLS connections.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use berth_listener::{Limiter, Limits, UNAUTHENTICATED_LIFETIME};
use http::Uri;
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tower_service::Service;

use crate::ca::Fingerprint;
use crate::certificate::SERVER_NAME;
use crate::incoming::AcceptPolicy;
use crate::keys::Credentials;
use crate::trust;

/// The timeout for a TCP connection. The kernel accepts one even for a starved process, so a host that takes longer is
/// down or cut off, and must not use up the longer deadlines that callers grant to a slow server (`docs/adr/0179`).
const TCP_TIMEOUT: Duration = Duration::from_millis(2_500);

/// Opens outgoing connections, with or without TLS.
#[derive(Debug, Clone)]
pub enum Dialer {
    Plain,
    Encrypted(Arc<rustls::ClientConfig>),
    /// Tries TLS first. While the `AtomicBool` is true, falls back to plaintext, because some servers may not
    /// have certificates yet.
    PreferTls(Arc<rustls::ClientConfig>, Arc<AtomicBool>),
}

impl Dialer {
    /// Creates a dialer that trusts the given CA and presents a client certificate if one is provided.
    /// If the CA is one that the credentials know, the dialer trusts whichever CAs they trust at the time of
    /// each handshake, so that it follows rotations.
    ///
    /// # Errors
    /// Fails if the client credentials are invalid.
    pub fn trusting(ca: Fingerprint, credentials: Option<&Credentials>) -> io::Result<Dialer> {
        let config = trust::client(ca, credentials).map_err(io::Error::other)?;
        Ok(Dialer::Encrypted(Arc::new(config)))
    }

    /// Connects to an address such as `host:7070`.
    ///
    /// # Errors
    /// Fails if the connection is refused or the server's certificate is not signed by the trusted CA.
    pub async fn connect(&self, address: &str) -> io::Result<Stream> {
        let stream = open(address).await?;
        match self {
            Dialer::Plain => Ok(Box::new(stream)),
            Dialer::Encrypted(config) => handshake(config, stream).await,
            Dialer::PreferTls(config, mixed) => match handshake(config, stream).await {
                Err(_) if mixed.load(Ordering::Relaxed) => Ok(Box::new(open(address).await?)),
                encrypted => encrypted,
            },
        }
    }
}

async fn open(address: &str) -> io::Result<TcpStream> {
    let resolved: Vec<_> = lookup_host(address).await?.collect();
    let stream = timeout(TCP_TIMEOUT, TcpStream::connect(resolved.as_slice())).await??;
    stream.set_nodelay(true)?;
    Ok(stream)
}

async fn handshake(config: &Arc<rustls::ClientConfig>, stream: TcpStream) -> io::Result<Stream> {
    let name = ServerName::try_from(SERVER_NAME).map_err(io::Error::other)?;
    let connecting = TlsConnector::from(Arc::clone(config)).connect(name, stream);
    let stream = timeout(HANDSHAKE_TIMEOUT, connecting).await??;
    Ok(Box::new(stream))
}

/// The TLS settings for server-to-server connections.
#[derive(Debug, Clone)]
pub struct Peering {
    /// This server's TLS credentials. If `None`, connections are unencrypted.
    pub keys: Option<Arc<Credentials>>,
    /// True while the cluster is in mixed mode, in which other servers may not have certificates yet.
    pub mixed: Arc<AtomicBool>,
    /// Limits the connections to the peer port that have not completed their handshake.
    pub limiter: Limiter,
}

impl Default for Peering {
    fn default() -> Peering {
        Peering { keys: None, mixed: Arc::default(), limiter: Limiter::new("peers", Limits::default()) }
    }
}

impl Peering {
    /// Returns a dialer for connecting to other servers.
    ///
    /// # Errors
    /// Fails if the credentials are invalid.
    pub fn dialer(&self) -> io::Result<Dialer> {
        let Some(keys) = &self.keys else { return Ok(Dialer::Plain) };
        match Dialer::trusting(keys.fingerprint(), Some(keys))? {
            Dialer::Encrypted(config) if self.mixed.load(Ordering::Relaxed) => {
                Ok(Dialer::PreferTls(config, Arc::clone(&self.mixed)))
            }
            dialer => Ok(dialer),
        }
    }

    pub fn accept_policy(&self) -> AcceptPolicy {
        let plain =
            if self.keys.is_none() { Arc::new(AtomicBool::new(true)) } else { Arc::clone(&self.mixed) };
        AcceptPolicy::Servers { plain }
    }
}

/// Adapts a [`Dialer`] for use as a gRPC channel's connector.
#[derive(Debug, Clone)]
pub struct Connector(pub Dialer);

impl Service<Uri> for Connector {
    type Response = TokioIo<Stream>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<TokioIo<Stream>>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, to: Uri) -> Self::Future {
        let dialer = self.0.clone();
        Box::pin(async move {
            let address = to.authority().map(ToString::to_string);
            let address = address.ok_or_else(|| io::Error::other("the address has no host"))?;
            dialer.connect(&address).await.map(TokioIo::new)
        })
    }
}

/// The timeout for a TLS handshake. It is long enough for an overloaded host; clients have their own, shorter deadlines.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = UNAUTHENTICATED_LIFETIME;

pub trait Duplex: AsyncRead + AsyncWrite + std::fmt::Debug + Send + Sync + Unpin {}

impl<T: AsyncRead + AsyncWrite + std::fmt::Debug + Send + Sync + Unpin> Duplex for T {}

/// A TCP, TLS or Unix socket connection.
pub type Stream = Box<dyn Duplex>;
