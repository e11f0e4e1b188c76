//! Queue of agent reports that are waiting because the Raft log was busy.

use std::collections::BTreeMap;

use berth_types::command::NodeReport;
use berth_types::time::Millis;

use super::ConnectionId;

/// The most reports of one agent that wait. An agent usually has only one in progress.
const WAITING_MAX: usize = 8;

/// Reports that wait because the log was busy. They are proposed again in the order in which the agent made
/// them, so all reports of an agent wait for its first one.
#[derive(Debug, Default)]
pub(super) struct DelayedReports {
    waiting: BTreeMap<ConnectionId, Waiting>,
}

#[derive(Debug)]
struct Waiting {
    until: Millis,
    reports: Vec<NodeReport>,
}

impl DelayedReports {
    /// Whether reports of this agent wait.
    pub(super) fn holds(&self, connection: ConnectionId) -> bool {
        self.waiting.contains_key(&connection)
    }

    /// Lets a report wait until `until`, or as long as the agent's earlier reports. Returns `false` if too
    /// many wait.
    pub(super) fn push(&mut self, connection: ConnectionId, report: NodeReport, until: Millis) -> bool {
        let waiting =
            self.waiting.entry(connection).or_insert_with(|| Waiting { until, reports: Vec::new() });
        let room = waiting.reports.len() < WAITING_MAX;
        if room {
            waiting.reports.push(report);
        }
        room
    }

    /// Removes and returns the reports that have waited long enough.
    pub(super) fn due(&mut self, now: Millis) -> Vec<(ConnectionId, NodeReport)> {
        let mut due = Vec::new();
        self.waiting.retain(|connection, waiting| {
            let over = waiting.until <= now;
            if over {
                due.extend(waiting.reports.drain(..).map(|report| (*connection, report)));
            }
            !over
        });
        due
    }

    /// Drops the reports of an agent whose connection has ended.
    pub(super) fn drop(&mut self, connection: ConnectionId) {
        self.waiting.remove(&connection);
    }
}
