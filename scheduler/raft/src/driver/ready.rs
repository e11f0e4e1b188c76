//! Converts raft-rs `Ready` batches into disk writes and apply work, and reports their completion back.
//!
//! A `Ready` is what raft-rs wants done next: entries and a vote to persist, messages to send, and committed
//! entries to apply. Each has an increasing number. Writing and applying are asynchronous, so several can be
//! in progress:
//!
//! 1. `take_ready` turns a `Ready` into a write batch with the same number. Messages that promise durability,
//!    such as votes and acknowledgements, travel with the batch and are sent after its fsync.
//! 2. `on_persisted` tells raft-rs that all batches up to a number are durable.
//! 3. `release_work` passes committed entries and snapshots to the applier, which owns the state machine.
//! 4. `on_applied` takes the applier's results and answers the waiting requests.

use std::collections::VecDeque;
use std::sync::Arc;

use raft::eraftpb::{Entry, EntryType, HardState, Message, MessageType};

use super::{Applied, Driver, Work, is_contiguous};
use crate::entry::{EntryId, entry_bytes};
use crate::storage::log::WriteBatch;
use crate::storage::snapshots::Manifest;

/// Maximum number of work items in flight to the applier. Further work is queued here at no cost, because its
/// entries are already in memory.
const DISPATCHED_MAX: usize = 4;

/// The writes and the apply work that have been issued but have not completed.
#[derive(Debug, Default)]
pub(super) struct Pipeline {
    /// Batches that are being written.
    pub(super) writes: VecDeque<PendingWrite>,
    /// The number of the last batch that is known to be durable.
    persisted: u64,
    /// Latency of the last completed write in ticks, including time spent queued.
    last_write_ticks: u64,
    /// The number of the last batch issued.
    last_number: u64,
    /// Work waiting for a batch to become durable, or for the applier to have capacity.
    waiting: VecDeque<QueuedWork>,
    /// The number of work items that the applier has received but not finished.
    dispatched: usize,
    /// The number of entries that are committed but not yet applied. `lag_bytes` is their size.
    pub(super) lag_entries: u64,
    pub(super) lag_bytes: u64,
}

#[derive(Debug)]
pub(super) struct PendingWrite {
    number: u64,
    /// The tick at which the batch was issued.
    since: u64,
    /// Whether the batch needs an fsync. False for a batch whose only purpose is to delay its messages until
    /// earlier batches are durable.
    syncs: bool,
}

#[derive(Debug)]
struct QueuedWork {
    /// The number of the batch that must be durable first, or 0 if there is none.
    after: u64,
    work: Work,
}

impl Pipeline {
    pub(super) fn is_full(&self, writes_max: usize) -> bool {
        self.writes.len() >= writes_max
    }

    /// Ticks for which the oldest unfinished write has been pending; 0 if there is none.
    pub(super) fn oldest_write_age(&self, now: u64) -> u64 {
        self.writes.front().map_or(0, |write| now - write.since)
    }

    /// Returns the estimated write latency in ticks.
    pub(super) fn write_latency(&self, now: u64) -> u64 {
        self.last_write_ticks.max(self.oldest_write_age(now))
    }

    fn push_write(&mut self, batch: &WriteBatch, tick: u64) {
        self.last_number = batch.number;
        self.writes.push_back(PendingWrite { number: batch.number, since: tick, syncs: batch.has_writes() });
    }
}

impl<O> Driver<O> {
    /// Takes the next `Ready` from raft-rs, and queues its messages, its write and its apply work.
    pub(super) fn take_ready(&mut self) {
        let mut ready = self.raw.ready();
        let number = ready.number();
        if let Some(state) = ready.hs() {
            self.hard_state = state.clone();
        }

        let mut messages = ready.take_messages();
        // If this member has just stepped down, these messages include appends that it created while it was
        // the leader.
        let mut after_write = ready.take_persisted_messages();
        after_write.retain(is_contiguous);

        if !self.is_disk_stalled() {
            // A heartbeat response implies nothing about durability. Queuing it behind slow writes could cost
            // the leader its quorum.
            let is_heartbeat =
                |message: &mut Message| message.get_msg_type() == MessageType::MsgHeartbeatResponse;
            messages.extend(after_write.extract_if(.., is_heartbeat));
        }

        let states = ready.take_read_states();
        let committed = ready.take_committed_entries();
        let mut batch = WriteBatch { number, messages: after_write, ..WriteBatch::default() };
        let install = self.take_snapshot(ready.snapshot(), &mut batch);
        batch.entries = ready.take_entries();
        self.raw.mut_store().append(&batch.entries);

        // The commit of a membership change must survive a crash. Otherwise, this member could act on an
        // obsolete quorum.
        let changes_members = committed.iter().any(|entry| entry.get_entry_type() != EntryType::EntryNormal);
        let must_sync = ready.must_sync() || changes_members;
        if must_sync && self.hard_state != HardState::default() {
            batch.hard_state = Some(self.hard_state.clone());
        }
        self.raw.advance_append_async(ready);
        self.update_election();

        for message in &messages {
            if message.get_msg_type() == MessageType::MsgSnapshot {
                self.snapshots.sent(message.to, self.tick);
            }
        }
        self.send_contiguous(messages);
        self.queue_write(batch, must_sync);
        self.queue_work(install, committed, changes_members, number);
        self.on_read_states(states);
    }

