//! Middleware that reads the signed cluster epoch from each request and adds the server's own epoch to each
//! response. It runs before authentication, because a server that predates a restore would not recognize
//! newer tokens, but can still verify the epoch's signature.

use std::sync::Arc;
use std::task::{Context, Poll};

use berth_proto::bearer::EPOCH_HEADER;
use berth_proto::convert::status::{detail, to_status};
use berth_proto::v1::ErrorCode;
use berth_tls::Credentials;
use futures_util::TryFutureExt;
use futures_util::future::{BoxFuture, Either, ready};
use http::HeaderValue;
use tower_layer::Layer;
use tower_service::Service;

#[derive(Debug, Clone)]
pub struct EpochLayer {
    keys: Option<Arc<Credentials>>,
    own: Option<HeaderValue>,
}

/// A service behind an [`EpochLayer`].
#[derive(Debug, Clone)]
pub struct EpochService<S> {
    layer: EpochLayer,
    inner: S,
}

impl EpochLayer {
    pub fn new(keys: Option<Arc<Credentials>>) -> EpochLayer {
        let own = keys.as_deref().and_then(Credentials::signed_epoch);
        let own = own.map(|signed_epoch| signed_epoch.to_string().parse().expect("a signed epoch is ASCII"));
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
            if let Some(header) = request.headers().get(EPOCH_HEADER).and_then(|header| header.to_str().ok())
            {
                keys.observe_epoch(header);
            }

            if keys.fenced_by().is_some() {
                // This error code makes the client try another server.
                let error = detail(
                    ErrorCode::NoLeader,
                    "this server predates the cluster's last restore and is shutting down",
                );
                return Either::Right(Box::pin(ready(Ok(to_status(&error).into_http()))));
            }
        }

        let response = self.inner.call(request);
        let Some(own) = self.layer.own.clone() else { return Either::Left(response) };
        Either::Right(Box::pin(response.map_ok(|mut response| {
            response.headers_mut().insert(EPOCH_HEADER, own);
            response
        })))
    }
}
