//! Middleware that authenticates each request and checks the role that its method requires.

use std::sync::Arc;
use std::task::{Context, Poll};

use berth_proto::convert::status::{detail, to_status};
use berth_proto::v1::ErrorCode;
use futures_util::future::{BoxFuture, Either, ready};
use tonic::Status;
use tower_layer::Layer;
use tower_service::Service;

use super::{
    AccessRule, Action, AuthError, Caller, Denied, Grant, Identify, Peer, Resource, access_rule, authorize,
    check_role, relayed,
};

/// Guards every public service. Rejects unknown methods and callers with an insufficient role, and adds an
/// [`Access`] extension to all other requests.
#[derive(Debug, Clone)]
pub struct AccessLayer {
    identify: Arc<dyn Identify>,
}

impl AccessLayer {
    pub fn new(identify: Arc<dyn Identify>) -> AccessLayer {
        AccessLayer { identify }
    }
}

impl<S> Layer<S> for AccessLayer {
    type Service = AccessService<S>;

    fn layer(&self, inner: S) -> AccessService<S> {
        AccessService { identify: Arc::clone(&self.identify), inner }
    }
}

/// The caller and the action of a request. Only [`AccessLayer`] adds this to a request's extensions.
#[derive(Debug, Clone)]
pub struct Access {
    caller: Caller,
    action: Action,
}

impl Access {
    pub(crate) fn caller(&self) -> &Caller {
        &self.caller
    }

    pub(crate) fn action(&self) -> Action {
        self.action
    }

    /// Checks whether the caller may perform the request's action on a resource.
    ///
    /// # Errors
    /// See [`authorize`].
    pub fn authorize(&self, resource: Resource<'_>) -> Result<Grant, Denied> {
        authorize(&self.caller, self.action, resource)
    }
}

/// A service behind an [`AccessLayer`].
#[derive(Debug, Clone)]
pub struct AccessService<S> {
    identify: Arc<dyn Identify>,
    inner: S,
}

impl<S> AccessService<S> {
    /// Authenticates a request and checks its role. Returns `None` for a public method.
    fn access<B>(&self, request: &http::Request<B>) -> Result<Option<Access>, Rejection> {
        let path = request.uri().path();
        let action = match access_rule(path) {
            Some(AccessRule::Public) => return Ok(None),
            Some(AccessRule::Action(action)) => action,
            // Use the standard gRPC status, so that clients of other releases understand it.
            None => return Err(Rejection::new(Status::unimplemented(format!("unknown method {path}")))),
        };
        let from = request.extensions().get::<Peer>().cloned().unwrap_or_else(Peer::unknown);
        let (address, security) = relayed::source(request.headers(), &from);
        let caller = self.identify.identify(request.headers(), from);
        let caller = caller.map_err(|error| Rejection {
            status: to_status(&error.detail()),
            stale: error == AuthError::StaleState,
        })?;
        let caller = Caller { from: address, security, ..caller };
        match check_role(&caller, action) {
            Ok(()) => Ok(Some(Access { caller, action })),
            Err(denied) => Err(Rejection::new(to_status(&detail(ErrorCode::Denied, denied.to_string())))),
        }
    }
}

fn extensions_with(access: Access) -> http::Extensions {
    let mut extensions = http::Extensions::new();
    extensions.insert(access);
    extensions
}

/// The reason why a request does not reach its service.
struct Rejection {
    status: Status,
    /// Whether authentication may succeed once this server has caught up with the leader.
    stale: bool,
}

impl Rejection {
    fn new(status: Status) -> Rejection {
        Rejection { status, stale: false }
    }
}

