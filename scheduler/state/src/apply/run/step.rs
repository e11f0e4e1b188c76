//! The step lifecycle. A step opens when the results of its upstream steps satisfy its trigger rule, and its
//! own result is propagated to its downstream steps.

use berth_types::command::event::StateEvent;
use berth_types::id::{StepHandle, TaskHandle};
use berth_types::job_spec::{Count, ProgramSpec, ResultCounts, TriggerDecision};
use berth_types::model::{RunState, Step, StepState, StepTimes, TaskState, WorkItem};
use berth_types::reason::EndReason;

use crate::apply::Change;
use crate::outputs::StepOutput;
use crate::{State, assignment};

/// The cost of opening, updating or finishing a step, in reads.
const STEP_CHANGE_READS: usize = 8;

impl Change<'_> {
    /// Opens the steps in `to_open`, and any steps that become ready as a result. Work items open those that exceed
    /// the budget.
    pub(in crate::apply) fn open_steps(&mut self) {
        while let Some(step) = self.to_open.pop() {
            // Adopting an attempt relies on the effects of those before it.
            if self.has_budget() || self.is_adopting {
                self.open_if_ready(step);
            } else {
                self.enqueue_work(WorkItem::Open(step));
            }
        }
    }

    /// Opens a step that was ready in an earlier log entry. Its run may have been retried or compacted since.
    pub(in crate::apply) fn open_queued_step(&mut self, handle: StepHandle) {
        if self.state.tables.steps.get(handle).is_some_and(|step| self.state.is_triggered(step)) {
            self.open_if_ready(handle);
        }
    }

    fn open_if_ready(&mut self, handle: StepHandle) {
        let step = self.state.step(handle);
        // The run may have been cancelled in the meantime. If a source is unfinished, `open_output_readers` tries
        // again when it finishes.
        if step.state == StepState::Waiting
            && self.state.may_run(step)
            && self.state.unfinished_sources(step).next().is_none()
        {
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
        let size = self.size_of(step).and_then(|size| self.check_gang_size(step, size));
        self.spend_on_reads(
            STEP_CHANGE_READS + self.state.outputs_counted(step) + self.state.param_reads(step),
        );
        match size {
            Ok(size) => self.open_with_size(handle, size),
            Err(reason) => self.fail_waiting_step(handle, reason),
        }
    }

    pub(in crate::apply) fn open_with_size(&mut self, handle: StepHandle, size: u32) {
        let first_task = TaskHandle(self.state.tables.header.next.task);
        self.state.tables.header.next.task += u64::from(size);
        self.state.tables.steps.update(handle, |step| {
            assert_eq!(step.state, StepState::Waiting, "a step opens once");
            step.state = StepState::Open;
            step.times = StepTimes::ready_at(self.now);
            step.size = size;
            step.first_task = first_task;
        });
        if size > 0 {
            self.state.index.open_steps.insert(first_task, handle);
        }
        self.state.index.requeue(&self.state.tables, handle);
        self.arm_gang_timeout(handle);
        self.emit(StateEvent::StepOpened(handle));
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
                let values = StepOutput::new(self.state, source, key).values();
                let values = values.map_err(|error| assignment::Error::from(error).end_reason())?.count();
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

    /// Updates a step and its downstream steps after one of its tasks has finished with `reason`.
    pub(in crate::apply) fn task_ended(&mut self, handle: StepHandle, reason: EndReason) {
        let step = self.state.step(handle);
        let spec = self.state.task_spec(step);
        let only_skips = step.first_failure.as_ref().is_some_and(|first| spec.is_skipped_by(first));
        let result = if reason.is_success() {
            (step.succeeded == 1).then_some(ResultCounts { succeeded: 1, ..ResultCounts::default() })
        } else if spec.is_skipped_by(&reason) || (step.failed > 1 && !only_skips) {
            None
        } else {
            // A failure takes precedence over an earlier skip, which would not fail the run.
            self.state.tables.steps.update(handle, |step| step.first_failure = Some(reason));
            Some(ResultCounts { failed: 1, ..ResultCounts::default() })
        };
        // The first success or failure in an array can satisfy a rule such as `one_success`. Skipping or
        // failing a downstream step waits until the whole array has finished.
        if let Some(result) = result {
            for dependent in self.dependents_of(handle) {
                let record = self.state.step(dependent);
                if record.state == StepState::Waiting
                    && self.state.task_spec(record).trigger.decide_early(result)
                        == Some(TriggerDecision::Start)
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
        if step.state != StepState::Open || step.succeeded + step.failed < step.size {
            return;
        }
        let state = match &step.first_failure {
            _ if step.failed == 0 => StepState::Succeeded,
            Some(reason) if self.state.task_spec(step).is_skipped_by(reason) => StepState::Skipped,
            _ => StepState::Failed,
        };
        if state == StepState::Skipped {
            // A skipped step does not fail the run.
            self.state.tables.steps.update(handle, |step| step.first_failure = None);
        }
        self.close_step(handle, state);
    }

    /// Finishes a step, updates its downstream steps, and finishes the run if this was its last step.
    pub(in crate::apply) fn close_step(&mut self, handle: StepHandle, state: StepState) {
        self.end_step(handle, state);
        self.trigger_task_dependents(handle);
        self.update_dependents(handle);
        self.end_run_if_done(handle);
    }

    /// Fails a step that never opened, and updates its downstream steps.
    pub(super) fn fail_waiting_step(&mut self, handle: StepHandle, reason: EndReason) {
        self.state.tables.steps.update(handle, |step| step.first_failure = Some(reason));
        self.close_step(handle, StepState::Failed);
    }

    /// Fails the tasks of an array that were never placed, and those that a retry of the run has not requeued
    /// yet.
    pub(super) fn fail_unopened(&mut self, handle: StepHandle, reason: &EndReason) {
        let step = self.state.step(handle);
        // `step.failed` already includes any indexes that an earlier call marked as failed.
        let records = step.live + step.backoff + step.succeeded + step.failed;
        let unopened = step.size.saturating_sub(records);
        if step.state != StepState::Open || unopened == 0 {
            return;
        }
        self.state.tables.steps.update(handle, |step| {
            step.failed += unopened;
            step.set_to_retry(0, 0);
            step.first_failure.get_or_insert_with(|| reason.clone());
        });
        self.state.index.requeue(&self.state.tables, handle);
        self.close_if_done(handle);
    }

    fn end_step(&mut self, handle: StepHandle, state: StepState) {
        let (run, first_task) = self.state.tables.steps.update(handle, |step| {
            step.state = state;
            step.times.record_end(self.now);
            (step.run, step.first_task)
        });
        if self.state.index.open_steps.get(&first_task) == Some(&handle) {
            self.state.index.open_steps.remove(&first_task);
        }
        self.state.index.requeue(&self.state.tables, handle);
        self.state.tables.runs.update(run, |run| run.steps_open -= 1);
        self.emit(StateEvent::StepEnded(handle));
        self.spend_on_reads(STEP_CHANGE_READS);
    }

    /// Evaluates the trigger rules of the steps downstream of a finished step. If that skips or fails a step,
    /// continues with the steps downstream of it.
    fn update_dependents(&mut self, handle: StepHandle) {
        let mut finished = vec![handle];
        while let Some(upstream) = finished.pop() {
            let result = self.state.results_of(self.state.step(upstream));
            for dependent in self.dependents_of(upstream) {
                match self.evaluate_trigger(dependent, result) {
                    None => {}
                    // If the run was cancelled, only a `finally` step opens. `sweep_run` ends the others.
                    Some(TriggerDecision::Start) => self.to_open.push(dependent),
                    Some(TriggerDecision::Skip) => {
                        self.end_step(dependent, StepState::Skipped);
                        finished.push(dependent);
                    }
                    Some(TriggerDecision::Fail) => {
                        self.state.tables.steps.update(dependent, |step| {
                            step.first_failure = Some(EndReason::UpstreamFailed);
                        });
                        self.end_step(dependent, StepState::Failed);
                        finished.push(dependent);
                    }
                }
            }
            self.open_output_readers(upstream);
        }
    }

    /// Opens the steps whose trigger rule is already satisfied, and that waited only for the outputs of this
    /// finished step.
    fn open_output_readers(&mut self, handle: StepHandle) {
        let step = self.state.step(handle);
        let run = self.state.run(step.run);
        for reader in self.state.spec_record(run.spec).output_readers(step.position).map(|at| run.step(at)) {
            let record = self.state.step(reader);
            if record.state == StepState::Waiting
                && self.state.unfinished_sources(record).next().is_none()
                && self.state.is_triggered(record)
            {
                self.to_open.push(reader);
            }
        }
    }

    /// Evaluates a step's trigger rule after one of its upstream steps has finished. Returns `None` if the
    /// step must keep waiting or is not waiting at all.
    fn evaluate_trigger(&mut self, handle: StepHandle, result: ResultCounts) -> Option<TriggerDecision> {
        if self.state.step(handle).state != StepState::Waiting {
            return None;
        }
        let waits_for = self.state.tables.steps.update(handle, |step| {
            step.waits_for -= 1;
            step.waits_for
        });
        let step = self.state.step(handle);
        let trigger = self.state.task_spec(step).trigger;
        match waits_for {
            0 => Some(trigger.decide(self.state.upstream_results(step))),
            _ => trigger.decide_early(result),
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
    /// Returns true if the trigger rule of a waiting step is satisfied.
    fn is_triggered(&self, step: &Step) -> bool {
        let trigger = self.task_spec(step).trigger;
        step.waits_for == 0
            || trigger.decide_early(self.upstream_results(step)) == Some(TriggerDecision::Start)
    }

    /// Returns the number of tasks whose outputs determine a step's size.
    fn outputs_counted(&self, step: &Step) -> usize {
        let Count::LengthOf { task, .. } = self.task_spec(step).count else { return 0 };
        self.outputs_of(self.step(self.run(step.run).step(task))).count()
    }

    /// Tallies the results of the finished tasks in a step's upstream steps.
    pub(super) fn upstream_results(&self, step: &Step) -> ResultCounts {
        let run = self.run(step.run);
        let mut results = ResultCounts::default();
        for upstream in &self.task_spec(step).after {
            let ResultCounts { succeeded, failed, skipped } = self.results_of(self.step(run.step(*upstream)));
            results.succeeded += succeeded;
            results.failed += failed;
            results.skipped += skipped;
        }
        results
    }

    /// Tallies the results of a step's finished tasks. A step that has no tasks, or whose result a user has
    /// overridden, counts as one task.
    fn results_of(&self, step: &Step) -> ResultCounts {
        let none = ResultCounts::default();
        let is_one_result = step.size == 0 || step.mark.is_some();
        match step.state {
            StepState::Waiting => none,
            StepState::Succeeded => ResultCounts { succeeded: step.size.max(1) as usize, ..none },
            StepState::Failed if is_one_result => ResultCounts { failed: 1, ..none },
            StepState::Skipped if is_one_result => ResultCounts { skipped: 1, ..none },
            StepState::Open | StepState::Failed | StepState::Skipped => {
                let skipped = self.skipped_tasks(step);
                let failed = (step.failed as usize).saturating_sub(skipped);
                ResultCounts { succeeded: step.succeeded as usize, failed, skipped }
            }
        }
    }

    /// Counts the tasks that timed out in a wait step with `on_timeout: skip`.
    fn skipped_tasks(&self, step: &Step) -> usize {
        let ProgramSpec::Wait(wait) = &self.task_spec(step).program else { return 0 };
        let tasks = (0..step.opened).filter_map(|index| self.tables.tasks.get(step.task(index)));
        tasks
            .take_while(|_| step.failed > 0)
            .filter(|task| matches!(&task.state, TaskState::Ended(reason) if wait.is_skipped_by(reason)))
            .count()
    }
}
