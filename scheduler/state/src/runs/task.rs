//! The task and attempt lifecycle, including automatic retries. The submodules handle placements, agent reports,
//! node failures and evictions.
//!
//! A task is one array index of a step (an entry of the job's `tasks` within a run), and an attempt is one
//! execution of it on a node. A placement takes a task from `Ready` to `Live`. When the attempt ends,
//! `attempt_ended` frees its resources, works out the real reason, and chooses the task's next state:
//!
//! - `Ended` after a success, if the run is stopping, or if no retry is left.
//! - `Backoff`, and later `Ready`, after a failure that the retry policy covers.
//! - `Ready` if the task was not to blame, as after a preemption or the loss of its node. Such an attempt is
//!   "uncounted": only `attempts - uncounted` is compared with the retry limit.
//!
//! A gang is an array whose tasks must all run at the same time, so one that has to run again restarts them
//! all.

pub(super) mod eviction;
mod failure;
pub(super) mod gang;
pub(super) mod placement;
pub(super) mod report;

use std::sync::Arc;

use crate::runs::successes;
use berth_types::command::event::StateEvent;
use berth_types::encoding::hash;
use berth_types::id::{AttemptHandle, NodeHandle, RunHandle, StepHandle, TaskHandle, TenantHandle};
use berth_types::injected_bugs::{Bug, is_injected};
use berth_types::job_spec::{ProgramSpec, Wait};
use berth_types::model::transition::Phased;
use berth_types::model::{
    Attempt, AttemptState, BlobHolder, Outputs, RUN_OUTPUT_BYTES_MAX, Step, StepTimes, Task, TaskState, Timer,
};
use berth_types::reason::{EndReason, FailureSource};
use berth_types::time::{Millis, Timestamp};

use self::failure::{
    clear_missing_dependency, record_interrupted_start, record_missing_dependency, record_node_failure,
};
use super::affinity::{has_lost_run_dir, release_unused_run_dir};
use super::history::{ATTEMPT_BYTES, TASK_BYTES};
use super::index::tenant_of;
use super::run::step::task_ended;
use super::run::stop::stop_reason;
use super::semaphores::commands::offer_permits_later;
use super::volumes::{drop_unused_volumes, use_volumes};
use super::{metering, remote_job, tables};
use crate::store::{Change, SharedResource};
use crate::{cluster, hooks, store};

/// A task fails if its node is lost this many times within a day, because the task itself may be crashing the
/// nodes.
const LOSSES_PER_DAY_MAX: usize = 16;
const DAY: Millis = Millis::from_secs(86_400);

/// The result of an attempt.
pub(super) struct AttemptResult<'a> {
    pub(super) reason: EndReason,
    pub(super) started: Option<Timestamp>,
    pub(super) at: Timestamp,
    pub(super) output: &'a [u8],
    pub(super) source: FailureSource,
    /// True if the attempt exited after the stop signal was sent.
    pub(super) stopped: bool,
}

impl AttemptResult<'_> {
    /// Creates a result with this end reason and no other details.
    pub(super) fn from_reason(reason: EndReason) -> AttemptResult<'static> {
        AttemptResult {
            reason,
            started: None,
            at: Timestamp(0),
            output: &[],
            source: FailureSource::Task,
            stopped: false,
        }
    }
}

/// Updates a step's counters for a task that enters `state`.
fn enter(step: &mut Step, state: &TaskState) {
    match state {
        TaskState::Ready => {}
        TaskState::Blocked(_) => step.blocked += 1,
        TaskState::Live => {
            step.live += 1;
            step.attempts += 1;
        }
        TaskState::Backoff { .. } => step.backoff += 1,
        TaskState::Ended(reason) => step.add_result(reason),
    }
}

/// Updates a step's counters for a task that leaves `state`.
fn leave(step: &mut Step, state: &TaskState) {
    match state {
        TaskState::Ready | TaskState::Ended(_) => {}
        TaskState::Blocked(_) => step.blocked -= 1,
        TaskState::Live => step.live -= 1,
        TaskState::Backoff { .. } => step.backoff -= 1,
    }
}

