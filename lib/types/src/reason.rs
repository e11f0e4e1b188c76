//! Why a task ended, and why it waits. Both lists are closed, so nothing is ever just "complete" or
//! "pending".

mod detail;

use std::fmt;

use crate::encoding::canonical::canonical;
use crate::id::RunId;
use crate::time::Timestamp;

pub use detail::Detail;

/// Why an attempt, a task or a run ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EndReason {
    Succeeded,
    /// The program ended with an exit code other than 0.
    FailedExit(i32),
    /// A signal ended the program.
    FailedSignal(i32),
    /// The kernel ended the program at its memory limit.
    OomKilled,
    /// The program wrote more than its disk limit.
    DiskExceeded,
    /// The attempt ran longer than its `timeout`.
    TimedOut,
    /// Somebody cancelled the run. The text says who.
    Cancelled(Detail),
    /// The attempt had to make room, or its node was drained with `--stop`.
    Preempted,
    /// The node was lost or restarted while the attempt ran.
    NodeLost,
    /// The attempt could not start. The text says why.
    StartFailed(Detail),
    /// A postcondition did not hold after exit code 0. The text says which. Every task has the postcondition
    /// that its output can be read.
    PostconditionFailed(Detail),
    /// A task before this one did not succeed.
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
    12: PostconditionFailed(what),
    14: UpstreamFailed,
    15: Skipped(reason),
});

/// Why a due instant was skipped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SkipReason {
    /// The previous run of the schedule was still active.
    Overlap,
    /// The instant was missed, and only a later one runs.
    CatchUp,
    /// The cluster had as many active runs as it may have.
    Full,
    /// The schedule was changed, or its job was stopped, before the instant was decided.
    Superseded,
    /// A job before this one did not succeed for the instant.
    Upstream,
    /// The job was paused or stopped.
    Paused,
}

canonical!(enum SkipReason { 1: Overlap, 2: CatchUp, 3: Full, 4: Superseded, 5: Upstream, 6: Paused });

impl SkipReason {
    /// The word for the reason in tables and JSON.
    pub fn word(self) -> &'static str {
        match self {
            SkipReason::Overlap => "overlap",
            SkipReason::CatchUp => "catch_up",
            SkipReason::Full => "full",
            SkipReason::Superseded => "superseded",
            SkipReason::Upstream => "upstream",
            SkipReason::Paused => "paused",
        }
    }
}

/// Whose fault it is that an attempt ended without success. Only a fault of the task uses up a try.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Fault {
    #[default]
    Task,
    /// The node was short of something: disk space, file descriptors, control groups or time. It is set
    /// aside, and takes no work for now.
    Node,
    /// The node lacks the program or the image that the task names. Other nodes may have it.
    Lacking,
    /// The agent or the engine was restarted before the attempt began. The task is placed again, however
    /// often this happens.
    Restart,
}

canonical!(enum Fault { 0: Task, 1: Node, 2: Lacking, 3: Restart });

impl EndReason {
    pub fn is_success(&self) -> bool {
        matches!(self, EndReason::Succeeded)
    }

    /// Returns the text of the reason, or an empty text if it has none.
    pub fn text(&self) -> &str {
        match self {
            EndReason::Cancelled(text)
            | EndReason::StartFailed(text)
            | EndReason::PostconditionFailed(text) => text,
            EndReason::Succeeded
            | EndReason::FailedExit(_)
            | EndReason::FailedSignal(_)
            | EndReason::OomKilled
            | EndReason::DiskExceeded
            | EndReason::TimedOut
            | EndReason::Preempted
            | EndReason::NodeLost
            | EndReason::UpstreamFailed
            | EndReason::Skipped(_) => "",
        }
    }

    /// Returns the same reason, with at most `bytes_max` bytes of its text.
    #[must_use]
    pub fn with_text_of(mut self, bytes_max: usize) -> EndReason {
        if let EndReason::Cancelled(text)
        | EndReason::StartFailed(text)
        | EndReason::PostconditionFailed(text) = &mut self
            && text.len() > bytes_max
        {
            *text = text[..text.floor_char_boundary(bytes_max)].into();
        }
        self
    }

    /// The word for the reason in tables, JSON and metrics, without its detail.
    pub fn word(&self) -> &'static str {
        match self {
            EndReason::Succeeded => "succeeded",
            EndReason::FailedExit(_) | EndReason::FailedSignal(_) => "failed",
            EndReason::OomKilled => "oom_killed",
            EndReason::DiskExceeded => "disk_exceeded",
            EndReason::TimedOut => "timed_out",
            EndReason::Cancelled(_) => "cancelled",
            EndReason::Preempted => "preempted",
            EndReason::NodeLost => "node_lost",
            EndReason::StartFailed(_) => "start_failed",
            EndReason::PostconditionFailed(_) => "postcondition_failed",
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
            EndReason::PostconditionFailed(what) if !what.is_empty() => {
                write!(f, "postcondition_failed({what})")
            }
            EndReason::Skipped(reason) => write!(f, "skipped({})", reason.word()),
            EndReason::Succeeded
            | EndReason::OomKilled
            | EndReason::DiskExceeded
            | EndReason::TimedOut
            | EndReason::Preempted
            | EndReason::NodeLost
            | EndReason::PostconditionFailed(_)
            | EndReason::UpstreamFailed => f.write_str(self.word()),
        }
    }
}

/// Why a task waits, and what would unblock it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WaitReason {
    /// The tasks with these names have to succeed first.
    Dependency { steps: Vec<String> },
    /// The runs of an earlier job in the period of this run have to succeed first, or the inputs of its window are not fresh.
    Window { what: String },
    /// The tenant's limit is used up. The text names the limit and what is used.
    Quota { what: String },
    /// No node can take the task now. The text says what each kind of node lacks.
    Placement { what: String },
    /// The task has ended in this way, and is tried again at this instant. `said` is what it told last.
    Retry { at: Timestamp, after: EndReason, said: String },
    /// The job is scheduled for this instant.
    Fire { at: Timestamp },
    /// An earlier run of the job is active.
    Turn { run: RunId },
}

impl WaitReason {
    /// The word for the reason in tables, JSON and metrics, without its detail.
    pub fn word(&self) -> &'static str {
        match self {
            WaitReason::Dependency { .. } => "dependency",
            WaitReason::Window { .. } => "window",
            WaitReason::Quota { .. } => "quota",
            WaitReason::Placement { .. } => "placement",
            WaitReason::Retry { .. } => "retry",
            WaitReason::Fire { .. } => "fire",
            WaitReason::Turn { .. } => "turn",
        }
    }
}

impl fmt::Display for WaitReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            WaitReason::Dependency { steps } => write!(f, "comes after {}", steps.join(", ")),
            WaitReason::Window { what } | WaitReason::Quota { what } | WaitReason::Placement { what } => {
                f.write_str(what)
            }
            WaitReason::Retry { at, after, said } if said.is_empty() => {
                write!(f, "{after}, tried again at {}", at.rfc3339())
            }
            WaitReason::Retry { at, after, said } => {
                write!(f, "{after}: {said}, tried again at {}", at.rfc3339())
            }
            WaitReason::Fire { at } => write!(f, "fires at {}", at.rfc3339()),
            WaitReason::Turn { run } => write!(f, "run {run} of the job has to end first"),
        }
    }
}
