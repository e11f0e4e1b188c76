//! What the proxy knows about one port of one instance: where it is, whether it takes traffic, and its idle connections.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::link::Link;
use crate::local::LocalTasks;
use crate::pool::Pool;
use crate::target::Target;

/// The delay before a backend that has failed to connect is tried again.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(200);

#[derive(Debug, Clone)]
pub(crate) enum Location {
    Local,
    Remote(Arc<Link>),
}

/// One port of one instance.
#[derive(Debug)]
pub(crate) struct Backend {
    pub(crate) target: Target,
    pub(crate) location: Location,
    retry_at: Mutex<Instant>,
    /// If the instance is its service's leader, this is cancelled when its term ends.
    pub(crate) deposed: Option<CancellationToken>,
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
    pub(crate) fn is_available(&self, tasks: &LocalTasks) -> bool {
        match &self.location {
            Location::Local => !tasks.is_draining(self.target.attempt),
            Location::Remote(link) => link.is_available(self.target.attempt),
        }
    }

    /// Returns `true` if the instance's own node says that it does not pass its health check.
    pub(crate) fn is_unready(&self, tasks: &LocalTasks) -> bool {
        match &self.location {
            Location::Local => tasks.is_unready(self.target.attempt),
            Location::Remote(link) => link.is_unready(self.target.attempt),
        }
    }

    /// Suspends new connections, for longer if the failure `wasted` a caller's time.
    pub(crate) fn back_off(&self, wasted: Duration) {
        *self.retry_at() = Instant::now() + RETRY_DELAY + wasted;
    }

    pub(crate) fn is_backing_off(&self, now: Instant) -> bool {
        now < *self.retry_at()
    }

    fn retry_at(&self) -> MutexGuard<'_, Instant> {
        self.retry_at.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
