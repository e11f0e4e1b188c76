//! Adaptive election timeout, the leader's quorum check, and leadership transfer (`docs/design/replication.md#election-timeout`).
//!
//! raft-rs has one fixed timeout. The driver therefore sets the randomized election timeout itself, and runs the
//! leader's quorum check and the deadline of a leadership transfer in place of raft-rs.
//!
//! | timer | length |
//! |---|---|
//! | follower of a leader | the configured timeout, doubled for each step of backoff |
//! | pre-candidate | the configured timeout: a pre-vote does not increment the term |
//! | candidate, voter, leadership transfer | like a follower, plus the time to write to the disks |
//! | quorum check | twice a follower's, at most [`QUORUM_TIMEOUT_MAX`] |
//!
//! A short timeout gives a fast failover, but on overloaded hosts it causes one needless election after
//! another. The timeout therefore *backs off*: it doubles whenever it has proved too short
//! (`detect_failure`), and halves again after a period of timely heartbeats (`decay_backoff`). The *quorum
//! check* makes a leader step down when a majority has stopped responding. All times are in ticks of the
//! driver's clock.

use std::collections::BTreeMap;
use std::time::Duration;

use raft::StateRole;
use raft::eraftpb::{Message, MessageType};

use super::{Driver, Response, TransferError};
use crate::config::QUORUM_TIMEOUT_MAX;
use crate::membership::MemberId;

/// Maximum number of times that the timeout doubles.
const BACKOFF_MAX: u32 = 4;
/// One step of backoff is undone, halving the election timeout, after this many base timeouts pass without a
/// late heartbeat.
const STABLE_TIMEOUTS: u64 = 10;
/// A write counts as stalled after this many election timeouts, but not before `Settings::disk_stall_ticks`.
const STALL_TIMEOUTS: u64 = 10;
/// Time that a leader gets to reach a quorum after its process resumes from a suspension.
const RESUME_GRACE: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Election {
    /// Number of times that the election timeout is currently doubled.
    backoff: u32,
    /// Consecutive ticks with a leader and timely heartbeats.
    stable_ticks: u64,
    term: u64,
    phase: Phase,
    /// Set while this member is the leader.
    leader_state: Option<LeaderState>,
}

/// State of the current term's leadership, as observed by this member.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The term began before this process started.
    #[default]
    Unknown,
    /// The term has had no leader yet.
    Electing,
    HasLeader,
    /// The term's leader timed out.
    LeaderLost,
}

#[derive(Debug, Default)]
struct LeaderState {
    age: BTreeMap<MemberId, ResponseAge>,
    /// The target of the leadership transfer in progress, and the transfer's age in ticks.
    transfer: Option<(MemberId, u64)>,
    /// Set once this leader has started a transfer, so that losing leadership does not count as a failure.
    resigned: bool,
}

/// Time since a voter last responded in this term, in ticks.
#[derive(Debug, Default, Clone, Copy)]
struct ResponseAge {
    /// Ticks that this process has executed.
    executed: u64,
    /// Executed ticks plus those missed while the process was suspended or starved.
    elapsed: u64,
}

impl Election {
    pub(super) fn new(term: u64) -> Self {
        Self { term, ..Self::default() }
    }
}

impl<O> Driver<O> {
    /// The current election timeout in ticks, before randomization.
    pub fn election_timeout(&self) -> u64 {
        self.with_backoff(self.configured_timeout())
    }

    /// The number of times that the election timeout is currently doubled.
    pub fn election_backoff(&self) -> u32 {
        self.election.backoff
    }

    /// Ticks without responses from a quorum after which a leader steps down.
    pub(super) fn quorum_timeout(&self) -> u64 {
        (2 * self.election_timeout()).min(self.settings.ticks_in(QUORUM_TIMEOUT_MAX))
    }

    /// Returns `true` if a write has been pending for so long that the disk is considered failed rather than
    /// slow.
    pub(super) fn is_disk_stalled(&self) -> bool {
        let limit = self.settings.disk_stall_ticks.max(STALL_TIMEOUTS * self.election_timeout());
        self.pipeline.oldest_write_age(self.tick) > limit
    }

    fn configured_timeout(&self) -> u64 {
        u64::from(self.settings.election_ticks)
    }

    fn with_backoff(&self, ticks: u64) -> u64 {
        (ticks << self.election.backoff).min(self.settings.election_ticks_max())
    }

    /// Returns the timeout for an operation that needs `writes` sequential disk writes on different members.
    /// Local write latency serves as the estimate for all of them.
    fn timeout_with_writes(&self, writes: u64) -> u64 {
        self.with_backoff(self.configured_timeout() + writes * self.pipeline.write_latency(self.tick))
    }

