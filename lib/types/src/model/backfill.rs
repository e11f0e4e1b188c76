//! The record of a backfill: runs of a job for instants that have passed.

use std::sync::Arc;

use crate::encoding::canonical::canonical;
use crate::id::JobHandle;
use crate::time::Timestamp;

/// Runs of a job for instants that have passed, a few at a time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Backfill {
    pub job: JobHandle,
    /// Who asked for it.
    pub by: String,
    pub created: Timestamp,
    /// The instants in the order in which their runs start.
    pub instants: Arc<Vec<Timestamp>>,
    /// How many of them have a run, or need none any more.
    pub started: u32,
    /// How many runs are active.
    pub active: u32,
    pub succeeded: u32,
    pub failed: u32,
    /// How many runs may be active at the same time.
    pub max_parallel: u32,
    /// When the last run ended, or when nothing was left after a cancel.
    pub ended: Option<Timestamp>,
    /// True if the runs start no jobs that follow this one.
    pub alone: bool,
}

canonical!(Backfill {
    1: job,
    2: by,
    3: created,
    4: instants,
    5: started,
    6: active,
    7: succeeded,
    8: failed,
    9: max_parallel,
    10: ended,
    11: alone,
});
