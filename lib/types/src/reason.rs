//! The reasons why a task ended or is waiting. Both enums list specific causes, so a task is never reported
//! as just "complete" or "pending".

mod detail;

use std::fmt;

use crate::encoding::canonical::canonical;
use crate::job_spec::StepResult;
use crate::time::Timestamp;

pub use detail::Detail;

/// The maximum length of the text of an end reason, in bytes. Longer text is truncated.
pub const REASON_TEXT_MAX: usize = 1024;

/// The result of an attempt, task or run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EndReason {
    Succeeded,
    /// The process exited with a non-zero code.
    FailedExit(i32),
    /// The process was killed by a signal.
    FailedSignal(i32),
    /// The process was killed for exceeding its memory limit.
    OomKilled,
    /// The attempt exceeded its disk limit.
    DiskExceeded,
    /// The attempt ran longer than its `timeout`.
    TimedOut,
    /// The run was cancelled. The detail names the user.
    Cancelled(Detail),
    /// The attempt was preempted, or its node was drained with `--stop`.
    Preempted,
    /// The node was lost or rebooted while the attempt was running.
    NodeLost,
    /// The node killed the holder of a service's leader lock, because its session was about to expire.
    Fenced,
    /// The attempt could not start. The detail gives the cause.
    StartFailed(Detail),
    /// The task did its work, but its outputs cannot be stored. The detail gives the cause.
    InvalidOutput(Detail),
    /// The task that checks another one's postconditions has found one unmet.
    PostconditionFailed,
    /// The task failed without a failing process, for example because a user marked it. The detail gives the cause.
    Failed(Detail),
    /// The user named in the detail rejected an approval, which may be one of the task's child run.
    Rejected(Detail),
    /// The child run named in the detail did not succeed.
    ChildFailed(Detail),
    /// An upstream task did not succeed.
    UpstreamFailed,
    Skipped(SkipReason),
}

canonical!(enum EndReason {
    1: Succeeded,
    2: FailedExit(code),
    3: FailedSignal(signal),
    4: OomKilled,
    5: DiskExceeded,
    6: TimedOut,
    7: Cancelled(by),
    8: Preempted,
    9: NodeLost,
    10: StartFailed(cause),
    11: InvalidOutput(what),
    12: UpstreamFailed,
    13: Skipped(reason),
    14: Rejected(by),
    15: ChildFailed(run),
    16: Fenced,
    17: PostconditionFailed,
    18: Failed(cause),
});

/// The reason a scheduled time or a task was skipped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SkipReason {
    /// The previous run of the schedule was still active.
    Overlap,
    /// The scheduled time was missed, and the catch-up policy runs only a later one.
    CatchUp,
    /// The cluster had reached its limit of active runs.
    Full,
    /// The job's triggers were changed, or the job was stopped, before the date had a run.
    Superseded,
    /// An upstream job did not succeed for this logical date, or a task's trigger rule was not met.
    Upstream,
    /// The job was paused or stopped.
    Paused,
    /// Another run had succeeded for this logical date by the time this one could start.
    AlreadySucceeded,
    /// The task's `if` was false.
    Condition,
    /// The task exited with one of its `skip_exit_codes`.
    ExitCode,
    /// The task timed out with `on_timeout: skip`.
    Timeout,
    /// The array had no items.
    NoItems,
    /// A standby was promoted, and the scheduled time may have fired at the lost site.
    Promotion,
    /// An approval upstream of the task was not granted.
    NotApproved,
    /// A user has given up on a date that could not run.
    Dismissed,
    /// No upstream job has run for the date, for example because they were paused.
    NotTriggered,
}

canonical!(enum SkipReason {
    1: Overlap,
    2: CatchUp,
    3: Full,
    4: Superseded,
    5: Upstream,
    6: Paused,
    7: AlreadySucceeded,
    8: Condition,
    9: ExitCode,
    10: Timeout,
    11: NoItems,
    12: NotApproved,
    13: Promotion,
    14: Dismissed,
    15: NotTriggered since 2,
});

impl SkipReason {
    /// Returns the name used in CLI output and JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            SkipReason::Overlap => "overlap",
            SkipReason::CatchUp => "catch_up",
            SkipReason::Full => "full",
            SkipReason::Superseded => "superseded",
            SkipReason::Upstream => "upstream",
            SkipReason::Paused => "paused",
            SkipReason::AlreadySucceeded => "already_succeeded",
            SkipReason::Condition => "condition",
            SkipReason::ExitCode => "exit_code",
            SkipReason::Timeout => "timeout",
            SkipReason::NoItems => "no_items",
            SkipReason::Promotion => "promotion",
            SkipReason::NotApproved => "not_approved",
            SkipReason::Dismissed => "dismissed",
            SkipReason::NotTriggered => "not_triggered",
        }
    }
}

