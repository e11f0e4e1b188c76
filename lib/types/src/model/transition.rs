//! The valid state transitions of runs, tasks and attempts. A command that requests any other transition is
//! rejected, and the state machine panics if it attempts one itself.

use crate::model::{AttemptState, RunState, TaskState};

/// [`TaskState`] without its data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TaskPhase {
    Blocked,
    Ready,
    Live,
    Backoff,
    Ended,
}

/// [`AttemptState`] without its data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AttemptPhase {
    Starting,
    Running,
    Stopping,
    Ended,
}

/// [`RunState`] without its data. A service stays active until it is cancelled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunPhase {
    Waiting,
    Active,
    Cancelling,
    Ended,
}

/// The valid task transitions. A task starts as `Ready` or `Blocked` when its step opens.
pub const TASK_TRANSITIONS: &[(TaskPhase, TaskPhase)] = &[
    (TaskPhase::Blocked, TaskPhase::Blocked), // it now waits for its condition
    (TaskPhase::Blocked, TaskPhase::Ready),   // released
    (TaskPhase::Blocked, TaskPhase::Ended),   // skipped, cancelled, or its upstream item failed
    (TaskPhase::Ended, TaskPhase::Blocked),   // its item failed, and its run was retried
    (TaskPhase::Ready, TaskPhase::Live),      // placed
    (TaskPhase::Ready, TaskPhase::Ended),     // cancelled
    (TaskPhase::Live, TaskPhase::Ready),      // its attempt was lost or preempted
    (TaskPhase::Live, TaskPhase::Backoff),    // its attempt failed and can be retried
    (TaskPhase::Live, TaskPhase::Ended),      // its final attempt finished
    (TaskPhase::Backoff, TaskPhase::Ready),   // the backoff elapsed
    (TaskPhase::Backoff, TaskPhase::Ended),   // cancelled
    (TaskPhase::Ended, TaskPhase::Ready),     // it failed, and its run was retried
];

/// The valid attempt transitions. An attempt starts as `Starting` when it is placed.
pub const ATTEMPT_TRANSITIONS: &[(AttemptPhase, AttemptPhase)] = &[
    (AttemptPhase::Starting, AttemptPhase::Running),
    (AttemptPhase::Starting, AttemptPhase::Stopping),
    (AttemptPhase::Starting, AttemptPhase::Ended),
    (AttemptPhase::Running, AttemptPhase::Stopping),
    (AttemptPhase::Running, AttemptPhase::Ended),
    (AttemptPhase::Stopping, AttemptPhase::Ended),
];

/// The valid run transitions. A run starts as `Waiting`.
pub const RUN_TRANSITIONS: &[(RunPhase, RunPhase)] = &[
    (RunPhase::Waiting, RunPhase::Waiting), // it now waits for something else
    (RunPhase::Waiting, RunPhase::Active),
    (RunPhase::Waiting, RunPhase::Cancelling),
    (RunPhase::Waiting, RunPhase::Ended), // skipped or cancelled before it started
    (RunPhase::Active, RunPhase::Cancelling),
    (RunPhase::Active, RunPhase::Ended),
    (RunPhase::Cancelling, RunPhase::Cancelling), // its `finally` tasks were cancelled too
    (RunPhase::Cancelling, RunPhase::Ended),
    (RunPhase::Ended, RunPhase::Waiting), // retried
];

/// A state whose changes are checked against a transition table.
pub trait Phased {
    type Phase: Copy + PartialEq + std::fmt::Debug + 'static;
    const TRANSITIONS: &'static [(Self::Phase, Self::Phase)];

    fn phase(&self) -> Self::Phase;

    fn can_transition_to(&self, next: &Self) -> bool {
        Self::TRANSITIONS.contains(&(self.phase(), next.phase()))
    }

    /// Transitions to `next` and returns the previous state.
    ///
    /// # Panics
    /// Panics if the transition is not in the table.
    fn transition_to(&mut self, next: Self) -> Self
    where
        Self: Sized,
    {
        assert!(
            self.can_transition_to(&next),
            "invalid transition from {:?} to {:?}",
            self.phase(),
            next.phase()
        );
        std::mem::replace(self, next)
    }
}

impl Phased for TaskState {
    type Phase = TaskPhase;
    const TRANSITIONS: &'static [(TaskPhase, TaskPhase)] = TASK_TRANSITIONS;

    fn phase(&self) -> TaskPhase {
        match self {
            TaskState::Blocked(_) => TaskPhase::Blocked,
            TaskState::Ready => TaskPhase::Ready,
            TaskState::Live => TaskPhase::Live,
            TaskState::Backoff { .. } => TaskPhase::Backoff,
            TaskState::Ended(_) => TaskPhase::Ended,
        }
    }
}

impl Phased for AttemptState {
    type Phase = AttemptPhase;
    const TRANSITIONS: &'static [(AttemptPhase, AttemptPhase)] = ATTEMPT_TRANSITIONS;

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
    const TRANSITIONS: &'static [(RunPhase, RunPhase)] = RUN_TRANSITIONS;

    fn phase(&self) -> RunPhase {
        match self {
            RunState::Waiting(_) => RunPhase::Waiting,
            RunState::Active => RunPhase::Active,
            RunState::Cancelling { .. } => RunPhase::Cancelling,
            RunState::Ended { .. } => RunPhase::Ended,
        }
    }
}
