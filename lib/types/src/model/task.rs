//! Task and attempt records, and the data that attempts report: resource usage, progress and ports.

use std::num::NonZeroU32;

pub use berth_transfer_spec::RemoteJobState;

use serde::{Deserialize, Serialize};

use crate::encoding::canonical::{Canonical, canonical};
use crate::encoding::stored::{Error, Reader, Stored, Writer};
use crate::id::{AttemptHandle, ClassHandle, NodeHandle, StepHandle, TaskHandle};
use crate::model::Run;
use crate::reason::EndReason;
use crate::time::{Millis, Timestamp};

/// A single task, identified by its array index within a step. See [`super::Step`] for when the record is created.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Task {
    pub step: StepHandle,
    /// The zero-based index within the step.
    pub index: u32,
    /// The number of attempts so far.
    pub attempts: u32,
    /// The number of attempts that do not count toward the retry limit, such as those that were preempted or
    /// whose node was lost.
    pub uncounted: u32,
    pub state: TaskState,
    /// The latest attempt. Use [`Task::latest_attempt`] unless the task is known to have been placed.
    pub latest: AttemptHandle,
    /// The number of attempts that failed because the node lacked the binary or image. It is reset when the
    /// task is retried.
    pub missing_program_failures: u16,
    /// The number of attempts that were requeued because their node reported the failure as its own. It is
    /// reset when the task is retried.
    pub node_failures: u8,
    /// The number of attempts whose agent exited or was lost before they had started, since one last started.
    pub interrupted_starts: u8,
}

canonical!(Task {
    1: step,
    2: index,
    3: attempts,
    4: uncounted,
    5: state,
    6: latest,
    7: missing_program_failures,
    8: node_failures,
    9: interrupted_starts,
});

impl Task {
    /// The `latest` of a task that was never placed, such as a control task. Handles never reach this value.
    pub const NO_ATTEMPT: AttemptHandle = AttemptHandle(u64::MAX);

    /// Creates the record of a task that has not been placed.
    pub fn new(step: StepHandle, index: u32, state: TaskState) -> Task {
        Task {
            step,
            index,
            attempts: 0,
            uncounted: 0,
            state,
            latest: Task::NO_ATTEMPT,
            missing_program_failures: 0,
            node_failures: 0,
            interrupted_starts: 0,
        }
    }

    /// Returns the latest attempt, or `None` if the task has not been placed.
    pub fn latest_attempt(&self) -> Option<AttemptHandle> {
        (self.latest != Task::NO_ATTEMPT).then_some(self.latest)
    }

    /// Gives the task's next counted attempt a full allowance of uncounted failures.
    pub fn reset_uncounted_failures(&mut self) {
        self.missing_program_failures = 0;
        self.node_failures = 0;
    }
}

/// The state of a task. See [`crate::model::transition`] for the valid transitions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TaskState {
    /// The task is one item of an array, and may not be placed yet.
    Blocked(BlockedOn),
    /// The task is waiting for placement.
    Ready,
    /// The latest attempt is live.
    Live,
    /// The task will be retried at this time.
    Backoff {
        until: Timestamp,
    },
    Ended(EndReason),
}

canonical!(enum TaskState { 1: Ready, 2: Live, 3: Backoff { 1: until }, 4: Ended(reason), 5: Blocked(on) });

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BlockedOn {
    /// The tasks with the same index upstream in a mapped group, or room within its `max_parallel`.
    Upstream,
    /// The leader's evaluation of the task's `if`.
    Condition,
}

canonical!(enum BlockedOn { 1: Upstream, 2: Condition });

/// One execution of a task on one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Attempt {
    pub task: TaskHandle,
    /// The attempt number, starting at 1.
    pub number: u32,
    pub node: NodeHandle,
    /// The task's request class. The resources that it requests stay allocated on the node until the attempt
    /// finishes.
    pub class: ClassHandle,
    /// The cluster's default disconnect timeout, in seconds, at the time of placement.
    pub stop_after_s: u32,
    pub previous: Previous,
    pub placed: Timestamp,
    /// When the process started, according to the node's clock.
    pub started: Option<Timestamp>,
    pub state: AttemptState,
}

canonical!(Attempt {
    1: task,
    2: number,
    3: node,
    4: class,
    5: previous,
    6: placed,
    7: started,
    8: state,
    9: stop_after_s,
});

/// The task's previous attempt, if any. It takes 8 bytes instead of an `Option`'s 16, which matters with
/// millions of attempts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Previous(AttemptHandle);

impl Previous {
    /// The sentinel for "no previous attempt". Handles count up from zero and never reach it.
    const NONE: Previous = Previous(AttemptHandle(u64::MAX));

    /// Returns the previous attempt, or `None` for the first attempt.
    pub fn get(self) -> Option<AttemptHandle> {
        (self != Previous::NONE).then_some(self.0)
    }
}

impl Canonical for Previous {
    #[inline]
    fn digest(&self) -> u128 {
        self.get().digest()
    }
}

impl Stored for Previous {
    #[inline]
    fn write(&self, to: &mut Writer) {
        self.get().write(to);
    }

    #[inline]
    fn read(from: &mut Reader<'_>) -> Result<Self, Error> {
        Option::read(from).map(Previous::from)
    }
}

impl crate::encoding::stored::sampled::Sampled for Previous {
    fn sample(from: &mut crate::encoding::stored::sampled::Random) -> Previous {
        Option::sample(from).into()
    }
}

impl From<Option<AttemptHandle>> for Previous {
    fn from(attempt: Option<AttemptHandle>) -> Previous {
        attempt.map_or(Previous::NONE, Previous)
    }
}