/// The party responsible for a failed attempt. `Task` failures count toward the retry limit at once, and the
/// others only if they persist.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum FailureSource {
    #[default]
    Task,
    /// The node seems to have run out of disk space, file descriptors or cgroups, or timed out. Its agent checks
    /// that with a self-test.
    Node,
    /// The node lacks the task's binary or image. Other nodes may have it.
    MissingProgram,
    /// The agent or the container engine restarted before the attempt started.
    Restart,
    /// The launch spec cannot be built from the task's values, so another attempt would fail in the same way. Only the
    /// servers conclude this.
    Values,
}

canonical!(enum FailureSource { 0: Task, 1: Node, 2: MissingProgram, 3: Restart, 4: Values since 2 });

impl EndReason {
    pub fn is_success(&self) -> bool {
        matches!(self, EndReason::Succeeded)
    }

    /// Returns the result of a task that ended for this reason.
    pub fn result(&self) -> StepResult {
        match self {
            EndReason::Succeeded => StepResult::Succeeded,
            EndReason::Rejected(_) | EndReason::Skipped(SkipReason::NotApproved) => StepResult::Rejected,
            EndReason::Skipped(_) => StepResult::Skipped,
            EndReason::UpstreamFailed => StepResult::NotRun,
            _ => StepResult::Failed,
        }
    }

    /// Returns true if a task that ended for this reason fails its run, unless that is tolerated.
    pub fn is_failure(&self) -> bool {
        !matches!(self, EndReason::Succeeded | EndReason::Skipped(_))
    }

    /// Returns the detail text, or an empty string.
    pub fn text(&self) -> &str {
        match self {
            EndReason::Cancelled(text)
            | EndReason::StartFailed(text)
            | EndReason::Rejected(text)
            | EndReason::ChildFailed(text)
            | EndReason::Failed(text)
            | EndReason::InvalidOutput(text) => text,
            EndReason::Succeeded
            | EndReason::FailedExit(_)
            | EndReason::FailedSignal(_)
            | EndReason::OomKilled
            | EndReason::DiskExceeded
            | EndReason::TimedOut
            | EndReason::Preempted
            | EndReason::NodeLost
            | EndReason::Fenced
            | EndReason::PostconditionFailed
            | EndReason::UpstreamFailed
            | EndReason::Skipped(_) => "",
        }
    }

    /// Truncates the detail text to at most `bytes_max` bytes.
    #[must_use]
    pub fn truncate_text(mut self, bytes_max: usize) -> EndReason {
        if let EndReason::Cancelled(text)
        | EndReason::StartFailed(text)
        | EndReason::Rejected(text)
        | EndReason::ChildFailed(text)
        | EndReason::Failed(text)
        | EndReason::InvalidOutput(text) = &mut self
            && text.len() > bytes_max
        {
            *text = text[..text.floor_char_boundary(bytes_max)].into();
        }
        self
    }

    /// Returns the name used in CLI output, JSON and metrics, without the detail.
    pub fn as_str(&self) -> &'static str {
        match self {
            EndReason::Succeeded => "succeeded",
            EndReason::FailedExit(_) | EndReason::FailedSignal(_) | EndReason::Failed(_) => "failed",
            EndReason::OomKilled => "oom_killed",
            EndReason::DiskExceeded => "disk_exceeded",
            EndReason::TimedOut => "timed_out",
            EndReason::Cancelled(_) => "cancelled",
            EndReason::Preempted => "preempted",
            EndReason::NodeLost => "node_lost",
            EndReason::Fenced => "fenced",
            EndReason::StartFailed(_) => "start_failed",
            EndReason::InvalidOutput(_) => "invalid_output",
            EndReason::PostconditionFailed => "postcondition_failed",
            EndReason::Rejected(_) => "rejected",
            EndReason::ChildFailed(_) => "child_failed",
            EndReason::UpstreamFailed => "upstream_failed",
            EndReason::Skipped(_) => "skipped",
        }
    }
}

