//! The runs that are over and have their details, in the order in which they lose them.

use berth_types::id::RunHandle;
use berth_types::model::{Run, RunState};
use berth_types::time::Timestamp;
use imbl::OrdMap;

use crate::Tables;

// The memory of a record in bytes, with its share of tables and indexes. These numbers are the same in every
// release, because members of different releases must remove the same details.
const RUN_BYTES: u64 = 400;
const STEP_BYTES: u64 = 160;
const TASK_BYTES: u64 = 50;
/// With what it has used.
const ATTEMPT_BYTES: u64 = 110;
const DONE_TASK_BYTES: u64 = 31;

/// What the details of runs need.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Details {
    /// The number of steps, tasks and attempts.
    pub records: u64,
    /// The memory, reckoned from the number of records and the length of texts.
    pub bytes: u64,
}

impl Details {
    /// Counts the details of a run. While the run is over, they change only when its tasks get smaller records, or lose
    /// outputs of before a repetition.
    pub(crate) fn of(tables: &Tables, run: &Run) -> Details {
        let params = run.params.iter().flat_map(|params| params.iter());
        let texts = params.map(|(name, value)| (name.len() + value.len()) as u64).sum::<u64>();
        let mut details = Details { records: 0, bytes: RUN_BYTES + u64::from(run.output_bytes) + texts };
        for step in run.step_handles().filter_map(|step| tables.steps.get(step)) {
            let earlier = step.earlier_tasks().iter().map(|earlier| u64::from(earlier.opened));
            let done = u64::from(step.done);
            let tasks = u64::from(step.opened) + earlier.sum::<u64>() - done;
            let attempts = u64::from(step.attempts) - done;
            details.records += 1 + tasks + attempts;
            details.bytes += STEP_BYTES + tasks * TASK_BYTES + attempts * ATTEMPT_BYTES;
            details.bytes += done * DONE_TASK_BYTES;
        }
        details
    }
}

/// The end of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct End {
    pub(crate) failed: bool,
    pub(crate) at: Timestamp,
}

impl End {
    /// `None` if the run is not over.
    pub(crate) fn of(run: &Run) -> Option<End> {
        match &run.state {
            RunState::Ended { reason, at } => Some(End { failed: !reason.is_success(), at: *at }),
            RunState::Waiting(_) | RunState::Active | RunState::Cancelling { .. } => None,
        }
    }
}

/// The runs that are over and have their details.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct History {
    /// Those that succeeded come first, and then those that ended first.
    runs: OrdMap<(bool, Timestamp, RunHandle), Details>,
    total: Details,
}

impl History {
    /// The details of all these runs.
    pub fn total(&self) -> Details {
        self.total
    }

    pub(crate) fn insert(&mut self, end: End, run: RunHandle, details: Details) {
        self.runs.insert((end.failed, end.at, run), details);
        self.total.records += details.records;
        self.total.bytes += details.bytes;
    }

    /// Does nothing if the run is not among them.
    pub(crate) fn remove(&mut self, end: End, run: RunHandle) {
        if let Some(details) = self.runs.remove(&(end.failed, end.at, run)) {
            self.total.records -= details.records;
            self.total.bytes -= details.bytes;
        }
    }

    /// Returns the run that ended first, among those that failed or among the others.
    pub(crate) fn first(&self, failed: bool) -> Option<(Timestamp, RunHandle)> {
        let ((of_failed, at, run), _) = self.runs.range((failed, Timestamp(0), RunHandle(0))..).next()?;
        (*of_failed == failed).then_some((*at, *run))
    }
}
