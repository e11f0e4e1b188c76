//! Bounds the number, duration and memory of unauthenticated connections. Every listener accepts through a [`Limiter`].
//!
//! A connection is unauthenticated from `accept`, through the TLS handshake, until its protocol calls
//! [`Connection::authenticate`]. Until then, it is closed after [`UNAUTHENTICATED_LIFETIME`], or earlier to make room.
//!
//! A listener never stops accepting, because a client could then keep others waiting by holding connections open. At
//! a limit, it evicts the oldest unauthenticated connection of the [`Source`] that has the most, so a flood displaces
//! its own connections first.

#![forbid(unsafe_code)]

mod guarded;
mod table;
#[cfg(test)]
mod tests;

use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use std::{fmt, io};

use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::time::{Instant, sleep, timeout_at};

pub use guarded::Guarded;
use table::{Key, Outcome, Table};

/// How long a connection may stay open without authenticating.
pub const UNAUTHENTICATED_LIFETIME: Duration = Duration::from_secs(30);
/// Delay after `accept` fails, for example because the process is out of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The limits of one listener.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// Maximum number of unauthenticated connections.
    pub unauthenticated: usize,
    /// Number of bytes after which an unauthenticated connection is no longer read. Reading resumes if a request
    /// that has already arrived authenticates it.
    pub read_bytes: usize,
    /// Maximum number of authenticated connections. Further ones keep the limits of unauthenticated connections.
    pub authenticated: usize,
    /// Like `authenticated`, for the connections of one owner.
    pub per_owner: usize,
}

impl Default for Limits {
    /// Returns the limits for HTTP/2, where a client can start any number of requests without waiting for a response.
    fn default() -> Limits {
        Limits { unauthenticated: 1_024, read_bytes: 64 << 10, authenticated: usize::MAX, per_owner: 2_048 }
    }
}

/// The remote end of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Source {
    Address(IpAddr),
    /// A local user on a Unix socket.
    User(u32),
}

impl Source {
    /// Returns the unit that limits apply to. That is the /64 prefix for IPv6, because one host can use all of it.
    #[must_use]
    pub fn network(self) -> Source {
        match self {
            Source::Address(IpAddr::V6(address)) => {
                Source::Address(Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into())
            }
            Source::Address(IpAddr::V4(_)) | Source::User(_) => self,
        }
    }
}

impl From<IpAddr> for Source {
    fn from(address: IpAddr) -> Source {
        Source::Address(address.to_canonical())
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Source::Address(address) => address.fmt(f),
            Source::User(user) => write!(f, "user {user}"),
        }
    }
}

/// Tracks the connections of one listener. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Limiter(Arc<Mutex<Table>>);

impl Limiter {
    /// Creates a limiter. `listener` names it in log messages.
    pub fn new(listener: &'static str, limits: Limits) -> Limiter {
        Limiter(Arc::new(Mutex::new(Table::new(listener, limits))))
    }

    /// Waits for the next TCP connection. Cancel safe.
    pub async fn accept(&self, listener: &TcpListener) -> (TcpStream, Connection) {
        let (stream, from) = retry(|| listener.accept()).await;
        // This fails only if the connection has closed, which the first read reports.
        let _ = stream.set_nodelay(true);
        (stream, self.admit(from.ip().into()))
    }

    /// Waits for the next connection on a Unix socket. The kernel reports its user (`SO_PEERCRED`). Cancel safe.
    pub async fn accept_local(&self, listener: &UnixListener) -> (UnixStream, Connection) {
        loop {
            let (stream, _) = retry(|| listener.accept()).await;
            if let Ok(peer) = stream.peer_cred() {
                return (stream, self.admit(Source::User(peer.uid())));
            }
        }
    }

    /// Registers a new connection, and evicts another one if necessary.
    pub fn admit(&self, source: Source) -> Connection {
        self.admit_until(source, Instant::now() + UNAUTHENTICATED_LIFETIME)
    }

    fn admit_until(&self, source: Source, deadline: Instant) -> Connection {
        let (key, outcome) = self.table().insert(source);
        Connection(Arc::new(Registration { limiter: self.clone(), key, source, deadline, outcome }))
    }

    /// Returns how many connections were evicted or rejected.
    pub fn dropped(&self) -> u64 {
        self.table().dropped()
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

async fn retry<T, F: Future<Output = io::Result<T>>>(accept: impl Fn() -> F) -> T {
    loop {
        match accept().await {
            Ok(accepted) => return accepted,
            // This concerns only the one connection, and a client can cause it.
            Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
            Err(error) => {
                tracing::debug!(%error, "cannot accept a connection");
                sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

/// An open connection. It counts toward the limits until its last clone is dropped.
#[derive(Debug, Clone)]
pub struct Connection(Arc<Registration>);

#[derive(Debug)]
struct Registration {
    limiter: Limiter,
    key: Key,
    source: Source,
    deadline: Instant,
    outcome: Arc<Outcome>,
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.limiter.table().remove(self.key);
    }
}

impl Connection {
    pub fn source(&self) -> Source {
        self.0.source
    }

    /// Lifts the limits on unauthenticated connections, unless the listener or `owner` already has the maximum number
    /// of authenticated ones.
    pub fn authenticate(&self, owner: Option<&str>) {
        if !self.is_authenticated() {
            self.0.limiter.table().authenticate(self.0.key, owner);
        }
    }

    /// Like [`Connection::authenticate`], for a tenant, whose group has one owner's limit.
    pub fn authenticate_tenant(&self, tenant: &str) {
        if !self.is_authenticated() {
            self.0.limiter.table().authenticate_tenant(self.0.key, tenant);
        }
    }

    pub fn is_authenticated(&self) -> bool {
        self.0.outcome.is_authenticated()
    }

    /// Accounts for memory that an unauthenticated request may hold, until the connection closes or authenticates.
    /// Returns `false` if the connection has been closed, for example because it has now reserved too much.
    pub fn reserve(&self, bytes: usize) -> bool {
        if !self.is_authenticated() {
            self.0.limiter.table().reserve(self.0.key, bytes);
        }
        !self.0.outcome.is_closed()
    }

    /// Closes an unauthenticated connection, counts it, and logs the reason at a bounded rate.
    pub fn reject(&self, reason: &dyn fmt::Display) {
        self.0.limiter.table().reject(self.0.key, reason);
    }

    /// Applies the limits to the connection's stream.
    pub fn guard<S>(&self, stream: S) -> Guarded<S> {
        let read_bytes = self.0.limiter.table().limits().read_bytes;
        Guarded::new(stream, self.clone(), read_bytes)
    }

    /// Runs `work`, such as a TLS handshake. Returns `None` if the connection must be closed first.
    pub async fn run<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let closed = async {
            self.settled().await;
            if self.is_authenticated() {
                std::future::pending::<()>().await;
            }
        };
        tokio::select! {
            biased;
            () = closed => None,
            result = work => Some(result),
        }
    }

    /// Waits until the connection is authenticated or must be closed.
    async fn settled(&self) {
        if timeout_at(self.0.deadline, self.0.outcome.settled()).await.is_err() {
            self.0.limiter.table().close(self.0.key);
        }
    }
}
