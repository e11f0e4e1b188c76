//! Dependencies: trigger rules between the tasks of a job, and upstream jobs.

use std::collections::BTreeMap;
use std::fmt;

use crate::encoding::canonical::canonical;
use crate::reason::EndReason;

/// A trigger rule: the upstream results required for a task to start. The names are the same as in Airflow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Trigger {
    #[default]
    AllSuccess,
    AllDone,
    AllFailed,
    OneSuccess,
    OneFailed,
    /// At least one upstream task succeeded or failed.
    OneDone,
    /// Every upstream task succeeded or was skipped.
    NoneFailed,
    NoneFailedMinOneSuccess,
    NoneSkipped,
    AllSkipped,
    /// All upstream tasks finished, and at least one succeeded.
    AllDoneMinOneSuccess,
    /// All upstream tasks finished, and at least one failed.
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

/// The result of an upstream step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StepResult {
    Succeeded,
    /// The step failed, or could not start because of an upstream failure.
    Failed,
    Skipped,
}

/// The number of upstream tasks with each result. Each task of an array counts separately.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ResultCounts {
    pub succeeded: usize,
    pub failed: usize,
    pub skipped: usize,
}

impl ResultCounts {
    pub fn one(result: StepResult) -> ResultCounts {
        let count = |kind| usize::from(result == kind);
        ResultCounts {
            succeeded: count(StepResult::Succeeded),
            failed: count(StepResult::Failed),
            skipped: count(StepResult::Skipped),
        }
    }
}

impl std::iter::Sum for ResultCounts {
    fn sum<I: Iterator<Item = Self>>(counts: I) -> Self {
        counts.fold(ResultCounts::default(), |a, b| ResultCounts {
            succeeded: a.succeeded + b.succeeded,
            failed: a.failed + b.failed,
            skipped: a.skipped + b.skipped,
        })
    }
}

/// The result of evaluating a trigger rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TriggerDecision {
    Start,
    Skip,
    /// The task cannot start because an upstream task failed.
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

    /// Returns the name used in specs.
    pub fn as_str(self) -> &'static str {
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

    /// Returns true if a single upstream failure fails the task.
    pub fn forbids_failure(self) -> bool {
        self.decided_by(StepResult::Failed) == Some(TriggerDecision::Fail)
    }

    /// Returns how the rule counts results whose failures are tolerated. A rule that forbids failures ignores them.
    /// The others still see them, so that a fallback runs.
    pub fn tolerate(self, counts: ResultCounts) -> ResultCounts {
        if self.forbids_failure() { ResultCounts { failed: 0, ..counts } } else { counts }
    }

    /// Evaluates the rule for some of the upstream tasks. Returns `None` if the decision depends on the others.
    pub fn decide_early(self, counts: ResultCounts) -> Option<TriggerDecision> {
        let kinds = [
            (counts.failed, StepResult::Failed),
            (counts.succeeded, StepResult::Succeeded),
            (counts.skipped, StepResult::Skipped),
        ];
        kinds.into_iter().filter(|(count, _)| *count > 0).find_map(|(_, result)| self.decided_by(result))
    }

    /// Returns the decision that a single upstream result forces, if any.
    fn decided_by(self, result: StepResult) -> Option<TriggerDecision> {
        match (self, result) {
            (Trigger::OneSuccess | Trigger::OneDone, StepResult::Succeeded)
            | (Trigger::OneFailed | Trigger::OneDone, StepResult::Failed) => Some(TriggerDecision::Start),
            (
                Trigger::AllSuccess | Trigger::NoneFailed | Trigger::NoneFailedMinOneSuccess,
                StepResult::Failed,
            ) => Some(TriggerDecision::Fail),
            (Trigger::AllFailed, StepResult::Succeeded | StepResult::Skipped)
            | (Trigger::AllSuccess | Trigger::NoneSkipped, StepResult::Skipped)
            | (Trigger::AllSkipped, StepResult::Succeeded | StepResult::Failed) => {
                Some(TriggerDecision::Skip)
            }
            _ => None,
        }
    }

    /// Evaluates the rule once all upstream tasks have finished.
    pub fn decide(self, counts: ResultCounts) -> TriggerDecision {
        let ResultCounts { succeeded, failed, .. } = counts;
        if let Some(decision) = self.decide_early(counts) {
            return decision;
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
        let needs_success = matches!(self, Trigger::OneSuccess | Trigger::AllDoneMinOneSuccess);
        match starts {
            true => TriggerDecision::Start,
            false if needs_success && failed > 0 => TriggerDecision::Fail,
            false => TriggerDecision::Skip,
        }
    }
}

/// The maximum number of upstream jobs, and of downstream jobs, per job.
pub const AFTER_MAX: usize = 64;

/// Upstream jobs whose runs trigger a job.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct UpstreamJobs {
    /// Names of jobs in the same tenant. Never empty.
    pub jobs: Vec<String>,
    /// For some of those jobs, the tasks that must succeed instead of the whole run.
    pub tasks: BTreeMap<String, Vec<String>>,
    pub join: JoinPolicy,
    pub on: UpstreamResult,
    /// With [`JoinPolicy::Window`], do not wait for upstream scheduled times that never got a run.
    pub allow_gaps: bool,
}

