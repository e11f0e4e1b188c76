//! The outbound Raft stream to one peer: connect, handshake, send. After any failure, it drops the queued
//! messages and reconnects. While the peer does not respond, its other possible addresses are tried too.
//!
//! Each peer has one `Link`, which only sends; the peer's responses arrive over the peer's link to this
//! member. In the handshake, the two exchange identities, including their *incarnations* (the IDs of their
//! data directories). Every frame then carries the number of transactions in the sender's log. Together,
//! these let a member recognize a peer whose disk was wiped or rolled back, and which must not vote again.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use prost::bytes::Bytes;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;

use super::{MESSAGE_BYTES_MAX, PING_TIMEOUT, Rejection, Shared, TIMEOUT_MAX, Transport, client, endpoint};
use crate::membership::MemberId;
use crate::peer::peer_client::PeerClient;
use crate::peer::{HelloRequest, RaftMessages};
use crate::transport::backlog::Backlog;

const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// The initial timeout for connecting to a peer and exchanging identities.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
/// A peer is reported as unreachable after this long without a connection, which is more than a restart takes.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(5);
/// Interval at which an idle stream reports the number of transactions in this member's log, which peers use
/// to detect a rollback.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of messages per frame.
const FRAME_MESSAGES_MAX: usize = 256;
/// Soft size limit for a frame. It leaves enough headroom for one more message of maximum size.
const FRAME_BYTES: usize = MESSAGE_BYTES_MAX / 4;
/// Maximum number of frames waiting to be written to the HTTP/2 stream.
const FRAME_BUFFER: usize = 4;

pub(super) struct Link {
    pub(super) shared: Arc<Shared>,
    pub(super) peer: MemberId,
    pub(super) address: String,
    pub(super) unreachable: Arc<AtomicBool>,
    pub(super) send_queue: SendQueue,
}

/// The messages queued for the peer.
pub(super) struct SendQueue {
    pub(super) queue: mpsc::Receiver<Bytes>,
    pub(super) queued: Arc<Backlog>,
}

impl SendQueue {
    async fn next(&mut self) -> Option<Bytes> {
        let next = self.queue.recv().await;
        self.release(next)
    }

    fn try_next(&mut self) -> Option<Bytes> {
        let next = self.queue.try_recv().ok();
        self.release(next)
    }

    /// Subtracts a dequeued message from the queue's size in bytes, and passes the message through.
    fn release(&self, message: Option<Bytes>) -> Option<Bytes> {
        message.inspect(|message| self.queued.remove(message.len()))
    }
}

