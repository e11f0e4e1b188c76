//! Handles the outcomes of the leader's proposals and reports them to agents.

use std::sync::Arc;

use berth_proto::agent::{self, rejected::Code};
use berth_raft::entry::EntryId;
use berth_types::command::reply::{Applied, Rejection, Reply};
use berth_types::id::NodeEpoch;
use berth_types::time::Millis;

use super::protocol::{ConnectionId, NotApplied, ProposalId};
use super::session::Action;
use super::{Leader, Now, Purpose};

impl Leader {
    pub(super) fn on_outcome(
        &mut self,
        proposal: ProposalId,
        outcome: Result<(EntryId, Arc<Applied>), NotApplied>,
        now: Now,
    ) {
        self.load.on_outcome(proposal);
        let Some(purpose) = self.proposed.remove(&proposal) else { return };

        match (purpose, outcome) {
            (Purpose::LeaderTask(task), outcome) => {
                self.tasks.on_outcome(task, outcome.map(|(entry, _)| entry), now);
            }
            // If this was not applied, the agent is asked again after its next heartbeat.
            (Purpose::ErasureConfirmation, _) => {}
            (Purpose::Registration(connection), Ok((entry, applied))) => {
                self.on_registered(connection, entry, &applied.reply, now);
            }
            (Purpose::Reports(connection, mut report), Ok((_, applied))) => {
                self.on_reported(connection, report.epoch, &applied.reply);

                // Reports that exceeded the entry's work budget continue in another entry.
                if let Reply::Reported { up_to } = applied.reply {
                    report.reports.retain(|report| report.sequence > up_to);
                    if !report.reports.is_empty() && self.sessions.contains_key(&connection) {
                        self.propose_reports(connection, report);
                    }
                }
            }
            (Purpose::Reports(connection, report), Err(NotApplied::Busy { retry_after })) => {
                let until = now.monotonic + retry_after;
                if self.sessions.contains_key(&connection) {
                    self.delay(connection, *report, until);
                }
            }
            (Purpose::Registration(connection) | Purpose::Reports(connection, _), Err(error)) => {
                self.perform(connection, rejection_for(error));
            }
        }
    }

    fn on_registered(&mut self, connection: ConnectionId, entry: EntryId, reply: &Reply, now: Now) {
        let Some(session) = self.sessions.get_mut(&connection) else { return };
        let action = match reply {
            Reply::Registered { node, epoch } => {
                session.registered(*node, *epoch);
                self.tasks.leases.renew(*node, *epoch, now.monotonic);

                // The welcome message is built from the view, so the view must include the registration.
                if self.view.applied >= entry {
                    Action::Welcome
                } else {
                    self.pending_welcomes.push((entry, connection));
                    Action::Nothing
                }
            }
            Reply::Rejected(Rejection::Full { .. }) => Action::reject(
                Code::Full,
                "too many nodes; remove some, or raise `berth operator state-memory`",
            ),
            Reply::Rejected(rejection @ Rejection::NodeRemoved(_)) => Action::removed(&rejection.to_string()),
            other => Action::reject(Code::Invalid, &format!("the registration was rejected: {other:?}")),
        };

        self.perform(connection, action);
    }

    fn on_reported(&mut self, connection: ConnectionId, epoch: NodeEpoch, reply: &Reply) {
        let Some(session) = self.sessions.get(&connection) else { return };
        let action = match reply {
            Reply::Reported { up_to } => {
                Action::Send(agent::to_agent::Message::ReportsAck(agent::ReportsAck { up_to: *up_to }))
            }
            Reply::Rejected(Rejection::StaleEpoch) if session.is_superseded(epoch) => Action::Nothing,
            Reply::Rejected(Rejection::ReportMissing { .. }) => {
                // When the agent reconnects, the welcome message tells it the sequence number from which to
                // resend its reports.
                Action::reject(Code::Closed, "a report is missing; reconnect")
            }
            _ => Action::reject(Code::StaleEpoch, "the node's epoch has changed; register again"),
        };

        self.perform(connection, action);
    }
}

/// Returns the rejection for an agent whose proposal was not applied.
fn rejection_for(error: NotApplied) -> Action {
    let retry_after = match error {
        NotApplied::TooLarge => {
            return Action::reject(Code::Invalid, "the message exceeds the maximum log entry size");
        }
        NotApplied::Busy { retry_after } => retry_after,
        NotApplied::Deposed => Millis(0),
    };

    // The agent reconnects, finds the new leader and resends unacknowledged messages.
    Action::reject_with_retry(
        Code::Closed,
        "the server could not commit the message; reconnect",
        retry_after.0,
    )
}
