//! How much each peer has written, as far as this member knows. This finds a peer whose data directory was
//! replaced by an older copy: the peer starts with fewer transactions than it had reported.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::{Error, sealed, unsealed};
use crate::membership::MemberId;

/// The last message of a peer about its log: the start of the peer's process, and the number of transactions
/// in its log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Told {
    start: u64,
    written: u64,
}

/// The last message of each peer. It is stored with the next transaction, never by a transaction of its own.
#[derive(Debug, Default)]
pub(super) struct Peers {
    told: Mutex<BTreeMap<MemberId, Told>>,
}

impl Peers {
    /// Notes what the log of a started peer holds; `false` if it held more before.
    pub(super) fn begins(&self, member: MemberId, start: u64, written: u64) -> bool {
        let mut told = self.told();
        match told.get(&member) {
            Some(last) if last.start == start => true,
            Some(last) if last.written > written => false,
            Some(_) | None => {
                told.insert(member, Told { start, written });
                true
            }
        }
    }

    /// Updates what a peer's log holds. Ignores late messages from an earlier start of the peer.
    pub(super) fn goes_on(&self, member: MemberId, start: u64, written: u64) {
        if let Some(last) = self.told().get_mut(&member).filter(|last| last.start == start) {
            last.written = last.written.max(written);
        }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let told = self.told();
        let numbers = told.iter().flat_map(|(member, last)| [*member, last.start, last.written]);
        sealed(numbers.flat_map(u64::to_le_bytes).collect())
    }

    pub(super) fn decode(record: &[u8]) -> Result<Peers, Error> {
        let damaged = || Error::damaged("what peers have told cannot be read");
        let (numbers, rest) = unsealed(record).ok_or_else(damaged)?.as_chunks::<8>();
        let (records, odd) = numbers.as_chunks::<3>();
        if !rest.is_empty() || !odd.is_empty() {
            return Err(damaged());
        }
        let told = records.iter().map(|record| {
            let [member, start, written] = record.map(u64::from_le_bytes);
            (member, Told { start, written })
        });
        Ok(Peers { told: Mutex::new(told.collect()) })
    }

    fn told(&self) -> MutexGuard<'_, BTreeMap<MemberId, Told>> {
        // Each change is a single insertion, so a panic leaves nothing half done.
        self.told.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_that_begins_with_less_than_it_had_told_of_is_found_out() {
        let peers = Peers::default();
        assert!(peers.begins(2, 70, 10));
        peers.goes_on(2, 70, 50);
        assert!(peers.begins(2, 70, 10), "another connection of the same start");
        let peers = Peers::decode(&peers.encode()).unwrap();
        assert!(!peers.begins(2, 71, 10), "also when this member has started again");
        assert!(!peers.begins(2, 72, 49));
        assert!(peers.begins(2, 73, 50), "nothing is missing");
        peers.goes_on(2, 70, 90);
        assert!(peers.begins(2, 74, 50), "what an earlier start has said comes late");
        assert!(peers.begins(3, 1, 0), "one that was never heard of");
    }
}
