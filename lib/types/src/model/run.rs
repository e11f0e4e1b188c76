//! Run records: state, cause, manual retries, the summary of a finished run, and the labels sent to agents.
//!
//! A run is one execution of a job, and has one *step* for each entry of the job's task list. It is `Waiting`
//! until it is admitted, then `Active`, and finally `Ended`. A manual retry reopens the same run. Eventually
//! a finished run is *compacted*: its records are deleted, and only a `RunSummary` remains.
//!
//! The *logical date* is the scheduled time that a run stands for, whenever it actually starts. A *batch* is
//! a backfill or a repair, which requests runs for many dates. These records are part of the replicated
//! state, and `canonical!` assigns the field numbers with which they are encoded and hashed.

use std::ops::Range;
use std::sync::Arc;

use crate::assignment::TenantKey;
use crate::encoding::canonical::canonical;
use crate::id::{
    JobHandle, NodeHandle, RequestId, RunHandle, RunId, SpecHandle, StepHandle, TaskHandle, TenantId,
};
use crate::job_spec::{NotificationTrigger, TaskRole, Values};
use crate::model::{TargetWindow, Tenant};
use crate::reason::EndReason;
use crate::time::Timestamp;

/// One execution of a job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Run {
    /// The run's user-facing ID.
    pub id: RunId,
    pub job: JobHandle,
    pub spec: SpecHandle,
    /// The version of the job.
    pub version: u64,
    pub cause: RunCause,
    /// The user who requested the run or its batch.
    pub started_by: Option<Arc<String>>,
    /// The scheduled time, or the time of the request for a manual run.
    pub logical_date: Timestamp,
    /// When the run is meant to start, if a business calendar has moved it, or the run that caused it, to another day.
    pub moved_to: Option<Arc<Timestamp>>,
    /// The IANA time zone in which the logical date is formatted, or `None` for UTC.
    pub timezone: Option<Arc<String>>,
    pub created: Timestamp,
    /// The first of the run's consecutive step handles, one per task in the spec.
    pub first_step: StepHandle,
    pub steps: u16,
    /// The number of steps that have not finished yet.
    pub steps_open: u16,
    pub state: RunState,
    /// Set once a summary has replaced the run, while its steps and tasks are being deleted.
    pub compacting: bool,
    /// The location of the run directory. `None` until a task that uses it is placed.
    pub files: Option<FileLocation>,
    /// The total size of the outputs of the run's tasks.
    pub output_bytes: u32,
    /// The sum of [`crate::model::Outputs::memory`] over the run's tasks, plus the memory of its control attempts and
    /// of its image records.
    pub output_memory: u64,
    /// Explicit parameter values. `None` if all parameters use their defaults.
    pub params: Option<Arc<Values>>,
    /// Set if an upstream job has since succeeded again for the same logical date.
    pub outdated: bool,
    /// The run's manual retries, or `None` if it was never retried.
    pub retries: Option<Arc<RunRetries>>,
    /// When the run last started. `None` if it has not started yet.
    pub started: Option<Timestamp>,
    /// The run that triggered this one. With several upstream jobs, it is the last to finish.
    pub upstream: Option<RunHandle>,
    /// Do not trigger downstream jobs.
    pub no_downstream: bool,
    /// Set if an upstream run was retried while this one was active. This run is then retried when it
    /// finishes.
    pub retry_pending: bool,
    /// The triggers on which channels were alerted about this run. Its success resolves these alerts.
    pub alerts: Option<Arc<Vec<NotificationTrigger>>>,
    /// The time window of data that the run materializes. `None` if the spec declares no inputs or outputs.
    pub target: Option<Arc<TargetWindow>>,
    /// The UID of the run's tasks and files. `None` if no UID was left in the configured range.
    pub user: Option<u32>,
    /// The run was started with `--force`, so it does not wait for upstream jobs. Until it is retried, it also
    /// ignores the job's concurrency limits.
    pub forced: bool,
    /// The run was submitted together with its spec. Other runs switch to the job's latest version while they
    /// wait to start.
    pub pinned: bool,
    /// The logical date is only the time at which a user or an event requested the run, or the one that caused it.
    /// That includes an exact time that the job's schedules do not have.
    pub ad_hoc: bool,
    /// The dates that the run depends on, if only the timetables can tell. `None` until the leader has computed them.
    pub interval: Option<Arc<Interval>>,
}

