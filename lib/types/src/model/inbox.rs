//! The records of events from outside. The code calls them arrivals, because an event is what a command has changed.

use std::ops::Range;

use crate::encoding::canonical::canonical;
use crate::id::RunId;
use crate::time::Timestamp;

pub const ARRIVAL_ID_BYTES_MAX: usize = 200;
pub const ARRIVAL_DATA_BYTES_MAX: usize = 4096;

/// The arrivals of one job. They have rising numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Inbox {
    /// The oldest one that is remembered.
    pub first: u64,
    /// The oldest one that no run has taken.
    pub first_waiting: u64,
    pub next: u64,
    /// The instant of its timer.
    pub due: Option<Timestamp>,
}

canonical!(Inbox { 1: first, 2: first_waiting, 3: next, 4: due });

impl Inbox {
    pub fn waiting(&self) -> Range<u64> {
        self.first_waiting..self.next
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Arrival {
    /// Empty for a file.
    pub name: String,
    pub id: String,
    /// One line for the run. Only its beginning is kept after that.
    pub data: String,
    pub at: Timestamp,
    /// `None` while it waits.
    pub run: Option<RunId>,
}

canonical!(Arrival { 1: name, 2: id, 3: data, 4: at, 5: run });
