//! Middleware that authenticates each request, checks the role that its method requires, and records the outcome.
//!
//! It sees only the headers. Whether the caller may access the tenant in the body is checked later by the
//! handler, using the `Access` extension that is added here.
//!
//! It also bounds the memory that strangers can occupy. Until a connection has sent an authenticated request,
//! each of its requests is charged to a budget that the listener keeps. After that, the per-caller limits
//! (*shares*) of an inner layer apply instead. This includes requests to *public* methods, which need no
//! credentials.

use std::sync::Arc;
use std::task::{Context, Poll};

use berth_listener::Connection;
use berth_proto::convert::status::{detail, to_status};
use berth_proto::v1::ErrorCode;
use futures_util::future::BoxFuture;
use http::HeaderMap;
use http::request::Parts;
use tokio::sync::Semaphore;
use tonic::{Code, Status};
use tower_layer::Layer;
use tower_service::Service;

use super::listener::ClientConnection;
use super::rejections::Rejection;
use super::{
    AccessRule, Action, AuthError, Caller, Identify, Peer, Rejections, Role, Source, TokenUse, access_rule,
    check_role, relayed,
};

/// Maximum message size of a service that has a method without authentication. The decoder allocates the size that
/// a message announces before it has arrived.
pub(crate) const PUBLIC_MESSAGE_BYTES_MAX: usize = 16 << 10;
/// The memory charged to an unauthenticated connection for a request that reaches a handler: a message, its headers
/// and a task.
const PUBLIC_REQUEST_BYTES: usize = 2 * PUBLIC_MESSAGE_BYTES_MAX;
/// The memory charged for a rejected request, whose response stays queued if the client does not read it.
const REJECTED_REQUEST_BYTES: usize = 1 << 10;
/// Maximum number of requests with an unknown token that wait for this server to catch up. Further ones are sent to
/// the leader.
const CATCH_UPS_MAX: usize = 64;

/// Guards every public service. Rejects unknown methods and callers with an insufficient role, and adds an
/// [`Access`] extension to all other requests.
#[derive(Debug, Clone)]
pub struct AccessLayer(Arc<Guard>);

#[derive(Debug)]
struct Guard {
    identify: Arc<dyn Identify>,
    rejections: Rejections,
    token_use: TokenUse,
    catch_ups: Semaphore,
}

impl AccessLayer {
    pub fn new(identify: Arc<dyn Identify>, rejections: Rejections, token_use: TokenUse) -> AccessLayer {
        AccessLayer(Arc::new(Guard {
            identify,
            rejections,
            token_use,
            catch_ups: Semaphore::new(CATCH_UPS_MAX),
        }))
    }
}

impl<S> Layer<S> for AccessLayer {
    type Service = AccessService<S>;

    fn layer(&self, inner: S) -> AccessService<S> {
        AccessService { guard: Arc::clone(&self.0), inner }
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
}

/// Tells the shares layer to limit a request to a public method, because the listener's budget no longer
/// applies to its connection. Holds `None` if this request has no valid credentials, but an earlier one had.
#[derive(Debug, Clone)]
pub(crate) struct PublicCaller(pub(crate) Option<Caller>);

/// A service behind an [`AccessLayer`].
#[derive(Debug, Clone)]
pub struct AccessService<S> {
    guard: Arc<Guard>,
    inner: S,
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
    type Future = BoxFuture<'static, Result<S::Response, S::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<B>) -> Self::Future {
        // Keep the instance that `poll_ready` was called on.
        let clone = self.clone();
        let AccessService { guard, mut inner } = std::mem::replace(self, clone);

        Box::pin(async move {
            let (mut parts, body) = request.into_parts();
            let uri = parts.uri.clone();
            let Admission { from, caller, verdict } = guard.admit(&mut parts).await;
            let response = match verdict {
                Ok(()) => inner.call(http::Request::from_parts(parts, body)).await?,
                Err(status) => status.into_http(),
            };

            // Handlers deny requests too. Looking at the response covers all of them.
            if let Some(status) = Status::from_header_map(response.headers())
                && matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied)
            {
                let method = uri.path().trim_start_matches('/');
                let reason = status.message();
                guard.rejections.record(&Rejection { from: &from, caller: caller.as_ref(), method, reason });
            }

            Ok(response)
        })
    }
}

/// The sender of a request, and whether the request may reach its handler.
struct Admission {
    from: String,
    caller: Option<Caller>,
    verdict: Result<(), Status>,
}

