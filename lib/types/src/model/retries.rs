//! What is known of runs that began again after their end, because a person asked for another try.

use std::ops::Range;

use crate::encoding::canonical::canonical;
use crate::id::TaskHandle;
use crate::time::Timestamp;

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
