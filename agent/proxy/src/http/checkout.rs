//! Takes a connection from a backend's pool for one request, and returns it afterwards.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Context;
use std::time::Duration;

use hyper::body::Incoming;
use hyper::client::conn::TrySendError;
use hyper::{Request, Response};
use tokio::time::sleep;

use super::transport::ClientSocket;
use crate::backend::Backend;
use crate::balancer::{self, Caller};
use crate::pool::Connection;
use crate::pool::body::RequestBody;
use crate::shared::Proxy;
use crate::source::Source;
use crate::upstream::Lease;

/// How often idle connections are checked, and so the longest that one delays a drain.
const SWEEP_INTERVAL: Duration = Duration::from_millis(50);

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
        let connection = match backend.pool.take() {
            Some(connection) => connection,
            None => {
                let upstream = balancer::connect(&caller.proxy, &backend, Source::Pool).await?;
                Box::pin(Connection::new(upstream)).await.ok()?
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
            let is_new_connection = self.connection.idle_since.is_none();
            let is_unsent = error.message().is_some();
            if is_new_connection && is_unsent {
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
        let Checkout { connection, backend, caller, client: _ } = self;
        backend.pool.put(connection, || {
            caller.proxy.spawn_connection(sweep(Arc::clone(&caller.proxy), Arc::clone(&backend)));
        });
    }
}

/// Closes the connections that will not be used again, until the pool is empty.
async fn sweep(proxy: Arc<Proxy>, backend: Arc<Backend>) {
    loop {
        sleep(SWEEP_INTERVAL).await;
        let is_available = backend.is_available(&proxy.tasks) && !proxy.replaced.is_cancelled();
        if !backend.pool.sweep(is_available) {
            return;
        }
    }
}
