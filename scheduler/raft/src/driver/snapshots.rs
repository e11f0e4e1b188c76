//! Snapshot transfer, for a follower that needs entries which the leader has already deleted from its log.
//!
//! A Raft snapshot message carries only the *manifest*, which describes the snapshot. The data is downloaded
//! separately, in chunks. On the follower:
//!
//! 1. `on_snapshot_message` holds the message back and requests the download.
//! 2. `on_snapshot_fetched` passes the message to raft-rs once all chunks are on disk.
//! 3. If raft-rs accepts the snapshot, it is *installing* until the state machine has been restored from it.
//!    Newer snapshots wait meanwhile.
//!
//! The leader sends no entries to that follower during the transfer. It therefore tracks the follower's
//! requests for chunks, and reports a failure to raft-rs if they stop.

use std::collections::BTreeMap;

use raft::SnapshotStatus;
use raft::eraftpb::Message;

use super::{Driver, Fetch, MemberId};
use crate::entry::EntryId;
use crate::storage::snapshots::Manifest;

#[derive(Debug, Default)]
pub(super) struct Snapshots {
    /// The leader's snapshot message, buffered while its chunks are fetched.
    fetching: Option<PendingFetch>,
    /// Index of a snapshot that raft-rs has accepted but the state machine has not yet restored.
    installing: Option<u64>,
    /// A snapshot message received during another installation, to be handled afterwards.
    deferred: Option<Message>,
    /// Followers that are fetching a snapshot from this member, with the tick of their last request.
    receivers: BTreeMap<MemberId, u64>,
    /// The tick at which each follower last received a chunk.
    served: BTreeMap<MemberId, u64>,
}

#[derive(Debug)]
struct PendingFetch {
    entry: EntryId,
    message: Message,
    /// Whether all chunks have arrived, so that `message` can be passed to raft-rs.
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

    /// Returns `true` if the peer has received a chunk at or after this tick.
    pub(super) fn is_served(&self, peer: MemberId, since: u64) -> bool {
        self.served.get(&peer).is_some_and(|at| *at >= since)
    }

    pub(super) fn clear_receivers(&mut self) {
        self.receivers.clear();
        self.served.clear();
    }
}

impl<O> Driver<O> {
    pub(super) fn on_snapshot_message(&mut self, message: Message) {
        let Ok(manifest) = Manifest::decode(message.get_snapshot().get_data()) else {
            tracing::warn!(
                peer = message.from,
                "ignoring a snapshot whose manifest this release cannot read"
            );
            return;
        };

        let entry = manifest.header.entry;
        let metadata = message.get_snapshot().get_metadata();
        let matches_manifest = metadata.index == entry.index && metadata.term == entry.term;
        if !matches_manifest || message.term < self.term() {
            return;
        }

        // No fetch is needed if the snapshot's index is already committed locally, even by a snapshot that is
        // still being installed. raft-rs then reports this to the leader.
        if entry.index <= self.raw.raft.raft_log.committed {
            self.step_raw(message);
            return;
        }

        // Defer the message, because fetching a newer snapshot would delete the one that is being restored.
        if self.is_installing() {
            self.snapshots.deferred = Some(message);
            return;
        }

        // A repeated message must not restart the fetch.
        let from = message.from;
        if let Some(fetching) = &mut self.snapshots.fetching
            && fetching.entry == entry
            && fetching.message.from == from
        {
            if !fetching.fetched {
                fetching.message = message;
            }
            return;
        }

        self.snapshots.fetching = Some(PendingFetch { entry, message, fetched: false });
        self.out.fetch = Some(Fetch { from, manifest });
    }

    /// Returns `true` if raft-rs has accepted a snapshot that the state machine has not yet restored.
    pub(crate) fn is_installing(&self) -> bool {
        self.snapshots.installing.is_some() || self.raw.raft.raft_log.unstable.snapshot.is_some()
    }

