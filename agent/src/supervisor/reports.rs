//! The queue of attempt status reports for the leader. A report is assigned a sequence number when it is
//! first sent, and is kept until acknowledged. At most one batch is in flight.
//!
//! A report says that an attempt has started or ended. It moves from `waiting` to `sent`, and acknowledgments
//! are cumulative. For example, if the session breaks while reports 5 to 7 are in flight, and the next leader
//! has everything up to 6, the next batch repeats 7 and continues with 8.

use std::collections::{BTreeSet, VecDeque};

use berth_proto::convert::report;
use berth_types::command::{AttemptReport, AttemptUpdate};
use berth_types::encoding::stored;
use berth_types::id::AttemptHandle;
use berth_types::time::Millis;

use crate::clock::BootTime;

/// Maximum number of reports per message.
const BATCH_MAX: usize = 1_000;
/// No more reports are added to a batch once it reaches this size. Even if the last report has the maximum
/// size, the batch fits in a 1 MiB Raft log entry.
const BATCH_BYTES_MAX: usize = 512 * 1024;
/// The most by which a report's protobuf encoding exceeds its encoding in the log, in bytes.
const REPORT_OVERHEAD: usize = 128;
/// The node counts as busy when this many attempts are still starting. A busy node does not need new
/// assignments yet, so it delays reports to send them in larger batches.
const BUSY_THRESHOLD: usize = 16;
/// Interval between report batches while the node is busy.
const BUSY_BATCH_INTERVAL: Millis = Millis(100);

/// Unacknowledged reports, at most two per attempt.
///
/// Sequence numbers are assigned on first send, and only after a server has welcomed this process. They
/// continue from the server's last acknowledged number, so none is reused even if the disk lost data. If a
/// crash loses the acknowledgment of a result, the result is resent under a new number, which is harmless.
#[derive(Debug, Default)]
pub struct Reports {
    /// The next sequence number; `None` until a leader first accepts a session from this process.
    next: Option<u64>,
    /// Reports that have been sent, in sequence order.
    sent: Vec<AttemptReport>,
    in_flight: Option<BootTime>,
    last_sent: Option<BootTime>,
    waiting: VecDeque<(AttemptHandle, AttemptUpdate)>,
    /// Attempts with a result in `sent` or `waiting`.
    results: BTreeSet<AttemptHandle>,
}

impl Reports {
    /// Queues a report, truncated to fit in a message. A result replaces an unsent start report, since it
    /// includes the start time.
    pub fn push(&mut self, attempt: AttemptHandle, update: AttemptUpdate) {
        let update = report::bounded(update);
        if matches!(update, AttemptUpdate::Ended { .. }) {
            self.waiting.retain(|(waiting, _)| *waiting != attempt);
            self.results.insert(attempt);
        }
        self.waiting.push_back((attempt, update));
    }

    /// Returns true while the attempt's result is unacknowledged.
    pub fn has_result(&self, attempt: AttemptHandle) -> bool {
        self.results.contains(&attempt)
    }

    /// Drops the unsent reports of an attempt that the server does not track.
    pub fn withdraw(&mut self, attempt: AttemptHandle) {
        self.waiting.retain(|(waiting, _)| *waiting != attempt);
        self.results.remove(&attempt);
    }

    /// Returns the number of unacknowledged reports.
    pub fn len(&self) -> usize {
        self.sent.len() + self.waiting.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Handles the start of a session. The server already has all reports up to sequence number `reported`.
    pub fn on_welcome(&mut self, reported: u64) {
        self.in_flight = None;
        let Some(next) = self.next else {
            self.next = Some(reported + 1);
            return;
        };

        // Normally the servers have every report before the oldest unacknowledged one, so the numbers have no
        // gap.
        let first = self.sent.first().map_or(next, |report| report.sequence);
        if reported + 1 >= first {
            return self.acknowledge(reported);
        }

        // The servers have lost reports that they acknowledged, because the cluster was restored from a
        // backup. Renumber the pending reports; otherwise the servers would wait forever for the lost ones.
        let mut number = reported;
        for report in &mut self.sent {
            number += 1;
            report.sequence = number;
        }
        self.next = Some(number + 1);
    }

    /// Returns the reports that an acknowledgment of sequence number `up_to` covers.
    pub(super) fn sent_up_to(&self, up_to: u64) -> &[AttemptReport] {
        let count = self.sent.partition_point(|report| report.sequence <= up_to);
        &self.sent[..count]
    }

    /// Drops the reports up to and including sequence number `up_to`.
    pub fn acknowledge(&mut self, up_to: u64) {
        let acked = self.sent_up_to(up_to).len();
        for report in self.sent.drain(..acked) {
            let requeued = self.waiting.iter().any(|(waiting, _)| *waiting == report.attempt);
            if matches!(report.update, AttemptUpdate::Ended { .. }) && !requeued {
                self.results.remove(&report.attempt);
            }
        }

        if self.sent.is_empty() {
            self.in_flight = None;
        }
    }

    /// Returns the send time of the batch in flight, if any.
    pub fn in_flight(&self) -> Option<BootTime> {
        self.in_flight
    }

    /// Returns the time until which queued reports should be held back, given the number of attempts still
    /// starting.
    pub fn delayed_until(&self, starting: usize) -> Option<BootTime> {
        let is_delayed = starting >= BUSY_THRESHOLD && self.sent.is_empty() && !self.waiting.is_empty();
        if !is_delayed {
            return None;
        }
        Some(self.last_sent? + BUSY_BATCH_INTERVAL)
    }

    /// Allows the batch in flight to be resent after a timeout.
    pub fn retry(&mut self) {
        self.in_flight = None;
    }

    /// Returns the next batch, or `None` if one is in flight or there is nothing to send.
    pub fn next_batch(&mut self, now: BootTime) -> Option<Vec<AttemptReport>> {
        let next = self.next.as_mut()?;
        if self.in_flight.is_some() {
            return None;
        }

        // The batch repeats the unacknowledged reports, and is filled up with new ones.
        let mut bytes: usize = self.sent.iter().map(max_encoded_size).sum();
        while self.sent.len() < BATCH_MAX && bytes < BATCH_BYTES_MAX {
            let Some((attempt, update)) = self.waiting.pop_front() else { break };
            let report = AttemptReport { sequence: *next, attempt, update };
            *next += 1;
            bytes += max_encoded_size(&report);
            self.sent.push(report);
        }
        if self.sent.is_empty() {
            return None;
        }

        self.in_flight = Some(now);
        self.last_sent = Some(now);
        Some(self.sent.clone())
    }
}

/// Returns an upper bound on a report's size, both in a message and in the Raft log.
fn max_encoded_size(report: &AttemptReport) -> usize {
    REPORT_OVERHEAD + stored::encoded_len(report)
}

#[cfg(test)]
mod tests;
