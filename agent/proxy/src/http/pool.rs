//! Keep-alive connections to one backend.
//!
//! A connection has no task of its own: the request that uses it polls it, so a request stays on one thread.

use std::fmt;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Waker};
use std::time::Duration;

use hyper::body::Incoming;
use hyper::client::conn::{TrySendError, http1};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use tokio::time::{Instant, sleep};

use super::body::RequestBody;
use super::transport::{ClientSocket, InstanceSocket};
use super::{BUFFER_BYTES_MAX, HEADERS_MAX};
use crate::balancer::{Backend, Lease, Upstream};
use crate::frontend::Caller;
use crate::limits::Gauge;
use crate::server::Proxy;
use crate::source::Source;

/// Shorter than the keep-alive timeouts of common servers (Gunicorn's is 2 s), because a POST that crosses the
/// server's FIN cannot be retried.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// Further idle connections are closed.
const IDLE_MAX: usize = 256;
/// Also the longest that an idle connection delays a drain.
const SWEEP_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug, Default)]
pub(crate) struct Pool(Mutex<Idle>);

#[derive(Debug, Default)]
struct Idle {
    /// The most recently used is last.
    connections: Vec<Connection>,
    has_sweeper: bool,
}

impl Pool {
    fn lock(&self) -> MutexGuard<'_, Idle> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Closes the connections that will not be used again, until the pool is empty.
async fn sweep(proxy: Arc<Proxy>, backend: Arc<Backend>) {
    loop {
        sleep(SWEEP_INTERVAL).await;
        let is_available = backend.is_available(&proxy) && !proxy.replaced.is_cancelled();
        let mut idle = backend.pool.lock();
        idle.connections.retain(|connection| is_available && connection.is_reusable());
        if idle.connections.is_empty() {
            idle.has_sweeper = false;
            return;
        }
    }
}

#[derive(Debug)]
struct Connection {
    // Dropped before the driver, which then shuts the connection down.
    sender: http1::SendRequest<RequestBody>,
    driver: Driver,
    lease: Arc<Lease>,
    /// Counts the request that hyper has not yet taken completely.
    sending: Gauge,
    /// Shared with the [`InstanceSocket`].
    half_close: Arc<AtomicBool>,
    /// `None` until the first response has ended.
    idle_since: Option<Instant>,
}

impl Connection {
    async fn new(Upstream { stream, lease }: Upstream) -> hyper::Result<Connection> {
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
struct Driver(Option<Pin<Box<dyn Future<Output = ()> + Send + Sync>>>);

impl Driver {
    fn poll(&mut self, context: &mut Context<'_>) {
        self.0.take_if(|future| future.as_mut().poll(context).is_ready());
    }

    async fn run_until<T>(&mut self, future: impl Future<Output = T>) -> T {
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

/// A connection that one request is using. Dropping it closes the connection.
pub(super) struct Checkout {
    connection: Connection,
    backend: Arc<Backend>,
    caller: Arc<Caller>,
    pub(super) client: ClientSocket,
}

impl Checkout {
    pub(super) async fn open(
        caller: &Arc<Caller>,
        client: &ClientSocket,
        backend: Arc<Backend>,
    ) -> Option<Checkout> {
        let idle = backend.pool.lock().connections.pop();
        let connection = match idle.filter(Connection::is_reusable) {
            Some(connection) => connection,
            None => {
                Box::pin(Connection::new(backend.connect(&caller.proxy, Source::Pool).await?)).await.ok()?
            }
        };
        Some(Checkout { connection, backend, caller: Arc::clone(caller), client: client.clone() })
    }

    /// Sends a request. The error contains the request if none of it was written.
    pub(super) async fn send(
        &mut self,
        mut request: Request<RequestBody>,
    ) -> Result<Response<Incoming>, Box<TrySendError<Request<RequestBody>>>> {
        request.body_mut().sending = Some(self.connection.sending.hold());
        let mut response = pin!(self.connection.sender.try_send_request(request));
        let response = poll_fn(|context| {
            self.drive(context);
            response.as_mut().poll(context)
        });
        response.await.map_err(|error| {
            // An instance that closes every new connection would otherwise be retried in a busy loop.
            if self.connection.idle_since.is_none() && error.message().is_some() {
                self.backend.back_off(Duration::ZERO);
            }
            Box::new(error)
        })
    }

    /// Performs the connection's I/O. A client that has left looks like one that has only finished sending, so the
    /// instance gets the same half-close, and decides.
    pub(super) fn drive(&mut self, context: &mut Context<'_>) {
        self.connection.driver.poll(context);
        if !self.is_half_closed() && self.connection.sending.get() == 0 && self.client.has_ended(context) {
            self.connection.half_close.store(true, Ordering::Relaxed);
            self.connection.driver.poll(context);
        }
    }

    pub(super) fn is_half_closed(&self) -> bool {
        self.connection.half_close.load(Ordering::Relaxed)
    }

    pub(super) async fn drive_until<T>(&mut self, future: impl Future<Output = T>) -> T {
        self.connection.driver.run_until(future).await
    }

    pub(super) fn lease(&self) -> &Lease {
        &self.connection.lease
    }

    /// Returns the connection to its pool once the exchange has finished. An upload can outlast its response.
    pub(super) fn release(mut self) {
        if self.is_half_closed() {
            return;
        }
        if self.connection.sender.is_ready() {
            self.put_back();
        } else if !self.connection.sender.is_closed() {
            Arc::clone(&self.caller.proxy).spawn_connection(async move {
                let Connection { sender, driver, .. } = &mut self.connection;
                if driver.run_until(sender.ready()).await.is_ok() {
                    self.put_back();
                }
            });
        }
    }

    fn put_back(self) {
        let Checkout { mut connection, backend, caller, client: _ } = self;
        connection.idle_since = Some(Instant::now());
        let mut idle = backend.pool.lock();
        if idle.connections.len() < IDLE_MAX {
            idle.connections.push(connection);
        }
        if !idle.has_sweeper {
            idle.has_sweeper = true;
            caller.proxy.spawn_connection(sweep(Arc::clone(&caller.proxy), Arc::clone(&backend)));
        }
    }
}
