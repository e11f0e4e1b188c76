//! Connects exec and inspection requests to nodes. The server cannot dial a node, so it asks the agent to
//! call back once per request.
//!
//! ```text
//! client ──> open ── InspectionOpen on the log stream ──> agent
//!              ^                                            │
//!              └────────────── Agents.Inspect ──────────────┘
//! ```

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use berth_proto::agent::inspection_frame::Message;
use berth_proto::agent::inspection_open::Purpose;
use berth_proto::agent::{InspectionError, InspectionFrame, InspectionOpen, inspection_error, log_request};
use berth_proto::v1::ExecInput;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use tonic::{Status, Streaming};

use crate::logs::hub::{LogHub, lock};

/// Timeout for the node's callback. Clients fail over after five seconds.
const CALLBACK_TIMEOUT: Duration = Duration::from_secs(4);

/// Tracks the inspections that are waiting for a node's callback. Cheap to clone.
#[derive(Debug, Clone)]
pub struct ExecBroker {
    hub: LogHub,
    // Held only for lookups, never across an await.
    pending: Arc<Mutex<BTreeMap<u64, PendingInspection>>>,
    next: Arc<AtomicU64>,
}

/// An inspection that is waiting for this node's callback.
#[derive(Debug)]
struct PendingInspection {
    node: String,
    sender: oneshot::Sender<Inspection>,
}

/// An open inspection stream from a node. Dropping it ends the inspection.
#[derive(Debug)]
pub struct Inspection {
    responses: Streaming<InspectionFrame>,
    /// Sends the client's input to the node.
    pub input: mpsc::Sender<ExecInput>,
}

impl ExecBroker {
    pub fn new(hub: LogHub) -> ExecBroker {
        ExecBroker { hub, pending: Arc::default(), next: Arc::new(AtomicU64::new(1)) }
    }

    /// Opens an inspection on a node. Returns `None` if the node is not connected to this server or does not
    /// call back in time.
    pub async fn open(&self, node: &str, purpose: Purpose) -> Option<Inspection> {
        let inspection = self.next.fetch_add(1, Ordering::Relaxed);
        let (sender, call) = oneshot::channel();
        // A cancelled request leaves its entry behind.
        lock(&self.pending).retain(|_, pending| !pending.sender.is_closed());
        lock(&self.pending).insert(inspection, PendingInspection { node: node.to_owned(), sender });

        let open = InspectionOpen { inspection, purpose: Some(purpose) };
        let callback = async {
            self.hub.send(node, log_request::Message::Inspection(open)).await?;
            call.await.ok()
        };
        let response = timeout(CALLBACK_TIMEOUT, callback).await.ok().flatten();

        lock(&self.pending).remove(&inspection);
        response
    }

    /// Accepts a node's callback. `may_act_for` checks whether the caller may act for the named node. Returns
    /// `false` if no inspection with this ID is waiting for that node.
    pub fn accept(
        &self,
        inspection: u64,
        may_act_for: impl Fn(&str) -> bool,
        responses: Streaming<InspectionFrame>,
        input: mpsc::Sender<ExecInput>,
    ) -> bool {
        let mut pending = lock(&self.pending);
        if !pending.get(&inspection).is_some_and(|pending| may_act_for(&pending.node)) {
            return false;
        }

        let Some(waiting) = pending.remove(&inspection) else { return false };
        waiting.sender.send(Inspection { responses, input }).is_ok()
    }
}

impl Inspection {
    /// Returns the node's next message, or `None` at the end of the stream.
    pub async fn next(&mut self) -> Option<Message> {
        message_of(self.responses.message().await)
    }
}

/// Converts a broken stream to an error, so that a partial file is not mistaken for a complete one.
fn message_of(response: Result<Option<InspectionFrame>, Status>) -> Option<Message> {
    let Ok(response) = response else {
        let message = "the connection to the node was closed".to_owned();
        return Some(Message::Error(InspectionError {
            code: inspection_error::Code::Unable.into(),
            message,
        }));
    };
    response?.message
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn broken_stream_is_an_error_not_eof() {
        assert!(matches!(message_of(Err(Status::unknown("reset"))), Some(Message::Error(_))));
        assert_eq!(message_of(Ok(None)), None);
    }
}
