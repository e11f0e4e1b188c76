//! Applies committed log entries to the state machine, and decides when to take a snapshot.
//!
//! The Raft driver hands over entries in log order. An entry is a command for the state machine, a membership
//! change, or the empty entry that a new leader appends at the start of its term. The returned `Applied`
//! tells the driver the results, so that it can answer the proposers.
//!
//! A snapshot is due after a configured number of entries or bytes, and when the feature level rises. It is written from
//! an immutable view of the state, so the applier can continue meanwhile.

use std::mem;
use std::sync::Arc;

use raft::eraftpb::{Entry, EntryType};

use crate::config::SnapshotPolicy;
use crate::driver::Applied;
use crate::entry::{EntryId, entry_bytes};
use crate::identity::ClusterId;
use crate::machine::poison::PoisonGuard;
use crate::machine::{StateMachine, TooOldError, View};
use crate::membership::{Change, Membership};
use crate::storage::snapshots::{self, Header, Manifest, SnapshotStore};

/// Owns the state machine and applies committed entries to it in order.
#[derive(Debug)]
pub struct Applier<M> {
    machine: M,
    cluster: ClusterId,
    applied: EntryId,
    membership: Arc<Membership>,
    policy: SnapshotPolicy,
    /// Number of entries applied since the last snapshot.
    entries: u64,
    /// Number of bytes applied since the last snapshot.
    bytes: u64,
    /// Minimum number of bytes to apply before the next snapshot. Grows with the size of the last one.
    bytes_min: u64,
    /// Whether a snapshot is being written. Only one is written at a time.
    building: bool,
    /// Whether to take the next snapshot without waiting for the policy's thresholds.
    requested: bool,
    /// Records which entry is being applied, so that an entry that crashes the process can be identified
    /// after the restart.
    guard: PoisonGuard,
}

/// A snapshot to write from an immutable view.
#[derive(Debug, Clone)]
pub struct SnapshotJob<V> {
    pub header: Header,
    pub view: V,
}

impl<M: StateMachine> Applier<M> {
    /// Creates an applier for `machine`. `applied` is the last entry reflected in its state.
    pub fn new(
        machine: M,
        cluster: ClusterId,
        applied: EntryId,
        membership: Membership,
        policy: SnapshotPolicy,
    ) -> Self {
        let membership = Arc::new(membership);
        Self {
            machine,
            cluster,
            applied,
            membership,
            policy,
            entries: 0,
            bytes: 0,
            bytes_min: 0,
            building: false,
            requested: false,
            guard: PoisonGuard::default(),
        }
    }

    pub(crate) fn set_guard(&mut self, guard: PoisonGuard) {
        self.guard = guard;
    }

    /// Applies committed entries.
    ///
    /// # Errors
    ///
    /// Fails at the first entry that this release cannot interpret. The member must then stop.
    ///
    /// # Panics
    ///
    /// Panics if the entries do not directly follow the last applied entry, which means that the log is
    /// corrupt.
    pub fn apply(&mut self, entries: &[Entry]) -> Result<Applied<M::Outcome>, TooOldError> {
        let level = self.machine.feature_level();
        let applied = self.apply_all(entries);
        self.guard.end(self.applied.index);

        // Once a snapshot covers the older entries, this member never needs the rules of their level again.
        self.requested |= self.machine.feature_level() > level;
        applied
    }

    /// Returns the state hash that applying these entries would give, and leaves the state as it is.
    pub(crate) fn hash_after(&mut self, entries: &[Entry]) -> Result<u128, TooOldError> {
        let membership = Membership::clone(&self.membership);
        let mut trial =
            Applier::new(self.machine.clone(), self.cluster, self.applied, membership, self.policy.clone());

        // The trial skips the same entries, and a crash in it is diagnosed like any other.
        trial.guard = mem::take(&mut self.guard);
        let applied = trial.apply(entries);
        self.guard = trial.guard;
        applied.map(|_| trial.machine.state_hash())
    }

    pub(crate) fn skip_list_length(&self) -> u64 {
        self.guard.skip_list_length()
    }

