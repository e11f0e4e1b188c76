//! Command payloads for batches, lineage and trigger events.

use crate::encoding::canonical::canonical;
use crate::model::TenantScope;
use crate::time::window::Offset;

/// Time zone offsets and store addresses that a server resolved for a spec's inputs and outputs. The state
/// machine cannot read the time zone database or decrypt secrets itself.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ResolvedData {
    pub offsets: Vec<Offset>,
    /// Pairs of connection name and store address.
    pub stores: Vec<(String, String)>,
}

canonical!(ResolvedData { 1: offsets, 2: stores });

/// A range of a job's time windows, as entered by a user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WindowSelector {
    pub tenant: String,
    pub job: String,
    /// The range, in the syntax accepted by [`crate::time::window::Grid::parse`].
    pub text: String,
}

canonical!(WindowSelector { 1: tenant, 2: job, 3: text });

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RepairRequest {
    pub windows: WindowSelector,
    /// Skip selected windows that are not stale.
    pub only_stale: bool,
    pub max_parallel: u32,
    pub scope: TenantScope,
}

canonical!(RepairRequest { 1: windows, 2: only_stale, 3: max_parallel, 4: scope });

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BatchAction {
    /// Stops starting runs. Active runs continue.
    Pause,
    /// Resumes the batch, and runs its failed dates or windows again.
    Resume,
    /// Cancels the batch and its unfinished runs. Stale windows remain stale.
    Cancel,
}

canonical!(enum BatchAction { 1: Pause, 2: Resume, 3: Cancel });

impl BatchAction {
    pub const ALL: [BatchAction; 3] = [BatchAction::Pause, BatchAction::Resume, BatchAction::Cancel];

    pub fn as_str(self) -> &'static str {
        match self {
            BatchAction::Pause => "pause",
            BatchAction::Resume => "resume",
            BatchAction::Cancel => "cancel",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Emit {
    pub tenant: String,
    pub name: String,
    /// The deduplication key: a job accepts only one event per name and ID.
    pub id: String,
    pub data: String,
}

canonical!(Emit { 1: tenant, 2: name, 3: id, 4: data });
