//! Accepts plaintext and TLS connections on one port, and identifies their peers.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::SystemTime;
use std::{fmt, io};

use futures_util::{Stream as Many, StreamExt};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tonic::transport::server::{Connected, TcpIncoming};

use crate::certificate::{Certificate, Identity};
use crate::connect::{HANDSHAKE_TIMEOUT, Stream};
use crate::keys::Credentials;
use crate::trust;

/// The first byte of every TLS handshake. A plaintext HTTP/2 connection never starts with it.
const TLS_HANDSHAKE_BYTE: u8 = 0x16;
/// The maximum number of concurrent handshakes. Further connections wait.
const HANDSHAKES_MAX: usize = 256;

/// The maximum number of concurrent handshakes per IP address. Further connections are dropped, so that one
/// host cannot starve the others.
const HANDSHAKES_PER_ADDRESS_MAX: usize = 128;

/// The number of handshakes in progress per IP address.
type HandshakeCounts = Arc<Mutex<HashMap<IpAddr, usize>>>;

/// A handshake slot, released on drop.
struct HandshakePermit(HandshakeCounts, IpAddr);

impl HandshakePermit {
    fn try_acquire(handshakes: &HandshakeCounts, address: IpAddr) -> Option<HandshakePermit> {
        let mut all = handshakes.lock().unwrap_or_else(PoisonError::into_inner);
        let count = all.entry(address).or_default();
        if *count >= HANDSHAKES_PER_ADDRESS_MAX {
            return None;
        }
        *count += 1;
        Some(HandshakePermit(Arc::clone(handshakes), address))
    }
}

impl Drop for HandshakePermit {
    fn drop(&mut self) {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(count) = all.get_mut(&self.1) {
            *count -= 1;
            if *count == 0 {
                all.remove(&self.1);
            }
        }
    }
}

/// The peers that a listener accepts.
#[derive(Debug, Clone)]
pub enum AcceptPolicy {
    /// Any peer. Requests are authenticated individually.
    Everyone,
    /// Peers with a server certificate, and plaintext peers while `plain` is true.
    Servers { plain: Arc<AtomicBool> },
}

impl AcceptPolicy {
    pub(crate) fn allows(&self, peer: &PeerInfo) -> bool {
        match self {
            AcceptPolicy::Everyone => true,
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
    stream: Stream,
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
) -> impl Many<Item = io::Result<Accepted>> + Send {
    let counts = HandshakeCounts::default();
    let handshakes = TcpIncoming::from(listener).with_nodelay(Some(true)).map(move |stream| {
        let (keys, policy, counts) = (keys.clone(), policy.clone(), Arc::clone(&counts));
        async move {
            match stream {
                Ok(stream) => {
                    let _permit = HandshakePermit::try_acquire(&counts, stream.peer_addr().ok()?.ip())?;
                    accept(stream, keys.as_deref(), &policy).await.map(Ok)
                }
                Err(error) => Some(Err(error)),
            }
        }
    });
    handshakes.buffer_unordered(HANDSHAKES_MAX).filter_map(std::future::ready)
}

async fn accept(stream: TcpStream, keys: Option<&Credentials>, policy: &AcceptPolicy) -> Option<Accepted> {
    let address = stream.peer_addr().ok();
    let log_rejection =
        |reason: &dyn fmt::Display| tracing::debug!(?address, %reason, "rejected a connection");
    let plain = PeerInfo { address, certificate: None, encrypted: false };
    let (stream, peer): (Stream, _) = match keys {
        Some(keys) => handshake(stream, keys, plain).await.inspect_err(|error| log_rejection(error)).ok()?,
        None => (Box::new(stream), plain),
    };
    if !policy.allows(&peer) {
        log_rejection(&"the peer did not present a server certificate");
        return None;
    }
    let issuer = peer.certificate.as_ref().map(|certificate| certificate.issuer);
    let mut accepted = Accepted::new(stream, peer);
    if let AcceptPolicy::Servers { plain } = policy
        && !accepted.peer.encrypted
    {
        let plain = Arc::clone(plain);
        accepted.keep_open_while(move || plain.load(Ordering::Relaxed));
    }
    if let Some((issuer, keys)) = issuer.zip(keys.map(Credentials::live)) {
        accepted.keep_open_while(move || keys.trusts(issuer));
    }
    Some(accepted)
}

async fn handshake(stream: TcpStream, keys: &Credentials, plain: PeerInfo) -> io::Result<(Stream, PeerInfo)> {
    let mut first = [0];
    let read = timeout(HANDSHAKE_TIMEOUT, stream.peek(&mut first)).await??;
    if read == 0 || first[0] != TLS_HANDSHAKE_BYTE {
        return Ok((Box::new(stream), plain));
    }
    let config = trust::server(keys).map_err(io::Error::other)?;
    let stream = timeout(HANDSHAKE_TIMEOUT, TlsAcceptor::from(Arc::new(config)).accept(stream)).await??;
    let presented = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
    let certificate = presented.and_then(|der| keys.keyring().verify(der)).filter(is_acceptable);
    Ok((Box::new(stream), PeerInfo { certificate, encrypted: true, ..plain }))
}

/// Servers reissue their own certificates, so theirs must be valid now. A node's is checked for each request.
fn is_acceptable(certificate: &Certificate) -> bool {
    let now = SystemTime::now();
    match certificate.identity {
        Identity::Server(_) => !certificate.is_expired(now) && !certificate.is_not_yet_valid(now),
        Identity::Node(_) => true,
    }
}

impl<P> Accepted<P> {
    pub fn new(stream: Stream, peer: P) -> Self {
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

    /// Transforms the peer information.
    pub fn map<Q>(self, describe: impl FnOnce(P) -> Q) -> Accepted<Q> {
        Accepted { stream: self.stream, peer: describe(self.peer), conditions: self.conditions }
    }

    fn checked_stream(&mut self) -> io::Result<Pin<&mut Stream>> {
        self.conditions.check().map(|()| Pin::new(&mut self.stream))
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
