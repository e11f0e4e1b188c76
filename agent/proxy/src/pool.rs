//! HTTP keep-alive connections to one backend.
//!
//! A connection has no task of its own: the request that uses it polls it, so a request stays on one thread.

pub(crate) mod body;
pub(crate) mod transport;

use std::fmt;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Waker};
use std::time::Duration;

use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use tokio::time::Instant;

use self::body::RequestBody;
use self::transport::InstanceSocket;
use crate::limits::Gauge;
use crate::upstream::{Lease, Upstream};

/// Bounds each buffer of a connection, and so the size of a message's headers.
pub(crate) const BUFFER_BYTES_MAX: usize = 64 << 10;
/// The maximum number of header fields in a message.
pub(crate) const HEADERS_MAX: usize = 256;
/// Shorter than the keep-alive timeouts of common servers (Gunicorn's is 2 s), because a POST that crosses the
/// server's FIN cannot be retried.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// Further idle connections are closed.
const IDLE_MAX: usize = 256;

#[derive(Debug, Default)]
pub(crate) struct Pool(Mutex<Idle>);

#[derive(Debug, Default)]
struct Idle {
    /// The most recently used is last.
    connections: Vec<Connection>,
    has_sweeper: bool,
}

impl Pool {
    /// Takes the most recently used connection, unless it can no longer be reused.
    pub(crate) fn take(&self) -> Option<Connection> {
        let latest = self.lock().connections.pop();
        latest.filter(Connection::is_reusable)
    }

    /// Adds an idle connection. Calls `start_sweeper` unless a task is calling [`Pool::sweep`] already.
    pub(crate) fn put(&self, mut connection: Connection, start_sweeper: impl FnOnce()) {
        connection.idle_since = Some(Instant::now());

        let mut idle = self.lock();
        if idle.connections.len() < IDLE_MAX {
            idle.connections.push(connection);
        }
        if !idle.has_sweeper {
            idle.has_sweeper = true;
            start_sweeper();
        }
    }

    /// Closes the connections that will not be used again. Returns `false` if none is left, which ends the sweeper.
    pub(crate) fn sweep(&self, is_backend_available: bool) -> bool {
        let mut idle = self.lock();
        idle.connections.retain(|connection| is_backend_available && connection.is_reusable());
        idle.has_sweeper = !idle.connections.is_empty();
        idle.has_sweeper
    }

    fn lock(&self) -> MutexGuard<'_, Idle> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Debug)]
pub(crate) struct Connection {
    // Dropped before the driver, which then shuts the connection down.
    pub(crate) sender: http1::SendRequest<RequestBody>,
    pub(crate) driver: Driver,
    pub(crate) lease: Arc<Lease>,
    /// Counts the request that hyper has not yet taken completely.
    pub(crate) sending: Gauge,
    /// Shared with the [`InstanceSocket`].
    pub(crate) half_close: Arc<AtomicBool>,
    /// `None` until the first response has ended.
    pub(crate) idle_since: Option<Instant>,
}

impl Connection {
    pub(crate) async fn new(Upstream { stream, lease }: Upstream) -> hyper::Result<Connection> {
        let mut builder = http1::Builder::new();
        builder.max_buf_size(BUFFER_BYTES_MAX).title_case_headers(true).writev(false);
        builder.max_headers(HEADERS_MAX).preserve_header_case(true);

        let half_close = Arc::default();
        let stream = InstanceSocket::new(stream, Arc::clone(&half_close));
        let (sender, connection) = builder.handshake(TokioIo::new(stream)).await?;

        let lease = Arc::new(lease);
        let watched = Arc::clone(&lease);
        let driver = Driver(Some(Box::pin(async move {
            // Errors reach the request or the response body.
            tokio::select! {
                biased;
                _ = connection.with_upgrades() => {}
                () = watched.lost() => {}
            }
        })));
        Ok(Connection { sender, driver, lease, sending: Gauge::default(), half_close, idle_since: None })
    }

    fn is_reusable(&self) -> bool {
        self.idle_since.is_some_and(|since| since.elapsed() < IDLE_TIMEOUT) && self.lease.is_current()
    }
}

/// Performs a connection's I/O. `None` once it is closed or upgraded.
pub(crate) struct Driver(Option<Pin<Box<dyn Future<Output = ()> + Send + Sync>>>);

impl Driver {
    pub(crate) fn poll(&mut self, context: &mut Context<'_>) {
        if let Some(future) = &mut self.0
            && future.as_mut().poll(context).is_ready()
        {
            self.0 = None;
        }
    }

    pub(crate) async fn run_until<T>(&mut self, future: impl Future<Output = T>) -> T {
        let mut future = pin!(future);
        poll_fn(|context| {
            self.poll(context);
            future.as_mut().poll(context)
        })
        .await
    }
}

impl Drop for Driver {
    /// Sends TLS's `close_notify`, without which the peer would reset its connection to the instance.
    fn drop(&mut self) {
        self.poll(&mut Context::from_waker(Waker::noop()));
    }
}

impl fmt::Debug for Driver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Driver").field("is_open", &self.0.is_some()).finish()
    }
}
