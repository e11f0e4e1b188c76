//! Outgoing connections, and the stream type shared by plain and TLS connections.

mod verifier;

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use http::Uri;
use hyper_util::rt::TokioIo;
use rustls::client::ResolvesClientCert;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tower_service::Service;

use verifier::ServerVerifier;
pub use verifier::{Fingerprint, ParseFingerprintError, Roots};

/// The DNS name in every server's own certificate. A [`Dialer`] requests and verifies this name regardless of the
/// address that it dials.
pub const SERVER_NAME: &str = "server.berth.internal";

/// The ALPN protocol ID of HTTP/2.
pub const HTTP_2: &[u8] = b"h2";

/// The timeout for a TLS handshake. It is long enough for an overloaded host; clients have their own, shorter deadlines.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(30);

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
    /// Creates a dialer that trusts only the CA with this fingerprint.
    ///
    /// # Errors
    /// See [`Dialer::with_roots`].
    pub fn pinned(ca: Fingerprint) -> io::Result<Dialer> {
        Dialer::with_roots(Arc::new(ca), None)
    }

    /// Creates a dialer that trusts `roots`, and presents a client certificate if it has an `identity`.
    ///
    /// # Errors
    /// Fails if [`provider`] supports none of the default TLS versions.
    pub fn with_roots(
        roots: Arc<dyn Roots>,
        identity: Option<Arc<dyn ResolvesClientCert>>,
    ) -> io::Result<Dialer> {
        let provider = provider();
        let verifier = ServerVerifier { trusted: roots, provider: Arc::clone(&provider) };
        let builder = rustls::ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(io::Error::other)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));

        let mut config = match identity {
            Some(identity) => builder.with_client_cert_resolver(identity),
            None => builder.with_no_client_auth(),
        };
        config.alpn_protocols = vec![HTTP_2.to_vec()];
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

/// Returns the cryptography that all of Berth's TLS connections use.
pub fn provider() -> Arc<CryptoProvider> {
    #[expect(
        deprecated,
        reason = "the other TLS providers add a newer key exchange but take minutes to build"
    )]
    let provider = rustls::crypto::ring::default_provider();
    Arc::new(provider)
}

/// A bidirectional byte stream.
pub trait Duplex: AsyncRead + AsyncWrite + std::fmt::Debug + Send + Sync + Unpin {}

impl<T: AsyncRead + AsyncWrite + std::fmt::Debug + Send + Sync + Unpin> Duplex for T {}

/// A TCP, TLS or Unix socket connection.
pub type Stream = Box<dyn Duplex>;
