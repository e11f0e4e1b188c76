//! What is kept of a finished task of an array.

use std::num::NonZeroU32;

use crate::encoding::canonical::canonical;
use crate::id::{AttemptHandle, NodeHandle};
use crate::model::{Attempt, AttemptState, Run, Task, TaskState, Usage};
use crate::time::{Millis, Timestamp};

/// A task that succeeded at its first attempt, after the end of its run. This record takes the place of those of the
/// task, of its attempt and of what was used, because an array may have a million such tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DoneTask {
    pub attempt: AttemptHandle,
    pub node: NodeHandle,
    /// The milliseconds from the creation of the run to the end of the attempt, and one more. A number that is never
    /// zero saves eight bytes in the table.
    pub ended: NonZeroU32,
    /// For how many milliseconds the program ran.
    pub ran: u32,
    pub memory_peak_kib: u32,
}

canonical!(DoneTask { 1: attempt, 2: node, 3: ended, 4: ran, 5: memory_peak_kib });

impl DoneTask {
    /// Returns `None` if something would be lost that matters: an earlier attempt, or a failure.
    pub fn of(run: &Run, task: &Task, attempt: &Attempt, usage: Usage) -> Option<DoneTask> {
        let TaskState::Ended(reason) = &task.state else { return None };
        let AttemptState::Ended { at, .. } = attempt.state else { return None };
        if !reason.is_success() || attempt.number != 1 {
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

    /// When the program began to run, and when the attempt was over.
    pub fn span(&self, run: &Run) -> (Timestamp, Timestamp) {
        let ended = run.created + Millis(u64::from(self.ended.get()) - 1);
        (ended - Millis(self.ran.into()), ended)
    }

    pub fn usage(&self) -> Usage {
        Usage { memory_peak_kib: self.memory_peak_kib, cpu_ms: 0 }
    }
}
