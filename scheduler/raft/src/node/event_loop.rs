//! The event loop of the node thread: collects inputs, runs one turn of the driver, and dispatches its output.
//!
//! The `Driver` holds the consensus logic but has no clock and does no I/O. This loop supplies both. Each
//! iteration, called a turn, does the following:
//!
//! 1. Waits for inputs (peer messages, client requests, completed writes) and passes them to the driver.
//! 2. Advances the driver's clock if a tick is due.
//! 3. Hands the driver's output to the transport, the log writer, the applier and the waiting clients.
//!
//! The writer and the applier run on other threads, and report their results as further inputs.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender};
use std::time::{Duration, Instant};

use raft::eraftpb::{Message, MessageType};
use tokio::sync::{oneshot, watch};

use crate::driver::{
    ChangeError, ChangeResult, Driver, Fetch, Input, Output, ProposalBatcher, ProposeError, ReadError,
    Response, Status, TransferError,
};
use crate::entry::{decode_message, encode_message};
use crate::membership::MemberId;
use crate::metrics::Metrics;
use crate::node::apply::ApplyInput;
use crate::node::budget::{Permit, Priority};
use crate::node::input_queue::{InputQueue, NodeInput, ProposeResult};
use crate::node::{FatalError, threads};
use crate::storage::log::WriteBatch;
use crate::transport::{FetchResult, Fetcher, Transport};

/// Maximum number of inputs per turn.
const TURN_INPUTS_MAX: usize = 4_096;

pub(super) struct EventLoop<O> {
    pub(super) driver: Driver<O>,
    pub(super) inputs: Receiver<NodeInput<O>>,
    pub(super) input_queue: InputQueue<O>,
    pub(super) write_queue: SyncSender<WriteBatch>,
    pub(super) apply_queue: SyncSender<ApplyInput>,
    pub(super) status: watch::Sender<Status>,
    pub(super) fetcher: Fetcher,
    pub(super) transport: Transport,
    pub(super) member: MemberId,
    /// Tells the applier to postpone new snapshots, because a follower is downloading the current one.
    pub(super) defer_snapshots: Arc<AtomicBool>,
    pub(super) snapshot_requested: Arc<AtomicBool>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) stop: threads::StopSignal,
    pub(super) tick: Duration,
    pub(super) pending: PendingRequests<O>,
    /// Holds back proposals under load, so that several share one disk write.
    pub(super) batcher: ProposalBatcher<O>,
}

/// The reply channels of unanswered requests. The driver knows a request only by the ID assigned here.
pub(super) struct PendingRequests<O> {
    last_id: u64,
    /// The permit is held until the proposal is answered, which limits the proposals in flight.
    proposals: HashMap<u64, (oneshot::Sender<ProposeResult<O>>, Permit)>,
    reads: HashMap<u64, oneshot::Sender<Result<u64, ReadError>>>,
    changes: HashMap<u64, oneshot::Sender<Result<ChangeResult, ChangeError>>>,
    transfers: HashMap<u64, oneshot::Sender<Result<MemberId, TransferError>>>,
}

impl<O> Default for PendingRequests<O> {
    fn default() -> Self {
        Self {
            last_id: 0,
            proposals: HashMap::new(),
            reads: HashMap::new(),
            changes: HashMap::new(),
            transfers: HashMap::new(),
        }
    }
}

impl<O> PendingRequests<O> {
    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }
}

