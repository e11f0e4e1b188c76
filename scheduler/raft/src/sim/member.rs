//! A single-threaded Raft member for simulations and tests. It runs the production driver, proposal batcher, log,
//! snapshot store and applier, and its caller advances it step by step.
//!
//! The harness owns clock, network and disks. It feeds [`Member::step`], calls [`Member::turn`], and decides when
//! [`Member::write`], [`Member::apply`], [`Member::build`] and the fetching of snapshots make progress.
//!
//! The driver is the Raft logic without any I/O. Each turn collects what it wants done: messages to send,
//! batches to write, entries to apply and snapshots to fetch. Here that work waits in queues, so the harness
//! can reproduce a slow disk, or a crash between any two steps, by choosing which queue to serve next.

use std::collections::VecDeque;
use std::time::Duration;

use prost::bytes::Bytes;
use raft::eraftpb::Message;
use redb::StorageBackend;

use crate::config::Settings;
use crate::driver::{Driver, Fetch, Input, ProposalBatcher, Response, Status, Work};
use crate::entry::EntryId;
use crate::identity::Identity;
use crate::machine::applier::{Applier, SnapshotJob};
use crate::machine::{Observer, StateMachine};
use crate::membership::MemberId;
use crate::node::Priority;
use crate::storage::log::{LogStore, WriteBatch};
use crate::storage::recovery::{self, Error, StartMode};
use crate::storage::snapshots::{self, SnapshotStore, StoredChunk};

/// A member and its pending work. After a disk error, it must be opened again.
pub struct Member<M: StateMachine> {
    identity: Identity,
    pub(crate) driver: Driver<M::Outcome>,
    batcher: ProposalBatcher<M::Outcome>,
    now: Duration,
    log: LogStore,
    pub(crate) snapshots: SnapshotStore,
    applier: Applier<M>,
    writes: VecDeque<WriteBatch>,
    /// The number of batches in the write in progress.
    writing: Option<usize>,
    /// Committed entries and fetched snapshots that wait for `apply`.
    work: VecDeque<Work>,
    /// The snapshot of this member's state that waits for `build`.
    job: Option<SnapshotJob<M::View>>,
    fetch: Option<Fetching>,
    messages: Vec<Message>,
    responses: Vec<Response<M::Outcome>>,
}

struct Fetching {
    fetch: Fetch,
    /// The number of the next chunk to request.
    next: u32,
}

impl<M: StateMachine> std::fmt::Debug for Member<M> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Member").field("identity", &self.identity).finish_non_exhaustive()
    }
}

impl<M: StateMachine> Member<M> {
    /// Opens a member's storage, initializing it if it is empty.
    pub fn open(
        log: impl StorageBackend,
        snapshots: impl StorageBackend,
        mode: &StartMode,
        initial: M,
        settings: &Settings,
        seed: u64,
    ) -> Result<Self, Error> {
        let opened = recovery::open(log, snapshots, mode, initial, settings, seed)?;
        let driver = Driver::new(opened.start).expect("raft-rs accepts the recovered state");

        Ok(Self {
            identity: opened.identity,
            driver,
            batcher: ProposalBatcher::new(settings),
            now: Duration::ZERO,
            log: opened.log,
            snapshots: opened.snapshots,
            applier: opened.applier,
            writes: VecDeque::new(),
            writing: None,
            work: VecDeque::new(),
            job: None,
            fetch: None,
            messages: Vec::new(),
            responses: Vec::new(),
        })
    }

    /// Processes one input. Call [`Member::turn`] afterwards.
    pub fn step(&mut self, input: Input<M::Outcome>) {
        self.batcher.step(&mut self.driver, input);
    }

    /// Like [`Member::step`], for a proposal with the given priority.
    pub fn propose(&mut self, priority: Priority, request: u64, term: u64, data: Bytes) {
        let proposal = Input::Propose { request, term, data };
        if priority == Priority::BatchTrigger {
            self.batcher.push_trigger(proposal);
        } else {
            self.step(proposal);
        }
    }

