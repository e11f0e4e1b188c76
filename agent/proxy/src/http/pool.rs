//! Keep-alive connections to one backend.
//!
//! A connection has no task of its own: the request that uses it polls it, so a request stays on one thread.

use std::fmt;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Waker};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{Either, Empty};
use hyper::body::Incoming;
use hyper::client::conn::{TrySendError, http1};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use tokio::time::{Instant, sleep};

use super::BUFFER_BYTES_MAX;
use crate::balancer::{Backend, Lease, Upstream};
use crate::frontend::Caller;
use crate::server::Proxy;

/// Shorter than the keep-alive timeouts of common servers (Gunicorn's is 2 s), because a POST that crosses the
/// server's FIN cannot be retried.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// Further idle connections are closed.
const IDLE_MAX: usize = 256;
/// Also the longest that an idle connection delays a drain.
const SWEEP_INTERVAL: Duration = Duration::from_millis(50);

pub(super) type RequestBody = Either<Incoming, Empty<Bytes>>;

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
    /// `None` until the first response has ended.
    idle_since: Option<Instant>,
}

impl Connection {
    async fn new(Upstream { stream, lease }: Upstream) -> hyper::Result<Connection> {
        let mut builder = http1::Builder::new();
        builder.max_buf_size(BUFFER_BYTES_MAX).title_case_headers(true).writev(false);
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
        Ok(Connection { sender, driver, lease, idle_since: None })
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
}

impl Checkout {
    pub(super) async fn open(caller: &Arc<Caller>, backend: Arc<Backend>) -> Option<Checkout> {
        let idle = backend.pool.lock().connections.pop();
        let connection = match idle.filter(Connection::is_reusable) {
            Some(connection) => connection,
            // Callers share the connection, so it has the address of none.
            None => Box::pin(Connection::new(backend.connect(&caller.proxy, None).await?)).await.ok()?,
        };
        Some(Checkout { connection, backend, caller: Arc::clone(caller) })
    }

    /// Sends a request. The error contains the request if none of it was written.
    pub(super) async fn send(
        &mut self,
        request: Request<RequestBody>,
    ) -> Result<Response<Incoming>, Box<TrySendError<Request<RequestBody>>>> {
        let Connection { sender, driver, idle_since, .. } = &mut self.connection;
        driver.run_until(sender.try_send_request(request)).await.map_err(|error| {
            // An instance that closes every new connection would otherwise be retried in a busy loop.
            if idle_since.is_none() && error.message().is_some() {
                self.backend.back_off(Duration::ZERO);
            }
            Box::new(error)
        })
    }

    pub(super) fn drive(&mut self, context: &mut Context<'_>) {
        self.connection.driver.poll(context);
    }

    pub(super) async fn drive_until<T>(&mut self, future: impl Future<Output = T>) -> T {
        self.connection.driver.run_until(future).await
    }

    pub(super) fn lease(&self) -> &Lease {
        &self.connection.lease
    }

    /// Returns the connection to its pool once the exchange has finished. An upload can outlast its response.
    pub(super) fn release(mut self) {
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
        let Checkout { mut connection, backend, caller } = self;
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