/// Transitions a task to a new state, and updates its step's counters, its timer and the queue.
pub(super) fn set_task_state(cx: &mut Change<'_>, handle: TaskHandle, next: TaskState) {
    let (step, item, before) = tables::tasks::update(cx.state, handle, |task| {
        (task.step, task.index, task.state.transition_to(next.clone()))
    });
    recount(cx, step, &before, &next);

    if let TaskState::Backoff { until } = before {
        cx.disarm(until, Timer::Retry(handle));
    }
    match next {
        TaskState::Ready => cx.emit(StateEvent::TaskReady(handle)),
        TaskState::Blocked(_) | TaskState::Live => {}
        TaskState::Backoff { until } => {
            cx.arm(until, Timer::Retry(handle));
            cx.emit(StateEvent::TaskBackoff { task: handle, until });
        }
        TaskState::Ended(reason) => {
            cx.emit(StateEvent::TaskEnded(handle));
            task_ended(cx, step, item, &reason);
        }
    }
}

/// Updates a step's counters and queue entry after a task transition.
fn recount(cx: &mut Change<'_>, step: StepHandle, before: &TaskState, next: &TaskState) {
    let was_placeable = cx.state.placeable(cx.state.step(step)) > 0;
    tables::steps::update(cx.state, step, |step| {
        leave(step, before);
        enter(step, next);
        if *next == TaskState::Live {
            step.times.record_placement(cx.now);
        } else if matches!((before, next), (TaskState::Blocked(_), TaskState::Ready))
            && step.ready() == 1
            && step.times.placed().is_none()
        {
            // Waiting for upstream items is not time in the queue.
            step.times = StepTimes::ready_at(cx.now);
        }
    });
    gang::finish_restart(cx, step);

    // The queue entry changes only when the step gains its first placeable task or loses its last one.
    if was_placeable != (cx.state.placeable(cx.state.step(step)) > 0) {
        cx.state.index.requeue(&cx.state.tables, step);
    }
}

/// Ends a task that has no live attempt.
pub(crate) fn end_task(cx: &mut Change<'_>, handle: TaskHandle, reason: EndReason) {
    set_task_state(cx, handle, TaskState::Ended(reason));
}

/// Returns a task to the queue for placement.
pub(crate) fn ready_task(cx: &mut Change<'_>, handle: TaskHandle) {
    set_task_state(cx, handle, TaskState::Ready);
}

/// Records a new attempt for a waiting task, creating the task record on its first attempt. Returns the
/// attempt number and the previous attempt.
pub(super) fn enter_attempt(
    cx: &mut Change<'_>,
    step: StepHandle,
    handle: TaskHandle,
    attempt: AttemptHandle,
) -> (u32, Option<AttemptHandle>) {
    recount(cx, step, &TaskState::Ready, &TaskState::Live);
    let tenant = cx.state.tenant_of_step(cx.state.step(step));
    cx.state.index.charge(tenant, ATTEMPT_BYTES);

    let existing = cx.state.tables.tasks().get(handle).map(|task| (task.index, task.attempts));
    let has_earlier_attempt = existing.is_some_and(|(_, attempts)| attempts > 0);
    if has_earlier_attempt {
        return tables::tasks::update(cx.state, handle, |task| {
            task.state.transition_to(TaskState::Live);
            task.attempts += 1;
            (task.attempts, Some(std::mem::replace(&mut task.latest, attempt)))
        });
    }

    // Attempt numbers continue across retries of the step, because agents identify attempts by number.
    let record = cx.state.step(step);
    let index = existing.map_or(record.opened, |(index, _)| index);
    let compacted_attempts = u32::from(cx.state.done_task(record, index).is_some());
    let (before, previous) = match cx.state.previous_task(record, index) {
        Some(earlier) => (earlier.attempts, Some(earlier.latest)),
        None => (compacted_attempts, None),
    };
    let attempts = before + 1;
    let task =
        Task { attempts, uncounted: before, latest: attempt, ..Task::new(step, index, TaskState::Live) };

    if existing.is_some() {
        tables::tasks::update(cx.state, handle, |record| *record = task);
    } else {
        create_task(cx, task);
    }
    (attempts, previous)
}

/// Stores the record of an unfinished task, which must have its step's lowest index without one.
pub(crate) fn create_task(cx: &mut Change<'_>, task: Task) {
    let handle = tables::steps::update(cx.state, task.step, |step| {
        step.opened += 1;
        step.task(task.index)
    });

    let tenant = cx.state.tenant_of_step(cx.state.step(task.step));
    cx.state.index.charge(tenant, TASK_BYTES);
    tables::tasks::insert(cx.state, handle, task);
}

