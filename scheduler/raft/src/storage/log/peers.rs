//! Rollback detection: tracks each peer's transaction count. A peer whose data directory was replaced with an
//! older copy starts with a lower count than it reported before.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::{Error, verify_checksum, with_checksum};
use crate::membership::MemberId;

/// A peer's last reported process ID and transaction count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct PeerReport {
    start: u64,
    written: u64,
}

/// The last report from each peer. It is persisted with the next log transaction, never on its own.
#[derive(Debug, Default)]
pub(super) struct Peers {
    reports: Mutex<BTreeMap<MemberId, PeerReport>>,
}

impl Peers {
    /// Records the transaction count with which a peer's process started. Returns `false` if the count has
    /// decreased.
    pub(super) fn record_start(&self, member: MemberId, start: u64, written: u64) -> bool {
        let mut reports = self.reports();
        match reports.get(&member) {
            Some(last) if last.start == start => true,
            Some(last) if last.written > written => false,
            Some(_) | None => {
                reports.insert(member, PeerReport { start, written });
                true
            }
        }
    }

    /// Updates a peer's transaction count. Ignores late messages from an earlier process.
    pub(super) fn record_progress(&self, member: MemberId, start: u64, written: u64) {
        if let Some(last) = self.reports().get_mut(&member).filter(|last| last.start == start) {
            last.written = last.written.max(written);
        }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let reports = self.reports();
        let numbers = reports.iter().flat_map(|(member, last)| [*member, last.start, last.written]);
        with_checksum(numbers.flat_map(u64::to_le_bytes).collect())
    }

    pub(super) fn decode(record: &[u8]) -> Result<Peers, Error> {
        let corrupt = || Error::corrupt("invalid peer progress record");
        let (numbers, rest) = verify_checksum(record).ok_or_else(corrupt)?.as_chunks::<8>();
        let (records, odd) = numbers.as_chunks::<3>();
        if !rest.is_empty() || !odd.is_empty() {
            return Err(corrupt());
        }
        let reports = records.iter().map(|record| {
            let [member, start, written] = record.map(u64::from_le_bytes);
            (member, PeerReport { start, written })
        });
        Ok(Peers { reports: Mutex::new(reports.collect()) })
    }

    fn reports(&self) -> MutexGuard<'_, BTreeMap<MemberId, PeerReport>> {
        // Each update is a single insertion, so a panic cannot leave the map inconsistent.
        self.reports.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_peer_whose_transaction_count_decreased() {
        let peers = Peers::default();
        assert!(peers.record_start(2, 70, 10));
        peers.record_progress(2, 70, 50);
        assert!(peers.record_start(2, 70, 10), "a second connection from the same process");

        let peers = Peers::decode(&peers.encode()).unwrap();
        assert!(!peers.record_start(2, 71, 10), "detected after a local restart");
        assert!(!peers.record_start(2, 72, 49));
        assert!(peers.record_start(2, 73, 50), "nothing was lost");

        peers.record_progress(2, 70, 90);
        assert!(peers.record_start(2, 74, 50), "a late report from an earlier process is ignored");

        assert!(peers.record_start(3, 1, 0), "an unknown peer");
    }
}
