//! An open connection to a task, and the conditions under which it must be given up.

use std::sync::Arc;

use tokio_util::sync::CancellationToken;

use crate::limits::GaugeGuard;
use crate::link::Link;
use crate::socket::Stream;

/// A connection that a task's node has admitted.
#[derive(Debug)]
pub(crate) struct Upstream {
    pub(crate) stream: Stream,
    pub(crate) lease: Lease,
}

/// Must be kept for as long as its connection.
#[derive(Debug)]
pub(crate) struct Lease {
    pub(crate) path: Path,
    /// For a connection to a leader, cancelled when its term ends.
    pub(crate) deposed: Option<CancellationToken>,
}

#[derive(Debug)]
pub(crate) enum Path {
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
