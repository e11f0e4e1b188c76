//! The event loop of the node thread: collects inputs, runs one turn of the driver, and dispatches its output.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender};
use std::time::{Duration, Instant};

use raft::eraftpb::{Message, MessageType};
use tokio::sync::{oneshot, watch};

use crate::driver::{
    Answer, ChangeDone, ChangeError, Driver, Fetch, Input, Output, ProposalBatcher, ProposeError, ReadError,
    Status, TransferError,
};
use crate::entry::{decode_message, encode_message};
use crate::membership::MemberId;
use crate::metrics::Metrics;
use crate::node::apply::ApplyInput;
use crate::node::budget::{Class, Taken};
use crate::node::inbox::{Inbox, NodeInput, ProposeResult};
use crate::node::{Fatal, threads};
use crate::storage::log::WriteBatch;
use crate::transport::{Fetched, Fetcher, Transport};

/// The most inputs in one turn.
const TURN_INPUTS_MAX: usize = 4_096;

pub(super) struct EventLoop<O> {
    pub(super) driver: Driver<O>,
    pub(super) inputs: Receiver<NodeInput<O>>,
    pub(super) inbox: Inbox<O>,
    pub(super) write_queue: SyncSender<WriteBatch>,
    pub(super) apply_queue: SyncSender<ApplyInput>,
    pub(super) status: watch::Sender<Status>,
    pub(super) fetcher: Fetcher,
    pub(super) transport: Transport,
    pub(super) member: MemberId,
    pub(super) known: Vec<(MemberId, String)>,
    pub(super) hold_snapshots: Arc<AtomicBool>,
    pub(super) snapshot_wanted: Arc<AtomicBool>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) end: threads::End,
    pub(super) tick: Duration,
    pub(super) waiting: Waiting<O>,
    pub(super) batcher: ProposalBatcher<O>,
}

/// The requests that wait for an answer of the driver.
pub(super) struct Waiting<O> {
    last: u64,
    proposals: HashMap<u64, (oneshot::Sender<ProposeResult<O>>, Taken)>,
    reads: HashMap<u64, oneshot::Sender<Result<u64, ReadError>>>,
    changes: HashMap<u64, oneshot::Sender<Result<ChangeDone, ChangeError>>>,
    transfers: HashMap<u64, oneshot::Sender<Result<MemberId, TransferError>>>,
}

impl<O> Default for Waiting<O> {
    fn default() -> Self {
        Self {
            last: 0,
            proposals: HashMap::new(),
            reads: HashMap::new(),
            changes: HashMap::new(),
            transfers: HashMap::new(),
        }
    }
}

impl<O> Waiting<O> {
    fn next(&mut self) -> u64 {
        self.last += 1;
        self.last
    }
}