/// Returns true if the attempt is live and not already stopping.
pub(crate) fn may_stop(cx: &Change<'_>, attempt: AttemptHandle) -> bool {
    match cx.state.attempt(attempt).state {
        AttemptState::Starting | AttemptState::Running => true,
        AttemptState::Stopping(_) | AttemptState::Ended { .. } => false,
    }
}

/// Marks an attempt as stopping, which instructs its node to stop it.
pub(crate) fn stop_attempt(cx: &mut Change<'_>, handle: AttemptHandle, reason: EndReason) {
    let runs_again = reason == EndReason::Preempted;
    let node = tables::attempts::update(cx.state, handle, |attempt| {
        attempt.state.transition_to(AttemptState::Stopping(reason));
        attempt.node
    });
    cx.emit(StateEvent::AttemptStopping { attempt: handle, node });

    if runs_again {
        gang::restart_gang(cx, cx.state.task(cx.state.attempt(handle).task).step);
    }
}

/// Records that an attempt's process has started.
fn attempt_started(cx: &mut Change<'_>, handle: AttemptHandle, at: Timestamp) {
    let (node, changed) = tables::attempts::update(cx.state, handle, |attempt| {
        attempt.started.get_or_insert(at);
        let starts = attempt.state.can_transition_to(&AttemptState::Running);
        if starts {
            attempt.state.transition_to(AttemptState::Running);
        }
        (attempt.node, starts)
    });

    if changed {
        use_volumes(cx, handle);
        cx.emit(StateEvent::AttemptStarted { attempt: handle, node });
        hooks::mark_ready_if_unchecked(cx, handle);
    }
}

/// Records the result of a live attempt, and decides whether its task is retried.
pub(super) fn attempt_ended(cx: &mut Change<'_>, handle: AttemptHandle, result: AttemptResult<'_>) {
    let node = cx.state.attempt(handle).node;
    let source = result.source;
    let never_started = matches!(result.reason, EndReason::StartFailed(_)) && result.started.is_none();
    let is_service = cx.state.is_service_attempt(handle);

    let (task, reason) = close_attempt(cx, handle, result);
    if is_service && reason != EndReason::Preempted {
        hooks::keep_capacity(cx, cx.state.task(task).step, node);
    }
    if never_started {
        drop_unused_volumes(cx, handle);
    } else {
        use_volumes(cx, handle);
    }

    let mut next = next_task_state(cx, task, node, reason, source);
    if is_service
        && !matches!(next, TaskState::Ended(_))
        && let Some(until) = hooks::restart_hold(cx, task)
    {
        next = TaskState::Backoff { until };
    }

    let step = cx.state.task(task).step;

    // `live` still includes this task, so 1 means that it is the last of a restarting gang to stop. This must
    // be read first, because `set_task_state` may clear `restarting`.
    let has_gang_stopped = cx.state.step(step).restarting && cx.state.step(step).live == 1;
    gang::on_member_ended(cx, step, &next);
    set_task_state(cx, task, next);
    if has_gang_stopped {
        gang::judge_failure(cx, step);
    }
}

/// Abandons a live attempt on a lost node.
pub(crate) fn lose_attempt(cx: &mut Change<'_>, handle: AttemptHandle) {
    if is_injected(Bug::UnlockOnAbandon) {
        hooks::end_sessions_of(cx, handle);
    }

    let at = metering::end_of_lost_attempt(cx, handle);
    let result = AttemptResult { at, ..AttemptResult::from_reason(EndReason::NodeLost) };
    let service = cx.state.service_of_attempt(handle);
    attempt_ended(cx, handle, result);
    if let Some(job) = service {
        hooks::update_leader(cx, job);
    }
}