canonical!(Run {
    1: id,
    2: job,
    3: spec,
    4: version,
    5: cause,
    6: logical_date,
    7: created,
    8: first_step,
    9: steps,
    10: steps_open,
    11: state,
    12: compacting,
    13: files,
    14: output_bytes,
    15: params,
    16: outdated,
    17: started,
    18: upstream,
    19: no_downstream,
    20: retries,
    21: retry_pending,
    22: timezone,
    23: forced,
    24: pinned,
    25: interval,
    26: ad_hoc,
    27: moved_to,
    28: output_memory,
    29: target,
    30: started_by,
    31: user,
    32: alerts,
});

/// The times of its upstream jobs that a run needs, as the leader has found them in the timetables (`docs/design/schedules.md`).
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Interval {
    /// With `join: window`, the job's previous scheduled time, after which the run's period begins.
    pub from: Timestamp,
    /// The times of each upstream job, by position in `after`. Empty if the upstream jobs have no common period.
    /// Once the run has started, only the first and the last of each remain.
    pub times: Vec<Vec<Timestamp>>,
    /// Set if there were more than [`Interval::TIMES_MAX`] scheduled times, or if finding them was too expensive.
    pub overflowed: bool,
    /// For `depends_on_past`, the scheduled time before the logical date, if that date is itself a scheduled time.
    pub previous: Option<Timestamp>,
    /// The job's [`crate::model::Job::retimed`] when this was computed. Another value makes it outdated.
    pub retimed: Timestamp,
}

canonical!(Interval { 1: from, 2: times, 3: overflowed, 4: previous, 5: retimed });

impl Interval {
    /// The maximum number of scheduled times in an interval, summed over all upstream jobs.
    pub const TIMES_MAX: usize = 10_000;

    /// Returns the number of scheduled times, summed over all upstream jobs.
    pub fn count(&self) -> usize {
        self.times.iter().map(Vec::len).sum()
    }

    /// Returns the first time of each upstream job, or `fallback` for one that has none.
    pub fn first_times(&self, fallback: Timestamp) -> Vec<Timestamp> {
        self.times.iter().map(|times| times.first().copied().unwrap_or(fallback)).collect()
    }
}

/// The trigger that created a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunCause {
    /// A user started the run with this idempotency key.
    Manual(RequestId),
    /// The job's schedule fired. `generation` identifies the version of the schedule.
    Schedule {
        generation: u64,
    },
    /// An upstream run finished. The run inherits that run's root cause.
    After(RootCause),
    /// A `job` task of the parent run `run` requested the run, which inherits its root cause.
    Parent {
        run: RunId,
        root: RootCause,
    },
    /// `id` identifies the batch, and `round` distinguishes repeated runs for the same logical date.
    Backfill {
        id: u64,
        round: u32,
    },
    /// The inputs of the run's time window were materialized or rebuilt. `at` is unique across runs.
    Inputs {
        at: Timestamp,
    },
    Repair {
        id: u64,
        at: Timestamp,
    },
    /// Trigger events started the run. `at` is the unique timestamp of the first one.
    TriggerEvents {
        at: Timestamp,
    },
    /// The run is an instance of a service. `serial` counts all instances that the service has had.
    Instance {
        index: u32,
        serial: u64,
    },
}

canonical!(enum RunCause {
    1: Manual(key),
    2: Schedule { 1: generation },
    3: After(root),
    4: Backfill { 1: id, 2: round },
    5: Inputs { 1: at },
    6: Repair { 1: id, 2: at },
    7: TriggerEvents { 1: at },
    8: Parent { 1: run, 2: root },
    9: Instance { 1: index, 2: serial },
});

impl RunCause {
    pub fn root(self) -> RootCause {
        match self {
            RunCause::Manual(_) | RunCause::Instance { .. } => RootCause::Manual,
            RunCause::Schedule { .. } => RootCause::Schedule,
            RunCause::After(root) | RunCause::Parent { root, .. } => root,
            RunCause::Backfill { .. } => RootCause::Backfill,
            RunCause::Inputs { .. } => RootCause::Inputs,
            RunCause::Repair { .. } => RootCause::Repair,
            RunCause::TriggerEvents { .. } => RootCause::TriggerEvents,
        }
    }

    /// Returns the index of a service's instance.
    pub fn instance_index(self) -> Option<u32> {
        if let RunCause::Instance { index, .. } = self { Some(index) } else { None }
    }

    pub fn parent(self) -> Option<RunId> {
        if let RunCause::Parent { run, .. } = self { Some(run) } else { None }
    }

    /// Returns true if a user or a parent run asked for this very run, and chose its parameters.
    pub fn is_explicit(self) -> bool {
        matches!(self, RunCause::Manual(_) | RunCause::Parent { .. })
    }

