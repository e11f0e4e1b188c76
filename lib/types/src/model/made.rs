//! The records of single windows. Their instants all differ, so they say what happened first.

use std::fmt;
use std::ops::Range;

use crate::encoding::canonical::canonical;
use crate::id::{JobHandle, RunId, StageHandle};
use crate::time::Timestamp;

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