/// Ends a live attempt. Returns its task and the effective end reason.
fn close_attempt(
    cx: &mut Change<'_>,
    handle: AttemptHandle,
    result: AttemptResult<'_>,
) -> (TaskHandle, EndReason) {
    let attempt = cx.state.attempt(handle).clone();
    tables::published::remove(cx.state, &handle);
    tables::killed::remove(cx.state, &handle);
    tables::task_tokens::remove(cx.state, &handle);
    hooks::close_service_attempt(cx, handle);

    let started = result.started;
    let at = result.at;
    let reason = effective_reason(cx, &attempt, result);

    let tenant = tenant_of(&cx.state.tables, attempt.task);
    cx.state.index.release(&cx.state.tables, handle, &attempt, tenant);
    let released = cx.state.task_spec(cx.state.step_of_attempt(handle)).placement.semaphores.clone();
    offer_permits_later(cx, tenant, released.into_keys());

    let ended = AttemptState::Ended { reason: reason.clone(), at };
    tables::attempts::update(cx.state, handle, |attempt| {
        attempt.started = attempt.started.or(started);
        attempt.state.transition_to(ended);
    });
    metering::record_attempt(cx, handle, tenant);
    cx.emit(StateEvent::AttemptEnded { attempt: handle, node: attempt.node });
    (attempt.task, reason)
}

/// Determines why an attempt ended. If the process exits after a stop request, the reason for the stop
/// takes precedence over its exit code. If its output cannot be stored, the attempt fails.
fn effective_reason(cx: &mut Change<'_>, attempt: &Attempt, result: AttemptResult<'_>) -> EndReason {
    let is_service = || cx.state.task_spec(cx.state.step(cx.state.task(attempt.task).step)).service.is_some();
    let is_remote = || {
        let step = cx.state.step(cx.state.task(attempt.task).step);
        matches!(cx.state.task_spec(step).program, ProgramSpec::Remote(_))
    };
    match (&attempt.state, result.reason) {
        (_, EndReason::NodeLost) => EndReason::NodeLost,
        // The gang is stopping because a peer has failed, but this attempt's host had shut down before it
        // heard of that stop. The shutdown may have caused the peer's failure, so report a lost node, which
        // excuses the peer.
        (AttemptState::Stopping(_), EndReason::Preempted)
            if gang::has_uncounted_failure(cx.state, attempt.task) =>
        {
            EndReason::NodeLost
        }

        // The timeout had already begun to cancel the remote job. As a preemption, it would be submitted again.
        (AttemptState::Stopping(EndReason::Preempted), EndReason::TimedOut) if is_remote() => {
            EndReason::TimedOut
        }

        // A task that succeeded before the stop signal reached it keeps its success, unless it is a service.
        (AttemptState::Stopping(cause), reason) if result.stopped || !reason.is_success() || is_service() => {
            cause.clone()
        }
        // The server did not request this stop, so the node stopped the process on its own.
        (_, EndReason::Succeeded) if result.stopped => EndReason::Preempted,
        (_, EndReason::Succeeded) if !result.output.is_empty() && !is_service() => {
            match Outputs::parse(result.output).and_then(|outputs| store_outputs(cx, attempt.task, outputs)) {
                Ok(()) => EndReason::Succeeded,
                Err(error) => EndReason::InvalidOutput(format!("BERTH_OUTPUT: {error}").into()),
            }
        }
        (_, EndReason::Succeeded) => EndReason::Succeeded,
        (_, reason) => {
            let step = cx.state.step(cx.state.task(attempt.task).step);
            let spec = cx.state.task_spec(step);
            match spec.skip_reason(&reason) {
                Some(skip) if !result.stopped => EndReason::Skipped(skip),
                _ if spec.flow.is_postcondition && Wait::has_timed_out(&reason) => {
                    EndReason::PostconditionFailed
                }
                _ if gang::is_caused_by_disconnection(cx.state, step, &reason) => EndReason::Preempted,
                _ => reason,
            }
        }
    }
}

