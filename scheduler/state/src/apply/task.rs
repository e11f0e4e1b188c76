//! The task and attempt lifecycle. The submodules apply placements, agent reports, node failures and volume
//! bindings.

mod control;
mod failure;
mod kept_capacity;
mod placement;
mod report;
mod volume;

use std::sync::Arc;

use berth_types::command::event::StateEvent;
use berth_types::encoding::hash;
use berth_types::id::{AttemptHandle, NodeHandle, StepHandle, TaskHandle};
use berth_types::job_spec::ProgramSpec;
use berth_types::model::transition::Phased;
use berth_types::model::{
    Attempt, AttemptState, BlobHolder, BlockedOn, Outputs, RUN_OUTPUT_BYTES_MAX, Step, StepTimes, Task,
    TaskState, Timer,
};
use berth_types::reason::{EndReason, FailureSource};
use berth_types::time::{Millis, Timestamp};

use super::Change;
use crate::injected_bugs::{Bug, is_injected};
use crate::shares::SharedResource;
use crate::state::{ATTEMPT_BYTES, TASK_BYTES, tenant_of};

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
        TaskState::Live => (step.live, step.attempts) = (step.live + 1, step.attempts + 1),
        TaskState::Backoff { .. } => step.backoff += 1,
        TaskState::Ended(reason) => step.add_result(reason),
    }
}

fn leave(step: &mut Step, state: &TaskState) {
    match state {
        TaskState::Ready | TaskState::Ended(_) => {}
        TaskState::Blocked(_) => step.blocked -= 1,
        TaskState::Live => step.live -= 1,
        TaskState::Backoff { .. } => step.backoff -= 1,
    }
}

