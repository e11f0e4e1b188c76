//! Bounds the memory and time that building one launch spec takes (`docs/design/jobs.md#bounded-input`).
//!
//! A launch spec is what the leader sends to a node to start a task: its command, environment and files, with
//! all templates rendered.
//!
//! A template repeats its variables, so a small spec can expand to any size. The budget is therefore charged as
//! the text grows, and rendering stops at the first charge that exceeds it.
//!
//! Both limits grow with the task's memory request. A task that requests 64 MiB may have a launch spec of 512
//! KiB, and about a million units of work. The tasks of a gang are all placed in one log entry, so they also
//! divide a common limit on work.

use std::cell::Cell;

use berth_types::assignment::LAUNCH_BYTES_MAX;
use berth_types::job_spec::TaskSpec;
use berth_types::model::Step;
use berth_types::resources::MEMORY;

use super::Error;

/// A launch spec may take this fraction of its task's memory request. The leader and the agent hold the launch
/// specs of all attempts on a node, and this ties their total to the node's memory and to the tenant's quota.
const MEMORY_DIVISOR: u64 = 128;
/// The size that any launch spec may have, in bytes.
const LAUNCH_BYTES_MIN: usize = 16 * 1024;
/// The maximum work per launch spec. The unit is one byte scanned or one record visited.
const WORK_MAX: usize = 8 << 20;
/// A launch spec may take one unit of work for this many bytes of its task's memory request. The leader builds the
/// launch specs of all attempts on a node at once, and this ties their total to the node's memory.
const MEMORY_PER_WORK: u64 = 64;
/// The work that any launch spec may take.
const WORK_MIN: usize = 256 << 10;
/// The work that one log entry may spend on a gang, all of whose tasks it must place.
const GANG_WORK_MAX: usize = 8 * WORK_MAX;

#[derive(Debug)]
pub(super) struct Budget {
    bytes_max: usize,
    work_max: usize,
    bytes: Cell<usize>,
    work: Cell<usize>,
}

impl Budget {
    pub(super) fn new(task: &TaskSpec, step: &Step) -> Budget {
        let share = task.resources.get(MEMORY).and_then(|bytes| usize::try_from(bytes / MEMORY_DIVISOR).ok());
        let work = task.resources.get(MEMORY).and_then(|bytes| usize::try_from(bytes / MEMORY_PER_WORK).ok());
        let placed_together = if task.placement.gang { step.size.max(1) as usize } else { 1 };
        Budget {
            bytes_max: share.unwrap_or(LAUNCH_BYTES_MAX).clamp(LAUNCH_BYTES_MIN, LAUNCH_BYTES_MAX),
            work_max: work.unwrap_or(WORK_MAX).clamp(WORK_MIN, WORK_MAX).min(GANG_WORK_MAX / placed_together),
            bytes: Cell::new(0),
            work: Cell::new(0),
        }
    }

    /// Charges for text that is added to the launch spec.
    pub(super) fn add_bytes(&self, bytes: usize) -> Result<(), Error> {
        self.reach_bytes(self.bytes.get().saturating_add(bytes))
    }

    /// Records that the launch spec has at least this size.
    pub(super) fn reach_bytes(&self, total: usize) -> Result<(), Error> {
        self.bytes.set(self.bytes.get().max(total));
        if self.bytes.get() <= self.bytes_max { Ok(()) } else { Err(Error::TooLarge { max: self.bytes_max }) }
    }

    /// Charges for work that may add no text, such as searching the outputs of an array.
    pub(super) fn add_work(&self, work: usize) -> Result<(), Error> {
        self.work.set(self.work.get().saturating_add(work));
        if self.work.get() <= self.work_max { Ok(()) } else { Err(Error::TooMuchWork) }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes.get()
    }

    /// Returns everything that has been charged, in units of work.
    pub(super) fn spent(&self) -> usize {
        self.bytes.get().saturating_add(self.work.get())
    }
}

#[cfg(test)]
mod tests {
    use berth_types::fixtures::{test_job, test_task};

    use super::*;
    use crate::testing::Cluster;

    #[test]
    fn work_is_limited_by_the_memory_request() {
        let mut cluster = Cluster::new();
        let run = cluster.run(test_job("j", vec![test_task("a", &[])]));
        let step = cluster.state.step(cluster.state.run(run).step(0));
        for (memory, work) in [(1 << 20, WORK_MIN), (64 << 20, 1 << 20), (64 << 30, WORK_MAX)] {
            let task = TaskSpec { resources: [(MEMORY.to_owned(), memory)].into(), ..test_task("a", &[]) };
            let budget = Budget::new(&task, step);
            assert_eq!((budget.add_work(work), budget.add_work(1)), (Ok(()), Err(Error::TooMuchWork)));
        }
    }
}
