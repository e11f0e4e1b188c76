//! The tables that only `runs` writes, with the indexes and charges that follow from their records.
//!
//! In the `tables!` macro (`store/schema.rs`), each table begins with the permanent number under which
//! snapshots store it. The closures return what one record contributes, and are evaluated automatically on
//! every write:
//!
//! - `index` declares a secondary index, and `extend` adds entries to another table's index.
//! - `charge` counts the record toward its tenant's share of a resource, such as memory.
//!
//! The indexes under `joins` depend on more than one record, and the code updates them explicitly.
//!
//! A run of a job has a step for each entry of the spec's `tasks`, a step has a task for each array index,
//! and an attempt is one execution of a task. A finished run is eventually compacted, which leaves only a
//! summary.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::successes::SuccessKey;
use berth_types::id::TokenHash;
use berth_types::id::{
    AttemptHandle, ClassHandle, JobHandle, NodeHandle, ResourceHandle, RunHandle, RunId, SpecHandle,
    StepHandle, TaskHandle, TenantHandle,
};
use berth_types::model::{
    Attempt, AttemptImage, AttemptState, BlockedOn, ControlAttempt, ControlSubject, DoneTask, DueDate,
    FileLocation, ImagePins, Job, JobVersion, Ledger, OpenDate, Outcome, OutcomeSpan, Outputs, OwedRange,
    ParamsKey, Preemption, Progress, PublishedPort, RequestClass, Reservation, Run, RunState, RunSummary,
    RunWait, Semaphore, SpecRecord, Step, StepState, Task, TaskState, TenantDay, Usage, UsageCut, Volume,
    Window,
};
use berth_types::model::{KeptSuccess, RunValues, StepNodes};
use berth_types::time::Timestamp;
use imbl::{OrdMap, OrdSet};

use super::charges::SpecUsers;
use super::conditions::Pending;
use super::history::RunEnd;
use super::index::{NodeAllocation, QueueKey};
use super::outputs::ValueBlock;
use super::semaphores::SemaphoreIndex;
use crate::store::{ColdTable, Counter, HandleSet, HotTable, Memory, USAGE_WEEK_BYTES, tables};

