//! Outgoing connections, and the stream type shared by plain and TLS connections.

mod verifier;

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use http::Uri;
use hyper_util::rt::TokioIo;
use rustls::RootCertStore;
use rustls::client::ResolvesClientCert;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, lookup_host};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tower_service::Service;

use verifier::ServerVerifier;
pub use verifier::{Fingerprint, ParseFingerprintError, Roots};

/// The DNS name in every server's own certificate. A [`Dialer`] requests and verifies this name regardless of the
/// address that it dials, unless it is [`Dialer::Https`].
pub const SERVER_NAME: &str = "server.berth.internal";

/// The ALPN protocol ID of HTTP/2.
pub const HTTP_2: &[u8] = b"h2";

/// The timeout for a TLS handshake. It is long enough for an overloaded host; clients have their own, shorter deadlines.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(30);

/// The timeout for a TCP connection. The kernel accepts one even for a starved process, so a host that takes longer is
/// down or cut off, and must not use up the longer deadlines that callers grant to a slow server (`docs/design/replication.md`).
const TCP_TIMEOUT: Duration = Duration::from_millis(2_500);

/// How long an address may stay silent before the next one is tried as well (RFC 8305, section 5). It must be far
/// below the callers' own connect timeouts, which start at 2 s for agents and the SDK.
const NEXT_ADDRESS_DELAY: Duration = Duration::from_millis(150);

/// Opens outgoing connections, with or without TLS.
#[derive(Debug, Clone)]
pub enum Dialer {
    Plain,
    Encrypted(Arc<rustls::ClientConfig>),
    /// Tries TLS first. While the `AtomicBool` is true, falls back to plaintext, because some servers may not
    /// have certificates yet.
    PreferTls(Arc<rustls::ClientConfig>, Arc<AtomicBool>),
    /// Verifies the host name that it dials, as a browser does. The peer may be an ingress instead of a server.
    Https(Arc<rustls::ClientConfig>),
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

    /// Creates a dialer that accepts a certificate from one of `roots` for the host that it dials.
    ///
    /// # Errors
    /// See [`Dialer::with_roots`].
    pub fn https(roots: RootCertStore) -> io::Result<Dialer> {
        let mut config = rustls::ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .map_err(io::Error::other)?
            .with_root_certificates(roots)
            .with_no_client_auth();
        config.alpn_protocols = vec![HTTP_2.to_vec()];
        Ok(Dialer::Https(Arc::new(config)))
    }

    /// Connects to an address such as `host:7070`.
    ///
    /// # Errors
    /// Fails if the connection is refused or the server's certificate is not signed by the trusted CA.
    pub async fn connect(&self, address: &str) -> io::Result<Stream> {
        let stream = open(address).await?;
        match self {
            Dialer::Plain => Ok(Box::new(stream)),
            Dialer::Encrypted(config) => handshake(config, SERVER_NAME, stream).await,
            Dialer::PreferTls(config, mixed) => match handshake(config, SERVER_NAME, stream).await {
                Err(_) if mixed.load(Ordering::Relaxed) => Ok(Box::new(open(address).await?)),
                encrypted => encrypted,
            },
            Dialer::Https(config) => {
                let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
                handshake(config, host.trim_matches(['[', ']']), stream).await
            }
        }
    }
}

async fn open(address: &str) -> io::Result<TcpStream> {
    let resolved: Vec<_> = lookup_host(address).await?.collect();
    let stream = timeout(TCP_TIMEOUT, connect_any(&resolved)).await??;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Returns the first connection that succeeds, or the last error. The attempts start in order but overlap, so an
/// address that drops packets does not block the others.
async fn connect_any(addresses: &[SocketAddr]) -> io::Result<TcpStream> {
    let mut untried = addresses.iter();
    let mut attempts = JoinSet::new();
    let mut last_error = io::Error::new(io::ErrorKind::InvalidInput, "the host has no IP address");
    loop {
        if let Some(&address) = untried.next() {
            attempts.spawn(TcpStream::connect(address));
        }

        let Ok(finished) = timeout(NEXT_ADDRESS_DELAY, attempts.join_next()).await else { continue };
        let Some(result) = finished else { return Err(last_error) };
        match result? {
            Ok(stream) => return Ok(stream),
            Err(error) => last_error = error,
        }
    }
}

async fn handshake(config: &Arc<rustls::ClientConfig>, name: &str, stream: TcpStream) -> io::Result<Stream> {
    let name = ServerName::try_from(name.to_owned()).map_err(io::Error::other)?;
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

#[cfg(test)]
mod tests {
    use tokio::net::TcpSocket;

    use super::*;

    /// Returns a loopback socket, which refuses connections until it listens.
    fn bound_socket() -> TcpSocket {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        socket
    }

    #[tokio::test]
    async fn dead_addresses_do_not_block_a_healthy_one() {
        // Linux drops connection requests while a listener's accept queue is full.
        let silent = bound_socket().listen(1).unwrap();
        let silent_address = silent.local_addr().unwrap();
        let mut queued = Vec::new();
        while let Ok(stream) = timeout(Duration::from_millis(500), TcpStream::connect(silent_address)).await {
            queued.push(stream.unwrap());
        }

        let refusing = bound_socket();
        let healthy = bound_socket().listen(1).unwrap();
        let addresses = [silent_address, refusing.local_addr().unwrap(), healthy.local_addr().unwrap()];
        let stream = timeout(TCP_TIMEOUT, connect_any(&addresses)).await.unwrap().unwrap();
        assert_eq!(stream.peer_addr().unwrap(), healthy.local_addr().unwrap());
    }

    #[tokio::test]
    async fn fails_when_no_address_is_left() {
        let refusing = bound_socket();
        let addresses = [refusing.local_addr().unwrap(); 2];
        assert_eq!(connect_any(&addresses).await.unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
        assert_eq!(connect_any(&[]).await.unwrap_err().kind(), io::ErrorKind::InvalidInput);
    }
}