    /// Returns the ID of the batch that requested the run directly.
    pub fn batch(self) -> Option<u64> {
        match self {
            RunCause::Backfill { id, .. } | RunCause::Repair { id, .. } => Some(id),
            RunCause::Manual(_)
            | RunCause::Schedule { .. }
            | RunCause::After(_)
            | RunCause::Parent { .. }
            | RunCause::Inputs { .. }
            | RunCause::Instance { .. }
            | RunCause::TriggerEvents { .. } => None,
        }
    }
}

/// What started the first run in a chain of upstream and downstream runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RootCause {
    Manual,
    Schedule,
    Backfill,
    Inputs,
    Repair,
    TriggerEvents,
}

canonical!(enum RootCause { 1: Manual, 2: Schedule, 3: Backfill, 4: Inputs, 5: Repair, 6: TriggerEvents });

impl RootCause {
    pub const ALL: [RootCause; 6] = [
        RootCause::Manual,
        RootCause::Schedule,
        RootCause::Backfill,
        RootCause::Inputs,
        RootCause::Repair,
        RootCause::TriggerEvents,
    ];

    /// Returns true for backfills and repairs. Their runs yield to all others, and have no deadline.
    pub fn is_batch(self) -> bool {
        matches!(self, RootCause::Backfill | RootCause::Repair)
    }

    /// Returns the name used in CLI output and JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            RootCause::Manual => "manual",
            RootCause::Schedule => "schedule",
            RootCause::Backfill => "backfill",
            RootCause::Inputs => "inputs",
            RootCause::Repair => "repair",
            RootCause::TriggerEvents => "events",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RunState {
    /// At least one task is pending or running.
    Active,
    /// The run is being cancelled on behalf of `by`. If `timed_out` is set, the cause is a timeout rather
    /// than a user, and the run counts as failed.
    Cancelling {
        by: String,
        timed_out: bool,
        /// Whether the `finally` tasks run. No other task does.
        runs_finally: bool,
    },
    Ended {
        reason: EndReason,
        at: Timestamp,
    },
    /// The run has not been admitted since it was created or retried, so none of its steps can run.
    Waiting(RunWait),
}

canonical!(enum RunState { 1: Active, 2: Cancelling { 1: by, 2: timed_out, 3: runs_finally }, 3: Ended { 1: reason, 2: at }, 4: Waiting(wait) });

/// The kind of change after which a waiting run is considered for admission again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunWait {
    /// Other runs of the job must finish, because it is at a concurrency limit, or permits must be released.
    Queued,
    /// The run's jitter delay ends at this time.
    Until(Timestamp),
    /// The leader must compute the run's [`Interval`].
    Interval,
    /// Upstream runs must succeed, or another run for the same logical date or of the same batch must finish.
    Runs,
    /// The run's job or batch must be resumed.
    Paused,
    /// The inputs of the run's time window must be up to date, and no other run may be writing those inputs
    /// or the window itself.
    Inputs,
}

canonical!(enum RunWait { 1: Queued, 2: Until(time), 3: Interval, 4: Runs, 5: Paused, 6: Inputs });

/// The location of a run directory or volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FileLocation {
    /// The files exist only on the given node.
    Node(NodeHandle),
    /// The files are accessible on every node that mounts the shared file system with this name.
    Shared(String),
}

canonical!(enum FileLocation { 1: Node(node), 2: Shared(name) });

/// The record that remains after a run is compacted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunSummary {
    pub job: JobHandle,
    /// The version of the job.
    pub version: u64,
    pub cause: RunCause,
    pub started_by: Option<Arc<String>>,
    pub logical_date: Timestamp,
    pub created: Timestamp,
    pub ended: Timestamp,
    pub reason: EndReason,
    /// The number of tasks in all steps.
    pub tasks: u64,
    /// The number of tasks that succeeded.
    pub succeeded: u64,
    /// The number of tasks that failed or were cancelled, without those that another failure kept from starting.
    pub failed: u64,
    /// The number of tasks that were skipped, in the steps that opened.
    pub skipped: u64,
    /// The number of tasks whose failure was tolerated.
    pub tolerated: u64,
}

canonical!(RunSummary {
    1: job,
    2: version,
    3: cause,
    4: logical_date,
    5: created,
    6: ended,
    7: reason,
    8: tasks,
    9: succeeded,
    10: skipped,
    11: tolerated,
    12: failed,
    13: started_by,
});