impl<O: Send + 'static> EventLoop<O> {
    /// Runs until the shutdown. Requests that still wait then see their channel close.
    pub(super) fn run(mut self) {
        let started = Instant::now();
        let mut next_tick = started + self.tick;
        loop {
            let wake =
                self.batcher.deadline().map_or(next_tick, |deadline| next_tick.min(started + deadline));
            match self.inputs.recv_timeout(wake.saturating_duration_since(Instant::now())) {
                Ok(input) => {
                    self.take(input);
                    for _ in 1..TURN_INPUTS_MAX {
                        let Ok(input) = self.inputs.try_recv() else { break };
                        self.take(input);
                    }
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
            if self.end.has_come() {
                return;
            }
            let now = Instant::now();
            if now >= next_tick {
                let missed = (now - next_tick).as_millis() / self.tick.as_millis();
                if missed > 0 {
                    self.driver.step(Input::TicksMissed { ticks: u64::try_from(missed).unwrap_or(u64::MAX) });
                }
                self.driver.step(Input::Tick);
                // A process that was stopped for a while makes up for only one tick, not for all. Otherwise
                // it would call an election before it has read what its peers sent meanwhile.
                next_tick = (next_tick + self.tick).max(now);
            }
            self.batcher.submit_due(&mut self.driver, now - started);
            let output = self.driver.turn();
            self.carry_out(output);
            self.measure();
        }
    }

    fn take(&mut self, input: NodeInput<O>) {
        let input = match input {
            NodeInput::Driver(input) => input,
            NodeInput::Raft { from, message } => {
                self.inbox.raft_message_left(message.len());
                match decode_message(&message) {
                    Ok(message) if message.from == from => Input::Message(message),
                    Ok(_) | Err(_) => {
                        tracing::warn!(peer = from, "a message from a peer was not what it should be");
                        return;
                    }
                }
            }
            NodeInput::Propose { class, term, data, room, reply } => {
                let request = self.waiting.next();
                self.waiting.proposals.insert(request, (reply, room));
                let proposal = Input::Propose { request, term, data };
                if class == Class::Opener {
                    return self.batcher.push_opener(proposal);
                }
                proposal
            }
            NodeInput::Read { reply } => {
                let request = self.waiting.next();
                self.waiting.reads.insert(request, reply);
                Input::Read { request }
            }
            NodeInput::Change { change, reply } => {
                let request = self.waiting.next();
                self.waiting.changes.insert(request, reply);
                Input::Change { request, change }
            }
            NodeInput::Transfer { to, reply } => {
                let request = self.waiting.next();
                self.waiting.transfers.insert(request, reply);
                Input::Transfer { request, to }
            }
            NodeInput::Fatal(fatal) => {
                self.end.with(fatal);
                return;
            }
        };
        self.batcher.step(&mut self.driver, input);
    }

    fn carry_out(&mut self, output: Output<O>) {
        for message in output.messages {
            self.send(&message);
        }
        for batch in output.writes {
            // This does not block: the driver has fewer batches in progress than fit the queue. An error
            // means that the writer has ended, and the member with it.
            let _ = self.write_queue.send(batch);
        }
        for work in output.work {
            let _ = self.apply_queue.send(ApplyInput::Work(work));
        }
        if output.snapshot_wanted {
            self.snapshot_wanted.store(true, Ordering::Relaxed);
        }
        if let Some(fetch) = output.fetch {
            self.fetch(fetch);
        }
        if let Some(status) = output.status {
            self.publish(status);
        }
        // Answer last, so that a requester already finds the status that belongs to its answer.
        for answer in output.answers {
            self.answer(answer);
        }
        self.hold_snapshots.store(self.driver.is_sending_snapshot(), Ordering::Relaxed);
    }

    fn send(&mut self, message: &Message) {
        let to = message.to;
        if self.transport.send(to, encode_message(message)) {
            return;
        }
        Metrics::add(&self.metrics.messages_dropped, 1);
        self.driver.step(Input::Unreachable { peer: to });
        if message.get_msg_type() == MessageType::MsgSnapshot {
            self.driver.step(Input::SnapshotFailed { peer: to });
        }
    }

    fn fetch(&mut self, fetch: Fetch) {
        let entry = fetch.manifest.header.entry;
        tracing::info!(peer = fetch.from, log.index = entry.index, "fetching a snapshot");
        let (inbox, metrics, end) = (self.inbox.clone(), Arc::clone(&self.metrics), self.end.clone());
        self.fetcher.start(fetch, async move |fetched| {
            let input = match fetched {
                Fetched::Whole(manifest) => {
                    Metrics::add(&metrics.snapshots, 1);
                    Input::SnapshotFetched(manifest)
                }
                Fetched::NotToBeHad => Input::SnapshotNotFetched { entry },
                Fetched::Failed(error) => return end.with(Fatal::Snapshots(error)),
            };
            inbox.report_from_task(input).await;
        });
    }

    fn publish(&mut self, status: Status) {
        let before = self.status.borrow().clone();
        if before.membership != status.membership {
            self.transport.set_members(&status.membership, &self.known);
        }
        if before.leader != status.leader {
            Metrics::add(&self.metrics.leader_changes, 1);
            tracing::info!(term = status.term, leader = status.leader, role = ?status.role, "the leader has changed");
        }
        let removed = status.removed;
        // The indexes change in almost every turn, and nobody waits for them here.
        let is_news = before != Status { applied: before.applied, commit: before.commit, ..status.clone() };
        self.status.send_if_modified(|published| {
            *published = status;
            is_news
        });
        if removed {
            self.end.with(Fatal::Removed { member: self.member });
        }
    }

    fn answer(&mut self, answer: Answer<O>) {
        // An error means that the requester no longer waits.
        match answer {
            Answer::Proposal { request, result } => {
                if matches!(result, Err(ProposeError::Busy { .. })) {
                    Metrics::add(&self.metrics.proposals_refused, 1);
                }
                self.waiting.proposals.remove(&request).map(|(reply, _)| reply.send(result).ok());
            }
            Answer::Read { request, result } => {
                self.waiting.reads.remove(&request).map(|reply| reply.send(result).ok());
            }
            Answer::Change { request, result } => {
                self.waiting.changes.remove(&request).map(|reply| reply.send(result).ok());
            }
            Answer::Transfer { request, result } => {
                self.waiting.transfers.remove(&request).map(|reply| reply.send(result).ok());
            }
        }
    }

    fn measure(&self) {
        let count = |number: usize| u64::try_from(number).unwrap_or(u64::MAX);
        let (lag_bytes, lag_entries) = self.driver.apply_lag();
        let status = self.driver.status();
        Metrics::set(&self.metrics.apply_lag_bytes, lag_bytes);
        Metrics::set(&self.metrics.apply_lag_entries, lag_entries);
        Metrics::set(&self.metrics.persist_lag_writes, count(self.driver.writes_in_flight()));
        Metrics::set(
            &self.metrics.proposals_in_flight,
            count(self.driver.proposals_in_flight() + self.batcher.held()),
        );
        Metrics::set(&self.metrics.term, status.term);
        Metrics::set(&self.metrics.commit, status.commit);
    }
}
