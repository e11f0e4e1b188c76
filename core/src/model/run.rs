//! The records of runs and their steps, and the summary that remains of a run.

use std::sync::Arc;

use crate::canonical::canonical;
use crate::id::{JobHandle, NodeHandle, RequestId, RunHandle, RunId, SpecHandle, StepHandle, TaskHandle};
use crate::job_spec::{Ending, Values};
use crate::model::{EarlierTasks, Mark, RunRepeats, StepRepeats};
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
    pub stale: bool,
    /// `None` if the run never began again after its end.
    pub repeats: Option<Arc<RunRepeats>>,
    /// When the run has begun for the last time. `None` if it has waited since it was made.
    pub begun: Option<Timestamp>,
    /// The run whose end has started this one; of several jobs before it, the last one.
    pub follows: Option<RunHandle>,
    /// True if the end of the run starts no jobs that follow this one.
    pub alone: bool,
    /// True if the run begins again when it ends, because a run before it was repeated in the meantime.
    pub again: bool,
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
    16: stale,
    17: begun,
    18: follows,
    19: alone,
    20: repeats,
    21: again,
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
}

canonical!(enum RunCause { 1: Manual(key), 2: Schedule { 1: generation }, 3: After, 4: Backfill { 1: id } });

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
    Window { from: Timestamp },
}

canonical!(enum RunWait { 1: Turn, 2: Until(instant), 3: Window { 1: from } });

/// Where a run's directory is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Files {
    /// Only on this node.
    Node(NodeHandle),
    /// On every node that offers the shared directory of this name.
    Shared(String),
}

canonical!(enum Files { 1: Node(node), 2: Shared(name) });

/// One task of the spec within a run, with all its indexes. An index gets a record of its own when it is
/// first placed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    pub run: RunHandle,
    /// The position of the task in the spec.
    pub position: u16,
    pub state: StepState,
    /// How many of the steps before this one are not over.
    pub waits_for: u16,
    /// The number of indexes. It is known once the step is open.
    pub size: u32,
    /// The handle of index 0. The other indexes have the next handles.
    pub first_task: TaskHandle,
    /// Indexes below this one have a record of their own.
    pub opened: u32,
    /// How many indexes have a live attempt.
    pub live: u32,
    /// How many indexes wait for a retry.
    pub backoff: u32,
    /// How many attempts were made in all, also before the step was repeated.
    pub attempts: u32,
    /// How many indexes have only a [`crate::model::DoneTask`], also from before the step was repeated.
    pub done: u32,
    /// How many indexes succeeded.
    pub succeeded: u32,
    /// How many indexes ended without success.
    pub failed: u32,
    /// The reason for the end of the first index that did not succeed.
    pub first_failure: Option<EndReason>,
    /// Nodes that lack the program or the image, at most [`LACKING_MAX`]. The step's tasks are placed on
    /// other nodes. `None` if no node is known to lack it.
    pub lacking: Option<Arc<Vec<NodeHandle>>>,
    /// True if every node that fits is known to lack it. The step's tasks then go to any node, so that each is
    /// tried and ends.
    pub lacking_everywhere: bool,
    /// True once a program of the step has begun.
    pub began: bool,
    /// True once a node was set aside because a task of the step could not start there.
    pub closed_a_node: bool,
    /// `None` if nothing is kept from before a repetition.
    pub repeats: Option<Arc<StepRepeats>>,
    /// Set if a person has decided how the step ended.
    pub mark: Option<Arc<Mark>>,
}

/// The most nodes that [`Step::lacking`] holds.
pub const LACKING_MAX: usize = 16;

canonical!(Step {
    1: run,
    2: position,
    3: state,
    4: waits_for,
    5: size,
    6: first_task,
    7: opened,
    8: live,
    9: backoff,
    10: succeeded,
    11: failed,
    12: first_failure,
    13: lacking,
    14: lacking_everywhere,
    15: mark,
    16: began,
    17: closed_a_node,
    20: repeats,
    28: attempts,
    29: done,
});

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum StepState {
    /// Steps before this one have to end first.
    Waiting,
    /// Its indexes wait, run or have ended.
    Open,
    /// All its indexes succeeded.
    Succeeded,
    /// Some index did not succeed, and no index waits or runs any more.
    Failed,
    /// The steps before it have ended in a way in which this one is not needed.
    Skipped,
}

