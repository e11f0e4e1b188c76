//! Bounded queues between agent connections and the leader.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use berth_proto::agent;
use tokio::sync::mpsc;

use crate::leader::ConnectionId;

/// The most inputs that wait for the leader. Above this, senders wait.
const INPUTS_MAX: usize = 4_096;
/// The most messages that wait for one agent. The connection of an agent that reads more slowly is closed,
/// and the agent dials again.
const MESSAGES_MAX: usize = 1_024;

/// Opens connections of agents to the leader. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Connections {
    inputs: mpsc::Sender<Arrival>,
    next: Arc<AtomicU64>,
}

/// The connection of one agent.
#[derive(Debug)]
pub struct Connection {
    id: ConnectionId,
    inputs: mpsc::Sender<Arrival>,
    /// The messages for the agent. The channel ends when the leader has closed the connection.
    pub messages: mpsc::Receiver<agent::ToAgent>,
}

#[derive(Debug)]
pub(super) enum Arrival {
    Opened(ConnectionId, mpsc::Sender<agent::ToAgent>),
    Message(ConnectionId, Box<agent::FromAgent>),
    Closed(ConnectionId),
}

impl Connections {
    pub(super) fn new() -> (Connections, mpsc::Receiver<Arrival>) {
        let (inputs, arrivals) = mpsc::channel(INPUTS_MAX);
        (Connections { inputs, next: Arc::new(AtomicU64::new(1)) }, arrivals)
    }

    pub async fn open(&self) -> Connection {
        let id = ConnectionId(self.next.fetch_add(1, Ordering::Relaxed));
        let (sender, messages) = mpsc::channel(MESSAGES_MAX);
        // If the loop has ended, the arrival is dropped with its sender, and the connection ends at once.
        let _ = self.inputs.send(Arrival::Opened(id, sender)).await;
        Connection { id, inputs: self.inputs.clone(), messages }
    }
}

impl Connection {
    /// The sender for messages of the agent.
    pub fn speaker(&self) -> Speaker {
        Speaker { id: self.id, inputs: self.inputs.clone() }
    }
}

/// Passes the messages of one agent to the leader.
#[derive(Debug)]
pub struct Speaker {
    id: ConnectionId,
    inputs: mpsc::Sender<Arrival>,
}

impl Speaker {
    /// Passes a message on. Waits while the leader is busy. Returns `false` if the server stops.
    pub async fn say(&self, message: agent::FromAgent) -> bool {
        self.inputs.send(Arrival::Message(self.id, Box::new(message))).await.is_ok()
    }

    /// Reports that the agent has closed the connection.
    pub async fn close(self) {
        // If the loop has ended, the connection has ended too.
        let _ = self.inputs.send(Arrival::Closed(self.id)).await;
    }
}
