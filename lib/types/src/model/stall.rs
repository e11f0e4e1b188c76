//! What the health check has found: the reasons why dates of a job cannot proceed without a person.

use std::sync::Arc;

use crate::encoding::canonical::canonical;
use crate::id::{JobHandle, RunId};
use crate::job_spec::Values;
use crate::model::{DownstreamRequest, ParamsKey};
use crate::time::Timestamp;

/// One cause, and the dates of one job that it holds up.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stall {
    /// Pairs the notification with its resolution.
    pub id: u64,
    pub cause: StallCause,
    /// Oldest first. Empty if the cause concerns the job as a whole.
    pub dates: Vec<StalledDate>,
    /// The cause and its remedy.
    pub description: String,
    /// Set once no person is needed any more, until the dates have run.
    pub is_remedied: bool,
    /// Set if a user has dismissed a stall without dates. It stays quiet for as long as its cause lasts.
    pub is_dismissed: bool,
    /// The channels that this job has told.
    pub channels: Vec<String>,
}

canonical!(Stall { 1: id, 2: cause, 3: dates, 4: description, 5: is_remedied, 6: channels, 7: is_dismissed });

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct StalledDate {
    pub date: Timestamp,
    /// The unfinished run that is held up, if there is one.
    pub run: Option<RunId>,
    /// For a date without a run, the key of the values that its run would inherit. Otherwise that of the defaults.
    pub key: ParamsKey,
}

canonical!(StalledDate { 1: date, 2: run, 3: key });

impl StalledDate {
    /// Returns a date that has no run, and that would run with the default values.
    pub fn without_run(date: Timestamp) -> StalledDate {
        StalledDate { date, run: None, key: ParamsKey::DEFAULTS }
    }

    pub fn of_run(date: Timestamp, run: RunId) -> StalledDate {
        StalledDate { date, run: Some(run), key: ParamsKey::DEFAULTS }
    }
}

/// A date for which a job is due with one set of values, but has no run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpenDate {
    /// When the date became due.
    pub since: Timestamp,
    /// The values that its run would inherit, or `None` for the defaults.
    pub values: Option<Arc<Values>>,
    /// The request for its run, if that has come while the job was paused or stopped.
    pub held: Option<Arc<DownstreamRequest>>,
}

canonical!(OpenDate { 1: since, 2: values, 3: held since 2 });

/// The root of a stall, which all jobs that it holds up have in common.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct StallCause {
    /// The job that needs attention. It may have been deleted since.
    pub job: JobHandle,
    pub kind: StallKind,
    /// Tells causes of one kind apart: the key of the parameter values, or the fingerprint of a task's name.
    pub key: u128,
    /// The first of the job's times that lack a success. Zero unless the kind is `Missing` or `Failed`.
    pub first: Timestamp,
    /// The last of those times.
    pub last: Timestamp,
}

canonical!(StallCause { 1: job, 2: kind, 3: key, 4: first, 5: last });

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum StallKind {
    /// Times that something needs will get no run.
    Missing,
    /// Times that something needs have failed.
    Failed,
    /// No node, limit or semaphore can admit a run.
    Unplaceable,
    /// A run takes far longer than usual.
    Hung,
    /// The job's own policies keep cancelling its runs or skipping its times.
    Discarded,
    /// Nothing starts the job, although it has a schedule or other jobs follow it.
    Untriggered,
    /// The job's upstream jobs have no period in common.
    Unjoined,
}

canonical!(enum StallKind { 1: Missing, 2: Failed, 3: Unplaceable, 4: Hung, 5: Discarded, 6: Untriggered, 7: Unjoined });

impl Stall {
    pub fn needs_person(&self) -> bool {
        !self.is_remedied && !self.is_dismissed
    }
}

impl StallKind {
    /// Returns true if the cause is a lack of particular times. The others keep a job from running at all.
    pub fn is_about_times(self) -> bool {
        matches!(self, StallKind::Missing | StallKind::Failed)
    }
}
