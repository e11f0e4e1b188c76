use std::fmt;

use berth_types::time::Timestamp;
use jiff::civil::Time;

/// An instant of a schedule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Instant {
    pub at: Timestamp,
    /// What a change of the clocks on that day means for the instant.
    pub change: Option<ClockChange>,
}

/// Of which unit all instants of a pattern are whole multiples.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Precision {
    Finer,
    Second,
    Minute,
}

impl Precision {
    /// That of a time in milliseconds.
    pub(crate) fn of(millis: u64) -> Precision {
        match (millis.is_multiple_of(1000), millis.is_multiple_of(60_000)) {
            (_, true) => Precision::Minute,
            (true, false) => Precision::Second,
            (false, false) => Precision::Finer,
        }
    }
}

/// A time of day that a day does not have, or has twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClockChange {
    /// The clocks skip the time, and the job starts at another one.
    Skipped { time: Time, instead: Time },
    /// The time comes twice, and this is the first.
    First(Time),
    /// The time comes twice, and this is the second.
    Second(Time),
}

impl Instant {
    pub(crate) fn plain(at: Timestamp) -> Instant {
        Instant { at, change: None }
    }
}

impl fmt::Display for ClockChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ClockChange::Skipped { time, instead } => {
                write!(f, "{} does not exist on this day: runs at {}", short(*time), short(*instead))
            }
            ClockChange::First(time) => {
                write!(f, "{} comes twice on this day: runs at the first", short(*time))
            }
            ClockChange::Second(time) => {
                write!(f, "{} comes twice on this day: runs at the second, too", short(*time))
            }
        }
    }
}

/// The time of day without seconds, if there are none.
fn short(time: Time) -> String {
    let text = time.to_string();
    text.strip_suffix(":00").map(str::to_owned).unwrap_or(text)
}
