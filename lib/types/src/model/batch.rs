//! Batches: backfills and repairs. A batch requests runs for many logical dates, a bounded number at a time.

use std::sync::Arc;

use crate::encoding::canonical::canonical;
use crate::id::{DatasetHandle, JobHandle, TenantHandle};
use crate::job_spec::Values;
use crate::model::TenantScope;
use crate::time::Timestamp;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Batch {
    pub tenant: TenantHandle,
    /// The name of the job that the batch was started for. The job may have been deleted since.
    pub job: String,
    /// The user who started the batch.
    pub by: String,
    pub created: Timestamp,
    /// When the batch succeeded or was cancelled, or when a backfill failed.
    pub ended: Option<Timestamp>,
    pub state: BatchState,
    /// The maximum number of the batch's runs that are unfinished at the same time.
    pub max_parallel: u32,
    pub work: BatchWork,
}

canonical!(Batch { 1: tenant, 2: job, 3: by, 4: created, 5: ended, 6: state, 7: max_parallel, 8: work });

impl Batch {
    pub fn backfill(&self) -> Option<&Backfill> {
        match &self.work {
            BatchWork::Backfill(backfill) => Some(backfill),
            BatchWork::Repair(_) => None,
        }
    }

    pub fn repair(&self) -> Option<&Repair> {
        match &self.work {
            BatchWork::Repair(repair) => Some(repair),
            BatchWork::Backfill(_) => None,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BatchWork {
    Backfill(Backfill),
    Repair(Repair),
}

canonical!(enum BatchWork { 1: Backfill(backfill), 2: Repair(repair) });

impl BatchWork {
    /// Returns the name used in CLI output and JSON.
    pub fn as_str(&self) -> &'static str {
        match self {
            BatchWork::Backfill(_) => "backfill",
            BatchWork::Repair(_) => "repair",
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BatchState {
    Running,
    /// All remaining time windows of a repair are blocked by something outside it.
    Waiting,
    Paused,
    /// Some runs failed and nothing else can run. Resuming the batch runs the failed ones again.
    Failed,
    Succeeded,
    Cancelled,
}

canonical!(enum BatchState { 1: Running, 2: Waiting, 3: Paused, 4: Failed, 5: Succeeded, 6: Cancelled });

impl BatchState {
    /// Returns the name used in CLI output and JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            BatchState::Running => "running",
            BatchState::Waiting => "waiting",
            BatchState::Paused => "paused",
            BatchState::Failed => "failed",
            BatchState::Succeeded => "succeeded",
            BatchState::Cancelled => "cancelled",
        }
    }
}

/// Runs of one job for a list of logical dates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Backfill {
    pub job: JobHandle,
    /// The logical dates and their progress, in the order in which their runs are requested.
    pub dates: Arc<Vec<(Timestamp, DateState)>>,
    /// The number of times the backfill was resumed to run its failed dates again.
    pub round: u32,
    /// Also run dates that have already succeeded.
    pub rerun: bool,
    /// Do not trigger downstream jobs.
    pub no_downstream: bool,
    /// Parameter values for all of the runs.
    pub params: Values,
}

canonical!(Backfill { 1: job, 2: dates, 3: round, 4: rerun, 5: no_downstream, 6: params since 2 });

impl Backfill {
    pub fn count(&self, state: DateState) -> usize {
        self.dates.iter().filter(|(_, other)| *other == state).count()
    }
}

/// The progress of one logical date within a backfill.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DateState {
    /// No run has been requested yet.
    Pending,
    /// The date's run is waiting or in progress.
    Running,
    Succeeded,
    /// No run was needed: another run had succeeded in the meantime, or there was nothing to process.
    Skipped,
    /// The date's run failed or was cancelled.
    Failed,
}

canonical!(enum DateState { 1: Pending, 2: Running, 3: Succeeded, 4: Skipped, 5: Failed });

/// A rebuild of a range of a dataset's time windows and of everything downstream of them. The progress of
/// each window is a [`crate::model::Rebuild`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Repair {
    pub dataset: DatasetHandle,
    /// The number of the first time window to rebuild.
    pub from: u32,
    /// The end of the range of window numbers, exclusive.
    pub until: u32,
    pub scope: TenantScope,
}

canonical!(Repair { 1: dataset, 2: from, 3: until, 4: scope });
