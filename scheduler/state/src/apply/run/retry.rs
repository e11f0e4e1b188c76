//! The `RetryRun` command: discards some results of a run, and lets the evaluator continue from the rest
//! (`docs/adr/0135`). A finished run goes through admission again.
//!
//! ```text
//!   step succeeded            unchanged
//!   some of its tasks failed  reopens; only the failed tasks get new attempts
//!   follows retried items     reopens; only those items run again, whatever their results were
//!   step never opened         waits for its upstream steps again
//!   retried in full           also waits; its tasks get new records and its outputs are deleted
//! ```

mod mark;
mod plan;
mod setup;
mod versions;

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_types::command::RetryRun;
use berth_types::command::event::StateEvent;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::id::{RunHandle, RunId, StepHandle, TaskHandle};
use berth_types::model::transition::Phased;
use berth_types::model::{
    BlockedOn, Run, RunRetries, RunState, RunWait, Step, StepState, StepTimes, TaskState, Timer,
};

use crate::apply::Change;
use crate::state::RunEnd;
use plan::{DirAction, Plan, StepAction};

/// Maximum number of manual retries per run.
const RETRIES_MAX: u32 = 1_000;
/// Scanning this many tasks costs about as much as one state transition.
const SCANS_PER_TRANSITION: u32 = 16;

