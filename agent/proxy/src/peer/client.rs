//! The calling side of the protocol between proxies: opens tunnels, and records a peer's heartbeats in its [`Link`].

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::{Heartbeat, Purpose, dial};
use crate::frame;
use crate::link::{Link, State};
use crate::local::{CONNECT_TIMEOUT, Refusal};
use crate::shared::Proxy;
use crate::socket::Stream;
use crate::source::Source;
use crate::target::Target;

/// A peer that is silent for this long gets no new traffic.
const DOWN_AFTER: Duration = Duration::from_secs(3);
const RECONNECT_DELAY: Duration = Duration::from_millis(250);
const REPLY_BYTES_MAX: u32 = 1 << 20;

/// Follows the peer's heartbeats until the link is dropped. Further calls do nothing.
pub(crate) fn start_monitor(proxy: &Arc<Proxy>, link: &Link) {
    link.monitor.get_or_init(|| {
        let monitor =
            Monitor { proxy: Arc::clone(proxy), node: link.node.clone(), state: link.state.clone() };
        let dropped = CancellationToken::new();
        proxy.spawn(dropped.clone().run_until_cancelled_owned(monitor.run()));
        dropped.drop_guard()
    });
}

/// Asks the peer for a connection to one of its tasks.
pub(crate) async fn open_tunnel(
    proxy: &Arc<Proxy>,
    link: &Link,
    target: &Target,
    source: Source,
) -> io::Result<Stream> {
    start_monitor(proxy, link);

    let open = async {
        let (mut stream, _) =
            dial(proxy, &link.node, Purpose::Tunnel { target: target.clone(), source }).await?;
        let reply: Result<(), Refusal> = frame::read(&mut stream, REPLY_BYTES_MAX).await?;
        reply.map(|()| stream).map_err(io::Error::other)
    };
    tokio::select! {
        opened = timeout(DOWN_AFTER + CONNECT_TIMEOUT, open) => opened?,
        () = link.fails_after(Duration::ZERO) => Err(io::ErrorKind::HostUnreachable.into()),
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
