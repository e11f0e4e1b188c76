//! What a job remembers of its dates: the ledger of those that it inherits, and the spans of its older outcomes
//! (`docs/design/schedules.md#the-ledger`).

use std::sync::Arc;

use crate::encoding::canonical::canonical;
use crate::model::Outcome;
use crate::time::{Millis, Timestamp};

/// How far the leader has entered the dates that a job inherits. Every job with `after` has one.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Ledger {
    /// Whether the job inherits its dates now. It does not if it has a schedule, or follows a job that has no timetable.
    pub is_active: bool,
    /// The times in which every date that became due was entered, oldest first. Each excludes its start and includes its
    /// end. The last one grows while the ledger is active.
    pub spans: Vec<(Timestamp, Timestamp)>,
    /// When the job began to have triggers. No earlier day is owed.
    pub triggered_since: Timestamp,
    /// The earliest time at which another date can become due.
    pub next: Option<Timestamp>,
    /// The day of the next date, if it has one. An edit that moves it into the past makes it due at once.
    pub next_day: Option<Timestamp>,
    /// The job's [`crate::model::Job::retimed`] at the last entry. Another value means that an edit has yet to be entered.
    pub retimed: Timestamp,
    /// Since when the leader has had to look at the job again, whatever `next` says.
    pub outdated: Option<Timestamp>,
    /// Counts the times that it has become outdated.
    pub revision: u64,
    /// When the leader tries again, if the schedules have taken too long to evaluate.
    pub retry_at: Option<Timestamp>,
}

canonical!(Ledger {
    1: is_active,
    2: spans,
    3: triggered_since,
    4: next,
    5: next_day,
    6: retimed,
    7: outdated,
    8: revision,
    9: retry_at,
});

impl Ledger {
    /// Returns the time up to which dates have been entered.
    pub fn until(&self) -> Timestamp {
        self.spans.last().map_or(Timestamp(0), |(_, until)| *until)
    }

    /// Returns true if a date at this time would have been entered, had it been due.
    pub fn covers(&self, time: Timestamp) -> bool {
        self.spans.iter().any(|(since, until)| *since < time && time <= *until)
    }

    /// Returns when the leader next has to make an entry.
    pub fn due_at(&self) -> Option<Timestamp> {
        self.retry_at.or_else(|| self.outdated.into_iter().chain(self.next).min())
    }
}

/// A logical date that has become due. It stays owed for as long as it is an [`crate::model::OpenDate`], and its
/// [`Outcome`] says how that ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DueDate {
    /// The day that it stands for, as the start of that day in UTC. `None` if the job had several dates a day.
    pub day: Option<Timestamp>,
    /// The time zone of its runs, or `None` for UTC.
    pub timezone: Option<Arc<String>>,
    /// When it became due, which decides the period that needs it. That is the logical date, unless an edit has put that
    /// into the past.
    pub due: Timestamp,
    /// The [`crate::model::Job::retimed`] of the edit that has taken the date away. No other field ever changes.
    pub dropped: Option<Timestamp>,
}

canonical!(DueDate { 1: day, 2: timezone, 3: due, 4: dropped });

/// Evenly spaced logical dates with the same outcome. It is stored under the last of them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OutcomeSpan {
    pub first: Timestamp,
    /// The time between two of its dates, or zero if it has only one.
    pub step: Millis,
    pub outcome: Outcome,
}

canonical!(OutcomeSpan { 1: first, 2: step, 3: outcome });

/// The oldest dates that a job owes, once it owes too many to list. Each has been skipped for want of input or of room.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OwedRange {
    pub first: Timestamp,
    pub last: Timestamp,
}

canonical!(OwedRange { 1: first, 2: last });