canonical!(enum StepState { 1: Waiting, 2: Open, 3: Succeeded, 4: Failed, 5: Skipped });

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

impl Step {
    /// A step that waits for this number of steps before it.
    pub(crate) fn new(run: RunHandle, position: u16, waits_for: u16) -> Step {
        Step {
            run,
            position,
            state: StepState::Waiting,
            waits_for,
            size: 0,
            first_task: TaskHandle(0),
            opened: 0,
            live: 0,
            backoff: 0,
            attempts: 0,
            done: 0,
            succeeded: 0,
            failed: 0,
            first_failure: None,
            lacking: None,
            lacking_everywhere: false,
            began: false,
            closed_a_node: false,
            repeats: None,
            mark: None,
        }
    }

    /// True if the node is known to lack the program or image of the step.
    pub fn is_lacking_on(&self, node: NodeHandle) -> bool {
        self.lacking.as_ref().is_some_and(|nodes| nodes.contains(&node))
    }

    /// The nodes on which the step's tasks are not placed, because they lack its program or image.
    pub fn avoids(&self) -> Option<&Arc<Vec<NodeHandle>>> {
        self.lacking.as_ref().filter(|_| !self.lacking_everywhere)
    }

    /// How many indexes wait for a node.
    pub fn ready(&self) -> u32 {
        match self.state {
            StepState::Open => {
                self.size - self.live - self.backoff - self.succeeded - self.failed - self.to_repeat()
            }
            StepState::Waiting | StepState::Succeeded | StepState::Failed | StepState::Skipped => 0,
        }
    }

    /// How many indexes have failed and will be ready as soon as an entry has room for them, because a person
    /// asked for another try.
    pub fn to_repeat(&self) -> u32 {
        self.repeats.as_ref().map_or(0, |repeats| repeats.left)
    }

    /// Sets how many failed indexes are still to be made ready, and that none of them is below `from`.
    pub(crate) fn set_to_repeat(&mut self, left: u32, from: u32) {
        let repeats = Arc::make_mut(self.repeats.get_or_insert_default());
        (repeats.left, repeats.from) = if left == 0 { (0, 0) } else { (left, from) };
        if *repeats == StepRepeats::default() {
            self.repeats = None;
        }
    }

    /// The tasks of the step each time before it began anew as a whole, oldest first.
    pub fn earlier_tasks(&self) -> &[EarlierTasks] {
        self.repeats.as_ref().map_or(&[], |repeats| &repeats.earlier)
    }

    /// Replaces the tasks, which were removed, by the newest of the earlier ones.
    pub(crate) fn take_earlier_tasks(&mut self) {
        let earlier = self.repeats.as_mut().and_then(|repeats| Arc::make_mut(repeats).earlier.pop());
        if let Some(earlier) = earlier {
            (self.first_task, self.opened) = (earlier.first, earlier.opened);
        }
    }

    pub fn is_ended(&self) -> bool {
        self.ending().is_some()
    }

    /// How the step has ended; `None` if it is not over.
    pub fn ending(&self) -> Option<Ending> {
        match self.state {
            StepState::Succeeded => Some(Ending::Succeeded),
            StepState::Failed => Some(Ending::Failed),
            StepState::Skipped => Some(Ending::Skipped),
            StepState::Waiting | StepState::Open => None,
        }
    }

    pub fn task(&self, index: u32) -> TaskHandle {
        TaskHandle(self.first_task.0 + u64::from(index))
    }
}

impl Run {
    /// The name of the run's directory on its nodes.
    pub fn dir_name(&self) -> String {
        match self.repeats.as_ref().map_or(0, |repeats| repeats.new_dirs) {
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
    /// the job. Runs of a backfill come last.
    pub fn behind(&self, priority: u8) -> u8 {
        match self.cause {
            RunCause::Backfill { .. } => u8::MAX,
            RunCause::Manual(_) | RunCause::Schedule { .. } | RunCause::After => u8::MAX - 1 - priority,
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