impl Change<'_> {
    pub(in crate::apply) fn retry_run(&mut self, retry: &RetryRun) -> Result<Reply, Rejection> {
        let handle = self.retryable_run(retry.run)?;
        if retry.repair.is_some() && self.state.run(handle).state == RunState::Active {
            return Err(Rejection::RunNotFinished(retry.run));
        }
        let plan = Plan::new(self.state, self.state.run(handle), retry)?;
        if self.state.spec(plan.spec).data != self.state.spec(self.state.run(handle).spec).data {
            return Err(Rejection::SpecDiffers {
                version: plan.version,
                what: "its data declaration has changed".into(),
            });
        }
        if let Some(scope) = retry.repair {
            self.repair_after(handle, scope)?;
        }
        self.restart_run(handle, &plan, false);
        Ok(Reply::Done)
    }

    /// Retries all tasks of a run because its upstream run was retried. If that is not possible, or would ask again for an
    /// approval that was rejected, the run stays marked as outdated.
    pub(in crate::apply) fn retry_downstream(&mut self, handle: RunHandle) {
        self.spend_on_steps(handle);
        let Some(run) = self.state.tables.runs.get(handle).map(|run| run.id) else { return };
        let Ok(handle) = self.retryable_run(run) else { return };
        let record = self.state.run(handle);
        if record.state == RunState::Active || self.state.has_rejection(record) {
            return;
        }
        let first = self.state.spec(record.spec).tasks.iter().filter(|task| task.after.is_empty());
        let from = first.map(|task| task.name.clone()).collect();
        let retry = RetryRun { run, from, current: false, downstream: true, repair: None };
        if let Ok(plan) = Plan::new(self.state, record, &retry) {
            self.restart_run(handle, &plan, true);
        }
    }

    /// Looks up a run and checks that it can be retried.
    fn retryable_run(&self, id: RunId) -> Result<RunHandle, Rejection> {
        let Some(handle) = self.state.run_with_id(id) else {
            let summary = self.state.tables.summaries.get(&id);
            return Err(summary.map_or(Rejection::UnknownRun(id), |_| Rejection::DetailsExpired(id)));
        };
        let run = self.state.run(handle);
        let has_ended = matches!(run.state, RunState::Ended { .. });
        if !has_ended && !self.is_steady(run) {
            return Err(Rejection::RunNotFinished(run.id));
        }
        let job = self.state.job(run.job);
        if job.deleted {
            let tenant = self.state.tenant(job.tenant).name.clone();
            return Err(Rejection::UnknownJob { tenant, job: job.name.clone() });
        }
        if run.retries.as_ref().is_some_and(|retries| retries.count >= RETRIES_MAX) {
            return Err(Rejection::Full { what: "retries per run".into(), limit: RETRIES_MAX.into() });
        }
        if !has_ended {
            return Ok(handle);
        }
        if let Some(blocker) = run.target.as_deref().and_then(|target| self.blocker(*target)) {
            return Err(Rejection::InUse(format!(
                "cannot retry the run yet: {}",
                blocker.describe(self.state)
            )));
        }
        self.check_run_capacity(run.job)?;
        Ok(handle)
    }

    /// Returns true if a run is in progress, and is neither stopping some of its steps nor still beginning a retry.
    fn is_steady(&self, run: &Run) -> bool {
        let is_steady = |step: &Step| {
            step.to_retry() == 0
                && (self.state.task_spec(step).service.is_none()
                    || step.size == 0
                    || step.first_failure.is_none())
        };
        run.state == RunState::Active
            && !self.state.is_timed_out(run, self.now)
            && run.retries.as_ref().is_none_or(|retries| retries.setup.is_empty())
            && run.step_handles().all(|step| is_steady(self.state.step(step)))
    }

    fn restart_run(&mut self, handle: RunHandle, plan: &Plan, automatic: bool) {
        let run = self.state.run(handle);
        let is_live = run.state == RunState::Active;
        let steps: Vec<(StepHandle, &StepAction, u16)> = (0..)
            .zip(&plan.actions)
            .filter(|(_, action)| **action != StepAction::Keep)
            .map(|(position, action)| (run.step(position), action, plan.waits_for(self.state, run, position)))
            .collect();
        let reopened = steps.iter().filter(|(step, ..)| self.state.step(*step).is_ended()).count();
        self.revoke_unused_successes(handle, |position| {
            plan.actions[usize::from(position)] != StepAction::Keep
        });
        self.state.index.refund_run(&self.state.tables, handle);
        self.state.retain_spec(plan.spec);
        self.state.release_spec(self.state.run(handle).spec);
        let (at, by) = (self.now, self.actor.clone());
        self.state.tables.runs.update(handle, |run| {
            if !is_live {
                run.state.transition_to(RunState::Waiting(RunWait::Queued));
                (run.started, run.interval) = (None, None);
                run.retry_pending = false;
            }
            (run.spec, run.version) = (plan.spec, plan.version);
            run.steps_open += u16::try_from(reopened).expect("a run has at most 5,000 steps");
            if plan.directory == DirAction::Replace {
                run.files = None;
            }
            let before = run.retries.as_deref();
            run.retries = Some(Arc::new(RunRetries {
                count: before.map_or(0, |before| before.count).saturating_add(1),
                at,
                by,
                new_dirs: before.map_or(0, |before| before.new_dirs)
                    + u32::from(plan.directory == DirAction::Replace),
                needs_dir: plan.directory == DirAction::Preserve
                    || (is_live && before.is_some_and(|before| before.needs_dir)),
                downstream: plan.downstream || (is_live && before.is_some_and(|before| before.downstream)),
                automatic,
                setup: plan.setup.clone(),
                setup_failed: false,
            }));
            run.outdated &= !plan.from_start;
        });
        self.state.index.charge_run(&self.state.tables, handle);
        // Downstream runs that have not started yet wait until the run succeeds again.
        if self.is_outcome(handle) {
            self.record_run(handle, false);
        }
        let run = self.state.run(handle).clone();
        self.state.index.active_runs.insert((run.job, handle));
        self.state.index.bind_run(handle, &run);
        self.emit(StateEvent::RunRetried { run: handle, id: run.id });
        self.state.index.links.runs.extend(run.target.as_ref().map(|target| (target.window, handle)));
        self.spend_saturating(steps.len());
        for &(step, action, waits_for) in &steps {
            match action {
                StepAction::Keep => {}
                StepAction::Reopen => self.reopen_step(step),
                StepAction::Items(indexes) => self.repeat_items(step, indexes),
                StepAction::Reset => self.reset_step(step, waits_for),
            }
        }
        self.track_backfill_run(handle);
        if is_live {
            for (step, action) in
                (0..run.steps).map(|at| (run.step(at), &plan.actions[usize::from(at)])).rev()
            {
                match action {
                    // The timer of a queued gang names the number of retries.
                    StepAction::Keep if self.state.step(step).ready() > 0 => self.arm_gang_timeout(step),
                    StepAction::Keep => {}
                    StepAction::Reopen | StepAction::Items(_) => self.resume_step(step),
                    StepAction::Reset => self.to_open.push(step),
                }
            }
        } else if steps.is_empty() {
            // A run whose result was only marked has nothing to execute, so it needs no admission.
            self.start_run(handle);
        } else {
            self.admit(handle);
        }
    }

    /// Lets the finished tasks with these indexes wait again, and reopens their step if it has finished.
    fn repeat_items(&mut self, handle: StepHandle, indexes: &BTreeSet<u32>) {
        let (run, first_task) = self.state.tables.steps.update(handle, |step| {
            step.state = StepState::Open;
            step.tolerated = false;
            (step.missing_on, step.missing_everywhere) = (None, false);
            (step.run, step.first_task)
        });
        self.state.index.open_steps.insert(first_task, handle);
        for index in indexes {
            let task = self.state.step(handle).task(*index);
            self.discard_result(run, task);
            self.requeue_task(task);
        }
        self.state.index.requeue(&self.state.tables, handle);
        self.spend_saturating(indexes.len());
    }

    /// Removes the result of a finished task from its step's counters, and deletes its outputs.
    fn discard_result(&mut self, run: RunHandle, handle: TaskHandle) {
        let task = self.state.task(handle).clone();
        if let TaskState::Ended(reason) = task.state {
            self.state.tables.steps.update(task.step, |step| step.remove_result(&reason));
        }
        self.remove_outputs(run, handle);
    }

    /// Reopens a step in which some tasks run again.
    fn reopen_step(&mut self, handle: StepHandle) {
        let is_per_item = self.state.task_spec(self.state.step(handle)).flow.is_per_item();
        let first_task = self.state.tables.steps.update(handle, |step| {
            let with_record = step.failed - (step.size - step.opened);
            step.state = StepState::Open;
            step.times = StepTimes::default();
            (step.failed, step.tolerated) = (0, false);
            step.blocked = if is_per_item { step.size - step.opened } else { 0 };
            step.first_failure = None;
            (step.missing_on, step.missing_everywhere) = (None, false);
            step.set_to_retry(with_record, 0);
            step.first_task
        });
        self.state.index.open_steps.insert(first_task, handle);
    }

    /// Makes the failed tasks of a reopened step available for placement, once its run has been admitted.
    pub(super) fn resume_step(&mut self, handle: StepHandle) {
        self.state.tables.steps.update(handle, |step| step.times = StepTimes::ready_at(self.now));
        self.arm_gang_timeout(handle);
        self.state.index.requeue(&self.state.tables, handle);
        self.emit(StateEvent::StepOpened(handle));
        self.continue_retry(handle);
    }

    /// Discards all results of a step, so that it waits for its upstream steps again.
    fn reset_step(&mut self, handle: StepHandle, waits_for: u16) {
        self.set_awaits_condition(handle, false);
        self.state.tables.steps.update(handle, |step| *step = step.reset(waits_for));
        self.continue_retry(handle);
    }

    /// Deletes the outputs of a step's previous tasks and moves its failed tasks to the ready state. A timer
    /// resumes any work beyond the Raft log entry's budget.
    pub(in crate::apply) fn continue_retry(&mut self, handle: StepHandle) {
        let Some(run) = self.state.tables.steps.get(handle).map(|step| step.run) else { return };
        let done = self.remove_earlier_outputs(run, handle)
            && (!self.state.may_run(self.state.step(handle)) || self.ready_failed_tasks(handle));
        if done {
            self.release_all_items(handle);
        } else {
            self.arm(self.now, Timer::RetryStep(handle));
        }
    }

    /// Deletes the outputs of a step's tasks from before the retry. Returns false if the Raft log entry's
    /// budget ran out first.
    fn remove_earlier_outputs(&mut self, run: RunHandle, handle: StepHandle) -> bool {
        let mut has_removed = false;
        while let Some(task) = self.earlier_output(handle)
            && self.try_spend()
        {
            self.remove_outputs(run, task);
            has_removed = true;
        }
        // The run may have been cancelled and have finished in the meantime.
        if has_removed {
            self.recount_details(run);
        }
        self.earlier_output(handle).is_none()
    }

    fn remove_outputs(&mut self, run: RunHandle, task: TaskHandle) {
        let Some(outputs) = self.state.tables.outputs.remove(&task) else { return };
        let record = self.state.run(run);
        let (tenant, has_ended) = (self.state.job(record.job).tenant, RunEnd::of(record).is_some());
        self.state.tables.runs.update(run, |run| {
            run.output_bytes = run.output_bytes.saturating_sub(outputs.bytes());
            run.output_memory = run.output_memory.saturating_sub(outputs.memory());
        });
        if !has_ended {
            self.state.index.refund(tenant, outputs.memory());
        }
    }

    /// Returns a task from before the retry that still has outputs.
    fn earlier_output(&self, handle: StepHandle) -> Option<TaskHandle> {
        let outputs = &self.state.tables.outputs;
        // Outputs from older retries have already been deleted.
        let mut newest_first = self.state.step(handle).previous_tasks().iter().rev();
        newest_first.find_map(|earlier| outputs.range(earlier.handles()).next().map(|(task, _)| *task))
    }

    /// Moves the tasks that failed before the retry to the ready state. Returns false if the Raft log entry's
    /// budget ran out first.
    ///
    /// Tasks are scanned in index order, so the failed tasks ahead of the cursor are all from before the
    /// retry, even if others have failed again since.
    pub(super) fn ready_failed_tasks(&mut self, handle: StepHandle) -> bool {
        let step = self.state.step(handle).clone();
        let Some(retries) = step.retries.filter(|retries| retries.remaining > 0) else { return true };
        let (mut left, mut index) = (retries.remaining, retries.from);
        while left > 0 {
            let task = TaskHandle(step.first_task.0 + u64::from(index));
            // Failed tasks always have a full record, because only successful tasks are compacted.
            let failure = match self.state.tables.tasks.get(task).map(|task| &task.state) {
                Some(TaskState::Ended(reason)) if reason.is_failure() => Some(reason.clone()),
                _ => None,
            };
            if (failure.is_some() || index.is_multiple_of(SCANS_PER_TRANSITION)) && !self.try_spend() {
                break;
            }
            if let Some(reason) = failure {
                self.state.tables.steps.update(handle, |step| step.remove_retried_failure(&reason));
                self.requeue_task(task);
                self.repeat_item_downstream(handle, index);
                left -= 1;
            }
            index += 1;
        }
        self.state.tables.steps.update(handle, |step| step.set_to_retry(left, index));
        self.state.index.requeue(&self.state.tables, handle);
        left == 0
    }

    /// Discards the results that an item got downstream of its failure in `origin`. Other failures of the item are left
    /// to the scans of their own steps. This is one unit of work, so that a cancellation leaves no stale result.
    fn repeat_item_downstream(&mut self, origin: StepHandle, index: u32) {
        let mut pending = self.item_dependents_of(origin);
        while let Some(handle) = pending.pop() {
            let step = self.state.step(handle);
            if step.state != StepState::Open || index >= step.opened {
                continue;
            }
            let (run, task) = (step.run, step.task(index));
            let state = self.state.tables.tasks.get(task).map(|task| &task.state);
            if !matches!(state, Some(TaskState::Ended(reason)) if !reason.is_failure()) {
                continue;
            }
            self.discard_result(run, task);
            self.requeue_task(task);
            self.spend_saturating(1);
            pending.extend(self.item_dependents_of(handle));
        }
    }

    /// Returns a step in which a retry may still discard results that the items of `step` depend on.
    /// Adds the number of records visited to `reads`.
    pub(super) fn requeuing_step(&self, step: &Step, reads: &mut usize) -> Option<StepHandle> {
        let run = Some(self.state.run(step.run)).filter(|run| run.retries.is_some())?;
        let last = self.state.limiting_exit(step).unwrap_or(step).position;
        let mut steps = (0..=last).map(|at| run.step(at)).inspect(|_| *reads += 1);
        steps.find(|step| self.state.step(*step).to_retry() > 0)
    }

    /// Lets a finished task wait again and resets its retry count. Attempt numbers keep increasing.
    fn requeue_task(&mut self, handle: TaskHandle) {
        let step = self.state.task(handle).step;
        let is_per_item = self.state.task_spec(self.state.step(step)).flow.is_per_item();
        self.state.tables.tasks.update(handle, |task| {
            task.state.transition_to(if is_per_item {
                TaskState::Blocked(BlockedOn::Upstream)
            } else {
                TaskState::Ready
            });
            task.uncounted = task.attempts;
            task.reset_uncounted_failures();
        });
        self.state.index.open_tasks.insert(handle);
        if is_per_item {
            self.state.tables.steps.update(step, |step| step.blocked += 1);
        } else {
            self.state.index.ready_tasks.insert(handle);
            self.emit(StateEvent::TaskReady(handle));
        }
    }
}
