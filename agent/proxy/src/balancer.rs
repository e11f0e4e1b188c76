//! Finds an instance that takes a connection or a request, and waits if there is none.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, timeout};
use tokio_util::either::Either;
use tokio_util::sync::CancellationToken;

use crate::frontend::Caller;
use crate::http::pool::Pool;
use crate::limits::GaugeGuard;
use crate::local::Target;
use crate::memory::SocketId;
use crate::peer::link::Link;
use crate::server::Proxy;
use crate::socket::Stream;
use crate::source::Source;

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
pub(crate) struct Lease {
    path: Path,
    /// For a connection to a leader, cancelled when its term ends.
    deposed: Option<CancellationToken>,
}

#[derive(Debug)]
enum Path {
    Local { _hold: Option<GaugeGuard> },
    Remote { link: Arc<Link>, generation: u64 },
}

impl Lease {
    /// Completes when the connection must be given up, because its node has been unreachable for too long or its
    /// instance is no longer the leader.
    pub(crate) async fn lost(&self) {
        let unreachable = async {
            match &self.path {
                Path::Local { .. } => std::future::pending().await,
                Path::Remote { link, .. } => link.lost().await,
            }
        };
        match &self.deposed {
            Some(deposed) => deposed.run_until_cancelled(unreachable).await.unwrap_or(()),
            None => unreachable.await,
        }
    }

    /// Returns `false` if the connection may lead to a proxy that has been replaced, and that waits to exit.
    pub(crate) fn is_current(&self) -> bool {
        match &self.path {
            Path::Local { .. } => true,
            Path::Remote { link, generation } => link.generation() == *generation,
        }
    }
}

impl Location {
    pub(crate) async fn connect(
        &self,
        proxy: &Arc<Proxy>,
        target: &Target,
        source: Source,
    ) -> io::Result<Upstream> {
        let (stream, path) = match self {
            Location::Local => {
                let (stream, hold) = proxy.tasks.connect(target, source).await.map_err(io::Error::other)?;
                proxy.memory.charge(SocketId::of(&stream), &target.tenant);
                (Either::Left(stream), Path::Local { _hold: hold })
            }
            Location::Remote(link) => {
                let path = Path::Remote { link: Arc::clone(link), generation: link.generation() };
                (link.open_tunnel(proxy, target, source).await?, path)
            }
        };
        Ok(Upstream { stream, lease: Lease { path, deposed: None } })
    }
}

/// One port of one instance.
#[derive(Debug)]
pub(crate) struct Backend {
    target: Target,
    location: Location,
    retry_at: Mutex<Instant>,
    /// See [`Lease::deposed`].
    deposed: Option<CancellationToken>,
    pub(crate) pool: Pool,
}

impl Backend {
    pub(crate) fn new(target: Target, location: Location) -> Backend {
        let deposed = target.term.as_ref().map(|_| CancellationToken::new());
        Backend { target, location, retry_at: Mutex::new(Instant::now()), deposed, pool: Pool::default() }
    }

    /// Closes the connections to the backend, if they were opened to a leader.
    pub(crate) fn depose(&self) {
        self.deposed.iter().for_each(CancellationToken::cancel);
    }

    /// Returns `false` if the instance is known to be draining or unreachable.
    pub(crate) fn is_available(&self, proxy: &Proxy) -> bool {
        match &self.location {
            Location::Local => !proxy.tasks.is_draining(self.target.attempt),
            Location::Remote(link) => link.is_available(self.target.attempt),
        }
    }

    /// Returns `true` if the instance's own node says that it does not pass its health check.
    pub(crate) fn is_unready(&self, proxy: &Proxy) -> bool {
        match &self.location {
            Location::Local => proxy.tasks.is_unready(self.target.attempt),
            Location::Remote(link) => link.is_unready(self.target.attempt),
        }
    }

    /// Returns `true` if the instance's node no longer has it, or has been lost. The first call starts watching that node.
    pub(crate) fn is_gone(&self, proxy: &Arc<Proxy>) -> bool {
        match &self.location {
            Location::Local => !proxy.tasks.contains(self.target.attempt),
            Location::Remote(link) => {
                link.start_monitor(proxy);
                link.has_lost(self.target.attempt)
            }
        }
    }

    /// Opens a connection, unless that fails or has failed recently.
    pub(crate) async fn connect(&self, proxy: &Arc<Proxy>, source: Source) -> Option<Upstream> {
        let started = Instant::now();
        if started < *self.retry_at() {
            return None;
        }
        // Boxed, so that the many requests that reuse a connection have a small future.
        let connecting = Box::pin(self.location.connect(proxy, &self.target, source));
        let connected = match &self.deposed {
            Some(deposed) => deposed.run_until_cancelled(connecting).await?,
            None => connecting.await,
        };
        if let Err(error) = &connected {
            tracing::debug!(attempt = self.target.attempt.0, %error, "cannot connect to an instance");
            self.back_off(started.elapsed());
        }
        let mut upstream = connected.ok()?;
        upstream.lease.deposed.clone_from(&self.deposed);
        Some(upstream)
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
        for backend in route.candidates(&caller.proxy) {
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