    pub(super) fn on_snapshot_fetched(&mut self, manifest: &Manifest) {
        // Offer the fetched snapshot to followers even if raft-rs ignores it, because the older one has been
        // deleted.
        self.advertise(manifest);

        let entry = manifest.header.entry;
        if let Some(fetching) = &mut self.snapshots.fetching
            && fetching.entry == entry
        {
            // Use the local manifest: an equivalent local snapshot may already exist, with different chunks
            // from the leader's.
            fetching.message.mut_snapshot().set_data(manifest.encode().into());
            fetching.fetched = true;
        }

        self.step_fetched();
    }

    /// Offers this snapshot to followers from now on, unless a newer one is known.
    pub(super) fn advertise(&mut self, manifest: &Manifest) {
        let entry = manifest.header.entry;
        let tail = self.raw.mut_store();
        if tail.advertised_snapshot().is_none_or(|known| known.index <= entry.index) {
            let conf_state = manifest.header.membership.conf_state();
            tail.advertise_snapshot(entry, conf_state, manifest.encode().into());
        }
    }

    /// Passes a fully fetched snapshot to raft-rs, unless another is being installed.
    pub(super) fn step_fetched(&mut self) {
        if self.is_installing() {
            return;
        }

        if let Some(fetching) = self.snapshots.fetching.take_if(|fetching| fetching.fetched) {
            self.step_raw(fetching.message);
        }
        if let Some(message) = self.snapshots.deferred.take() {
            self.on_snapshot_message(message);
        }
    }

    pub(super) fn on_snapshot_fetch_failed(&mut self, entry: EntryId) {
        self.snapshots.fetching.take_if(|fetching| fetching.entry == entry && !fetching.fetched);
    }

    /// Starts offering a snapshot that this member has written, and compacts the log. The retention policy
    /// decides how many covered entries are kept for slow followers.
    pub(super) fn on_snapshot_built(&mut self, manifest: &Manifest) {
        let entry = manifest.header.entry;
        // A newer snapshot may have been fetched in the meantime.
        if entry.index <= self.raw.store().start().index {
            return;
        }
        self.advertise(manifest);

        let covered = entry.index.min(self.applied.index);
        let slowest = self.slowest_live_match().unwrap_or(covered);
        let policy = self.settings.snapshots.clone();
        if let Some(upto) = self.raw.mut_store().compact(covered, slowest, &policy) {
            self.queue_compaction(upto);
        }
    }

    /// Restarts the timeout of a transfer, because the follower has just received a chunk.
    pub(super) fn on_snapshot_served(&mut self, peer: MemberId) {
        if let Some(since) = self.snapshots.receivers.get_mut(&peer) {
            *since = self.tick;
            self.snapshots.served.insert(peer, self.tick);
        }
    }

    /// Stops offering a snapshot that has been deleted. A new one will be built from the current state.
    pub(super) fn on_snapshot_missing(&mut self, peer: MemberId, index: u64) {
        self.raw.mut_store().forget_snapshot(index);
        self.on_snapshot_failed(peer);
    }

    /// Reports a failed snapshot transfer to raft-rs, which would otherwise wait for this follower forever.
    pub(super) fn on_snapshot_failed(&mut self, peer: MemberId) {
        if self.snapshots.receivers.remove(&peer).is_some() {
            self.with_raw(|raw| raw.report_snapshot(peer, SnapshotStatus::Failure));
        }
    }

    /// Forgets the transfers that have ended, and fails those whose follower has stopped requesting chunks.
    pub(super) fn expire_snapshots(&mut self) {
        let oldest = self.tick.saturating_sub(self.settings.snapshot_timeout_ticks);
        let progress = self.raw.raft.prs();

        let mut done = Vec::new();
        let mut timed_out = Vec::new();
        for (peer, since) in &self.snapshots.receivers {
            let is_receiving =
                progress.get(*peer).is_some_and(|progress| progress.state == raft::ProgressState::Snapshot);
            if !is_receiving {
                done.push(*peer);
            } else if *since < oldest {
                timed_out.push(*peer);
            }
        }

        for peer in done {
            self.snapshots.receivers.remove(&peer);
        }
        for peer in timed_out {
            self.on_snapshot_failed(peer);
        }
    }
}
