//! The record of a step.

use std::sync::Arc;

use crate::encoding::canonical::canonical;
use crate::id::{NodeHandle, RunHandle, TaskHandle};
use crate::job_spec::Ending;
use crate::model::{EarlierTasks, Mark, StepRetries};
use crate::reason::EndReason;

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
    /// How many attempts were made in all, also before the step was retried.
    pub attempts: u32,
    /// How many indexes have only a [`crate::model::DoneTask`], also from before the step was retried.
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
    /// `None` if nothing is kept from before a retry.
    pub retries: Option<Arc<StepRetries>>,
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
    20: retries,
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

impl Step {
    /// A step that waits for this number of steps before it.
    pub fn new(run: RunHandle, position: u16, waits_for: u16) -> Step {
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
            retries: None,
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
                self.size - self.live - self.backoff - self.succeeded - self.failed - self.to_retry()
            }
            StepState::Waiting | StepState::Succeeded | StepState::Failed | StepState::Skipped => 0,
        }
    }

    /// How many indexes have failed and will be ready as soon as an entry has room for them, because a person
    /// asked for another try.
    pub fn to_retry(&self) -> u32 {
        self.retries.as_ref().map_or(0, |retries| retries.left)
    }

    /// Sets how many failed indexes are still to be made ready, and that none of them is below `from`.
    pub fn set_to_retry(&mut self, left: u32, from: u32) {
        let retries = Arc::make_mut(self.retries.get_or_insert_default());
        (retries.left, retries.from) = if left == 0 { (0, 0) } else { (left, from) };
        if *retries == StepRetries::default() {
            self.retries = None;
        }
    }

    /// The tasks of the step each time before it began anew as a whole, oldest first.
    pub fn earlier_tasks(&self) -> &[EarlierTasks] {
        self.retries.as_ref().map_or(&[], |retries| &retries.earlier)
    }

    /// Replaces the tasks, which were removed, by the newest of the earlier ones.
    pub fn take_earlier_tasks(&mut self) {
        let earlier = self.retries.as_mut().and_then(|retries| Arc::make_mut(retries).earlier.pop());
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
