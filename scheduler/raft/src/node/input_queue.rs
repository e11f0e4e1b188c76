//! The node thread's bounded input queue.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::mpsc::{SyncSender, TrySendError};
use std::time::Duration;

use async_trait::async_trait;
use prost::bytes::Bytes;
use tokio::sync::oneshot;

use crate::driver::{
    ChangeError, ChangeRequest, ChangeResult, Input, ProposeError, ReadError, TransferError,
};
use crate::entry::EntryId;
use crate::membership::MemberId;
use crate::metrics::Metrics;
use crate::node::FatalError;
use crate::node::budget::{Budget, Permit, Priority};
use crate::transport::backlog::Backlog;
use crate::transport::{LocalMember, Rejection};

/// Retry delay suggested to the caller when the queue is full.
const RETRY_AFTER_MS: u64 = 100;

/// Maximum total size of queued Raft messages. A leader never has more than this many unacknowledged bytes in
/// flight.
const RAFT_BYTES_MAX: usize = 256 << 20;
/// Interval at which an async sender retries while the queue is full.
const FULL_RETRY_INTERVAL: Duration = Duration::from_millis(10);

pub(super) type ProposeResult<O> = Result<(EntryId, O), ProposeError>;

/// An input for the node thread.
pub(super) enum NodeInput<O> {
    /// An encoded Raft message from a peer.
    Raft { from: MemberId, message: Bytes },
    /// A driver input from another thread of this member.
    Driver(Input<O>),
    /// A proposal with its budget permit.
    Propose {
        priority: Priority,
        term: u64,
        data: Bytes,
        permit: Permit,
        reply: oneshot::Sender<ProposeResult<O>>,
    },
    /// A request for a linearizable read.
    Read { reply: oneshot::Sender<Result<u64, ReadError>> },
    /// A request to change the membership.
    Change { change: ChangeRequest, reply: oneshot::Sender<Result<ChangeResult, ChangeError>> },
    /// A request to transfer leadership. If `to` is `None`, the driver chooses the target.
    Transfer { to: Option<MemberId>, reply: oneshot::Sender<Result<MemberId, TransferError>> },
    /// An error that stops this member.
    Fatal(FatalError),
}

/// The sending side of the queue. Cheap to clone. Methods do not wait for capacity unless documented
/// otherwise.
pub(super) struct InputQueue<O> {
    sender: SyncSender<NodeInput<O>>,
    budget: Arc<Budget>,
    raft_bytes: Arc<Backlog>,
    metrics: Arc<Metrics>,
}

impl<O> Clone for InputQueue<O> {
    fn clone(&self) -> Self {
        Self {
            sender: self.sender.clone(),
            budget: Arc::clone(&self.budget),
            raft_bytes: Arc::clone(&self.raft_bytes),
            metrics: Arc::clone(&self.metrics),
        }
    }
}

impl<O> std::fmt::Debug for InputQueue<O> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Inbox").finish_non_exhaustive()
    }
}

/// The queue is full, or the node thread has exited.
pub(super) enum SendError {
    Full,
    Closed,
}

