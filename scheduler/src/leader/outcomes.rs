//! What becomes of the leader's proposals: their outcomes, and what the agents hear of them.

use std::sync::Arc;

use berth_proto::agent::{self, refused::Code};
use berth_raft::entry::EntryId;
use berth_types::command::reply::{Applied, Refusal, Reply};
use berth_types::id::NodeEpoch;
use berth_types::time::Millis;

use super::protocol::{ConnectionId, NotApplied, Ticket};
use super::session::Step;
use super::{Leader, Now, Purpose};

impl Leader {
    pub(super) fn take_outcome(
        &mut self,
        ticket: Ticket,
        outcome: Result<(EntryId, Arc<Applied>), NotApplied>,
        now: Now,
    ) {
        let Some(purpose) = self.proposed.remove(&ticket) else { return };
        match (purpose, outcome) {
            (Purpose::LeaderTask(task), outcome) => {
                self.tasks.outcome(task, outcome.map(|(entry, _)| entry), now);
            }
            (Purpose::Registration(connection), Ok((entry, applied))) => {
                self.registered(connection, entry, &applied.reply, now);
            }
            (Purpose::Reports(connection, report), Ok((_, applied))) => {
                self.reported(connection, report.epoch, &applied.reply);
            }
            (Purpose::Reports(connection, report), Err(NotApplied::Busy { retry_after })) => {
                let until = Millis(now.steady.0 + retry_after.0);
                if self.sessions.contains_key(&connection) {
                    self.delay(connection, *report, until);
                }
            }
            (Purpose::Registration(connection) | Purpose::Reports(connection, _), Err(error)) => {
                self.perform(connection, refusal_of(error));
            }
        }
    }

    fn registered(&mut self, connection: ConnectionId, entry: EntryId, reply: &Reply, now: Now) {
        let Some(session) = self.sessions.get_mut(&connection) else { return };
        let step = match reply {
            Reply::Registered { node, epoch } => {
                session.registered(*node, *epoch);
                self.tasks.leases.renew(*node, *epoch, now.steady);
                if self.view.applied >= entry {
                    Step::Welcome
                } else {
                    self.unseen.push((entry, connection));
                    Step::Nothing
                }
            }
            Reply::Refused(Refusal::Full { .. }) => Step::refuse(Code::Full, "too many nodes"),
            Reply::Refused(refusal @ Refusal::NodeRemoved(_)) => Step::removed(&refusal.to_string()),
            other => Step::refuse(Code::Invalid, &format!("the registration was not taken: {other:?}")),
        };
        self.perform(connection, step);
    }

    fn reported(&mut self, connection: ConnectionId, epoch: NodeEpoch, reply: &Reply) {
        let Some(session) = self.sessions.get(&connection) else { return };
        let step = match reply {
            Reply::Reported { up_to } => {
                Step::Send(agent::to_agent::Message::ReportsAck(agent::ReportsAck { up_to: *up_to }))
            }
            Reply::Refused(Refusal::StaleEpoch) if session.outruns(epoch) => Step::Nothing,
            Reply::Refused(Refusal::ReportMissing { .. }) => {
                // When the agent dials again, the welcome tells it from which report on to send again.
                Step::refuse(Code::Closed, "a report is missing; dial again")
            }
            _ => Step::refuse(Code::StaleEpoch, "the node has another epoch; say hello again"),
        };
        self.perform(connection, step);
    }
}

/// The answer to an agent whose proposal was not applied.
fn refusal_of(error: NotApplied) -> Step {
    let retry_after = match error {
        NotApplied::TooLarge => {
            return Step::refuse(Code::Invalid, "this is more than fits into one entry of the log");
        }
        NotApplied::Busy { retry_after } => retry_after,
        NotApplied::Deposed => Millis(0),
    };
    // The agent dials again, finds the new leader, and repeats what was not acknowledged.
    Step::refuse_for(Code::Closed, "the server could not take it; dial again", retry_after.0)
}
