//! Lineage records: datasets and their revisions, materialized time windows, and repairs.
//!
//! The timestamps in window records are unique, so they define a total order.

use std::fmt;
use std::ops::Range;

use crate::encoding::canonical::canonical;
use crate::id::{DatasetHandle, JobHandle, RunId, TenantHandle};
use crate::time::window::Size;
use crate::time::{Millis, Timestamp};

/// A job's output, partitioned into time windows. The dataset outlives the job, and a new job with the same
/// name and window settings takes it over.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Dataset {
    pub tenant: TenantHandle,
    pub name: String,
    pub size: Size,
    pub timezone: String,
    /// The job that produces the dataset. `None` if the job was deleted or its window settings changed.
    pub job: Option<JobHandle>,
    /// The revision used by new runs.
    pub revision: u16,
    /// The number of pages (table entries) that store the dataset's time windows.
    pub pages: u32,
    /// The cost of one run, as a moving average over the dataset's runs.
    pub cost: Cost,
    /// When the last notification about stale time windows was sent.
    pub notified: Timestamp,
    /// When the job was attached to this dataset. Inputs materialized before this time do not trigger the
    /// job.
    pub since: Timestamp,
    /// The number of time windows that are queued for a run.
    pub queued: u32,
}

canonical!(Dataset {
    1: tenant,
    2: name,
    3: size,
    4: timezone,
    5: job,
    6: revision,
    7: pages,
    8: cost,
    9: notified,
    10: since,
    11: queued
});

/// The cost of one run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Cost {
    pub duration: Millis,
    /// Requested cores multiplied by run time in milliseconds, summed over the run's tasks.
    pub core_ms: u64,
}

canonical!(Cost { 1: duration, 2: core_ms });

/// An immutable snapshot of a job's inputs and outputs, and of the datasets that produce those inputs.
/// Dependencies between time windows are derived from the revision rather than stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DatasetRevision {
    /// The job's inputs, in the order in which the spec lists them.
    pub reads: Vec<DatasetInput>,
    pub writes: Vec<DatasetOutput>,
}

canonical!(DatasetRevision { 1: reads, 2: writes });

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DatasetInput {
    /// The URI as the tenant wrote it, in the syntax of [`crate::time::window::format`].
    pub uri: String,
    /// The canonical form of the URI, comparable across jobs.
    pub address: String,
    /// The datasets that produce this input. Empty for an external input.
    pub producers: Vec<DatasetHandle>,
    pub lookback: u32,
    pub optional: bool,
}

canonical!(DatasetInput { 1: uri, 2: address, 3: producers, 4: lookback, 5: optional });

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DatasetOutput {
    pub uri: String,
    pub address: String,
    pub readers: Vec<String>,
    pub shared: bool,
}

canonical!(DatasetOutput { 1: uri, 2: address, 3: readers, 4: shared });

impl DatasetRevision {
    pub fn producers(&self) -> impl Iterator<Item = DatasetHandle> {
        self.reads.iter().flat_map(|read| &read.producers).copied()
    }
}

/// The number of time windows stored in one page (table entry).
pub const WINDOWS_PER_PAGE: u32 = 64;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Window {
    pub dataset: DatasetHandle,
    /// The window's number, counted from 0 at the start of 1970.
    pub number: u32,
}

canonical!(Window { 1: dataset, 2: number });

impl Window {
    pub const FIRST: Window = Window { dataset: DatasetHandle(0), number: 0 };
    pub const LAST: Window = Window { dataset: DatasetHandle(u32::MAX), number: u32::MAX };

    pub fn range(dataset: DatasetHandle, numbers: Range<u32>) -> Range<Window> {
        Window { dataset, number: numbers.start }..Window { dataset, number: numbers.end }
    }

    pub fn page(self) -> (DatasetHandle, u32) {
        (self.dataset, self.number / WINDOWS_PER_PAGE)
    }

    pub fn slot(self) -> u8 {
        u8::try_from(self.number % WINDOWS_PER_PAGE).expect("a slot fits in a u8")
    }

    /// Returns the range that contains only this window's number.
    pub fn numbers(self) -> Range<u32> {
        self.number..self.number + 1
    }
}

/// The time window of data that a run materializes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TargetWindow {
    pub window: Window,
    pub revision: u16,
    /// When the run started, or `None` if it has not started yet.
    pub started: Option<Timestamp>,
}

canonical!(TargetWindow { 1: window, 2: revision, 3: started });

/// The record of a materialized time window. For each input, the run read the latest version that was
/// materialized before `started`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Materialization {
    /// The position of the time window within its page (table entry).
    pub slot: u8,
    pub revision: u16,
    pub job_version: u32,
    /// The run that materialized the window, or [`Materialization::ACCEPTED`] if there was no run.
    pub run: RunId,
    pub started: Timestamp,
    pub ended: Timestamp,
    pub data_version: DataVersion,
    /// Part of the fingerprint of all versions that the run has reported, or 0 if they do not stand for all of its data.
    pub version_key: u64,
    /// If the version is that of the record before, when the window first had it. Otherwise 0.
    pub unchanged_since: Timestamp,
}

