//! Middleware that proxies a request to the leader when only the leader can serve it, so that a client needs only
//! one server's address. The leader authenticates a remote caller again, by the caller's own token. This server's
//! certificate vouches only for the users of its Unix socket.
//!
//! Ordinary reads and writes work on any server. The methods listed here need something that only the leader
//! has, such as the agents' connections or control of the membership.
//!
//! The proxy connects with this server's certificate, which has the operator role. To keep a remote caller
//! from inheriting that role, its request is marked with `RELAYED_HEADER`, and the leader then ignores the
//! certificate.

use std::convert::Infallible;
use std::error::Error;
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use berth_proto::bearer;
use berth_proto::convert::status::{detail, to_status};
use berth_proto::v1::ErrorCode;
use berth_tls::{Connector, Dialer};
use http::{HeaderMap, HeaderValue};
use http_body_util::BodyExt as _;
use tonic::body::Body;
use tonic::transport::{Channel, Endpoint};
use tonic::{ConnectError, Status};
use tower_layer::Layer;
use tower_service::Service;

use super::identify::{ACTOR_HEADER, user_name};
use super::{Access, Caller, Peer, relayed};
use crate::raft_log::Log;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval and the timeout of the pings that detect an unresponsive leader.
const KEEP_ALIVE: Duration = Duration::from_secs(5);

/// Methods that only the leader can serve.
const LEADER_METHODS: &[&str] = &[
    "/berth.v1.Logs/Read",
    "/berth.v1.Tasks/Exec",
    "/berth.v1.Tasks/ReadFiles",
    "/berth.v1.Tasks/Usage",
    "/berth.v1.Tasks/Scrape",
    "/berth.v1.History/GetTaskUsage",
    "/berth.v1.History/GetServiceUsage",
    "/berth.v1.History/GetNodeUsage",
    "/berth.v1.History/GetTenantUsage",
    "/berth.v1.Recovery/TransferLeader",
    "/berth.v1.Recovery/SetFenceAfter",
    "/berth.v1.Operator/Members",
    "/berth.v1.Operator/SwitchOver",
    "/berth.v1.Operator/RequireAuth",
];

/// Methods of the leader that are proxied only for local users, who cannot call another host. Remote callers are
/// redirected: agents and servers follow the leader, and a server that proxied its own removal could lose the reply.
const LOCAL_LEADER_METHODS: &[&str] = &[
    "/berth.v1.Operator/RemoveMember",
    "/berth.internal.v1.Join/JoinServer",
    "/berth.agent.v1.Agents/Session",
    "/berth.agent.v1.Agents/Logs",
    "/berth.agent.v1.Agents/Inspect",
    "/berth.agent.v1.Agents/Secrets",
];

/// Adds leader proxying to all services.
#[derive(Debug, Clone)]
pub struct LeaderProxyLayer(Arc<Upstream>);

#[derive(Debug)]
struct Upstream {
    log: Log,
    dialer: Dialer,
    /// The cached address of the leader and the channel to it, for [`LOCAL_LEADER_METHODS`].
    leader: Mutex<Option<(String, Channel)>>,
}

impl LeaderProxyLayer {
    /// Creates the layer. `dialer` authenticates this server to its peers.
    pub fn new(log: Log, dialer: Dialer) -> LeaderProxyLayer {
        LeaderProxyLayer(Arc::new(Upstream { log, dialer, leader: Mutex::default() }))
    }
}

impl Upstream {
    /// Returns the headers with which to proxy a request, or `None` if this server must respond itself.
    fn proxy_headers(&self, request: &http::Request<Body>) -> Option<HeaderMap> {
        let path = request.uri().path();
        let peer = request.extensions().get::<Peer>()?;
        let is_local = matches!(peer, Peer::Local { .. });
        let is_proxied = LEADER_METHODS.contains(&path) || (is_local && LOCAL_LEADER_METHODS.contains(&path));
        if !is_proxied || self.log.manages_membership() {
            return None;
        }

        let mut headers = request.headers().clone();
        let Peer::Local { user } = peer else {
            return self.remote_headers(headers, request.extensions().get::<Access>()?.caller());
        };

        relayed::strip_untrusted_header(&mut headers, peer);
        // The leader attributes the request to this user rather than to this server.
        headers.insert(ACTOR_HEADER, HeaderValue::from_bytes(user_name(*user).as_bytes()).ok()?);
        Some(headers)
    }

    /// Marks a remote caller's request as relayed, which denies it the privileges of this server's certificate.
    fn remote_headers(&self, mut headers: HeaderMap, caller: &Caller) -> Option<HeaderMap> {
        // Never relay a request twice. It would loop if two servers each believed the other to be the leader.
        if headers.contains_key(bearer::RELAYED_HEADER) {
            return None;
        }

        if caller.anonymous {
            headers.remove(bearer::HEADER);
            headers.insert(ACTOR_HEADER, HeaderValue::from_str(&caller.subject).ok()?);
        } else if caller.token.is_none() || !self.is_encrypted() {
            // A client certificate cannot be passed on, and a token must not cross the network in plaintext.
            return None;
        }

        headers.insert(bearer::RELAYED_HEADER, HeaderValue::from_str(&caller.from).ok()?);
        Some(headers)
    }

