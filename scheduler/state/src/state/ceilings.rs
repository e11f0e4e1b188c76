use berth_types::command::TRANSITIONS_MAX;
use berth_types::job_spec::COUNT_MAX;

/// Limits of the state machine. Every member has the same. Only tests choose others, to reach them sooner.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Ceilings {
    /// Changes that one entry may make.
    pub(crate) transitions: usize,
    /// Tasks of one array.
    pub(crate) array: u32,
    /// Runs that are not over.
    pub(crate) active_runs: usize,
    /// Steps, tasks and attempts of runs that are not over. At this number no new run starts.
    pub(crate) records: u64,
    /// Summaries of runs that are kept for one job.
    pub(crate) summaries_of_job: usize,
    /// Summaries of runs that are kept in all.
    pub(crate) summaries: usize,
    /// Outcomes of due instants that are kept for one job.
    pub(crate) outcomes_of_job: usize,
    /// Replies to requests with a key that are kept.
    pub(crate) requests: usize,
    /// Names of resources; they are never forgotten.
    pub(crate) resources: usize,
    /// Request classes; they are never forgotten.
    pub(crate) classes: usize,
    /// Data directories of removed agents that are refused.
    pub(crate) removed: usize,
    /// Notices that are kept, delivered or not.
    pub(crate) notices: usize,
    /// Bytes of all folders that came along with specs. All members have them in memory.
    pub(crate) upload_bytes: u64,
    /// The same for those of one tenant.
    pub(crate) upload_bytes_of_tenant: u64,
    /// What people have done, as far as it is remembered: so many deeds of each kind.
    pub(crate) deeds: usize,
    /// Pages of windows that are kept, of all stages.
    pub(crate) pages: usize,
    /// Arrivals that wait for one job.
    pub(crate) arrivals: u64,
}

/// The most decisions about due instants that are kept for one job. A day has 1,440 minutes.
pub const OUTCOMES_OF_JOB_MAX: usize = 1_500;

impl Ceilings {
    pub(crate) const PRODUCT: Ceilings = Ceilings {
        transitions: TRANSITIONS_MAX,
        array: COUNT_MAX,
        active_runs: 500_000,
        records: 10_000_000,
        summaries_of_job: 100,
        summaries: 1_000_000,
        outcomes_of_job: OUTCOMES_OF_JOB_MAX,
        requests: 1_000_000,
        resources: 10_000,
        classes: 200_000,
        removed: 50_000,
        notices: 20_000,
        upload_bytes: 256 << 20,
        upload_bytes_of_tenant: 64 << 20,
        deeds: 10_000,
        pages: 100_000,
        arrivals: 10_000,
    };
}
