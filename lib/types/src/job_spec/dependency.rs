//! Dependencies: trigger rules between the tasks of a job, and upstream jobs.

use std::fmt;

use crate::encoding::canonical::canonical;
use crate::reason::EndReason;

/// What the tasks before a task must have come to, so that it starts. The words are those of Airflow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Trigger {
    #[default]
    AllSuccess,
    AllDone,
    AllFailed,
    OneSuccess,
    OneFailed,
    /// One has succeeded or failed.
    OneDone,
    /// Each has succeeded or was skipped.
    NoneFailed,
    NoneFailedMinOneSuccess,
    NoneSkipped,
    AllSkipped,
    /// All are over, and one of them has succeeded.
    AllDoneMinOneSuccess,
    /// All are over, and one of them has failed.
    AllDoneMinOneFailed,
}

canonical!(enum Trigger {
    0: AllSuccess,
    1: AllDone,
    2: AllFailed,
    3: OneSuccess,
    4: OneFailed,
    5: OneDone,
    6: NoneFailed,
    7: NoneFailedMinOneSuccess,
    8: NoneSkipped,
    9: AllSkipped,
    10: AllDoneMinOneSuccess,
    11: AllDoneMinOneFailed,
});

/// How a task before another one has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ending {
    Succeeded,
    /// It failed, or it could not start because a task before it had failed.
    Failed,
    Skipped,
}

/// How many of the tasks before a task have ended in each way.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Endings {
    pub succeeded: usize,
    pub failed: usize,
    pub skipped: usize,
}

/// What becomes of a task that has waited for others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    Start,
    /// It is not needed.
    Skip,
    /// It cannot start, because a task before it has failed.
    Fail,
}

impl Trigger {
    pub const ALL: [Trigger; 12] = [
        Trigger::AllSuccess,
        Trigger::AllDone,
        Trigger::AllFailed,
        Trigger::OneSuccess,
        Trigger::OneFailed,
        Trigger::OneDone,
        Trigger::NoneFailed,
        Trigger::NoneFailedMinOneSuccess,
        Trigger::NoneSkipped,
        Trigger::AllSkipped,
        Trigger::AllDoneMinOneSuccess,
        Trigger::AllDoneMinOneFailed,
    ];

    /// The word for the rule in specs.
    pub fn word(self) -> &'static str {
        match self {
            Trigger::AllSuccess => "all_success",
            Trigger::AllDone => "all_done",
            Trigger::AllFailed => "all_failed",
            Trigger::OneSuccess => "one_success",
            Trigger::OneFailed => "one_failed",
            Trigger::OneDone => "one_done",
            Trigger::NoneFailed => "none_failed",
            Trigger::NoneFailedMinOneSuccess => "none_failed_min_one_success",
            Trigger::NoneSkipped => "none_skipped",
            Trigger::AllSkipped => "all_skipped",
            Trigger::AllDoneMinOneSuccess => "all_done_min_one_success",
            Trigger::AllDoneMinOneFailed => "all_done_min_one_failed",
        }
    }

    /// True if the rule can start a task although one before it has failed.
    pub fn handles_failures(self) -> bool {
        matches!(self.after_all(Endings { failed: 1, ..Endings::default() }), Verdict::Start)
    }

    /// Decides when one of the tasks before has ended. Returns `None` if it depends on the others.
    pub fn after_one(self, ending: Ending) -> Option<Verdict> {
        match (self, ending) {
            (Trigger::OneSuccess | Trigger::OneDone, Ending::Succeeded)
            | (Trigger::OneFailed | Trigger::OneDone, Ending::Failed) => Some(Verdict::Start),
            (
                Trigger::AllSuccess | Trigger::NoneFailed | Trigger::NoneFailedMinOneSuccess,
                Ending::Failed,
            ) => Some(Verdict::Fail),
            (Trigger::AllFailed, Ending::Succeeded | Ending::Skipped)
            | (Trigger::AllSuccess | Trigger::NoneSkipped, Ending::Skipped)
            | (Trigger::AllSkipped, Ending::Succeeded | Ending::Failed) => Some(Verdict::Skip),
            _ => None,
        }
    }

    /// Decides when all tasks before have ended.
    pub fn after_all(self, endings: Endings) -> Verdict {
        let Endings { succeeded, failed, skipped } = endings;
        let kinds = [(failed, Ending::Failed), (succeeded, Ending::Succeeded), (skipped, Ending::Skipped)];
        let decided =
            kinds.into_iter().filter(|(count, _)| *count > 0).find_map(|(_, ending)| self.after_one(ending));
        if let Some(verdict) = decided {
            return verdict;
        }
        let starts = match self {
            Trigger::AllSuccess
            | Trigger::AllDone
            | Trigger::AllFailed
            | Trigger::NoneFailed
            | Trigger::NoneSkipped
            | Trigger::AllSkipped => true,
            Trigger::OneSuccess | Trigger::OneFailed | Trigger::OneDone => false,
            Trigger::NoneFailedMinOneSuccess | Trigger::AllDoneMinOneSuccess => succeeded > 0,
            Trigger::AllDoneMinOneFailed => failed > 0,
        };
        let wanted_success = matches!(self, Trigger::OneSuccess | Trigger::AllDoneMinOneSuccess);
        match starts {
            true => Verdict::Start,
            false if wanted_success && failed > 0 => Verdict::Fail,
            false => Verdict::Skip,
        }
    }
}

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

