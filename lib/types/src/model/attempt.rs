//! The record of an attempt, and the states that an attempt goes through.

use crate::encoding::canonical::{Canonical, canonical};
use crate::encoding::stored::{Error, Reader, Stored, Writer};
use crate::id::{AttemptHandle, ClassHandle, NodeHandle, TaskHandle};
use crate::reason::EndReason;
use crate::time::Timestamp;

/// One start of a task on one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Attempt {
    pub task: TaskHandle,
    /// Counted from 1 within the task.
    pub number: u32,
    pub node: NodeHandle,
    /// The request class of the task. The attempt holds these resources on the node until it ends.
    pub class: ClassHandle,
    /// How many seconds the attempt goes on without contact to the servers if its spec does not say. This was
    /// the rule of the cluster when the attempt was placed.
    pub stop_after_s: u32,
    pub previous: Previous,
    pub placed: Timestamp,
    /// When the program began to run, by the node's clock.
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

/// The attempt of the same task before this one, if there is one. It takes eight bytes where an `Option`
/// takes sixteen, because there are millions of attempts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Previous(AttemptHandle);

impl Previous {
    /// Handles are counted up from zero and never reach this value.
    const NONE: Previous = Previous(AttemptHandle(u64::MAX));

    /// Returns the attempt, or `None` if this one is the first.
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

#[cfg(any(test, feature = "fixtures"))]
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

/// The state of an attempt. The legal moves are in [`crate::model::transition`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AttemptState {
    /// The node was told to start the attempt.
    Starting,
    /// The program runs.
    Running,
    /// The node was told to stop the attempt, for this reason.
    Stopping(EndReason),
    /// The attempt is over.
    Ended { reason: EndReason, at: Timestamp },
}

canonical!(enum AttemptState { 1: Starting, 2: Running, 3: Stopping(reason), 4: Ended { 1: reason, 2: at } });

impl Attempt {
    /// True until the attempt is over.
    pub fn is_live(&self) -> bool {
        match self.state {
            AttemptState::Starting | AttemptState::Running | AttemptState::Stopping(_) => true,
            AttemptState::Ended { .. } => false,
        }
    }
}