    /// Sends valid messages. Drops non-contiguous appends and reports their recipients as unreachable.
    fn send_contiguous(&mut self, messages: Vec<Message>) {
        for message in messages {
            if is_contiguous(&message) {
                self.out.messages.push(message);
            } else {
                let peer = message.to;
                tracing::debug!(peer, "not sending an append message with non-contiguous entries");
                self.with_raw(|raw| raw.report_unreachable(peer));
            }
        }
    }

    /// If raft-rs has accepted a snapshot, restarts the log at the snapshot's index, both in memory and
    /// through `batch`. Returns the manifest that the applier has to install.
    fn take_snapshot(
        &mut self,
        snapshot: &raft::eraftpb::Snapshot,
        batch: &mut WriteBatch,
    ) -> Option<Manifest> {
        if snapshot.is_empty() {
            return None;
        }

        let manifest =
            Manifest::decode(snapshot.get_data()).expect("the manifest was decoded before the fetch");
        let start = manifest.header.entry;
        let conf_state = manifest.header.membership.conf_state();

        let tail = self.raw.mut_store();
        tail.reset(start);
        tail.advertise_snapshot(start, conf_state, manifest.encode().into());

        batch.reset = Some(start);
        self.snapshots.installing(start.index);
        Some(manifest)
    }

    /// Sends a batch to the log writer, or completes it at once if there is nothing to write or to wait for.
    ///
    /// A batch that needs no fsync and has no messages is dropped while earlier writes are pending. Reporting
    /// its number as durable would tell raft-rs that those writes have finished too.
    fn queue_write(&mut self, batch: WriteBatch, must_sync: bool) {
        // Messages must not overtake the writes that are still in progress.
        let delays_messages = !self.pipeline.writes.is_empty() && !batch.messages.is_empty();
        if must_sync || delays_messages {
            self.pipeline.push_write(&batch, self.tick);
            self.out.writes.push(batch);
        } else if self.pipeline.writes.is_empty() {
            // No write is needed: at most the commit index changed, and it can be relearned after a restart.
            self.out.messages.extend(batch.messages);
            self.pipeline.last_number = batch.number;
            self.on_durable(batch.number);
        }
    }

    /// Queues work for the applier. A snapshot waits until batch `number` is durable, and so do entries if `gated`.
    fn queue_work(&mut self, install: Option<Manifest>, committed: Vec<Entry>, gated: bool, number: u64) {
        if let Some(manifest) = install {
            self.pipeline.waiting.push_back(QueuedWork { after: number, work: Work::Install(manifest) });
        }

        if !committed.is_empty() {
            self.pipeline.lag_entries += u64::try_from(committed.len()).expect("length fits in u64");
            self.pipeline.lag_bytes += committed.iter().map(entry_bytes).sum::<u64>();
            let after = if gated { number } else { 0 };
            self.pipeline.waiting.push_back(QueuedWork { after, work: Work::Entries(committed) });
        }
    }

    /// Queues deletion of the log entries up to `upto`, which a snapshot covers.
    pub(super) fn queue_compaction(&mut self, upto: EntryId) {
        let number = self.pipeline.last_number;
        let batch = WriteBatch { number, compact: Some(upto), ..WriteBatch::default() };
        self.pipeline.push_write(&batch, self.tick);
        self.out.writes.push(batch);
    }

    pub(super) fn on_persisted(&mut self, number: u64) {
        // Of the batches that needed an fsync, the oldest has waited longest.
        let mut latency = None;
        while let Some(write) = self.pipeline.writes.pop_front_if(|write| write.number <= number) {
            if write.syncs && latency.is_none() {
                latency = Some(self.tick - write.since);
            }
        }
        if let Some(ticks) = latency {
            self.pipeline.last_write_ticks = ticks;
        }

        self.on_durable(number);
    }

    fn on_durable(&mut self, number: u64) {
        self.pipeline.persisted = self.pipeline.persisted.max(number);
        self.with_raw(|raw| raw.on_persist_ready(number));
    }

    /// Sends queued work to the applier once its write batch is durable, up to the limit on work in flight.
    pub(super) fn release_work(&mut self) {
        let pipeline = &mut self.pipeline;
        while pipeline.dispatched < DISPATCHED_MAX {
            let persisted = pipeline.persisted;
            let Some(first) = pipeline.waiting.pop_front_if(|first| first.after <= persisted) else { break };
            pipeline.dispatched += 1;
            self.out.work.push(first.work);
        }
    }

    pub(super) fn on_applied(&mut self, applied: Applied<O>) {
        self.pipeline.dispatched = self.pipeline.dispatched.saturating_sub(1);
        self.pipeline.lag_entries = self.pipeline.lag_entries.saturating_sub(applied.entries);
        self.pipeline.lag_bytes = self.pipeline.lag_bytes.saturating_sub(applied.bytes);

        if let Some(membership) = applied.installed {
            self.membership = Arc::new(membership);
            self.snapshots.installed(applied.entry.index);
            self.assert_memberships_agree();
        }
        for (entry, change, accepted) in &applied.changes {
            self.apply_change(*entry, change, *accepted);
        }

        self.applied = applied.entry;
        self.with_raw(|raw| raw.advance_apply_to(applied.entry.index));
        self.fail_overwritten_change(applied.entry);
        self.complete_proposals(applied.entry, applied.outcomes);

        // A leader that has applied the first entry of its own term has also applied everything that earlier
        // leaders committed, so its state is up to date.
        if self.is_leader() && applied.term_started == Some(self.term()) {
            self.leader_ready = Some(self.term());
        }
        self.step_fetched();
    }
}
