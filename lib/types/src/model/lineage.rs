//! Lineage records: datasets and their revisions, materialized windows, and repairs.
//!
//! The timestamps in window records are unique, so they define a total order.

use std::fmt;
use std::ops::Range;

use crate::encoding::canonical::canonical;
use crate::id::{JobHandle, RunId, StageHandle, TenantHandle};
use crate::time::window::Size;
use crate::time::{Millis, Timestamp};

/// All windows of a job. It outlives the job. A job of the same name with the same windows continues it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stage {
    pub tenant: TenantHandle,
    pub name: String,
    pub size: Size,
    pub timezone: String,
    /// `None` if the job was deleted, or has other windows now.
    pub job: Option<JobHandle>,
    /// The number of the recipe that new runs get.
    pub recipe: u16,
    /// How many pages of windows it has.
    pub pages: u32,
    /// A mean over its runs, in which the newest count most.
    pub cost: Cost,
    /// When its people were last told about stale windows.
    pub told: Timestamp,
    /// When its job came. What was made before starts no runs of it.
    pub since: Timestamp,
    /// How many of its windows are deferred.
    pub deferred: u32,
}

canonical!(Stage {
    1: tenant,
    2: name,
    3: size,
    4: timezone,
    5: job,
    6: recipe,
    7: pages,
    8: cost,
    9: told,
    10: since,
    11: deferred
});

/// What one run costs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Cost {
    pub takes: Millis,
    /// The cores that its tasks ask for, times their milliseconds.
    pub core_ms: u64,
}

canonical!(Cost { 1: takes, 2: core_ms });

/// The declared data of a job, with the links that it had at some time. It never changes. The edges of a window
/// follow from its recipe, so they are not stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Recipe {
    /// In the order of the inputs of the spec.
    pub reads: Vec<Read>,
    pub writes: Vec<Write>,
}

canonical!(Recipe { 1: reads, 2: writes });

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Read {
    /// The URI in the words of the tenant, as a text of [`crate::time::window::format`].
    pub uri: String,
    /// The same in words that mean the same for every job.
    pub address: String,
    /// An external input has none.
    pub producers: Vec<StageHandle>,
    pub back: u32,
    pub optional: bool,
}

canonical!(Read { 1: uri, 2: address, 3: producers, 4: back, 5: optional });

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Write {
    pub uri: String,
    pub address: String,
    pub readers: Vec<String>,
    pub shared: bool,
}

canonical!(Write { 1: uri, 2: address, 3: readers, 4: shared });

impl Recipe {
    pub fn producers(&self) -> impl Iterator<Item = StageHandle> {
        self.reads.iter().flat_map(|read| &read.producers).copied()
    }
}

/// So many windows share one entry of their table.
pub const PAGE: u32 = 64;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Window {
    pub stage: StageHandle,
    /// Its number in the grid of the stage.
    pub number: u32,
}

canonical!(Window { 1: stage, 2: number });

impl Window {
    pub const FIRST: Window = Window { stage: StageHandle(0), number: 0 };
    pub const LAST: Window = Window { stage: StageHandle(u32::MAX), number: u32::MAX };

    pub fn range(stage: StageHandle, numbers: Range<u32>) -> Range<Window> {
        Window { stage, number: numbers.start }..Window { stage, number: numbers.end }
    }

    pub fn page(self) -> (StageHandle, u32) {
        (self.stage, self.number / PAGE)
    }

    pub fn slot(self) -> u8 {
        u8::try_from(self.number % PAGE).expect("a page is small")
    }

    /// Its number as a range.
    pub fn numbers(self) -> Range<u32> {
        self.number..self.number + 1
    }
}

/// The window that a run makes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Making {
    pub window: Window,
    pub recipe: u16,
    /// `None` while the run waits.
    pub begun: Option<Timestamp>,
}

canonical!(Making { 1: window, 2: recipe, 3: begun });

/// A run has made a window. Of each input it has read what was made last before `begun`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Made {
    /// The position of the window in its page.
    pub slot: u8,
    pub recipe: u16,
    pub job_version: u32,
    /// [`Made::ACCEPTED`] if there was no run.
    pub run: RunId,
    pub begun: Timestamp,
    pub ended: Timestamp,
    pub seal: Seal,
}

canonical!(Made { 1: slot, 2: recipe, 3: job_version, 4: run, 5: begun, 6: ended, 7: seal });

impl Made {
    /// A person has said that the data is good as it is.
    pub const ACCEPTED: RunId = RunId(0);
}

/// The first 16 bytes of the seal or version of data. It has two halves, because one number would need padding.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Seal((u64, u64));

canonical!(Seal(_));

impl Seal {
    pub fn of(text: &str) -> Seal {
        let half = |from: usize| {
            u64::from_le_bytes(std::array::from_fn(|at| text.as_bytes().get(from + at).copied().unwrap_or(0)))
        };
        Seal((half(0), half(8)))
    }
}

impl fmt::Display for Seal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Seal((first, second)) = self;
        f.write_str(
            String::from_utf8_lossy(&[first.to_le_bytes(), second.to_le_bytes()].concat())
                .trim_end_matches('\0'),
        )
    }
}

/// A window needs a run that begins after `since`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stale {
    pub since: Timestamp,
    pub cause: StaleCause,
}

canonical!(Stale { 1: since, 2: cause });

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StaleCause {
    /// This input is stale, or was made again.
    Input(Window),
    /// A person has named the window in this repair.
    Repair(u64),
    /// A run has worked on it and has not succeeded, so its data may be half written.
    Failed,
}

canonical!(enum StaleCause { 1: Input(window), 2: Repair(id), 3: Failed });

/// What is left to do after a window has changed. Chores are done in this order, so all stale windows are known
/// before a run is made.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Chore {
    /// Makes a run for the arrivals of a job, if they are due. It is first, so that it waits for no other tenant.
    Inbox(JobHandle),
    /// Marks what was made from the window as stale.
    MarkReaders(Window),
    /// Adds a check for each window that reads this one, and a start if it is stale. With `starts`, also if it is missing.
    Wake { window: Window, starts: bool },
    /// Lets the runs and repairs go on that wait to make the window.
    Check(Window),
    /// Makes the runs for which a repair has room, or ends it.
    Repair(u64),
    /// Makes a run for the window, if its job wants one.
    Start(Window),
    /// Starts the first deferred window of a stage.
    StartDeferred(StageHandle),
}

canonical!(enum Chore {
    1: MarkReaders(window),
    2: Wake { 1: window, 2: starts },
    3: Check(window),
    4: Repair(id),
    5: Start(window),
    6: Inbox(job),
    7: StartDeferred(stage),
});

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
