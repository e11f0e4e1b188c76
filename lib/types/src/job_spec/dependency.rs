//! Dependencies: trigger rules between the tasks of a job, and upstream jobs.
//!
//! Within a run, the results of a task's upstream tasks are tallied in `ResultCounts`, and `Trigger::decide`
//! says whether the task starts. If not, the decision passes the cause downstream. With the default rule, a
//! task after a failed one fails without running, and a task after a skipped one is skipped.
//!
//! Between jobs, `UpstreamJobs` starts a run when runs of other jobs finish. They are usually matched by
//! *logical date*, the scheduled time that a run stands for.

use std::collections::BTreeMap;
use std::fmt;

use crate::encoding::canonical::canonical;
use crate::reason::{EndReason, SkipReason};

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

/// The result of a task, as trigger rules and conditions see it (`docs/design/jobs.md#trigger-rules`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StepResult {
    Succeeded,
    /// The task itself failed.
    Failed,
    /// The task never started, because an upstream task failed or the run was stopped.
    NotRun,
    /// The task is an approval that was not granted, or did not run because of one.
    Rejected,
    Skipped,
}

/// The number of upstream tasks with each result. Each task of an array counts separately.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ResultCounts {
    pub succeeded: usize,
    pub failed: usize,
    pub not_run: usize,
    pub rejected: usize,
    pub skipped: usize,
}

impl ResultCounts {
    pub fn one(result: StepResult) -> ResultCounts {
        let count = |kind| usize::from(result == kind);
        ResultCounts {
            succeeded: count(StepResult::Succeeded),
            failed: count(StepResult::Failed),
            not_run: count(StepResult::NotRun),
            rejected: count(StepResult::Rejected),
            skipped: count(StepResult::Skipped),
        }
    }

    /// Returns true if one of the tasks has failed, or one further upstream.
    pub fn has_failure(self) -> bool {
        self.failed + self.not_run > 0
    }

    /// Returns the result that stands for all of the tasks, which is the worst one. Only a skip is outweighed by a success.
    pub fn overall(self) -> StepResult {
        let worst_first = [
            (self.failed, StepResult::Failed),
            (self.not_run, StepResult::NotRun),
            (self.rejected, StepResult::Rejected),
            (self.succeeded, StepResult::Succeeded),
        ];
        worst_first
            .into_iter()
            .find(|(count, _)| *count > 0)
            .map_or(StepResult::Skipped, |(_, result)| result)
    }
}

