//! Raft metrics. Any thread can update them; the scheduler registers them.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use prometheus_client::metrics::histogram::Histogram;

/// Upper bounds of the buckets of [`Durations`], in seconds.
const BUCKETS: [f64; 14] =
    [0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 5.0];

/// A histogram of durations in seconds. Clones share the same data.
#[derive(Debug, Clone)]
pub struct Durations(pub Histogram);

impl Durations {
    pub fn observe(&self, duration: Duration) {
        self.0.observe(duration.as_secs_f64());
    }
}

impl Default for Durations {
    fn default() -> Durations {
        Durations(Histogram::new(BUCKETS))
    }
}

/// The metrics of a Raft node.
#[derive(Debug, Default)]
pub struct Metrics {
    /// Duration of one durable write of the log.
    pub fsync: Durations,
    /// Median duration of the latest durable writes of the log, in milliseconds (gauge).
    pub write_latency_ms: AtomicU64,
    /// Durable writes of the log (counter).
    pub writes: AtomicU64,
    /// Entries written to the log (counter).
    pub entries_written: AtomicU64,
    /// Disk writes in flight (gauge).
    pub persist_lag_writes: AtomicU64,
    /// Entries committed but not yet applied (gauge).
    pub apply_lag_entries: AtomicU64,
    /// Bytes committed but not yet applied (gauge).
    pub apply_lag_bytes: AtomicU64,
    /// Pending proposals (gauge).
    pub proposals_in_flight: AtomicU64,
    /// Proposals rejected as busy (counter).
    pub proposals_rejected: AtomicU64,
    /// Leader changes observed by this member (counter).
    pub leader_changes: AtomicU64,
    /// Number of times that the election timeout is currently doubled (gauge).
    pub election_backoff: AtomicU64,
    /// Followers that are not healthy; 0 unless this member is the leader (gauge).
    pub unhealthy_members: AtomicU64,
    /// Peers to which this member has had no connection for several seconds (gauge).
    pub unreachable_peers: AtomicU64,
    /// Messages to peers dropped because the queue was full (counter).
    pub messages_dropped: AtomicU64,
    /// Snapshots built or fetched (counter).
    pub snapshots: AtomicU64,
    /// Locally built snapshots that failed verification (counter).
    pub snapshots_unreadable: AtomicU64,
    pub term: AtomicU64,
    /// The index of the last applied entry (gauge).
    pub applied: AtomicU64,
    /// The index of the last entry known to be committed (gauge).
    pub commit: AtomicU64,
}

impl Metrics {
    pub(crate) fn set(gauge: &AtomicU64, value: u64) {
        gauge.store(value, Ordering::Relaxed);
    }

    pub(crate) fn add(counter: &AtomicU64, value: u64) {
        counter.fetch_add(value, Ordering::Relaxed);
    }
}
