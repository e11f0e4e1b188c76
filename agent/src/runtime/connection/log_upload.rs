//! Uploads task output to the leader, one log batch at a time. Output that the leader rejects stays on disk and is sent again.

use std::time::Duration;

use berth_daemon::tasks::{OnFailure, Tasks};
use berth_proto::agent::agents_client::AgentsClient;
use berth_proto::agent::{Shipment, ShipmentReceipt};
use prost::Message;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep_until, timeout};
use tonic::Status;

use super::ServerChannel;
use crate::clock::Now;
use crate::logs::shipper::Shipper;
use crate::runtime::AgentHandle;

/// How often the agent looks for new attempts and for those that have ended.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// A shipment without an answer comes again and may be stored twice, so the wait is long.
const ANSWER_MAX: Duration = Duration::from_secs(120);
/// The pause after a failure, unless a new session begins.
const PAUSE: Duration = Duration::from_secs(3);
/// After so many failures in a row, the agent warns once. A change of the leader causes fewer.
const FAILURES_QUIET: u64 = 20;

/// Takes the connection of each session that a leader has welcomed.
pub(crate) type UploadChannel = watch::Sender<Option<ServerChannel>>;

struct Shipping {
    node: String,
    handle: AgentHandle,
    line: watch::Receiver<Option<ServerChannel>>,
    failures: u64,
}

/// Starts the task. It outlives sessions.
pub(crate) fn start(node: String, handle: AgentHandle, tasks: &Tasks) -> UploadChannel {
    let (lines, line) = watch::channel(None);
    tasks.spawn_until_stop(
        "agent.shipping",
        OnFailure::Log,
        Shipping { node, handle, line, failures: 0 }.run(),
    );
    lines
}

impl Shipping {
    /// Returns when the agent ends.
    async fn run(mut self) -> Option<()> {
        let (mut shipper, mut cursor) = (Shipper::default(), 0);
        loop {
            let next_look = Instant::now() + LOOK_EVERY;
            let writers = self.handle.writers(cursor).await?;
            cursor = writers.cursor;
            shipper.learn(writers.attempts, Now::read().boot);
            while shipper.has_due() && Instant::now() < next_look {
                shipper = self.ship(shipper).await?;
            }
            sleep_until(next_look).await;
        }
    }

    /// Files are read and written on another thread, because a disk may block.
    async fn ship(&mut self, mut shipper: Shipper) -> Option<Shipper> {
        let line = self.line.wait_for(Option::is_some).await.ok()?.clone()?;
        let gather = move || {
            let parts = shipper.gather(Now::read().boot);
            let sealed = (!parts.parts.is_empty()).then(|| zstd::bulk::compress(&parts.encode_to_vec(), 1));
            (shipper, parts, sealed)
        };
        let (mut shipper, parts, sealed) = spawn_blocking(gather).await.ok()?;
        let Some(Ok(sealed)) = sealed else { return Some(shipper) };
        match self.send(line, sealed).await {
            Ok(receipt) => {
                self.failures = 0;
                let note = move || {
                    shipper.note(&parts, &receipt, Now::read().boot);
                    shipper
                };
                spawn_blocking(note).await.ok()
            }
            Err(status) => {
                self.failures += 1;
                if self.failures == FAILURES_QUIET {
                    tracing::warn!(code = ?status.code(), reason = status.message(), "no server takes logs; they wait on this node");
                }
                let _ = timeout(PAUSE, self.line.changed()).await;
                Some(shipper)
            }
        }
    }

    async fn send(&self, line: ServerChannel, sealed: Vec<u8>) -> Result<ShipmentReceipt, Status> {
        let (mut client, mut next_line) = (AgentsClient::new(line), self.line.clone());
        let call = client.ship_logs(Shipment { node: self.node.clone(), parts: sealed.into() });
        tokio::select! {
            biased;
            answer = timeout(ANSWER_MAX, call) => Ok(answer.map_err(|_| Status::deadline_exceeded("no answer"))??.into_inner()),
            _ = next_line.changed() => Err(Status::cancelled("a new session has begun")),
        }
    }
}