impl<O: Send + 'static> EventLoop<O> {
    /// Runs until shutdown, which closes the reply channels of pending requests.
    pub(super) fn run(mut self) {
        let started = Instant::now();
        let mut next_tick = started + self.tick;
        loop {
            let wake = match self.batcher.deadline() {
                Some(deadline) => next_tick.min(started + deadline),
                None => next_tick,
            };
            match self.inputs.recv_timeout(wake.saturating_duration_since(Instant::now())) {
                Ok(input) => {
                    self.handle_input(input);
                    for _ in 1..TURN_INPUTS_MAX {
                        let Ok(input) = self.inputs.try_recv() else { break };
                        self.handle_input(input);
                    }
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }

            if self.stop.is_stopped() {
                return;
            }

            let now = Instant::now();
            if now >= next_tick {
                let missed = (now - next_tick).as_millis() / self.tick.as_millis();
                if missed > 0 {
                    self.driver.step(Input::TicksMissed { ticks: u64::try_from(missed).unwrap_or(u64::MAX) });
                }
                self.driver.step(Input::Tick);
                // After a suspension, catch up on only one tick. Otherwise, this member would start an
                // election before reading the messages that its peers sent in the meantime.
                next_tick = (next_tick + self.tick).max(now);
            }

            self.batcher.submit_due(&mut self.driver, now - started);
            let output = self.driver.turn();
            self.dispatch(output);
            self.update_metrics();
        }
    }

    fn handle_input(&mut self, input: NodeInput<O>) {
        let input = match input {
            NodeInput::Driver(input) => input,
            NodeInput::Raft { from, message } => {
                self.input_queue.release_raft_bytes(message.len());
                match decode_message(&message) {
                    Ok(message) if message.from == from => Input::Message(message),
                    Ok(_) | Err(_) => {
                        tracing::warn!(peer = from, "dropping an invalid message from a peer");
                        return;
                    }
                }
            }
            NodeInput::Propose { priority, term, data, permit, reply } => {
                let request = self.pending.next_id();
                self.pending.proposals.insert(request, (reply, permit));
                let proposal = Input::Propose { request, term, data };
                if priority == Priority::BatchTrigger {
                    return self.batcher.push_trigger(proposal);
                }
                proposal
            }
            NodeInput::Read { reply } => {
                let request = self.pending.next_id();
                self.pending.reads.insert(request, reply);
                Input::Read { request }
            }
            NodeInput::Change { change, reply } => {
                let request = self.pending.next_id();
                self.pending.changes.insert(request, reply);
                Input::Change { request, change }
            }
            NodeInput::Transfer { to, reply } => {
                let request = self.pending.next_id();
                self.pending.transfers.insert(request, reply);
                Input::Transfer { request, to }
            }
            NodeInput::Fatal(fatal) => {
                self.stop.fail(fatal);
                return;
            }
        };

        self.batcher.step(&mut self.driver, input);
    }

    fn dispatch(&mut self, output: Output<O>) {
        for message in output.messages {
            self.send(&message);
        }

        for batch in output.writes {
            // Never blocks, because the queue is larger than the driver's limit on batches in flight. An
            // error means that the writer has exited and the member is stopping.
            let _ = self.write_queue.send(batch);
        }
        for work in output.work {
            let _ = self.apply_queue.send(ApplyInput::Work(work));
        }

        if output.snapshot_requested {
            self.snapshot_requested.store(true, Ordering::Relaxed);
        }
        if let Some(fetch) = output.fetch {
            self.fetch(fetch);
        }
        if let Some(status) = output.status {
            self.publish(status);
        }

        // Respond last, so that callers observe a status that is at least as recent as their response.
        for response in output.responses {
            self.respond(response);
        }
        self.defer_snapshots.store(self.driver.is_sending_snapshot(), Ordering::Relaxed);
    }

    /// Sends a message to a peer. If the transport drops it, tells the driver, so that Raft tries again
    /// later.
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

    /// Starts downloading a snapshot in the background. The result arrives as a later input.
    fn fetch(&mut self, fetch: Fetch) {
        let entry = fetch.manifest.header.entry;
        tracing::info!(peer = fetch.from, log.index = entry.index, "fetching a snapshot");

        let input_queue = self.input_queue.clone();
        let metrics = Arc::clone(&self.metrics);
        let stop = self.stop.clone();
        self.fetcher.start(fetch, async move |fetched| {
            let input = match fetched {
                FetchResult::Complete(manifest) => {
                    Metrics::add(&metrics.snapshots, 1);
                    Input::SnapshotFetched(manifest)
                }
                FetchResult::Unavailable => Input::SnapshotFetchFailed { entry },
                FetchResult::Failed(error) => return stop.fail(FatalError::Snapshots(error)),
            };
            input_queue.report_async(input).await;
        });
    }

    fn publish(&mut self, status: Status) {
        let before = self.status.borrow().clone();
        if before.membership != status.membership {
            self.transport.set_members(&status.membership);
        }

        if before.leader != status.leader {
            Metrics::add(&self.metrics.leader_changes, 1);
            tracing::info!(term = status.term, leader = status.leader, role = ?status.role, "leader changed");
        }

        let removed = status.removed;
        // The log positions change in almost every turn. Always store the new status, but wake the
        // subscribers only if it differs in some other field.
        let at_old_positions =
            Status { applied: before.applied, commit: before.commit, last: before.last, ..status.clone() };
        let changed = before != at_old_positions;
        self.status.send_if_modified(|published| {
            *published = status;
            changed
        });

        if removed {
            self.stop.fail(FatalError::Removed { member: self.member });
        }
    }

    fn respond(&mut self, respond: Response<O>) {
        // A send error means that the caller has gone away.
        match respond {
            Response::Proposal { request, result } => {
                if matches!(result, Err(ProposeError::Busy { .. })) {
                    Metrics::add(&self.metrics.proposals_rejected, 1);
                }
                if let Some((reply, _permit)) = self.pending.proposals.remove(&request) {
                    let _ = reply.send(result);
                }
            }
            Response::Read { request, result } => {
                if let Some(reply) = self.pending.reads.remove(&request) {
                    let _ = reply.send(result);
                }
            }
            Response::Change { request, result } => {
                if let Some(reply) = self.pending.changes.remove(&request) {
                    let _ = reply.send(result);
                }
            }
            Response::Transfer { request, result } => {
                if let Some(reply) = self.pending.transfers.remove(&request) {
                    let _ = reply.send(result);
                }
            }
        }
    }

    fn update_metrics(&self) {
        let count = |number: usize| u64::try_from(number).unwrap_or(u64::MAX);
        let (lag_bytes, lag_entries) = self.driver.apply_lag();
        let status = self.driver.status();
        Metrics::set(&self.metrics.apply_lag_bytes, lag_bytes);
        Metrics::set(&self.metrics.apply_lag_entries, lag_entries);
        Metrics::set(&self.metrics.persist_lag_writes, count(self.driver.writes_in_flight()));
        Metrics::set(
            &self.metrics.proposals_in_flight,
            count(self.driver.proposals_in_flight() + self.batcher.buffered()),
        );

        let unhealthy = status.peers.values().filter(|peer| !peer.healthy).count();
        Metrics::set(&self.metrics.unhealthy_members, count(unhealthy));
        Metrics::set(&self.metrics.unreachable_peers, count(self.transport.unreachable_peers()));
        Metrics::set(&self.metrics.election_backoff, self.driver.election_backoff().into());
        Metrics::set(&self.metrics.term, status.term);
        Metrics::set(&self.metrics.commit, status.commit);
    }
}
