//! The service proxy's entry point for clients: identifies the caller and the service that it wants.
//!
//! The listeners pass in two kinds of accepted connections:
//!
//! - Redirected: a task on this node has dialed a virtual IP address, which is what the name of a service
//!   resolves to, and the firewall has diverted the connection here. The source address identifies the task,
//!   and with it the tenant whose routes apply.
//! - Published: any client has dialed a port of the host that a service has published.
//!
//! A connection to a service's address or a published port is *balanced* over the service's instances. One to
//! the address of a single instance is *direct*. Each connection needs a permit from the tenant's connection
//! limits, and is refused with a TCP reset.

use std::net::{IpAddr, SocketAddr, SocketAddrV4};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::time::{Instant, timeout_at};
use tokio_util::either::Either;

use crate::backend::{Backend, Location};
use crate::balancer::{self, Caller, WAIT_MAX};
use crate::limits::{Origin, PortId};
use crate::memory::SocketId;
use crate::shared::Proxy;
use crate::source::{Addresses, Source};
use crate::table::{Protocol, Task};
use crate::target::{Destination, Scope, Target};
use crate::upstream::Upstream;
use crate::{api_relay, http, socket};

/// How long a connection waits for its route, which can reach the node after the task has started.
const ROUTE_WAIT_MAX: Duration = Duration::from_secs(2);

/// Starts serving a connection to a virtual IP address. Its source address selects the names that it can see.
pub(crate) fn accept_redirected(proxy: &Arc<Proxy>, stream: TcpStream, from: SocketAddr) {
    let original_destination = socket::original_destination(&stream);
    let IpAddr::V4(address) = from.ip() else { return socket::reset(stream) };
    let Some(SocketAddr::V4(to)) = original_destination else { return socket::reset(stream) };

    let Some(task) = proxy.tasks.owner(address) else {
        tracing::debug!(%from, %to, "rejecting a connection from an unknown address");
        return socket::reset(stream);
    };
    proxy.memory.charge(SocketId::of(&stream), &task.tenant);

    // The built-in service, which is the lock API, is served by this process and needs no route.
    if let Some(builtin) = &proxy.builtin
        && builtin.address() == to
    {
        let Some(permit) = proxy.limits.admit(&task.tenant, Origin::Builtin) else {
            return socket::reset(stream);
        };

        let serving = Arc::clone(builtin).serve(stream, task, proxy.retired.child_token());
        return proxy.spawn_connection(async move {
            let _permit = permit;
            serving.await;
        });
    }

    if let Some(servers) = task.api.as_ref().and_then(|relay| relay.servers_for(to)) {
        return api_relay::accept(proxy, stream, task, servers);
    }

    let Err(mut stream) = dispatch(proxy, stream, &task, from, to) else { return };

    // There is no route yet. Try again whenever the routes change, until the deadline.
    let Some(permit) = proxy.limits.admit(&task.tenant, Origin::Task) else { return socket::reset(stream) };
    let shared = Arc::clone(proxy);
    let deadline = Instant::now() + ROUTE_WAIT_MAX;
    proxy.spawn_connection(async move {
        let _permit = permit;
        loop {
            // Subscribe before the lookup, so that no change is missed.
            let changed = shared.routes_changed.notified();
            let Err(unrouted) = dispatch(&shared, stream, &task, from, to) else { return };
            stream = unrouted;

            if timeout_at(deadline, changed).await.is_err() {
                tracing::debug!(tenant = task.tenant, %to, "rejecting a connection without a route");
                return socket::reset(stream);
            }
        }
    });
}

