//! The record of a task, and the states that a task goes through.

use crate::encoding::canonical::canonical;
use crate::id::{AttemptHandle, StepHandle};
use crate::reason::EndReason;
use crate::time::Timestamp;

/// One index of a step. The record exists from the first placement on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Task {
    pub step: StepHandle,
    /// Counted from 0 within the step.
    pub index: u32,
    /// The number of attempts so far.
    pub attempts: u32,
    /// How many of the attempts used up no try, for example because they were lost with a node or preempted.
    pub blameless: u32,
    pub state: TaskState,
    pub latest: AttemptHandle,
    /// How many attempts of the current try failed because their nodes lack the program or image.
    pub lacked: u32,
}

canonical!(Task { 1: step, 2: index, 3: attempts, 4: blameless, 5: state, 6: latest, 7: lacked });

/// The state of a task. The legal moves are in [`crate::model::transition`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TaskState {
    /// The task waits for a node.
    Ready,
    /// The latest attempt is live.
    Live,
    /// The task is tried again at this instant.
    Backoff { until: Timestamp },
    /// The task is over.
    Ended(EndReason),
}

canonical!(enum TaskState { 1: Ready, 2: Live, 3: Backoff { 1: until }, 4: Ended(reason) });