    /// Advances the raft-rs clock and the timers of this module by one tick.
    pub(super) fn tick_election(&mut self) {
        self.update_election();

        if self.is_leader() {
            // Resetting this counter keeps raft-rs from running its own quorum check and from aborting a
            // leadership transfer.
            self.raw.raft.election_elapsed = 0;
            self.check_transfer();
            self.check_quorum();
        }

        // The founder of a cluster has no leader to wait for. If raft-rs refuses, the usual timeout applies.
        let is_founder = self.membership.is_forming() && self.membership.voters().eq([self.member]);
        if is_founder && self.election.phase == Phase::Unknown && self.raw.raft.state == StateRole::Follower {
            let _ = self.with_raw(raft::RawNode::campaign);
        }

        self.with_raw(raft::RawNode::tick);
        self.decay_backoff();
    }

    /// Records a peer's response for the quorum check.
    pub(super) fn record_response(&mut self, message: &Message) {
        let is_response = matches!(
            message.get_msg_type(),
            MessageType::MsgHeartbeatResponse | MessageType::MsgAppendResponse
        );
        if is_response
            && message.term == self.election.term
            && let Some(leader_state) = &mut self.election.leader_state
        {
            leader_state.age.insert(message.from, ResponseAge::default());
        }
    }

    /// Counts time during which the process was suspended toward [`QUORUM_TIMEOUT_MAX`]. Otherwise, a deposed
    /// leader would keep acting as leader for a full quorum timeout after resuming. A resumed leader gets
    /// [`RESUME_GRACE`] to reach a quorum, but no further grace period until a voter has responded.
    pub(super) fn on_ticks_missed(&mut self, ticks: u64) {
        let limit = self.settings.ticks_in(QUORUM_TIMEOUT_MAX.saturating_sub(RESUME_GRACE));
        let Some(leader_state) = &mut self.election.leader_state else { return };

        for ResponseAge { elapsed, .. } in leader_state.age.values_mut() {
            let total = elapsed.saturating_add(ticks);

            // An age below `limit` stops there, which leaves the grace period before the quorum check fails.
            // An age that has reached `limit` is already in its grace period, and gets no second one.
            *elapsed = if *elapsed < limit { total.min(limit) } else { total };
        }
    }

    /// Tracks term and role changes, and overrides the randomized election timeout of raft-rs.
    pub(super) fn update_election(&mut self) {
        self.detect_failure();

        let state = self.raw.raft.state;
        let timeout = match state {
            StateRole::PreCandidate => self.configured_timeout(),
            // An election takes two sequential disk writes: the candidate persists its vote, and then the
            // voters persist theirs.
            StateRole::Candidate | StateRole::Follower if self.election.phase == Phase::Electing => {
                self.timeout_with_writes(2)
            }
            StateRole::Candidate | StateRole::Follower | StateRole::Leader => self.election_timeout(),
        };

        // Prefer a leader that can still reach the other site.
        let timeout =
            if self.is_fenced() { (2 * timeout).min(self.settings.election_ticks_max()) } else { timeout };

        let role = match state {
            StateRole::Follower => 0,
            StateRole::Candidate => 1,
            StateRole::Leader => 2,
            StateRole::PreCandidate => 3,
        };
        let ticks = randomize_timeout(self.seed, self.member, self.term(), role, timeout);
        self.raw.raft.set_randomized_election_timeout(ticks);
    }

    /// Increases the election timeout if there is evidence that it was too short. A leader crash is not such
    /// evidence.
    fn detect_failure(&mut self) {
        let term = self.term();
        let has_leader = self.leader().is_some();
        let is_leader = self.is_leader();
        let election = &mut self.election;
        let mut failure = None;

        if is_leader {
            election.leader_state.get_or_insert_default().resigned |= self.raw.raft.lead_transferee.is_some();
        } else if election.leader_state.take().is_some_and(|leader_state| !leader_state.resigned) {
            failure = Some("this server lost leadership");
        }

        if term != election.term {
            if election.phase == Phase::Electing {
                failure = Some("a term ended without a leader");
            }
            election.term = term;
            election.phase = Phase::Electing;
        }

        if has_leader {
            if election.phase == Phase::LeaderLost {
                failure = Some("the leader timed out but was still alive");
            }
            election.phase = Phase::HasLeader;
        } else if election.phase == Phase::HasLeader {
            election.phase = Phase::LeaderLost;
        }

        if let Some(cause) = failure {
            election.backoff = (election.backoff + 1).min(BACKOFF_MAX);
            election.stable_ticks = 0;
            let timeout_ms = self.election_timeout() * self.settings.tick_ms;
            tracing::info!(term, cause, timeout_ms, "backing off the election timeout");
        }
    }

    /// Undoes one step of backoff once heartbeats have been timely for long enough.
    fn decay_backoff(&mut self) {
        if self.election.backoff == 0 {
            return;
        }

        let age = if self.is_leader() {
            self.quorum_response_age(|age| age.executed)
        } else {
            u64::try_from(self.raw.raft.election_elapsed).unwrap_or(u64::MAX)
        };
        let stable = self.leader().is_some() && age < self.configured_timeout();
        self.election.stable_ticks = if stable { self.election.stable_ticks + 1 } else { 0 };

        if self.election.stable_ticks >= STABLE_TIMEOUTS * self.configured_timeout() {
            self.election.backoff -= 1;
            self.election.stable_ticks = 0;
        }
    }

