//! The run lifecycle: creation with a deterministic ID, start, `CancelRun` and completion. The submodules handle steps,
//! queueing, timeouts, user IDs and manual retries.
//!
//! A run's ID is a hash of its cause, so a repeated request never creates a second run.

mod queue;
mod retry;
mod step;
mod timeout;
mod user;

use std::sync::Arc;

use berth_types::command::event::Event;
use berth_types::command::reply::{Refusal, Reply};
use berth_types::encoding::hash;
use berth_types::id::{JobHandle, RunHandle, RunId, SpecHandle, StepHandle, TaskHandle};
use berth_types::job_spec::{Upon, Values};
use berth_types::model::transition::Phased;
use berth_types::model::{Files, Run, RunCause, RunState, RunWait, Step, StepState, TaskState, Timer};
use berth_types::reason::EndReason;
use berth_types::time::Timestamp;

use super::Change;
use crate::State;

/// What is known about a run before it is made.
pub(super) struct NewRun {
    pub(super) cause: RunCause,
    pub(super) nominal: Timestamp,
    pub(super) params: Values,
    /// The run whose end starts this one.
    pub(super) follows: Option<RunHandle>,
    /// True if the run starts no jobs that follow this one.
    pub(super) alone: bool,
}

impl NewRun {
    /// A run that starts by itself, with the default of each parameter.
    pub(super) fn by_itself(cause: RunCause, nominal: Timestamp) -> NewRun {
        NewRun { cause, nominal, params: Values::new(), follows: None, alone: false }
    }
}