/// Hands the connection to the service or instance with the address `to`. Services that are private to the
/// task's run take precedence over those of its tenant.
///
/// If no route matches, gives the stream back as the error, so that the caller can retry. `Ok` includes the
/// case that the connection was reset for exceeding a limit.
fn dispatch(
    proxy: &Arc<Proxy>,
    stream: TcpStream,
    task: &Task,
    from: SocketAddr,
    to: SocketAddrV4,
) -> Result<(), TcpStream> {
    let routes = proxy.routes.load();
    let server = to.into();

    // A caller that is a service instance is presented to the destination under its own virtual IP address.
    let source = match task.virtual_ip {
        Some(address) => Source::Instance(Addresses { client: (address, from.port()).into(), server }),
        None => Source::Client(Addresses { client: from, server }),
    };

    for run in [Some(task.run), None] {
        let scope = Scope { tenant: task.tenant.clone(), run };
        let destination = Destination::Virtual(scope.clone(), to);
        if routes.route(&destination).is_some() {
            accept_balanced(proxy, stream, destination, source);
            return Ok(());
        }

        if let Some((target, location)) = routes.instance(scope, to) {
            accept_direct(proxy, stream, source, target, location);
            return Ok(());
        }
    }

    Err(stream)
}

/// Starts serving a connection to a published port.
pub(crate) fn accept_published(proxy: &Arc<Proxy>, stream: TcpStream, client: SocketAddr) {
    let Ok(server) = stream.local_addr().map(socket::canonical) else { return socket::reset(stream) };
    let source = Source::Client(Addresses { client, server });
    accept_balanced(proxy, stream, Destination::Published(server.port()), source);
}

fn accept_balanced(proxy: &Arc<Proxy>, stream: TcpStream, destination: Destination, source: Source) {
    let Some(route) = proxy.routes.load().route(&destination) else { return socket::reset(stream) };
    let traffic = Arc::clone(&route.traffic);
    let origin = match destination {
        // `accept_redirected` has already charged this socket's memory to the tenant.
        Destination::Virtual(..) => Origin::Task,
        Destination::Published(_) => {
            proxy.memory.charge(SocketId::of(&stream), &traffic.service.scope.tenant);
            Origin::Published
        }
    };

    let port = PortId::Service(destination.clone());
    let Some(permit) = proxy.limits.admit_to(&traffic.service.scope.tenant, origin, port, source) else {
        traffic.rejected.fetch_add(1, Ordering::Relaxed);
        return socket::reset(stream);
    };
    traffic.connections.fetch_add(1, Ordering::Relaxed);

    let caller = Caller { proxy: Arc::clone(proxy), traffic, destination, source, _permit: permit };
    match route.protocol {
        Protocol::Tcp => proxy.spawn_connection(serve_tcp(caller, stream)),
        Protocol::Http => proxy.spawn_connection(http::serve(caller, stream)),
    }
}

fn accept_direct(proxy: &Arc<Proxy>, stream: TcpStream, source: Source, target: Target, location: Location) {
    let port = PortId::Task(target.attempt, target.port.clone());
    let Some(permit) = proxy.limits.admit_to(&target.tenant, Origin::Task, port, source) else {
        return socket::reset(stream);
    };

    let shared = Arc::clone(proxy);
    proxy.spawn_connection(async move {
        let _permit = permit;
        match balancer::connect_at(&shared, &location, &target, source).await {
            Ok(upstream) => relay(stream, upstream).await,
            Err(error) => {
                tracing::debug!(attempt = target.attempt.0, %error, "cannot connect to an instance");
                socket::reset(stream);
            }
        }
    });
}

async fn serve_tcp(caller: Caller, stream: TcpStream) {
    let source = caller.source;
    let proxy = &caller.proxy;
    let _active = caller.traffic.active.hold();

    let open = |backend: Arc<Backend>| async move { balancer::connect(proxy, &backend, source).await };
    match balancer::acquire(&caller, Instant::now() + WAIT_MAX, open).await {
        Some(upstream) => relay(stream, upstream).await,
        None => {
            caller.traffic.failures.fetch_add(1, Ordering::Relaxed);
            socket::reset(stream);
        }
    }
}

async fn relay(client: TcpStream, upstream: Upstream) {
    socket::relay(Either::Left(client), upstream.stream, upstream.lease.lost()).await;
}
