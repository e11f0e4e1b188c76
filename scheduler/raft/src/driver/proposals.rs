//! Proposal handling: admission checks, one append per turn, and a response once the entry is applied.
//!
//! A proposal is a client's request to add an entry to the log. On the leader it goes through three stages:
//!
//! 1. `on_propose` rejects it or queues it in memory.
//! 2. `flush_proposals` appends the whole queue to the log. The driver calls it in each *turn*, that is,
//!    after each batch of inputs. The proposal is now pending under its term and index.
//! 3. `complete_proposals` responds with the state machine's result once that index is applied.
//!
//! An error before the append means that the proposal had no effect. After the append, the only error is
//! `Unknown`, because another leader may or may not commit the entry.

use std::collections::VecDeque;

use prost::bytes::Bytes;
use raft::eraftpb::{Entry, Message, MessageType};

use super::{Driver, ProposeError, Response};

use crate::entry::EntryId;

#[derive(Debug, Default)]
pub(super) struct Proposals {
    /// Proposals accepted since the last turn of the driver, but not yet appended to the log.
    queued: Vec<Queued>,
    /// Proposals appended but not yet applied, in log order.
    pending: VecDeque<Pending>,
    /// The total size of the queued and pending proposals.
    bytes: usize,
}

#[derive(Debug)]
struct Queued {
    request: u64,
    data: Bytes,
}

#[derive(Debug)]
struct Pending {
    request: u64,
    entry: EntryId,
    bytes: usize,
}

impl Proposals {
    pub(super) fn in_flight(&self) -> usize {
        self.queued.len() + self.pending.len()
    }
}

impl<O> Driver<O> {
    pub(super) fn on_propose(&mut self, request: u64, term: u64, data: Bytes) {
        if let Err(error) = self.admit(term, data.len()) {
            self.out.responses.push(Response::Proposal { request, result: Err(error) });
            return;
        }

        self.proposals.bytes += data.len();
        self.proposals.queued.push(Queued { request, data });
    }

    /// Checks that this member leads in `term`, the term that the proposer expects, and has room for the
    /// entry.
    fn admit(&self, term: u64, bytes: usize) -> Result<(), ProposeError> {
        let settings = &self.settings;

        // `leader_term` lags behind raft-rs until the next turn. A fenced leader has lost contact with the
        // standby site, which may have taken over.
        if !self.is_leader() || self.term() != term || self.leader_term != Some(term) || !self.may_serve() {
            return Err(ProposeError::NotLeader { leader: self.leader() });
        }

        // Empty entries are reserved for raft-rs.
        if bytes == 0 || bytes > settings.proposal_bytes_max {
            return Err(ProposeError::TooLarge { bytes, max: settings.proposal_bytes_max });
        }

        // Push back if replication or the state machine is falling behind, or during a leadership transfer.
        let full = self.proposals.in_flight() >= settings.pending_max
            || self.proposals.bytes + bytes > settings.pending_bytes_max
            || self.pipeline.lag_bytes > settings.apply_lag_bytes_max
            || self.pipeline.lag_entries > settings.apply_lag_entries_max
            || self.raw.raft.lead_transferee.is_some();
        if full {
            return Err(ProposeError::Busy { retry_after_ms: settings.retry_after_ms });
        }
        Ok(())
    }

    /// Appends all queued proposals to the log in one raft-rs step.
    pub(super) fn flush_proposals(&mut self) {
        let queued = std::mem::take(&mut self.proposals.queued);
        if queued.is_empty() {
            return;
        }

        let entries: Vec<Entry> =
            queued.iter().map(|proposal| Entry { data: proposal.data.clone(), ..Entry::default() }).collect();
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgPropose);
        message.from = self.member;
        message.set_entries(entries.into());

        let term = self.term();
        let first_index = self.raw.raft.raft_log.last_index() + 1;
        if self.with_raw(|raw| raw.raft.step(message)).is_err() {
            self.reject_dropped_proposals(queued);
            return;
        }

        for (index, Queued { request, data }) in (first_index..).zip(queued) {
            let entry = EntryId { term, index };
            self.proposals.pending.push_back(Pending { request, entry, bytes: data.len() });
        }
    }

    /// Responds to proposals that raft-rs did not append.
    fn reject_dropped_proposals(&mut self, dropped: Vec<Queued>) {
        let error = if self.is_leader() {
            ProposeError::Busy { retry_after_ms: self.settings.retry_after_ms }
        } else {
            ProposeError::NotLeader { leader: self.leader() }
        };

        for Queued { request, data } in dropped {
            self.proposals.bytes -= data.len();
            self.out.responses.push(Response::Proposal { request, result: Err(error) });
        }
    }

    /// Responds to every proposal up to `applied`.
    pub(super) fn complete_proposals(&mut self, applied: EntryId, outcomes: Vec<(EntryId, O)>) {
        let mut outcomes = outcomes.into_iter().peekable();
        while let Some(first) =
            self.proposals.pending.pop_front_if(|first| first.entry.index <= applied.index)
        {
            let Pending { request, entry, bytes } = first;
            self.proposals.bytes -= bytes;

            // Skip the outcomes that no proposal of this member waits for.
            while outcomes.next_if(|(other, _)| other.index < entry.index).is_some() {}
            let result = match outcomes.next_if(|(other, _)| *other == entry) {
                Some((entry, outcome)) => Ok((entry, outcome)),
                // Another leader overwrote the entry, or a snapshot covers it.
                None => Err(ProposeError::Unknown),
            };
            self.out.responses.push(Response::Proposal { request, result });
        }
    }

    /// Fails all proposals after a loss of leadership. Queued proposals had no effect; the outcome of
    /// appended ones is unknown.
    pub(super) fn fail_proposals(&mut self) {
        let leader = self.leader();
        let Proposals { queued, pending, .. } = std::mem::take(&mut self.proposals);

        for Pending { request, .. } in pending {
            self.out.responses.push(Response::Proposal { request, result: Err(ProposeError::Unknown) });
        }
        for Queued { request, .. } in queued {
            let result = Err(ProposeError::NotLeader { leader });
            self.out.responses.push(Response::Proposal { request, result });
        }
    }
}
