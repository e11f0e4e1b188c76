//! Selects the output to upload next. Attempts are served round-robin, so that a noisy one cannot starve the others.
//!
//! ```text
//! update ──> due attempts ──> next_batch ──> (the leader) ──> acknowledge
//! ```
//! The log files are the only queue. A failed batch changes no state, so its bytes are sent again.

use std::collections::{BTreeMap, VecDeque};

use berth_proto::agent::{LogBatchReceipt, LogParts};
use berth_types::id::AttemptHandle;
use berth_types::time::Millis;
use prost::Message;

use crate::clock::BootTime;
use crate::supervisor::AttemptLocation;
use track::{PART_BYTES_MAX, UploadCursor};

#[cfg(test)]
mod tests;
mod track;

/// Upload interval for running attempts. The output of a finished attempt is uploaded immediately.
const UPLOAD_INTERVAL: Millis = Millis(2_000);
/// No more attempts are added to a batch once it reaches this size.
const LOG_BATCH_BYTES: usize = 1 << 20;
/// Maximum number of attempts read per batch.
const ATTEMPTS_MAX: usize = 1_000;
/// Maximum number of attempts waiting for upload. This is more than the node retains on disk, so an attempt
/// is only dropped from the queue after its logs have been deleted.
const WAITING_MAX: usize = 100_000;

#[derive(Debug, Default)]
pub(crate) struct Shipper {
    /// Attempts that may have unsent output but are not yet due for upload.
    waiting: BTreeMap<AttemptHandle, UploadCursor>,
    due: BTreeMap<AttemptHandle, UploadCursor>,
    /// The keys of `due`, in upload order.
    queue: VecDeque<AttemptHandle>,
    next_running_upload: Option<BootTime>,
    /// Runs whose output the server recently declined, and when to retry uploading it.
    deferred_runs: BTreeMap<String, BootTime>,
}

impl Shipper {
    /// Adds attempts that may have new output, and queues the ones that are due for upload.
    pub(crate) fn update(&mut self, attempts: Vec<(AttemptHandle, AttemptLocation)>, now: BootTime) {
        for (attempt, location) in attempts {
            match self.due.get_mut(&attempt).or(self.waiting.get_mut(&attempt)) {
                Some(track) => track.location = location,
                None => {
                    self.waiting.insert(attempt, UploadCursor::new(attempt, location));
                }
            }
        }

        self.deferred_runs.retain(|_, until| now < *until);
        let include_running = self.next_running_upload.is_none_or(|due| now >= due);
        if include_running {
            self.next_running_upload = Some(now + UPLOAD_INTERVAL);
        }

        // Queue the newest attempts first, because users look for recent logs after a long outage.
        for (attempt, track) in
            self.waiting.extract_if(.., |_, track| include_running || track.location.finished)
        {
            self.queue.push_front(attempt);
            self.due.insert(attempt, track);
        }

        let kept = WAITING_MAX.min(self.queue.len());
        for attempt in self.queue.drain(kept..) {
            self.due.remove(&attempt);
        }
    }

    pub(crate) fn has_due(&self) -> bool {
        !self.queue.is_empty()
    }

    /// Reads the next batch, which may be empty.
    pub(crate) fn next_batch(&mut self, now: BootTime) -> LogParts {
        let mut parts = Vec::new();
        let mut bytes = 0;
        for _ in 0..ATTEMPTS_MAX {
            let Some(attempt) = self.queue.pop_front() else { break };
            let Some(mut track) = self.due.remove(&attempt) else { break };

            if !self.deferred_runs.contains_key(track.run()) {
                parts.extend(track.read(now).into_iter().inspect(|part| bytes += part.encoded_len()));
            }
            if !track.is_done() {
                self.waiting.insert(attempt, track);
            }
            if bytes >= LOG_BATCH_BYTES {
                break;
            }
        }
        LogParts { parts }
    }

    /// Advances the offsets by the amounts that the server accepted from the last batch.
    pub(crate) fn acknowledge(&mut self, shipped: &LogParts, receipt: &LogBatchReceipt, now: BootTime) {
        let mut backlogged = Vec::new();
        for (part, receipt) in shipped.parts.iter().zip(&receipt.parts) {
            let attempt = AttemptHandle(part.attempt);
            let Some(track) = self.waiting.get_mut(&attempt) else { continue };
            match receipt.accepted_bytes {
                Some(taken) => track.advance(part, taken),
                None => {
                    self.deferred_runs.insert(track.run().to_owned(), now + UPLOAD_INTERVAL);
                }
            }
            if receipt.accepted_bytes > Some(PART_BYTES_MAX as u64 / 2) {
                backlogged.push(attempt);
            }
        }

        // An attempt that sent a large part probably has more, so it does not wait for the next interval.
        for (attempt, track) in backlogged.iter().filter_map(|attempt| self.waiting.remove_entry(attempt)) {
            self.queue.push_back(attempt);
            self.due.insert(attempt, track);
        }
    }
}
