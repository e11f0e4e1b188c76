//! The `Report` command: applies an agent's status reports for its attempts.

use std::sync::Arc;

use berth_types::command::reply::{Rejection, Reply};
use berth_types::command::{AttemptReport, AttemptUpdate, NodeReport};
use berth_types::id::NodeHandle;
use berth_types::model::NodeState;

use super::AttemptResult;
use crate::apply::Change;
use crate::injected_bugs::{Bug, is_injected};

impl Change<'_> {
    /// Applies a node's reports in sequence order. Duplicates are skipped, and reports about attempts that
    /// are not live on the node have no effect. If the sequence has a gap, the whole batch is rejected,
    /// because acknowledging a later number would also acknowledge the missing report.
    ///
    /// Once the budget is exhausted, the reply acknowledges only the reports so far, and the leader proposes the
    /// others again.
    pub(in crate::apply) fn apply_report(&mut self, report: NodeReport) -> Result<Reply, Rejection> {
        let unknown = || Rejection::UnknownNode(report.node.to_string());
        let node = self.state.tables.nodes.get(report.node).ok_or_else(unknown)?;
        if !is_injected(Bug::UncheckedFence) && (node.epoch != report.epoch || node.journal != report.journal)
        {
            return Err(Rejection::StaleEpoch);
        }
        if node.state != NodeState::Ready {
            return Err(Rejection::StaleEpoch);
        }
        let mut up_to = node.reported;
        check_no_gap(up_to, &report.reports)?;
        for attempt in report.reports {
            if attempt.sequence > up_to && self.has_budget() {
                up_to = attempt.sequence;
                if !self.update_recovered(report.node, &attempt) {
                    self.apply_attempt_report(report.node, attempt);
                }
            }
        }
        if self.state.node(report.node).reported != up_to {
            self.state.tables.nodes.update(report.node, |node| Arc::make_mut(node).reported = up_to);
        }
        Ok(Reply::Reported { up_to })
    }

    pub(in crate::apply) fn apply_attempt_report(&mut self, node: NodeHandle, report: AttemptReport) {
        let existing = self.state.tables.attempts.get(report.attempt);
        if !existing.is_some_and(|attempt| attempt.node == node && attempt.is_live()) {
            return;
        }
        match report.update {
            AttemptUpdate::Started { at, ports } => {
                if !ports.is_empty() {
                    self.state.tables.published.insert(report.attempt, Arc::new(ports));
                }
                self.attempt_started(report.attempt, at);
            }
            AttemptUpdate::Ended {
                reason,
                started,
                at,
                output,
                usage,
                failure_source: fault,
                stopped,
                progress,
            } => {
                if !usage.is_unknown() {
                    self.state.tables.usages.insert(report.attempt, usage);
                }
                if let Some(progress) = progress {
                    self.state.tables.progress.insert(report.attempt, Arc::new(progress));
                }
                let end = AttemptResult { reason, started, at, output: &output, source: fault, stopped };
                self.end_sessions_of(report.attempt);
                self.attempt_ended(report.attempt, end);
            }
        }
    }
}

/// Rejects the reports if there is a gap in the sequence numbers after `applied`.
fn check_no_gap(applied: u64, reports: &[AttemptReport]) -> Result<(), Rejection> {
    let mut up_to = applied;
    for report in reports {
        let expected = up_to.saturating_add(1);
        if report.sequence > expected {
            return Err(Rejection::ReportMissing { expected });
        }
        up_to = up_to.max(report.sequence);
    }
    Ok(())
}