/// The state of an attempt. See [`crate::model::transition`] for the valid transitions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AttemptState {
    /// The attempt is assigned to its node but has not started yet.
    Starting,
    Running,
    /// The attempt is being stopped for this reason.
    Stopping(EndReason),
    Ended {
        reason: EndReason,
        at: Timestamp,
    },
}

canonical!(enum AttemptState { 1: Starting, 2: Running, 3: Stopping(reason), 4: Ended { 1: reason, 2: at } });

impl Attempt {
    /// Returns whether the attempt has not finished yet.
    pub fn is_live(&self) -> bool {
        match self.state {
            AttemptState::Starting | AttemptState::Running | AttemptState::Stopping(_) => true,
            AttemptState::Ended { .. } => false,
        }
    }
}

/// The compact form of a task that succeeded on its first attempt. After the run finishes, it replaces the
/// task, attempt and usage records, since an array can have a million of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DoneTask {
    pub attempt: AttemptHandle,
    pub node: NodeHandle,
    /// Milliseconds from the run's creation to the end of the attempt, plus one to make the value non-zero.
    /// The resulting niche optimization saves 8 bytes per table slot.
    pub ended: NonZeroU32,
    /// The run time of the process in milliseconds.
    pub ran: u32,
    pub memory_peak_kib: u32,
}

canonical!(DoneTask { 1: attempt, 2: node, 3: ended, 4: ran, 5: memory_peak_kib });

impl DoneTask {
    /// Returns the compact form of a task, or `None` if that would lose an earlier attempt, a failure or a gap in its log.
    pub fn of(run: &Run, task: &Task, attempt: &Attempt, usage: Usage) -> Option<DoneTask> {
        let TaskState::Ended(reason) = &task.state else { return None };
        let AttemptState::Ended { at, .. } = attempt.state else { return None };
        if !reason.is_success() || attempt.number != 1 || usage.log_lost_kib > 0 {
            return None;
        }
        let millis = |from: Timestamp| u32::try_from(at.since(from).0).ok();
        Some(DoneTask {
            attempt: task.latest,
            node: attempt.node,
            ended: NonZeroU32::MIN.checked_add(millis(run.created)?)?,
            ran: millis(attempt.started?)?,
            memory_peak_kib: usage.memory_peak_kib,
        })
    }

    /// Returns the start and end times of the attempt.
    pub fn time_range(&self, run: &Run) -> (Timestamp, Timestamp) {
        let ended = run.created + Millis(u64::from(self.ended.get()) - 1);
        (ended - Millis(self.ran.into()), ended)
    }

    pub fn usage(&self) -> Usage {
        Usage { memory_peak_kib: self.memory_peak_kib, ..Usage::default() }
    }
}

/// An attempt's resource usage, measured by its node when the attempt exits. The record is kept small because
/// every finished attempt has one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Usage {
    /// Peak memory in KiB, rounded up. Zero if unknown.
    pub memory_peak_kib: u32,
    /// CPU time in milliseconds, saturating at 49 days. Zero if unknown.
    pub cpu_ms: u32,
    /// The output that is missing from the attempt's log, in KiB, rounded up.
    pub log_lost_kib: u32,
}

canonical!(Usage { 1: memory_peak_kib, 2: cpu_ms, 3: log_lost_kib });

impl Usage {
    /// Creates the record from bytes and milliseconds, saturating on overflow.
    pub fn new(memory_peak: u64, cpu_ms: u64) -> Usage {
        let saturate = |value: u64| u32::try_from(value).unwrap_or(u32::MAX);
        Usage {
            memory_peak_kib: saturate(memory_peak.div_ceil(1024)),
            cpu_ms: saturate(cpu_ms),
            log_lost_kib: 0,
        }
    }

    /// Adds the number of bytes that are missing from the log.
    #[must_use]
    pub fn with_log_lost(self, bytes: u64) -> Usage {
        Usage { log_lost_kib: u32::try_from(bytes.div_ceil(1024)).unwrap_or(u32::MAX), ..self }
    }

    /// Returns the number of bytes that are missing from the log.
    pub fn log_lost(self) -> u64 {
        u64::from(self.log_lost_kib) * 1024
    }

    /// Returns the peak memory in bytes.
    pub fn memory_peak(self) -> u64 {
        u64::from(self.memory_peak_kib) * 1024
    }

    /// Returns whether nothing was measured.
    pub fn is_unknown(self) -> bool {
        self == Usage::default()
    }
}

/// The progress that an attempt last reported.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Progress {
    pub done: u64,
    /// `None` if the total is unknown.
    pub total: Option<u64>,
    /// The unit of `done` and `total`, such as `rows`.
    pub unit: String,
    /// A free-form status message.
    pub note: String,
    /// For a `remote` task, the state of its job, or `None` if the attempt has not seen one.
    pub remote_job: Option<RemoteJobState>,
}

canonical!(Progress { 1: done, 2: total, 3: unit, 4: note, 5: remote_job });
canonical!(enum RemoteJobState { 1: Submitted, 2: Cancelled, 3: Cancelling });

impl Progress {
    /// The maximum length of `unit`, in bytes.
    pub const UNIT_MAX: usize = 24;
    /// The maximum length of `note`, in bytes.
    pub const NOTE_MAX: usize = 300;
}

/// A host port that forwards to a container port.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublishedPort {
    /// The name of the port in the spec.
    #[serde(rename = "name")]
    pub name: String,
    #[serde(rename = "port")]
    pub port: u16,
}

canonical!(PublishedPort { 1: name, 2: port });