    fn is_encrypted(&self) -> bool {
        match &self.dialer {
            Dialer::Plain => false,
            Dialer::PreferTls(_, allows_plaintext) => !allows_plaintext.load(Ordering::Relaxed),
            Dialer::Encrypted(_) | Dialer::Https(_) => true,
        }
    }

    /// Returns a channel to the leader, or `None` if this member is the leader or no leader is known.
    async fn leader(&self, path: &str) -> Option<Channel> {
        let address = self.log.leader_address().await;
        if self.log.manages_membership() || address.is_empty() {
            return None;
        }

        // Give each of these requests a new connection. On a shared one, a tenant that stopped reading its
        // streams would use up the HTTP/2 flow control window and block all other tenants.
        if LEADER_METHODS.contains(&path) {
            return self.connect(&address);
        }

        let mut cached = self.leader.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((at, channel)) = &*cached
            && *at == address
        {
            return Some(channel.clone());
        }
        let channel = self.connect(&address)?;
        *cached = Some((address, channel.clone()));
        Some(channel)
    }

    fn connect(&self, address: &str) -> Option<Channel> {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .ok()?
            .connect_timeout(CONNECT_TIMEOUT)
            .http2_keep_alive_interval(KEEP_ALIVE)
            .keep_alive_timeout(KEEP_ALIVE)
            .keep_alive_while_idle(true);
        Some(endpoint.connect_with_connector_lazy(Connector(self.dialer.clone())))
    }
}

impl<S> Layer<S> for LeaderProxyLayer {
    type Service = LeaderProxy<S>;

    fn layer(&self, inner: S) -> LeaderProxy<S> {
        LeaderProxy { upstream: Arc::clone(&self.0), inner }
    }
}

/// A service behind a [`LeaderProxyLayer`].
#[derive(Debug, Clone)]
pub struct LeaderProxy<S> {
    upstream: Arc<Upstream>,
    inner: S,
}

impl<S> Service<http::Request<Body>> for LeaderProxy<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible>
        + Clone
        + Send
        + 'static,
    S::Future: Send,
{
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<http::Response<Body>, Infallible>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        let Some(headers) = self.upstream.proxy_headers(&request) else {
            return Box::pin(self.inner.call(request));
        };

        let uri = request.uri().clone();
        let upstream = Arc::clone(&self.upstream);
        let mut inner = self.inner.clone();
        Box::pin(async move {
            let Some(leader) = upstream.leader(uri.path()).await else { return inner.call(request).await };
            *request.headers_mut() = headers;
            Ok(forward(leader, request).await)
        })
    }
}

/// Sends a request to the leader. If the connection fails, the response is an error that clients retry.
async fn forward(mut leader: Channel, request: http::Request<Body>) -> http::Response<Body> {
    let response = async {
        std::future::poll_fn(|context| leader.poll_ready(context)).await?;
        leader.call(request).await
    };
    match response.await {
        Ok(response) => response.map(|body| Body::new(body.map_err(|error| broken_stream(&error)))),
        Err(error) => connection_failure(&error).into_http(),
    }
}

/// Converts a transport error in a response body. The leader's own errors arrive as trailers instead.
fn broken_stream(error: &Status) -> Status {
    let message = format!("the connection to the leader was lost: {}", error.message());
    to_status(&detail(ErrorCode::OutcomeUnknown, message))
}

/// Converts a transport error. Only a failure to connect proves that the leader has not received the request.
fn connection_failure(error: &tonic::transport::Error) -> Status {
    let mut cause: &(dyn Error + 'static) = error;
    let mut failed_to_connect = false;
    while let Some(source) = cause.source() {
        failed_to_connect |= source.is::<ConnectError>();
        cause = source;
    }

    if failed_to_connect {
        return to_status(&detail(ErrorCode::NoLeader, format!("cannot connect to the leader: {cause}")));
    }
    to_status(&detail(ErrorCode::OutcomeUnknown, format!("the leader did not respond: {cause}")))
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use berth_proto::convert::status::from_status;
    use tokio::io::AsyncReadExt;
    use tokio::net::TcpSocket;

    use super::*;

    async fn forwarding_error(leader: SocketAddr) -> ErrorCode {
        let endpoint =
            Endpoint::from_shared(format!("http://{leader}")).unwrap().connect_timeout(CONNECT_TIMEOUT);
        let channel = endpoint.connect_with_connector_lazy(Connector(Dialer::Plain));
        let response = forward(channel, http::Request::new(Body::empty())).await;

        let status = Status::from_header_map(response.headers()).unwrap();
        from_status(&status).unwrap().error()
    }

    #[tokio::test]
    async fn outcome_is_unknown_only_if_the_leader_accepted_the_connection() {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let address = socket.local_addr().unwrap();
        assert_eq!(forwarding_error(address).await, ErrorCode::NoLeader);

        let listener = socket.listen(1).unwrap();
        let hang_up = async {
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                stream.read_u8().await.unwrap();
            }
        };
        tokio::select! {
            error = forwarding_error(address) => assert_eq!(error, ErrorCode::OutcomeUnknown),
            () = hang_up => {}
        }
    }
}
