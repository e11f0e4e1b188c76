//! The in-memory log that raft-rs reads. Entries are appended here before they are written to disk.
//!
//! `Tail` implements the `Storage` trait of raft-rs without any disk access. It holds the consecutive entries
//! after `start`: if `start` has index 100, `entries[0]` has index 101. A follower that needs an earlier
//! entry is sent a snapshot instead. The Raft message carries only the snapshot's description (its manifest),
//! and the follower fetches the contents separately.

use std::cell::Cell;
use std::collections::VecDeque;

use prost::bytes::Bytes;
use raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};

use crate::config::SnapshotPolicy;
use crate::entry::{EntryId, entry_bytes};
use crate::membership::Membership;

/// All entries since the last compaction, and the metadata of the latest snapshot.
#[derive(Debug)]
pub struct Tail {
    start: EntryId,
    entries: VecDeque<Entry>,
    initial_state: RaftState,
    snapshot: Option<SnapshotMetadata>,
    /// Set when raft-rs requested a snapshot and none was recent enough.
    snapshot_requested: Cell<bool>,
}

#[derive(Debug)]
struct SnapshotMetadata {
    entry: EntryId,
    conf_state: ConfState,
    manifest: Bytes,
}

impl Tail {
    /// Creates a log whose first entry follows `start`.
    pub fn new(start: EntryId, entries: Vec<Entry>, hard_state: HardState, membership: &Membership) -> Self {
        Self {
            start,
            entries: entries.into(),
            initial_state: RaftState::new(hard_state, membership.conf_state()),
            snapshot: None,
            snapshot_requested: Cell::new(false),
        }
    }

    /// The entry before the first entry of the log.
    pub fn start(&self) -> EntryId {
        self.start
    }

    /// The index of the last entry.
    pub fn last(&self) -> u64 {
        self.start.index + u64::try_from(self.entries.len()).expect("length fits in u64")
    }

    /// Appends entries, first truncating any existing entries from the same index onward.
    pub fn append(&mut self, entries: &[Entry]) {
        let Some(first) = entries.first() else { return };
        assert!(
            first.index > self.start.index && first.index <= self.last() + 1,
            "entries from {} are not contiguous with the log {}..={}",
            first.index,
            self.start.index,
            self.last()
        );

        while self.last() >= first.index {
            self.entries.pop_back().expect("the log is not empty");
        }
        self.entries.extend(entries.iter().cloned());
    }

    /// Clears the log and continues after a snapshot that ends at `start`.
    pub fn reset(&mut self, start: EntryId) {
        self.entries.clear();
        self.start = start;
    }

    /// Sets the durable snapshot that is offered to lagging followers.
    pub fn advertise_snapshot(&mut self, entry: EntryId, conf_state: ConfState, manifest: Bytes) {
        self.snapshot = Some(SnapshotMetadata { entry, conf_state, manifest });
        self.snapshot_requested.set(false);
    }

    /// Returns the last entry of the snapshot offered to followers.
    pub fn advertised_snapshot(&self) -> Option<EntryId> {
        self.snapshot.as_ref().map(|advertised_snapshot| advertised_snapshot.entry)
    }

    /// Stops offering followers the snapshot at this index, which was deleted, and requests a new snapshot.
    pub fn forget_snapshot(&mut self, index: u64) {
        if self.snapshot.take_if(|advertised_snapshot| advertised_snapshot.entry.index == index).is_some() {
            self.snapshot_requested.set(true);
        }
    }

