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
    Action, Caller, Denied, Entry, Grant, Identify, Peer, Resource, Stranger, authorize, check_role, entry,
    relayed,
};

/// Guards every public service. Refuses unknown methods and callers whose role is too low. Adds an [`Access`]
/// to all other requests.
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

/// The caller and the action of a request. Only the layer adds it to a request's extensions.
#[derive(Debug, Clone)]
pub struct Access {
    caller: Caller,
    action: Action,
}

impl Access {
    /// Decides whether the caller may do this to a resource.
    ///
    /// # Errors
    /// Those of [`authorize`].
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
    /// Checks a request; `None` for a method that is open to everyone.
    fn access<B>(&self, request: &http::Request<B>) -> Result<Option<Access>, Refused> {
        let path = request.uri().path();
        let action = match entry(path) {
            Some(Entry::Public) => return Ok(None),
            Some(Entry::Action(action)) => action,
            // The usual answer of a server without the method, so that clients of other releases understand
            // it.
            None => return Err(Refused::of(Status::unimplemented(format!("there is no method {path}")))),
        };
        let from = request.extensions().get::<Peer>().cloned().unwrap_or_else(Peer::unknown);
        let (address, way) = relayed::source(request.headers(), &from);
        let caller = self.identify.identify(request.headers(), from);
        let caller = caller.map_err(|stranger| Refused {
            status: to_status(&stranger.detail()),
            too_early: stranger == Stranger::AskLeader,
        })?;
        let caller = Caller { from: address, way, ..caller };
        match check_role(&caller, action) {
            Ok(()) => Ok(Some(Access { caller, action })),
            Err(denied) => Err(Refused::of(to_status(&detail(ErrorCode::Denied, denied.to_string())))),
        }
    }
}

/// What an admitted request carries.
fn with(access: Access) -> http::Extensions {
    let mut extensions = http::Extensions::new();
    extensions.insert(access);
    extensions
}

/// Why a request does not reach its service.
struct Refused {
    status: Status,
    /// This server may know the caller once it has heard what the leader knows.
    too_early: bool,
}

impl Refused {
    fn of(status: Status) -> Refused {
        Refused { status, too_early: false }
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
                request.extensions_mut().extend(access.map(with).unwrap_or_default());
                Either::Left(self.inner.call(request))
            }
            Err(Refused { too_early: true, .. }) => {
                let mut service = self.clone();
                Either::Right(Box::pin(async move {
                    let caught_up = service.identify.catch_up().await;
                    match service.access(&request) {
                        Ok(access) => {
                            request.extensions_mut().extend(access.map(with).unwrap_or_default());
                            service.inner.call(request).await
                        }
                        // It heard of all tokens, and this is none.
                        Err(Refused { too_early: true, .. }) if caught_up => {
                            Ok(to_status(&Stranger::Token.detail()).into_http())
                        }
                        Err(refused) => Ok(refused.status.into_http()),
                    }
                }))
            }
            Err(refused) => Either::Right(Box::pin(ready(Ok(refused.status.into_http())))),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use http::HeaderMap;

    use futures_util::future::Ready;

    use super::*;
    use crate::auth::Everyone;
    use crate::auth::Role;

    /// Answers every request with the action that the layer found.
    #[derive(Debug, Clone)]
    struct Open;

    impl Service<http::Request<()>> for Open {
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
        fn identify(&self, headers: &HeaderMap, from: Peer) -> Result<Caller, Stranger> {
            Ok(Caller { role: Role::Viewer, ..Everyone.identify(headers, from)? })
        }
    }

    /// The action of an accepted request, or the refusal.
    async fn call(identify: Arc<dyn Identify>, path: &str) -> Result<Option<Action>, tonic::Code> {
        let mut service = AccessLayer::new(identify).layer(Open);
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
    async fn a_method_reaches_its_service_with_its_action() {
        let everyone = || Arc::new(Everyone);
        assert_eq!(call(everyone(), "/berth.v1.Jobs/Submit").await, Ok(Some(Action::Submit)));
        assert_eq!(call(everyone(), "/berth.v1.Nodes/Remove").await, Ok(Some(Action::Operate)));
        assert_eq!(call(everyone(), "/grpc.health.v1.Health/Check").await, Ok(None));
    }

    #[tokio::test]
    async fn what_is_in_no_table_never_reaches_a_service_that_would_answer_it() {
        for path in ["/berth.v1.Jobs/Steal", "/berth.v2.Jobs/Submit", "/berth.peer.v1.Peers/Forward", "/"] {
            assert_eq!(call(Arc::new(Everyone), path).await, Err(tonic::Code::Unimplemented), "{path}");
        }
    }

    #[tokio::test]
    async fn a_role_that_is_too_low_never_reaches_the_service() {
        let denied = Err(tonic::Code::PermissionDenied);
        assert_eq!(call(Arc::new(Viewers), "/berth.v1.Jobs/List").await, Ok(Some(Action::Read)));
        assert_eq!(call(Arc::new(Viewers), "/berth.v1.Jobs/Submit").await, denied);
        assert_eq!(call(Arc::new(Viewers), "/berth.agent.v1.Agents/Session").await, denied);
    }
}
