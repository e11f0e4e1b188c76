//! The records of repairs.

use crate::encoding::canonical::canonical;
use crate::id::{RunId, StageHandle, TenantHandle};
use crate::time::Timestamp;

/// Makes some windows of a stage again, and then all that stands on them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Repair {
    pub stage: StageHandle,
    /// The number of the first of these windows, and the number after the last one.
    pub from: u32,
    pub until: u32,
    pub by: String,
    pub reach: Reach,
    pub max_parallel: u32,
    pub state: RepairState,
    pub created: Timestamp,
    pub ended: Option<Timestamp>,
}

canonical!(Repair {
    1: stage,
    2: from,
    3: until,
    4: by,
    5: reach,
    6: max_parallel,
    7: state,
    8: created,
    9: ended
});

/// The tenants whose jobs somebody may run: one with those below it, or all.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Reach(pub Option<TenantHandle>);

canonical!(Reach(_));

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RepairState {
    Running,
    /// All that is left waits for something outside of the repair.
    Waiting,
    Paused,
    /// Runs have failed, and nothing else can run. The repair goes on when their windows are made.
    Failed,
    Succeeded,
    Cancelled,
}

canonical!(enum RepairState { 1: Running, 2: Waiting, 3: Paused, 4: Failed, 5: Succeeded, 6: Cancelled });

impl RepairState {
    pub fn word(self) -> &'static str {
        match self {
            RepairState::Running => "running",
            RepairState::Waiting => "waiting",
            RepairState::Paused => "paused",
            RepairState::Failed => "failed",
            RepairState::Succeeded => "succeeded",
            RepairState::Cancelled => "cancelled",
        }
    }
}

/// One window in a repair.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rebuild {
    pub state: RebuildState,
    /// The last run that the repair has made for it.
    pub run: Option<RunId>,
}

canonical!(Rebuild { 1: state, 2: run });

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RebuildState {
    Waiting,
    /// It waits only for room in the repair.
    Ready,
    Running,
    Failed,
    Done,
    /// The repair may not run its job, or there is no job any more.
    LeftStale,
}

canonical!(enum RebuildState { 1: Waiting, 2: Ready, 3: Running, 4: Failed, 5: Done, 6: LeftStale });

impl RebuildState {
    pub fn is_over(self) -> bool {
        matches!(self, RebuildState::Done | RebuildState::LeftStale)
    }
}

/// How many runs of a repair are active at the same time, if nobody says.
pub const PARALLEL_DEFAULT: u32 = 8;
