//! The typed result of the explainer: why dates of a job wait, and what helps. `wording.rs` puts it into words.

use std::ops::Range;

use berth_state::runs::Need;
use berth_types::id::{DatasetHandle, JobHandle, RunHandle, RunId, TenantHandle};
use berth_types::job_spec::Values;
use berth_types::model::{StallCause, StallKind, StalledDate};
use berth_types::time::Timestamp;

use crate::backfill::Mode;

/// One cause that only a person can remove, and the dates of one job that it holds up.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Diagnosis {
    /// The job that is held up.
    pub job: JobHandle,
    /// Identifies the cause among all jobs that it holds up, and names the job that needs attention.
    pub root: StallCause,
    pub cause: Cause,
    /// Oldest first. Empty if the cause concerns the job as a whole.
    pub dates: Vec<StalledDate>,
    /// What removes the cause, in the order in which to do it.
    pub remedies: Vec<Remedy>,
    /// Ways to do without, each of which suffices.
    pub alternatives: Vec<Remedy>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Cause {
    /// Times of one job have failed, have no usable result or will get no run. Oldest first, and never empty.
    LackingTimes(Vec<Need>),
    /// Time windows of a dataset are missing or stale.
    LackingData { dataset: DatasetHandle, windows: Range<u32>, is_stale: bool },
    /// A run waits for the first link, each link for the next, and the last for the run.
    Deadlock { run: RunHandle, through: Vec<Link> },
    /// `depends_on_past` holds a run, and the job no longer knows whether the previous date has succeeded.
    ForgottenPast(RunHandle),
    /// Nothing can admit a run, or this task of it. Placement describes the obstacle.
    Unadmittable { run: RunHandle, task: Option<String>, obstacle: String },
    /// A task takes far longer than usual.
    Hung { run: RunHandle, task: String, since: Timestamp },
    /// The job's own policies cancel all of its runs.
    RunsCancelled,
    /// The catch-up policy skips all of the job's times.
    TimesMissed,
    /// The job's runs are skipped because its tenant is full.
    TenantFull,
    /// The upstream jobs have no period in common.
    Unjoined,
    /// The upstream job that is the root provides no results at all.
    IdleUpstream(Idleness),
    /// The leader cannot evaluate the job's schedule, for this reason.
    RejectedSchedule(String),
    /// A stall of a job that this one waits for, as it was recorded. That job's diagnosis has the remedies.
    Inherited { from: JobHandle, description: String },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Link {
    Run(RunHandle),
    Semaphore(String),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Idleness {
    NeverApplied,
    ScheduleRemoved,
    ScheduleEnded,
    Stopped,
    KeepsFailing,
}

/// Something that a person can do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Remedy {
    Resume(JobHandle),
    ResumeBatch(u64),
    Retry(RunId),
    /// Run a job for one time, with these values or else its defaults.
    Run {
        job: JobHandle,
        time: Timestamp,
        values: Option<Values>,
    },
    /// The same, regardless of what the run would wait for.
    ForceRun {
        job: JobHandle,
        time: Timestamp,
        values: Option<Values>,
    },
    /// Run a job's times in an inclusive range.
    Backfill {
        job: JobHandle,
        from: Timestamp,
        until: Timestamp,
        mode: Mode,
    },
    Repair {
        dataset: DatasetHandle,
        windows: Range<u32>,
    },
    RepairStale(DatasetHandle),
    SetPermits {
        tenant: TenantHandle,
        semaphore: String,
        permits: u64,
    },
    Cancel(Vec<RunId>),
    /// Give up on the dates of the stall with this ID.
    Dismiss {
        job: JobHandle,
        stall: u64,
    },
    /// A change for which there is no single command.
    Advice(Advice),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Advice {
    /// Cancel a manual run, and request it again with `--force`.
    StartWithForce,
    /// Replace a job's wait for its own earlier runs.
    UseDependsOnPast(JobHandle),
    RaiseConcurrency(JobHandle),
    RemoveDependency,
    AllowMoreTime,
    CatchUpLatest,
    MakeRoom,
    AlignSchedules,
    ApplyUpstream,
    RestoreSchedule,
    ExtendSchedule,
    CorrectSchedule(JobHandle),
    Inspect(JobHandle),
}

impl Diagnosis {
    /// Returns a diagnosis without dates or alternatives.
    pub(super) fn new(job: JobHandle, root: StallCause, cause: Cause, remedies: Vec<Remedy>) -> Diagnosis {
        Diagnosis { job, root, cause, dates: Vec::new(), remedies, alternatives: Vec::new() }
    }
}

/// Returns the root of a cause that is not about particular times of its job.
pub(super) fn root_at(job: JobHandle, kind: StallKind) -> StallCause {
    StallCause { job, kind, key: 0, first: Timestamp(0), last: Timestamp(0) }
}