tables! {
    owner: runs;

    3: classes: ColdTable<ClassHandle, RequestClass> {
        index pub classes: OrdMap<RequestClass, ClassHandle> = |&handle, class| Some((class.clone(), handle));
    },
    /// Specs referenced by a job or run.
    5: specs: HotTable<SpecHandle, SpecRecord> {
        /// Specs by content hash. Hashes may collide.
        index pub specs: OrdSet<(u128, SpecHandle)> = |&handle, spec| Some((spec.key, handle));
    },
    6: jobs: HotTable<JobHandle, Job> {
        index pub jobs: OrdMap<(TenantHandle, String), JobHandle> =
            |&handle, job| (!job.deleted).then(|| ((job.tenant, job.name.clone()), handle));
        /// All jobs by tenant, including the deleted ones that still have a record.
        index pub(crate) job_records: OrdSet<(TenantHandle, JobHandle)> = |&handle, job| Some((job.tenant, handle));
        /// The jobs that have stalls, keyed by the job that is their cause.
        index pub(crate) stalled_by: OrdSet<(JobHandle, JobHandle)> =
            |&handle, job| BTreeSet::from_iter(job.stalls().iter().map(|stall| (stall.cause.job, handle)));
        charge memory = |_, job| (!job.deleted).then(|| (job.tenant, job.memory()));
    },
    /// Whether each logical date ran or was skipped, by job and date.
    7: outcomes: ColdTable<(JobHandle, Timestamp), Outcome> {
        charge memory = |&(job, _), outcome, state| Some((state.job(job).tenant, outcome.memory()));
    },
    /// The outcomes of a date for other parameters than those of its entry in `outcomes`, which stands for the date.
    66: other_outcomes: ColdTable<((JobHandle, Timestamp), ParamsKey), Outcome> {
        /// Those that keep their date from being done, by whether they have succeeded and are only stale.
        index pub(crate) unsettled_outcomes: OrdSet<((JobHandle, Timestamp), bool, ParamsKey)> =
            |&(date, key), outcome| is_unsettled(outcome).then_some((date, outcome.succeeded, key));
        charge memory = |&((job, _), _), outcome, state| Some((state.job(job).tenant, outcome.memory()));
    },
    /// The dates and values for which a job is due but has no run, because an upstream run is lacking or there was no room.
    23: open_dates: ColdTable<((JobHandle, Timestamp), ParamsKey), OpenDate> {
        charge memory = |&((job, _), _), open, state| Some((state.job(job).tenant, open.memory()));
    },
    /// The older outcomes, by job and last date. No date is both here and in `outcomes`.
    82: outcome_spans: ColdTable<(JobHandle, Timestamp), OutcomeSpan> {
        index pub(crate) span_counts: Counter<JobHandle> = |&(job, _), _| Some((job, 1));
        charge memory = |&(job, _), span, state| Some((state.job(job).tenant, span.memory()));
    },
    83: ledgers: ColdTable<JobHandle, Ledger> {
        charge memory = |&job, ledger, state| Some((state.job(job).tenant, ledger.memory()));
    },
    /// The dates that jobs have inherited, by job and logical date.
    84: due_dates: ColdTable<(JobHandle, Timestamp), DueDate> {
        /// Those that became due after their logical date, by job, that time and logical date.
        index pub late_dates: OrdSet<(JobHandle, Timestamp, Timestamp)> =
            |&(job, date), record| (record.due > date).then_some((job, record.due, date));
        index pub(crate) due_date_counts: Counter<JobHandle> = |&(job, _), _| Some((job, 1));
        charge memory = |&(job, _), record, state| Some((state.job(job).tenant, record.memory()));
    },
    85: owed_ranges: ColdTable<JobHandle, OwedRange>,
    /// Runs that have not been compacted.
    8: runs: HotTable<RunHandle, Run> {
        /// Runs that have not been compacted.
        index pub run_ids: OrdMap<RunId, RunHandle> =
            |&handle, run| (!run.compacting).then_some((run.id, handle));
        /// The same runs as in `run_ids`, ordered by job and creation time. Handle order is not creation order,
        /// because a run that was recovered from the nodes after a restore has a higher handle than newer runs.
        index pub runs_of_job: OrdSet<(JobHandle, Timestamp, RunHandle)> =
            |&handle, run| (!run.compacting).then_some((run.job, run.created, handle));
        /// Finished runs that have not been compacted, by whether they failed and by their end.
        index pub(crate) finished_runs: OrdSet<(bool, Timestamp, RunHandle)> = |&handle, run|
            uncompacted_end(run).map(|end| (end.failed, end.at, handle));
        /// Runs that are being compacted, by job.
        index pub compacting_runs: OrdSet<(JobHandle, RunHandle)> =
            |&handle, run| run.compacting.then_some((run.job, handle));
        /// Unfinished runs, by job.
        index pub active_runs: OrdSet<(JobHandle, RunHandle)> =
            |&handle, run| is_unfinished(run).then_some((run.job, handle));
        /// Unfinished runs that have been admitted, by job and logical date.
        index pub(crate) running_runs: OrdSet<(JobHandle, Timestamp, RunHandle)> =
            |&handle, run| is_in_progress(run).then_some((run.job, run.logical_date, handle));
        /// Waiting runs whose interval the leader has yet to compute.
        index pub runs_without_interval: OrdSet<RunHandle> =
            |&handle, run| (run.state == RunState::Waiting(RunWait::Interval)).then_some(handle);
        /// Active runs with a node-local run directory, by node.
        index pub runs_on_node: OrdSet<(NodeHandle, RunHandle)> =
            |&handle, run| home_of(run).map(|node| (node, handle));
        /// Unfinished runs, by the window that they materialize.
        index pub(crate) runs_of_window: OrdSet<(Window, RunHandle)> = |&handle, run|
            pending_window(run).map(|window| (window, handle));
        /// UIDs allocated to runs that have not been compacted.
        index pub user_ids: OrdSet<u32> = |_, run| run.user;
    },
    /// Summaries of compacted runs.
    9: summaries: ColdTable<RunId, RunSummary> {
        /// Summaries of compacted runs, by job and run creation time.
        index pub summaries_of_job: OrdSet<(JobHandle, Timestamp, RunId)> =
            |&id, summary| Some((summary.job, summary.created, id));
        /// Summaries of all compacted runs, by run creation time.
        index pub summaries_by_age: OrdSet<(Timestamp, RunId)> = |&id, summary| Some((summary.created, id));
        charge summaries =
            |&id, summary, state| Some((state.owner_of_job(summary.job), (summary.created, id), 1));
    },
    10: steps: HotTable<StepHandle, Step> {
        /// Steps in the `Open` state, keyed by the handle of their first task.
        index pub open_steps: OrdMap<TaskHandle, StepHandle> = |&handle, step|
            (step.state == StepState::Open && step.size > 0).then_some((step.first_task, handle));
        /// Open steps that check postconditions on one particular node.
        index pub(crate) checks_on_node: OrdSet<(NodeHandle, StepHandle)> = |&handle, step|
            if step.state == StepState::Open { step.checked_node.map(|node| (node, handle)) } else { None };
        /// The conditions that the leader has yet to evaluate.
        index pub(crate) conditions: OrdSet<Pending> =
            |&handle, step, state| step.awaits_condition.then(|| Pending::new(&state.tables, handle, None));
    },
    /// Tasks that have been placed at least once, or that become ready one by one.
    11: tasks: HotTable<TaskHandle, Task> {
        /// Unfinished tasks that have a record.
        index pub open_tasks: HandleSet<TaskHandle> =
            |&handle, task| (!matches!(task.state, TaskState::Ended(_))).then_some(handle);
        /// Queued tasks that have a record.
        index pub ready_tasks: HandleSet<TaskHandle> =
            |&handle, task| matches!(task.state, TaskState::Ready).then_some(handle);
        extend conditions = |_, task, state|
            awaits_condition(task).then(|| Pending::new(&state.tables, task.step, Some(task.index)));
    },
    12: attempts: HotTable<AttemptHandle, Attempt> {
        /// Live attempts that are being stopped.
        index pub stopping: OrdSet<AttemptHandle> =
            |&handle, attempt| matches!(attempt.state, AttemptState::Stopping(_)).then_some(handle);
    },
    /// Task outputs, for use by downstream tasks.
    13: outputs: ColdTable<TaskHandle, Arc<Outputs>> {
        /// The number of values in each block of tasks, so that a mapped task finds its value without a scan.
        index pub(crate) value_counts: Counter<ValueBlock> =
            |&task, written| ValueBlock::counts(task, written);
        /// The tasks that count as succeeded, although their outputs are unknown.
        index pub(crate) unknown_outputs: OrdSet<TaskHandle> = |&task, written| written.unknown.then_some(task);
    },
    /// Resource usage of finished attempts, if known.
    17: usages: ColdTable<AttemptHandle, Usage>,
    20: reservations: ColdTable<StepHandle, Reservation>,
    /// Attempts that were preempted for another tenant.
    21: preemptions: ColdTable<AttemptHandle, Preemption>,
    /// Unmet guarantees and preemptions, keyed by days since the Unix epoch.
    22: tenant_days: ColdTable<(u64, TenantHandle), TenantDay>,
    /// What a tenant's finished attempts were allocated on each of seven days, in resource-milliseconds. It is keyed by
    /// weeks since the Unix epoch, and outlives the tenant.
    25: usage_weeks: ColdTable<(u64, (TenantHandle, ResourceHandle)), Arc<Vec<u128>>> {
        charge memory = |&(_, (tenant, _)), _| Some((tenant, USAGE_WEEK_BYTES));
    },
    /// The moves that have changed the ancestors of a tenant with usage, by their time.
    86: usage_cuts: ColdTable<(Timestamp, TenantHandle), UsageCut> {
        index pub(crate) usage_cuts_by_tenant: OrdSet<(TenantHandle, Timestamp)> = |&(at, tenant), _| Some((tenant, at));
        charge memory = |&(_, tenant), cut| Some((tenant, cut.memory()));
    },
    /// Compact records for the array tasks of finished runs. These tasks are no longer in `tasks`.
    28: done_tasks: HotTable<TaskHandle, DoneTask>,
    /// Persistent tenant directories that outlive runs, by name.
    29: volumes: ColdTable<(TenantHandle, String), Volume> {
        /// The volumes that are on only one node.
        index pub(crate) local_volumes: OrdSet<(NodeHandle, TenantHandle, String)> =
            |(tenant, name), volume| match volume.files {
                FileLocation::Node(node) => Some((node, *tenant, name.clone())),
                FileLocation::Shared(_) => None,
            };
        charge volumes = |&(tenant, _), _| Some((tenant, 1));
    },
    /// Node ports that are published for running containers.
    30: published: ColdTable<AttemptHandle, Arc<Vec<PublishedPort>>>,
    /// The stopping attempts that are to be killed without a grace period.
    32: killed: ColdTable<AttemptHandle, ()>,
    /// The last progress report of each finished attempt.
    31: progress: ColdTable<AttemptHandle, Arc<Progress>>,
    /// The versions that each job had before its current one, by number.
    43: job_versions: ColdTable<(JobHandle, u64), JobVersion> {
        charge memory = |&(job, _), version, state| Some((state.job(job).tenant, version.memory()));
    },
    60: semaphores: ColdTable<(TenantHandle, String), Semaphore> {
        charge memory = |&(tenant, _), semaphore| Some((tenant, semaphore.memory()));
    },
    /// The latest attempt of each control task that has started.
    61: control_attempts: ColdTable<TaskHandle, Arc<ControlAttempt>> {
        /// The live `wait_for_run` tasks, keyed by the job and the logical date that they wait for.
        index pub awaited_dates: OrdSet<(JobHandle, Timestamp, TaskHandle)> =
            |&task, attempt| awaited_date(attempt).map(|(job, date)| (job, date, task));
        /// The live `wait_for_run` tasks whose times the leader has to find again.
        index pub outdated_waits: OrdSet<TaskHandle> =
            |&task, attempt| is_outdated_wait(attempt).then_some(task);
        /// The live `job` task that waits for each child run.
        index pub(crate) parent_tasks: OrdMap<RunId, TaskHandle> =
            |&task, attempt| awaited_child(attempt).map(|child| (child, task));
    },
    /// The digests of the images that each run has used. They count toward [`Run::output_memory`].
    67: run_images: ColdTable<RunHandle, Arc<ImagePins>>,
    /// The image of each container attempt, also once its task has been compacted. It is charged in the same way.
    68: attempt_images: ColdTable<AttemptHandle, AttemptImage>,
    /// The open steps that have been stopped and are cancelling their remote jobs, with the time at which they give up.
    81: remote_cancels: ColdTable<StepHandle, Timestamp>,

    /// The values that runs have fixed. They count toward [`Run::output_memory`].
    89: run_values: ColdTable<RunHandle, Arc<RunValues>>,

    /// The successes of the jobs that use `previous`.
    90: successes: ColdTable<SuccessKey, KeptSuccess> {
        index pub(crate) successes_by_age: OrdSet<(JobHandle, bool, u64, SuccessKey)> =
            |&key, kept| Some((key.0.0, kept.is_latest, kept.recorded, key));
        index pub(crate) success_counts: Counter<(JobHandle, bool)> = |&((job, _), _), kept| Some(((job, kept.is_latest), 1));
        charge memory = |&((job, _), _), kept, state| Some((state.job(job).tenant, kept.memory()));
    },

    /// The nodes of the steps with `count: per_node`. They count toward [`Run::output_memory`].
    91: step_nodes: ColdTable<StepHandle, Arc<StepNodes>>,

    /// The tokens of the live attempts whose task has `api`.
    92: task_tokens: ColdTable<AttemptHandle, TokenHash> {
        index pub(crate) task_tokens: OrdMap<TokenHash, AttemptHandle> = |&attempt, &hash| Some((hash, attempt));
    },

    joins {
        /// Downstream jobs, keyed by upstream job name.
        pub downstream: OrdSet<(TenantHandle, String, JobHandle)>,
        /// The jobs that have had `after` since before feature level 2, and have no ledger yet.
        pub jobs_without_ledger: OrdSet<JobHandle>,
        /// The jobs whose tasks run or wait for another job, keyed by that job's name.
        pub callers: OrdSet<(TenantHandle, String, JobHandle)>,
        /// The jobs that are templates, and those that are instances, by tenant and name.
        pub(crate) templates: OrdSet<(TenantHandle, String)>,
        pub(crate) instances: OrdSet<(TenantHandle, String)>,
        /// The jobs whose current spec names each business calendar.
        pub(crate) calendar_users: OrdSet<(TenantHandle, String, JobHandle)>,
        /// The number of tasks in stored specs that have each class.
        pub(crate) class_users: OrdMap<ClassHandle, u64>,
        pub(crate) spec_users: OrdMap<(TenantHandle, SpecHandle), SpecUsers>,
        /// The number of a tenant's active specs that have a class.
        pub(crate) active_classes: OrdMap<(TenantHandle, ClassHandle), u64>,
        /// Runs in progress that have run-scoped services.
        pub(crate) runs_with_services: OrdSet<RunHandle>,
        /// Unfinished runs that have not been admitted, by job and logical date.
        pub(crate) waiting_runs: OrdSet<(JobHandle, Timestamp, RunHandle)>,
        /// The number of `waiting_runs` of each job that has any.
        pub(crate) waiting_counts: OrdMap<JobHandle, usize>,
        /// Runs that wait only for a concurrency limit, by job, whether a batch caused them, and logical date.
        pub(crate) queued_runs: OrdSet<(JobHandle, bool, Timestamp, RunHandle)>,
        /// Number of recorded outcomes, by job and whether their date precedes the job's retained history.
        pub(crate) outcomes_of_job: OrdMap<(JobHandle, bool), usize>,
        /// Number of records in `other_outcomes`, for the jobs that have any.
        pub(crate) other_outcomes_of_job: OrdMap<JobHandle, usize>,
        /// Steps with tasks awaiting placement, in each tenant's priority order.
        pub queue: OrdSet<QueueKey>,
        /// Like `queue`, for the steps whose control tasks the leader has yet to start. They are grouped by
        /// the name of the job that they run, which is empty for approvals and delays.
        pub control_queue: OrdSet<(TenantHandle, String, QueueKey)>,
        pub(crate) semaphores: SemaphoreIndex,
        /// Live attempts and their resources, by node. A node's attempts often change together, so grouping them
        /// reduces copy-on-write overhead.
        pub on_node: OrdMap<NodeHandle, Arc<NodeAllocation>>,
    }
}

