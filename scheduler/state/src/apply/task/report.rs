//! `Report`: takes what an agent reports about its attempts.

use std::sync::Arc;

use berth_types::command::reply::{Refusal, Reply};
use berth_types::command::{AttemptReport, AttemptUpdate, NodeReport};
use berth_types::id::NodeHandle;
use berth_types::model::NodeState;

use super::End;
use crate::apply::Change;
use crate::injected_bugs::{Bug, planted};

impl Change<'_> {
    /// Applies a node's reports in order. A report may arrive any number of times: one that was applied
    /// before is skipped, and one about an attempt that is not live on the node changes nothing. If a report
    /// is missing, all are refused, because a later number would acknowledge the missing report.
    pub(in crate::apply) fn take_report(&mut self, report: NodeReport) -> Result<Reply, Refusal> {
        let unknown = || Refusal::UnknownNode(report.node.to_string());
        let node = self.state.tables.nodes.get(report.node).ok_or_else(unknown)?;
        if !planted(Bug::UncheckedFence) && (node.epoch != report.epoch || node.journal != report.journal) {
            return Err(Refusal::StaleEpoch);
        }
        if node.state != NodeState::Ready {
            return Err(Refusal::StaleEpoch);
        }
        let mut up_to = node.reported;
        none_is_missing(up_to, &report.reports)?;
        for attempt in report.reports {
            if attempt.sequence > up_to {
                up_to = attempt.sequence;
                if !self.add_to_trace(report.node, &attempt) {
                    self.take_attempt_report(report.node, attempt);
                }
            }
        }
        if self.state.node(report.node).reported != up_to {
            self.state.tables.nodes.update(report.node, |node| Arc::make_mut(node).reported = up_to);
        }
        Ok(Reply::Reported { up_to })
    }

    pub(in crate::apply) fn take_attempt_report(&mut self, node: NodeHandle, report: AttemptReport) {
        let known = self.state.tables.attempts.get(report.attempt);
        if !known.is_some_and(|attempt| attempt.node == node && attempt.is_live()) {
            return;
        }
        match report.update {
            AttemptUpdate::Started { at, ports } => {
                if !ports.is_empty() {
                    self.state.tables.published.insert(report.attempt, Arc::new(ports));
                }
                self.attempt_started(report.attempt, at);
            }
            AttemptUpdate::Ended { reason, started, at, output, usage, fault, stopped, progress } => {
                if !usage.is_unknown() {
                    self.state.tables.usages.insert(report.attempt, usage);
                }
                if let Some(progress) = progress {
                    self.state.tables.progress.insert(report.attempt, Arc::new(progress));
                }
                let end = End { reason, started, at, output: &output, fault, stopped };
                self.attempt_ended(report.attempt, end);
            }
        }
    }
}

/// Refuses the reports if a number after `known` is left out.
fn none_is_missing(known: u64, reports: &[AttemptReport]) -> Result<(), Refusal> {
    let mut up_to = known;
    for report in reports {
        let expected = up_to.saturating_add(1);
        if report.sequence > expected {
            return Err(Refusal::ReportMissing { expected });
        }
        up_to = up_to.max(report.sequence);
    }
    Ok(())
}