impl<S, B, R> Service<http::Request<B>> for AccessService<S>
where
    S: Service<http::Request<B>, Response = http::Response<R>> + Clone + Send + 'static,
    S::Future: Send,
    S::Error: Send,
    B: Send + 'static,
    R: Default + Send + 'static,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = Either<S::Future, BoxFuture<'static, Result<S::Response, S::Error>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: http::Request<B>) -> Self::Future {
        match self.access(&request) {
            Ok(access) => {
                request.extensions_mut().extend(access.map(extensions_with).unwrap_or_default());
                Either::Left(self.inner.call(request))
            }
            Err(Rejection { stale: true, .. }) => {
                let mut service = self.clone();
                Either::Right(Box::pin(async move {
                    let caught_up = service.identify.catch_up().await;
                    match service.access(&request) {
                        Ok(access) => {
                            request.extensions_mut().extend(access.map(extensions_with).unwrap_or_default());
                            service.inner.call(request).await
                        }
                        // This server has caught up with the leader and still does not know the token, so the
                        // token is invalid.
                        Err(Rejection { stale: true, .. }) if caught_up => {
                            Ok(to_status(&AuthError::InvalidToken.detail()).into_http())
                        }
                        Err(rejection) => Ok(rejection.status.into_http()),
                    }
                }))
            }
            Err(rejection) => Either::Right(Box::pin(ready(Ok(rejection.status.into_http())))),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use http::HeaderMap;

    use futures_util::future::Ready;

    use super::*;
    use crate::auth::AllowAll;
    use crate::auth::Role;

    /// A service that echoes the request's `Access` extension.
    #[derive(Debug, Clone)]
    struct Echo;

    impl Service<http::Request<()>> for Echo {
        type Response = http::Response<()>;
        type Error = Infallible;
        type Future = Ready<Result<http::Response<()>, Infallible>>;

        fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
            Poll::Ready(Ok(()))
        }

        fn call(&mut self, request: http::Request<()>) -> Self::Future {
            let mut response = http::Response::new(());
            response.extensions_mut().insert(request.extensions().get::<Access>().cloned());
            ready(Ok(response))
        }
    }

    #[derive(Debug)]
    struct Viewers;

    impl Identify for Viewers {
        fn identify(&self, headers: &HeaderMap, from: Peer) -> Result<Caller, AuthError> {
            Ok(Caller { role: Role::Viewer, ..AllowAll.identify(headers, from)? })
        }
    }

    /// Returns the action of an accepted request, or the status code of a rejected one.
    async fn call(identify: Arc<dyn Identify>, path: &str) -> Result<Option<Action>, tonic::Code> {
        let mut service = AccessLayer::new(identify).layer(Echo);
        let request = http::Request::builder().uri(path).body(()).unwrap();
        let response = service.call(request).await.unwrap();
        match Status::from_header_map(response.headers()) {
            Some(status) => Err(status.code()),
            None => {
                let access = response.extensions().get::<Option<Access>>().cloned();
                Ok(access.expect("the service was reached").map(|access| access.action))
            }
        }
    }

    #[tokio::test]
    async fn request_reaches_service_with_its_action() {
        let everyone = || Arc::new(AllowAll);
        assert_eq!(call(everyone(), "/berth.v1.Jobs/Submit").await, Ok(Some(Action::Submit)));
        assert_eq!(call(everyone(), "/berth.v1.Nodes/Remove").await, Ok(Some(Action::Operate)));
        assert_eq!(call(everyone(), "/grpc.health.v1.Health/Check").await, Ok(None));
    }

    #[tokio::test]
    async fn rejects_unknown_methods() {
        for path in ["/berth.v1.Jobs/Steal", "/berth.v2.Jobs/Submit", "/berth.peer.v1.Peers/Forward", "/"] {
            assert_eq!(call(Arc::new(AllowAll), path).await, Err(tonic::Code::Unimplemented), "{path}");
        }
    }

    #[tokio::test]
    async fn rejects_insufficient_role() {
        let denied = Err(tonic::Code::PermissionDenied);
        assert_eq!(call(Arc::new(Viewers), "/berth.v1.Jobs/List").await, Ok(Some(Action::Read)));
        assert_eq!(call(Arc::new(Viewers), "/berth.v1.Jobs/Submit").await, denied);
        assert_eq!(call(Arc::new(Viewers), "/berth.agent.v1.Agents/Session").await, denied);
    }
}