#[derive(Debug, thiserror::Error)]
enum LinkError {
    #[error("cannot connect")]
    Connect(#[from] tonic::transport::Error),
    #[error("the call failed")]
    Call(#[from] Box<tonic::Status>),
    #[error("cannot verify the peer's identity")]
    Rejected(#[from] Rejection),
    #[error("the handshake timed out")]
    Timeout,
    #[error("the stream was closed")]
    Closed,
}

impl Link {
    pub(super) async fn run(mut self) {
        let mut backoff = BACKOFF_MIN;
        let mut timeout = HANDSHAKE_TIMEOUT;
        let mut last_connected = Instant::now();
        loop {
            let started = Instant::now();
            let handshake = self.handshake(&self.address, timeout).await;

            // Allow the next handshake twice as long as this one took. Repeated timeouts thus raise the limit
            // (3 s, 6 s, ...) until an overloaded peer can meet it, and a quick result resets it.
            timeout = (started.elapsed() * 2).clamp(HANDSHAKE_TIMEOUT, TIMEOUT_MAX);

            let failure = match handshake {
                Ok(client) => {
                    self.unreachable.store(false, Ordering::Relaxed);
                    let Err(failure) = self.stream(client).await else { return };
                    backoff = BACKOFF_MIN;
                    last_connected = Instant::now();
                    failure
                }
                Err(failure) => {
                    backoff = (backoff * 2).min(BACKOFF_MAX);
                    self.try_other_addresses().await;
                    failure
                }
            };

            self.log_failure(&failure, last_connected);
            self.report_rejection(&failure).await;
            self.drop_queued();
            tokio::time::sleep(backoff).await;
        }
    }

    fn log_failure(&self, failure: &LinkError, last_connected: Instant) {
        let peer = self.peer;
        let address = &self.address;
        let error = failure as &dyn std::error::Error;

        if let LinkError::Rejected(rejection) = failure {
            tracing::warn!(peer, %rejection, "rejecting a peer");
        }

        // Warn once per outage. The next successful handshake clears the flag.
        let is_unreachable = last_connected.elapsed() > UNREACHABLE_AFTER;
        let is_new_outage = is_unreachable && !self.unreachable.swap(true, Ordering::Relaxed);
        if is_new_outage {
            let advice = if matches!(failure, LinkError::Timeout) {
                "retrying with longer timeouts; check the load on both hosts, and the network path to this address"
            } else {
                "check that it is running; if all servers have new addresses, list them in `server.peers`"
            };
            tracing::warn!(peer, address, error, "cannot reach a peer; {advice}");
        } else {
            tracing::debug!(peer, error, "peer stream failed");
        }
    }

    /// Tries the peer's other possible addresses. If it responds at one, a new link replaces this one.
    async fn try_other_addresses(&self) {
        let candidates = self.transport().with_addresses(|book| book.alternatives(self.peer, &self.address));
        for address in candidates {
            match self.handshake(&address, HANDSHAKE_TIMEOUT).await {
                Ok(_) => return,
                Err(failure) => self.report_rejection(&failure).await,
            }
        }
    }

    /// Connects to `address` and verifies that the peer is there, which makes it the peer's preferred address.
    async fn handshake(&self, address: &str, timeout: Duration) -> Result<PeerClient<Channel>, LinkError> {
        // An unanswered ping must not end a slow handshake before its timeout does.
        let endpoint = endpoint(address)?.keep_alive_timeout(timeout.max(PING_TIMEOUT));
        let exchange = async {
            let mut client = client(endpoint.connect_with_connector(self.shared.connector.clone()).await?);
            let identity = Some(self.shared.own.clone());
            let hello = HelloRequest { identity, to: self.peer, dialed: address.to_owned() };
            let reply = client.hello(hello).await.map_err(Box::new)?;
            Ok::<_, LinkError>((client, reply))
        };
        let (client, reply) =
            tokio::time::timeout(timeout, exchange).await.map_err(|_| LinkError::Timeout)??;

        let incarnation = self.verify_identity(reply.into_inner().identity).await?;
        self.shared.local.on_handshake(self.peer, incarnation).await;
        self.shared.local.on_located(self.peer, address.to_owned()).await;

        if address != self.address {
            tracing::info!(peer = self.peer, address, "found a peer at a new address");
        }
        self.transport().with_addresses(|book| book.record_verified(self.peer, address));
        Ok(client)
    }

    fn transport(&self) -> Transport {
        Transport { shared: Arc::clone(&self.shared) }
    }

    /// Streams messages to the peer until an error occurs. Returns `Ok` when the queue is closed.
    async fn stream(&mut self, mut client: PeerClient<Channel>) -> Result<(), LinkError> {
        let (frames, stream) = mpsc::channel(FRAME_BUFFER);
        let first = RaftMessages { identity: Some(self.shared.own.clone()), ..RaftMessages::default() };
        frames.try_send(first).map_err(|_| LinkError::Closed)?;

        let call = client.raft(ReceiverStream::new(stream));
        tokio::pin!(call);
        loop {
            tokio::select! {
                ended = &mut call => {
                    ended.map_err(Box::new)?;
                    return Err(LinkError::Closed);
                }
                frame = tokio::time::timeout(PROGRESS_INTERVAL, next_frame(&mut self.send_queue)) => {
                    let messages = match frame {
                        Ok(Some(messages)) => messages,
                        Ok(None) => return Ok(()),
                        // An idle stream sends an empty frame, to report its progress.
                        Err(_) => Vec::new(),
                    };

                    // Read the transaction count after dequeuing the messages, so that it includes every
                    // write that they acknowledge.
                    let written = self.shared.admission.written();
                    let frame = RaftMessages { identity: None, messages, written };
                    tokio::select! {
                        ended = &mut call => {
                            ended.map_err(Box::new)?;
                            return Err(LinkError::Closed);
                        }
                        sent = frames.send(frame) => sent.map_err(|_| LinkError::Closed)?,
                    }
                }
            }
        }
    }

    /// Verifies the peer's identity and returns its incarnation.
    async fn verify_identity(&self, identity: Option<crate::peer::Identity>) -> Result<u64, LinkError> {
        let admission = self.shared.admission.clone();

        let peer = self.peer;
        let checked = self.shared.tasks.blocking(move || {
            let identity = admission.check(identity.as_ref())?;
            if identity.member != peer {
                return Err(Rejection::OtherMember);
            }
            Ok(identity.incarnation)
        });

        Ok(checked.await.ok_or(Rejection::Unavailable)??)
    }

    /// Informs the local member if the peer has rejected it for being removed or for having lost data. A log
    /// that was rolled back is first marked as unusable, so that a restart cannot bring it back into service.
    async fn report_rejection(&self, failure: &LinkError) {
        let LinkError::Call(status) = failure else { return };
        let Some(rejection) = Rejection::from_status(status, self.shared.own.member_id) else { return };

        if let Rejection::RolledBack { .. } = rejection {
            let admission = self.shared.admission.clone();
            self.shared.tasks.blocking(move || admission.invalidate_log(rejection)).await;
        }
        self.shared.local.on_rejected(self.peer, rejection);
    }

    /// Drops the queued messages. They would be stale after reconnecting, and Raft retransmits.
    fn drop_queued(&mut self) {
        while self.send_queue.try_next().is_some() {}
        self.shared.local.on_unreachable(self.peer);
    }
}

/// Waits for a message, and batches it with those that are already queued. Returns `None` if the queue is closed.
async fn next_frame(send_queue: &mut SendQueue) -> Option<Vec<Bytes>> {
    let first = send_queue.next().await?;
    let mut bytes = first.len();
    let mut messages = vec![first];

    while bytes < FRAME_BYTES && messages.len() < FRAME_MESSAGES_MAX {
        let Some(next) = send_queue.try_next() else { break };
        bytes += next.len();
        messages.push(next);
    }

    Some(messages)
}
