use std::sync::Arc;

use crate::encoding::canonical::canonical;
use crate::id::{JobHandle, RunHandle, TaskHandle};
use crate::model::{DueDate, Interval, PendingJoin, Stall, StalledDate};
use crate::reason::SkipReason;
use crate::time::Timestamp;

/// The leader's decisions for one job: whether to run or skip each scheduled time that is due.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fire {
    pub job: JobHandle,
    /// The generation (revision) of the schedule that the decisions are based on.
    pub generation: u64,
    /// The expected position of the schedule's cursor, which tracks how far the schedule has been processed.
    /// The command is a no-op if the cursor has moved since the decisions were made.
    pub expected: Timestamp,
    /// The decisions, oldest first. All of their scheduled times are after `expected`.
    /// Those up to `expected` run times that are still owed: an edit has moved them into the past, or their start is still
    /// ahead at the end of a pause.
    pub decisions: Vec<FireDecision>,
    /// When the next scheduled time after the last decision is due, if there is one.
    pub next: Option<Timestamp>,
    /// Set for a job that inherits its dates. `generation`, `expected` and `next` then refer to its
    /// [`crate::model::Ledger`], and there are no decisions.
    pub entry: Option<Arc<LedgerEntry>>,
}

canonical!(Fire { 1: job, 2: generation, 3: expected, 4: decisions, 5: next, 6: entry since 2 });

impl Fire {
    /// Returns a command that only moves a cursor from `expected`.
    pub fn new(job: JobHandle, generation: u64, expected: Timestamp, next: Option<Timestamp>) -> Fire {
        Fire { job, generation, expected, decisions: Vec::new(), next, entry: None }
    }
}

/// What the leader has found in the timetables of a job's upstream jobs. See [`crate::model::Ledger`].
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LedgerEntry {
    /// The job's [`crate::model::Job::retimed`]. Another value makes the entry outdated.
    pub retimed: Timestamp,
    pub is_active: bool,
    /// Set if a new span begins after this time.
    pub since: Option<Timestamp>,
    /// The new end of the last span.
    pub until: Timestamp,
    pub next_day: Option<Timestamp>,
    /// Set if there was more than fits in one entry.
    pub is_partial: bool,
    /// Set if the rest has to wait until then.
    pub retry_at: Option<Timestamp>,
    pub dates: Vec<EnteredDate>,
    /// The entered dates that an edit has taken away.
    pub dropped: Vec<Timestamp>,
    /// The open dates from before the ledger that stand for one of `dates`, or for none.
    pub replaced: Vec<Timestamp>,
    /// The results that the upstream jobs already have for the dates.
    pub joins: Vec<PendingJoin>,
    /// The owed dates that a schedule has taken over, and that start now.
    pub starts: Vec<Timestamp>,
}

canonical!(LedgerEntry {
    1: retimed,
    2: is_active,
    3: since,
    4: until,
    5: next_day,
    6: is_partial,
    7: dates,
    8: dropped,
    9: replaced,
    10: joins,
    11: starts,
    12: retry_at,
});

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EnteredDate {
    pub logical_date: Timestamp,
    pub record: DueDate,
    /// Set if the date was owed before the ledger had it, so that a pause does not skip it.
    pub was_owed: bool,
}

canonical!(EnteredDate { 1: logical_date, 2: record, 3: was_owed });

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FireDecision {
    /// The scheduled time.
    pub logical_date: Timestamp,
    /// The reason to skip this time. `None` starts a run, subject to the overlap policy.
    pub skip: Option<SkipReason>,
    /// The number of consecutive scheduled times that this decision covers, ending at `logical_date`. It
    /// exceeds 1 only when several are skipped together.
    pub count: u32,
    /// When the run starts, if a business calendar has moved it to another day.
    pub moved_to: Option<Timestamp>,
}

canonical!(FireDecision { 1: logical_date, 2: skip, 3: count, 4: moved_to });

impl FireDecision {
    /// Returns the earliest time at which the decision can be applied. A run that is postponed is created on time, and waits.
    pub fn due(self) -> Timestamp {
        self.moved_to.map_or(self.logical_date, |start| start.min(self.logical_date))
    }
}

/// The upstream times that the leader has found for a run, a task or a join.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FoundInterval {
    pub subject: IntervalSubject,
    pub interval: Interval,
}

canonical!(FoundInterval { 1: subject, 2: interval });

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IntervalSubject {
    /// A waiting run. The interval is ignored if the run has switched to another job version.
    Run { run: RunHandle, version: u64 },
    /// A `wait_for_run` task whose times were outdated.
    Task(TaskHandle),
    /// A result of an upstream job, with the date of the downstream job to whose period it belongs, if there is one.
    Join { join: PendingJoin, date: Option<Timestamp> },
}

canonical!(enum IntervalSubject { 1: Run { 1: run, 2: version }, 2: Task(task), 3: Join { 1: join, 2: date } });

/// The result of a job's health check, if it differs from the recorded one or a channel has yet to be told.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StallReport {
    pub job: JobHandle,
    /// The fingerprint of the stalls that these replace. The report is ignored if they or the job's times have changed since.
    pub replaces: u128,
    pub stalls: Vec<Stall>,
    /// The IDs of the stalls that are over.
    pub resolved: Vec<u64>,
    /// The open dates for which nothing is owed any more, because no upstream job has run for them or an edit has removed
    /// their days. The first date of a [`crate::model::OwedRange`] stands for all of it.
    pub obsolete: Vec<StalledDate>,
}

canonical!(StallReport { 1: job, 2: replaces, 3: stalls, 4: resolved, 5: obsolete });
