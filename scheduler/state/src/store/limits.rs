use berth_types::command::TRANSITIONS_MAX;
use berth_types::job_spec::COUNT_MAX;
use berth_types::model::Interval;
use berth_types::time::Millis;

/// Limits of the state machine, identical on all members. Only tests override them, so that they can reach a
/// limit quickly. The capacities that an operator can change are in [`crate::shares`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Limits {
    /// Maximum number of state transitions per log entry.
    pub(crate) transitions: usize,
    /// Maximum number of items that create runs or outcomes in one tenant's work queue. At this limit, downstream
    /// runs are recorded as skipped, skips are not propagated, and missing windows stay missing.
    pub(crate) queued_requests: usize,
    /// Maximum number of state transitions for linking and validating a change to a tenant's lineage graph.
    pub(crate) link_transitions: usize,
    /// Maximum number of tasks in an array.
    pub(crate) array: u32,
    /// Maximum number of run summaries per job.
    pub(crate) summaries_per_job: usize,
    /// Maximum number of logical dates per job whose outcome is retained.
    pub(crate) outcomes_per_job: usize,
    /// The same limit for a job that has downstream jobs, which depend on its outcomes.
    pub(crate) outcomes_per_upstream_job: usize,
    /// Maximum number of entries in the deny list of removed agents.
    pub(crate) removed: usize,
    /// Maximum number of notifications in the outbox, delivered or not.
    pub(crate) notifications: usize,
    /// Maximum size of the audit events of each kind, in bytes.
    pub(crate) audit_bytes: u64,
    /// Maximum number of pending trigger events per job.
    pub(crate) trigger_events: u64,
    /// Longest time between two commands that does not hold retention. A leader writes one at least every hour.
    pub(crate) time_gap: Millis,
}

impl Limits {
    pub(crate) const PRODUCTION: Limits = Limits {
        transitions: TRANSITIONS_MAX,
        queued_requests: 250_000,
        link_transitions: 200_000,
        array: COUNT_MAX,
        // This covers an hourly job for the 30 days that logs are kept, with room for manual runs.
        summaries_per_job: 1_000,
        // This covers one day of a schedule that fires every minute.
        outcomes_per_job: 1_500,
        outcomes_per_upstream_job: 2 * Interval::TIMES_MAX,
        removed: 50_000,
        notifications: 20_000,
        audit_bytes: 8 << 20,
        trigger_events: 10_000,
        time_gap: Millis::from_secs(24 * 3600),
    };
}
