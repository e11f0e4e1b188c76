//! Finds an instance that takes a connection or a request, and waits if there is none.

use std::io;
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, timeout};
use tokio_util::either::Either;

use crate::frontend::Caller;
use crate::http::pool::Pool;
use crate::limits::Hold;
use crate::local::Target;
use crate::peer::link::Link;
use crate::server::Proxy;
use crate::socket::Stream;

/// How long a connection or a request waits for an instance.
pub(crate) const WAIT_MAX: Duration = Duration::from_secs(30);
/// The delay before a backend that has failed to connect is tried again.
const RETRY_DELAY: Duration = Duration::from_millis(200);

#[derive(Debug, Clone)]
pub(crate) enum Location {
    Local,
    Remote(Arc<Link>),
}

/// A connection that a task's node has admitted.
#[derive(Debug)]
pub(crate) struct Upstream {
    pub(crate) stream: Stream,
    pub(crate) lease: Lease,
}

/// Must be kept for as long as its connection.
#[derive(Debug)]
pub(crate) enum Lease {
    Local { _hold: Option<Hold> },
    Remote { link: Arc<Link>, generation: u64 },
}

impl Lease {
    /// Completes when the connection must be given up, because its node has been unreachable for too long.
    pub(crate) async fn lost(&self) {
        match self {
            Lease::Local { .. } => std::future::pending().await,
            Lease::Remote { link, .. } => link.lost().await,
        }
    }

    /// Returns `false` if the connection may lead to a proxy that has been replaced, which no drain would wait for.
    pub(crate) fn is_current(&self) -> bool {
        match self {
            Lease::Local { .. } => true,
            Lease::Remote { link, generation } => link.generation() == *generation,
        }
    }
}

impl Location {
    pub(crate) async fn connect(
        &self,
        proxy: &Arc<Proxy>,
        target: &Target,
        source: Option<Ipv4Addr>,
    ) -> io::Result<Upstream> {
        match self {
            Location::Local => {
                let (stream, hold) = proxy.tasks.connect(target, source).await.map_err(io::Error::other)?;
                Ok(Upstream { stream: Either::Left(stream), lease: Lease::Local { _hold: hold } })
            }
            Location::Remote(link) => {
                let lease = Lease::Remote { link: Arc::clone(link), generation: link.generation() };
                Ok(Upstream { stream: link.open_tunnel(proxy, target, source).await?, lease })
            }
        }
    }
}

/// One port of one instance.
#[derive(Debug)]
pub(crate) struct Backend {
    target: Target,
    location: Location,
    retry_at: Mutex<Instant>,
    pub(crate) pool: Pool,
}

impl Backend {
    pub(crate) fn new(target: Target, location: Location) -> Backend {
        Backend { target, location, retry_at: Mutex::new(Instant::now()), pool: Pool::default() }
    }

    /// Returns `false` if the instance is known to be draining or unreachable.
    pub(crate) fn is_available(&self, proxy: &Proxy) -> bool {
        match &self.location {
            Location::Local => !proxy.tasks.is_draining(self.target.attempt),
            Location::Remote(link) => link.is_available(self.target.attempt),
        }
    }

    /// Opens a connection, unless that fails or has failed recently.
    pub(crate) async fn connect(&self, proxy: &Arc<Proxy>, source: Option<Ipv4Addr>) -> Option<Upstream> {
        let started = Instant::now();
        if started < *self.retry_at() {
            return None;
        }
        // Boxed, so that the many requests that reuse a connection have a small future.
        let connected = Box::pin(self.location.connect(proxy, &self.target, source)).await;
        if let Err(error) = &connected {
            tracing::debug!(attempt = self.target.attempt.0, %error, "cannot connect to an instance");
            self.back_off(started.elapsed());
        }
        connected.ok()
    }

    /// Suspends new connections, for longer if the failure `wasted` a caller's time.
    pub(crate) fn back_off(&self, wasted: Duration) {
        *self.retry_at() = Instant::now() + RETRY_DELAY + wasted;
    }

    fn retry_at(&self) -> MutexGuard<'_, Instant> {
        self.retry_at.lock().unwrap_or_else(PoisonError::into_inner)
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
        let changed = caller.proxy.routes_changed.notified();
        let route = caller.route()?;
        for backend in route.candidates() {
            if !backend.is_available(&caller.proxy) {
                continue;
            }
            let opened = open(Arc::clone(backend)).await;
            if opened.is_some() || Instant::now() >= deadline {
                return opened;
            }
        }
        waiting.get_or_insert_with(|| route.traffic.waiting.hold());
        let _ = timeout(RETRY_DELAY, changed).await;
    }
    None
}
