//! Connects exec and inspect requests to nodes. The server cannot dial a node, so it asks the agent to call back, once per
//! request.
//!
//! ```text
//! client ──> open ── VisitOpen on the log stream ──> agent
//!              ^                                       │
//!              └──────────── Agents.Visit ─────────────┘
//! ```

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use berth_proto::agent::visit_answer::Message;
use berth_proto::agent::visit_open::Purpose;
use berth_proto::agent::{VisitAnswer, VisitError, VisitOpen, log_request, visit_error};
use berth_proto::v1::ExecInput;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use tonic::{Status, Streaming};

use crate::logs::hub::{LogHub, lock};

/// How long a node may take to call. A client tries elsewhere after five seconds.
const CALL_WITHIN: Duration = Duration::from_secs(4);

/// The visits for which a node is to call. Cheap to clone.
#[derive(Debug, Clone)]
pub struct ExecBroker {
    hub: LogHub,
    // Locked only for look-ups, never over an await.
    expected: Arc<Mutex<BTreeMap<u64, Expected>>>,
    next: Arc<AtomicU64>,
}

/// A visit for which this node is to call.
#[derive(Debug)]
struct Expected {
    node: String,
    called: oneshot::Sender<Visit>,
}

/// The node's call for a visit. Dropping it ends the visit.
#[derive(Debug)]
pub struct Visit {
    answers: Streaming<VisitAnswer>,
    /// Gives the node what the visitor types.
    pub typed: mpsc::Sender<ExecInput>,
}

impl ExecBroker {
    pub fn new(hub: LogHub) -> ExecBroker {
        ExecBroker { hub, expected: Arc::default(), next: Arc::new(AtomicU64::new(1)) }
    }

    /// Asks a node to receive a visitor; `None` when it is not connected to this server, or does not call in time.
    pub async fn open(&self, node: &str, purpose: Purpose) -> Option<Visit> {
        let visit = self.next.fetch_add(1, Ordering::Relaxed);
        let (called, call) = oneshot::channel();
        lock(&self.expected).insert(visit, Expected { node: node.to_owned(), called });
        let open = VisitOpen { visit, purpose: Some(purpose) };
        let answered = async {
            self.hub.tell(node, log_request::Message::Visit(open)).await?;
            call.await.ok()
        };
        let answer = timeout(CALL_WITHIN, answered).await.ok().flatten();
        lock(&self.expected).remove(&visit);
        answer
    }

    /// Takes the call of a node. `speaks_for` says whether the caller may be the node with this name. Returns false if nobody
    /// waits for the call, or not for this node's.
    pub fn called(
        &self,
        visit: u64,
        speaks_for: impl Fn(&str) -> bool,
        answers: Streaming<VisitAnswer>,
        typed: mpsc::Sender<ExecInput>,
    ) -> bool {
        let mut expected = lock(&self.expected);
        if !expected.get(&visit).is_some_and(|expected| speaks_for(&expected.node)) {
            return false;
        }
        expected.remove(&visit).is_some_and(|expected| expected.called.send(Visit { answers, typed }).is_ok())
    }
}

impl Visit {
    /// The next message of the node; `None` at the end.
    pub async fn next(&mut self) -> Option<Message> {
        message_of(self.answers.message().await)
    }
}

/// A call that broke gives an error, so that a part of a file does not look like all of it.
fn message_of(answer: Result<Option<VisitAnswer>, Status>) -> Option<Message> {
    let Ok(answer) = answer else {
        let message = "the connection to the node has ended".to_owned();
        return Some(Message::Error(VisitError { code: visit_error::Code::Unable.into(), message }));
    };
    answer?.message
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_broken_call_is_not_taken_for_the_end_of_a_visit() {
        assert!(matches!(message_of(Err(Status::unknown("reset"))), Some(Message::Error(_))));
        assert_eq!(message_of(Ok(None)), None);
    }
}