    /// Drops old entries that a snapshot covers, and returns the last dropped entry, if any.
    ///
    /// `covered` is the snapshot's last index, and `slowest` is the match index of the slowest follower. To
    /// spare followers a snapshot transfer, the log keeps the entries after `slowest`, and a margin before
    /// them that satisfies both `retain_entries` and `retain_bytes`. With `covered` at 100, `slowest` at 80
    /// and a margin of 10 entries, entries up to 70 are dropped. `retain_bytes_max` overrides all of this, so
    /// that a slow follower cannot make the log grow forever.
    pub fn compact(&mut self, covered: u64, slowest: u64, policy: &SnapshotPolicy) -> Option<EntryId> {
        // Walk back from the newest covered entry until enough is retained. `behind` counts the entries that even the
        // slowest follower already has.
        let mut behind: u64 = 0;
        let mut behind_bytes: u64 = 0;
        let mut retained_bytes: u64 = 0;
        let mut cut = self.start;
        for entry in self.entries.iter().rev().filter(|entry| entry.index <= covered) {
            let bytes = entry_bytes(entry);
            retained_bytes += bytes;
            if entry.index <= slowest {
                behind += 1;
                behind_bytes += bytes;
            }

            let enough = behind > policy.retain_entries && behind_bytes > policy.retain_bytes;
            if enough || retained_bytes > policy.retain_bytes_max {
                cut = EntryId { term: entry.term, index: entry.index };
                break;
            }
        }

        if cut.index <= self.start.index {
            return None;
        }

        while self.start.index < cut.index {
            let dropped = self.entries.pop_front().expect("the compaction point is inside the log");
            self.start = EntryId { term: dropped.term, index: dropped.index };
        }
        Some(cut)
    }

    /// Returns whether raft-rs has requested an unavailable snapshot since the last call.
    pub fn take_snapshot_request(&self) -> bool {
        self.snapshot_requested.replace(false)
    }

    /// Returns the entries after this index.
    pub fn after(&self, index: u64) -> impl Iterator<Item = &Entry> {
        self.entries.iter().skip_while(move |entry| entry.index <= index)
    }

    fn position(&self, index: u64) -> usize {
        usize::try_from(index - self.start.index - 1).expect("the log fits in memory")
    }
}

impl Storage for Tail {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(self.initial_state.clone())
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
            "requested entries up to {high}, but the log ends at {}",
            self.last()
        );

        let limit = max_size.into().unwrap_or(u64::MAX);
        let mut total_bytes = 0u64;
        let mut entries = Vec::new();
        for entry in self.entries.range(self.position(low)..self.position(high)) {
            total_bytes = total_bytes.saturating_add(entry_bytes(entry));
            // raft-rs expects at least one entry, whatever the limit.
            if total_bytes > limit && !entries.is_empty() {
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
        // raft-rs rejects a snapshot whose membership excludes the receiver, and a snapshot that ends before
        // the log begins would be useless.
        let usable = self.snapshot.as_ref().filter(|newest| {
            let members = &newest.conf_state;
            let is_recent = newest.entry.index >= request_index.max(self.start.index);
            is_recent && (members.voters.contains(&to) || members.learners.contains(&to))
        });
        let Some(newest) = usable else {
            self.snapshot_requested.set(true);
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

    /// Returns a log with entries 1 to 100, each of which counts as 132 bytes.
    fn tail() -> Tail {
        let entries = (1..=100)
            .map(|index| Entry { term: 1, index, data: vec![0; 100].into(), ..Entry::default() })
            .collect();
        Tail::new(EntryId::default(), entries, HardState::default(), &Membership::default())
    }

    fn policy(retain_entries: u64, retain_bytes: u64, retain_bytes_max: u64) -> SnapshotPolicy {
        SnapshotPolicy { retain_entries, retain_bytes, retain_bytes_max, ..SnapshotPolicy::default() }
    }

    fn compacted(slowest: u64, policy: &SnapshotPolicy) -> u64 {
        tail().compact(90, slowest, policy).map_or(0, |upto| upto.index)
    }

    #[test]
    fn retention_satisfies_both_entry_and_byte_minimums() {
        assert_eq!(compacted(90, &policy(10, 0, u64::MAX)), 80);
        assert_eq!(compacted(90, &policy(10, 132 * 30, u64::MAX)), 60);
        assert_eq!(compacted(90, &policy(40, 132 * 30, u64::MAX)), 50);
    }

    #[test]
    fn retains_entries_for_slowest_follower() {
        assert_eq!(compacted(50, &policy(10, 0, u64::MAX)), 40);
        assert_eq!(compacted(5, &policy(10, 0, u64::MAX)), 0);
    }

    #[test]
    fn retention_is_capped_despite_slow_follower() {
        assert_eq!(compacted(5, &policy(10, 0, 132 * 20)), 70);
        assert_eq!(compacted(90, &policy(1_000, 0, 132 * 20)), 70);
    }
}
