//! The protocol between proxies. After the TLS handshake, the caller sends a [`Hello`] that asks for one of two things:
//!
//! - A tunnel. The reply is a `Result<(), Refusal>`, after which the connection carries the task's bytes.
//! - A [link](crate::link). The receiver sends a [`Heartbeat`] every second, and whenever one of its tasks starts to drain or changes its health.
//!
//! Each node has its own service proxy, and the *peers* are those of the other nodes. A proxy opens a tunnel
//! to reach a task on a peer's node. It keeps a link open to learn which of those tasks can take traffic,
//! without depending on the servers. The routing table lists the peers, with the oldest valid certificate of
//! each and the tenants that it may call.

pub(crate) mod client;

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use berth_listener::Connection;
use berth_tls::{Certificate, Identity};
use serde::{Deserialize, Serialize};
use socket2::SockRef;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_util::either::Either;

use crate::frame;
use crate::limits::{Origin, Permit, PortId};
use crate::local::Refusal;
use crate::memory::SocketId;
use crate::shared::Proxy;
use crate::socket::{self, Stream};
use crate::source::Source;
use crate::table::{AttemptId, is_granted};
use crate::target::Target;

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
const HELLO_BYTES_MAX: u32 = 4 << 10;

#[derive(Debug, Serialize, Deserialize)]
struct Hello {
    #[serde(rename = "node")]
    node: String,
    purpose: Purpose,
}

#[derive(Debug, Serialize, Deserialize)]
enum Purpose {
    #[serde(rename = "Tunnel")]
    Tunnel {
        #[serde(rename = "target")]
        target: Target,
        #[serde(rename = "source")]
        source: Source,
    },
    Link,
}

/// The state of a node's tasks that have ports.
#[derive(Debug, Serialize, Deserialize)]
struct Heartbeat {
    #[serde(rename = "serving")]
    serving: BTreeSet<AttemptId>,
    draining: BTreeSet<AttemptId>,
    #[serde(rename = "unready")]
    unready: BTreeSet<AttemptId>,
}

/// The node at the other end of a connection.
#[derive(Debug)]
struct Remote {
    node: String,
    /// `None` in a cluster without TLS.
    serial: Option<u64>,
}

impl Remote {
    /// Checks that the other end is `node`, and that this is a peer.
    fn authenticate(proxy: &Proxy, node: String, certificate: Option<Certificate>) -> io::Result<Remote> {
        let mut serial = None;
        if let Some(Certificate { identity, claims, .. }) = certificate {
            serial = (proxy.read_serial)(&claims);
            let names_node = matches!(identity, Identity::Node(name) if name == node);
            if serial.is_none() || !names_node {
                return Err(io::Error::other(format!("the certificate does not belong to node {node:?}")));
            }
        }

        let remote = Remote { node, serial };
        remote.check(proxy)?;
        Ok(remote)
    }

    /// Checks that the routing table lists this node as a peer, and that its certificate is not revoked. Open
    /// connections repeat the check, so that removing a node also cuts them.
    fn check(&self, proxy: &Proxy) -> io::Result<()> {
        if self.node != proxy.config.node
            && let Some(peer) = proxy.routes.load().table.peers.get(&self.node)
            && self.serial.is_none_or(|serial| serial >= peer.min_serial)
        {
            return Ok(());
        }

        Err(io::Error::other(format!("node {:?} is unknown or its certificate is revoked", self.node)))
    }

    /// Returns true if this peer may open tunnels to the tasks of the target's tenant.
    fn may_call(&self, proxy: &Proxy, target: &Target) -> bool {
        let routes = proxy.routes.load();
        let Some(peer) = routes.table.peers.get(&self.node) else { return false };
        is_granted(peer.tenants.as_ref(), &target.tenant)
    }
}

async fn dial(proxy: &Proxy, node: &str, purpose: Purpose) -> io::Result<(Stream, Remote)> {
    let address = proxy.routes.load().table.peers.get(node).and_then(|peer| peer.address);
    let address = address.ok_or_else(|| io::Error::other("the node has no proxy address"))?;

    let plain = TcpStream::connect(address).await?;
    socket::configure(&SockRef::from(&plain))?;
    if let Purpose::Tunnel { target, .. } = &purpose {
        proxy.memory.charge(SocketId::of(&plain), &target.tenant);
    }

    let (mut stream, certificate) = match proxy.tls.load_full() {
        Some(tls) => tls.connect(plain).await.map(|(stream, peer)| (Either::Right(stream), Some(peer)))?,
        None => (Either::Left(plain), None),
    };
    let remote = Remote::authenticate(proxy, node.to_owned(), certificate)?;

    frame::write(&mut stream, &Hello { node: proxy.config.node.clone(), purpose }).await?;
    Ok((stream, remote))
}