impl<O: Send + 'static> InputQueue<O> {
    pub(super) fn new(sender: SyncSender<NodeInput<O>>, budget: Arc<Budget>, metrics: Arc<Metrics>) -> Self {
        Self { sender, budget, raft_bytes: Arc::default(), metrics }
    }

    /// Releases the byte budget of a Raft message that has been dequeued.
    pub(super) fn release_raft_bytes(&self, bytes: usize) {
        self.raft_bytes.remove(bytes);
    }

    /// Sends an input that must not be lost, blocking while the queue is full. Returns `false` if the node
    /// thread has exited.
    pub(super) fn report(&self, input: Input<O>) -> bool {
        self.sender.send(NodeInput::Driver(input)).is_ok()
    }

    /// The async version of [`InputQueue::report`].
    pub(super) async fn report_async(&self, input: Input<O>) {
        let mut next = NodeInput::Driver(input);
        while let Err(TrySendError::Full(back)) = self.sender.try_send(next) {
            next = back;
            tokio::time::sleep(FULL_RETRY_INTERVAL).await;
        }
    }

    /// Like [`InputQueue::report`], for a fatal error.
    pub(super) fn fail(&self, fatal: FatalError) {
        // If the node thread has exited, the member is already stopping.
        let _ = self.sender.send(NodeInput::Fatal(fatal));
    }

    pub(super) fn try_send(&self, input: NodeInput<O>) -> Result<(), SendError> {
        self.sender.try_send(input).map_err(|error| match error {
            TrySendError::Full(_) => SendError::Full,
            TrySendError::Disconnected(_) => SendError::Closed,
        })
    }

    /// Sends an input, or drops it if the queue is full. Raft retries as needed.
    pub(super) fn send_or_drop(&self, input: NodeInput<O>) {
        if let Err(SendError::Full) = self.try_send(input) {
            Metrics::add(self.dropped(), 1);
        }
    }

    pub(super) async fn read(&self) -> Result<u64, ReadError> {
        let (reply, response) = oneshot::channel();
        match self.try_send(NodeInput::Read { reply }) {
            Ok(()) => response.await.unwrap_or(Err(ReadError::Stopped)),
            Err(SendError::Full) => Err(ReadError::Busy { retry_after_ms: RETRY_AFTER_MS }),
            Err(SendError::Closed) => Err(ReadError::Stopped),
        }
    }

    pub(super) async fn propose(&self, priority: Priority, term: u64, data: Bytes) -> ProposeResult<O> {
        let busy = || {
            Metrics::add(&self.metrics.proposals_rejected, 1);
            Err(ProposeError::Busy { retry_after_ms: RETRY_AFTER_MS })
        };
        let Some(permit) = self.budget.try_acquire(priority, data.len()) else { return busy() };
        let (reply, response) = oneshot::channel();
        match self.try_send(NodeInput::Propose { priority, term, data, permit, reply }) {
            Ok(()) => response.await.unwrap_or(Err(ProposeError::Stopped)),
            Err(SendError::Full) => busy(),
            Err(SendError::Closed) => Err(ProposeError::Stopped),
        }
    }

    fn dropped(&self) -> &AtomicU64 {
        &self.metrics.messages_dropped
    }
}

#[async_trait]
impl<O: Send + 'static> LocalMember for InputQueue<O> {
    fn on_raft_message(&self, from: MemberId, message: Bytes) {
        let bytes = message.len();
        if !self.raft_bytes.add(bytes, RAFT_BYTES_MAX) {
            Metrics::add(self.dropped(), 1);
        } else if self.try_send(NodeInput::Raft { from, message }).is_err() {
            self.raft_bytes.remove(bytes);
            Metrics::add(self.dropped(), 1);
        }
    }

    async fn on_handshake(&self, peer: MemberId, incarnation: u64) {
        self.report_async(Input::HandshakeCompleted { peer, incarnation }).await;
    }

    async fn on_located(&self, member: MemberId, address: String) {
        self.report_async(Input::Located { member, address }).await;
    }

    fn on_unreachable(&self, peer: MemberId) {
        self.send_or_drop(NodeInput::Driver(Input::Unreachable { peer }));
    }

    fn on_chunk_request(&self, peer: MemberId, index: u64, found: bool) {
        let input =
            if found { Input::SnapshotServed { peer } } else { Input::SnapshotMissing { peer, index } };
        self.send_or_drop(NodeInput::Driver(input));
    }

    fn on_rejected(&self, by: MemberId, rejection: Rejection) {
        self.send_or_drop(NodeInput::Fatal(FatalError::Rejected { by, rejection }));
    }

    async fn confirm_read(&self) -> Result<u64, ReadError> {
        self.read().await
    }
}
