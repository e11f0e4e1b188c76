//! Middleware that proxies local users' requests to the leader when only the leader can serve them. This server
//! authenticates those users by its Unix socket, which a leader on another host cannot do.

use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};

use berth_tls::{Connector, Dialer};
use tonic::Status;
use tonic::body::Body;
use tonic::transport::{Channel, Endpoint};
use tower_layer::Layer;
use tower_service::Service;

use super::identify::{ACTOR_HEADER, name_of};
use super::{Peer, relayed};
use crate::raft_log::Log;

/// What only the leader knows or does.
const OF_LEADER: &[&str] = &[
    "/berth.v1.Logs/Read",
    "/berth.v1.Visits/Exec",
    "/berth.v1.Visits/ReadFiles",
    "/berth.v1.Visits/Usage",
    "/berth.v1.Recovery/TransferLeader",
    "/berth.v1.Operator/Members",
    "/berth.v1.Operator/AddMember",
    "/berth.v1.Operator/RemoveMember",
    "/berth.v1.Operator/Close",
    "/berth.v1.Entry/JoinNode",
    "/berth.v1.Entry/JoinServer",
    "/berth.agent.v1.Agents/Session",
    "/berth.agent.v1.Agents/Logs",
    "/berth.agent.v1.Agents/Visit",
    "/berth.agent.v1.Agents/Secrets",
];

/// Adds the way to the leader to all services.
#[derive(Debug, Clone)]
pub struct LeaderProxyLayer(Arc<Way>);

#[derive(Debug)]
struct Way {
    log: Log,
    dialer: Dialer,
    /// The last leader and the connection to it.
    leader: Mutex<Option<(String, Channel)>>,
}

impl LeaderProxyLayer {
    /// `dialer` shows other servers who this one is.
    pub fn new(log: Log, dialer: Dialer) -> LeaderProxyLayer {
        LeaderProxyLayer(Arc::new(Way { log, dialer, leader: Mutex::default() }))
    }
}

impl Way {
    /// The connection to the leader; `None` if this member leads or knows none.
    async fn leader(&self) -> Option<Channel> {
        let address = self.log.leader_address().await;
        if self.log.leads() || address.is_empty() {
            return None;
        }
        let mut known = self.leader.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((at, channel)) = &*known
            && *at == address
        {
            return Some(channel.clone());
        }
        let endpoint = Endpoint::from_shared(format!("http://{address}")).ok()?;
        let channel = endpoint.connect_with_connector_lazy(Connector(self.dialer.clone()));
        *known = Some((address, channel.clone()));
        Some(channel)
    }
}

impl<S> Layer<S> for LeaderProxyLayer {
    type Service = LeaderProxy<S>;

    fn layer(&self, inner: S) -> LeaderProxy<S> {
        LeaderProxy { way: Arc::clone(&self.0), inner }
    }
}

/// A service behind a [`LeaderProxyLayer`].
#[derive(Debug, Clone)]
pub struct LeaderProxy<S> {
    way: Arc<Way>,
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
        if self.way.log.leads() || !OF_LEADER.contains(&request.uri().path()) {
            return Box::pin(self.inner.call(request));
        }
        relayed::drop_false_claim(request.headers_mut(), &Peer::Local { user });
        // The leader records the user, not this server.
        if let Ok(name) = name_of(user).parse() {
            request.headers_mut().insert(ACTOR_HEADER, name);
        }
        let (way, mut inner) = (Arc::clone(&self.way), self.inner.clone());
        Box::pin(async move {
            let Some(mut leader) = way.leader().await else { return inner.call(request).await };
            let answer = async {
                std::future::poll_fn(|context| leader.poll_ready(context)).await?;
                leader.call(request).await
            };
            Ok(answer.await.unwrap_or_else(|error| Status::from_error(Box::new(error)).into_http()))
        })
    }
}