/// Serves a connection to the peer port. `connection` is its place in the listener's connection limiter.
pub(crate) async fn serve(proxy: Arc<Proxy>, stream: TcpStream, connection: Connection) {
    let socket = SocketId::of(&stream);
    let (stream, remote, purpose) = match connection.run(Box::pin(greet(&proxy, stream))).await {
        Some(Ok(greeted)) => greeted,
        Some(Err(error)) => return connection.reject(&error),
        None => return,
    };

    let served = match purpose {
        Purpose::Tunnel { target, source } => {
            // From here on, the tenant's limit applies.
            drop(connection);
            if remote.may_call(&proxy, &target) {
                proxy.memory.charge(socket, &target.tenant);
            }
            serve_tunnel(&proxy, stream, &remote, &target, source).await
        }
        Purpose::Link => {
            connection.authenticate(Some(&remote.node));
            let link = proxy.replaced.run_until_cancelled(serve_link(&proxy, stream, &remote));
            connection.run(link).await.flatten().unwrap_or(Ok(()))
        }
    };
    if let Err(error) = served {
        tracing::debug!(node = remote.node, %error, "a connection from a peer failed");
    }
}

/// Completes the TLS handshake, reads the caller's [`Hello`] and authenticates it.
async fn greet(proxy: &Proxy, plain: TcpStream) -> io::Result<(Stream, Remote, Purpose)> {
    let (mut stream, certificate) = match proxy.tls.load_full() {
        Some(tls) => tls.accept(plain).await.map(|(stream, peer)| (Either::Right(stream), Some(peer)))?,
        None => (Either::Left(plain), None),
    };

    let Hello { node, purpose } = frame::read(&mut stream, HELLO_BYTES_MAX).await?;
    let remote = Remote::authenticate(proxy, node, certificate)?;
    Ok((stream, remote, purpose))
}

async fn serve_tunnel(
    proxy: &Proxy,
    mut stream: Stream,
    remote: &Remote,
    target: &Target,
    source: Source,
) -> io::Result<()> {
    let opened: Result<(Permit, _), Refusal> = async {
        if !remote.may_call(proxy, target) {
            return Err(Refusal::Unknown);
        }
        // The caller's routing table may be stale, and name a service leader that has since been replaced.
        if proxy.routes.load().is_deposed(target) {
            return Err(Refusal::Deposed);
        }

        let port = PortId::Task(target.attempt, target.port.clone());
        let permit =
            proxy.limits.admit_to(&target.tenant, Origin::Peer, port, source).ok_or(Refusal::Limit)?;
        Ok((permit, proxy.tasks.connect(target, source).await?))
    }
    .await;

    // Tell the caller whether the tunnel is open, or why it is refused.
    frame::write(&mut stream, &opened.as_ref().map(|_| ())).await?;
    let Ok((_permit, (task, _hold))) = opened else { return Ok(()) };

    proxy.memory.charge(SocketId::of(&task), &target.tenant);

    // Cut the tunnel if the peer is revoked, or if the task was called as a leader and no longer is one.
    let revoked = proxy.wait_for_routes(|routes| remote.check(proxy).is_err() || routes.is_deposed(target));
    socket::relay(stream, Either::Left(task), revoked).await;
    Ok(())
}

async fn serve_link(proxy: &Proxy, mut stream: Stream, remote: &Remote) -> io::Result<()> {
    let mut draining = proxy.tasks.watch_draining();
    loop {
        remote.check(proxy)?;

        let current = draining.borrow_and_update().clone();
        let heartbeat =
            Heartbeat { serving: proxy.tasks.serving(), draining: current, unready: proxy.tasks.unready() };
        frame::write(&mut stream, &heartbeat).await?;

        // A change cuts the wait for the next heartbeat short.
        let _ = timeout(HEARTBEAT_INTERVAL, draining.changed()).await;
    }
}
