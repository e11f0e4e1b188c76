//! A single-threaded Raft member for simulations and tests. It runs the production driver, proposal batcher, log,
//! snapshot store and applier, and its caller advances it step by step.
//!
//! The harness owns clock, network and disks. It feeds [`Member::step`], calls [`Member::turn`], and decides when
//! [`Member::write`], [`Member::apply`], [`Member::build`] and the fetching of snapshots make progress.

use std::collections::VecDeque;
use std::time::Duration;

use prost::bytes::Bytes;
use raft::eraftpb::Message;
use redb::StorageBackend;

use crate::config::Settings;
use crate::driver::{Answer, Driver, Fetch, Input, ProposalBatcher, Status, Work};
use crate::entry::EntryId;
use crate::identity::Identity;
use crate::machine::applier::{Applier, SnapshotJob};
use crate::machine::{Observer, StateMachine};
use crate::membership::MemberId;
use crate::node::Class;
use crate::storage::log::{LogStore, WriteBatch};
use crate::storage::recovery::{self, Birth, Error};
use crate::storage::snapshots::{self, SnapshotStore, StoredChunk};

/// One member and its unfinished work. An error of its disk stops it, and it must be opened again.
pub struct Member<M: StateMachine> {
    identity: Identity,
    pub(crate) driver: Driver<M::Outcome>,
    batcher: ProposalBatcher<M::Outcome>,
    now: Duration,
    log: LogStore,
    pub(crate) snapshots: SnapshotStore,
    applier: Applier<M>,
    writes: VecDeque<WriteBatch>,
    /// The number of batches in the write that has begun.
    writing: Option<usize>,
    work: VecDeque<Work>,
    job: Option<SnapshotJob<M::View>>,
    fetch: Option<Fetching>,
    messages: Vec<Message>,
    answers: Vec<Answer<M::Outcome>>,
}

struct Fetching {
    fetch: Fetch,
    next: u32,
}

impl<M: StateMachine> std::fmt::Debug for Member<M> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Member").field("identity", &self.identity).finish_non_exhaustive()
    }
}