    /// Sets the monotonic clock for proposal batching.
    pub fn set_time(&mut self, now: Duration) {
        self.now = now;
    }

    /// Returns the latest time at which [`Member::turn`] must be called.
    pub fn batch_deadline(&self) -> Option<Duration> {
        self.batcher.deadline()
    }

    /// Returns the number of proposals buffered for the next batch.
    pub fn buffered_proposals(&self) -> usize {
        self.batcher.buffered()
    }

    /// Returns the number of pending proposals, including buffered ones.
    pub fn pending_proposals(&self) -> usize {
        self.batcher.buffered() + self.driver.proposals_in_flight()
    }

    /// Runs one driver turn and queues its output.
    pub fn turn(&mut self) -> Result<(), Error> {
        self.batcher.submit_due(&mut self.driver, self.now);
        let output = self.driver.turn();

        self.messages.extend(output.messages);
        self.writes.extend(output.writes);
        self.work.extend(output.work);
        self.responses.extend(output.responses);

        if output.snapshot_requested {
            self.applier.request_snapshot();
            self.poll_snapshot();
        }

        if let Some(fetch) = output.fetch {
            match self.snapshots.receive(&fetch.manifest)? {
                Some(next) => self.fetch = Some(Fetching { fetch, next }),
                None => self.finish_fetch(&fetch)?,
            }
        }

        Ok(())
    }

    pub fn has_pending_write(&self) -> bool {
        !self.writes.is_empty()
    }

    /// Starts a slow write: the next [`Member::write`] covers only the batches queued now. Returns whether
    /// they need an fsync.
    pub fn begin_write(&mut self) -> bool {
        self.writing = Some(self.writes.len());
        self.writes.iter().any(WriteBatch::has_writes)
    }

    /// Writes the waiting batches in one durable transaction.
    pub fn write(&mut self) -> Result<(), Error> {
        let count = self.writing.take().unwrap_or(self.writes.len());
        let batches: Vec<_> = self.writes.drain(..count).collect();
        let Some(last) = batches.last() else { return Ok(()) };

        self.log.write(&batches)?;
        self.driver.step(Input::Persisted { number: last.number });
        self.messages.extend(batches.into_iter().flat_map(|batch| batch.messages));
        self.turn()
    }

    pub fn has_pending_apply(&self) -> bool {
        !self.work.is_empty()
    }

    /// Applies one work item.
    pub fn apply(&mut self, observer: &mut impl Observer<M>) -> Result<(), Error> {
        let Some(work) = self.work.pop_front() else { return Ok(()) };
        let applied = match work {
            Work::Entries(entries) => {
                let applied =
                    self.applier.apply(&entries).expect("all simulated members run the same release");
                observer.on_batch(self.applier.machine(), applied.entry, &applied.outcomes);
                applied
            }
            Work::Install(manifest) => {
                let applied = self.applier.install(&self.snapshots, &manifest)?;
                observer.on_restored(self.applier.machine(), applied.entry);
                applied
            }
        };

        self.driver.step(Input::Applied(applied));
        self.poll_snapshot();
        self.turn()
    }

    pub fn has_pending_snapshot(&self) -> bool {
        self.job.is_some()
    }

    /// Writes the pending snapshot, if any.
    pub fn build(&mut self) -> Result<(), Error> {
        let Some(job) = self.job.take() else { return Ok(()) };
        let built = job.write(&self.snapshots);
        self.applier.snapshot_finished(built.as_ref().map_or(0, |manifest| manifest.bytes));

        match built {
            Ok(manifest) => self.driver.step(Input::SnapshotBuilt(manifest)),
            // A newer snapshot was fetched in the meantime.
            Err(snapshots::Error::NotFound { .. }) => {}
            Err(error) => return Err(error.into()),
        }
        self.turn()
    }

