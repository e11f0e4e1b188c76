//! Sans-I/O Raft driver: consensus logic without threads, clocks or I/O.
//!
//! Call [`Driver::step`] for each input, then [`Driver::turn`], which returns the messages to send, batches
//! to write, entries to apply and responses to deliver. Perform these in order, and report each completion as
//! a new input.
//!
//! Invariants:
//! - A batch's messages are sent only after the batch is durable. Heartbeat responses are not part of a
//!   batch.
//! - Entries are applied only after they are durable locally.
//! - A membership change is applied only after its commit index is durable locally.
//!
//! The driver wraps the `RawNode` of raft-rs, which implements the Raft algorithm itself. This file routes
//! the inputs, and each submodule adds the methods for one concern, such as elections, proposals or
//! snapshots.
//!
//! A cluster may have a standby site that can take over. So that the two sites never both serve, the leader
//! can be required to hold a *site lease* from the other one. Without it the leader is *fenced*, and rejects
//! proposals and reads.

mod batching;
mod election;
mod input;
mod members;
mod output;
mod proposals;
mod reads;
mod ready;
mod site_lease;
mod snapshots;
mod status;
mod logger;

use std::collections::BTreeMap;
use std::sync::Arc;

use raft::eraftpb::{HardState, Message, MessageType};
use raft::{RawNode, StateRole};

use crate::config::Settings;
use crate::entry::EntryId;
use crate::membership::{MemberId, Membership};
use crate::storage::log::Tail;
use crate::storage::snapshots::Manifest;

use election::Election;
use members::Members;
use proposals::Proposals;
use reads::Reads;
use ready::Pipeline;
use site_lease::SiteLease;
use snapshots::Snapshots;

pub(crate) use batching::ProposalBatcher;
pub(crate) use election::splitmix64;
pub use input::{Applied, ChangeRequest, Input};
pub use output::{
    ChangeError, ChangeResult, Fetch, Output, ProposeError, ReadError, Response, TransferError, Work,
};
pub use site_lease::{FENCE_AFTER, fence_wait};
pub use status::{PeerProgress, Role, Status};

/// Initial state of a driver, recovered from disk.
#[derive(Debug)]
pub struct InitialState {
    pub member: MemberId,
    /// Seed for election timeout jitter. Members may use different seeds; in production each generates its
    /// own.
    pub seed: u64,
    pub settings: Settings,
    /// The persisted log.
    pub tail: Tail,
    /// The persisted term, vote and commit index.
    pub hard_state: HardState,
    /// The last entry that the state machine has applied.
    pub applied: EntryId,
    /// The membership as of `applied`.
    pub membership: Membership,
    /// The latest snapshot on disk.
    pub snapshot: Option<Manifest>,
}

/// The Raft state of one member. `O` is the state machine's result for one entry.
pub struct Driver<O> {
    member: MemberId,
    seed: u64,
    settings: Settings,
    raw: RawNode<Tail>,
    hard_state: HardState,
    membership: Arc<Membership>,
    applied: EntryId,
    tick: u64,
    /// The term in which this member is the leader, as of the last turn.
    leader_term: Option<u64>,
    /// Equals `leader_term` once this leader has applied the first entry of its term, and with it everything
    /// that earlier leaders committed. `None` until then.
    leader_ready: Option<u64>,
    election: Election,
    proposals: Proposals,
    reads: Reads,
    members: Members,
    site_lease: SiteLease,
    pipeline: Pipeline,
    snapshots: Snapshots,
    peers: Arc<BTreeMap<MemberId, PeerProgress>>,
    status: Status,
    /// The output collected since the last turn.
    out: Output<O>,
}

impl<O> std::fmt::Debug for Driver<O> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Driver")
            .field("member", &self.member)
            .field("status", &self.status)
            .finish_non_exhaustive()
    }
}

