//! What a proxy knows about a peer that it calls: whether it answers, and which of its tasks exist, drain or are unready.
//!
//! This comes from the peer itself, so it does not depend on the servers or on a current table. A late announcement
//! only prolongs a drain, because the peer waits for its tunnels to close.

use std::collections::BTreeSet;
use std::sync::OnceLock;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::DropGuard;

use crate::table::AttemptId;

/// The tunnels to a peer that stays down for this long are closed.
const LOST_AFTER: Duration = Duration::from_secs(15);
/// A peer that stays down for this long is reported to the agent. Restarting a proxy takes less.
const REPORT_AFTER: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(crate) struct Link {
    pub(crate) node: String,
    pub(crate) state: watch::Sender<State>,
    /// Stops the monitor. That starts with the first tunnel or published port that leads to the node, so that nodes that
    /// exchange no traffic have no link.
    pub(crate) monitor: OnceLock<DropGuard>,
}

/// Only the link's monitor writes this; see [`crate::peer::client`].
#[derive(Debug, Default)]
pub(crate) struct State {
    /// `None` until the first heartbeat.
    pub(crate) serving: Option<BTreeSet<AttemptId>>,
    pub(crate) draining: BTreeSet<AttemptId>,
    pub(crate) unready: BTreeSet<AttemptId>,
    pub(crate) down_since: Option<Instant>,
    /// Counts the link's connections. Each may lead to a different process.
    pub(crate) generation: u64,
}

impl Link {
    pub(crate) fn new(node: String) -> Link {
        Link { node, state: watch::Sender::default(), monitor: OnceLock::new() }
    }

    pub(crate) fn is_available(&self, attempt: AttemptId) -> bool {
        let state = self.state.borrow();
        state.down_since.is_none() && !state.draining.contains(&attempt)
    }

    pub(crate) fn is_unready(&self, attempt: AttemptId) -> bool {
        self.state.borrow().unready.contains(&attempt)
    }

    pub(crate) fn is_unreachable(&self) -> bool {
        self.state.borrow().down_since.is_some_and(|since| since.elapsed() >= REPORT_AFTER)
    }

    /// Returns `true` if the peer has said that it lacks the task, or has been down for so long that its tunnels are closed.
    pub(crate) fn has_lost(&self, attempt: AttemptId) -> bool {
        let state = self.state.borrow();
        state.down_since.is_some_and(|since| since.elapsed() >= LOST_AFTER)
            || state.serving.as_ref().is_some_and(|serving| !serving.contains(&attempt))
    }

    pub(crate) fn generation(&self) -> u64 {
        self.state.borrow().generation
    }

    pub(crate) async fn lost(&self) {
        self.fails_after(LOST_AFTER).await;
    }

    /// Waits for the next failure of the link by which it has been down for at least `downtime`.
    pub(crate) async fn fails_after(&self, downtime: Duration) {
        let mut state = self.state.subscribe();
        while state.changed().await.is_ok() {
            if state.borrow().down_since.is_some_and(|since| since.elapsed() >= downtime) {
                return;
            }
        }
    }
}
