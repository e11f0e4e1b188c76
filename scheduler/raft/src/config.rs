//! Raft settings. The defaults are based on measurements.

use std::ops::RangeInclusive;
use std::time::Duration;

/// Maximum time before a leader that has lost contact with a quorum steps down, regardless of the election
/// timeout and its backoff. Any lease that a leader grants without first confirming its quorum must be longer
/// than this.
pub const QUORUM_TIMEOUT_MAX: Duration = Duration::from_secs(3);
/// Valid range of the configured election timeout. A shorter timeout would expire after one lost heartbeat.
pub const ELECTION_TIMEOUTS: RangeInclusive<Duration> = Duration::from_millis(250)..=QUORUM_TIMEOUT_MAX;
/// Upper bound of the election timeout with backoff, before randomization.
const ELECTION_BACKOFF_MAX: Duration = Duration::from_secs(10);

/// Raft timeouts and limits. All members of a cluster should use the same values.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    /// Length of a tick, in milliseconds. The driver measures time only by counting ticks.
    pub tick_ms: u64,
    /// Heartbeat interval, in ticks.
    pub heartbeat_ticks: u32,
    /// Election timeout before backoff, in ticks. The actual timeout is randomized between one and two times
    /// this value.
    pub election_ticks: u32,
    /// Maximum size of the entries in one append message.
    pub message_bytes_max: u64,
    /// Maximum number of append messages in flight to one follower.
    pub inflight_messages_max: u32,
    /// Maximum size of a batch of committed entries passed to the state machine.
    pub apply_batch_bytes_max: u64,
    /// Maximum size of one proposal.
    pub proposal_bytes_max: usize,
    /// Maximum total size of pending proposals.
    pub pending_bytes_max: usize,
    /// Maximum number of pending proposals.
    pub pending_max: usize,
    /// Number of pending proposals at which the leader starts batching (`docs/design/replication.md#batching`).
    pub batching_threshold: usize,
    /// The leader rejects proposals while more than this many bytes are committed but not applied.
    pub apply_lag_bytes_max: u64,
    /// The leader rejects proposals while more than this many entries are committed but not applied.
    pub apply_lag_entries_max: u64,
    /// Maximum number of disk writes in flight. At this limit, the driver stops polling raft-rs for `Ready`
    /// batches.
    pub writes_max: usize,
    /// Timeout of a ReadIndex round. The leader's quorum timeout applies instead if it is longer.
    pub read_timeout_ticks: u64,
    /// Maximum time between two chunk requests from a follower that is fetching a snapshot.
    pub snapshot_timeout_ticks: u64,
    /// Ticks after which a pending write counts as a stalled disk. The limit is raised to ten election
    /// timeouts if that is longer. A leader with a stalled disk transfers leadership, and a follower stops
    /// responding to heartbeats.
    pub disk_stall_ticks: u64,
    /// Maximum number of entries by which a learner may lag and still be promoted.
    pub promotion_lag_max: u64,
    /// Retry delay suggested to the caller when a request is rejected as busy.
    pub retry_after_ms: u64,
    pub snapshots: SnapshotPolicy,
}

/// Snapshot frequency, and log retention for lagging followers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotPolicy {
    /// Take a snapshot after this many entries have been applied.
    pub every_entries: u64,
    /// Take a snapshot after this many bytes have been applied.
    pub every_bytes: u64,
    /// After this many bytes have been applied, take a snapshot even if a follower is still fetching the
    /// previous one. This bounds the size of the log.
    pub defer_bytes_max: u64,
    /// Minimum number of log entries to retain before the latest snapshot and before the position of the
    /// slowest live follower.
    pub retain_entries: u64,
    /// Minimum number of log bytes to retain before the latest snapshot and before the position of the
    /// slowest live follower. Applies in addition to `retain_entries`.
    pub retain_bytes: u64,
    /// Maximum number of bytes to retain before the latest snapshot. A follower that lags further receives
    /// the snapshot instead.
    pub retain_bytes_max: u64,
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
            pending_bytes_max: 64 << 20,
            pending_max: 8_192,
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
            defer_bytes_max: 256 << 20,
            retain_entries: 10_000,
            retain_bytes: 64 << 20,
            retain_bytes_max: 256 << 20,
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

    /// Returns the raft-rs configuration for a member that has applied all entries up to `applied`.
    pub(crate) fn raft(&self, member: u64, applied: u64) -> raft::Config {
        raft::Config {
            id: member,
            election_tick: ticks(self.election_ticks),
            max_election_tick: usize::try_from(2 * self.election_ticks_max()).unwrap_or(usize::MAX),
            heartbeat_tick: ticks(self.heartbeat_ticks),
            applied,
            max_size_per_msg: self.message_bytes_max,
            max_inflight_msgs: ticks(self.inflight_messages_max),
            // The driver runs its own quorum check. This flag is still needed, because it makes followers of
            // a live leader ignore vote requests.
            check_quorum: true,
            pre_vote: true,
            read_only_option: raft::ReadOnlyOption::Safe,
            skip_bcast_commit: false,
            // This option is buggy in raft-rs 0.7.0 (see `driver::is_contiguous`). It is also unnecessary,
            // because the driver appends all proposals of a turn in one step.
            batch_append: false,
            max_uncommitted_size: u64::try_from(self.pending_bytes_max).unwrap_or(u64::MAX),
            max_committed_size_per_ready: self.apply_batch_bytes_max,
            ..raft::Config::default()
        }
    }
}

fn ticks(number: u32) -> usize {
    usize::try_from(number).expect("usize has at least 32 bits")
}