impl fmt::Display for EndReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            EndReason::FailedExit(code) => write!(f, "failed(exit code {code})"),
            EndReason::FailedSignal(signal) => write!(f, "failed(signal {signal})"),
            EndReason::Cancelled(by) => write!(f, "cancelled(by {by})"),
            EndReason::StartFailed(cause) => write!(f, "start_failed({cause})"),
            EndReason::Rejected(by) => write!(f, "rejected(by {by})"),
            EndReason::ChildFailed(run) => write!(f, "child_failed({run})"),
            EndReason::InvalidOutput(cause) => write!(f, "invalid_output({cause})"),
            EndReason::Failed(cause) => write!(f, "failed({cause})"),
            EndReason::Skipped(reason) => write!(f, "skipped({})", reason.as_str()),
            EndReason::Succeeded
            | EndReason::OomKilled
            | EndReason::DiskExceeded
            | EndReason::TimedOut
            | EndReason::Preempted
            | EndReason::NodeLost
            | EndReason::Fenced
            | EndReason::PostconditionFailed
            | EndReason::UpstreamFailed => f.write_str(self.as_str()),
        }
    }
}

/// The reason a task is pending.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WaitReason {
    /// These upstream tasks must succeed first.
    Dependency { steps: Vec<String> },
    /// The leader has yet to evaluate the task's `if`.
    Condition,
    /// The run is waiting for upstream runs to succeed, or for the inputs of its time window to be up to date.
    Window { what: String },
    /// The tenant has reached a limit. The text gives the limit and the current usage.
    Quota { what: String },
    /// The array already has as many running tasks as its `max_parallel` allows.
    MaxParallel { limit: u32 },
    /// A semaphore has too few free permits. The text names its holders.
    Semaphore { what: String },
    /// A user must approve or reject the task.
    Approval { what: String },
    /// The run that the task started must finish.
    ChildRun { what: String },
    /// The task is a delay that ends at this time.
    Delay { until: Timestamp },
    /// No node can run the task now. The text groups the nodes by the reason why they cannot.
    Placement { what: String },
    /// The task failed with the end reason `after` and will be retried at `at`. `message` is the last status
    /// that the task reported.
    Retry { at: Timestamp, after: EndReason, message: String },
    /// The job is scheduled for this time.
    Fire { at: Timestamp },
    /// Other runs of the job must finish first.
    Overlap { what: String },
    /// The run's job or batch is paused.
    Paused { what: String },
    /// The task has a message in the outbox.
    Delivery { what: String },
}

impl WaitReason {
    /// Returns the name used in CLI output, JSON and metrics, without the detail.
    pub fn as_str(&self) -> &'static str {
        match self {
            WaitReason::Dependency { .. } => "dependency",
            WaitReason::Condition => "condition",
            WaitReason::Window { .. } => "window",
            WaitReason::Quota { .. } => "quota",
            WaitReason::MaxParallel { .. } => "max_parallel",
            WaitReason::Semaphore { .. } => "semaphore",
            WaitReason::Approval { .. } => "approval",
            WaitReason::Delivery { .. } => "delivery",
            WaitReason::ChildRun { .. } => "child_run",
            WaitReason::Delay { .. } => "delay",
            WaitReason::Placement { .. } => "placement",
            WaitReason::Retry { .. } => "retry",
            WaitReason::Fire { .. } => "scheduled",
            WaitReason::Overlap { .. } => "previous_run",
            WaitReason::Paused { .. } => "paused",
        }
    }
}

impl fmt::Display for WaitReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            WaitReason::Dependency { steps } => write!(f, "depends on {}", steps.join(", ")),
            WaitReason::Condition => f.write_str("its `if` is about to be evaluated"),
            WaitReason::Window { what }
            | WaitReason::Quota { what }
            | WaitReason::Semaphore { what }
            | WaitReason::Approval { what }
            | WaitReason::Delivery { what }
            | WaitReason::ChildRun { what }
            | WaitReason::Placement { what }
            | WaitReason::Overlap { what }
            | WaitReason::Paused { what } => f.write_str(what),
            WaitReason::MaxParallel { limit } => {
                write!(
                    f,
                    "the array or group has reached its `max_parallel` of {limit}; an index must finish first"
                )
            }
            WaitReason::Retry { at, after, message } if message.is_empty() => {
                write!(f, "{after}, retrying at {}", at.rfc3339())
            }
            WaitReason::Retry { at, after, message } => {
                write!(f, "{after}: {message}, retrying at {}", at.rfc3339())
            }
            WaitReason::Delay { until } => write!(f, "ends at {}", until.rfc3339()),
            WaitReason::Fire { at } => write!(f, "fires at {}", at.rfc3339()),
        }
    }
}