impl RunState {
    /// Returns whether tasks with this role may run in this state.
    pub fn allows(&self, role: TaskRole) -> bool {
        match self {
            RunState::Active => true,
            RunState::Cancelling { runs_finally, .. } => *runs_finally && role == TaskRole::Finally,
            RunState::Waiting(_) | RunState::Ended { .. } => false,
        }
    }

    /// Returns the end reason for the tasks of a run that is being cancelled, or `None` in any other state.
    pub fn cancel_reason(&self) -> Option<EndReason> {
        match self {
            RunState::Cancelling { timed_out: true, .. } => Some(EndReason::TimedOut),
            RunState::Cancelling { by, timed_out: false, .. } => {
                Some(EndReason::Cancelled(by.clone().into()))
            }
            RunState::Active | RunState::Waiting(_) | RunState::Ended { .. } => None,
        }
    }
}

impl Run {
    /// Returns when the run is meant to start, if that is not at its logical date.
    pub fn moved_start(&self) -> Option<Timestamp> {
        self.moved_to.as_deref().copied()
    }

    /// Returns the time from which the run counts as waiting for `queue_timeout`.
    pub fn queued_since(&self) -> Timestamp {
        self.moved_start().map_or(self.created, |start| start.max(self.created))
    }

    /// Returns true if the run's input has been replaced, unless it has failed, which matters more.
    pub fn is_stale(&self) -> bool {
        self.outdated && !matches!(&self.state, RunState::Ended { reason, .. } if !reason.is_success())
    }

    pub fn times_retried(&self) -> u32 {
        self.retries.as_ref().map_or(0, |retries| retries.count)
    }

    /// Returns the position of the setup step that a retry is repeating. All other steps wait for it.
    pub fn current_setup(&self) -> Option<u16> {
        self.retries.as_ref().filter(|retries| !retries.setup_failed)?.setup.first().copied()
    }

    /// Returns whether a step, whose task has this role, may run now.
    pub fn allows(&self, step: &super::Step, role: TaskRole) -> bool {
        // A service that a retry has brought up must keep running during the rest of the setup.
        self.state.allows(role)
            && self.current_setup().is_none_or(|setup| setup == step.position || step.was_ready)
    }

    /// Returns the name of the run directory on the nodes. It includes the tenant, so that the directory's
    /// owner is known even after the run's record has been deleted.
    pub fn dir_name(&self, tenant: &Tenant) -> String {
        let owner = TenantKey::of(tenant);
        match self.retries.as_ref().map_or(0, |retries| retries.new_dirs) {
            0 => format!("{owner}.{}", self.id),
            number => format!("{owner}.{}.{number}", self.id),
        }
    }

    /// The inverse of [`Run::dir_name`]. Returns `None` for any other name.
    pub fn id_of_dir(name: &str) -> Option<RunId> {
        let owner = TenantKey::of_entry(name)?;
        let rest = name.strip_prefix(&format!("{owner}."))?;

        let (text, number) = rest.split_once('.').unwrap_or((rest, "0"));
        let id: RunId = text.parse().ok()?;
        (number.parse::<u32>().is_ok() && id.to_string() == text).then_some(id)
    }

    /// Returns the rank of the run's tasks in the tenant's queue, given the job's `priority`. Lower ranks are
    /// placed first, and backfills and repairs come last.
    pub fn queue_rank(&self, priority: u8) -> u8 {
        if self.cause.root().is_batch() { u8::MAX } else { u8::MAX - 1 - priority }
    }

    /// Returns the root cause that downstream runs inherit. A retry is a user's action, whatever started the run
    /// originally.
    pub fn root_cause(&self) -> RootCause {
        let root = self.cause.root();
        if self.retries.is_some() && !root.is_batch() { RootCause::Manual } else { root }
    }

    /// Returns true if the run ignores its job's concurrency limits.
    pub fn is_forced_start(&self) -> bool {
        self.forced && self.retries.is_none()
    }

    /// Returns the handle of the step for the task at this position in the spec.
    pub fn step(&self, position: u16) -> StepHandle {
        StepHandle(self.first_step.0 + u64::from(position))
    }

    pub fn step_handles(&self) -> impl DoubleEndedIterator<Item = StepHandle> + use<> {
        (self.first_step.0..self.first_step.0 + u64::from(self.steps)).map(StepHandle)
    }
}