/// Decides what becomes of a task whose attempt has ended: it ends too, is requeued, or backs off.
fn next_task_state(
    cx: &mut Change<'_>,
    handle: TaskHandle,
    node: NodeHandle,
    reason: EndReason,
    source: FailureSource,
) -> TaskState {
    let step = cx.state.step(cx.state.task(handle).step);

    if cx.state.cancels_remote_jobs(step) {
        return remote_job::state_after_cancel(cx, step, reason);
    }

    // A service within a run is "released" and stopped once no task needs it. The reason for the stop is then
    // its result, whatever its exit code.
    if (step.released || (reason.is_success() && step.was_ready))
        && let Some(cause) = stop_reason(cx, step)
    {
        return TaskState::Ended(cause);
    }

    let is_service = cx.state.task_spec(step).service.is_some();
    let is_complete = !reason.is_failure() && !is_service;
    if is_complete
        || stop_reason(cx, step).is_some()
        || has_lost_run_dir(cx.state, step)
        || gang::is_incomplete(cx.state, step)
        || matches!(reason, EndReason::Cancelled(_))
    {
        return TaskState::Ended(reason);
    }

    if let Some(failure) = record_interrupted_start(cx, handle, &reason, source) {
        // Agents have repeatedly died while starting this task, so it may be crashing them, and is not
        // retried. A service must outlive a bad node, so it restarts after its backoff.
        return if is_service { apply_retry_policy(cx, handle, failure) } else { TaskState::Ended(failure) };
    }

    if !matches!(source, FailureSource::Task | FailureSource::Values) {
        release_unused_run_dir(cx, handle);
    }

    match (&reason, source) {
        (EndReason::NodeLost, _) if recent_losses(cx, handle) >= LOSSES_PER_DAY_MAX => {
            TaskState::Ended(reason)
        }
        (EndReason::NodeLost | EndReason::Preempted, _) => requeue_uncounted(cx, handle),
        (_, FailureSource::Node | FailureSource::Restart) => match record_node_failure(cx, handle) {
            Some(Millis(0)) => requeue_uncounted(cx, handle),
            Some(delay) => {
                requeue_uncounted(cx, handle);
                TaskState::Backoff { until: cx.now + delay }
            }
            None => try_other_nodes(cx, handle, node, &reason),
        },
        (_, FailureSource::MissingProgram) => try_other_nodes(cx, handle, node, &reason),
        (_, FailureSource::Task) if gang::awaits_peers(cx.state, handle, &reason) => {
            gang::defer_failure(cx, handle, reason)
        }
        (_, FailureSource::Values) if !is_service => TaskState::Ended(reason),
        (_, FailureSource::Task | FailureSource::Values) => apply_retry_policy(cx, handle, reason),
    }
}

/// Requeues a task that cannot run on `node` for another node. Once it has tried enough of them, the
/// failure counts against its retry limit.
fn try_other_nodes(
    cx: &mut Change<'_>,
    handle: TaskHandle,
    node: NodeHandle,
    reason: &EndReason,
) -> TaskState {
    if cx.state.step_nodes(cx.state.step(cx.state.task(handle).step)).is_some() {
        return apply_retry_policy(cx, handle, reason.clone());
    }

    let Some(reason) = record_missing_dependency(cx, handle, node, reason) else {
        return requeue_uncounted(cx, handle);
    };
    let next = apply_retry_policy(cx, handle, reason);
    if matches!(next, TaskState::Backoff { .. }) {
        clear_missing_dependency(cx, cx.state.task(handle).step);
    }
    next
}

/// Requeues the task without counting the attempt against its retry limit.
fn requeue_uncounted(cx: &mut Change<'_>, handle: TaskHandle) -> TaskState {
    tables::tasks::update(cx.state, handle, |task| task.uncounted += 1);
    TaskState::Ready
}

/// Returns the state of a task after a failure that counts toward its retry limit. The caller sets that
/// state.
pub(super) fn apply_retry_policy(cx: &mut Change<'_>, handle: TaskHandle, reason: EndReason) -> TaskState {
    tables::tasks::update(cx.state, handle, Task::reset_uncounted_failures);

    let task = cx.state.task(handle);
    let step = cx.state.step(task.step);
    let spec = cx.state.task_spec(step);
    let counted = if spec.placement.gang {
        gang::count_failures(cx.state, step)
    } else {
        task.attempts - task.uncounted
    };

    if let Some(service) = &spec.service {
        return hooks::reschedule_service(cx, handle, service.restart, reason);
    }

    let retry = &spec.retry;
    let is_retryable = retry.includes(&reason) && remote_job::allows_retry(cx.state, spec, task, &reason);
    if counted >= retry.max_attempts || !is_retryable {
        return TaskState::Ended(reason);
    }

    // The jitter comes from a hash, because every member must compute the same delay.
    let salt = match task.latest_attempt() {
        Some(attempt) => hash::checksum(&attempt),
        None => hash::checksum(&(handle, counted)),
    };
    let delay = retry.backoff(counted, salt.below(u64::MAX).into());
    TaskState::Backoff { until: cx.now + delay }
}

