//! The lifecycle of control tasks, which wait for a user, a run or a timer instead of a process (`docs/adr/0102`).
//!
//! A control task goes through the same states as any other task, so steps, arrays and retries do not tell them apart.
//! `StartControlTasks` takes the place of `Place`, and a [`ControlAttempt`] that of an attempt.

mod approval;
mod child;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use berth_types::command::event::StateEvent;
use berth_types::command::reply::Reply;
use berth_types::command::{ControlInput, ControlStart};
use berth_types::id::{JobHandle, StepHandle, TaskHandle};
use berth_types::job_spec::{ApprovalTimeout, Control};
use berth_types::model::{
    ChildStop, ControlAttempt, ControlSubject, Outputs, Task, TaskState, Timer, Window, WorkItem,
};
use berth_types::reason::{EndReason, REASON_TEXT_MAX, SkipReason};
use berth_types::time::{Millis, Timestamp};

use crate::apply::Change;
use crate::shares::Memory;

impl Change<'_> {
    /// Starts control tasks while the budget lasts. Top-level tenants take turns, and the leader proposes the rest again.
    pub(in crate::apply) fn start_control_tasks(&mut self, starts: Vec<ControlStart>) -> Reply {
        let mut queues: BTreeMap<_, VecDeque<_>> = BTreeMap::new();
        for start in starts {
            if let Some(step) = self.state.step_of(start.task) {
                let tenant = self.state.tenant_of_step(self.state.step(step));
                queues.entry(self.state.index.quotas.top(tenant)).or_default().push_back((step, start));
            }
        }
        self.take_turns(queues.into_values().collect(), |change, queue| {
            while change.has_budget()
                && let Some((step, start)) = queue.pop_front()
            {
                change.start_control_task(step, start);
                change.spend_saturating(1);
            }
            !queue.is_empty()
        });
        Reply::Done
    }

    fn start_control_task(&mut self, handle: StepHandle, start: ControlStart) {
        let task = start.task;
        if self.halt_ready_task(handle, task) {
            return;
        }
        let step = self.state.step(handle);
        let run = self.state.run(step.run);
        let job_spec = Arc::clone(self.state.spec(run.spec));
        let spec = &job_spec.tasks[usize::from(step.position)];
        let Some(control) = spec.control() else { return };
        if run.times_retried() != start.retried
            || self.check_ready(task, step).is_err()
            || self.state.control_start_wait_reason(step).is_some()
        {
            return;
        }
        if let Err(rejection) = self.state.check_overdraft(self.state.tenant_of_step(step)) {
            // Waiting could deadlock, and failing tasks one by one would add a record for each. If the budget runs out, the
            // leader proposes the remaining tasks again.
            self.sweep_step(handle, &EndReason::StartFailed(rejection.to_string().into()));
            return;
        }
        self.enter_attempt(handle, task, Task::NO_ATTEMPT);
        let started = match (control, start.input) {
            (Control::Approval(_), ControlInput::Message(message)) => {
                Ok(self.request_approval(task, message))
            }
            (Control::Job(job), ControlInput::Params(params)) => {
                self.start_child(task, job, params).map_err(|cause| {
                    EndReason::StartFailed(format!("cannot run job `{}`: {cause}", job.name).into())
                })
            }
            (Control::Await(awaited), ControlInput::Date(date)) => {
                let tenant = self.state.job(self.state.run_of_task(task).job).tenant;
                let subject =
                    self.state.job_named(tenant, &awaited.job).map(|job| ControlSubject::Date { job, date });
                subject.ok_or_else(|| {
                    EndReason::StartFailed(format!("job `{}` was deleted", awaited.job).into())
                })
            }
            (Control::Delay(_), ControlInput::Delay) => Ok(ControlSubject::None),
            (_, ControlInput::Failed(reason)) => Err(reason),
            (
                _,
                ControlInput::Message(_)
                | ControlInput::Params(_)
                | ControlInput::Date(_)
                | ControlInput::Delay,
            ) => Err(EndReason::StartFailed("the input is for another kind of task".into())),
        };
        let expires = spec.delay().or(spec.runtime.timeout).map(|duration| self.now + duration);
        let subject = started.clone().unwrap_or(ControlSubject::None);
        self.store_control_attempt(task, ControlAttempt { started: self.now, expires, ended: None, subject });
        expires.into_iter().for_each(|at| self.arm(at, Timer::ControlTimeout(task)));
        if let Err(reason) = started {
            self.end_control_task(task, reason);
        } else if spec.child_job().is_some_and(|job| job.detached) {
            self.end_control_task(task, EndReason::Succeeded);
        } else {
            self.check_awaited_date(task);
        }
    }

    /// Ends a `wait_for_run` task whose date is done.
    pub(in crate::apply) fn check_awaited_date(&mut self, task: TaskHandle) {
        if let Some(&ControlAttempt { subject: ControlSubject::Date { job, date }, .. }) =
            self.state.live_control_attempt(task)
            && self.state.is_readable(job, date)
        {
            self.end_control_task(task, EndReason::Succeeded);
        }
    }

    /// Wakes the first task that waits for a date that has succeeded. Each wakes the next as it ends, so the cost is bounded.
    pub(in crate::apply) fn wake_date_waiter(&mut self, job: JobHandle, date: Timestamp) {
        let waiters = (job, date, TaskHandle(0))..=(job, date, TaskHandle(u64::MAX));
        if let Some(&(.., task)) = self.state.index.awaited_dates.range(waiters).next()
            && self.state.is_readable(job, date)
        {
            self.enqueue_work(WorkItem::CheckAwaitedDate(task));
        }
    }

    /// Wakes the tasks that wait for the logical dates of a time window, which another date's run may have rebuilt.
    pub(in crate::apply) fn wake_window_waiters(&mut self, window: Window) {
        let job = self.state.dataset(window.dataset).job;
        let Some(job) = job.filter(|_| !self.state.index.awaited_dates.is_empty()) else { return };
        let grid = self.state.grid(window.dataset);
        let mut from = grid.range(window.number).end;
        while let Some(&(other, date, _)) =
            self.state.index.awaited_dates.range((job, from, TaskHandle(0))..).next()
            && other == job
            && self.state.window_of(job, date) == Some(window)
        {
            self.spend_on_reads(1);
            self.wake_date_waiter(job, date);
            from = date + Millis(1);
        }
    }

    /// Adds or replaces the record of a task whose run is unfinished, and charges it to the run.
    fn store_control_attempt(&mut self, task: TaskHandle, attempt: ControlAttempt) {
        let step = self.state.task(task).step;
        let (run, tenant) = (self.state.step(step).run, self.state.tenant_of_step(self.state.step(step)));
        self.state.index.track_control_attempt(task, &attempt);
        let added = attempt.memory();
        let removed =
            self.state.tables.control_attempts.insert(task, Arc::new(attempt)).map_or(0, |old| old.memory());
        self.state.index.charge(tenant, added);
        self.state.index.refund(tenant, removed);
        self.state.tables.runs.update(run, |run| run.output_memory = run.output_memory + added - removed);
        if self.events.last() != Some(&StateEvent::StepUpdated(step)) {
            self.emit(StateEvent::StepUpdated(step));
        }
    }

    /// Records the result of a live control task, and decides whether it is retried.
    pub(in crate::apply) fn end_control_task(&mut self, task: TaskHandle, reason: EndReason) {
        let Some(attempt) = self.state.live_control_attempt(task).cloned() else { return };
        let reason = reason.truncate_text(REASON_TEXT_MAX);
        attempt.expires.into_iter().for_each(|at| self.disarm(at, Timer::ControlTimeout(task)));
        // Starting another child run would undo the cancellation of this one.
        let is_cancelled = attempt.stop().is_none()
            && matches!(
                attempt.child().and_then(|run| self.state.run_result(run)),
                Some(EndReason::Cancelled(_))
            );
        let ended = Some((reason.clone(), self.now));
        self.store_control_attempt(task, ControlAttempt { ended, ..attempt.clone() });
        if let ControlSubject::Date { job, date } = attempt.subject {
            self.wake_date_waiter(job, date);
        }
        let is_final = reason.is_success()
            || is_cancelled
            || matches!(reason, EndReason::Rejected(_))
            || self.stop_reason(self.state.step(self.state.task(task).step)).is_some();
        let next = if is_final { TaskState::Ended(reason) } else { self.apply_retry_policy(task, reason) };
        self.set_task_state(task, next);
    }

    /// Ends a live control task with success, unless its outputs are missing or cannot be stored.
    fn complete_control_task(&mut self, task: TaskHandle, outputs: Result<Outputs, String>) {
        let stored = outputs.and_then(|outputs| {
            if outputs == Outputs::default() { Ok(()) } else { self.store_outputs(task, outputs) }
        });
        let failure = stored.err().map(|cause| EndReason::PostconditionFailed(cause.into()));
        self.end_control_task(task, failure.unwrap_or(EndReason::Succeeded));
    }

    /// Returns true if a control task is live, and is not being stopped at least as harshly as `how`.
    pub(in crate::apply) fn may_stop_control_task(&self, task: TaskHandle, how: ChildStop) -> bool {
        let attempt = self.state.live_control_attempt(task);
        attempt.is_some_and(|attempt| attempt.stop().is_none_or(|(_, current)| *current < how))
    }

    /// Ends an approval, or asks a child run to stop. A task that is already stopping keeps its reason.
    pub(in crate::apply) fn stop_control_task(
        &mut self,
        task: TaskHandle,
        reason: EndReason,
        how: ChildStop,
    ) {
        let Some(mut attempt) = self.state.live_control_attempt(task).cloned() else { return };
        let ControlSubject::Child { stop, .. } = &mut attempt.subject else {
            return self.end_control_task(task, reason);
        };
        let (_, current) = stop.get_or_insert((reason, how));
        *current = how.max(*current);
        self.store_control_attempt(task, attempt);
        self.enqueue_work(WorkItem::SyncChild(task));
    }

    pub(in crate::apply) fn time_out_control_task(&mut self, task: TaskHandle) {
        let Some(step) = self.state.step_of(task).map(|step| self.state.step(step)) else { return };
        let spec = self.state.task_spec(step);
        if spec.delay().is_some() {
            return self.end_control_task(task, EndReason::Succeeded);
        }
        match spec.approval().map(|approval| approval.on_timeout) {
            Some(ApprovalTimeout::Approve) => self.complete_control_task(task, Ok(approval::outputs("", ""))),
            Some(ApprovalTimeout::Skip) => {
                self.end_control_task(task, EndReason::Skipped(SkipReason::Timeout))
            }
            Some(ApprovalTimeout::Fail) | None => {
                self.stop_control_task(task, EndReason::TimedOut, ChildStop::Cancel)
            }
        }
    }
}
