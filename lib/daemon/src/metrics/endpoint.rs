//! The HTTP server for `/metrics` and `/health`.

use std::fmt::Write as _;
use std::io;
use std::net::SocketAddr;

use axum::Router;
use axum::extract::State;
use axum::http::{HeaderValue, StatusCode, header};
use axum::middleware::map_response;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use berth_listener::{Guarded, Limiter, Limits, Source};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;

use super::{Health, Registry};
use crate::listen;

/// The content type of OpenMetrics text.
const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// Maximum number of connections. None of them is authenticated, and each can hold one response in memory.
pub(super) const CONNECTIONS_MAX: usize = 64;

/// An error from the running endpoint.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("the metrics listener failed")]
    Serve(#[source] io::Error),
}

/// A bound listener that starts serving when [`Endpoint::run`] is called.
#[derive(Debug)]
pub struct Endpoint {
    listener: TcpListener,
    registry: Registry,
    health: Health,
}

impl Endpoint {
    /// Binds the listener and returns the endpoint with its local address.
    ///
    /// # Errors
    /// See [`listen::bind`].
    pub async fn bind(
        address: SocketAddr,
        insecure: bool,
        registry: Registry,
        health: Health,
    ) -> Result<(Self, SocketAddr), listen::Error> {
        let (listener, local) = listen::bind("metrics", address, insecure).await?;
        Ok((Self { listener, registry, health }, local))
    }

    /// Serves until `shutdown` is cancelled.
    ///
    /// # Errors
    /// Fails if the listener does.
    pub async fn run(self, shutdown: CancellationToken) -> Result<(), Error> {
        let router = Router::new()
            .route("/metrics", get(metrics).with_state(self.registry))
            .route("/health", get(health).with_state(self.health))
            .layer(map_response(close_connection));
        let limiter =
            Limiter::new("metrics", Limits { unauthenticated: CONNECTIONS_MAX, ..Limits::default() });
        axum::serve(LimitedListener { listener: self.listener, limiter }, router)
            .with_graceful_shutdown(shutdown.cancelled_owned())
            .await
            .map_err(Error::Serve)
    }
}

struct LimitedListener {
    listener: TcpListener,
    limiter: Limiter,
}

impl axum::serve::Listener for LimitedListener {
    type Io = Guarded<TcpStream>;
    type Addr = Source;

    async fn accept(&mut self) -> (Guarded<TcpStream>, Source) {
        let (stream, connection) = self.limiter.accept(&self.listener).await;
        (connection.guard(stream), connection.source())
    }

    fn local_addr(&self) -> io::Result<Source> {
        Ok(self.listener.local_addr()?.ip().into())
    }
}

/// Disables keep-alive, because a reused connection could reach its time limit in the middle of a scrape.
async fn close_connection(mut response: Response) -> Response {
    response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    response
}

async fn metrics(State(registry): State<Registry>) -> impl IntoResponse {
    ([(header::CONTENT_TYPE, OPEN_METRICS)], registry.encode())
}

/// Responds with 200 if the process is ready and 503 otherwise. The body has one line per component.
async fn health(State(health): State<Health>) -> impl IntoResponse {
    let ready = health.is_ready();
    let mut text = String::from(if ready { "ready\n" } else { "not ready\n" });
    for (component, status) in health.components() {
        writeln!(text, "{component}: {status}").expect("writing to a String cannot fail");
    }
    (if ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }, text)
}