impl Change<'_> {
    /// Transitions a task to a new state, and updates its step's counters, its timer and the queue.
    pub(super) fn set_task_state(&mut self, handle: TaskHandle, next: TaskState) {
        let (step, item, before) = self
            .state
            .tables
            .tasks
            .update(handle, |task| (task.step, task.index, task.state.transition_to(next.clone())));
        self.recount(step, &before, &next);
        let pending = TaskState::Blocked(BlockedOn::Condition);
        if before == pending || next == pending {
            self.index_condition(step, Some(item), next == pending);
        }
        let index = &mut self.state.index;
        match &next {
            TaskState::Ready => index.ready_tasks.insert(handle),
            TaskState::Blocked(_) | TaskState::Live | TaskState::Backoff { .. } => {
                index.ready_tasks.remove(handle)
            }
            TaskState::Ended(_) => {
                index.ready_tasks.remove(handle);
                index.open_tasks.remove(handle);
            }
        }
        if let TaskState::Backoff { until } = before {
            self.disarm(until, Timer::Retry(handle));
        }
        match next {
            TaskState::Ready => self.emit(StateEvent::TaskReady(handle)),
            TaskState::Blocked(_) | TaskState::Live => {}
            TaskState::Backoff { until } => {
                self.arm(until, Timer::Retry(handle));
                self.emit(StateEvent::TaskBackoff { task: handle, until });
            }
            TaskState::Ended(reason) => {
                self.emit(StateEvent::TaskEnded(handle));
                self.task_ended(step, item, &reason);
            }
        }
    }

    /// Updates a step's counters and queue entry after a task transition.
    fn recount(&mut self, step: StepHandle, before: &TaskState, next: &TaskState) {
        let was_placeable = self.state.placeable(self.state.step(step)) > 0;
        self.state.tables.steps.update(step, |step| {
            leave(step, before);
            enter(step, next);
            if *next == TaskState::Live {
                step.times.record_placement(self.now);
            } else if matches!((before, next), (TaskState::Blocked(_), TaskState::Ready))
                && step.ready() == 1
                && step.times.placed().is_none()
            {
                // Waiting for upstream items is not time in the queue.
                step.times = StepTimes::ready_at(self.now);
            }
        });
        // The queue entry changes only when the step gains its first placeable task or loses its last one.
        if was_placeable != (self.state.placeable(self.state.step(step)) > 0) {
            self.state.index.requeue(&self.state.tables, step);
        }
    }

    /// Ends a task that has no live attempt.
    pub(super) fn end_task(&mut self, handle: TaskHandle, reason: EndReason) {
        self.set_task_state(handle, TaskState::Ended(reason));
    }

    /// Returns a task to the queue for placement.
    pub(super) fn ready_task(&mut self, handle: TaskHandle) {
        self.set_task_state(handle, TaskState::Ready);
    }

    /// Records a new attempt for a waiting task, creating the task record on its first attempt. Returns the
    /// attempt number and the previous attempt.
    pub(super) fn enter_attempt(
        &mut self,
        step: StepHandle,
        handle: TaskHandle,
        attempt: AttemptHandle,
    ) -> (u32, Option<AttemptHandle>) {
        self.recount(step, &TaskState::Ready, &TaskState::Live);
        let tenant = self.state.tenant_of_step(self.state.step(step));
        self.state.index.charge(tenant, ATTEMPT_BYTES);
        let existing = self.state.tables.tasks.get(handle).map(|task| (task.index, task.attempts));
        if existing.is_some() {
            self.state.index.ready_tasks.remove(handle);
        }
        if let Some((_, 1..)) = existing {
            return self.state.tables.tasks.update(handle, |task| {
                task.state.transition_to(TaskState::Live);
                task.attempts += 1;
                (task.attempts, Some(std::mem::replace(&mut task.latest, attempt)))
            });
        }
        // Attempt numbers continue across retries of the step, because agents identify attempts by number.
        let record = self.state.step(step);
        let index = existing.map_or(record.opened, |(index, _)| index);
        let done = u32::from(self.state.done_task(record, index).is_some());
        let earlier = self.state.previous_task(record, index);
        let (before, previous) = earlier.map_or((done, None), |task| (task.attempts, Some(task.latest)));
        let attempts = before + 1;
        let task =
            Task { attempts, uncounted: before, latest: attempt, ..Task::new(step, index, TaskState::Live) };
        if existing.is_some() {
            self.state.tables.tasks.update(handle, |record| *record = task);
        } else {
            self.create_task(task);
        }
        (attempts, previous)
    }

    /// Stores the record of an unfinished task, which must have its step's lowest index without one.
    pub(super) fn create_task(&mut self, task: Task) {
        let handle = self.state.tables.steps.update(task.step, |step| {
            step.opened += 1;
            step.task(task.index)
        });
        let tenant = self.state.tenant_of_step(self.state.step(task.step));
        self.state.index.charge(tenant, TASK_BYTES);
        self.state.tables.tasks.insert(handle, task);
        self.state.index.open_tasks.insert(handle);
    }

    /// Returns true if the attempt is live and not already stopping.
    pub(super) fn may_stop(&self, attempt: AttemptHandle) -> bool {
        match self.state.attempt(attempt).state {
            AttemptState::Starting | AttemptState::Running => true,
            AttemptState::Stopping(_) | AttemptState::Ended { .. } => false,
        }
    }

    /// Marks an attempt as stopping, which instructs its node to stop it.
    pub(super) fn stop_attempt(&mut self, handle: AttemptHandle, reason: EndReason) {
        let node = self.state.tables.attempts.update(handle, |attempt| {
            attempt.state.transition_to(AttemptState::Stopping(reason));
            attempt.node
        });
        self.state.index.stopping.insert(handle);
        self.emit(StateEvent::AttemptStopping { attempt: handle, node });
    }

    /// Records that an attempt's process has started.
    pub(super) fn attempt_started(&mut self, handle: AttemptHandle, at: Timestamp) {
        let (node, changed) = self.state.tables.attempts.update(handle, |attempt| {
            attempt.started.get_or_insert(at);
            let starts = attempt.state.can_transition_to(&AttemptState::Running);
            if starts {
                attempt.state.transition_to(AttemptState::Running);
            }
            (attempt.node, starts)
        });
        if changed {
            self.use_volumes(handle);
            self.emit(StateEvent::AttemptStarted { attempt: handle, node });
            self.mark_ready_if_unchecked(handle);
        }
    }

    /// Records the result of a live attempt, and decides whether its task is retried.
    pub(super) fn attempt_ended(&mut self, handle: AttemptHandle, result: AttemptResult<'_>) {
        let (node, source) = (self.state.attempt(handle).node, result.source);
        let never_started = matches!(result.reason, EndReason::StartFailed(_)) && result.started.is_none();
        let is_service = self.state.is_service_attempt(handle);
        let (task, reason) = self.close_attempt(handle, result);
        if is_service && reason != EndReason::Preempted {
            self.keep_capacity(self.state.task(task).step, node);
        }
        if never_started {
            self.drop_unused_volumes(handle);
        } else {
            self.use_volumes(handle);
        }
        let mut next = self.next_task_state(task, node, reason, source);
        if is_service
            && !matches!(next, TaskState::Ended(_))
            && let Some(until) = self.restart_hold(task)
        {
            next = TaskState::Backoff { until };
        }
        self.set_task_state(task, next);
    }

    /// Abandons a live attempt on a lost node.
    pub(super) fn lose_attempt(&mut self, handle: AttemptHandle) {
        if is_injected(Bug::UnlockOnAbandon) {
            self.end_sessions_of(handle);
        }
        let result = AttemptResult { at: self.now, ..AttemptResult::from_reason(EndReason::NodeLost) };
        let service = self.state.service_of_attempt(handle);
        self.attempt_ended(handle, result);
        if let Some(job) = service {
            self.update_leader(job);
        }
    }

    /// Ends a live attempt. Returns its task and the effective end reason.
    fn close_attempt(&mut self, handle: AttemptHandle, result: AttemptResult<'_>) -> (TaskHandle, EndReason) {
        let attempt = self.state.attempt(handle).clone();
        self.state.tables.published.remove(&handle);
        self.state.tables.killed.remove(&handle);
        self.close_service_attempt(handle);
        let (started, at) = (result.started, result.at);
        let reason = self.effective_reason(&attempt, result);
        let tenant = tenant_of(&self.state.tables, attempt.task);
        self.state.index.release(&self.state.tables, handle, &attempt, tenant);
        let released = self.state.task_spec(self.state.step_of_attempt(handle)).placement.semaphores.clone();
        self.offer_permits_later(tenant, released.into_keys());
        let ended = AttemptState::Ended { reason: reason.clone(), at };
        self.state.tables.attempts.update(handle, |attempt| {
            attempt.started = attempt.started.or(started);
            attempt.state.transition_to(ended);
        });
        self.emit(StateEvent::AttemptEnded { attempt: handle, node: attempt.node });
        (attempt.task, reason)
    }

    /// Determines why an attempt ended. If the process exits after a stop request, the reason for the stop
    /// takes precedence over its exit code. If its output cannot be stored, the attempt fails.
    fn effective_reason(&mut self, attempt: &Attempt, result: AttemptResult<'_>) -> EndReason {
        let is_service =
            || self.state.task_spec(self.state.step(self.state.task(attempt.task).step)).service.is_some();
        match (&attempt.state, result.reason) {
            (_, EndReason::NodeLost) => EndReason::NodeLost,
            (AttemptState::Stopping(cause), reason)
                if result.stopped || !reason.is_success() || is_service() =>
            {
                cause.clone()
            }
            // The server did not request this stop, so the node stopped the process on its own.
            (_, EndReason::Succeeded) if result.stopped => EndReason::Preempted,
            (_, EndReason::Succeeded) if !result.output.is_empty() && !is_service() => {
                match Outputs::parse(result.output)
                    .and_then(|outputs| self.store_outputs(attempt.task, outputs))
                {
                    Ok(()) => EndReason::Succeeded,
                    Err(error) => EndReason::PostconditionFailed(format!("BERTH_OUTPUT: {error}").into()),
                }
            }
            (_, EndReason::Succeeded) => EndReason::Succeeded,
            (_, reason) => {
                let spec = self.state.task_spec(self.state.step(self.state.task(attempt.task).step));
                spec.skip_reason(&reason).filter(|_| !result.stopped).map_or(reason, EndReason::Skipped)
            }
        }
    }

    fn next_task_state(
        &mut self,
        handle: TaskHandle,
        node: NodeHandle,
        reason: EndReason,
        source: FailureSource,
    ) -> TaskState {
        let step = self.state.step(self.state.task(handle).step);
        // However its process exits, a run-scoped service succeeds by being released.
        if (step.released || (reason.is_success() && step.was_ready))
            && let Some(cause) = self.stop_reason(step)
        {
            return TaskState::Ended(cause);
        }
        if (!reason.is_failure() && self.state.task_spec(step).service.is_none())
            || self.stop_reason(step).is_some()
            || self.state.has_lost_run_dir(step)
            || matches!(reason, EndReason::Cancelled(_))
        {
            return TaskState::Ended(reason);
        }
        if let Some(failure) = self.record_interrupted_start(handle, &reason, source) {
            // Retries would multiply the crashes. A service must outlive a bad node, so it restarts after its backoff.
            let is_service =
                self.state.task_spec(self.state.step(self.state.task(handle).step)).service.is_some();
            return if is_service {
                self.apply_retry_policy(handle, failure)
            } else {
                TaskState::Ended(failure)
            };
        }
        match (&reason, source) {
            (EndReason::NodeLost, _) if self.recent_losses(handle) >= LOSSES_PER_DAY_MAX => {
                TaskState::Ended(reason)
            }
            (EndReason::NodeLost | EndReason::Preempted, _) => self.requeue_uncounted(handle),
            (_, FailureSource::Node | FailureSource::Restart) => match self.record_node_failure(handle) {
                Some(Millis(0)) => self.requeue_uncounted(handle),
                Some(delay) => {
                    self.requeue_uncounted(handle);
                    TaskState::Backoff { until: self.now + delay }
                }
                None => self.try_other_nodes(handle, node, &reason),
            },
            (_, FailureSource::MissingProgram) => self.try_other_nodes(handle, node, &reason),
            (_, FailureSource::Task) => self.apply_retry_policy(handle, reason),
        }
    }

    /// Requeues a task that cannot run on `node` for another node. Once it has tried enough of them, the
    /// failure counts against its retry limit.
    fn try_other_nodes(&mut self, handle: TaskHandle, node: NodeHandle, reason: &EndReason) -> TaskState {
        let Some(reason) = self.record_missing_dependency(handle, node, reason) else {
            return self.requeue_uncounted(handle);
        };
        let next = self.apply_retry_policy(handle, reason);
        if matches!(next, TaskState::Backoff { .. }) {
            self.clear_missing_dependency(self.state.task(handle).step);
        }
        next
    }

    /// Requeues the task without counting the attempt against its retry limit.
    fn requeue_uncounted(&mut self, handle: TaskHandle) -> TaskState {
        self.state.tables.tasks.update(handle, |task| task.uncounted += 1);
        TaskState::Ready
    }

    fn apply_retry_policy(&mut self, handle: TaskHandle, reason: EndReason) -> TaskState {
        self.state.tables.tasks.update(handle, Task::reset_uncounted_failures);
        let task = self.state.task(handle);
        let counted = task.attempts - task.uncounted;
        let spec = self.state.task_spec(self.state.step(task.step));
        if let Some(service) = &spec.service {
            return self.apply_restart_policy(handle, service.restart, reason);
        }
        let retry = &spec.retry;
        if counted < retry.max_attempts && retry.includes(&reason) {
            let salt = task
                .latest_attempt()
                .map_or_else(|| hash::checksum(&(handle, counted)), |attempt| hash::checksum(&attempt));
            TaskState::Backoff { until: self.now + retry.backoff(counted, salt.below(u64::MAX).into()) }
        } else {
            TaskState::Ended(reason)
        }
    }

    /// Counts the task's attempts that were lost with their node in the past day, including the latest one. A
    /// manual retry resets the count.
    fn recent_losses(&self, handle: TaskHandle) -> usize {
        let mut lost = 0;
        let run = self.state.run(self.state.step(self.state.task(handle).step).run);
        let since = run.retries.as_ref().map_or(Timestamp(0), |retries| retries.at);
        let mut next = Some(self.state.task(handle).latest);
        while let Some(attempt) = next.and_then(|handle| self.state.tables.attempts.get(handle)) {
            let AttemptState::Ended { reason, at } = &attempt.state else { break };
            if *at + DAY < self.now || *at < since || lost == LOSSES_PER_DAY_MAX {
                break;
            }
            lost += usize::from(*reason == EndReason::NodeLost);
            next = attempt.previous.get();
        }
        lost
    }

    /// Stores a task's outputs for downstream tasks. Fails if they are too large.
    fn store_outputs(&mut self, handle: TaskHandle, outputs: Outputs) -> Result<(), String> {
        let step = self.state.task(handle).step;
        let run = self.state.step(step).run;
        // The state machine reads a poller's lists, and cannot read blobs.
        if !outputs.large.is_empty()
            && matches!(self.state.task_spec(self.state.step(step)).program, ProgramSpec::Wait(_))
        {
            return Err("the output is too large".to_owned());
        }
        let total = self.state.run(run).output_bytes.saturating_add(outputs.bytes());
        if total > RUN_OUTPUT_BYTES_MAX {
            return Err(format!(
                "the run's outputs exceed {RUN_OUTPUT_BYTES_MAX} bytes in total; pass larger values as files with `KEY<PATH`"
            ));
        }
        let (tenant, memory) = (tenant_of(&self.state.tables, handle), outputs.memory());
        // A full share must not undo an approval.
        let room = if self.state.task_spec(self.state.step(step)).approval().is_some() {
            self.state.check_overdraft(tenant)
        } else {
            self.state.check_share(tenant, SharedResource::Memory, memory)
        };
        room.map_err(|error| error.to_string())?;
        // A `job` task takes over its child's blobs. A node can name only those that were stored for this run.
        let takes_over = self.state.task_spec(self.state.step(step)).child_job().is_some();
        self.spend_on_reads(outputs.blobs().count());
        for digest in outputs.blobs() {
            let (holder, key) = (BlobHolder::Run(run), (tenant, digest));
            if !(self.state.holds_blob(holder, key) || (takes_over && self.state.hold_blob(holder, key))) {
                return Err(format!("the servers do not have blob {digest}; retry the task"));
            }
        }
        self.state.index.charge(tenant, memory);
        self.state.tables.runs.update(run, |run| {
            run.output_bytes = total;
            run.output_memory += memory;
        });
        self.state.tables.outputs.insert(handle, Arc::new(outputs));
        Ok(())
    }
}
