//! Run records: state, cause, manual retries, the summary of a finished run, and the labels sent to agents.

use std::ops::Range;
use std::sync::Arc;

use crate::encoding::canonical::canonical;
use crate::id::{JobHandle, NodeHandle, RequestId, RunHandle, RunId, SpecHandle, StepHandle, TaskHandle};
use crate::job_spec::Values;
use crate::model::Making;
use crate::reason::EndReason;
use crate::time::Timestamp;

/// One execution of a job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Run {
    /// The id of the run outside the state.
    pub id: RunId,
    pub job: JobHandle,
    pub spec: SpecHandle,
    /// The version of the job.
    pub version: u64,
    pub cause: RunCause,
    /// The instant for which the run was scheduled, or at which a user asked for it.
    pub nominal: Timestamp,
    pub created: Timestamp,
    /// The first step. The others have the next handles, one for each task of the spec.
    pub first_step: StepHandle,
    pub steps: u16,
    /// How many steps are not over.
    pub steps_open: u16,
    pub state: RunState,
    /// True once a summary replaces the run. Its steps and tasks are being removed.
    pub collapsing: bool,
    /// Where the run's directory is. `None` until a task that uses it is placed.
    pub files: Option<Files>,
    /// The bytes of all outputs that the run's tasks have left.
    pub output_bytes: u32,
    /// The values that parameters were given. `None` if all have their defaults.
    pub params: Option<Arc<Values>>,
    /// True if a job before this one has succeeded again for the same instant.
    pub outdated: bool,
    /// `None` if the run never began again after its end.
    pub retries: Option<Arc<RunRetries>>,
    /// When the run has begun for the last time. `None` if it has waited since it was made.
    pub begun: Option<Timestamp>,
    /// The run whose end has started this one; of several jobs before it, the last one.
    pub follows: Option<RunHandle>,
    /// True if the end of the run starts no jobs that follow this one.
    pub alone: bool,
    /// True if the run begins again when it ends, because a run before it was retried in the meantime.
    pub again: bool,
    /// `None` if its spec declares no data.
    pub making: Option<Arc<Making>>,
    /// The user id of the run's tasks and files. `None` if there was none left.
    pub user: Option<u32>,
}

canonical!(Run {
    1: id,
    2: job,
    3: spec,
    4: version,
    5: cause,
    6: nominal,
    7: created,
    8: first_step,
    9: steps,
    10: steps_open,
    11: state,
    12: collapsing,
    13: files,
    14: output_bytes,
    15: params,
    16: outdated,
    17: begun,
    18: follows,
    19: alone,
    20: retries,
    21: again,
    40: making,
    60: user,
});

/// Why a run was made.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunCause {
    /// A user asked for the run, with this key.
    Manual(RequestId),
    /// The schedule of this generation fired.
    Schedule { generation: u64 },
    /// The jobs that the job follows have succeeded.
    After,
    /// A backfill asked for the run.
    Backfill { id: u64 },
    /// The inputs of its window were made, or made again. No two runs have the same `at`.
    Inputs { at: Timestamp },
    /// A repair asked for the run.
    Repair { id: u64, at: Timestamp },
    /// Arrivals started the run. The first of them came at this instant, which no other one has.
    Arrivals { at: Timestamp },
}

canonical!(enum RunCause {
    1: Manual(key),
    2: Schedule { 1: generation },
    3: After,
    4: Backfill { 1: id },
    40: Inputs { 1: at },
    41: Repair { 1: id, 2: at },
    42: Arrivals { 1: at },
});

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RunState {
    /// Some task of the run waits or runs.
    Active,
    /// The run was asked to end, in the name of `by`. None of its tasks starts any more. With `timed_out`, nobody
    /// asked: the run has reached a limit of its spec, and that is a failure.
    Cancelling { by: String, timed_out: bool },
    /// The run is over.
    Ended { reason: EndReason, at: Timestamp },
    /// The run has not begun. None of its steps opens before it does.
    Waiting(RunWait),
}

canonical!(enum RunState { 1: Active, 2: Cancelling { 1: by, 2: timed_out }, 3: Ended { 1: reason, 2: at }, 4: Waiting(wait) });

/// What a run waits for before it begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunWait {
    /// Earlier runs of the job have to end.
    Turn,
    /// The run begins at this instant.
    Until(Timestamp),
    /// All runs between this instant and the run's own have to succeed, of each job that the job follows.
    Period { from: Timestamp },
    /// The inputs of its window have to be fresh, and no other run may make them or the window.
    Inputs,
}

canonical!(enum RunWait { 1: Turn, 2: Until(instant), 3: Period { 1: from }, 40: Inputs });

/// Where a run's directory is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Files {
    /// Only on this node.
    Node(NodeHandle),
    /// On every node that offers the shared directory of this name.
    Shared(String),
}

canonical!(enum Files { 1: Node(node), 2: Shared(name) });

/// What remains of a run after its steps and tasks were removed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunSummary {
    pub job: JobHandle,
    /// The version of the job.
    pub version: u64,
    pub cause: RunCause,
    pub nominal: Timestamp,
    pub created: Timestamp,
    pub ended: Timestamp,
    pub reason: EndReason,
    /// The number of tasks in all steps.
    pub tasks: u64,
    /// How many of them succeeded.
    pub succeeded: u64,
}

