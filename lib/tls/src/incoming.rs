//! Accepts plaintext and TLS connections on one port, and identifies their peers.
//!
//! `incoming` turns a TCP listener into the stream of connections that a gRPC server consumes. For each one,
//! it:
//!
//! 1. Peeks at the first byte to tell TLS from plaintext, and performs the handshake if there is one.
//! 2. Verifies the client's certificate against the cluster's CAs. An untrusted certificate counts as none.
//! 3. Applies the `AcceptPolicy`.
//! 4. Attaches conditions that are checked before every read and write, so that retiring a CA or forbidding
//!    plaintext also ends the connections that are already open.
//!
//! The `Limiter` bounds the connections that have not authenticated yet.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::SystemTime;
use std::{fmt, io};

use berth_api::tls::Stream;
use berth_listener::{Connection, Guarded, Limiter};
use futures_util::{Stream as Many, stream};
use rustls::server::ResolvesServerCert;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use tonic::transport::server::Connected;

use crate::certificate::{Certificate, Identity};
use crate::keys::Credentials;
use crate::names::{NameResolver, ServerNames};
use crate::trust::{self, CertResolver};

/// The first byte of every TLS handshake. A plaintext HTTP/2 connection never starts with it.
const TLS_HANDSHAKE_BYTE: u8 = 0x16;

/// The peers that a listener accepts.
#[derive(Debug, Clone)]
pub enum AcceptPolicy {
    /// Any peer. The connection stays unauthenticated until the server has authenticated one of its requests.
    Everyone(ServerNames),
    /// Peers with a server certificate, and plaintext peers while `plain` is true.
    Servers { plain: Arc<AtomicBool> },
}

impl AcceptPolicy {
    pub(crate) fn allows(&self, peer: &PeerInfo) -> bool {
        match self {
            AcceptPolicy::Everyone(_) => true,
            AcceptPolicy::Servers { plain } => {
                if peer.encrypted {
                    matches!(peer.identity(), Some(Identity::Server(_)))
                } else {
                    plain.load(Ordering::Relaxed)
                }
            }
        }
    }
}

/// Information about the remote end of a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerInfo {
    /// The peer's address, or `None` if the connection has already closed.
    pub address: Option<SocketAddr>,
    /// The client's certificate, if it presented one from a trusted CA. A node's certificate may be expired or
    /// revoked.
    pub certificate: Option<Certificate>,
    pub encrypted: bool,
}

impl PeerInfo {
    pub fn identity(&self) -> Option<&Identity> {
        self.certificate.as_ref().map(|certificate| &certificate.identity)
    }

    /// Returns whether the connection is safe from eavesdropping, because it is encrypted or on loopback.
    pub fn is_private(&self) -> bool {
        self.encrypted || self.is_local()
    }

    fn is_local(&self) -> bool {
        self.address.is_some_and(|address| address.ip().to_canonical().is_loopback())
    }
}

/// An accepted connection and its peer information.
#[derive(Debug)]
pub struct Accepted<P = PeerInfo> {
    stream: Guarded<Stream>,
    peer: P,
    conditions: Conditions,
}

/// What must stay true for a connection to remain open.
#[derive(Default)]
struct Conditions(Vec<Box<dyn FnMut() -> bool + Send + Sync>>);

impl Conditions {
    fn check(&mut self) -> io::Result<()> {
        if self.0.iter_mut().all(|holds| holds()) {
            Ok(())
        } else {
            Err(io::ErrorKind::PermissionDenied.into())
        }
    }
}

impl fmt::Debug for Conditions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Conditions").field(&self.0.len()).finish()
    }
}

/// Returns a stream of the connections that the policy allows. Without credentials, all connections are
/// plaintext.
pub fn incoming(
    listener: TcpListener,
    keys: Option<Arc<Credentials>>,
    policy: AcceptPolicy,
    limiter: Limiter,
) -> impl Many<Item = io::Result<Accepted>> + Send {
    let acceptor = Acceptor { listener, keys, policy, limiter, handshakes: JoinSet::new() };
    stream::unfold(acceptor, |mut acceptor| async { Some((Ok(acceptor.next().await), acceptor)) })
}

struct Acceptor {
    listener: TcpListener,
    keys: Option<Arc<Credentials>>,
    policy: AcceptPolicy,
    limiter: Limiter,
    /// One task per handshake, so that a flood of new connections cannot starve them. The limiter bounds their number.
    handshakes: JoinSet<Option<Accepted>>,
}

impl Acceptor {
    async fn next(&mut self) -> Accepted {
        loop {
            tokio::select! {
                biased;
                Some(finished) = self.handshakes.join_next() => {
                    if let Ok(Some(accepted)) = finished {
                        return accepted;
                    }
                }
                (stream, connection) = self.limiter.accept(&self.listener) => {
                    self.handshakes.spawn(accept(stream, connection, self.keys.clone(), self.policy.clone()));
                }
            }
        }
    }
}

