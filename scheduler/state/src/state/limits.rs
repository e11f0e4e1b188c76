use berth_types::command::TRANSITIONS_MAX;
use berth_types::job_spec::COUNT_MAX;
use berth_types::model::Interval;
use berth_types::time::Millis;

/// Limits of the state machine, identical on all members. Only tests override them, so that they can reach a
/// limit quickly.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Limits {
    /// Maximum number of state transitions per log entry.
    pub(crate) transitions: usize,
    /// Maximum number of tasks in an array.
    pub(crate) array: u32,
    /// Maximum number of unfinished runs.
    pub(crate) active_runs: usize,
    /// Maximum total number of steps, tasks and attempts in unfinished runs. No new run starts at this limit.
    pub(crate) records: u64,
    /// Maximum number of run summaries per job.
    pub(crate) summaries_per_job: usize,
    /// Maximum number of run summaries across all jobs.
    pub(crate) summaries: usize,
    /// Maximum number of logical dates per job whose outcome is retained.
    pub(crate) outcomes_per_job: usize,
    /// The same limit for a job that has downstream jobs, which depend on its outcomes.
    pub(crate) outcomes_per_upstream_job: usize,
    /// Maximum number of cached replies to requests with an idempotency key.
    pub(crate) requests: usize,
    /// Maximum number of distinct resource names. They are never freed.
    pub(crate) resources: usize,
    /// Maximum number of request classes (distinct placement requirements). They are never freed.
    pub(crate) classes: usize,
    /// Maximum number of entries in the deny list of removed agents.
    pub(crate) removed: usize,
    /// Maximum number of notifications in the outbox, delivered or not.
    pub(crate) notifications: usize,
    /// Maximum total size of uploads in bytes. Every member holds them in memory.
    pub(crate) upload_bytes: u64,
    /// Maximum size of one tenant's uploads in bytes.
    pub(crate) upload_bytes_per_tenant: u64,
    /// Maximum number of audit events of each kind.
    pub(crate) audit_events: usize,
    /// Maximum number of pages of materialization records across all datasets.
    pub(crate) pages: usize,
    /// Maximum number of pending trigger events per job.
    pub(crate) trigger_events: u64,
    /// Longest time between two commands that does not hold retention. A leader writes one at least every hour.
    pub(crate) time_gap: Millis,
}

impl Limits {
    pub(crate) const PRODUCTION: Limits = Limits {
        transitions: TRANSITIONS_MAX,
        array: COUNT_MAX,
        active_runs: 500_000,
        records: 10_000_000,
        summaries_per_job: 100,
        summaries: 1_000_000,
        // This covers one day of a schedule that fires every minute.
        outcomes_per_job: 1_500,
        outcomes_per_upstream_job: 2 * Interval::TIMES_MAX,
        requests: 1_000_000,
        resources: 10_000,
        classes: 200_000,
        removed: 50_000,
        notifications: 20_000,
        upload_bytes: 256 << 20,
        upload_bytes_per_tenant: 64 << 20,
        audit_events: 10_000,
        pages: 100_000,
        trigger_events: 10_000,
        time_gap: Millis::from_secs(24 * 3600),
    };
}
