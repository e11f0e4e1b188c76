//! The timers: everything that becomes due at an instant.

use crate::encoding::canonical::canonical;
use crate::id::{JobHandle, NodeHandle, RequestId, RunHandle, RunId, StepHandle, TaskHandle};
use crate::time::Timestamp;

/// Something that is due at an instant. The table of timers is ordered by (instant, timer).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Timer {
    /// The leader has to look at the schedules of a job. It answers with [`crate::command::Command::Fire`].
    /// Nothing happens if only time passes.
    Fire(JobHandle),
    /// A task is tried again.
    Retry(TaskHandle),
    /// One entry had no room to end all tasks of a cancelled run. The next one continues.
    Cancel(RunHandle),
    /// One entry had no room to give up everything on a lost node. The next one continues.
    Evacuate(NodeHandle),
    /// The drain deadline of a node has passed.
    DrainDeadline(NodeHandle),
    /// One entry had no room to cancel all runs of a stopped job. The next one continues.
    StopJob(JobHandle),
    /// One entry had no room to remove all steps and tasks of an ended run. The next one continues.
    Collapse(RunHandle),
    /// The summary of a run is forgotten.
    ForgetRun(RunId),
    /// The reply to a request is forgotten.
    ForgetRequest(RequestId),
    /// A node that was set aside after the end of an attempt takes work again, unless its agent reports
    /// trouble.
    Trouble(NodeHandle),
    /// A run that waits for this instant begins.
    Begin(RunHandle),
    /// A job's pause is over.
    Resume(JobHandle),
    /// One entry had no room to retry all failed tasks of a step. The next one continues.
    RetryStep(StepHandle),
    /// One entry had no room for all chores. The next one continues.
    Chores,
    /// The arrivals of a job have waited long enough.
    Inbox(JobHandle),
    /// A run has reached its `timeout`.
    Timeout(RunHandle),
    /// A run has reached its `queue_timeout`.
    QueueTimeout(RunHandle),
    /// A gang fails, unless its step has more attempts by now, or its run was retried more often.
    GangTimeout { step: StepHandle, attempts: u32, retried: u32 },
    /// A run should have succeeded by now.
    Deadline(RunHandle),
    /// An instant that got no run should have had one that has succeeded by now.
    Missing { job: JobHandle, nominal: Timestamp },
    /// The finished tasks of an array get small records, beginning with the index `from`.
    Compact { step: StepHandle, from: u32 },
    /// Some runs that are over lose their details. There is one such timer at most.
    ForgetDetails,
}

canonical!(enum Timer {
    1: Fire(job),
    2: Retry(task),
    3: Cancel(run),
    4: Evacuate(node),
    5: DrainDeadline(node),
    6: StopJob(job),
    7: Collapse(run),
    8: ForgetRun(id),
    9: ForgetRequest(key),
    10: Trouble(node),
    11: Begin(run),
    12: Resume(job),
    20: RetryStep(step),
    21: Timeout(run),
    22: QueueTimeout(run),
    23: GangTimeout { 1: step, 2: attempts, 3: retried },
    30: Deadline(run),
    31: Missing { 1: job, 2: nominal },
    40: Chores,
    41: Inbox(job),
    50: ForgetDetails,
    51: Compact { 1: step, 2: from },
});
