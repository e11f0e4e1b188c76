//! The run lifecycle: requests, `CancelRun` and completion. The submodules handle steps, conditions, parameters,
//! stopping, timeouts and user IDs.
//!
//! A run's ID is a hash of its cause, so a repeated request never creates a second run.
//!
//! A run is one execution of a job. Its cause is what requested it, such as a user, a schedule or an upstream
//! job, and its logical date is the scheduled time that it stands for. `request_run` creates it in the
//! waiting state, with one step for each entry of the spec's `tasks`, and admission decides when it starts.
//! When its last step has finished, `end_run` records the result as the outcome of its date and wakes
//! whatever waits for it. A cancelled run ends the same way, once its steps have stopped.

pub(super) mod flow;
pub(super) mod kill;
pub(super) mod params;
pub(super) mod step;
pub(super) mod stop;
pub(super) mod timeout;
pub(super) mod user;

use std::sync::Arc;

use super::successes::record_success;
use super::values::fix_variables;
use berth_types::command::event::StateEvent;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::id::{JobHandle, RunHandle, RunId, SpecHandle, StepHandle, TaskHandle};
use berth_types::job_spec::{JobSpec, Values};
use berth_types::model::{ChildStop, Run, RunCause, RunState, RunWait, Step, StepState, TaskState, WorkItem};
use berth_types::reason::{EndReason, SkipReason};
use berth_types::time::{Millis, Timestamp};

use self::step::{fail_unopened, fail_waiting_step};
use self::stop::{Termination, outcome_of, terminate_run};
use self::timeout::{arm_queue_timeout, disarm_timeouts};
use self::user::allocate_user_id;
use super::admission::admit::{admit, set_run_state, wake_siblings, wake_successors};
use super::admission::{WAITING_MAX, has_too_many_waiting};
use super::charges::check_room_for_run_of;
use super::control::lifecycle::{may_stop_control_task, stop_control_task};
use super::outcomes::record::{is_outcome, record_run, record_skip, record_waiting_run};
use super::outcomes::{Timezone, timezone_of};
use super::retention::schedule_array_compaction;
use super::semaphores::commands::offer_permits_later;
use super::specs::retain_spec;
use super::tables;
use super::task::{end_task, may_stop, stop_attempt};
use super::templates::check_runnable;
use crate::store::Change;
use crate::{State, hooks};

/// A request for a run. Every cause submits one to `request_run`.
pub(crate) struct RunRequest {
    pub(crate) cause: RunCause,
    /// The user who requested the run directly.
    pub(crate) started_by: Option<String>,
    pub(crate) logical_date: Timestamp,
    /// See [`Run::ad_hoc`].
    pub(crate) ad_hoc: bool,
    pub(crate) timezone: Timezone,
    pub(crate) params: Values,
    /// The upstream run that triggered this one.
    pub(crate) upstream: Option<RunHandle>,
    /// True if the run must not trigger downstream jobs.
    pub(crate) no_downstream: bool,
    /// See [`Run::forced`].
    pub(crate) forced: bool,
    /// See [`Run::pinned`].
    pub(crate) pinned: bool,
    /// See [`Run::moved_to`].
    pub(crate) moved_to: Option<Timestamp>,
    /// When the run may start, if jitter or a business calendar delays it.
    pub(crate) not_before: Option<Timestamp>,
}

impl RunRequest {
    /// Returns a request with default parameter values and no options.
    pub(crate) fn new(cause: RunCause, logical_date: Timestamp) -> RunRequest {
        RunRequest {
            cause,
            started_by: None,
            logical_date,
            ad_hoc: false,
            timezone: Timezone::OfSource,
            params: Values::new(),
            upstream: None,
            no_downstream: false,
            forced: false,
            pinned: false,
            moved_to: None,
            not_before: None,
        }
    }
}

/// Checks that a job may have another run: it can run at all, it is below its limit of waiting runs, and its
/// tenant is within its share.
pub(crate) fn check_run_capacity(cx: &Change<'_>, job: JobHandle) -> Result<(), Rejection> {
    check_runnable(cx.state, job)?;
    check_waiting_runs(cx, job)?;
    check_room_for_run_of(cx.state, job)
}

pub(super) fn check_waiting_runs(cx: &Change<'_>, job: JobHandle) -> Result<(), Rejection> {
    if has_too_many_waiting(cx.state, job) {
        return Err(Rejection::Full { what: "waiting runs per job".into(), limit: WAITING_MAX as u64 });
    }
    Ok(())
}