canonical!(RunSummary {
    1: job,
    2: version,
    3: cause,
    4: nominal,
    5: created,
    6: ended,
    7: reason,
    8: tasks,
    9: succeeded,
});

impl RunState {
    /// With which reason the tasks of a run end that was asked to end; `None` for other runs.
    pub fn ending(&self) -> Option<EndReason> {
        match self {
            RunState::Cancelling { timed_out: true, .. } => Some(EndReason::TimedOut),
            RunState::Cancelling { by, timed_out: false } => Some(EndReason::Cancelled(by.clone().into())),
            RunState::Active | RunState::Waiting(_) | RunState::Ended { .. } => None,
        }
    }
}

impl Run {
    /// How often the run has begun again.
    pub fn times_retried(&self) -> u32 {
        self.retries.as_ref().map_or(0, |retries| retries.count)
    }

    /// The name of the run's directory on its nodes.
    pub fn dir_name(&self) -> String {
        match self.retries.as_ref().map_or(0, |retries| retries.new_dirs) {
            0 => self.id.to_string(),
            number => format!("{}.{number}", self.id),
        }
    }

    /// The run whose directory has this name; `None` for a name that [`Run::dir_name`] never gives.
    pub fn id_of_dir(name: &str) -> Option<RunId> {
        let (text, number) = name.split_once('.').unwrap_or((name, "0"));
        let id: RunId = text.parse().ok()?;
        (number.parse::<u32>().is_ok() && id.to_string() == text).then_some(id)
    }

    /// The place of the run's tasks in the queue of the tenant, from 0 for the first. `priority` is that of
    /// the job. Runs of a backfill or a repair come last.
    pub fn behind(&self, priority: u8) -> u8 {
        match self.cause {
            RunCause::Backfill { .. } | RunCause::Repair { .. } => u8::MAX,
            RunCause::Manual(_)
            | RunCause::Schedule { .. }
            | RunCause::After
            | RunCause::Inputs { .. }
            | RunCause::Arrivals { .. } => u8::MAX - 1 - priority,
        }
    }

    /// Returns the handle of the step for the task at this position in the spec.
    pub fn step(&self, place: u16) -> StepHandle {
        StepHandle(self.first_step.0 + u64::from(place))
    }

    pub fn step_handles(&self) -> impl DoubleEndedIterator<Item = StepHandle> + use<> {
        (self.first_step.0..self.first_step.0 + u64::from(self.steps)).map(StepHandle)
    }
}

/// The times that a run began again after its end.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunRetries {
    /// Rises each time. As long as it does not rise, nothing of a run that is over changes.
    pub count: u32,
    /// When the run began again for the last time, and in whose name.
    pub at: Timestamp,
    pub by: String,
    /// How many times the run got a new directory in place of the one before.
    pub new_dirs: u32,
    /// True if tasks that were not retried have used the run's directory. A node without this directory then
    /// starts no task that uses it.
    pub needs_dir: bool,
    /// True if runs of other jobs that stand on this one are retried after it.
    pub downstream: bool,
}

canonical!(RunRetries { 1: count, 2: at, 3: by, 4: new_dirs, 5: needs_dir, 6: downstream });

/// What a person has said about the end of a step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mark {
    pub by: String,
    /// Why.
    pub note: String,
    pub at: Timestamp,
}

canonical!(Mark { 1: by, 2: note, 3: at });

/// What a step keeps from the time before its run began again.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct StepRetries {
    /// How many failed indexes are still to be made ready. A timer continues with them.
    pub left: u32,
    /// None of these indexes is below this one.
    pub from: u32,
    /// The tasks of the step each time before it began anew as a whole, oldest first.
    pub earlier: Vec<EarlierTasks>,
}

canonical!(StepRetries { 1: left, 2: from, 3: earlier });

/// Tasks that were replaced by new ones with the same indexes. Their records and attempts are kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EarlierTasks {
    /// The handle of index 0. The other indexes have the next handles.
    pub first: TaskHandle,
    /// Indexes below this one have a record.
    pub opened: u32,
}

canonical!(EarlierTasks { 1: first, 2: opened });

impl EarlierTasks {
    /// The handles of the tasks with a record.
    pub fn handles(&self) -> Range<TaskHandle> {
        self.first..TaskHandle(self.first.0 + u64::from(self.opened))
    }

    /// Returns the handle of the task with this index, if it has a record.
    pub fn task(&self, index: u32) -> Option<TaskHandle> {
        (index < self.opened).then(|| TaskHandle(self.first.0 + u64::from(index)))
    }
}

/// Says whose attempt it is, for people, logs and metrics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Labels {
    pub tenant: String,
    pub job: String,
    pub run: RunId,
    pub task: String,
    pub index: u32,
    /// The attempt's number within the task, from 1.
    pub number: u32,
}

canonical!(Labels { 1: tenant, 2: job, 3: run, 4: task, 5: index, 6: number });

/// What servers need to make a run again that their backup does not have. The node only keeps it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunOrigin {
    pub cause: RunCause,
    pub nominal: Timestamp,
    /// The version of the job.
    pub version: u64,
    pub params: Values,
    pub alone: bool,
    pub follows: Option<RunId>,
    /// The size of the attempt's step.
    pub step_size: u32,
    /// How often the run had begun again.
    pub retries: u32,
}

canonical!(RunOrigin {
    1: cause,
    2: nominal,
    3: version,
    4: params,
    5: alone,
    6: follows,
    7: step_size,
    8: retries
});
