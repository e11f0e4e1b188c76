//! The size and the end of a run. `runs/retention.rs` decides when it is compacted.

use berth_types::model::{Interval, Run, RunState};
use berth_types::time::Timestamp;

use crate::Tables;
use crate::store::Memory;

// Estimated memory per record in bytes, including table and index overhead. These values must never change,
// because members running different releases must agree on which runs to compact.
const RUN_BYTES: u64 = 400;
const STEP_BYTES: u64 = 184;
pub(super) const TASK_BYTES: u64 = 50;
/// Memory per attempt in bytes, including its usage record.
pub(super) const ATTEMPT_BYTES: u64 = 110;
pub(super) const DONE_TASK_BYTES: u64 = 31;
const PARAM_BYTES: u64 = 128;
/// Additional memory per run and step while the run is unfinished, for queues, timers and the leader's planner.
const UNFINISHED_RUN_BYTES: u64 = 600;
const UNFINISHED_STEP_BYTES: u64 = 352;

/// The size of a run's details: its steps, tasks, attempts, outputs and parameters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Details {
    /// The number of steps, tasks and attempts.
    pub records: u64,
    /// Memory use, estimated from record counts and string lengths.
    pub bytes: u64,
}

impl Details {
    /// Computes the size of a run's details. Once the run has finished, the size changes only when its tasks
    /// are compacted or outputs from before a retry are deleted.
    pub(crate) fn of(tables: &Tables, run: &Run) -> Details {
        let params = run.params.iter().flat_map(|params| params.iter());
        let param_bytes =
            params.map(|(name, value)| PARAM_BYTES + (name.len() + value.len()) as u64).sum::<u64>();
        let mut details = Details { records: 0, bytes: RUN_BYTES + run.output_memory + param_bytes };

        for step in run.step_handles().filter_map(|step| tables.steps().get(step)) {
            // A compacted (done) task has one small record in place of its task and attempt records.
            let earlier = step.previous_tasks().iter().map(|earlier| u64::from(earlier.opened));
            let done = u64::from(step.done);
            let tasks = u64::from(step.opened) + earlier.sum::<u64>() - done;
            let attempts = u64::from(step.attempts) - done;

            details.records += 1 + tasks + attempts;
            details.bytes += STEP_BYTES + tasks * TASK_BYTES + attempts * ATTEMPT_BYTES;
            details.bytes += done * DONE_TASK_BYTES;
        }
        details
    }

    /// Returns the memory of the run with these details while it is unfinished, in bytes.
    pub(crate) fn while_unfinished(self, run: &Run) -> u64 {
        let interval = run.interval.as_deref().map_or(0, Interval::memory);
        self.bytes + UNFINISHED_RUN_BYTES + u64::from(run.steps) * UNFINISHED_STEP_BYTES + interval
    }
}

/// The result and end time of a finished run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RunEnd {
    pub(crate) failed: bool,
    pub(crate) at: Timestamp,
}

impl RunEnd {
    /// Returns how and when a run ended, or `None` if it has not finished.
    pub(crate) fn of(run: &Run) -> Option<RunEnd> {
        match &run.state {
            RunState::Ended { reason, at } => Some(RunEnd { failed: !reason.is_success(), at: *at }),
            RunState::Waiting(_) | RunState::Active | RunState::Cancelling { .. } => None,
        }
    }
}
