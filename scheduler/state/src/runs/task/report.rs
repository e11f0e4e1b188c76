//! The `Report` command: applies an agent's status reports for its attempts.
//!
//! An agent numbers its reports consecutively, and resends each until it is acknowledged. The node's record
//! holds the highest number applied, so each report takes effect exactly once. If that is 7, the batch 6, 7,
//! 8 applies only 8, and the batch 9, 10 is rejected.

use std::sync::Arc;

use berth_types::command::reply::{Rejection, Reply};
use berth_types::command::{AttemptReport, AttemptUpdate, NodeReport};
use berth_types::id::NodeHandle;
use berth_types::injected_bugs::{Bug, is_injected};
use berth_types::model::NodeState;

use super::{AttemptResult, attempt_ended, attempt_started};
use crate::runs::tables;
use crate::store::Change;
use crate::{cluster, hooks};

/// Applies a node's reports in sequence order. Duplicates are skipped, and reports about attempts that
/// are not live on the node have no effect. If the sequence has a gap, the whole batch is rejected,
/// because acknowledging a later number would also acknowledge the missing report.
///
/// Once the budget is exhausted, the reply acknowledges only the reports so far, and the leader proposes the
/// others again.
pub(crate) fn apply_report(cx: &mut Change<'_>, report: NodeReport) -> Result<Reply, Rejection> {
    let unknown = || Rejection::UnknownNode(report.node.to_string());
    let node = cx.state.tables.nodes().get(report.node).ok_or_else(unknown)?;

    // Reject reports from an earlier registration (epoch) or another agent (journal). The simulation can turn
    // this check off, to prove that it detects the resulting bug.
    if !is_injected(Bug::UncheckedFence) && (node.epoch != report.epoch || node.journal != report.journal) {
        return Err(Rejection::StaleEpoch);
    }
    if node.state != NodeState::Ready {
        return Err(Rejection::StaleEpoch);
    }

    let mut up_to = node.reported;
    check_no_gap(up_to, &report.reports)?;

    for attempt in report.reports {
        let is_duplicate = attempt.sequence <= up_to;
        if is_duplicate || !cx.has_budget() {
            continue;
        }

        up_to = attempt.sequence;

        // After a restore from a backup, the attempt may still be waiting to be added to the state. The
        // report is then stored with it, and applied later.
        if !hooks::update_recovered(cx, report.node, &attempt) {
            apply_attempt_report(cx, report.node, attempt);
        }
    }

    if cx.state.node(report.node).reported != up_to {
        cluster::record_reports(cx.state, report.node, up_to);
    }
    Ok(Reply::Reported { up_to })
}

/// Records that an attempt has started or ended. Does nothing unless the attempt is live on `node`.
pub(crate) fn apply_attempt_report(cx: &mut Change<'_>, node: NodeHandle, report: AttemptReport) {
    let existing = cx.state.tables.attempts().get(report.attempt);
    if !existing.is_some_and(|attempt| attempt.node == node && attempt.is_live()) {
        return;
    }

    match report.update {
        AttemptUpdate::Started { at, ports } => {
            if !ports.is_empty() {
                tables::published::insert(cx.state, report.attempt, Arc::new(ports));
            }
            attempt_started(cx, report.attempt, at);
        }
        AttemptUpdate::Ended { reason, started, at, output, usage, failure_source, stopped, progress } => {
            if !usage.is_unknown() {
                tables::usages::insert(cx.state, report.attempt, usage);
            }
            if let Some(progress) = progress {
                tables::progress::insert(cx.state, report.attempt, Arc::new(progress));
            }

            let end = AttemptResult { reason, started, at, output: &output, source: failure_source, stopped };
            hooks::end_sessions_of(cx, report.attempt);
            attempt_ended(cx, report.attempt, end);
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
