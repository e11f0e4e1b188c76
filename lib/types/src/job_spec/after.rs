use std::fmt;

use crate::encoding::canonical::canonical;
use crate::reason::EndReason;

/// The most jobs that one job follows, and the most that follow one.
pub const AFTER_MAX: usize = 64;

/// The jobs that a job follows: it starts by itself when they have succeeded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct After {
    /// The names of other jobs of the tenant; at least one.
    pub jobs: Vec<String>,
    pub join: Join,
    pub on: Upon,
}

canonical!(After { 1: jobs, 2: join, 3: on });

/// Which ends of the earlier jobs start the job. Only successes are joined: on other ends, it starts after each
/// run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Upon {
    #[default]
    Succeeded,
    /// Failures. A run that was cancelled has not failed.
    Failed,
    /// Every end.
    Ended,
}

canonical!(enum Upon { 0: Succeeded, 1: Failed, 2: Ended });

impl Upon {
    pub const ALL: [Upon; 3] = [Upon::Succeeded, Upon::Failed, Upon::Ended];

    pub fn includes(self, reason: &EndReason) -> bool {
        match self {
            Upon::Succeeded => reason.is_success(),
            Upon::Failed => !reason.is_success() && !matches!(reason, EndReason::Cancelled(_)),
            Upon::Ended => true,
        }
    }

    /// The word for the ends in specs.
    pub fn word(self) -> &'static str {
        match self {
            Upon::Succeeded => "succeeded",
            Upon::Failed => "failed",
            Upon::Ended => "ended",
        }
    }
}

/// Which successes of the earlier jobs belong together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Join {
    /// Those for the same instant. The job starts once for it, however often the earlier jobs succeed.
    #[default]
    SameRun,
    /// The latest of each job, each used once.
    Latest,
    /// All between two instants of the job's own schedule: 24 hourly runs make a daily one.
    Window,
}

canonical!(enum Join { 0: SameRun, 1: Latest, 2: Window });

impl Join {
    /// The word for the mode in specs.
    pub fn word(self) -> &'static str {
        match self {
            Join::SameRun => "same_run",
            Join::Latest => "latest",
            Join::Window => "window",
        }
    }
}

/// When the job starts, as people read it: `after import and prices`.
impl fmt::Display for After {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let what = match (self.on, self.join) {
            (Upon::Failed, _) => "after each failure of",
            (Upon::Ended, _) => "after each run of",
            (Upon::Succeeded, Join::SameRun) => "after",
            (Upon::Succeeded, Join::Latest) => "after new successes of",
            (Upon::Succeeded, Join::Window) => "after all runs of",
        };
        write!(f, "{what} {}", self.jobs.join(" and "))
    }
}