/// Returns a request for `logical_date`, or an ad hoc request for the present if that is `None`.
pub(crate) fn dated_request(
    cx: &mut Change<'_>,
    job: JobHandle,
    cause: RunCause,
    logical_date: Option<Timestamp>,
) -> RunRequest {
    if let Some(date) = logical_date {
        return RunRequest::new(cause, date);
    }

    // Downstream jobs run once per logical date, so an ad hoc date must differ from every other one, and from
    // scheduled times, which are whole seconds.
    let mut date = cx.now;
    if cx.state.downstream_of(job).next().is_some() {
        let unused = date.max(cx.state.tables.header.ad_hoc_date + Millis(1));
        let is_whole_second = unused.0.is_multiple_of(1000);
        date = if is_whole_second { unused + Millis(1) } else { unused };
        cx.state.tables.header.ad_hoc_date = date;
    }

    RunRequest { ad_hoc: true, ..RunRequest::new(cause, date) }
}

/// Creates a run of a job's current version, submits it to admission, and returns its ID. Does nothing if a
/// run or summary with that ID already exists.
pub(crate) fn request_run(cx: &mut Change<'_>, job: JobHandle, request: RunRequest) -> RunId {
    let id = run_id(cx.state, job, request.cause, request.logical_date);
    request_run_with_id(cx, id, job, request);
    id
}

/// Like `request_run`, for a run whose ID is already known.
pub(crate) fn request_run_with_id(cx: &mut Change<'_>, id: RunId, job: JobHandle, request: RunRequest) {
    let record = cx.state.job(job);
    let Some(handle) = create_run(cx, id, job, record.spec, record.version, request) else { return };

    admit(cx, handle);
    if let RunState::Waiting(_) = cx.state.run(handle).state {
        record_waiting_run(cx, handle);
    }
}

/// Creates a waiting run, which the caller must admit or start. Returns `None` if the ID is taken.
pub(crate) fn create_run(
    cx: &mut Change<'_>,
    id: RunId,
    job: JobHandle,
    spec: SpecHandle,
    version: u64,
    request: RunRequest,
) -> Option<RunHandle> {
    if cx.state.has_run(id) {
        return None;
    }

    let RunRequest { cause, logical_date, params, upstream, no_downstream, forced, pinned, .. } = request;
    retain_spec(cx.state, spec);
    let tasks = Arc::clone(cx.state.spec(spec));
    let target = hooks::target_window_for(cx, job, spec, None, logical_date);
    let user = allocate_user_id(cx);

    let handle = RunHandle(cx.state.tables.header.next.run);
    cx.state.tables.header.next.run += 1;
    let (first_step, steps) = create_steps(cx, handle, &tasks);

    let batch_owner = || Some(cx.state.tables.batches().get(&cause.batch()?)?.by.clone());
    let run = Run {
        id,
        job,
        spec,
        version,
        cause,
        started_by: request.started_by.or_else(batch_owner).map(Arc::new),
        logical_date,
        moved_to: request.moved_to.map(Arc::new),
        timezone: timezone_for(cx, job, logical_date, request.timezone),
        created: cx.now,
        first_step,
        steps,
        steps_open: steps,
        state: RunState::Waiting(request.not_before.map_or(RunWait::Queued, RunWait::Until)),
        compacting: false,
        files: None,
        output_bytes: 0,
        output_memory: 0,
        params: (!params.is_empty()).then(|| Arc::new(params)),
        outdated: false,
        retries: None,
        started: None,
        upstream,
        no_downstream,
        retry_pending: false,
        alerts: None,
        target: target.map(Arc::new),
        user,
        forced,
        pinned,
        ad_hoc: request.ad_hoc,
        interval: None,
    };

    tables::runs::insert(cx.state, handle, run);
    cx.state.index.charge_run(&cx.state.tables, handle);
    cx.emit(StateEvent::RunCreated { run: handle, id });
    fix_variables(cx, handle);

    arm_queue_timeout(cx, handle);
    hooks::arm_deadline(cx, handle);
    Some(handle)
}

/// Makes a change that affects what a run is charged: whether it has finished, its spec or its steps.
pub(super) fn recharge_run(cx: &mut Change<'_>, handle: RunHandle, change: impl FnOnce(&mut Change<'_>)) {
    cx.state.index.refund_run(&cx.state.tables, handle);
    change(cx);
    cx.state.index.charge_run(&cx.state.tables, handle);
}