fn is_unsettled(outcome: &Outcome) -> bool {
    !outcome.variant && (!outcome.succeeded || outcome.stale)
}

fn is_unfinished(run: &Run) -> bool {
    !matches!(run.state, RunState::Ended { .. })
}

fn is_in_progress(run: &Run) -> bool {
    matches!(run.state, RunState::Active | RunState::Cancelling { .. })
}

fn uncompacted_end(run: &Run) -> Option<RunEnd> {
    if run.compacting { None } else { RunEnd::of(run) }
}

/// Returns the node that holds the directory of an unfinished run.
fn home_of(run: &Run) -> Option<NodeHandle> {
    let Some(FileLocation::Node(node)) = run.files else { return None };
    is_unfinished(run).then_some(node)
}

/// Returns the window that an unfinished run materializes.
fn pending_window(run: &Run) -> Option<Window> {
    let target = run.target.as_ref()?;
    is_unfinished(run).then_some(target.window)
}

fn awaited_child(attempt: &ControlAttempt) -> Option<RunId> {
    if attempt.ended.is_some() { None } else { attempt.child() }
}

fn awaits_condition(task: &Task) -> bool {
    matches!(task.state, TaskState::Blocked(BlockedOn::Condition))
}

fn awaited_date(attempt: &ControlAttempt) -> Option<(JobHandle, Timestamp)> {
    let ControlSubject::Date { job, date, is_outdated: false, .. } = attempt.subject else { return None };
    attempt.ended.is_none().then_some((job, date))
}

fn is_outdated_wait(attempt: &ControlAttempt) -> bool {
    attempt.ended.is_none() && matches!(attempt.subject, ControlSubject::Date { is_outdated: true, .. })
}
