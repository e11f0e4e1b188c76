//! How much is kept of runs that are over.

use crate::encoding::canonical::canonical;
use crate::time::Millis;

/// What runs that are over keep beside a summary: their steps, tasks, attempts, outputs and parameters. These are
/// their details. One setting holds for the whole cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Keep {
    /// How long a run that succeeded keeps its details.
    pub succeeded: Millis,
    /// How long a run that did not succeed keeps them.
    pub failed: Millis,
    /// The most memory for the details of all these runs, in bytes. When they need more, those that succeeded
    /// lose theirs first, and then those that ended first.
    pub bytes: u64,
}

canonical!(Keep { 1: succeeded, 2: failed, 3: bytes });

const DAY: u64 = 24 * 3600;

impl Keep {
    /// What holds until an operator has set it.
    pub const DEFAULT: Keep =
        Keep { succeeded: Millis::from_secs(7 * DAY), failed: Millis::from_secs(30 * DAY), bytes: 1 << 30 };
}
