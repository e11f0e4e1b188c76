//! Settings of the consensus, with measured defaults.

use std::ops::RangeInclusive;
use std::time::Duration;

/// The longest time for which a leader stays in office without responses from a quorum, whatever the election
/// timeout and its backoff are. A lease that a leader grants without consulting a quorum must be longer.
pub const QUORUM_TIMEOUT_MAX: Duration = Duration::from_secs(3);
/// The election timeouts that an operator may configure. A shorter one would expire after one lost heartbeat.
pub const ELECTION_TIMEOUTS: RangeInclusive<Duration> = Duration::from_millis(250)..=QUORUM_TIMEOUT_MAX;
/// Upper bound of the election timeout with backoff, before randomization.
const ELECTION_BACKOFF_MAX: Duration = Duration::from_secs(10);

/// Timings and limits of the consensus. All members of a cluster should have the same.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    /// Length of a tick, in milliseconds. The driver only counts ticks.
    pub tick_ms: u64,
    /// Ticks between two heartbeats of a leader.
    pub heartbeat_ticks: u32,
    /// The election timeout before backoff. A member waits for a random time from one to two timeouts.
    pub election_ticks: u32,
    /// Bytes of entries in one append message.
    pub message_bytes_max: u64,
    /// Append messages in flight to one follower.
    pub inflight_messages_max: u32,
    /// Bytes of committed entries handed to the state machine at once.
    pub apply_batch_bytes_max: u64,
    /// Bytes of one proposal.
    pub proposal_bytes_max: usize,
    /// Bytes of proposals that have no answer yet.
    pub unanswered_bytes_max: usize,
    /// Proposals that have no answer yet.
    pub unanswered_max: usize,
    /// Unanswered proposals from which a leader batches new ones (`docs/adr/0051`).
    pub batching_threshold: usize,
    /// Bytes committed but not yet applied. A leader with more refuses proposals.
    pub apply_lag_bytes_max: u64,
    /// Entries committed but not yet applied. A leader with more refuses proposals.
    pub apply_lag_entries_max: u64,
    /// Writes that the disk has not finished. The driver takes nothing more from raft while there are as
    /// many.
    pub writes_max: usize,
    /// Ticks after which a round of reads fails, unless the leader's quorum timeout is longer.
    pub read_timeout_ticks: u64,
    /// Ticks that may pass between two chunks of a snapshot that a follower fetches.
    pub snapshot_timeout_ticks: u64,
    /// Ticks after which a pending write counts as a stalled disk, unless ten election timeouts are longer. A
    /// leader then transfers leadership, and a follower stops responding to heartbeats.
    pub disk_stall_ticks: u64,
    /// Entries by which a learner may lag when it becomes a voter.
    pub promotion_lag_max: u64,
    /// How long a refused proposer should wait, in milliseconds.
    pub retry_after_ms: u64,
    pub snapshots: SnapshotPolicy,
}

/// When to take a snapshot, and how much log to keep behind it for followers that lag.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotPolicy {
    /// Entries applied since the last snapshot.
    pub every_entries: u64,
    /// Bytes applied since the last snapshot.
    pub every_bytes: u64,
    /// Bytes applied since the last snapshot. With more, a new one is taken even while a follower still
    /// fetches the last, so that the log does not grow without bound.
    pub hold_bytes_max: u64,
    /// Entries to keep behind the newest snapshot and behind the slowest live follower.
    pub keep_entries: u64,
    /// Bytes to keep behind the newest snapshot and behind the slowest live follower. At least `keep_entries`
    /// and at least `keep_bytes` are kept.
    pub keep_bytes: u64,
    /// The most bytes to keep behind the newest snapshot, even if a follower needs more. A follower that is
    /// further behind gets the snapshot.
    pub keep_bytes_max: u64,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            tick_ms: 50,
            heartbeat_ticks: 2,
            election_ticks: 10,
            message_bytes_max: 1 << 20,
            inflight_messages_max: 256,
            apply_batch_bytes_max: 8 << 20,
            proposal_bytes_max: 1 << 20,
            unanswered_bytes_max: 64 << 20,
            unanswered_max: 8_192,
            batching_threshold: 8,
            apply_lag_bytes_max: 64 << 20,
            apply_lag_entries_max: 100_000,
            writes_max: 1_024,
            read_timeout_ticks: 20,
            snapshot_timeout_ticks: 200,
            disk_stall_ticks: 100,
            promotion_lag_max: 1_000,
            retry_after_ms: 100,
            snapshots: SnapshotPolicy::default(),
        }
    }
}

impl Default for SnapshotPolicy {
    fn default() -> Self {
        Self {
            every_entries: 50_000,
            every_bytes: 64 << 20,
            hold_bytes_max: 256 << 20,
            keep_entries: 10_000,
            keep_bytes: 64 << 20,
            keep_bytes_max: 256 << 20,
        }
    }
}

impl Settings {
    /// The election timeout before backoff.
    pub fn election_timeout(&self) -> Duration {
        Duration::from_millis(self.tick_ms) * self.election_ticks
    }

    /// Sets the election timeout, rounded up to whole ticks. See [`ELECTION_TIMEOUTS`].
    #[must_use]
    pub fn with_election_timeout(self, timeout: Duration) -> Self {
        Self { election_ticks: u32::try_from(self.ticks_in(timeout)).unwrap_or(u32::MAX), ..self }
    }

    /// Converts a duration to ticks, rounding up.
    pub(crate) fn ticks_in(&self, duration: Duration) -> u64 {
        u64::try_from(duration.as_millis()).unwrap_or(u64::MAX).div_ceil(self.tick_ms)
    }

    /// Upper bound of the election timeout with backoff, in ticks.
    pub(crate) fn election_ticks_max(&self) -> u64 {
        self.ticks_in(ELECTION_BACKOFF_MAX).max(self.election_ticks.into())
    }

    /// The configuration of raft-rs, for a member that has applied everything up to `applied`.
    pub(crate) fn raft(&self, member: u64, applied: u64) -> raft::Config {
        raft::Config {
            id: member,
            election_tick: ticks(self.election_ticks),
            max_election_tick: usize::try_from(2 * self.election_ticks_max()).unwrap_or(usize::MAX),
            heartbeat_tick: ticks(self.heartbeat_ticks),
            applied,
            max_size_per_msg: self.message_bytes_max,
            max_inflight_msgs: ticks(self.inflight_messages_max),
            // The driver checks the quorum itself. This makes a follower of a live leader ignore candidates.
            check_quorum: true,
            pre_vote: true,
            read_only_option: raft::ReadOnlyOption::Safe,
            skip_bcast_commit: false,
            // Unsafe in raft-rs 0.7.0, see `driver::is_coherent`. It would not help either, because the
            // driver puts all proposals of a turn into one step.
            batch_append: false,
            max_uncommitted_size: u64::try_from(self.unanswered_bytes_max).unwrap_or(u64::MAX),
            max_committed_size_per_ready: self.apply_batch_bytes_max,
            ..raft::Config::default()
        }
    }
}

fn ticks(number: u32) -> usize {
    usize::try_from(number).expect("usize has at least 32 bits here")
}