/// Creates a step for each task of a spec. Returns the first handle and the number of steps.
pub(super) fn create_steps(cx: &mut Change<'_>, run: RunHandle, spec: &JobSpec) -> (StepHandle, u16) {
    let count = |tasks: usize| u16::try_from(tasks).expect("a spec has at most 5,000 tasks");
    let first = cx.state.tables.header.next.step;
    cx.state.tables.header.next.step += spec.tasks.len() as u64;
    cx.spend_saturating(spec.tasks.len());

    for (position, task) in (0u16..).zip(&spec.tasks) {
        let step = Step::new(run, position, count(task.after.len()));
        tables::steps::insert(cx.state, StepHandle(first + u64::from(position)), step);
    }
    (StepHandle(first), count(spec.tasks.len()))
}

pub(super) fn timezone_for(
    cx: &mut Change<'_>,
    job: JobHandle,
    date: Timestamp,
    fallback: Timezone,
) -> Option<Arc<String>> {
    let mut reads = 0;
    let timezone = timezone_of(cx.state, job, date, fallback, &mut reads);
    cx.spend_on_reads(reads);
    timezone
}

/// Charges for a scan of a run's steps.
pub(crate) fn spend_on_steps(cx: &mut Change<'_>, run: RunHandle) {
    cx.spend_on_reads(cx.state.tables.runs().get(run).map_or(0, |run| run.steps.into()));
}

pub(crate) fn cancel_run_with_id(
    cx: &mut Change<'_>,
    id: RunId,
    skip_finally: bool,
) -> Result<Reply, Rejection> {
    match cx.state.run_with_id(id) {
        Some(run) => {
            hooks::check_cancellable(cx, cx.state.run(run))?;
            terminate_run(cx, run, &cx.actor.clone(), Termination::Cancel { skip_finally });
        }
        None if cx.state.tables.summaries().get(&id).is_some() => {}
        None => return Err(Rejection::UnknownRun(id)),
    }
    Ok(Reply::Done)
}

/// Cancels a run on behalf of `by`: ends its waiting tasks, stops its live ones, and then runs its
/// `finally` tasks if it had started. Does nothing if the run is already cancelled or finished.
pub(crate) fn cancel_run(cx: &mut Change<'_>, handle: RunHandle, by: &str) {
    terminate_run(cx, handle, by, Termination::Cancel { skip_finally: false });
}

/// Ends the waiting tasks of a step and stops the live ones. Returns false if the Raft log entry's budget
/// ran out first.
pub(crate) fn sweep_step(cx: &mut Change<'_>, handle: StepHandle, reason: &EndReason) -> bool {
    // Ending the last step may delete the run's record, so check that the step still exists.
    let Some(step) = cx.state.tables.steps().get(handle).cloned() else { return true };
    match step.state {
        StepState::Succeeded | StepState::Failed | StepState::Skipped => return true,
        StepState::Waiting => {
            fail_waiting_step(cx, handle, reason.clone());
            return cx.try_spend();
        }
        StepState::Open => {}
    }

    // The end of the last task can requeue others to cancel their remote jobs, and those must stay.
    let was_cancelling = cx.state.cancels_remote_jobs(&step);
    let has_requeued = |cx: &Change<'_>| !was_cancelling && cx.state.cancels_remote_jobs(&step);

    // Iterate lazily, to avoid visiting tasks that are beyond this Raft log entry's work budget.
    let mut from = step.task(0);
    while let Some(task) = cx.state.index.next_open_task(&step, from) {
        from = TaskHandle(task.0 + 1);
        match cx.state.task(task).state {
            TaskState::Blocked(_) | TaskState::Ready | TaskState::Backoff { .. } => {
                if !cx.try_spend() {
                    return false;
                }
                end_task(cx, task, reason.clone());
                if has_requeued(cx) {
                    return true;
                }
            }

            // A live task without an attempt is a control task, such as an approval or a child run.
            TaskState::Live if cx.state.task(task).latest_attempt().is_none() => {
                let skips_finally =
                    matches!(cx.state.run(step.run).state, RunState::Cancelling { runs_finally: false, .. });
                let how = if skips_finally { ChildStop::SkipFinally } else { ChildStop::Cancel };
                if may_stop_control_task(cx, task, how) {
                    if !cx.try_spend() {
                        return false;
                    }
                    stop_control_task(cx, task, reason.clone(), how);
                }
            }
            TaskState::Live => {
                let attempt = cx.state.task(task).latest;
                if may_stop(cx, attempt) {
                    if !cx.try_spend() {
                        return false;
                    }
                    stop_attempt(cx, attempt, reason.clone());
                }
            }
            TaskState::Ended(_) => {}
        }
    }

    fail_unopened(cx, handle, reason);
    true
}