/// raft-rs rejected the persisted state.
#[derive(Debug, thiserror::Error)]
#[error("cannot start Raft from the persisted state")]
pub struct StartError(#[from] raft::Error);

impl<O> Driver<O> {
    /// Creates a driver from the persisted state.
    pub fn new(start: InitialState) -> Result<Self, StartError> {
        let InitialState { member, seed, settings, tail, hard_state, applied, membership, snapshot } = start;

        let config = settings.raft(member, applied.index);
        let raw = RawNode::new(&config, tail, &logger::logger())?;

        let membership = Arc::new(membership);
        let mut driver = Self {
            member,
            seed,
            status: Status::new(Arc::clone(&membership)),
            election: Election::new(raw.raft.term),
            raw,
            hard_state,
            membership,
            applied,
            tick: 0,
            leader_term: None,
            leader_ready: None,
            proposals: Proposals::default(),
            reads: Reads::new(seed),
            members: Members::default(),
            site_lease: SiteLease::default(),
            pipeline: Pipeline::default(),
            snapshots: Snapshots::default(),
            peers: Arc::default(),
            out: Output::default(),
            settings,
        };

        // A snapshot that was written at a stop has not yet been used to compact the log.
        if let Some(manifest) = &snapshot {
            driver.advertise(manifest);
            driver.on_snapshot_built(manifest);
        }

        driver.update_election();
        driver.update_status();
        Ok(driver)
    }

    /// Processes one input. Call [`Driver::turn`] to collect the resulting output.
    pub fn step(&mut self, input: Input<O>) {
        match input {
            Input::Tick => self.on_tick(),
            Input::TicksMissed { ticks } => {
                self.site_lease.advance(ticks);
                self.on_ticks_missed(ticks);
            }
            Input::Message(message) => self.on_message(message),
            Input::HandshakeCompleted { peer, incarnation } => {
                self.members.record_incarnation(peer, incarnation)
            }
            Input::Listening { address } => self.members.record_advertised(address),
            Input::Located { member, address } => self.members.record_address(member, address),
            Input::Unreachable { peer } => self.with_raw(|raw| raw.report_unreachable(peer)),
            Input::Propose { request, term, data } => self.on_propose(request, term, data),
            Input::Read { request } => self.on_read(request),
            Input::Change { request, change } => self.on_change(request, &change),
            Input::Transfer { request, to } => self.on_transfer(request, to),
            Input::Persisted { number } => self.on_persisted(number),
            Input::Applied(applied) => self.on_applied(applied),
            Input::SnapshotBuilt(manifest) => self.on_snapshot_built(&manifest),
            Input::SnapshotFetched(manifest) => self.on_snapshot_fetched(&manifest),
            Input::SnapshotFetchFailed { entry } => self.on_snapshot_fetch_failed(entry),
            Input::SnapshotServed { peer } => self.on_snapshot_served(peer),
            Input::SnapshotMissing { peer, index } => self.on_snapshot_missing(peer, index),
            Input::SnapshotFailed { peer } => self.on_snapshot_failed(peer),
        }
    }

    /// Returns the output for all inputs since the last turn.
    pub fn turn(&mut self) -> Output<O> {
        self.enforce_site_lease();
        self.detect_step_down();
        self.flush_proposals();
        self.start_read_round();

        while self.raw.has_ready() && !self.pipeline.is_full(self.settings.writes_max) {
            self.take_ready();
            self.detect_step_down();
        }

        self.release_work();
        self.out.snapshot_requested |= self.raw.store().take_snapshot_request();
        self.update_status();
        std::mem::take(&mut self.out)
    }

    /// Returns the status as of the last turn.
    pub fn status(&self) -> &Status {
        &self.status
    }

    /// Returns `true` while a follower is fetching a snapshot from this member. New snapshots should be
    /// deferred meanwhile, because they would replace that snapshot and compact the log that follows it.
    pub fn is_sending_snapshot(&self) -> bool {
        self.snapshots.is_sending()
    }

    /// Returns the committed but unapplied backlog as `(bytes, entries)`.
    pub fn apply_lag(&self) -> (u64, u64) {
        (self.pipeline.lag_bytes, self.pipeline.lag_entries)
    }

    /// Returns the number of write batches that are not yet durable.
    pub fn writes_in_flight(&self) -> usize {
        self.pipeline.writes.len()
    }

    /// Returns the number of proposals that are awaiting a response.
    pub fn proposals_in_flight(&self) -> usize {
        self.proposals.in_flight()
    }

    fn on_tick(&mut self) {
        self.tick += 1;
        self.tick_site_lease();
        // While a snapshot is being installed, the applied index is below the first log index, so an election
        // would read compacted entries.
        if !self.is_installing() {
            self.tick_election();
        }

        self.expire_reads();
        self.expire_snapshots();
        if self.is_leader() {
            self.reconcile_suffrage();
            self.update_addresses();
            self.check_disk();
            self.update_peers();
        }
    }

    fn on_message(&mut self, message: Message) {
        if message.to != self.member || !is_peer_message(message.get_msg_type()) {
            return;
        }
        if !is_contiguous(&message) {
            tracing::warn!(peer = message.from, "dropping an append message with non-contiguous entries");
            return;
        }

        self.members.record_contact(&message, self.tick);
        self.record_response(&message);

        match message.get_msg_type() {
            site_lease::REQUEST => self.grant_site_lease(&message),
            site_lease::GRANT => self.on_site_lease(&message),
            MessageType::MsgSnapshot => self.on_snapshot_message(message),
            // This message completes a leadership transfer by starting an election at once. Ignore it while
            // this member must not campaign.
            MessageType::MsgTimeoutNow if self.is_installing() => {}
            _ => self.step_raw(message),
        }
    }

    fn step_raw(&mut self, message: Message) {
        let from = message.from;
        let outcome = self.with_raw(|raw| raw.step(message));
        if let Err(error) = outcome {
            tracing::debug!(peer = from, %error, "Raft rejected a message");
        }
    }

    fn is_leader(&self) -> bool {
        self.raw.raft.state == StateRole::Leader
    }

    fn term(&self) -> u64 {
        self.raw.raft.term
    }

    fn leader(&self) -> Option<MemberId> {
        Some(self.raw.raft.leader_id).filter(|id| *id != raft::INVALID_ID)
    }

    /// Runs a raft-rs call and then updates the election timeout. Use it for every call that may change the
    /// role.
    fn with_raw<T>(&mut self, operation: impl FnOnce(&mut RawNode<Tail>) -> T) -> T {
        let outcome = operation(&mut self.raw);
        self.update_election();
        outcome
    }

    /// Detects a loss of leadership and fails all pending leader requests.
    fn detect_step_down(&mut self) {
        let current_leader_term = self.is_leader().then(|| self.term());
        if self.leader_term == current_leader_term {
            return;
        }

        if self.leader_term.is_some() {
            self.fail_proposals();
            self.fail_reads();
            self.fail_change();
            self.snapshots.clear_receivers();
        }

        self.members.reset_progress();
        self.peers = Arc::default();
        self.leader_ready = None;
        self.leader_term = current_leader_term;
    }

    /// Returns whether this member, as the leader, accepts more than membership changes.
    fn may_serve(&self) -> bool {
        !self.is_fenced() && !self.membership.is_forming()
    }

    fn update_status(&mut self) {
        let fenced = self.is_fenced();
        let status = Status {
            term: self.term(),
            role: Role::from(self.raw.raft.state),
            leader: self.leader(),
            // While the cluster has no leader, nothing can reschedule tasks, so the worker nodes let theirs
            // run for longer. A fenced member must not report that, because the other site may have a leader.
            leaderless: self.membership.is_voter(self.member)
                && !fenced
                && self.leader().is_none()
                && self.term() > self.raw.raft.raft_log.last_term(),
            leader_ready_term: if self.may_serve() { self.leader_ready } else { None },
            fenced,
            transferring: self.raw.raft.lead_transferee.is_some(),
            applied: self.applied,
            commit: self.raw.raft.raft_log.committed,
            last: EntryId {
                term: self.raw.raft.raft_log.last_term(),
                index: self.raw.raft.raft_log.last_index(),
            },
            membership: Arc::clone(&self.membership),
            peers: Arc::clone(&self.peers),
            removed: self.membership.was_removed(self.member),
        };

        if status != self.status {
            self.status = status.clone();
            self.out.status = Some(status);
        }
    }
}

/// Returns `true` for message types that a peer may send. The others are internal to raft-rs or would make a
/// follower forward proposals.
fn is_peer_message(kind: MessageType) -> bool {
    match kind {
        MessageType::MsgAppend
        | MessageType::MsgAppendResponse
        | MessageType::MsgRequestVote
        | MessageType::MsgRequestVoteResponse
        | MessageType::MsgSnapshot
        | MessageType::MsgHeartbeat
        | MessageType::MsgHeartbeatResponse
        | MessageType::MsgTimeoutNow
        | MessageType::MsgRequestPreVote
        | MessageType::MsgRequestPreVoteResponse
        | site_lease::REQUEST
        | site_lease::GRANT => true,
        MessageType::MsgHup
        | MessageType::MsgBeat
        | MessageType::MsgPropose
        | MessageType::MsgUnreachable
        | MessageType::MsgSnapStatus
        | MessageType::MsgCheckQuorum
        | MessageType::MsgTransferLeader => false,
    }
}

/// Checks that the entries of an append message directly follow its previous-entry index.
///
/// raft-rs 0.7.0 violates this when `batch_append` is enabled: if a late rejection rewinds a follower's
/// progress, it adds older entries to an empty append queued in the same turn. The follower would then
/// acknowledge entries that it never received. The option is disabled, and as a safeguard both sender and
/// receiver drop such messages.
fn is_contiguous(message: &Message) -> bool {
    message.get_msg_type() != MessageType::MsgAppend
        || (message.index + 1..).zip(&message.entries).all(|(index, entry)| entry.index == index)
}

#[cfg(test)]
mod tests;