/// Counts the task's attempts that were lost with their node in the past day, including the latest one. A
/// manual retry resets the count.
fn recent_losses(cx: &Change<'_>, handle: TaskHandle) -> usize {
    let mut lost = 0;
    let run = cx.state.run(cx.state.step(cx.state.task(handle).step).run);
    let since = run.retries.as_ref().map_or(Timestamp(0), |retries| retries.at);
    let mut next = Some(cx.state.task(handle).latest);

    while let Some(attempt) = next.and_then(|handle| cx.state.tables.attempts().get(handle)) {
        let AttemptState::Ended { reason, at } = &attempt.state else { break };
        if *at + DAY < cx.now || *at < since || lost == LOSSES_PER_DAY_MAX {
            break;
        }
        lost += usize::from(*reason == EndReason::NodeLost);
        next = attempt.previous.get();
    }
    lost
}

/// Stores a task's outputs for downstream tasks. Fails if they are too large.
pub(super) fn store_outputs(cx: &mut Change<'_>, handle: TaskHandle, outputs: Outputs) -> Result<(), String> {
    let step = cx.state.task(handle).step;
    let run = cx.state.step(step).run;

    // Large lists are stored as blobs, which the state machine cannot read. A wait task may be polling for
    // trigger events, and the state machine has to read those from its output.
    if !outputs.large.is_empty()
        && matches!(cx.state.task_spec(cx.state.step(step)).program, ProgramSpec::Wait(_))
    {
        return Err("the output is too large".to_owned());
    }

    successes::check_outputs(cx.state, cx.state.step(step), &outputs)?;

    let total = cx.state.run(run).output_bytes.saturating_add(outputs.bytes());
    if total > RUN_OUTPUT_BYTES_MAX {
        return Err(format!(
            "the run's outputs exceed {RUN_OUTPUT_BYTES_MAX} bytes in total; pass larger values as files with `KEY<PATH`"
        ));
    }

    let tenant = tenant_of(&cx.state.tables, handle);
    let memory = outputs.memory();
    // A user's approval must not fail because the tenant's share of memory is full, so it may overdraw the
    // share.
    let room = if cx.state.task_spec(cx.state.step(step)).approval().is_some() {
        store::check_overdraft(cx.state, tenant)
    } else {
        store::check_share(cx.state, tenant, SharedResource::Memory, memory)
    };
    room.map_err(|error| error.to_string())?;

    hold_output_blobs(cx, tenant, run, step, &outputs)?;

    cx.state.index.charge(tenant, memory);
    tables::runs::update(cx.state, run, |run| {
        run.output_bytes = total;
        run.output_memory += memory;
    });
    tables::outputs::insert(cx.state, handle, Arc::new(outputs));
    Ok(())
}

/// Ensures that a run holds every blob that the outputs of one of its tasks refer to.
fn hold_output_blobs(
    cx: &mut Change<'_>,
    tenant: TenantHandle,
    run: RunHandle,
    step: StepHandle,
    outputs: &Outputs,
) -> Result<(), String> {
    // A `job` task takes over its child's blobs. A node can name only those that were stored for this run.
    let takes_over = cx.state.task_spec(cx.state.step(step)).child_job().is_some();
    cx.spend_on_reads(outputs.blobs().count());
    for digest in outputs.blobs() {
        let holder = BlobHolder::Run(run);
        let key = (tenant, digest);
        if cx.state.holds_blob(holder, key) {
            continue;
        }

        let is_taken_over = takes_over && cluster::hold_blob(cx.state, holder, key);
        if !is_taken_over {
            return Err(format!("the servers do not have blob {digest}; retry the task"));
        }
    }

    Ok(())
}

/// Requeues a task whose backoff has ended, unless its restart is held back.
pub(crate) fn end_backoff(cx: &mut Change<'_>, task: TaskHandle) {
    let Some(Task { state: TaskState::Backoff { .. }, .. }) = cx.state.tables.tasks().get(task) else {
        return;
    };

    let Some(until) = hooks::restart_hold(cx, task) else { return ready_task(cx, task) };
    tables::tasks::update(cx.state, task, |task| task.state = TaskState::Backoff { until });
    cx.arm(until, Timer::Retry(task));
}