impl<M: StateMachine> Member<M> {
    /// Opens a member, or creates it.
    pub fn open(
        log: impl StorageBackend,
        snapshots: impl StorageBackend,
        birth: &Birth,
        initial: M,
        settings: &Settings,
        seed: u64,
    ) -> Result<Self, Error> {
        let opened = recovery::open(log, snapshots, birth, initial, settings, seed)?;
        let unmet = opened.start.unmet.clone();
        let mut driver = Driver::new(opened.start).expect("what was recovered is what raft starts from");
        // All members in the harness's network know each other.
        for peer in unmet {
            driver.step(Input::Met { peer, incarnation: 0 });
        }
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
            answers: Vec::new(),
        })
    }

    /// Takes one input. Call [`Member::turn`] afterwards.
    pub fn step(&mut self, input: Input<M::Outcome>) {
        self.batcher.step(&mut self.driver, input);
    }

    /// Like [`Member::step`] for a proposal of the given class.
    pub fn propose(&mut self, class: Class, request: u64, term: u64, data: Bytes) {
        let proposal = Input::Propose { request, term, data };
        if class == Class::Opener {
            self.batcher.push_opener(proposal);
        } else {
            self.step(proposal);
        }
    }

    /// Sets the monotonic clock for proposal batching.
    pub fn set_time(&mut self, now: Duration) {
        self.now = now;
    }

    /// The time at which [`Member::turn`] must be called, even if nothing else happens.
    pub fn batch_deadline(&self) -> Option<Duration> {
        self.batcher.deadline()
    }

    /// Proposals that wait for the next batch.
    pub fn held_proposals(&self) -> usize {
        self.batcher.held()
    }

    /// Proposals without an answer, including the held ones.
    pub fn unanswered_proposals(&self) -> usize {
        self.batcher.held() + self.driver.proposals_in_flight()
    }

    /// Ends a turn of the driver, and queues what the driver asks for.
    pub fn turn(&mut self) -> Result<(), Error> {
        self.batcher.submit_due(&mut self.driver, self.now);
        let output = self.driver.turn();
        self.messages.extend(output.messages);
        self.writes.extend(output.writes);
        self.work.extend(output.work);
        self.answers.extend(output.answers);
        if output.snapshot_wanted {
            self.applier.ask_for_snapshot();
            self.look_for_job();
        }
        if let Some(fetch) = output.fetch {
            match self.snapshots.receive(&fetch.manifest)? {
                Some(next) => self.fetch = Some(Fetching { fetch, next }),
                None => self.finish_fetch(&fetch)?,
            }
        }
        Ok(())
    }

    pub fn wants_write(&self) -> bool {
        !self.writes.is_empty()
    }

    /// Begins a write that takes time. The next [`Member::write`] covers only the batches that wait now. Returns
    /// whether they need an fsync.
    pub fn begin_write(&mut self) -> bool {
        self.writing = Some(self.writes.len());
        self.writes.iter().any(WriteBatch::writes)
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

    pub fn wants_apply(&self) -> bool {
        !self.work.is_empty()
    }

    /// Gives one piece of work to the state machine.
    pub fn apply(&mut self, observer: &mut impl Observer<M>) -> Result<(), Error> {
        let Some(work) = self.work.pop_front() else { return Ok(()) };
        let applied = match work {
            Work::Entries(entries) => {
                let applied =
                    self.applier.apply(&entries).expect("all members of a harness are of one release");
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
        self.look_for_job();
        self.turn()
    }

    pub fn wants_build(&self) -> bool {
        self.job.is_some()
    }

    /// Writes the waiting snapshot.
    pub fn build(&mut self) -> Result<(), Error> {
        let Some(job) = self.job.take() else { return Ok(()) };
        let built = job.write(&self.snapshots);
        self.applier.snapshot_ended(built.as_ref().map_or(0, |manifest| manifest.bytes));
        match built {
            Ok(manifest) => self.driver.step(Input::SnapshotBuilt(manifest)),
            // A newer snapshot was fetched meanwhile.
            Err(snapshots::Error::Absent { .. }) => {}
            Err(error) => return Err(error.into()),
        }
        self.turn()
    }

    /// The next chunk to fetch, as (peer, last entry of the snapshot, number of the chunk).
    pub fn wants_chunk(&self) -> Option<(MemberId, EntryId, u32)> {
        let fetching = self.fetch.as_ref()?;
        Some((fetching.fetch.from, fetching.fetch.manifest.header.entry, fetching.next))
    }

    /// Returns a chunk for a peer; `None` if the snapshot is gone.
    pub fn serve_chunk(&mut self, peer: MemberId, index: u64, number: u32) -> Option<StoredChunk> {
        let chunk = self.snapshots.chunk(index, number).ok();
        self.driver.step(match chunk {
            Some(_) => Input::SnapshotServed { peer },
            None => Input::SnapshotMissing { peer, index },
        });
        chunk
    }

    /// Takes the wanted chunk. `None` means that the chunk is not available.
    pub fn take_chunk(
        &mut self,
        entry: EntryId,
        number: u32,
        chunk: Option<&StoredChunk>,
    ) -> Result<(), Error> {
        let wanted = self.fetch.take_if(|f| f.fetch.manifest.header.entry == entry && f.next == number);
        let Some(Fetching { fetch, .. }) = wanted else { return Ok(()) };
        let taken = match chunk {
            Some(chunk) => self.snapshots.receive_chunk(&fetch.manifest, number, chunk),
            None => Err(snapshots::Error::Absent { index: entry.index }),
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

    pub fn take_answers(&mut self) -> Vec<Answer<M::Outcome>> {
        std::mem::take(&mut self.answers)
    }

    /// Does at once everything that needs no peer.
    pub fn settle(&mut self, observer: &mut impl Observer<M>) -> Result<(), Error> {
        self.turn()?;
        while self.wants_write() || self.wants_apply() || self.wants_build() {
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

    /// Gives a fetch up. Only an error of the member's own store stops the member.
    fn fail_fetch(&mut self, entry: EntryId, error: snapshots::Error) -> Result<(), Error> {
        use snapshots::Error::{Absent, BadChunk, Unreadable};
        if !matches!(error, Absent { .. } | BadChunk { .. } | Unreadable { .. }) {
            return Err(error.into());
        }
        self.driver.step(Input::SnapshotNotFetched { entry });
        Ok(())
    }

    fn look_for_job(&mut self) {
        let hold = self.driver.is_sending_snapshot();
        if self.job.is_none() {
            self.job = self.applier.snapshot_due(hold);
        }
    }
}
