//! Passes the messages of an agent's session on to the leader.

use std::pin::pin;
use std::time::Duration;

use berth_proto::agent::{self, from_agent};
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use tokio_util::sync::CancellationToken;
use tonic::Streaming;
use tracing::Span;

use super::masking::ReportMasker;
use super::may_act_for;
use crate::auth::Identity;
use crate::auth::known_agents::KnownAgents;
use crate::leader::runner::MessageSender;

/// A session is closed if it has not sent its `Hello` within this time.
const HELLO_TIMEOUT: Duration = Duration::from_secs(30);

/// The receiving half of a session.
pub(super) struct SessionReceiver {
    pub(super) inbound: Streaming<agent::FromAgent>,
    pub(super) masker: ReportMasker,
    pub(super) sender: MessageSender,
    /// The subject of the agent's certificate, if it has one.
    pub(super) subject: Option<Identity>,
    /// `None` if the agent is anonymous.
    pub(super) known: Option<KnownAgents>,
    pub(super) span: Span,
}

impl SessionReceiver {
    /// Forwards messages until the agent disconnects or loses its access, or the server stops.
    pub(super) async fn run(mut self, stop: CancellationToken, mut revoked: BoxFuture<'static, ()>) {
        // While this guard lives, the node counts as having an authenticated agent.
        let mut _registration = None;
        let mut awaits_hello = true;
        let mut stopped = pin!(stop.cancelled());
        let mut hello_timeout = pin!(tokio::time::sleep(HELLO_TIMEOUT));

        loop {
            let message = tokio::select! {
                () = &mut stopped => break,
                () = &mut revoked => break,
                () = &mut hello_timeout, if awaits_hello => break,
                masked = self.masker.next() => {
                    let Some(message) = masked else { break };
                    if !self.sender.send(message).await {
                        break;
                    }
                    continue;
                }
                received = next_message(&mut self.inbound) => match received {
                    Some(message) => message,
                    None => break,
                },
            };

            if let Some(from_agent::Message::Hello(hello)) = &message.message {
                let node = &hello.node;
                if !may_act_for(self.subject.as_ref(), node) {
                    let subject = &self.subject;
                    tracing::warn!(node, ?subject, "agent presented the certificate of a different node");
                    break;
                }

                // Recording the name again for a later `Hello` would append a duplicate to the span.
                if awaits_hello {
                    awaits_hello = false;
                    self.span.record("node", node);
                    tracing::debug!("agent connected");
                }
                _registration = self.known.as_ref().map(|known| known.register(node));
            }

            let Some(message) = self.masker.filter(message) else { continue };
            if !self.sender.send(message).await {
                break;
            }
        }

        tracing::debug!("agent disconnected");
        self.sender.close().await;
    }
}

/// Returns `None` once the stream has ended or failed. It is cancel safe.
async fn next_message(inbound: &mut Streaming<agent::FromAgent>) -> Option<agent::FromAgent> {
    match inbound.next().await? {
        Ok(message) => Some(message),
        // Agents disconnect routinely, so this is not an error.
        Err(status) => {
            tracing::debug!(code = ?status.code(), "the agent's stream failed");
            None
        }
    }
}