#[cfg(test)]
mod tests {
    use super::*;

    /// For each rule, what follows from tasks that ended as `s`ucceeded, `f`ailed or s`k`ipped: start, skip or fail.
    #[test]
    fn each_rule_decides_as_its_name_says() {
        let table = [
            ("all_success", [("ss", 'S'), ("sf", 'F'), ("sk", 'K'), ("kk", 'K'), ("fk", 'F')]),
            ("all_done", [("ss", 'S'), ("sf", 'S'), ("sk", 'S'), ("kk", 'S'), ("fk", 'S')]),
            ("all_failed", [("ss", 'K'), ("sf", 'K'), ("ff", 'S'), ("kk", 'K'), ("fk", 'K')]),
            ("one_success", [("ss", 'S'), ("sf", 'S'), ("ff", 'F'), ("kk", 'K'), ("fk", 'F')]),
            ("one_failed", [("ss", 'K'), ("sf", 'S'), ("ff", 'S'), ("kk", 'K'), ("fk", 'S')]),
            ("one_done", [("ss", 'S'), ("sf", 'S'), ("ff", 'S'), ("kk", 'K'), ("fk", 'S')]),
            ("none_failed", [("ss", 'S'), ("sf", 'F'), ("sk", 'S'), ("kk", 'S'), ("fk", 'F')]),
            (
                "none_failed_min_one_success",
                [("ss", 'S'), ("sf", 'F'), ("sk", 'S'), ("kk", 'K'), ("fk", 'F')],
            ),
            ("none_skipped", [("ss", 'S'), ("sf", 'S'), ("sk", 'K'), ("kk", 'K'), ("fk", 'K')]),
            ("all_skipped", [("ss", 'K'), ("sf", 'K'), ("sk", 'K'), ("kk", 'S'), ("fk", 'K')]),
            ("all_done_min_one_success", [("ss", 'S'), ("sf", 'S'), ("ff", 'F'), ("kk", 'K'), ("sk", 'S')]),
            ("all_done_min_one_failed", [("ss", 'K'), ("sf", 'S'), ("ff", 'S'), ("kk", 'K'), ("fk", 'S')]),
        ];
        assert_eq!(table.len(), Trigger::ALL.len());
        for (trigger, (word, cases)) in Trigger::ALL.into_iter().zip(table) {
            assert_eq!(trigger.word(), word);
            for (ends, verdict) in cases {
                let count = |kind| ends.chars().filter(|end| *end == kind).count();
                let endings = Endings { succeeded: count('s'), failed: count('f'), skipped: count('k') };
                let letter = match trigger.after_all(endings) {
                    Verdict::Start => 'S',
                    Verdict::Skip => 'K',
                    Verdict::Fail => 'F',
                };
                assert_eq!(letter, verdict, "{word} after {ends}");
            }
        }
    }
}
