//! Connections that come in, encrypted or not, and who is at their other ends.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};

use futures_util::{Stream as Many, StreamExt};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tonic::transport::server::{Connected, TcpIncoming};

use crate::authority::Who;
use crate::connect::{GREETING_MAX, Stream};
use crate::keys::Keys;
use crate::trust;

/// Every greeting of TLS begins with this byte, and no request in plain HTTP/2 does.
const TLS_BEGINS: u8 = 0x16;
/// How many who come in are greeted at the same time. Others wait.
const GREETED_AT_ONCE: usize = 256;

/// How many of one address are greeted at the same time. More are sent away, so that one machine cannot hold up the others.
const GREETED_OF_ADDRESS: usize = 128;

/// The addresses of those who are just greeted.
type Greeted = Arc<Mutex<HashMap<IpAddr, usize>>>;

/// A place among those who are greeted, until this value is dropped.
struct Place(Greeted, IpAddr);

impl Place {
    fn take(greeted: &Greeted, address: IpAddr) -> Option<Place> {
        let mut all = greeted.lock().unwrap_or_else(PoisonError::into_inner);
        let of_address = all.entry(address).or_default();
        if *of_address >= GREETED_OF_ADDRESS {
            return None;
        }
        *of_address += 1;
        Some(Place(Arc::clone(greeted), address))
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(of_address) = all.get_mut(&self.1) {
            *of_address -= 1;
            if *of_address == 0 {
                all.remove(&self.1);
            }
        }
    }
}

/// Who is let in.
#[derive(Debug, Clone)]
pub enum Admits {
    /// Everybody. Requests say who sends them.
    Everyone,
    /// Servers with a certificate. As long as `plain` is true, also everybody who does not encrypt.
    Servers { plain: Arc<AtomicBool> },
}

impl Admits {
    pub(crate) fn admits(&self, newcomer: &Newcomer) -> bool {
        match self {
            Admits::Everyone => true,
            Admits::Servers { plain } => {
                if newcomer.encrypted {
                    matches!(newcomer.who, Some(Who::Server(_)))
                } else {
                    plain.load(Ordering::Relaxed)
                }
            }
        }
    }
}

/// What a connection tells of its other end.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Newcomer {
    /// `None` if the connection has just ended.
    pub address: Option<SocketAddr>,
    /// Whose certificate they have shown; `None` without one.
    pub who: Option<Who>,
    pub encrypted: bool,
}

impl Newcomer {
    /// Whether nobody can listen on the way: it is encrypted, or within this machine.
    pub fn is_private(&self) -> bool {
        self.encrypted || self.is_local()
    }

    fn is_local(&self) -> bool {
        self.address.is_some_and(|address| address.ip().to_canonical().is_loopback())
    }
}

/// A connection that was let in, with what is known of its other end.
#[derive(Debug)]
pub struct Accepted<P = Newcomer> {
    stream: Stream,
    peer: P,
    /// The connection ends when this becomes false.
    let_in: Option<Arc<AtomicBool>>,
}

/// All who come in and are let in, until the listener fails. Without keys nothing is encrypted.
pub fn incoming(
    listener: TcpListener,
    keys: Option<Arc<Keys>>,
    admits: Admits,
) -> impl Many<Item = io::Result<Accepted>> + Send {
    let now = Greeted::default();
    let greeted = TcpIncoming::from(listener).with_nodelay(Some(true)).map(move |stream| {
        let (keys, admits, now) = (keys.clone(), admits.clone(), Arc::clone(&now));
        async move {
            match stream {
                Ok(stream) => {
                    let _place = Place::take(&now, stream.peer_addr().ok()?.ip())?;
                    greet(stream, keys.as_deref(), &admits).await.map(Ok)
                }
                Err(error) => Some(Err(error)),
            }
        }
    });
    greeted.buffer_unordered(GREETED_AT_ONCE).filter_map(std::future::ready)
}

async fn greet(stream: TcpStream, keys: Option<&Keys>, admits: &Admits) -> Option<Accepted> {
    let address = stream.peer_addr().ok();
    let refused = |why: &dyn std::fmt::Display| tracing::debug!(?address, %why, "a connection is refused");
    let plain = Newcomer { address, who: None, encrypted: false };
    let (stream, newcomer): (Stream, _) = match keys {
        Some(keys) => begin(stream, keys, plain).await.inspect_err(|error| refused(error)).ok()?,
        None => (Box::new(stream), plain),
    };
    if !admits.admits(&newcomer) {
        refused(&"it is not encrypted, or shows no certificate of a server");
        return None;
    }
    let let_in = match admits {
        Admits::Servers { plain } if !newcomer.encrypted => Some(Arc::clone(plain)),
        Admits::Servers { .. } | Admits::Everyone => None,
    };
    Some(Accepted { stream, peer: newcomer, let_in })
}

async fn begin(stream: TcpStream, keys: &Keys, plain: Newcomer) -> io::Result<(Stream, Newcomer)> {
    let mut first = [0];
    let read = timeout(GREETING_MAX, stream.peek(&mut first)).await??;
    if read == 0 || first[0] != TLS_BEGINS {
        return Ok((Box::new(stream), plain));
    }
    let config = trust::server(keys).map_err(io::Error::other)?;
    let stream = timeout(GREETING_MAX, TlsAcceptor::from(Arc::new(config)).accept(stream)).await??;
    let certificates = stream.get_ref().1.peer_certificates();
    let who = certificates.and_then(|chain| chain.first()).and_then(Who::of);
    Ok((Box::new(stream), Newcomer { who, encrypted: true, ..plain }))
}

impl<P> Accepted<P> {
    pub fn new(stream: Stream, peer: P) -> Self {
        Accepted { stream, peer, let_in: None }
    }

    /// The same connection with another description of its other end.
    pub fn map<Q>(self, describe: impl FnOnce(P) -> Q) -> Accepted<Q> {
        Accepted { stream: self.stream, peer: describe(self.peer), let_in: self.let_in }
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
        if self.let_in.as_ref().is_some_and(|let_in| !let_in.load(Ordering::Relaxed)) {
            return Poll::Ready(Err(io::ErrorKind::PermissionDenied.into()));
        }
        Pin::new(&mut self.get_mut().stream).poll_read(context, buffer)
    }
}

impl<P: Unpin> AsyncWrite for Accepted<P> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().stream).poll_write_vectored(context, parts)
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
