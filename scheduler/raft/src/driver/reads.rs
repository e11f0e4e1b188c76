//! Linearizable reads using ReadIndex (Ongaro's Raft dissertation, section 6.4).
//!
//! A leader may have been replaced without knowing it, so its state could be stale. For a read, it notes its
//! commit index and confirms its leadership with a round of heartbeats. The response is that index: the
//! caller may read once the state machine has applied it.
//!
//! One round runs at a time, and serves all reads that arrived before it began. Its heartbeats carry a unique
//! byte string, the *context*, which the responses echo. A round that times out fails and its context is
//! never reused, because a late response does not prove current leadership.

use raft::ReadState;

use super::election::splitmix64;
use super::{Driver, ReadError, Response};

/// Maximum number of reads waiting for a ReadIndex round.
const WAITING_MAX: usize = 65_536;

#[derive(Debug)]
pub(super) struct Reads {
    waiting: Vec<PendingRead>,
    round: Option<ReadRound>,
    /// A nonce included in each ReadIndex context, so that contexts are not reused across restarts.
    nonce: u64,
    rounds: u64,
}

#[derive(Debug)]
struct PendingRead {
    request: u64,
    since: u64,
}

#[derive(Debug)]
struct ReadRound {
    context: Vec<u8>,
    requests: Vec<u64>,
    since: u64,
}

impl Reads {
    pub(super) fn new(seed: u64) -> Self {
        Self { waiting: Vec::new(), round: None, nonce: splitmix64(seed), rounds: 0 }
    }
}

impl<O> Driver<O> {
    /// Queues a read for the next round. A fenced leader, which has lost contact with the standby site,
    /// rejects reads because that site may have taken over.
    pub(super) fn on_read(&mut self, request: u64) {
        let rejection = if !self.is_leader() || !self.may_serve() {
            Some(ReadError::NotLeader { leader: self.leader() })
        } else if self.reads.waiting.len() >= WAITING_MAX {
            Some(ReadError::Busy { retry_after_ms: self.settings.retry_after_ms })
        } else {
            None
        };

        match rejection {
            Some(error) => self.out.responses.push(Response::Read { request, result: Err(error) }),
            None => self.reads.waiting.push(PendingRead { request, since: self.tick }),
        }
    }

    /// Starts a ReadIndex round for all waiting reads, unless one is in progress. A new leader must first
    /// commit an entry of its term; until then, raft-rs silently drops the request.
    pub(super) fn start_read_round(&mut self) {
        let can_start = self.reads.round.is_none()
            && !self.reads.waiting.is_empty()
            && self.is_leader()
            && self.raw.raft.commit_to_current_term();
        if !can_start {
            return;
        }

        self.reads.rounds += 1;
        let mut context = self.reads.nonce.to_le_bytes().to_vec();
        context.extend_from_slice(&self.term().to_le_bytes());
        context.extend_from_slice(&self.reads.rounds.to_le_bytes());

        let requests = self.reads.waiting.drain(..).map(|waiting| waiting.request).collect();
        self.reads.round = Some(ReadRound { context: context.clone(), requests, since: self.tick });
        self.with_raw(|raw| raw.read_index(context));
    }

    /// Answers the reads of the current round if a quorum has confirmed it, and starts the next round.
    pub(super) fn on_read_states(&mut self, states: Vec<ReadState>) {
        for state in states {
            let Some(round) = self.reads.round.take_if(|round| round.context == state.request_ctx) else {
                continue;
            };
            for request in round.requests {
                self.out.responses.push(Response::Read { request, result: Ok(state.index) });
            }
        }

        self.start_read_round();
    }

    pub(super) fn expire_reads(&mut self) {
        let timeout_ticks = self.settings.read_timeout_ticks.max(self.quorum_timeout());
        let oldest = self.tick.saturating_sub(timeout_ticks);

        let mut expired = Vec::new();
        if let Some(round) = self.reads.round.take_if(|round| round.since < oldest) {
            expired.extend(round.requests);
        }
        self.reads.waiting.retain(|waiting| {
            let keep = waiting.since >= oldest;
            if !keep {
                expired.push(waiting.request);
            }
            keep
        });

        for request in expired {
            self.out.responses.push(Response::Read { request, result: Err(ReadError::Timeout) });
        }
    }

    /// Rejects every unanswered read with [`ReadError::NotLeader`].
    pub(super) fn fail_reads(&mut self) {
        let leader = self.leader();
        let round = self.reads.round.take().map(|round| round.requests).unwrap_or_default();
        let waiting = std::mem::take(&mut self.reads.waiting);
        let waiting_requests = waiting.into_iter().map(|read| read.request);

        for request in round.into_iter().chain(waiting_requests) {
            let result = Err(ReadError::NotLeader { leader });
            self.out.responses.push(Response::Read { request, result });
        }
    }
}
