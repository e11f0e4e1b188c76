//! Relays a task's connections to the servers, which the firewall keeps it from reaching directly
//! (`docs/design/services.md#the-api-relay`).
//!
//! TLS stays end to end, so the servers see a remote client that has none of the node's credentials. Plaintext is
//! refused, because a server on this host would take it for a private connection on loopback.

use std::net::SocketAddrV4;
use std::sync::Arc;
use std::time::Duration;

use socket2::SockRef;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::either::Either;

use crate::limits::Origin;
use crate::memory::SocketId;
use crate::shared::Proxy;
use crate::socket;
use crate::table::{ApiRelay, Task};

/// The content type of the record that starts a handshake (RFC 8446, section 5.1).
const TLS_HANDSHAKE: u8 = 0x16;
/// How long a task may take to start its handshake, and then the servers to accept a connection.
const SETUP_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a server has to accept a connection before the next one is tried too (RFC 8305, section 5).
const CONNECT_DELAY: Duration = Duration::from_millis(250);

impl ApiRelay {
    /// Returns the servers in the order in which to try them, or `None` if `to` is not an address of the relay.
    pub(crate) fn servers_for(&self, to: SocketAddrV4) -> Option<Vec<String>> {
        let position = self.addresses.iter().position(|address| *address == to)?;
        let mut servers = self.servers.clone();
        servers.rotate_left(position % self.servers.len().max(1));
        Some(servers)
    }
}

/// Starts relaying a connection from `task` to the first of `servers` that accepts it.
pub(crate) fn accept(proxy: &Arc<Proxy>, stream: TcpStream, task: Arc<Task>, servers: Vec<String>) {
    let Some(permit) = proxy.limits.admit(&task.tenant, Origin::Api) else { return socket::reset(stream) };

    let memory = Arc::clone(&proxy.memory);
    proxy.spawn_connection(async move {
        let _permit = permit;
        if !starts_tls(&stream).await {
            tracing::debug!(attempt = task.attempt.0, "rejecting a connection to the API without TLS");
            return socket::reset(stream);
        }

        let Ok(Some(server)) = timeout(SETUP_TIMEOUT, connect(servers)).await else {
            tracing::debug!(attempt = task.attempt.0, "cannot connect a task to any server");
            return socket::reset(stream);
        };
        memory.charge(SocketId::of(&server), &task.tenant);
        socket::relay(Either::Left(stream), Either::Left(server), std::future::pending()).await;
    });
}

async fn starts_tls(stream: &TcpStream) -> bool {
    let mut first = [0];
    let peeked = timeout(SETUP_TIMEOUT, stream.peek(&mut first)).await;
    matches!(peeked, Ok(Ok(1))) && first == [TLS_HANDSHAKE]
}

async fn connect(servers: Vec<String>) -> Option<TcpStream> {
    let mut attempts = JoinSet::new();
    for server in servers {
        attempts.spawn(connect_to(server));
        if let Ok(Some(Ok(Some(stream)))) = timeout(CONNECT_DELAY, attempts.join_next()).await {
            return Some(stream);
        }
    }

    while let Some(attempt) = attempts.join_next().await {
        if let Ok(Some(stream)) = attempt {
            return Some(stream);
        }
    }
    None
}

async fn connect_to(server: String) -> Option<TcpStream> {
    let stream = TcpStream::connect(server).await.ok()?;
    socket::configure(&SockRef::from(&stream)).ok()?;
    Some(stream)
}
