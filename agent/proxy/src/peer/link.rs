//! What a proxy knows about a peer that it calls: whether it answers, and which of its tasks exist, drain or are unready.
//!
//! This comes from the peer itself, so it does not depend on the servers or on a current table. A late announcement
//! only prolongs a drain, because the peer waits for its tunnels to close.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{Heartbeat, Purpose, dial};
use crate::frame;
use crate::local::{CONNECT_TIMEOUT, Refusal, Target};
use crate::server::Proxy;
use crate::socket::Stream;
use crate::source::Source;
use crate::table::AttemptId;

/// A peer that is silent for this long gets no new traffic.
const DOWN_AFTER: Duration = Duration::from_secs(3);
/// The tunnels to a peer that stays down for this long are closed.
const LOST_AFTER: Duration = Duration::from_secs(15);
/// A peer that stays down for this long is reported to the agent. Restarting a proxy takes less.
const REPORT_AFTER: Duration = Duration::from_secs(5);
const RECONNECT_DELAY: Duration = Duration::from_millis(250);
const REPLY_BYTES_MAX: u32 = 1 << 20;

#[derive(Debug)]
pub(crate) struct Link {
    node: String,
    state: watch::Sender<State>,
    /// Stops the monitor. That starts with the first tunnel or published port that leads to the node, so that nodes that
    /// exchange no traffic have no link.
    monitor: OnceLock<DropGuard>,
}

#[derive(Debug, Default)]
struct State {
    /// `None` until the first heartbeat.
    serving: Option<BTreeSet<AttemptId>>,
    draining: BTreeSet<AttemptId>,
    unready: BTreeSet<AttemptId>,
    down_since: Option<Instant>,
    /// Counts the link's connections. Each may lead to a different process.
    generation: u64,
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
    async fn fails_after(&self, downtime: Duration) {
        let mut state = self.state.subscribe();
        while state.changed().await.is_ok() {
            if state.borrow().down_since.is_some_and(|since| since.elapsed() >= downtime) {
                return;
            }
        }
    }

    pub(crate) fn start_monitor(&self, proxy: &Arc<Proxy>) {
        self.monitor.get_or_init(|| {
            let monitor =
                Monitor { proxy: Arc::clone(proxy), node: self.node.clone(), state: self.state.clone() };
            let dropped = CancellationToken::new();
            proxy.spawn(dropped.clone().run_until_cancelled_owned(monitor.run()));
            dropped.drop_guard()
        });
    }

    pub(crate) async fn open_tunnel(
        &self,
        proxy: &Arc<Proxy>,
        target: &Target,
        source: Source,
    ) -> io::Result<Stream> {
        self.start_monitor(proxy);
        let open = async {
            let (mut stream, _) =
                dial(proxy, &self.node, Purpose::Tunnel { target: target.clone(), source }).await?;
            let reply: Result<(), Refusal> = frame::read(&mut stream, REPLY_BYTES_MAX).await?;
            reply.map(|()| stream).map_err(io::Error::other)
        };
        tokio::select! {
            opened = timeout(DOWN_AFTER + CONNECT_TIMEOUT, open) => opened?,
            () = self.fails_after(Duration::ZERO) => Err(io::ErrorKind::HostUnreachable.into()),
        }
    }
}

struct Monitor {
    proxy: Arc<Proxy>,
    node: String,
    state: watch::Sender<State>,
}

impl Monitor {
    async fn run(self) {
        loop {
            let generation = self.state.borrow().generation;
            let Err(error) = self.follow(generation + 1).await;
            // A proxy that is replaced closes its links, and its successor is already listening.
            let has_answered = self.state.borrow().generation > generation;
            if !has_answered || error.kind() != io::ErrorKind::UnexpectedEof {
                self.mark_down(&error);
            }
            sleep(RECONNECT_DELAY).await;
        }
    }

    async fn follow(&self, generation: u64) -> io::Result<Infallible> {
        let (mut stream, remote) =
            timeout(DOWN_AFTER, dial(&self.proxy, &self.node, Purpose::Link)).await??;
        loop {
            let Heartbeat { serving, draining, unready } =
                timeout(DOWN_AFTER, frame::read(&mut stream, REPLY_BYTES_MAX)).await??;
            remote.check(&self.proxy)?;
            // Subscribers wait only for failures, so a heartbeat does not wake them.
            self.state.send_if_modified(|state| {
                if state.down_since.is_some() {
                    tracing::info!(node = self.node, "a peer is reachable again");
                }
                *state = State { serving: Some(serving), draining, unready, down_since: None, generation };
                false
            });
        }
    }

    fn mark_down(&self, error: &io::Error) {
        self.state.send_modify(|state| {
            if state.down_since.is_none() {
                tracing::warn!(node = self.node, %error, "cannot reach a peer; its instances get no traffic");
                state.down_since = Some(Instant::now());
            }
        });
    }
}
