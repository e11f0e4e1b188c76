//! The step lifecycle. A step opens when the results of its upstream steps satisfy its trigger rule, and its
//! own result is propagated to its downstream steps.

use berth_types::command::event::StateEvent;
use berth_types::id::{StepHandle, TaskHandle};
use berth_types::job_spec::{Count, TaskRole, TriggerDecision};
use berth_types::model::{RunState, Step, StepState, StepTimes, WorkItem};
use berth_types::reason::{EndReason, SkipReason};

use crate::apply::Change;
use crate::outputs::StepOutput;
use crate::{State, assignment};

/// The cost of opening, updating or finishing a step, in reads.
const STEP_CHANGE_READS: usize = 16;

impl Change<'_> {
    /// Opens the steps in `to_open`, releases the tasks in `to_release`, and continues with whatever becomes ready
    /// as a result. Work items take over beyond the budget.
    pub(in crate::apply) fn open_steps(&mut self) {
        loop {
            if let Some(step) = self.to_open.pop() {
                // Adopting an attempt relies on the effects of those before it.
                if self.has_budget() || self.is_adopting {
                    self.open_if_ready(step);
                } else {
                    self.enqueue_work(WorkItem::Open(step));
                }
            } else if let Some((step, indexes)) = self.to_release.pop() {
                self.release_items(step, indexes);
            } else {
                return;
            }
        }
    }

    /// Opens a step that was ready in an earlier log entry. Its run may have been retried or compacted since.
    pub(in crate::apply) fn open_queued_step(&mut self, handle: StepHandle) {
        if self.state.tables.steps.get(handle).is_some() {
            self.open_if_ready(handle);
        }
    }

    /// Opens or ends a waiting step, if its trigger rule has been decided. Every step that starts passes through here.
    fn open_if_ready(&mut self, handle: StepHandle) {
        let step = self.state.step(handle);
        if step.state != StepState::Waiting {
            return;
        }
        if !self.state.may_run(step) {
            // `sweep_run` ends the steps of a cancelled run, except for an exit whose members were still stopping.
            let is_left = self.state.task_spec(step).is_exit() && step.waits_for == 0;
            if let Some(reason) = self.stop_reason(step).filter(|_| is_left) {
                self.fail_waiting_step(handle, reason);
            }
            return;
        }
        self.spend_on_reads(self.state.task_spec(step).after.len());
        let step = self.state.step(handle);
        let Some(decision) = self.state.decide(step) else { return };
        if let Some(reason) = decision.end_reason() {
            return self.end_waiting_step(handle, reason);
        }
        // `open_output_readers` tries again when the source finishes.
        if self.state.unfinished_sources(step).next().is_some() {
            return;
        }
        let flow = &self.state.task_spec(step).flow;
        if flow.condition.is_some() && !flow.is_per_item() {
            self.set_awaits_condition(handle, true);
        } else {
            self.open_step(handle);
        }
    }

    /// Determines a step's array size and makes its tasks available for placement.
    pub(in crate::apply) fn open_step(&mut self, handle: StepHandle) {
        if let Some(reason) = self.stop_reason(self.state.step(handle)) {
            return self.fail_waiting_step(handle, reason);
        }
        self.arm_cleanup_timeout(handle);
        let step = self.state.step(handle);
        if self.state.task_spec(step).is_exit() && !self.state.has_upstream_items(step) {
            return self.end_waiting_step(handle, self.state.group_result(step, None));
        }
        let is_array = self.state.task_spec(step).count != Count::Single;
        let size = self.size_of(step).and_then(|size| self.check_step_size(step, size));
        self.spend_on_reads(
            STEP_CHANGE_READS + self.state.outputs_counted(step) + self.state.param_reads(step),
        );
        match size {
            Ok(0) if is_array => self.end_waiting_step(handle, EndReason::Skipped(SkipReason::NoItems)),
            Ok(size) => self.open_with_size(handle, size),
            Err(reason) => self.fail_waiting_step(handle, reason),
        }
    }

    pub(in crate::apply) fn open_with_size(&mut self, handle: StepHandle, size: u32) {
        self.set_awaits_condition(handle, false);
        let spec = self.state.task_spec(self.state.step(handle));
        let is_per_item = spec.flow.is_per_item();
        // An entry that treats all items alike needs no tasks, and succeeds at once.
        let size = if spec.is_entry() && !is_per_item { 0 } else { size };
        let first_task = TaskHandle(self.state.tables.header.next.task);
        self.state.tables.header.next.task += u64::from(size);
        self.state.tables.steps.update(handle, |step| {
            assert_eq!(step.state, StepState::Waiting, "a step opens once");
            step.state = StepState::Open;
            step.times = StepTimes::ready_at(self.now);
            step.size = size;
            step.blocked = if is_per_item { size } else { 0 };
            step.first_task = first_task;
        });
        if size > 0 {
            self.state.index.open_steps.insert(first_task, handle);
        }
        self.state.index.requeue(&self.state.tables, handle);
        self.arm_gang_timeout(handle);
        self.watch_service(handle);
        self.emit(StateEvent::StepOpened(handle));
        self.release_all_items(handle);
        let dependents = self.item_dependents_of(handle);
        self.to_open.extend(dependents);
        self.close_if_done(handle);
    }

    fn size_of(&self, step: &Step) -> Result<u32, EndReason> {
        self.state.check_inherited_params(step)?;
        match &self.state.task_spec(step).count {
            Count::Single if self.is_wait_satisfied(step) => Ok(0),
            Count::Single => Ok(1),
            Count::Fixed(count) => Ok(*count),
            Count::Param(name) => self.state.size_from_param(step, name),
            Count::Each(values) => Ok(u32::try_from(values.len()).unwrap_or(u32::MAX)),
            Count::LengthOf { task, key } => {
                let source = self.state.step(self.state.run(step.run).step(*task));
                let values = StepOutput::new(self.state, source, key).array_size();
                let values = values.map_err(|error| assignment::Error::from(error).end_reason())?;
                let limit = self.state.limits.array;
                match u32::try_from(values) {
                    Ok(size) if size <= limit => Ok(size),
                    // Fail instead of truncating: a partial array would look like a complete one.
                    _ => Err(EndReason::StartFailed(
                        format!("`{key}` has {values} values, but an array is limited to {limit} tasks")
                            .into(),
                    )),
                }
            }
        }
    }

    /// Updates a step and its downstream steps after its task at `index` has finished.
    pub(in crate::apply) fn task_ended(&mut self, handle: StepHandle, index: u32, reason: &EndReason) {
        self.release_next_items(handle, index);
        self.apply_item_limits(handle, reason);
        let step = self.state.step(handle);
        let is_first =
            if reason.is_failure() { step.failed == 1 } else { reason.is_success() && step.succeeded == 1 };
        // The first success or failure in an array can satisfy a rule such as `one_success`. Skipping or
        // failing a downstream step waits until the whole array has finished.
        if is_first {
            self.sync_services_later(step.run);
            for dependent in self.dependents_of(handle) {
                let record = self.state.step(dependent);
                let spec = self.state.task_spec(record);
                let results = self.state.results_for(spec, self.state.step(handle));
                if record.state == StepState::Waiting
                    && spec.trigger.decide_early(results) == Some(TriggerDecision::Start)
                {
                    self.to_open.push(dependent);
                }
            }
        }
        self.close_if_done(handle);
    }

    /// Finishes a step if all of its tasks have finished, and updates its downstream steps.
    pub(in crate::apply) fn close_if_done(&mut self, handle: StepHandle) {
        let step = self.state.step(handle);
        // A step that was stopped must not finish before the tasks upstream of it have.
        if step.state != StepState::Open
            || step.finished() < step.size
            || self.state.item_upstream_steps(step).any(|upstream| !upstream.is_ended())
        {
            return;
        }
        self.close_step(handle, step.final_state());
    }

    /// Finishes a step, updates its downstream steps, and finishes the run if this was its last step.
    pub(in crate::apply) fn close_step(&mut self, handle: StepHandle, state: StepState) {
        self.end_step(handle, state);
        self.trigger_task_dependents(handle);
        self.sync_services_later(self.state.step(handle).run);
        let step = self.state.step(handle);
        let was_ready = step.was_ready;
        if self.state.task_spec(step).service.is_some() {
            // `on_failure` and `finally` wait until a service has stopped.
            self.update_dependents(handle, |role| role != TaskRole::Main);
        }
        if !was_ready {
            self.unblock_downstream(handle);
        }
        self.end_run_if_done(handle);
    }

    /// Continues the run after a step has finished, or after a service has become ready instead.
    pub(super) fn unblock_downstream(&mut self, handle: StepHandle) {
        if self.is_repeated_setup(handle) {
            // Arrays that were stopped meanwhile can finish only now.
            self.item_dependents_of(handle).into_iter().for_each(|array| self.release_all_items(array));
            self.continue_setup(self.state.step(handle).run);
        } else {
            let is_service = self.state.task_spec(self.state.step(handle)).service.is_some();
            self.update_dependents(handle, |role| !is_service || role == TaskRole::Main);
        }
    }

    /// Fails a step that never opened, and updates its downstream steps.
    pub(super) fn fail_waiting_step(&mut self, handle: StepHandle, reason: EndReason) {
        self.state
            .tables
            .steps
            .update(handle, |step| (step.first_failure, step.skip_reason) = (Some(reason), None));
        self.close_step(handle, StepState::Failed);
    }

    /// Ends a step that never opened, and updates its downstream steps.
    pub(super) fn end_waiting_step(&mut self, handle: StepHandle, reason: EndReason) {
        let state = self.state.tables.steps.update(handle, |step| step.set_end_reason(reason));
        self.close_step(handle, state);
    }

    /// Fails the tasks of an array that were never placed, and those that a retry of the run has not requeued
    /// yet.
    pub(super) fn fail_unopened(&mut self, handle: StepHandle, reason: &EndReason) {
        let step = self.state.step(handle);
        // `step.failed` already includes any indexes that an earlier call marked as failed.
        let records = step.live + step.backoff + step.finished();
        let unopened = step.size.saturating_sub(records);
        if step.state != StepState::Open || unopened == 0 {
            return;
        }
        self.state.tables.steps.update(handle, |step| {
            step.failed += unopened;
            step.blocked = 0;
            step.set_to_retry(0, 0);
            step.first_failure.get_or_insert_with(|| reason.clone());
        });
        self.state.index.requeue(&self.state.tables, handle);
        self.release_members(handle, None);
        self.close_if_done(handle);
    }

    fn end_step(&mut self, handle: StepHandle, state: StepState) {
        self.set_awaits_condition(handle, false);
        let step = self.state.step(handle);
        // `allow_failure` never covers a stopped run.
        let tolerated = state == StepState::Failed
            && self.state.is_failure_allowed(step)
            && self.state.may_run(step)
            && self.stop_reason(step).is_none();
        let (run, first_task) = self.state.tables.steps.update(handle, |step| {
            (step.state, step.tolerated) = (state, tolerated);
            step.times.record_end(self.now);
            (step.run, step.first_task)
        });
        if self.state.index.open_steps.get(&first_task) == Some(&handle) {
            self.state.index.open_steps.remove(&first_task);
        }
        self.state.index.requeue(&self.state.tables, handle);
        self.state.tables.runs.update(run, |run| run.steps_open -= 1);
        self.hand_over_capacity(handle);
        self.emit(StateEvent::StepEnded(handle));
        self.spend_on_reads(STEP_CHANGE_READS);
        if tolerated {
            let failed =
                self.state.members_of(self.state.step(handle)).filter(|step| step.state == StepState::Failed);
            for member in Vec::from_iter(failed.map(|step| self.state.run(run).step(step.position))) {
                self.emit(StateEvent::StepUpdated(member));
            }
        }
    }

    /// Has the steps directly downstream of a finished step evaluated, if its result can decide them. That is left to
    /// [`Change::open_steps`], so that a chain of skips or failures stays within the budget.
    fn update_dependents(&mut self, handle: StepHandle, includes: impl Fn(TaskRole) -> bool) {
        for dependent in self.dependents_of(handle) {
            if !includes(self.state.task_spec(self.state.step(dependent)).role) {
                continue;
            }
            self.release_all_items(dependent);
            if self.state.step(dependent).state != StepState::Waiting {
                continue;
            }
            self.state.tables.steps.update(dependent, |step| step.waits_for -= 1);
            let step = self.state.step(dependent);
            let spec = self.state.task_spec(step);
            if step.waits_for == 0
                || !spec.flow.after_each.is_empty()
                || self.state.task_spec(self.state.step(handle)).is_entry()
                || self.state.run_services(self.state.run(step.run)).is_some()
                || spec.trigger.decide_early(self.state.results_for(spec, self.state.step(handle))).is_some()
            {
                self.to_open.push(dependent);
            }
        }
        self.open_output_readers(handle);
    }

    /// Has the steps evaluated that may have waited only for the outputs of this finished step.
    fn open_output_readers(&mut self, handle: StepHandle) {
        let step = self.state.step(handle);
        let run = self.state.run(step.run);
        for reader in self.state.spec_record(run.spec).output_readers(step.position).map(|at| run.step(at)) {
            let record = self.state.step(reader);
            if record.state == StepState::Waiting && self.state.unfinished_sources(record).next().is_none() {
                self.to_open.push(reader);
            }
        }
    }

    pub(super) fn end_run_if_done(&mut self, handle: StepHandle) {
        let run = self.state.step(handle).run;
        let record = self.state.run(run);
        if record.steps_open == 0 && !matches!(record.state, RunState::Ended { .. }) {
            self.end_run(run);
        }
    }

    /// Returns the steps that list a step in `after`, and charges for visiting them.
    fn dependents_of(&mut self, handle: StepHandle) -> Vec<StepHandle> {
        let step = self.state.step(handle);
        let run = self.state.run(step.run);
        let spec = self.state.tables.specs.get(run.spec).expect("a run's spec exists");
        let positions = spec.dependents[usize::from(step.position)].iter();
        let dependents: Vec<StepHandle> = positions.map(|&position| run.step(position)).collect();
        self.spend_on_reads(STEP_CHANGE_READS * dependents.len());
        dependents
    }
}

impl State {
    /// Returns the number of tasks whose outputs determine a step's size.
    fn outputs_counted(&self, step: &Step) -> usize {
        let Count::LengthOf { task, .. } = self.task_spec(step).count else { return 0 };
        self.outputs_of(self.step(self.run(step.run).step(task))).count()
    }
}
