//! Snapshots between members. Raft's message carries only a description. The follower fetches the chunks, and
//! raft gets the message when all chunks are there.

use std::collections::BTreeMap;

use raft::SnapshotStatus;
use raft::eraftpb::Message;

use super::{Driver, Fetch, MemberId};
use crate::entry::EntryId;
use crate::storage::snapshots::Manifest;

#[derive(Debug, Default)]
pub(super) struct Snapshots {
    /// A leader's message whose snapshot is being fetched.
    held: Option<Held>,
    /// The index of a snapshot that raft has taken but the state machine has not yet.
    installing: Option<u64>,
    /// An offer that came while another snapshot was being installed. It is handled afterwards.
    deferred: Option<Message>,
    /// The followers that fetch a snapshot from here, with the tick of their last request.
    receivers: BTreeMap<MemberId, u64>,
}

#[derive(Debug)]
struct Held {
    entry: EntryId,
    message: Message,
    fetched: bool,
}

impl Snapshots {
    pub(super) fn installing(&mut self, index: u64) {
        self.installing = Some(index);
    }

    pub(super) fn installed(&mut self, index: u64) {
        self.installing.take_if(|awaited| *awaited <= index);
    }

    pub(super) fn is_sending(&self) -> bool {
        !self.receivers.is_empty()
    }

    pub(super) fn sent(&mut self, peer: MemberId, tick: u64) {
        self.receivers.insert(peer, tick);
    }

    pub(super) fn forget_receivers(&mut self) {
        self.receivers.clear();
    }
}

impl<O> Driver<O> {
    pub(super) fn on_snapshot_message(&mut self, message: Message) {
        let Ok(manifest) = Manifest::decode(message.get_snapshot().get_data()) else {
            tracing::warn!(peer = message.from, "a snapshot was announced that this version cannot read");
            return;
        };
        let entry = manifest.header.entry;
        let metadata = message.get_snapshot().get_metadata();
        if (metadata.index, metadata.term) != (entry.index, entry.term) || message.term < self.term() {
            return;
        }
        // Entries that are known to be committed here need no fetching, even if they are still being
        // installed. Raft tells the leader so.
        if entry.index <= self.raw.raft.raft_log.committed {
            self.step_raw(message);
            return;
        }
        // A newer snapshot would, once complete, delete the one from which the state is being restored.
        if self.is_installing() {
            self.snapshots.deferred = Some(message);
            return;
        }
        let from = message.from;
        let same =
            self.snapshots.held.as_ref().is_some_and(|held| held.entry == entry && held.message.from == from);
        if same {
            let held = self.snapshots.held.as_mut().expect("it was just looked at");
            if !held.fetched {
                held.message = message;
            }
            return;
        }
        self.snapshots.held = Some(Held { entry, message, fetched: false });
        self.out.fetch = Some(Fetch { from, manifest });
    }

    /// Whether raft has taken a snapshot that the state machine has not yet restored.
    pub(crate) fn is_installing(&self) -> bool {
        self.snapshots.installing.is_some() || self.raw.raft.raft_log.unstable.snapshot.is_some()
    }

    pub(super) fn on_snapshot_fetched(&mut self, manifest: &Manifest) {
        // The older snapshot is deleted, whatever raft does with this one.
        self.describe(manifest);
        let entry = manifest.header.entry;
        if let Some(held) = self.snapshots.held.as_mut().filter(|held| held.entry == entry) {
            // An equal snapshot may already have been complete here, with other chunks than the leader's.
            held.message.mut_snapshot().set_data(manifest.encode().into());
            held.fetched = true;
        }
        self.step_fetched();
    }

    /// Offers this snapshot to followers from now on, unless a newer one is known.
    fn describe(&mut self, manifest: &Manifest) {
        let entry = manifest.header.entry;
        let tail = self.raw.mut_store();
        if tail.described().is_none_or(|known| known.index <= entry.index) {
            let conf_state = manifest.header.membership.conf_state();
            tail.describe_snapshot(entry, conf_state, manifest.encode().into());
        }
    }

    /// Gives raft a snapshot whose chunks are all here. Raft gets one at a time.
    pub(super) fn step_fetched(&mut self) {
        if self.is_installing() {
            return;
        }
        if let Some(held) = self.snapshots.held.take_if(|held| held.fetched) {
            self.step_raw(held.message);
        }
        if let Some(message) = self.snapshots.deferred.take() {
            self.on_snapshot_message(message);
        }
    }

    pub(super) fn on_snapshot_not_fetched(&mut self, entry: EntryId) {
        self.snapshots.held.take_if(|held| held.entry == entry && !held.fetched);
    }

    pub(super) fn on_snapshot_built(&mut self, manifest: &Manifest) {
        let entry = manifest.header.entry;
        // A snapshot that was fetched meanwhile may be newer.
        if entry.index <= self.raw.store().start().index {
            return;
        }
        self.describe(manifest);
        let covered = entry.index.min(self.applied.index);
        let slowest = self.slowest_live_match().unwrap_or(covered);
        let policy = self.settings.snapshots.clone();
        if let Some(upto) = self.raw.mut_store().compact(covered, slowest, &policy) {
            self.queue_compaction(upto);
        }
    }

    pub(super) fn on_snapshot_served(&mut self, peer: MemberId) {
        if let Some(since) = self.snapshots.receivers.get_mut(&peer) {
            *since = self.tick;
        }
    }

    /// Stops offering a snapshot that is gone. The next one is made from the state.
    pub(super) fn on_snapshot_missing(&mut self, peer: MemberId, index: u64) {
        self.raw.mut_store().forget_snapshot(index);
        self.on_snapshot_failed(peer);
    }

    /// Reports the failure to raft, which would otherwise wait for this follower for ever.
    pub(super) fn on_snapshot_failed(&mut self, peer: MemberId) {
        if self.snapshots.receivers.remove(&peer).is_some() {
            self.with_raw(|raw| raw.report_snapshot(peer, SnapshotStatus::Failure));
        }
    }

    pub(super) fn expire_snapshots(&mut self) {
        let oldest = self.tick.saturating_sub(self.settings.snapshot_timeout_ticks);
        let progress = self.raw.raft.prs();
        let (mut done, mut silent) = (Vec::new(), Vec::new());
        for (peer, since) in &self.snapshots.receivers {
            let waits =
                progress.get(*peer).is_some_and(|progress| progress.state == raft::ProgressState::Snapshot);
            if !waits {
                done.push(*peer);
            } else if *since < oldest {
                silent.push(*peer);
            }
        }
        for peer in done {
            self.snapshots.receivers.remove(&peer);
        }
        for peer in silent {
            self.on_snapshot_failed(peer);
        }
    }
}
