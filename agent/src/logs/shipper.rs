//! Selects the output to upload next. Attempts are served round-robin, so that a noisy one cannot starve the others.
//!
//! ```text
//! learn ──> due attempts ──> gather ──> (the leader) ──> note
//! ```
//! The logs on the disk are the only queue. A shipment that fails changes nothing, and its bytes come again.

use std::collections::{BTreeMap, VecDeque};

use berth_proto::agent::{LogParts, ShipmentReceipt};
use berth_types::id::AttemptHandle;
use berth_types::time::Millis;
use prost::Message;

use crate::clock::Boot;
use crate::supervisor::Located;
use track::{PART_BYTES_MAX, Track};

#[cfg(test)]
mod tests;
mod track;

/// How often the output of a running attempt leaves. That of an attempt that is over leaves at once.
const SHIP_EVERY: Millis = Millis(2_000);
/// A shipment of this length takes no more attempts.
const SHIPMENT_BYTES: usize = 1 << 20;
/// The most attempts that are read for one shipment.
const ATTEMPTS_MAX: usize = 1_000;
/// The most attempts that wait. More than a node keeps: beyond it, the logs of the oldest are gone.
const WAITING_MAX: usize = 100_000;

#[derive(Debug, Default)]
pub(crate) struct Shipper {
    /// The attempts of which the servers may lack something, and that wait for their turn.
    resting: BTreeMap<AttemptHandle, Track>,
    due: BTreeMap<AttemptHandle, Track>,
    /// The keys of `due` in their order.
    turns: VecDeque<AttemptHandle>,
    running_due: Option<Boot>,
    /// The runs of which the server has taken nothing lately, and when to try again.
    put_off: BTreeMap<String, Boot>,
}

impl Shipper {
    /// Takes attempts that may have written something, and decides whose turn has come.
    pub(crate) fn learn(&mut self, attempts: Vec<(AttemptHandle, Located)>, now: Boot) {
        for (attempt, located) in attempts {
            match self.due.get_mut(&attempt).or(self.resting.get_mut(&attempt)) {
                Some(track) => track.located = located,
                None => drop(self.resting.insert(attempt, Track::new(attempt, located))),
            }
        }
        self.put_off.retain(|_, until| now < *until);
        let with_running = self.running_due.is_none_or(|due| now >= due);
        if with_running {
            self.running_due = Some(now + SHIP_EVERY);
        }
        // The newest go first: after a long time without servers, people look for them.
        for (attempt, track) in self.resting.extract_if(.., |_, track| with_running || track.located.over) {
            self.turns.push_front(attempt);
            self.due.insert(attempt, track);
        }
        for attempt in self.turns.drain(WAITING_MAX.min(self.turns.len())..) {
            self.due.remove(&attempt);
        }
    }

    pub(crate) fn has_due(&self) -> bool {
        !self.turns.is_empty()
    }

    /// Reads the next shipment, which may be empty.
    pub(crate) fn gather(&mut self, now: Boot) -> LogParts {
        let (mut parts, mut bytes) = (Vec::new(), 0);
        for _ in 0..ATTEMPTS_MAX {
            let Some((attempt, mut track)) =
                self.turns.pop_front().and_then(|next| self.due.remove_entry(&next))
            else {
                break;
            };
            if !self.put_off.contains_key(track.run()) {
                parts.extend(track.read(now).into_iter().inspect(|part| bytes += part.encoded_len()));
            }
            if !track.is_done() {
                self.resting.insert(attempt, track);
            }
            if bytes >= SHIPMENT_BYTES {
                break;
            }
        }
        LogParts { parts }
    }

    /// Notes what the server has taken of the last shipment.
    pub(crate) fn note(&mut self, shipped: &LogParts, receipt: &ShipmentReceipt, now: Boot) {
        let mut with_more = Vec::new();
        for (part, receipt) in shipped.parts.iter().zip(&receipt.parts) {
            let attempt = AttemptHandle(part.attempt);
            let Some(track) = self.resting.get_mut(&attempt) else { continue };
            match receipt.taken {
                Some(taken) => track.advance(part, taken),
                None => drop(self.put_off.insert(track.run().to_owned(), now + SHIP_EVERY)),
            }
            if receipt.taken > Some(PART_BYTES_MAX as u64 / 2) {
                with_more.push(attempt);
            }
        }
        for (attempt, track) in with_more.iter().filter_map(|attempt| self.resting.remove_entry(attempt)) {
            self.turns.push_back(attempt);
            self.due.insert(attempt, track);
        }
    }
}
