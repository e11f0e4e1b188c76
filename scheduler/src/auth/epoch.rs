//! Middleware that reads the signed epoch from each request and adds the server's own to each response. It runs before
//! authentication: a signed epoch is self-authenticating, and a server from before a restore does not know newer tokens.

use std::sync::Arc;
use std::task::{Context, Poll};

use berth_proto::bearer::EPOCH_HEADER;
use berth_proto::convert::status::{detail, to_status};
use berth_proto::v1::ErrorCode;
use berth_tls::Keys;
use futures_util::TryFutureExt;
use futures_util::future::{BoxFuture, Either, ready};
use http::HeaderValue;
use tower_layer::Layer;
use tower_service::Service;

#[derive(Debug, Clone)]
pub struct EpochLayer {
    keys: Option<Arc<Keys>>,
    own: Option<HeaderValue>,
}

/// A service behind an [`EpochLayer`].
#[derive(Debug, Clone)]
pub struct EpochService<S> {
    layer: EpochLayer,
    inner: S,
}

impl EpochLayer {
    pub fn new(keys: Option<Arc<Keys>>) -> EpochLayer {
        let own = keys.as_deref().and_then(Keys::statement);
        let own = own.map(|statement| statement.to_string().parse().expect("a statement is plain ASCII"));
        EpochLayer { keys, own }
    }
}

impl<S> Layer<S> for EpochLayer {
    type Service = EpochService<S>;

    fn layer(&self, inner: S) -> EpochService<S> {
        EpochService { layer: self.clone(), inner }
    }
}

impl<S, B, R> Service<http::Request<B>> for EpochService<S>
where
    S: Service<http::Request<B>, Response = http::Response<R>>,
    S::Future: Send + 'static,
    S::Error: Send + 'static,
    R: Default + Send + 'static,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = Either<S::Future, BoxFuture<'static, Result<S::Response, S::Error>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<B>) -> Self::Future {
        if let Some(keys) = &self.layer.keys {
            if let Some(said) = request.headers().get(EPOCH_HEADER).and_then(|said| said.to_str().ok()) {
                keys.hear(said);
            }
            if keys.replaced_by().is_some() {
                // With this code, the caller asks another server.
                let why = detail(
                    ErrorCode::NoLeader,
                    "this server is from before the cluster was restored, and stops",
                );
                return Either::Right(Box::pin(ready(Ok(to_status(&why).into_http()))));
            }
        }
        let answer = self.inner.call(request);
        let Some(own) = self.layer.own.clone() else { return Either::Left(answer) };
        Either::Right(Box::pin(answer.map_ok(|mut answer| {
            answer.headers_mut().insert(EPOCH_HEADER, own);
            answer
        })))
    }
}