canonical!(UpstreamJobs { 1: jobs, 2: join, 3: on, 4: allow_gaps, 5: tasks });

impl UpstreamJobs {
    /// Creates dependencies with the default options from entries of the form `JOB` or `JOB.TASK`.
    pub fn from_entries(entries: impl IntoIterator<Item = impl AsRef<str>>) -> UpstreamJobs {
        let mut after = UpstreamJobs::default();
        for entry in entries {
            let Some((job, task)) = entry.as_ref().split_once('.') else {
                after.jobs.push(entry.as_ref().to_owned());
                continue;
            };
            let tasks = after.tasks.entry(job.to_owned()).or_default();
            if tasks.is_empty() {
                after.jobs.push(job.to_owned());
            }
            tasks.push(task.to_owned());
        }
        after
    }

    /// The inverse of [`UpstreamJobs::from_entries`].
    pub fn entries(&self) -> Vec<String> {
        let entries_of = |job: &String| match self.tasks_of(job) {
            [] => vec![job.clone()],
            tasks => tasks.iter().map(|task| format!("{job}.{task}")).collect(),
        };
        self.jobs.iter().flat_map(entries_of).collect()
    }

    /// Returns the tasks of an upstream job that must succeed. Empty if its whole run must.
    pub fn tasks_of(&self, job: &str) -> &[String] {
        self.tasks.get(job).map_or(&[], Vec::as_slice)
    }
}

/// The upstream result that triggers the job. The join policy applies only to `Succeeded`. With the other
/// variants, every matching upstream run triggers the job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum UpstreamResult {
    #[default]
    Succeeded,
    /// The upstream run failed. Cancelled runs do not count.
    Failed,
    /// The upstream run finished with any result.
    Ended,
}

canonical!(enum UpstreamResult { 0: Succeeded, 1: Failed, 2: Ended });

impl UpstreamResult {
    pub const ALL: [UpstreamResult; 3] =
        [UpstreamResult::Succeeded, UpstreamResult::Failed, UpstreamResult::Ended];

    pub fn includes(self, reason: &EndReason) -> bool {
        match self {
            UpstreamResult::Succeeded => reason.is_success(),
            UpstreamResult::Failed => !reason.is_success() && !matches!(reason, EndReason::Cancelled(_)),
            UpstreamResult::Ended => true,
        }
    }

    /// Returns the name used in specs.
    pub fn as_str(self) -> &'static str {
        match self {
            UpstreamResult::Succeeded => "succeeded",
            UpstreamResult::Failed => "failed",
            UpstreamResult::Ended => "ended",
        }
    }
}

/// How successful upstream runs are matched with each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum JoinPolicy {
    /// Match runs with the same logical date. The job runs once per date, however often the upstream jobs
    /// succeed.
    #[default]
    SameRun,
    /// Match the latest success of each job. Each success is used once.
    Latest,
    /// Match all runs within one interval of the job's own schedule, such as 24 hourly runs for a daily job.
    Window,
}

canonical!(enum JoinPolicy { 0: SameRun, 1: Latest, 2: Window });

impl JoinPolicy {
    /// Returns the name used in specs.
    pub fn as_str(self) -> &'static str {
        match self {
            JoinPolicy::SameRun => "same_run",
            JoinPolicy::Latest => "latest",
            JoinPolicy::Window => "window",
        }
    }
}

/// Formats the trigger for display, such as `after import and prices`.
impl fmt::Display for UpstreamJobs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let what = match (self.on, self.join) {
            (UpstreamResult::Failed, _) => "after each failure of",
            (UpstreamResult::Ended, _) => "after each run of",
            (UpstreamResult::Succeeded, JoinPolicy::SameRun) => "after",
            (UpstreamResult::Succeeded, JoinPolicy::Latest) => "after new successes of",
            (UpstreamResult::Succeeded, JoinPolicy::Window) => "after all runs of",
        };
        write!(f, "{what} {}", self.entries().join(" and "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// In the table, upstream results are `s` (succeeded), `f` (failed) or `k` (skipped). Decisions are `S`
    /// (start), `K` (skip) or `F` (fail).
    #[test]
    fn trigger_rules_match_truth_table() {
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
        for (trigger, (as_str, cases)) in Trigger::ALL.into_iter().zip(table) {
            assert_eq!(trigger.as_str(), as_str);
            for (results, decision) in cases {
                let count = |kind| results.chars().filter(|end| *end == kind).count();
                let counts = ResultCounts { succeeded: count('s'), failed: count('f'), skipped: count('k') };
                let letter = match trigger.decide(counts) {
                    TriggerDecision::Start => 'S',
                    TriggerDecision::Skip => 'K',
                    TriggerDecision::Fail => 'F',
                };
                assert_eq!(letter, decision, "{as_str} after {results}");
            }
        }
    }
}
