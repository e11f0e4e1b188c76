//! Tower middleware that wraps each gRPC request in an `api.request` span and logs its status.
//!
//! The span starts with only the method. Later stages record `caller`, `tenant`, `key` (the idempotency key)
//! and `run`. Headers and bodies are never logged.

use std::task::{Context, Poll};
use std::time::Instant;

use futures_util::future::{BoxFuture, Either};
use tonic::{Code, Status};
use tower_layer::Layer;
use tower_service::Service;
use tracing::Instrument as _;
use tracing::field::Empty;

/// Adds the `api.request` span to every service below it.
#[derive(Debug, Clone, Copy)]
pub struct RequestSpanLayer;

impl<S> Layer<S> for RequestSpanLayer {
    type Service = RequestSpanService<S>;

    fn layer(&self, inner: S) -> RequestSpanService<S> {
        RequestSpanService { inner }
    }
}

/// A service behind a [`RequestSpanLayer`].
#[derive(Debug, Clone)]
pub struct RequestSpanService<S> {
    inner: S,
}

impl<S, B, R> Service<http::Request<B>> for RequestSpanService<S>
where
    S: Service<http::Request<B>, Response = http::Response<R>>,
    S::Future: Send + 'static,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = Either<S::Future, BoxFuture<'static, Result<S::Response, S::Error>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<B>) -> Self::Future {
        let span = tracing::debug_span!(
            "api.request",
            method = request.uri().path().trim_start_matches('/'),
            caller = Empty,
            tenant = Empty,
            key = Empty,
            run = Empty
        );

        // With debug logging off, avoid the cost of boxing the future.
        if span.is_disabled() {
            return Either::Left(self.inner.call(request));
        }

        let started = Instant::now();
        let pending = span.in_scope(|| self.inner.call(request));
        let logged = async move {
            let response = pending.await?;
            // An error has its status in the headers. A stream's final status follows later, in the trailers.
            let code = Status::from_header_map(response.headers()).map_or(Code::Ok, |status| status.code());
            tracing::debug!(?code, duration_ms = started.elapsed().as_millis(), "response sent");
            Ok(response)
        };

        Either::Right(Box::pin(logged.instrument(span)))
    }
}