/// The manual retries of a run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunRetries {
    /// The number of retries. A finished run cannot change unless it is retried, which increments this count.
    pub count: u32,
    /// The time of the latest retry.
    pub at: Timestamp,
    /// The user who requested the latest retry.
    pub by: String,
    /// The number of times the run directory was replaced with a new one.
    pub new_dirs: u32,
    /// Whether the retry depends on files that earlier, non-retried tasks left in the run directory. If so,
    /// tasks that use the directory do not start on a node where it is missing.
    pub needs_dir: bool,
    /// Whether downstream runs are retried after this one.
    pub downstream: bool,
    /// Whether the retry of an upstream run caused the latest retry, rather than a request for this run.
    pub automatic: bool,
    /// The positions of the setup steps that the latest retry has yet to repeat, in ascending order.
    pub setup: Vec<u16>,
    /// Whether the first of them has failed, so that the retry cannot continue.
    pub setup_failed: bool,
    /// The results that retries have kept although they may be out of date, in ascending order.
    pub kept: Vec<KeptResult>,
}

canonical!(RunRetries {
    1: count,
    2: at,
    3: by,
    4: new_dirs,
    5: needs_dir,
    6: downstream,
    7: automatic,
    8: setup,
    9: setup_failed,
    10: kept
});

/// A step whose results are older than something that it may depend on (`docs/design/jobs.md#outdated-results`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeptResult {
    /// The step's position in the spec.
    pub position: u16,
    pub input: ChangedInput,
}

canonical!(KeptResult { 1: position, 2: input });

/// Something outside a task's definition that can affect its result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ChangedInput {
    /// The job's upload, or the task's Python packages.
    Files,
    /// The image behind a tag.
    Image,
    /// A job that the task runs, directly or through other jobs.
    ChildJob,
}

canonical!(enum ChangedInput { 1: Files, 2: Image, 3: ChildJob });

/// A manual override of a step's result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mark {
    pub by: String,
    /// The reason for the override.
    pub note: String,
    pub at: Timestamp,
}

canonical!(Mark { 1: by, 2: note, 3: at });

/// A manual override of the result of one task of an array.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ItemMark {
    pub index: u32,
    pub mark: Mark,
}

canonical!(ItemMark { 1: index, 2: mark });

/// The state that a step carries across retries of its run.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct StepRetries {
    /// The number of failed tasks that have yet to be requeued. A timer requeues them in later log entries.
    pub remaining: u32,
    /// The lowest array index at which a failed task may still be waiting to be requeued.
    pub from: u32,
    /// The sets of tasks that were replaced when the whole step was rerun, oldest first.
    pub previous: Vec<PreviousTasks>,
    /// The latest marks of single tasks that still stand, oldest first.
    pub item_marks: Vec<ItemMark>,
}

canonical!(StepRetries { 1: remaining, 2: from, 3: previous, 4: item_marks });

/// Tasks that were superseded by new ones with the same indexes. Their records and attempts are retained.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PreviousTasks {
    /// The handle of the task with index 0. The other tasks have consecutive handles.
    pub first: TaskHandle,
    /// The number of tasks that have a record. They are the tasks with the lowest indexes.
    pub opened: u32,
}

canonical!(PreviousTasks { 1: first, 2: opened });

impl PreviousTasks {
    /// Returns the handles of the tasks that have a record.
    pub fn handles(&self) -> Range<TaskHandle> {
        self.first..TaskHandle(self.first.0 + u64::from(self.opened))
    }

    /// Returns the handle of the task with this index, if it has a record.
    pub fn task(&self, index: u32) -> Option<TaskHandle> {
        (index < self.opened).then(|| TaskHandle(self.first.0 + u64::from(index)))
    }
}

/// Identifies an attempt in user-facing output, logs and metrics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Labels {
    pub tenant: String,
    pub tenant_id: TenantId,
    pub job: String,
    pub run: RunId,
    pub task: String,
    pub index: u32,
    /// The attempt number, starting at 1.
    pub number: u32,
}

canonical!(Labels { 1: tenant, 2: job, 3: run, 4: task, 5: index, 6: number, 7: tenant_id });

/// The data needed to recreate a run that is missing from a restored backup. The node stores it without
/// interpreting it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunOrigin {
    pub cause: RunCause,
    pub logical_date: Timestamp,
    /// The version of the job.
    pub version: u64,
    pub params: Values,
    pub no_downstream: bool,
    pub upstream: Option<RunId>,
    /// The number of tasks in the attempt's step.
    pub step_size: u32,
    /// The number of times the run had been retried.
    pub retries: u32,
    pub timezone: Option<Arc<String>>,
    pub ad_hoc: bool,
}

canonical!(RunOrigin {
    1: cause,
    2: logical_date,
    3: version,
    4: params,
    5: no_downstream,
    6: upstream,
    7: step_size,
    8: retries,
    9: timezone,
    10: ad_hoc
});
