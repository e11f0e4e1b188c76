//! The log in memory, as raft reads it. Entries are added here first, and written to disk afterwards.

use std::cell::Cell;
use std::collections::VecDeque;

use prost::bytes::Bytes;
use raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};

use crate::config::SnapshotPolicy;
use crate::entry::{EntryId, entry_bytes};
use crate::membership::Membership;

/// All entries since the last compaction, and raft's description of the newest snapshot.
#[derive(Debug)]
pub struct Tail {
    start: EntryId,
    entries: VecDeque<Entry>,
    first: RaftState,
    snapshot: Option<Described>,
    /// Set when raft asked for a snapshot and none was new enough.
    wanted: Cell<bool>,
}

#[derive(Debug)]
struct Described {
    entry: EntryId,
    conf_state: ConfState,
    manifest: Bytes,
}

impl Tail {
    /// A log that begins after `start`.
    pub fn new(start: EntryId, entries: Vec<Entry>, hard_state: HardState, membership: &Membership) -> Self {
        let first = RaftState::new(hard_state, membership.conf_state());
        Self { start, entries: entries.into(), first, snapshot: None, wanted: Cell::new(false) }
    }

    /// The entry before the first entry of the log.
    pub fn start(&self) -> EntryId {
        self.start
    }

    /// The index of the last entry.
    pub fn last(&self) -> u64 {
        self.start.index + u64::try_from(self.entries.len()).expect("a length fits 64 bits")
    }

    /// Adds entries. First drops all old entries from the same index on.
    pub fn append(&mut self, entries: &[Entry]) {
        let Some(first) = entries.first() else { return };
        assert!(
            first.index > self.start.index && first.index <= self.last() + 1,
            "entries from {} do not continue a log of {}..={}",
            first.index,
            self.start.index,
            self.last()
        );
        while self.last() >= first.index {
            self.entries.pop_back().expect("the log is longer");
        }
        self.entries.extend(entries.iter().cloned());
    }

    /// Drops the log, and continues after a snapshot that ends with `start`.
    pub fn reset(&mut self, start: EntryId) {
        self.entries.clear();
        self.start = start;
    }

    /// Offers a durable snapshot to followers from now on.
    pub fn describe_snapshot(&mut self, entry: EntryId, conf_state: ConfState, manifest: Bytes) {
        self.snapshot = Some(Described { entry, conf_state, manifest });
        self.wanted.set(false);
    }

    /// The last entry of the snapshot that is offered.
    pub fn described(&self) -> Option<EntryId> {
        self.snapshot.as_ref().map(|described| described.entry)
    }

    /// Stops offering the snapshot at this index, which is gone, and asks for another one.
    pub fn forget_snapshot(&mut self, index: u64) {
        if self.snapshot.take_if(|described| described.entry.index == index).is_some() {
            self.wanted.set(true);
        }
    }

    /// Drops entries that the snapshot covers, but keeps as many as the policy says for followers that lag.
    /// The slowest follower has the log up to `slowest`. Returns the last dropped entry; `None` if nothing
    /// was dropped.
    pub fn compact(&mut self, covered: u64, slowest: u64, policy: &SnapshotPolicy) -> Option<EntryId> {
        let mut behind: u64 = 0;
        let mut behind_bytes: u64 = 0;
        let mut kept_bytes: u64 = 0;
        let mut cut = self.start;
        for entry in self.entries.iter().rev().filter(|entry| entry.index <= covered) {
            let bytes = entry_bytes(entry);
            kept_bytes += bytes;
            if entry.index <= slowest {
                behind += 1;
                behind_bytes += bytes;
            }
            let enough = behind > policy.keep_entries && behind_bytes > policy.keep_bytes;
            if enough || kept_bytes > policy.keep_bytes_max {
                cut = EntryId { term: entry.term, index: entry.index };
                break;
            }
        }
        if cut.index <= self.start.index {
            return None;
        }
        while self.start.index < cut.index {
            let dropped = self.entries.pop_front().expect("the cut is inside the log");
            self.start = EntryId { term: dropped.term, index: dropped.index };
        }
        Some(cut)
    }

