//! The legal moves of runs, tasks and attempts, in one table. Any other move is refused if it is asked for
//! from outside. It stops the process if the state machine itself tries to make it.

use crate::model::{AttemptState, RunState, TaskState};

/// The states of a task, without their data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TaskPhase {
    Ready,
    Live,
    Backoff,
    Ended,
}

/// The states of an attempt, without their data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AttemptPhase {
    Starting,
    Running,
    Stopping,
    Ended,
}

/// The states of a run, without their data. A service stays active until somebody asks for its end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunPhase {
    Waiting,
    Active,
    Cancelling,
    Ended,
}

/// The moves that a task can make. It begins as `Ready` when its step opens.
pub const TASK_MOVES: &[(TaskPhase, TaskPhase)] = &[
    (TaskPhase::Ready, TaskPhase::Live),    // placed
    (TaskPhase::Ready, TaskPhase::Ended),   // cancelled
    (TaskPhase::Live, TaskPhase::Ready),    // its attempt was lost or preempted
    (TaskPhase::Live, TaskPhase::Backoff),  // its attempt failed, and it may be tried again
    (TaskPhase::Live, TaskPhase::Ended),    // its attempt ended for good
    (TaskPhase::Backoff, TaskPhase::Ready), // the wait is over
    (TaskPhase::Backoff, TaskPhase::Ended), // cancelled
    (TaskPhase::Ended, TaskPhase::Ready),   // it failed, and its run began again
];

/// The moves that an attempt can make. It begins as `Starting` when it is placed.
pub const ATTEMPT_MOVES: &[(AttemptPhase, AttemptPhase)] = &[
    (AttemptPhase::Starting, AttemptPhase::Running),
    (AttemptPhase::Starting, AttemptPhase::Stopping),
    (AttemptPhase::Starting, AttemptPhase::Ended),
    (AttemptPhase::Running, AttemptPhase::Stopping),
    (AttemptPhase::Running, AttemptPhase::Ended),
    (AttemptPhase::Stopping, AttemptPhase::Ended),
];

/// The moves that a run can make. It begins as `Waiting` or `Active`.
pub const RUN_MOVES: &[(RunPhase, RunPhase)] = &[
    (RunPhase::Waiting, RunPhase::Waiting), // it has what it waited for, and earlier runs leave no room
    (RunPhase::Waiting, RunPhase::Active),
    (RunPhase::Waiting, RunPhase::Cancelling),
    (RunPhase::Waiting, RunPhase::Ended), // cancelled, and nothing of it ran
    (RunPhase::Active, RunPhase::Cancelling),
    (RunPhase::Active, RunPhase::Ended),
    (RunPhase::Cancelling, RunPhase::Ended),
    (RunPhase::Ended, RunPhase::Active), // a person asked for another try
];

/// Something that moves through phases.
pub trait Phased {
    type Phase: Copy + PartialEq + std::fmt::Debug + 'static;
    const MOVES: &'static [(Self::Phase, Self::Phase)];

    fn phase(&self) -> Self::Phase;

    /// True if the move to the state `next` is legal.
    fn may_become(&self, next: &Self) -> bool {
        Self::MOVES.contains(&(self.phase(), next.phase()))
    }

    /// Moves to the state `next`, and returns the state before.
    ///
    /// # Panics
    /// When the move is not in the table.
    fn become_(&mut self, next: Self) -> Self
    where
        Self: Sized,
    {
        assert!(self.may_become(&next), "no move from {:?} to {:?}", self.phase(), next.phase());
        std::mem::replace(self, next)
    }
}

impl Phased for TaskState {
    type Phase = TaskPhase;
    const MOVES: &'static [(TaskPhase, TaskPhase)] = TASK_MOVES;

    fn phase(&self) -> TaskPhase {
        match self {
            TaskState::Ready => TaskPhase::Ready,
            TaskState::Live => TaskPhase::Live,
            TaskState::Backoff { .. } => TaskPhase::Backoff,
            TaskState::Ended(_) => TaskPhase::Ended,
        }
    }
}

impl Phased for AttemptState {
    type Phase = AttemptPhase;
    const MOVES: &'static [(AttemptPhase, AttemptPhase)] = ATTEMPT_MOVES;

    fn phase(&self) -> AttemptPhase {
        match self {
            AttemptState::Starting => AttemptPhase::Starting,
            AttemptState::Running => AttemptPhase::Running,
            AttemptState::Stopping(_) => AttemptPhase::Stopping,
            AttemptState::Ended { .. } => AttemptPhase::Ended,
        }
    }
}

impl Phased for RunState {
    type Phase = RunPhase;
    const MOVES: &'static [(RunPhase, RunPhase)] = RUN_MOVES;

    fn phase(&self) -> RunPhase {
        match self {
            RunState::Waiting(_) => RunPhase::Waiting,
            RunState::Active => RunPhase::Active,
            RunState::Cancelling { .. } => RunPhase::Cancelling,
            RunState::Ended { .. } => RunPhase::Ended,
        }
    }
}
