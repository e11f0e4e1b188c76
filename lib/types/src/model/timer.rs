//! Timers: actions that become due at a given time.

use crate::encoding::canonical::canonical;
use crate::id::{
    AttemptHandle, JobHandle, NodeHandle, RequestId, RunHandle, RunId, StepHandle, TaskHandle, TenantHandle,
};
use crate::model::PostponedWork;
use crate::time::Timestamp;

/// A deferred action. The timer table is ordered by `(due time, timer)`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Timer {
    /// A job's schedule is due. Only the leader's [`crate::command::Command::Fire`] clears this timer; the
    /// passage of time does not.
    Fire(JobHandle),
    /// Retries a task after its backoff.
    Retry(TaskHandle),
    /// Continues cancelling a run's tasks when there were too many for one log entry.
    Cancel(RunHandle),
    /// Continues abandoning a lost node's attempts when there were too many for one log entry.
    Evacuate(NodeHandle),
    /// A node's drain deadline has passed.
    DrainDeadline(NodeHandle),
    /// Continues cancelling a stopped job's runs when there were too many for one log entry.
    StopJob(JobHandle),
    /// Continues deleting a finished run's steps and tasks when there were too many for one log entry.
    CompactRun(RunHandle),
    /// Deletes a run's summary.
    ExpireRun(RunId),
    /// Deletes the cached reply for an idempotency key.
    ExpireRequest(RequestId),
    /// Starts a run whose start was delayed until this time.
    Start(RunHandle),
    /// Resumes a paused job.
    Resume(JobHandle),
    /// Continues retrying a step's failed tasks when there were too many for one log entry.
    RetryStep(StepHandle),
    /// Continues processing queued work items when there were too many for one log entry.
    WorkItems,
    /// A job's queued trigger events are due.
    EventQueue(JobHandle),
    /// A run has reached its `timeout`, or one of its steps has reached the `cleanup_timeout`.
    Timeout(RunHandle),
    /// A run has reached its `queue_timeout`.
    QueueTimeout(RunHandle),
    /// A control task has reached its `timeout`, or the end of its delay.
    ControlTimeout(TaskHandle),
    /// Fails a gang-scheduled step that is still waiting for capacity. Does nothing if the step's attempt
    /// count or its run's retry count has changed since the timer was set.
    GangTimeout { step: StepHandle, attempts: u32, retried: u32 },
    /// Continues to stop the attempts of a gang that restarts.
    StopGang(StepHandle),
    /// A run's deadline has passed.
    Deadline(RunHandle),
    /// The deadline of a scheduled time has passed, and no run was created for that time.
    Missing { job: JobHandle, logical_date: Timestamp },
    /// Compacts the finished tasks of an array, starting at index `from`.
    CompactArray { step: StepHandle, from: u32 },
    /// Compacts finished runs that are past their retention. At most one such timer exists.
    ExpireDetails,
    /// Continues killing the attempts of a run when there were too many for one log entry.
    Kill(RunHandle),
    /// Enqueues a work item again that could not go on, such as one whose tenant had no room for more runs.
    Postponed(PostponedWork),
    /// Tries again to create, update or delete a tenant's blocked instances of job templates.
    RetryInstances(TenantHandle),
    /// Checks whether a run's services keep its tasks from being placed. The last `checks` checks found the run
    /// stalled, with the same `progress`.
    ServiceStall { run: RunHandle, progress: u32, checks: u32 },
    /// Reconciles a service.
    Service(JobHandle),
    /// Reconciles the `per_node` services after nodes have changed, beginning with this job.
    PerNodeServices(JobHandle),
    /// The attempt of a run-scoped service has been unready for too long.
    Health(AttemptHandle),
    /// Stops the jobs of a deleted tenant, beginning with `from`. `is_idle` is true if those before it had no work.
    StopTenant { tenant: TenantHandle, from: JobHandle, is_idle: bool },
    /// Removes the records of a deleted tenant whose work has stopped.
    EraseTenant(TenantHandle),
    /// A job's ledger needs an entry. Like `Fire`, only the leader's command clears it.
    Ledger(JobHandle),
}

canonical!(enum Timer {
    1: Fire(job),
    2: Retry(task),
    3: Cancel(run),
    4: Evacuate(node),
    5: DrainDeadline(node),
    6: StopJob(job),
    7: CompactRun(run),
    8: ExpireRun(id),
    9: ExpireRequest(key),
    10: Start(run),
    11: Resume(job),
    12: RetryStep(step),
    13: Timeout(run),
    14: QueueTimeout(run),
    15: GangTimeout { 1: step, 2: attempts, 3: retried },
    16: StopGang(step),
    17: Kill(run),
    18: Deadline(run),
    19: Missing { 1: job, 2: logical_date },
    20: WorkItems,
    21: EventQueue(job),
    22: Postponed(work),
    23: ExpireDetails,
    24: CompactArray { 1: step, 2: from },
    25: ControlTimeout(task),
    26: RetryInstances(tenant),
    27: ServiceStall { 1: run, 2: progress, 3: checks },
    28: Service(job),
    29: PerNodeServices(from),
    30: Health(attempt),
    31: StopTenant { 1: tenant, 2: from, 3: is_idle },
    32: EraseTenant(tenant),
    33: Ledger(job) since 2,
});

impl Timer {
    /// Returns true if the timer needs a calendar, so that only a [`crate::command::Command::Fire`] can handle it.
    pub fn needs_calendar(self) -> bool {
        matches!(self, Timer::Fire(_) | Timer::Ledger(_))
    }
}