    /// Whether raft has asked for a missing snapshot since the last call.
    pub fn take_wanted(&self) -> bool {
        self.wanted.replace(false)
    }

    /// The entries behind this index.
    pub fn after(&self, index: u64) -> impl Iterator<Item = &Entry> {
        self.entries.iter().skip_while(move |entry| entry.index <= index)
    }

    fn position(&self, index: u64) -> usize {
        usize::try_from(index - self.start.index - 1).expect("the log fits memory")
    }
}

impl Storage for Tail {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(self.first.clone())
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.start.index {
            return Err(StorageError::Compacted.into());
        }
        assert!(
            high <= self.last() + 1,
            "entries up to {high} were asked for, the log ends at {}",
            self.last()
        );
        let limit = max_size.into().unwrap_or(u64::MAX);
        let mut taken = 0u64;
        let mut entries = Vec::new();
        for entry in self.entries.range(self.position(low)..self.position(high)) {
            taken = taken.saturating_add(entry_bytes(entry));
            if taken > limit && !entries.is_empty() {
                break;
            }
            entries.push(entry.clone());
        }
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index == self.start.index {
            return Ok(self.start.term);
        }
        if index < self.start.index {
            return Err(StorageError::Compacted.into());
        }
        match self.entries.get(self.position(index)) {
            Some(entry) => Ok(entry.term),
            None => Err(StorageError::Unavailable.into()),
        }
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.start.index + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last())
    }

    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<Snapshot> {
        // Raft refuses a snapshot whose members do not include the receiver. A snapshot that ends before the
        // log begins would not help the receiver.
        let fitting = self.snapshot.as_ref().filter(|newest| {
            let members = &newest.conf_state;
            newest.entry.index >= request_index.max(self.start.index)
                && (members.voters.contains(&to) || members.learners.contains(&to))
        });
        let Some(newest) = fitting else {
            self.wanted.set(true);
            return Err(StorageError::SnapshotTemporarilyUnavailable.into());
        };
        let mut snapshot = Snapshot::default();
        snapshot.set_data(newest.manifest.clone());
        let metadata = snapshot.mut_metadata();
        metadata.index = newest.entry.index;
        metadata.term = newest.entry.term;
        metadata.set_conf_state(newest.conf_state.clone());
        Ok(snapshot)
    }
}

#[cfg(test)]
mod tests {
    use raft::eraftpb::{Entry, HardState};

    use super::Tail;
    use crate::config::SnapshotPolicy;
    use crate::entry::EntryId;
    use crate::membership::Membership;

    /// Entries 1 to 100 of 132 bytes each.
    fn tail() -> Tail {
        let entries = (1..=100)
            .map(|index| Entry { term: 1, index, data: vec![0; 100].into(), ..Entry::default() })
            .collect();
        Tail::new(EntryId::default(), entries, HardState::default(), &Membership::default())
    }

    fn policy(keep_entries: u64, keep_bytes: u64, keep_bytes_max: u64) -> SnapshotPolicy {
        SnapshotPolicy { keep_entries, keep_bytes, keep_bytes_max, ..SnapshotPolicy::default() }
    }

    fn compacted(slowest: u64, policy: &SnapshotPolicy) -> u64 {
        tail().compact(90, slowest, policy).map_or(0, |upto| upto.index)
    }

    #[test]
    fn as_much_is_kept_as_both_numbers_ask_for() {
        assert_eq!(compacted(90, &policy(10, 0, u64::MAX)), 80);
        assert_eq!(compacted(90, &policy(10, 132 * 30, u64::MAX)), 60);
        assert_eq!(compacted(90, &policy(40, 132 * 30, u64::MAX)), 50);
    }

    #[test]
    fn what_the_slowest_follower_lacks_is_kept_and_more_behind_it() {
        assert_eq!(compacted(50, &policy(10, 0, u64::MAX)), 40);
        assert_eq!(compacted(5, &policy(10, 0, u64::MAX)), 0);
    }

    #[test]
    fn a_follower_that_is_too_slow_does_not_hold_the_log_past_the_ceiling() {
        assert_eq!(compacted(5, &policy(10, 0, 132 * 20)), 70);
        assert_eq!(compacted(90, &policy(1_000, 0, 132 * 20)), 70);
    }
}