impl Change<'_> {
    pub(super) fn check_room_for_run(&self) -> Result<(), Refusal> {
        let ceilings = self.state.ceilings;
        let full = |what: &str, limit: u64| Err(Refusal::Full { what: what.into(), limit });
        if self.state.index.active_runs.len() >= ceilings.active_runs {
            return full("active runs of a cluster", ceilings.active_runs as u64);
        }
        if self.state.records_at_work() >= ceilings.records {
            return full("steps, tasks and attempts of active runs", ceilings.records);
        }
        Ok(())
    }

    /// Makes a run of a job's current version and returns its id. It begins as `state`. Does nothing if a run
    /// or a summary has that id already.
    pub(super) fn make_run(&mut self, job: JobHandle, new: NewRun, state: RunState) -> RunId {
        let after = self.state.spec(self.state.job(job).spec).after.as_ref();
        // Each end starts a run of its own, but successes start one for each instant.
        let of_each_end = new.follows.filter(|_| after.is_some_and(|after| after.on != Upon::Succeeded));
        let id = match of_each_end {
            Some(earlier) => self.id_after(job, earlier),
            None => run_id(self.state, job, new.cause, new.nominal),
        };
        let record = self.state.job(job);
        self.make_run_with_id(id, job, (record.spec, record.version), new, state);
        id
    }

    pub(super) fn make_run_with_id(
        &mut self,
        id: RunId,
        job: JobHandle,
        (spec, version): (SpecHandle, u64),
        new: NewRun,
        state: RunState,
    ) {
        if self.state.knows_run(id) {
            return;
        }
        let NewRun { cause, nominal, params, follows, alone } = new;
        self.state.retain_spec(spec);
        let tasks = Arc::clone(self.state.spec(spec));
        let steps = u16::try_from(tasks.tasks.len()).expect("a spec has at most 5,000 tasks");

        self.spend_all(usize::from(steps));
        let making = self.making_for(job, &tasks, nominal);
        let is_blocked =
            state == RunState::Active && making.is_some_and(|making| self.blocker(making).is_some());
        let state = if is_blocked { RunState::Waiting(RunWait::Inputs) } else { state };
        let user = self.take_user_id();
        let next = &mut self.state.tables.header.next;
        let (handle, first_step) = (RunHandle(next.run), StepHandle(next.step));
        next.run += 1;
        next.step += u64::from(steps);
        let run = Run {
            id,
            job,
            spec,
            version,
            cause,
            nominal,
            created: self.now,
            first_step,
            steps,
            steps_open: steps,
            state: state.clone(),
            collapsing: false,
            files: None,
            output_bytes: 0,
            params: (!params.is_empty()).then(|| Arc::new(params)),
            outdated: false,
            retries: None,
            begun: None,
            follows,
            alone,
            again: false,
            making: making.map(Arc::new),
            user,
        };
        self.state.index.add_run(handle, &run);
        self.state.index.active_runs.insert((job, handle));
        self.state.index.links.runs.extend(making.map(|making| (making.window, handle)));
        self.state.tables.runs.insert(handle, run);
        self.emit(Event::RunCreated { run: handle, id });
        for (place, task) in (0u16..).zip(&tasks.tasks) {
            let waits_for = u16::try_from(task.after.len()).expect("a spec has at most 5,000 tasks");
            let step = Step::new(handle, place, waits_for);
            self.state.tables.steps.insert(StepHandle(first_step.0 + u64::from(place)), step);
        }
        self.limit_queue(handle);
        self.watch_run(handle);
        match state {
            RunState::Waiting(wait) => self.wait_with_run(job, handle, wait),
            RunState::Active | RunState::Cancelling { .. } | RunState::Ended { .. } => {
                self.limit_run(handle);
                self.begin_window(handle);
                self.open_first_steps(handle);
            }
        }
    }

    /// Derives the id of a run that handles the end of an earlier one. That can begin again, and end again.
    fn id_after(&self, job: JobHandle, earlier: RunHandle) -> RunId {
        let run = self.state.run(earlier);
        let times = run.retries.as_ref().map_or(0, |retries| retries.count);
        RunId(hash::of(&(job, (run.id, times))))
    }

    pub(super) fn cancel_run_with_id(&mut self, id: RunId) -> Result<Reply, Refusal> {
        match self.state.run_with_id(id) {
            Some(run) => self.cancel_run(run, &self.actor.clone()),
            None if self.state.tables.summaries.get(&id).is_some() => {}
            None => return Err(Refusal::UnknownRun(id)),
        }
        Ok(Reply::Done)
    }

    /// Cancels a run in the name of `by`: ends the tasks that wait, and asks the live ones to stop. Does
    /// nothing if the run is cancelled already or has ended.
    pub(super) fn cancel_run(&mut self, handle: RunHandle, by: &str) {
        self.end_for(handle, by, false);
    }

    /// Cancels a run. With `timed_out`, that counts as a failure of the run.
    pub(super) fn end_for(&mut self, handle: RunHandle, by: &str, timed_out: bool) {
        match self.state.run(handle).state {
            RunState::Active => {}
            RunState::Waiting(wait) => self.forget_wait(handle, wait),
            RunState::Cancelling { .. } | RunState::Ended { .. } => return,
        }
        let by = by.to_owned();
        self.state
            .tables
            .runs
            .update(handle, |run| run.state.become_(RunState::Cancelling { by, timed_out }));
        self.emit(Event::RunCancelling(handle));
        for step in self.state.run(handle).step_handles() {
            self.state.index.requeue(&self.state.tables, step);
        }
        self.sweep_cancelled(handle);
    }

    /// Ends the waiting tasks of a cancelled run and stops the live ones, until this entry has no more room.
    pub(super) fn sweep_cancelled(&mut self, handle: RunHandle) {
        let Some(reason) = self.state.run(handle).state.ending() else { return };
        // Later steps come first, so that a step that never began ends as cancelled, not as a result of a
        // failure.
        for step in self.state.run(handle).step_handles().rev() {
            if !self.sweep_step(step, &reason) {
                self.arm(self.now, Timer::Cancel(handle));
                return;
            }
        }
    }

    /// Ends the waiting tasks of a step and stops the live ones. Returns false if this entry has no more
    /// room.
    pub(super) fn sweep_step(&mut self, handle: StepHandle, reason: &EndReason) -> bool {
        // The end of the last step may remove the run's record, so the run is read only if the step still
        // exists.
        let Some(step) = self.state.tables.steps.get(handle).cloned() else { return true };
        match step.state {
            StepState::Succeeded | StepState::Failed | StepState::Skipped => return true,
            StepState::Waiting => {
                self.fail_waiting_step(handle, reason.clone());
                return self.spend();
            }
            StepState::Open => {}
        }
        // One by one, so that this entry does not look at tasks that are left for the next one.
        let mut from = step.task(0);
        while let Some(task) = self.state.index.next_open_task(&step, from) {
            from = TaskHandle(task.0 + 1);
            match self.state.task(task).state {
                TaskState::Ready | TaskState::Backoff { .. } => {
                    if !self.spend() {
                        return false;
                    }
                    self.end_task(task, reason.clone());
                }
                TaskState::Live => {
                    let attempt = self.state.task(task).latest;
                    if self.may_stop(attempt) {
                        if !self.spend() {
                            return false;
                        }
                        self.stop_attempt(attempt, reason.clone());
                    }
                }
                TaskState::Ended(_) => {}
            }
        }
        self.fail_unopened(handle, reason);
        true
    }

    /// Ends a run whose steps have all ended.
    pub(super) fn end_run(&mut self, handle: RunHandle) {
        let run = self.state.run(handle);
        let (job, id, nominal, cause, files) = (run.job, run.id, run.nominal, run.cause, run.files.clone());
        let failure = run.step_handles().find_map(|step| self.state.step(step).first_failure.clone());
        let reason = match failure {
            None => EndReason::Succeeded,
            Some(failure) => run.state.ending().unwrap_or(failure),
        };
        let at = self.now;
        let state = RunState::Ended { reason: reason.clone(), at };
        self.state.tables.runs.update(handle, |run| run.state.become_(state));
        self.state.index.active_runs.remove(&(job, handle));
        self.forget_limits(handle);
        if let Some(Files::Node(node)) = files {
            self.state.index.runs_on_node.remove(&(node, handle));
        }
        self.emit(Event::RunEnded { run: handle, id });
        self.forget_deadline(handle);
        self.tell_of_end(handle);
        self.end_window(handle, reason.is_success());
        self.note_end_in_outcome(job, nominal, id, reason.is_success());
        self.begin_runs_in_line(job);
        self.take_listing(handle);
        self.look_at_inbox(job);
        self.tell_followers(handle, &reason);
        if let RunCause::Backfill { id } = cause {
            self.backfill_run_ended(id, reason.is_success());
        }
        self.retain_run(handle);
        if self.state.tables.runs.get(handle).is_some_and(|run| run.again) {
            self.retry_downstream(id);
        }
    }
}

