//! Bounded queues between agent connections and the leader.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use berth_proto::agent;
use prost::Message as _;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use crate::leader::ConnectionId;

/// Capacity of the leader's input queue. Senders wait when it is full.
const INPUTS_MAX: usize = 4_096;
/// Capacity of each agent's outbound queue, in batches. On overflow, the connection is closed and the agent
/// reconnects.
const BATCHES_MAX: usize = 1_024;
/// Capacity of each agent's outbound queue, in bytes. A batch counts as at most half of it, so that any batch fits.
const OUTBOUND_BYTES_MAX: u32 = 64 << 20;
/// How many bytes of one agent's messages may wait in the leader's input queue. A larger message waits alone.
const INBOUND_BYTES_MAX: u32 = 1 << 20;

/// The messages for one agent that result from one input of the leader. They take one place in the queue, so that
/// no number of assignments can overflow the queue of an agent that is reading.
#[derive(Debug)]
pub struct Batch {
    pub messages: Vec<agent::ToAgent>,
    _room: OwnedSemaphorePermit,
}

/// The leader's end of an agent's outbound queue.
#[derive(Debug)]
pub(super) struct Outbox {
    batches: mpsc::Sender<Batch>,
    room: Arc<Semaphore>,
}

impl Outbox {
    /// Queues messages. Returns `false` if the connection is closed or the agent is not reading.
    pub(super) fn push(&self, messages: Vec<agent::ToAgent>) -> bool {
        let bytes = permits(messages.iter().map(agent::ToAgent::encoded_len).sum(), OUTBOUND_BYTES_MAX / 2);
        let room = Arc::clone(&self.room).try_acquire_many_owned(bytes);
        room.is_ok_and(|room| self.batches.try_send(Batch { messages, _room: room }).is_ok())
    }

    pub(super) fn is_closed(&self) -> bool {
        self.batches.is_closed()
    }
}

fn permits(bytes: usize, max: u32) -> u32 {
    u32::try_from(bytes).map_or(max, |bytes| bytes.min(max))
}

/// Opens agent connections to the leader. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Connections {
    inputs: mpsc::Sender<ConnectionEvent>,
    next: Arc<AtomicU64>,
}

/// The connection of one agent.
#[derive(Debug)]
pub struct Connection {
    id: ConnectionId,
    inputs: mpsc::Sender<ConnectionEvent>,
    /// Messages for the agent. The channel closes when the leader closes the connection.
    pub messages: mpsc::Receiver<Batch>,
}

#[derive(Debug)]
pub(super) enum ConnectionEvent {
    Opened(ConnectionId, Outbox),
    /// A message, and its share of the agent's room in the queue.
    Message(ConnectionId, Box<agent::FromAgent>, OwnedSemaphorePermit),
    Closed(ConnectionId),
}

impl Connections {
    pub(super) fn new() -> (Connections, mpsc::Receiver<ConnectionEvent>) {
        let (inputs, events) = mpsc::channel(INPUTS_MAX);
        (Connections { inputs, next: Arc::new(AtomicU64::new(1)) }, events)
    }

    pub async fn open(&self) -> Connection {
        let id = ConnectionId(self.next.fetch_add(1, Ordering::Relaxed));
        let (batches, messages) = mpsc::channel(BATCHES_MAX);
        let outbox = Outbox { batches, room: Arc::new(Semaphore::new(OUTBOUND_BYTES_MAX as usize)) };
        // If the runner has exited, the event is dropped with its sender, which closes the connection
        // immediately.
        let _ = self.inputs.send(ConnectionEvent::Opened(id, outbox)).await;
        Connection { id, inputs: self.inputs.clone(), messages }
    }
}

impl Connection {
    /// Returns the sender for the agent's messages.
    pub fn sender(&self) -> MessageSender {
        let room = Arc::new(Semaphore::new(INBOUND_BYTES_MAX as usize));
        MessageSender { id: self.id, inputs: self.inputs.clone(), room }
    }
}

/// Passes the messages of one agent to the leader.
#[derive(Debug)]
pub struct MessageSender {
    id: ConnectionId,
    inputs: mpsc::Sender<ConnectionEvent>,
    room: Arc<Semaphore>,
}

impl MessageSender {
    /// Sends a message, waiting while the queue is full. Returns `false` if the server is shutting down.
    pub async fn send(&self, message: agent::FromAgent) -> bool {
        let bytes = permits(message.encoded_len(), INBOUND_BYTES_MAX);
        let Ok(room) = Arc::clone(&self.room).acquire_many_owned(bytes).await else { return false };
        self.inputs.send(ConnectionEvent::Message(self.id, Box::new(message), room)).await.is_ok()
    }

    /// Reports that the agent has closed the connection.
    pub async fn close(self) {
        // If the runner has exited, the connection is already closed.
        let _ = self.inputs.send(ConnectionEvent::Closed(self.id)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn outbound_queue_takes_any_batch_but_bounds_the_backlog() {
        let (connections, mut events) = Connections::new();
        let mut connection = connections.open().await;
        let Some(ConnectionEvent::Opened(_, outbox)) = events.recv().await else { panic!() };
        let part = agent::DesiredState { volumes: vec!["v".repeat(64 << 10)], ..Default::default() };
        let message = agent::ToAgent { fence: None, message: Some(agent::to_agent::Message::Desired(part)) };
        let batch = || vec![message.clone(); 2 * BATCHES_MAX];
        assert_eq!([(); 3].map(|()| outbox.push(batch())), [true, true, false]);
        connection.messages.recv().await;
        assert!(outbox.push(batch()));
    }
}
