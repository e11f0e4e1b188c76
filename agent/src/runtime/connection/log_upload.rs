//! Uploads task output to the leader, one log batch at a time. Output that the leader rejects stays on disk and is sent again.

use std::time::Duration;

use berth_daemon::tasks::{OnFailure, Tasks};
use berth_proto::agent::agents_client::AgentsClient;
use berth_proto::agent::{LogBatch, LogBatchReceipt};
use prost::Message;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep_until, timeout};
use tonic::Status;

use crate::clock::Now;
use crate::logs::shipper::Shipper;
use crate::servers::ServerChannel;
use crate::supervisor::handle::AgentHandle;

/// Interval for polling for new and finished attempts.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout for uploading a batch. Deliberately long, because a batch that times out is resent and may be
/// stored twice.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);
/// Delay before retrying a failed upload. A new session triggers the retry early.
const RETRY_DELAY: Duration = Duration::from_secs(3);
/// Number of consecutive failures after which the agent logs a warning. High enough that a leader change does
/// not trigger it.
const WARN_AFTER_FAILURES: u64 = 20;

/// Hands the upload task and the blob client the gRPC channel of each session that a leader has accepted.
pub(crate) type UploadChannel = watch::Sender<Option<ServerChannel>>;

struct Uploader {
    node: String,
    handle: AgentHandle,
    channel: watch::Receiver<Option<ServerChannel>>,
    failures: u64,
}

/// Spawns the upload task, which outlives individual sessions.
pub(crate) fn start(node: String, handle: AgentHandle, tasks: &Tasks) -> UploadChannel {
    let (sender, channel) = watch::channel(None);
    let uploader = Uploader { node, handle, channel, failures: 0 };
    tasks.spawn_until_stop("agent.log_upload", OnFailure::Log, uploader.run());
    sender
}

impl Uploader {
    /// Runs until the agent stops.
    async fn run(mut self) -> Option<()> {
        let mut shipper = Shipper::default();
        let mut cursor = 0;
        loop {
            let next_poll = Instant::now() + POLL_INTERVAL;
            let writers = self.handle.writers(cursor).await?;
            cursor = writers.cursor;
            shipper.update(writers.attempts, Now::read().boot);

            while shipper.has_due() && Instant::now() < next_poll {
                shipper = self.upload_batch(shipper).await?;
            }
            sleep_until(next_poll).await;
        }
    }

    /// Uploads one batch. File I/O runs on the blocking pool.
    async fn upload_batch(&mut self, mut shipper: Shipper) -> Option<Shipper> {
        let channel = self.channel.wait_for(Option::is_some).await.ok()?.clone()?;

        let read_batch = move || {
            let parts = shipper.next_batch(Now::read().boot);
            let compressed =
                (!parts.parts.is_empty()).then(|| zstd::bulk::compress(&parts.encode_to_vec(), 1));
            (shipper, parts, compressed)
        };
        let (mut shipper, parts, compressed) = spawn_blocking(read_batch).await.ok()?;
        let compressed = match compressed {
            Some(Ok(compressed)) => compressed,
            Some(Err(error)) => {
                tracing::debug!(%error, "cannot compress a batch of logs");
                return Some(shipper);
            }
            None => return Some(shipper),
        };

        match self.send(channel, compressed).await {
            Ok(receipt) => {
                self.failures = 0;
                let acknowledge = move || {
                    shipper.acknowledge(&parts, &receipt, Now::read().boot);
                    shipper
                };
                spawn_blocking(acknowledge).await.ok()
            }
            Err(status) => {
                self.failures += 1;
                if self.failures == WARN_AFTER_FAILURES {
                    tracing::warn!(code = ?status.code(), reason = status.message(), "cannot upload logs; they remain on this node");
                }

                let _ = timeout(RETRY_DELAY, self.channel.changed()).await;
                Some(shipper)
            }
        }
    }

    async fn send(&self, channel: ServerChannel, compressed: Vec<u8>) -> Result<LogBatchReceipt, Status> {
        let mut client = AgentsClient::new(channel);
        let mut next_channel = self.channel.clone();
        let call = client.ship_logs(LogBatch { node: self.node.clone(), parts: compressed.into() });

        tokio::select! {
            biased;
            answer = timeout(RESPONSE_TIMEOUT, call) => {
                let response = answer.map_err(|_| Status::deadline_exceeded("timed out"))?;
                Ok(response?.into_inner())
            }
            _ = next_channel.changed() => Err(Status::cancelled("a new session has started")),
        }
    }
}