canonical!(Materialization {
    1: slot,
    2: revision,
    3: job_version,
    4: run,
    5: started,
    6: ended,
    7: data_version,
    8: version_key since 2,
    9: unchanged_since since 2,
});

impl Materialization {
    /// The placeholder run ID for a window that a user marked as materialized without running the job.
    pub const ACCEPTED: RunId = RunId(0);

    /// Returns when the window got the data that it has had since.
    pub fn changed(&self) -> Timestamp {
        if self.unchanged_since == Timestamp(0) { self.ended } else { self.unchanged_since }
    }
}

/// The first 16 bytes of a data version. It is stored as two halves because a `u128` would add padding.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct DataVersion((u64, u64));

canonical!(DataVersion(_));

impl DataVersion {
    pub fn of(text: &str) -> DataVersion {
        let half = |from: usize| {
            u64::from_le_bytes(std::array::from_fn(|at| text.as_bytes().get(from + at).copied().unwrap_or(0)))
        };
        DataVersion((half(0), half(8)))
    }
}

impl fmt::Display for DataVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let DataVersion((first, second)) = self;
        f.write_str(
            String::from_utf8_lossy(&[first.to_le_bytes(), second.to_le_bytes()].concat())
                .trim_end_matches('\0'),
        )
    }
}

/// Marks a time window as stale. Only a run that starts after `since` makes it fresh again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stale {
    pub since: Timestamp,
    pub cause: StaleCause,
}

canonical!(Stale { 1: since, 2: cause });

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StaleCause {
    /// The given input window is stale or was rebuilt.
    Input(Window),
    /// A user selected the window for the repair with this ID.
    Repair(u64),
    /// A run for the window did not succeed, so its data may be partially written.
    Failed,
    /// An event has announced a file that the window reads.
    LateFile,
    /// The given input was rewritten while the window's run was reading it.
    Overlap(Window),
    /// The given input has newer data than this table, whose own trigger will replace it. It can still be read.
    NewerInput(Window),
    /// The table was built at another address than its job now writes, or from other inputs than it now reads.
    Moved,
}

canonical!(enum StaleCause { 1: Input(window), 2: Repair(id), 3: Failed, 4: LateFile since 2, 5: Overlap(window) since 2, 6: NewerInput(window) since 2, 7: Moved since 2 });

impl StaleCause {
    /// Returns the input that has caused the mark, if an unchanged version of that input takes the mark back.
    pub fn changed_input(self) -> Option<Window> {
        match self {
            StaleCause::Input(input) | StaleCause::NewerInput(input) => Some(input),
            StaleCause::Repair(_)
            | StaleCause::Failed
            | StaleCause::LateFile
            | StaleCause::Overlap(_)
            | StaleCause::Moved => None,
        }
    }

    /// Returns a number that is higher for a cause that matters more. A window with several keeps the highest.
    pub fn rank(self) -> u8 {
        match self {
            StaleCause::NewerInput(_) => 0,
            StaleCause::Input(_) => 1,
            StaleCause::Repair(_) | StaleCause::LateFile | StaleCause::Overlap(_) | StaleCause::Moved => 2,
            StaleCause::Failed => 3,
        }
    }
}

/// Identifies one revision of a dataset.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct RevisionId {
    pub dataset: DatasetHandle,
    pub number: u16,
}

canonical!(RevisionId { 1: dataset, 2: number });

impl RevisionId {
    pub const FIRST: RevisionId = RevisionId { dataset: DatasetHandle(0), number: 0 };
}

/// The tenants whose jobs a user may run: one tenant's subtree, or all tenants if `None`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TenantScope(pub Option<TenantHandle>);

canonical!(TenantScope(_));

/// The progress of one time window within a repair.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rebuild {
    pub state: RebuildState,
    /// The repair's latest run for this window.
    pub run: Option<RunId>,
}

canonical!(Rebuild { 1: state, 2: run });

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RebuildState {
    Waiting,
    /// The time window is ready to be rebuilt as soon as the repair's concurrency limit allows.
    Ready,
    Running,
    Failed,
    Done,
    /// The window stays stale, because its job is outside the repair's scope or no longer exists.
    LeftStale,
}

canonical!(enum RebuildState { 1: Waiting, 2: Ready, 3: Running, 4: Failed, 5: Done, 6: LeftStale });

impl RebuildState {
    pub fn is_finished(self) -> bool {
        matches!(self, RebuildState::Done | RebuildState::LeftStale)
    }
}

/// The default concurrency of a repair.
pub const PARALLEL_DEFAULT: u32 = 8;
