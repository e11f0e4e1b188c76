//! `RetryRun`: begins a run again that is over. What succeeded is kept, outputs included.
//!
//! ```text
//!   step succeeded            stays as it is
//!   some of its tasks failed  opens again; these tasks get new tries, the others stay
//!   it never opened           waits again for the steps before it
//!   retried as a whole        the same; its tasks get new records, and its outputs are removed
//! ```

mod mark;
mod plan;

use std::sync::Arc;

use berth_types::command::RetryRun;
use berth_types::command::event::Event;
use berth_types::command::reply::{Refusal, Reply};
use berth_types::id::{RunHandle, RunId, StepHandle, TaskHandle};
use berth_types::model::transition::Phased;
use berth_types::model::{EarlierTasks, RunCause, RunRetries, RunState, Step, StepState, TaskState, Timer};

use crate::apply::Change;
use plan::{Directory, Part, Plan};

/// How often a run can begin again.
const RETRIES_MAX: u32 = 1_000;
/// Looking at this many tasks takes about as long as changing one.
const LOOKS_A_CHANGE: u32 = 16;

impl Change<'_> {
    pub(in crate::apply) fn retry_run(&mut self, retry: &RetryRun) -> Result<Reply, Refusal> {
        let handle = self.run_that_is_over(retry.run)?;
        let plan = Plan::new(self.state, self.state.run(handle), retry)?;
        if self.state.spec(plan.spec).data != self.state.spec(self.state.run(handle).spec).data {
            return Err(Refusal::SpecDiffers {
                version: plan.version,
                what: "it declares other data".into(),
            });
        }
        if let Some(reach) = retry.repair {
            self.repair_after(handle, reach)?;
        }
        self.begin_again(handle, &plan);
        Ok(Reply::Done)
    }

    /// Retries a run as a whole, because a run before it was retried. Leaves it as it is if that is not possible:
    /// it stays marked as outdated.
    pub(in crate::apply) fn retry_downstream(&mut self, run: RunId) {
        let Ok(handle) = self.run_that_is_over(run) else { return };
        let record = self.state.run(handle);
        let first = self.state.spec(record.spec).tasks.iter().filter(|task| task.after.is_empty());
        let from = first.map(|task| task.name.clone()).collect();
        let retry = RetryRun { run, from, current: false, downstream: true, repair: None };
        if let Ok(plan) = Plan::new(self.state, record, &retry) {
            self.begin_again(handle, &plan);
        }
    }

    /// Finds a run that can begin again.
    fn run_that_is_over(&self, id: RunId) -> Result<RunHandle, Refusal> {
        let Some(handle) = self.state.run_with_id(id) else {
            let summary = self.state.tables.summaries.get(&id);
            return Err(summary.map_or(Refusal::UnknownRun(id), |_| Refusal::DetailsGone(id)));
        };
        let run = self.state.run(handle);
        if !matches!(run.state, RunState::Ended { .. }) {
            return Err(Refusal::RunNotOver(run.id));
        }
        let job = self.state.job(run.job);
        if job.deleted {
            let tenant = self.state.tenant(job.tenant).name.clone();
            return Err(Refusal::UnknownJob { tenant, job: job.name.clone() });
        }
        if run.retries.as_ref().is_some_and(|retries| retries.count >= RETRIES_MAX) {
            return Err(Refusal::Full { what: "retries of a run".into(), limit: RETRIES_MAX.into() });
        }
        if let Some(blocker) = run.making.as_deref().and_then(|making| self.blocker(*making)) {
            return Err(Refusal::InUse(format!(
                "the run cannot begin again yet: {}",
                blocker.words(self.state)
            )));
        }
        self.check_room_for_run()?;
        Ok(handle)
    }

    fn begin_again(&mut self, handle: RunHandle, plan: &Plan) {
        self.forget_end(handle);
        self.state.retain_spec(plan.spec);
        self.state.release_spec(self.state.run(handle).spec);
        let retried = plan.parts.iter().filter(|part| **part != Part::Stays).count();
        let (at, by) = (self.now, self.actor.clone());
        self.state.tables.runs.update(handle, |run| {
            run.state.become_(RunState::Active);
            (run.spec, run.version) = (plan.spec, plan.version);
            run.steps_open = u16::try_from(retried).expect("a run has at most 5,000 steps");
            if plan.directory == Directory::New {
                run.files = None;
            }
            let before = run.retries.as_deref();
            run.retries = Some(Arc::new(RunRetries {
                count: before.map_or(0, |before| before.count) + 1,
                at,
                by,
                new_dirs: before.map_or(0, |before| before.new_dirs)
                    + u32::from(plan.directory == Directory::New),
                needs_dir: plan.directory == Directory::Needed,
                downstream: plan.downstream,
            }));
            run.outdated &= !plan.from_start;
            run.again = false;
        });
        let run = self.state.run(handle).clone();
        self.state.index.active_runs.insert((run.job, handle));
        self.state.index.bind_run(handle, &run);
        self.emit(Event::RunRetried { run: handle, id: run.id });
        self.limit_run(handle);
        self.spend_all(retried);
        // `open_steps` begins with the last one of its list, and the first steps should be opened first.
        for (step, part) in run.step_handles().rev().zip(plan.parts.iter().rev()) {
            match part {
                Part::Stays => {}
                Part::OpensAgain => {
                    self.open_again(step);
                    self.limit_gang(step);
                }
                Part::WaitsAgain { waits_for } => self.wait_again(step, *waits_for),
            }
        }
        self.begin_window_again(handle);
    }

    /// Takes back what followed from the end of a run.
    fn forget_end(&mut self, handle: RunHandle) {
        self.forget_collapse(handle);
        let run = self.state.run(handle);
        let RunState::Ended { reason, .. } = &run.state else { return };
        let (cause, succeeded) = (run.cause, reason.is_success());
        if let RunCause::Backfill { id } = cause {
            self.backfill_run_retried(id, succeeded);
        }
        if succeeded {
            self.take_back_success(handle);
        }
    }

    /// Opens a step again of which some tasks failed.
    fn open_again(&mut self, handle: StepHandle) {
        let first_task = self.state.tables.steps.update(handle, |step| {
            let with_record = step.failed - (step.size - step.opened);
            step.state = StepState::Open;
            step.failed = 0;
            step.first_failure = None;
            (step.lacking, step.lacking_everywhere) = (None, false);
            step.set_to_retry(with_record, 0);
            step.first_task
        });
        self.state.index.open_steps.insert(first_task, handle);
        self.state.index.requeue(&self.state.tables, handle);
        self.emit(Event::StepOpened(handle));
        self.go_on_retrying(handle);
    }

    /// Lets a step begin anew, once the steps before it have succeeded.
    fn wait_again(&mut self, handle: StepHandle, waits_for: u16) {
        self.state.tables.steps.update(handle, |step| {
            let mut retries = step.retries.take();
            if step.opened > 0 {
                let earlier = EarlierTasks { first: step.first_task, opened: step.opened };
                Arc::make_mut(retries.get_or_insert_default()).earlier.push(earlier);
            }
            let (attempts, done) = (step.attempts, step.done);
            *step = Step { retries, attempts, done, ..Step::new(step.run, step.position, waits_for) };
        });
        if waits_for == 0 {
            self.to_open.push(handle);
        }
        self.go_on_retrying(handle);
    }

    /// Removes the outputs of earlier tasks of a step, and makes its failed tasks ready. A timer continues if
    /// this entry has no more room.
    pub(in crate::apply) fn go_on_retrying(&mut self, handle: StepHandle) {
        let Some(run) = self.state.tables.steps.get(handle).map(|step| step.run) else { return };
        let done = self.remove_earlier_outputs(run, handle)
            && (self.state.run(run).state != RunState::Active || self.ready_failed_tasks(handle));
        if !done {
            self.arm(self.now, Timer::RetryStep(handle));
        }
    }

    /// Returns false if this entry has no room to remove all.
    fn remove_earlier_outputs(&mut self, run: RunHandle, handle: StepHandle) -> bool {
        while let Some(task) = self.earlier_output(handle) {
            if !self.spend() {
                return false;
            }
            let bytes = self.state.tables.outputs.remove(&task).map_or(0, |outputs| outputs.bytes());
            self.state
                .tables
                .runs
                .update(run, |run| run.output_bytes = run.output_bytes.saturating_sub(bytes));
            // Somebody may have cancelled the run meanwhile.
            self.count_details_again(run);
        }
        true
    }

    /// Returns an earlier task of a step whose outputs are still there.
    fn earlier_output(&self, handle: StepHandle) -> Option<TaskHandle> {
        let outputs = &self.state.tables.outputs;
        // The outputs of older tasks were removed before.
        let mut newest_first = self.state.step(handle).earlier_tasks().iter().rev();
        newest_first.find_map(|earlier| outputs.range(earlier.handles()).next().map(|(task, _)| *task))
    }

    /// Makes tasks ready that failed before the run began again. Returns false if this entry has no room for
    /// all.
    ///
    /// The tasks are taken in the order of their indexes. So the first failed ones that are met are those from
    /// before, even if others have failed again by now.
    fn ready_failed_tasks(&mut self, handle: StepHandle) -> bool {
        let step = self.state.step(handle).clone();
        let Some(retries) = step.retries.filter(|retries| retries.left > 0) else { return true };
        let (mut left, mut index) = (retries.left, retries.from);
        while left > 0 {
            let task = TaskHandle(step.first_task.0 + u64::from(index));
            // A task with a small record has succeeded.
            let failed = self.state.tables.tasks.get(task).is_some_and(|task| has_failed(&task.state));
            if (failed || index.is_multiple_of(LOOKS_A_CHANGE)) && !self.spend() {
                break;
            }
            if failed {
                self.retry_failed_task(task);
                left -= 1;
            }
            index += 1;
        }
        self.state.tables.steps.update(handle, |step| step.set_to_retry(left, index));
        self.state.index.requeue(&self.state.tables, handle);
        left == 0
    }

    /// Makes a failed task ready, with new tries. Its next attempt has the next number.
    fn retry_failed_task(&mut self, handle: TaskHandle) {
        self.state.tables.tasks.update(handle, |task| {
            task.state.become_(TaskState::Ready);
            (task.blameless, task.lacked) = (task.attempts, 0);
        });
        self.state.index.ready_tasks.insert(handle);
        self.state.index.open_tasks.insert(handle);
        self.emit(Event::TaskReady(handle));
    }
}

fn has_failed(state: &TaskState) -> bool {
    match state {
        TaskState::Ended(reason) => !reason.is_success(),
        TaskState::Ready | TaskState::Live | TaskState::Backoff { .. } => false,
    }
}
