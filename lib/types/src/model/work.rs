//! The items of a tenant's work queue, in which a cascade of changes continues across log entries.

use std::sync::Arc;

use crate::encoding::canonical::canonical;
use crate::id::{DatasetHandle, JobHandle, RunHandle, RunId, StepHandle, TaskHandle, TenantHandle};
use crate::model::{ParamsKey, RevisionId, RootCause, Window};
use crate::time::Timestamp;

/// Follow-up work after a run, a job or a dataset window changes. A tenant's items are processed in variant order,
/// so runs are cancelled and downstream windows are marked as stale before any run is admitted, and waiting runs
/// start before a batch or a dataset requests new ones.
///
/// An item that covers many records carries the position at which it continues.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum WorkItem {
    /// Opens a step whose trigger rule is satisfied, or ends one whose rule can no longer be.
    Open(StepHandle),
    /// Decides whether a step's blocked tasks with indexes in `from..until` may run.
    Release { step: StepHandle, from: u32, until: u32 },
    /// Cancels those of a job's runs in `from..until` to which `cause` applies.
    CancelRuns { job: JobHandle, from: RunHandle, until: RunHandle, cause: CancelCause },
    /// Passes a child run's result on to its `job` task, or the task's stop request on to the child run.
    SyncChild(TaskHandle),
    /// Passes on to a job that an edit at the time `at` has changed the timetable of one of its upstream jobs.
    Retime { job: JobHandle, at: Timestamp },
    /// Makes the runs stale that have read a result which no longer holds, beginning with the downstream job `from`.
    /// `had_succeeded` is set if the whole run is known to have succeeded before.
    Withdraw { result: OutcomeRef, had_succeeded: bool, from: JobHandle },
    /// Continues to pass a result on to the downstream jobs, with the job `from`.
    Follow { result: Followed, from: JobHandle },
    /// Matches the run `upstream` with those of the other upstream jobs of `job`. If its success `is_new`, the existing
    /// runs of `job` become outdated, so this precedes the requests that create further ones.
    Join { upstream: RunHandle, job: JobHandle, logical_date: Timestamp, ad_hoc: bool, is_new: bool },
    /// Checks the `wait_for_run` tasks that wait for a job, from the task `from` for `date` up to and including the
    /// date `until`.
    CheckWaiters { job: JobHandle, date: Timestamp, from: TaskHandle, until: Timestamp },
    /// Skips a logical date in the downstream jobs of a job that had no run for it.
    SkipDownstream { logical_date: Timestamp, job: JobHandle },
    /// Creates a run that an upstream run's result has triggered.
    Request(Arc<DownstreamRequest>),
    /// Retries a finished run because its upstream run was retried.
    Retry(RunHandle),
    /// Discards the next scheduled times of the jobs that use a changed calendar, beginning with the job `from`.
    Reschedule { tenant: TenantHandle, calendar: Arc<String>, from: JobHandle },
    /// Reconciles the instances of a template, or of a deleted one, beginning with the child tenant `from`.
    SyncTemplate { tenant: TenantHandle, name: Arc<String>, from: TenantHandle },
    /// Creates a run for a job's due trigger events.
    EventQueue(JobHandle),
    /// Acts on a change of the variables or connections that a tenant's children inherit, beginning with the child `from`.
    PassDown { tenant: TenantHandle, from: TenantHandle },
    /// Fails the tasks of a step with `count: per_node` whose nodes can no longer run them.
    CheckNodes(StepHandle),
    /// Links a dataset's inputs to their current producers.
    Link(DatasetHandle),
    /// Marks the windows downstream of `window` as stale, beginning with the reader `from`.
    MarkReaders { window: Window, from: RevisionId },
    /// Rechecks the downstream time windows that read `window`, beginning with the reader `from`. If `starts` is
    /// set, downstream windows that were never materialized are started too.
    Wake { window: Window, starts: bool, from: RevisionId },
    /// Queues a `Check` for each pending window of a dataset, and a `Start` for each that is rebuilt when stale.
    /// `until` is exclusive.
    Recheck { from: Window, until: u32 },
    /// Queues an `Admit` for a job's waiting runs, from the run `from` with the logical date `date` up to and
    /// including the date `until`.
    WakeRuns { job: JobHandle, date: Timestamp, from: RunHandle, until: Timestamp },
    /// Resumes the runs and repairs that are waiting to materialize the window.
    Check(Window),
    /// Acts on those of a run's services that have become ready, have failed or are no longer used.
    SyncServices(RunHandle),
    /// Starts and stops the instances of a service.
    Reconcile(JobHandle),
    /// Decides again whether a waiting run may start.
    Admit(RunHandle),
    /// Offers a semaphore's free permits to the runs that are queued for it, from the queue rank and run in `from`.
    OfferPermits { tenant: TenantHandle, semaphore: Arc<String>, from: (u8, RunHandle) },
    /// Starts the next of a job's queued runs, if the job's concurrency limits allow it.
    Dispatch(JobHandle),
    /// Requests a batch's next run, or finishes the batch.
    Batch(u64),
    /// Creates a run for the window if its job is configured to do so.
    Start(Window),
    /// Starts a run for the first time window in a dataset's queue.
    StartQueued(DatasetHandle),
    /// Reconciles a tenant's instances with its parent's templates, for the job names that sort after `after`.
    SyncTenant { tenant: TenantHandle, after: Arc<String> },
}