/// Finishes a run after all of its steps have finished.
fn end_run(cx: &mut Change<'_>, handle: RunHandle) {
    // The outcome, the timeouts, the window and the history each scan the steps.
    cx.spend_on_reads(4 * usize::from(cx.state.run(handle).steps));

    let run = cx.state.run(handle);
    let job = run.job;
    let id = run.id;
    let logical_date = run.logical_date;
    let reason = outcome_of(cx.state, run, run.step_handles(), cx.now);

    let at = cx.now;
    recharge_run(cx, handle, |cx| {
        set_run_state(cx, handle, RunState::Ended { reason: reason.clone(), at });
    });
    disarm_timeouts(cx, handle);
    cx.emit(StateEvent::RunEnded { run: handle, id });
    hooks::run_ended(cx, handle, &reason);

    // A run that is an instance of a service has no result that anything could depend on.
    if cx.state.run(handle).cause.instance_index().is_some() {
        return;
    }

    record_date_result(cx, handle, job, logical_date, &reason);
    record_success(cx, handle);

    // Wake whatever has been waiting for this run.
    wake_siblings(cx, handle);
    wake_successors(cx, job, logical_date);
    if let Some(&task) = cx.state.index.parent_tasks().get(&id) {
        cx.enqueue_work(WorkItem::SyncChild(task));
    }
    let released = cx.state.spec(cx.state.run(handle).spec).semaphores.clone();
    offer_permits_later(cx, cx.state.job(job).tenant, released.into_keys());
    hooks::outcome_recorded(cx, handle, &reason);

    schedule_array_compaction(cx, handle);
    if cx.state.tables.runs().get(handle).is_some_and(|run| run.retry_pending) {
        cx.enqueue_work(WorkItem::Retry(handle));
    }
}

/// Records what has become of a finished run's logical date.
fn record_date_result(
    cx: &mut Change<'_>,
    handle: RunHandle,
    job: JobHandle,
    logical_date: Timestamp,
    reason: &EndReason,
) {
    match *reason {
        EndReason::Succeeded => record_run(cx, handle, true),
        // The run was redundant. If it became the date's outcome while it waited, record the date as
        // successful.
        EndReason::Skipped(SkipReason::AlreadySucceeded) if is_outcome(cx, handle) => {
            record_run(cx, handle, true)
        }
        EndReason::Skipped(SkipReason::AlreadySucceeded) => {}
        // Neither a skip nor a failure replaces the outcome of another run.
        EndReason::Skipped(reason)
            if is_outcome(cx, handle) || cx.state.outcome(job, logical_date).is_none() =>
        {
            record_skip(cx, job, logical_date, reason, 1);
        }
        _ if is_outcome(cx, handle) => record_run(cx, handle, false),
        _ => {}
    }
}

/// Derives a run ID from the tenant's identity, the job, and the idempotency key or logical date.
pub(crate) fn run_id(state: &State, job: JobHandle, cause: RunCause, logical_date: Timestamp) -> RunId {
    let record = state.job(job);
    let mut hash = blake3::Hasher::new();
    hash.update(&state.tenant(record.tenant).id.0.to_le_bytes());
    hash.update(&(record.name.len() as u64).to_le_bytes());
    hash.update(record.name.as_bytes());

    match cause {
        // A manual run is identified by its idempotency key alone, so a repeated request maps to the same
        // run.
        RunCause::Manual(key) => hash.update(b"manual").update(&key.0.to_le_bytes()),
        RunCause::Schedule { .. } => hash.update(b"schedule").update(&logical_date.0.to_le_bytes()),
        // The caller combines this with the task that starts the run.
        RunCause::Parent { run, .. } => hash.update(b"parent").update(&run.0.to_le_bytes()),
        // Include the handle, because the job may reuse the name of a deleted job.
        RunCause::After(_) => {
            hash.update(b"after").update(&job.0.to_le_bytes()).update(&logical_date.0.to_le_bytes())
        }
        RunCause::Inputs { at } | RunCause::Repair { at, .. } | RunCause::TriggerEvents { at } => {
            hash.update(b"data").update(&at.0.to_le_bytes())
        }
        // A restored cluster repeats serial numbers, and a service may reuse the name of a deleted one.
        RunCause::Instance { serial, .. } => hash
            .update(b"instance")
            .update(&state.tables.header.cluster_epoch.to_le_bytes())
            .update(&job.0.to_le_bytes())
            .update(&serial.to_le_bytes()),
        RunCause::Backfill { id, round } => hash
            .update(b"backfill")
            .update(&id.to_le_bytes())
            .update(&round.to_le_bytes())
            .update(&logical_date.0.to_le_bytes()),
    };

    let digest: [u8; 16] = hash.finalize().as_bytes()[..16].try_into().expect("16 of 32 bytes");
    RunId(u128::from_le_bytes(digest))
}