    fn apply_all(&mut self, entries: &[Entry]) -> Result<Applied<M::Outcome>, TooOldError> {
        let mut done = Applied {
            entry: self.applied,
            outcomes: Vec::with_capacity(entries.len()),
            changes: Vec::new(),
            term_started: None,
            entries: u64::try_from(entries.len()).expect("length fits in u64"),
            bytes: entries.iter().map(entry_bytes).sum(),
            installed: None,
        };

        for entry in entries {
            assert_eq!(entry.index, self.applied.index + 1, "committed entries must be contiguous");
            let id = EntryId { term: entry.term, index: entry.index };

            match entry.get_entry_type() {
                EntryType::EntryNormal if entry.data.is_empty() => {
                    self.machine.on_term_start(id);
                    done.term_started = Some(id.term);
                }
                EntryType::EntryNormal => {
                    if let Some(outcome) = self.apply_or_skip(id, &entry.data)? {
                        done.outcomes.push((id, outcome));
                    }
                }
                EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => {
                    let Some(change) = Change::from_entry(entry) else {
                        let message =
                            format!("log entry {} contains an unknown kind of membership change", id.index);
                        return Err(TooOldError(message));
                    };

                    let accepted = Arc::make_mut(&mut self.membership).apply(&change);
                    done.changes.push((id, change, accepted));
                }
            }

            self.applied = id;
        }

        self.entries += done.entries;
        self.bytes += done.bytes;
        done.entry = self.applied;
        Ok(done)
    }

    /// Applies one command, unless an operator has listed its index as one to skip because it crashes
    /// servers.
    fn apply_or_skip(&mut self, id: EntryId, data: &[u8]) -> Result<Option<M::Outcome>, TooOldError> {
        self.guard.begin(id.index);
        if self.guard.skips(id.index) {
            // The entry is not described, because that reads the state and could crash for the same reason.
            tracing::warn!("skipping log entry {}, as an operator has requested", id.index);
            // Once a snapshot covers the entry, a new member never has to apply it.
            self.requested = true;
            return Ok(self.machine.skip(id, data));
        }

        // The previous process ended while applying this entry. Report the entry first, in case it crashes
        // this process too.
        if let Some(suspect) = self.guard.suspect()
            && suspect.index == id.index
        {
            suspect.report(&self.machine.describe(data));
        }

        self.machine.apply(id, data).map(Some)
    }

    /// Replaces the state with that of a complete snapshot.
    pub fn install(
        &mut self,
        snapshots: &SnapshotStore,
        manifest: &Manifest,
    ) -> Result<Applied<M::Outcome>, snapshots::Error> {
        self.machine = snapshots.restore(manifest)?;
        self.applied = manifest.header.entry;
        self.membership = Arc::new(manifest.header.membership.clone());
        self.entries = 0;
        self.bytes = 0;

        Ok(Applied {
            entry: self.applied,
            outcomes: Vec::new(),
            changes: Vec::new(),
            term_started: None,
            entries: 0,
            bytes: 0,
            installed: Some(manifest.header.membership.clone()),
        })
    }

    /// Requests a new snapshot, because a follower needs a newer one than the latest, or because a replay would be slow.
    pub fn request_snapshot(&mut self) {
        self.requested = true;
    }

    /// Returns the snapshot to write, if one is due. Call [`Applier::snapshot_finished`] when it is done.
    ///
    /// Set `defer` while a follower is fetching the last snapshot. A new one then starts only if it was
    /// requested, or if [`SnapshotPolicy::defer_bytes_max`] bytes have been applied.
    pub fn snapshot_due(&mut self, defer: bool) -> Option<SnapshotJob<M::View>> {
        if self.building || self.entries == 0 {
            return None;
        }

        let grown = self.entries >= self.policy.every_entries || self.bytes >= self.policy.every_bytes;
        let deferred = defer && self.bytes < self.policy.defer_bytes_max;
        let is_due = grown && self.bytes >= self.bytes_min && !deferred;
        if !is_due && !self.requested {
            return None;
        }

        self.building = true;
        self.requested = false;
        self.entries = 0;
        self.bytes = 0;
        Some(SnapshotJob { header: self.header(), view: self.machine.view() })
    }

