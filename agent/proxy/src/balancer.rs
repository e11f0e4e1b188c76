//! Finds an instance that takes a connection or a request, and waits if there is none.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout};
use tokio_util::either::Either;

use crate::backend::{Backend, Location, RETRY_DELAY};
use crate::limits::Permit;
use crate::memory::SocketId;
use crate::peer::client::{open_tunnel, start_monitor};
use crate::routes::{Route, Traffic};
use crate::shared::Proxy;
use crate::source::Source;
use crate::target::{Destination, Target};
use crate::upstream::{Lease, Path, Upstream};

/// How long a connection or a request waits for an instance.
pub(crate) const WAIT_MAX: Duration = Duration::from_secs(30);

/// An admitted connection to a service.
#[derive(Debug)]
pub(crate) struct Caller {
    pub(crate) proxy: Arc<Proxy>,
    pub(crate) traffic: Arc<Traffic>,
    pub(crate) destination: Destination,
    pub(crate) source: Source,
    pub(crate) _permit: Permit,
}

impl Caller {
    /// Returns the current route, unless the destination no longer belongs to the service that was called.
    pub(crate) fn route(&self) -> Option<Arc<Route>> {
        let route = self.proxy.routes.load().route(&self.destination);
        route.filter(|route| route.traffic.service == self.traffic.service)
    }
}

/// Calls `open` on available backends until it succeeds. Returns `None` after the deadline, or if the service is gone.
pub(crate) async fn acquire<T, F: Future<Output = Option<T>>>(
    caller: &Caller,
    deadline: Instant,
    open: impl Fn(Arc<Backend>) -> F,
) -> Option<T> {
    let mut waiting = None;
    while Instant::now() < deadline {
        // Subscribe before reading the route, so that no change is missed.
        let changed = caller.proxy.routes_changed.notified();
        let route = caller.route()?;
        for backend in route.candidates(&caller.proxy.tasks) {
            if !backend.is_available(&caller.proxy.tasks) {
                continue;
            }

            let opened = open(Arc::clone(backend)).await;
            if opened.is_some() || Instant::now() >= deadline {
                return opened;
            }
        }

        // Count the caller as waiting until this function returns, so that the leader wakes or scales the service.
        waiting.get_or_insert_with(|| route.traffic.waiting.hold());
        let _ = timeout(RETRY_DELAY, changed).await;
    }
    None
}

/// Opens a connection to a backend, unless that fails or has failed recently.
pub(crate) async fn connect(proxy: &Arc<Proxy>, backend: &Backend, source: Source) -> Option<Upstream> {
    let started = Instant::now();
    if backend.is_backing_off(started) {
        return None;
    }

    // Boxed, so that the many requests that reuse a connection have a small future.
    let connecting = Box::pin(connect_at(proxy, &backend.location, &backend.target, source));
    let connected = match &backend.deposed {
        Some(deposed) => deposed.run_until_cancelled(connecting).await?,
        None => connecting.await,
    };

    match connected {
        Ok(mut upstream) => {
            upstream.lease.deposed.clone_from(&backend.deposed);
            Some(upstream)
        }
        Err(error) => {
            tracing::debug!(attempt = backend.target.attempt.0, %error, "cannot connect to an instance");
            backend.back_off(started.elapsed());
            None
        }
    }
}

/// Connects to a task on this node, or through a tunnel to one on another node.
pub(crate) async fn connect_at(
    proxy: &Arc<Proxy>,
    location: &Location,
    target: &Target,
    source: Source,
) -> io::Result<Upstream> {
    let (stream, path) = match location {
        Location::Local => {
            let (stream, hold) = proxy.tasks.connect(target, source).await.map_err(io::Error::other)?;
            proxy.memory.charge(SocketId::of(&stream), &target.tenant);
            (Either::Left(stream), Path::Local { _hold: hold })
        }
        Location::Remote(link) => {
            let path = Path::Remote { link: Arc::clone(link), generation: link.generation() };
            (open_tunnel(proxy, link, target, source).await?, path)
        }
    };
    Ok(Upstream { stream, lease: Lease { path, deposed: None } })
}

/// Returns `true` if the instance's node no longer has it, or has been lost. The first call starts watching that node.
pub(crate) fn is_gone(proxy: &Arc<Proxy>, backend: &Backend) -> bool {
    match &backend.location {
        Location::Local => !proxy.tasks.contains(backend.target.attempt),
        Location::Remote(link) => {
            start_monitor(proxy, link);
            link.has_lost(backend.target.attempt)
        }
    }
}
