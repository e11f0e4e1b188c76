//! Applies the log to the state machine.

use std::sync::Arc;

use raft::eraftpb::{Entry, EntryType};

use crate::config::SnapshotPolicy;
use crate::driver::Applied;
use crate::entry::{EntryId, entry_bytes};
use crate::identity::ClusterId;
use crate::machine::{StateMachine, TooOld, View};
use crate::membership::{Change, Membership};
use crate::storage::snapshots::{self, Header, Manifest, SnapshotStore};

/// Owns the state machine, and gives it the committed entries in their order.
#[derive(Debug)]
pub struct Applier<M> {
    machine: M,
    cluster: ClusterId,
    applied: EntryId,
    membership: Arc<Membership>,
    policy: SnapshotPolicy,
    /// Entries and bytes that were applied since the last snapshot.
    entries: u64,
    bytes: u64,
    /// After a large snapshot, so many bytes are applied before the next one.
    bytes_min: u64,
    building: bool,
    asked: bool,
}

/// A snapshot to write, from a view that no longer changes.
#[derive(Debug, Clone)]
pub struct SnapshotJob<V> {
    pub header: Header,
    pub view: V,
}

impl<M: StateMachine> Applier<M> {
    /// `applied` is the last entry that `machine` holds.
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
            asked: false,
        }
    }

    /// Applies committed entries, which must follow the last applied entry.
    ///
    /// # Errors
    ///
    /// At the first entry that this release does not know. The member must stop then.
    ///
    /// # Panics
    ///
    /// If they do not follow it: then the log is broken.
    pub fn apply(&mut self, entries: &[Entry]) -> Result<Applied<M::Outcome>, TooOld> {
        let mut done = Applied {
            entry: self.applied,
            outcomes: Vec::with_capacity(entries.len()),
            changes: Vec::new(),
            term_started: None,
            entries: u64::try_from(entries.len()).expect("a length fits 64 bits"),
            bytes: entries.iter().map(entry_bytes).sum(),
            installed: None,
        };
        for entry in entries {
            assert_eq!(entry.index, self.applied.index + 1, "committed entries follow one another");
            let id = EntryId { term: entry.term, index: entry.index };
            match entry.get_entry_type() {
                EntryType::EntryNormal if entry.data.is_empty() => {
                    self.machine.on_term_start(id);
                    done.term_started = Some(id.term);
                }
                EntryType::EntryNormal => {
                    let outcome = self.machine.apply(id, &entry.data)?;
                    done.outcomes.push((id, outcome));
                }
                EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => {
                    let change = Change::from_entry(entry).ok_or_else(|| {
                        TooOld(format!("entry {} changes the members in an unknown way", id.index))
                    })?;
                    let made = Arc::make_mut(&mut self.membership).apply(&change);
                    done.changes.push((id, change, made));
                }
            }
            self.applied = id;
        }
        self.entries += done.entries;
        self.bytes += done.bytes;
        done.entry = self.applied;
        Ok(done)
    }

    /// Replaces the state by that of a complete snapshot.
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

    /// Asks for a new snapshot, because a follower needs a newer one than the newest here.
    pub fn ask_for_snapshot(&mut self) {
        self.asked = true;
    }

    /// Starts a snapshot if one is due, and returns what to write. While `hold` is set, a follower still
    /// fetches the last snapshot. A new one then starts only if a follower asked for it, or if more than
    /// [`SnapshotPolicy::hold_bytes_max`] was applied. Report the end with [`Applier::snapshot_ended`].
    pub fn snapshot_due(&mut self, hold: bool) -> Option<SnapshotJob<M::View>> {
        let grown = self.entries >= self.policy.every_entries || self.bytes >= self.policy.every_bytes;
        let holding = hold && self.bytes < self.policy.hold_bytes_max;
        if self.building
            || self.entries == 0
            || !(self.asked || (grown && self.bytes >= self.bytes_min && !holding))
        {
            return None;
        }
        self.building = true;
        self.asked = false;
        self.entries = 0;
        self.bytes = 0;
        Some(SnapshotJob { header: self.header(), view: self.machine.view() })
    }

    /// Reports that the snapshot is written and has this number of bytes, or 0 if writing it failed.
    pub fn snapshot_ended(&mut self, bytes: u64) {
        // Otherwise a busy member with a large state would write one snapshot after the other.
        const LOG_TO_SNAPSHOT: u64 = 4;
        const SMALL: u64 = 1 << 20;
        self.bytes_min = (bytes.saturating_sub(SMALL) * LOG_TO_SNAPSHOT).min(self.policy.hold_bytes_max);
        self.building = false;
    }

    pub fn machine(&self) -> &M {
        &self.machine
    }

    /// The last applied entry.
    pub fn applied(&self) -> EntryId {
        self.applied
    }

    /// Describes the present state.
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
    /// Writes the snapshot. This takes long, and belongs on a separate thread.
    pub fn write(&self, snapshots: &SnapshotStore) -> Result<Manifest, snapshots::Error> {
        // This member may have fetched the same snapshot meanwhile. It is as good, and must not be
        // overwritten.
        if let Some(known) = snapshots.whole(self.header.entry.index)?
            && known.header == self.header
        {
            return Ok(known);
        }
        let mut writing = snapshots.write(self.header.clone())?;
        for chunk in self.view.chunks() {
            writing.push(&chunk)?;
        }
        writing.finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::notebook::Notebook;

    #[test]
    fn a_follower_that_fetches_does_not_put_off_the_next_snapshot_for_ever() {
        let policy = SnapshotPolicy { every_entries: 10, hold_bytes_max: 5_000, ..SnapshotPolicy::default() };
        let start = EntryId { term: 1, index: 1 };
        let mut applier =
            Applier::new(Notebook::default(), ClusterId(1), start, Membership::default(), policy);
        let entry = |index| Entry { term: 1, index, data: vec![0; 68].into(), ..Entry::default() };
        applier.apply(&(2..=41).map(entry).collect::<Vec<_>>()).unwrap();
        assert!(applier.snapshot_due(true).is_none(), "4,000 bytes may wait");
        applier.apply(&(42..=52).map(entry).collect::<Vec<_>>()).unwrap();
        assert!(applier.snapshot_due(true).is_some(), "5,100 bytes may not");
    }

    #[test]
    fn the_larger_a_snapshot_is_the_later_comes_the_next_one() {
        let policy = SnapshotPolicy { every_entries: 10, ..SnapshotPolicy::default() };
        let start = EntryId { term: 1, index: 1 };
        let mut applier =
            Applier::new(Notebook::default(), ClusterId(1), start, Membership::default(), policy);
        let entry = |index| Entry { term: 1, index, data: vec![0; 68].into(), ..Entry::default() };
        applier.snapshot_ended((1 << 20) + 1_000);
        applier.apply(&(2..=40).map(entry).collect::<Vec<_>>()).unwrap();
        assert!(applier.snapshot_due(false).is_none());
        applier.apply(&[entry(41)]).unwrap();
        assert!(applier.snapshot_due(false).is_some());
    }
}