/// Sets up one connection. Returns `None` if the handshake does not complete or the policy rejects the peer.
async fn accept(
    stream: TcpStream,
    connection: Connection,
    keys: Option<Arc<Credentials>>,
    policy: AcceptPolicy,
) -> Option<Accepted> {
    let plain = PeerInfo { address: stream.peer_addr().ok(), certificate: None, encrypted: false };
    let report = |error: &io::Error| {
        // Timeouts and disconnects are routine, but this kind means that TLS itself failed.
        if error.kind() == io::ErrorKind::InvalidData {
            connection.reject(error);
        }
    };
    let (stream, peer): (Stream, _) = match &keys {
        Some(keys) => {
            let outcome = connection.run(Box::pin(handshake(stream, keys, &policy, plain))).await?;
            outcome.inspect_err(report).ok()?
        }
        None => (Box::new(stream), plain),
    };

    if !policy.allows(&peer) {
        connection.reject(&"the peer did not present a server certificate");
        return None;
    }
    // Between servers, passing the policy is the authentication, so lift the limits on unauthenticated
    // connections.
    if matches!(policy, AcceptPolicy::Servers { .. }) {
        connection.authenticate(None);
    }

    // The connection closes as soon as plaintext is no longer allowed, or its CA is no longer trusted.
    let issuer = peer.certificate.as_ref().map(|certificate| certificate.issuer);
    let mut accepted = Accepted::new(connection.guard(stream), peer);
    if let AcceptPolicy::Servers { plain } = policy
        && !accepted.peer.encrypted
    {
        accepted.keep_open_while(move || plain.load(Ordering::Relaxed));
    }
    if let Some(issuer) = issuer
        && let Some(keys) = keys.as_deref().map(Credentials::live)
    {
        accepted.keep_open_while(move || keys.trusts(issuer));
    }

    Some(accepted)
}

async fn handshake(
    stream: TcpStream,
    keys: &Credentials,
    policy: &AcceptPolicy,
    plain: PeerInfo,
) -> io::Result<(Stream, PeerInfo)> {
    let mut first = [0];
    if stream.peek(&mut first).await? == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    if first[0] != TLS_HANDSHAKE_BYTE {
        return Ok((Box::new(stream), plain));
    }

    let certificates: Arc<dyn ResolvesServerCert> = match policy {
        AcceptPolicy::Everyone(names) => {
            let local_address = stream.local_addr()?.ip();
            Arc::new(NameResolver { keys: keys.live(), names: names.clone(), local_address })
        }
        AcceptPolicy::Servers { .. } => Arc::new(CertResolver(keys.live())),
    };
    let config = trust::server(certificates).map_err(io::Error::other)?;
    let stream = TlsAcceptor::from(Arc::new(config)).accept(stream).await?;

    let presented = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
    let certificate = presented.and_then(|der| keys.keyring().verify(der)).filter(is_acceptable);
    Ok((Box::new(stream), PeerInfo { certificate, encrypted: true, ..plain }))
}

/// Checks the validity period of a server's certificate. Servers reissue their own, so it must be valid now.
///
/// A node's certificate passes even if it has expired, because it is checked for each request instead.
fn is_acceptable(certificate: &Certificate) -> bool {
    let now = SystemTime::now();
    match certificate.identity {
        Identity::Server(_) => !certificate.is_expired(now) && !certificate.is_not_yet_valid(now),
        Identity::Node(_) => true,
    }
}

impl<P> Accepted<P> {
    pub fn new(stream: Guarded<Stream>, peer: P) -> Self {
        Accepted { stream, peer, conditions: Conditions::default() }
    }

    pub fn peer(&self) -> &P {
        &self.peer
    }

    /// Checks `condition` before every read and write. Once it is false they fail, which closes the connection
    /// with all of its streams.
    pub fn keep_open_while(&mut self, condition: impl FnMut() -> bool + Send + Sync + 'static) {
        self.conditions.0.push(Box::new(condition));
    }

    pub fn connection(&self) -> &Connection {
        self.stream.connection()
    }

    /// Transforms the peer information.
    pub fn map<Q>(self, describe: impl FnOnce(P) -> Q) -> Accepted<Q> {
        Accepted { stream: self.stream, peer: describe(self.peer), conditions: self.conditions }
    }

    fn checked_stream(&mut self) -> io::Result<Pin<&mut Guarded<Stream>>> {
        self.conditions.check()?;
        Ok(Pin::new(&mut self.stream))
    }
}

impl<P: Clone + Send + Sync + 'static> Connected for Accepted<P> {
    type ConnectInfo = P;

    fn connect_info(&self) -> P {
        self.peer.clone()
    }
}

impl<P: Unpin> AsyncRead for Accepted<P> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.get_mut().checked_stream()?.poll_read(context, buffer)
    }
}

impl<P: Unpin> AsyncWrite for Accepted<P> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.get_mut().checked_stream()?.poll_write(context, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().checked_stream()?.poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(context)
    }
}
