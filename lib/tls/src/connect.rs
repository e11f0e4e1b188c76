//! Outgoing connections, and the stream type shared by plain and TLS connections.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use http::Uri;
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tower_service::Service;

use crate::authority::{Fingerprint, SERVER_NAME};
use crate::incoming::Admits;
use crate::keys::Keys;
use crate::trust;

/// Connects as a client.
#[derive(Debug, Clone)]
pub enum Dialer {
    Plain,
    Encrypted(Arc<rustls::ClientConfig>),
    /// For servers that may have no keys yet, as long as that is so.
    Either(Arc<rustls::ClientConfig>, Arc<AtomicBool>),
}

impl Dialer {
    /// Trusts the servers of one authority. Shows the own certificate, if there is one.
    ///
    /// # Errors
    /// The own keys cannot be used.
    pub fn trusting(authority: Fingerprint, own: Option<&Keys>) -> io::Result<Dialer> {
        let config = trust::client(authority, own).map_err(io::Error::other)?;
        Ok(Dialer::Encrypted(Arc::new(config)))
    }

    /// Connects to an address such as `host:7070`.
    ///
    /// # Errors
    /// Nobody listens there, or the server is not of the authority.
    pub async fn connect(&self, address: &str) -> io::Result<Stream> {
        let stream = open(address).await?;
        match self {
            Dialer::Plain => Ok(Box::new(stream)),
            Dialer::Encrypted(config) => encrypt(config, stream).await,
            Dialer::Either(config, mixed) => match encrypt(config, stream).await {
                Err(_) if mixed.load(Ordering::Relaxed) => Ok(Box::new(open(address).await?)),
                encrypted => encrypted,
            },
        }
    }
}

async fn open(address: &str) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

async fn encrypt(config: &Arc<rustls::ClientConfig>, stream: TcpStream) -> io::Result<Stream> {
    let name = ServerName::try_from(SERVER_NAME).map_err(io::Error::other)?;
    let connecting = TlsConnector::from(Arc::clone(config)).connect(name, stream);
    let stream = timeout(GREETING_MAX, connecting).await??;
    Ok(Box::new(stream))
}

/// How servers reach each other.
#[derive(Debug, Clone, Default)]
pub struct Peering {
    /// Without them nothing is encrypted.
    pub keys: Option<Arc<Keys>>,
    /// Other servers may have no keys yet.
    pub mixed: Arc<AtomicBool>,
}

impl Peering {
    /// # Errors
    /// The keys cannot be used.
    pub fn dialer(&self) -> io::Result<Dialer> {
        let Some(keys) = &self.keys else { return Ok(Dialer::Plain) };
        match Dialer::trusting(keys.fingerprint(), Some(keys))? {
            Dialer::Encrypted(config) if self.mixed.load(Ordering::Relaxed) => {
                Ok(Dialer::Either(config, Arc::clone(&self.mixed)))
            }
            dialer => Ok(dialer),
        }
    }

    pub fn admits(&self) -> Admits {
        let plain =
            if self.keys.is_none() { Arc::new(AtomicBool::new(true)) } else { Arc::clone(&self.mixed) };
        Admits::Servers { plain }
    }
}

/// Lets a gRPC channel connect with a [`Dialer`].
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
            let address = address.ok_or_else(|| io::Error::other("an address without a host"))?;
            dialer.connect(&address).await.map(TokioIo::new)
        })
    }
}

/// The longest time until both ends know each other.
pub(crate) const GREETING_MAX: Duration = Duration::from_secs(5);

pub trait Duplex: AsyncRead + AsyncWrite + std::fmt::Debug + Send + Sync + Unpin {}

impl<T: AsyncRead + AsyncWrite + std::fmt::Debug + Send + Sync + Unpin> Duplex for T {}

/// A connection over TCP, encrypted or not, or over a socket of this machine.
pub type Stream = Box<dyn Duplex>;
