//! The report queue. A report gets its sequence number when it is first sent, and stays until it is acknowledged.
//! One batch is in flight at a time.

use std::collections::{BTreeSet, VecDeque};

use berth_proto::convert::report;
use berth_types::command::{AttemptReport, AttemptUpdate};
use berth_types::id::AttemptHandle;
use berth_types::time::Millis;

use crate::clock::Boot;

/// The most reports in one message.
const BATCH_MAX: usize = 1_000;
/// A batch of this many bytes gets no further report. Even with the largest report as its last one, it fits
/// into one entry of the log, which has 1 MiB.
const BATCH_BYTES_MAX: usize = 512 * 1024;
/// The most bytes of a report without its text and its output.
const REPORT_BYTES: usize = 128;
/// A node with so many attempts to start gains nothing from new ones, and the servers gain much from large batches.
const BUSY_FROM: usize = 16;
/// The time between two batches of such a node.
const BUSY_EVERY: Millis = Millis(100);

/// Reports that the server has not acknowledged. There are at most two for each attempt.
///
/// A report gets its number when it is first sent, and only after a server has welcomed this process. The
/// first number follows the last one that the server took, so no number is used twice, whatever the disk has
/// lost. If a crash loses the acknowledgement of an end, the end is sent again under a new number, which
/// changes nothing.
#[derive(Debug, Default)]
pub struct Reports {
    /// The next number; `None` before the first welcome of the process.
    next: Option<u64>,
    /// Reports with numbers, sorted by them.
    sent: Vec<AttemptReport>,
    in_flight: Option<Boot>,
    last_sent: Option<Boot>,
    waiting: VecDeque<(AttemptHandle, AttemptUpdate)>,
    /// Attempts whose end is in `sent` or `waiting`.
    ends: BTreeSet<AttemptHandle>,
}

impl Reports {
    /// Adds a report, cut to what a message can carry. An end replaces a start that was not sent yet, because
    /// the end says the same and more.
    pub fn push(&mut self, attempt: AttemptHandle, update: AttemptUpdate) {
        let update = report::bounded(update);
        if matches!(update, AttemptUpdate::Ended { .. }) {
            self.waiting.retain(|(waiting, _)| *waiting != attempt);
            self.ends.insert(attempt);
        }
        self.waiting.push_back((attempt, update));
    }

    /// True while the attempt's end is not acknowledged.
    pub fn has_end(&self, attempt: AttemptHandle) -> bool {
        self.ends.contains(&attempt)
    }

    /// Removes the unsent reports of an attempt that the server does not know.
    pub fn withdraw(&mut self, attempt: AttemptHandle) {
        self.waiting.retain(|(waiting, _)| *waiting != attempt);
        self.ends.remove(&attempt);
    }

    /// How many reports are not acknowledged.
    pub fn len(&self) -> usize {
        self.sent.len() + self.waiting.len()
    }

    /// True when all are acknowledged.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Begins a session with a server that has the reports up to `reported`.
    pub fn welcomed(&mut self, reported: u64) {
        self.in_flight = None;
        let Some(next) = self.next else {
            self.next = Some(reported + 1);
            return;
        };
        let first = self.sent.first().map_or(next, |report| report.sequence);
        if reported + 1 >= first {
            return self.acknowledged(reported);
        }
        // The servers have fewer reports than they acknowledged: the cluster was made anew from an older
        // backup. The reports here get the numbers that follow. Otherwise the servers would wait for reports
        // that no longer exist.
        let mut number = reported;
        for report in &mut self.sent {
            number += 1;
            report.sequence = number;
        }
        self.next = Some(number + 1);
    }

    /// Removes the reports up to that number, because the server has taken them.
    pub fn acknowledged(&mut self, up_to: u64) {
        let taken = self.sent.iter().take_while(|report| report.sequence <= up_to).count();
        for report in self.sent.drain(..taken) {
            let again = self.waiting.iter().any(|(waiting, _)| *waiting == report.attempt);
            if matches!(report.update, AttemptUpdate::Ended { .. }) && !again {
                self.ends.remove(&report.attempt);
            }
        }
        if self.sent.is_empty() {
            self.in_flight = None;
        }
    }

    /// When the batch in flight was sent, if there is one.
    pub fn in_flight(&self) -> Option<Boot> {
        self.in_flight
    }

    /// Until when the waiting reports are held back on a node that has this number of attempts to start.
    pub fn held_until(&self, starting: usize) -> Option<Boot> {
        let holds = starting >= BUSY_FROM && self.sent.is_empty() && !self.waiting.is_empty();
        self.last_sent.filter(|_| holds).map(|sent| sent + BUSY_EVERY)
    }

    /// Allows the batch in flight to be sent again, because no answer came.
    pub fn retry(&mut self) {
        self.in_flight = None;
    }

    /// Returns the reports to send now; `None` while a batch is in flight, and when there is nothing to send.
    pub fn batch(&mut self, now: Boot) -> Option<Vec<AttemptReport>> {
        let next = self.next.as_mut()?;
        if self.in_flight.is_some() {
            return None;
        }
        let mut bytes: usize = self.sent.iter().map(size).sum();
        while self.sent.len() < BATCH_MAX && bytes < BATCH_BYTES_MAX {
            let Some((attempt, update)) = self.waiting.pop_front() else { break };
            let report = AttemptReport { sequence: *next, attempt, update };
            *next += 1;
            bytes += size(&report);
            self.sent.push(report);
        }
        if self.sent.is_empty() {
            return None;
        }
        (self.in_flight, self.last_sent) = (Some(now), Some(now));
        Some(self.sent.clone())
    }
}

/// The most bytes that a report takes, both in a message and in the log.
fn size(report: &AttemptReport) -> usize {
    match &report.update {
        AttemptUpdate::Started { .. } => REPORT_BYTES,
        AttemptUpdate::Ended { reason, output, .. } => REPORT_BYTES + reason.text().len() + output.len(),
    }
}

#[cfg(test)]
mod tests;