    /// Returns the next chunk to fetch, as `(peer, last entry of the snapshot, chunk number)`.
    pub fn next_chunk(&self) -> Option<(MemberId, EntryId, u32)> {
        let fetching = self.fetch.as_ref()?;
        Some((fetching.fetch.from, fetching.fetch.manifest.header.entry, fetching.next))
    }

    /// Returns a chunk for a peer; `None` if the snapshot is gone.
    pub fn serve_chunk(&mut self, peer: MemberId, index: u64, number: u32) -> Option<StoredChunk> {
        let chunk = self.snapshots.chunk(index, number).ok();
        let report = if chunk.is_some() {
            Input::SnapshotServed { peer }
        } else {
            Input::SnapshotMissing { peer, index }
        };
        self.driver.step(report);
        chunk
    }

    /// Delivers the requested chunk, or `None` if it is unavailable.
    pub fn receive_chunk(
        &mut self,
        entry: EntryId,
        number: u32,
        chunk: Option<&StoredChunk>,
    ) -> Result<(), Error> {
        // Ignore duplicates, and replies that belong to an earlier fetch.
        let wanted = self
            .fetch
            .take_if(|current| current.fetch.manifest.header.entry == entry && current.next == number);
        let Some(Fetching { fetch, .. }) = wanted else { return Ok(()) };

        let taken = match chunk {
            Some(chunk) => self.snapshots.receive_chunk(&fetch.manifest, number, chunk),
            None => Err(snapshots::Error::NotFound { index: entry.index }),
        };
        match taken {
            Ok(Some(next)) => self.fetch = Some(Fetching { fetch, next }),
            Ok(None) => self.finish_fetch(&fetch)?,
            Err(error) => self.fail_fetch(entry, error)?,
        }

        self.turn()
    }

    pub fn take_messages(&mut self) -> Vec<Message> {
        std::mem::take(&mut self.messages)
    }

    pub fn take_responses(&mut self) -> Vec<Response<M::Outcome>> {
        std::mem::take(&mut self.responses)
    }

    /// Performs all pending work that does not need a peer.
    pub fn settle(&mut self, observer: &mut impl Observer<M>) -> Result<(), Error> {
        self.turn()?;
        while self.has_pending_write() || self.has_pending_apply() || self.has_pending_snapshot() {
            self.write()?;
            self.apply(observer)?;
            self.build()?;
        }
        Ok(())
    }

    /// The member's status as of the last turn.
    pub fn status(&self) -> &Status {
        self.driver.status()
    }

    pub fn machine(&self) -> &M {
        self.applier.machine()
    }

    pub fn applied(&self) -> EntryId {
        self.applier.applied()
    }

    fn finish_fetch(&mut self, fetch: &Fetch) -> Result<(), Error> {
        let entry = fetch.manifest.header.entry;
        match self.snapshots.finish_receiving(&fetch.manifest) {
            Ok(manifest) => self.driver.step(Input::SnapshotFetched(manifest)),
            Err(error) => self.fail_fetch(entry, error)?,
        }
        Ok(())
    }

    /// Abandons a snapshot fetch. Returns an error, which stops the member, only if the local snapshot store
    /// failed.
    fn fail_fetch(&mut self, entry: EntryId, error: snapshots::Error) -> Result<(), Error> {
        use snapshots::Error::{BadChunk, NotFound, Unreadable};
        if !matches!(error, NotFound { .. } | BadChunk { .. } | Unreadable { .. }) {
            return Err(error.into());
        }

        self.driver.step(Input::SnapshotFetchFailed { entry });
        Ok(())
    }

    /// Queues a snapshot for `build` if the applier says that one is due and none is queued already.
    fn poll_snapshot(&mut self) {
        let defer = self.driver.is_sending_snapshot();
        if self.job.is_none() {
            self.job = self.applier.snapshot_due(defer);
        }
    }
}