    /// Records that the snapshot has finished. `bytes` is its size, or 0 if writing failed.
    pub fn snapshot_finished(&mut self, bytes: u64) {
        // A busy member with a large state would otherwise write snapshots back to back. Require four bytes
        // of log for each byte of the snapshot beyond its first MiB: after a snapshot of 11 MiB, the next one
        // waits for 40 MiB of entries, or for `defer_bytes_max` if that is less.
        const LOG_TO_SNAPSHOT: u64 = 4;
        const SMALL: u64 = 1 << 20;

        self.bytes_min = (bytes.saturating_sub(SMALL) * LOG_TO_SNAPSHOT).min(self.policy.defer_bytes_max);
        self.building = false;
    }

    pub fn machine(&self) -> &M {
        &self.machine
    }

    /// The last applied entry.
    pub fn applied(&self) -> EntryId {
        self.applied
    }

    /// Returns the snapshot header for the current state.
    pub fn header(&self) -> Header {
        Header {
            cluster: self.cluster,
            entry: self.applied,
            membership: Membership::clone(&self.membership),
            feature_level: self.machine.feature_level(),
            state_hash: self.machine.state_hash(),
        }
    }
}

impl<V: View> SnapshotJob<V> {
    /// Writes the snapshot. This is slow and should run on a separate thread.
    pub fn write(&self, snapshots: &SnapshotStore) -> Result<Manifest, snapshots::Error> {
        // The same snapshot may have been fetched in the meantime. It is equivalent and must not be
        // overwritten.
        if let Some(existing) = snapshots.get_complete(self.header.entry.index)?
            && existing.header == self.header
        {
            return Ok(existing);
        }

        let mut writer = snapshots.write(self.header.clone())?;
        for chunk in self.view.chunks() {
            writer.push(&chunk)?;
        }
        writer.finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::test_machine::{RAISE_LEVEL, TestMachine};

    #[test]
    fn slow_follower_cannot_defer_snapshots_forever() {
        let policy =
            SnapshotPolicy { every_entries: 10, defer_bytes_max: 5_000, ..SnapshotPolicy::default() };
        let start = EntryId { term: 1, index: 1 };
        let mut applier =
            Applier::new(TestMachine::default(), ClusterId(1), start, Membership::default(), policy);
        let entry = |index| Entry { term: 1, index, data: vec![0; 68].into(), ..Entry::default() };
        applier.apply(&(2..=41).map(entry).collect::<Vec<_>>()).unwrap();
        assert!(applier.snapshot_due(true).is_none(), "4,000 bytes are below the limit");
        applier.apply(&(42..=52).map(entry).collect::<Vec<_>>()).unwrap();
        assert!(applier.snapshot_due(true).is_some(), "5,100 bytes exceed the limit");
    }

    #[test]
    fn snapshot_is_due_once_the_feature_level_rises() {
        let start = EntryId { term: 1, index: 1 };
        let policy = SnapshotPolicy::default();
        let mut applier =
            Applier::new(TestMachine::default(), ClusterId(1), start, Membership::default(), policy);
        let entry =
            |index, data: &[u8]| Entry { term: 1, index, data: data.to_vec().into(), ..Entry::default() };
        applier.apply(&[entry(2, b"line")]).unwrap();
        assert!(applier.snapshot_due(false).is_none());
        applier.apply(&[entry(3, RAISE_LEVEL)]).unwrap();
        assert_eq!(applier.snapshot_due(false).unwrap().header.feature_level, 2);
    }

    #[test]
    fn larger_snapshot_delays_the_next_one() {
        let policy = SnapshotPolicy { every_entries: 10, ..SnapshotPolicy::default() };
        let start = EntryId { term: 1, index: 1 };
        let mut applier =
            Applier::new(TestMachine::default(), ClusterId(1), start, Membership::default(), policy);
        let entry = |index| Entry { term: 1, index, data: vec![0; 68].into(), ..Entry::default() };
        applier.snapshot_finished((1 << 20) + 1_000);
        applier.apply(&(2..=40).map(entry).collect::<Vec<_>>()).unwrap();
        assert!(applier.snapshot_due(false).is_none());
        applier.apply(&[entry(41)]).unwrap();
        assert!(applier.snapshot_due(false).is_some());
    }
}
