//! Middleware that proxies local users' requests to the leader when only the leader can serve them. Local
//! users are authenticated through this server's Unix socket, so they cannot call a leader on another host
//! directly.

use std::convert::Infallible;
use std::error::Error;
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use berth_proto::convert::status::{detail, to_status};
use berth_proto::v1::ErrorCode;
use berth_tls::{Connector, Dialer};
use tonic::body::Body;
use tonic::transport::{Channel, Endpoint};
use tonic::{ConnectError, Status};
use tower_layer::Layer;
use tower_service::Service;

use super::identify::{ACTOR_HEADER, user_name};
use super::{Peer, relayed};
use crate::raft_log::Log;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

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
    "/berth.v1.Operator/AddMember",
    "/berth.v1.Operator/RemoveMember",
    "/berth.v1.Operator/SwitchOver",
    "/berth.v1.Operator/RequireAuth",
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
    /// The cached address of the leader and the channel to it.
    leader: Mutex<Option<(String, Channel)>>,
}

impl LeaderProxyLayer {
    /// Creates the layer. `dialer` authenticates this server to its peers.
    pub fn new(log: Log, dialer: Dialer) -> LeaderProxyLayer {
        LeaderProxyLayer(Arc::new(Upstream { log, dialer, leader: Mutex::default() }))
    }
}

impl Upstream {
    /// Returns a channel to the leader, or `None` if this member is the leader or no leader is known.
    async fn leader(&self) -> Option<Channel> {
        let address = self.log.leader_address().await;
        if self.log.manages_membership() || address.is_empty() {
            return None;
        }
        let mut cached = self.leader.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((at, channel)) = &*cached
            && *at == address
        {
            return Some(channel.clone());
        }
        let endpoint =
            Endpoint::from_shared(format!("http://{address}")).ok()?.connect_timeout(CONNECT_TIMEOUT);
        let channel = endpoint.connect_with_connector_lazy(Connector(self.dialer.clone()));
        *cached = Some((address, channel.clone()));
        Some(channel)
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
        let user = match request.extensions().get::<Peer>() {
            Some(Peer::Local { user }) => Some(*user),
            Some(Peer::Remote(_)) | None => None,
        };
        let Some(user) = user else { return Box::pin(self.inner.call(request)) };
        if self.upstream.log.manages_membership() || !LEADER_METHODS.contains(&request.uri().path()) {
            return Box::pin(self.inner.call(request));
        }
        relayed::strip_untrusted_header(request.headers_mut(), &Peer::Local { user });
        // Pass on the user's name, so that the leader attributes the request to the user rather than to this
        // server.
        if let Ok(name) = user_name(user).parse() {
            request.headers_mut().insert(ACTOR_HEADER, name);
        }
        let upstream = Arc::clone(&self.upstream);
        let mut inner = self.inner.clone();
        Box::pin(async move {
            let Some(leader) = upstream.leader().await else { return inner.call(request).await };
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
    response.await.unwrap_or_else(|error| connection_failure(&error).into_http())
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