canonical!(enum WorkItem {
    1: MarkReaders { 1: window, 2: from },
    2: Wake { 1: window, 2: starts, 3: from },
    3: Check(window),
    4: Batch(id),
    5: Start(window),
    6: EventQueue(job),
    7: StartQueued(dataset),
    8: Admit(run),
    9: Dispatch(job),
    10: Open(step),
    11: CancelRuns { 1: job, 2: from, 3: until, 4: cause },
    12: SkipDownstream { 1: logical_date, 2: job },
    13: Request(request),
    14: Retry(run),
    15: Link(dataset),
    16: Recheck { 1: from, 2: until },
    17: WakeRuns { 1: job, 2: date, 3: from, 4: until },
    18: Join { 1: upstream, 2: job, 3: logical_date, 4: ad_hoc, 5: is_new },
    19: Release { 1: step, 2: from, 3: until },
    20: SyncChild(task),
    21: OfferPermits { 1: tenant, 2: semaphore, 3: from },
    22: CheckWaiters { 1: job, 2: date, 3: from, 4: until },
    23: Reschedule { 1: tenant, 2: calendar, 3: from },
    24: SyncTemplate { 1: tenant, 2: name, 3: from },
    25: SyncTenant { 1: tenant, 2: after },
    26: SyncServices(run),
    27: Reconcile(job),
    28: Retime { 1: job, 2: at },
    29: Withdraw { 1: result, 2: had_succeeded, 3: from } since 2,
    30: Follow { 1: result, 2: from } since 2,
    31: PassDown { 1: tenant, 2: from } since 2,
    32: CheckNodes(step) since 2,
});

impl WorkItem {
    /// The item that sorts before all others.
    pub const FIRST: WorkItem = WorkItem::Open(StepHandle(0));

    /// Returns true if the item creates a run or an outcome. All other items refer to existing records, whose limits
    /// also bound the number of items.
    pub fn creates_records(&self) -> bool {
        matches!(
            self,
            WorkItem::Join { .. }
                | WorkItem::Request(_)
                | WorkItem::SkipDownstream { .. }
                | WorkItem::Start(_)
        )
    }
}

/// A work item that waits on a timer, because no change announces when it can go on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PostponedWork {
    /// See [`WorkItem::Batch`].
    Batch(u64),
    /// See [`WorkItem::StartQueued`].
    StartQueued(DatasetHandle),
    /// See [`WorkItem::Dispatch`].
    Dispatch(JobHandle),
    /// See [`WorkItem::Admit`].
    Admit(RunHandle),
    /// See [`WorkItem::CheckNodes`].
    CheckNodes(StepHandle),
}

canonical!(enum PostponedWork { 1: Batch(id), 2: StartQueued(dataset), 3: Dispatch(job), 4: Admit(run), 5: CheckNodes(step) since 2 });

impl From<PostponedWork> for WorkItem {
    fn from(work: PostponedWork) -> WorkItem {
        match work {
            PostponedWork::Dispatch(job) => WorkItem::Dispatch(job),
            PostponedWork::Admit(run) => WorkItem::Admit(run),
            PostponedWork::CheckNodes(step) => WorkItem::CheckNodes(step),
            PostponedWork::Batch(id) => WorkItem::Batch(id),
            PostponedWork::StartQueued(dataset) => WorkItem::StartQueued(dataset),
        }
    }
}

/// A result that the downstream jobs of its job react to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Followed {
    Run(RunHandle),
    Step(StepHandle),
    /// The job has had no run for this date.
    Skip {
        job: JobHandle,
        date: Timestamp,
    },
}

canonical!(enum Followed { 1: Run(run), 2: Step(step), 3: Skip { 1: job, 2: date } });

/// Why several runs of a job are cancelled, which also determines the runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum CancelCause {
    /// This run replaces those that are in progress or queued (`overlap: cancel_other`).
    NewerRun(RunHandle),
    /// The backfill with this ID was cancelled.
    Backfill(u64),
    /// The repair with this ID was cancelled.
    Repair(u64),
}

canonical!(enum CancelCause { 1: NewerRun(run), 2: Backfill(id), 3: Repair(id) });

/// A request for a run of a downstream job. It copies what it can, because the upstream run may be retried or
/// compacted while the request is queued.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct DownstreamRequest {
    pub upstream: RunHandle,
    pub job: JobHandle,
    /// The ID of the new run.
    pub id: RunId,
    pub root: RootCause,
    pub logical_date: Timestamp,
    /// The time zone of the upstream run, or `None` for UTC.
    pub timezone: Option<Arc<String>>,
    /// False if the run takes the time zone of the nearest upstream schedule instead.
    pub inherits_timezone: bool,
    /// True if the upstream run has values for the job's parameters. They are too large to copy into each request.
    pub inherits_params: bool,
    /// The outcomes of the job's other upstream jobs that supply further values.
    pub partners: Vec<OutcomeRef>,
    /// Whether `logical_date` is ad hoc.
    pub ad_hoc: bool,
}

canonical!(DownstreamRequest {
    1: upstream,
    2: job,
    3: id,
    4: root,
    5: logical_date,
    6: timezone,
    7: inherits_timezone,
    8: inherits_params,
    9: partners,
    10: ad_hoc
});

/// Names the outcome of a job for one date and one set of values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct OutcomeRef {
    pub job: JobHandle,
    pub date: Timestamp,
    pub key: ParamsKey,
}

canonical!(OutcomeRef { 1: job, 2: date, 3: key });