    /// Ticks since a quorum, including this leader, last responded.
    fn quorum_response_age(&self, ticks: fn(ResponseAge) -> u64) -> u64 {
        let Some(leader_state) = &self.election.leader_state else { return 0 };
        let age_of = |id| leader_state.age.get(&id).copied().map_or(0, ticks);
        let mut ages: Vec<u64> = self.membership.voters().map(age_of).collect();
        ages.sort_unstable();

        // A majority of the voters has responded at least as recently as the median one.
        ages.get(ages.len() / 2).copied().unwrap_or(0)
    }

    fn check_quorum(&mut self) {
        let Some(leader_state) = &mut self.election.leader_state else { return };
        for peer in self.membership.voters().filter(|id| *id != self.member) {
            let age = leader_state.age.entry(peer).or_default();
            age.executed += 1;
            age.elapsed = age.elapsed.saturating_add(1);
        }

        // The adaptive timeout ignores time in which this process did not run and so could not read
        // responses. The fixed maximum includes that time, because leases granted by the leader rely on it.
        if self.quorum_response_age(|age| age.executed) >= self.quorum_timeout()
            || self.quorum_response_age(|age| age.elapsed) >= self.settings.ticks_in(QUORUM_TIMEOUT_MAX)
        {
            let term = self.term();
            tracing::warn!(term, "stepping down: lost contact with a quorum");
            self.with_raw(|raw| raw.raft.become_follower(term, raft::INVALID_ID));
        }
    }

    /// Aborts a leadership transfer that takes too long. Aborting early is harmful: the leader would append
    /// entries that the successor lacks, so the successor would depose it but be unable to win the election.
    fn check_transfer(&mut self) {
        // The successor needs three disk writes: the one in progress, one for the remaining entries, and one
        // for its vote.
        let timeout = self.timeout_with_writes(3);
        let Some(leader_state) = &mut self.election.leader_state else { return };
        leader_state.transfer = self.raw.raft.lead_transferee.map(|target| match leader_state.transfer {
            Some((earlier, age)) if earlier == target => (target, age + 1),
            Some(_) | None => (target, 1),
        });

        if leader_state.transfer.take_if(|(_, age)| *age >= timeout).is_some() {
            self.raw.raft.abort_leader_transfer();
        }
    }

    pub(super) fn on_transfer(&mut self, request: u64, to: Option<MemberId>) {
        let result = self.transfer(to);
        self.out.responses.push(Response::Transfer { request, result });
    }

    /// Starts a leadership transfer to `to`, or by default to the live voter that has replicated the most.
    /// Returns the chosen successor without waiting for its election.
    pub(super) fn transfer(&mut self, to: Option<MemberId>) -> Result<MemberId, TransferError> {
        if !self.is_leader() {
            return Err(TransferError::NotLeader { leader: self.leader() });
        }

        let successor = self
            .membership
            .voters()
            .filter(|id| *id != self.member && self.is_live(*id) && to.is_none_or(|to| to == *id))
            .max_by_key(|id| self.raw.raft.prs().get(*id).map_or(0, |progress| progress.matched))
            .ok_or(TransferError::NoSuccessor)?;

        // Append accepted proposals first. New ones are rejected during the transfer.
        self.flush_proposals();
        self.with_raw(|raw| raw.transfer_leader(successor));
        Ok(successor)
    }

    /// Transfers leadership if the leader's disk stalls. The followers can commit without it, so it would
    /// otherwise remain the leader while unable to persist anything.
    pub(super) fn check_disk(&mut self) {
        if self.is_disk_stalled() && self.raw.raft.lead_transferee.is_none() {
            tracing::warn!(member = self.member, "disk stalled; transferring leadership");
            // If there is no successor, the next tick retries.
            let _ = self.transfer(None);
        }
    }
}

/// Returns the ticks to wait before campaigning in this term and role, in `base..2 * base`. The jitter is
/// deterministic, so that simulations can be replayed.
fn randomize_timeout(seed: u64, member: u64, term: u64, role: u64, base: u64) -> usize {
    let mut hash = splitmix64(seed);
    for input in [member, term, role] {
        hash = splitmix64(hash ^ input);
    }

    // Use a 16-bit fraction of `base`, so that the result is monotonic in `base`.
    let fraction = hash >> 48;
    usize::try_from(base + ((base * fraction) >> 16)).expect("tick count fits in usize")
}

/// The output function of SplitMix64 (Steele, Lea, Flood 2014).
pub(crate) fn splitmix64(value: u64) -> u64 {
    let mut z = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

#[cfg(test)]
mod tests;