impl std::iter::Sum for ResultCounts {
    fn sum<I: Iterator<Item = Self>>(counts: I) -> Self {
        counts.fold(ResultCounts::default(), |a, b| ResultCounts {
            succeeded: a.succeeded + b.succeeded,
            failed: a.failed + b.failed,
            not_run: a.not_run + b.not_run,
            rejected: a.rejected + b.rejected,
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
    /// The task cannot start because an approval was not granted.
    Reject,
}

impl TriggerDecision {
    /// Returns the reason with which the task ends, or `None` if it starts.
    pub fn end_reason(self) -> Option<EndReason> {
        match self {
            TriggerDecision::Start => None,
            TriggerDecision::Skip => Some(EndReason::Skipped(SkipReason::Upstream)),
            TriggerDecision::Fail => Some(EndReason::UpstreamFailed),
            TriggerDecision::Reject => Some(EndReason::Skipped(SkipReason::NotApproved)),
        }
    }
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
        matches!(self, Trigger::AllSuccess | Trigger::NoneFailed | Trigger::NoneFailedMinOneSuccess)
    }

    /// Adjusts the results of an upstream task whose failures are covered by its `allow_failure`.
    ///
    /// A rule that forbids failures ignores them. Other rules see them unchanged, so that a fallback task
    /// with `one_failed` runs. No rule ignores a rejected approval.
    pub fn tolerate(self, counts: ResultCounts) -> ResultCounts {
        if self.forbids_failure() { ResultCounts { failed: 0, not_run: 0, ..counts } } else { counts }
    }

    /// Evaluates the rule for some of the upstream tasks. Returns a decision only if the others cannot change it, so that
    /// no result depends on the order in which tasks finish.
    pub fn decide_early(self, counts: ResultCounts) -> Option<TriggerDecision> {
        let decision = self.decide(counts);
        let is_final = match self {
            Trigger::OneSuccess | Trigger::OneFailed | Trigger::OneDone => decision == TriggerDecision::Start,
            _ => self.forbids_failure() && decision == TriggerDecision::Fail,
        };
        is_final.then_some(decision)
    }

    /// Evaluates the rule once all upstream tasks have finished.
    pub fn decide(self, counts: ResultCounts) -> TriggerDecision {
        let ResultCounts { succeeded, failed, not_run, rejected, skipped } = counts;
        let is_met = match self {
            Trigger::AllSuccess => failed + not_run + rejected + skipped == 0,
            Trigger::AllDone => true,
            Trigger::AllFailed => succeeded + not_run + rejected + skipped == 0,
            Trigger::OneSuccess | Trigger::AllDoneMinOneSuccess => succeeded > 0,
            Trigger::OneFailed | Trigger::AllDoneMinOneFailed => counts.has_failure(),
            Trigger::OneDone => succeeded + failed > 0,
            Trigger::NoneFailed => failed + not_run + rejected == 0,
            Trigger::NoneFailedMinOneSuccess => failed + not_run + rejected == 0 && succeeded > 0,
            Trigger::NoneSkipped => rejected + skipped == 0,
            Trigger::AllSkipped => succeeded + failed + not_run + rejected == 0,
        };

        // An unmet rule fails the task only if an upstream failure may be why it is unmet. For `all_failed`,
        // that is so if some tasks never ran and might have failed too, and none succeeded or was skipped.
        let is_failure_to_blame = match self {
            Trigger::AllFailed => not_run > 0 && succeeded + skipped == 0,
            Trigger::NoneSkipped | Trigger::AllSkipped => false,
            _ => counts.has_failure(),
        };

        if is_met {
            TriggerDecision::Start
        } else if is_failure_to_blame {
            TriggerDecision::Fail
        } else if rejected > 0 {
            TriggerDecision::Reject
        } else {
            TriggerDecision::Skip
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
    /// Returns true if the job runs for the logical dates for which all upstream jobs have succeeded.
    pub fn joins_by_date(&self) -> bool {
        self.on == UpstreamResult::Succeeded && self.join == JoinPolicy::SameRun
    }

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
    /// Match the runs of daily jobs by day, and others by logical date. The job runs once per date, however often
    /// the upstream jobs succeed.
    #[default]
    SameRun,
    /// Match the latest success of each job. Each success is used once. Daily jobs with the same days are matched by day.
    Latest,
    /// Match all runs within one interval of the job's own schedule, such as 24 hourly runs for a daily job.
    Window,
}

canonical!(enum JoinPolicy { 0: SameRun, 1: Latest, 2: Window });

impl JoinPolicy {
    /// Returns the policy of a job that sets none.
    pub fn default_for(has_schedule: bool) -> JoinPolicy {
        if has_schedule { JoinPolicy::Window } else { JoinPolicy::SameRun }
    }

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

    /// Parses results: `s` (succeeded), `f` (failed), `n` (not run), `r` (rejected) and `k` (skipped).
    fn counts(results: &str) -> ResultCounts {
        let count = |kind| results.matches(kind).count();
        ResultCounts {
            succeeded: count('s'),
            failed: count('f'),
            not_run: count('n'),
            rejected: count('r'),
            skipped: count('k'),
        }
    }

    /// The decisions are `S` (start), `K` (skip), `F` (fail) and `R` (reject).
    #[test]
    fn trigger_rules_match_truth_table() {
        let results = ["s", "f", "n", "r", "k", "sf", "sk", "sr", "fk", "fn", "fr"];
        let table = [
            ("all_success", "SFFRKFKRFFF"),
            ("all_done", "SSSSSSSSSSS"),
            ("all_failed", "KSFRKKKRKFR"),
            ("one_success", "SFFRKSSSFFF"),
            ("one_failed", "KSSRKSKRSSS"),
            ("one_done", "SSFRKSSSSSS"),
            ("none_failed", "SFFRSFSRFFF"),
            ("none_failed_min_one_success", "SFFRKFSRFFF"),
            ("none_skipped", "SSSRKSKRKSR"),
            ("all_skipped", "KKKRSKKRKKR"),
            ("all_done_min_one_success", "SFFRKSSSFFF"),
            ("all_done_min_one_failed", "KSSRKSKRSSS"),
        ];
        let decisions = |trigger: Trigger| {
            let letters = results.map(|results| match trigger.decide(counts(results)) {
                TriggerDecision::Start => 'S',
                TriggerDecision::Skip => 'K',
                TriggerDecision::Fail => 'F',
                TriggerDecision::Reject => 'R',
            });
            (trigger.as_str(), String::from_iter(letters))
        };
        assert_eq!(Trigger::ALL.map(decisions), table.map(|(name, letters)| (name, letters.to_owned())));
    }

    #[test]
    fn later_results_never_change_an_early_decision() {
        let subset = |bits: u8| {
            String::from_iter(
                "sfnrk".chars().zip(0..).filter(|(_, bit)| bits >> bit & 1 == 1).map(|(kind, _)| kind),
            )
        };
        for trigger in Trigger::ALL {
            for (first, later) in (0..32).flat_map(|first| (0..32).map(move |later| (first, later))) {
                let early = trigger.decide_early(counts(&subset(first)));
                let last = trigger.decide(counts(&subset(first | later)));
                assert!(early.is_none_or(|early| early == last), "{trigger:?} after {}", subset(first));
            }
        }
    }
}
