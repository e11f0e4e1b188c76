//! By when the runs of a job should have succeeded.

use crate::encoding::canonical::canonical;
use crate::time::Millis;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Deadline {
    /// The time from the instant for which a run is.
    pub after: Millis,
    /// Whether a run that is not over by then is cancelled.
    pub cancel: bool,
}

canonical!(Deadline { 1: after, 2: cancel });