/// Derives the id of a run from its tenant, its job, and the request's key or the nominal instant.
pub(super) fn run_id(state: &State, job: JobHandle, cause: RunCause, nominal: Timestamp) -> RunId {
    let record = state.job(job);
    let mut hash = blake3::Hasher::new();
    for text in [&state.tenant(record.tenant).name, &record.name] {
        hash.update(&(text.len() as u64).to_le_bytes());
        hash.update(text.as_bytes());
    }
    match cause {
        // Only the key identifies a manual run, so a request that is repeated later names the same run.
        RunCause::Manual(key) => hash.update(b"manual").update(&key.0.to_le_bytes()),
        RunCause::Schedule { .. } => hash.update(b"schedule").update(&nominal.0.to_le_bytes()),
        // The job may have the name of one that was deleted.
        RunCause::After => {
            hash.update(b"after").update(&job.0.to_le_bytes()).update(&nominal.0.to_le_bytes())
        }
        RunCause::Inputs { at } | RunCause::Repair { at, .. } | RunCause::Arrivals { at } => {
            hash.update(b"data").update(&at.0.to_le_bytes())
        }
        RunCause::Backfill { id } => {
            hash.update(b"backfill").update(&id.to_le_bytes()).update(&nominal.0.to_le_bytes())
        }
    };
    let digest: [u8; 16] = hash.finalize().as_bytes()[..16].try_into().expect("16 of 32 bytes");
    RunId(u128::from_le_bytes(digest))
}