impl Guard {
    /// Authenticates a request, checks its role, and adds the extensions that the inner services need.
    async fn admit(&self, parts: &mut Parts) -> Admission {
        let (peer, connection) = match parts.extensions.remove::<ClientConnection>() {
            Some(ClientConnection { peer, connection }) => (peer, Some(connection)),
            None => (Peer::unknown(), None),
        };
        let Source { from, security } = relayed::source(&parts.headers, &peer);
        let rule = access_rule(parts.uri.path());

        let mut caller = self.identify.identify(&parts.headers, peer.clone());
        let may_be_behind = matches!(caller, Err(AuthError::StaleState | AuthError::CutOff));
        if may_be_behind && matches!(rule, Some(AccessRule::Action(_))) {
            caller = self.identify_after_catch_up(&parts.headers, &peer).await;
            if caller == Err(AuthError::StaleState) {
                // This server could not catch up, so the client is told to try the leader. `call` does not
                // record that status as a rejection. Record it here, or tokens could be guessed without
                // leaving a trace.
                let method = parts.uri.path().trim_start_matches('/');
                let reason = "unknown token";
                self.rejections.record(&Rejection { from: &from, caller: None, method, reason });
            }
        }

        let caller = caller.map(|caller| Caller { from: from.clone(), security, ..caller });
        if let Ok(Caller { token: Some(token), .. }) = &caller {
            self.token_use.record(*token);
        }

        let accounted = match &connection {
            Some(connection) => account(connection, caller.as_ref().ok(), rule),
            None => Ok(()),
        };
        let verdict = accounted.and_then(|()| check(parts, rule, &caller));

        if rule == Some(AccessRule::Public) {
            // One authenticated request frees a connection from the listener's budget, so later anonymous
            // requests need another limit. Those from the web gateway are already limited by the gateway's
            // listener.
            let is_unlimited =
                connection.as_ref().is_some_and(Connection::is_authenticated) && !relayed::may_relay(&peer);
            if caller.is_ok() || is_unlimited {
                parts.extensions.insert(PublicCaller(caller.as_ref().ok().cloned()));
            }
        }

        parts.extensions.insert(peer);
        parts.extensions.insert(Source { from: from.clone(), security });
        Admission { from, caller: caller.ok(), verdict }
    }

    /// Identifies a caller whose token could not be checked, because this server may be behind the leader.
    async fn identify_after_catch_up(&self, headers: &HeaderMap, peer: &Peer) -> Result<Caller, AuthError> {
        let permit = self.catch_ups.try_acquire();
        let caught_up = permit.is_ok() && self.identify.catch_up().await;

        match self.identify.identify(headers, peer.clone()) {
            Err(AuthError::StaleState) if caught_up => Err(AuthError::InvalidToken),
            result => result,
        }
    }
}

/// Authenticates the connection if the request is authenticated, and otherwise charges the request to it.
fn account(connection: &Connection, caller: Option<&Caller>, rule: Option<AccessRule>) -> Result<(), Status> {
    if let Some(caller) = caller {
        let subject = (caller.role != Role::Operator).then_some(caller.subject.as_str());
        match caller.scope.top() {
            Some(tenant) => connection.authenticate_tenant(tenant),
            None => connection.authenticate(subject),
        }
        return Ok(());
    }

    let bytes = if rule == Some(AccessRule::Public) { PUBLIC_REQUEST_BYTES } else { REJECTED_REQUEST_BYTES };
    if connection.reserve(bytes) {
        Ok(())
    } else {
        Err(Status::unauthenticated("too many requests on a connection that has not authenticated"))
    }
}

/// Applies the method's access rule, and adds the [`Access`] extension unless the method is public.
fn check(
    parts: &mut Parts,
    rule: Option<AccessRule>,
    caller: &Result<Caller, AuthError>,
) -> Result<(), Status> {
    let action = match rule {
        Some(AccessRule::Public) => return Ok(()),
        Some(AccessRule::Action(action)) => action,
        // Use the standard gRPC status, so that clients of other releases understand it.
        None => return Err(Status::unimplemented(format!("unknown method {}", parts.uri.path()))),
    };

    let caller = caller.as_ref().map_err(|error| to_status(&error.detail()))?;
    check_role(caller, action).map_err(|denied| to_status(&detail(ErrorCode::Denied, denied.to_string())))?;

    parts.extensions.insert(Access { caller: caller.clone(), action });
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use berth_daemon::metrics::Registry;
    use futures_util::future::{Ready, ready};

    use super::*;
    use crate::auth::AllowAll;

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
    async fn call(identify: Arc<dyn Identify>, path: &str) -> Result<Option<Action>, Code> {
        let layer = AccessLayer::new(identify, Rejections::new(&Registry::new()), TokenUse::default());
        let mut service = layer.layer(Echo);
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
            assert_eq!(call(Arc::new(AllowAll), path).await, Err(Code::Unimplemented), "{path}");
        }
    }

    #[tokio::test]
    async fn rejects_insufficient_role() {
        let denied = Err(Code::PermissionDenied);
        assert_eq!(call(Arc::new(Viewers), "/berth.v1.Jobs/List").await, Ok(Some(Action::Read)));
        assert_eq!(call(Arc::new(Viewers), "/berth.v1.Jobs/Submit").await, denied);
        assert_eq!(call(Arc::new(Viewers), "/berth.agent.v1.Agents/Session").await, denied);
    }
}
