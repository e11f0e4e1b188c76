//! The run lifecycle: requests, `CancelRun` and completion. The submodules handle admission, outcomes, steps,
//! stopping, timeouts, user IDs and manual retries.
//!
//! A run's ID is a hash of its cause, so a repeated request never creates a second run.

mod admit;
mod flow;
mod kill;
mod outcome;
mod params;
mod retry;
mod services;
mod step;
mod stop;
mod timeout;
mod user;

use std::sync::Arc;

use berth_types::command::event::StateEvent;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::id::{JobHandle, RunHandle, RunId, SpecHandle, StepHandle, TaskHandle};
use berth_types::job_spec::{JobSpec, Values};
use berth_types::model::{
    ChildStop, FileLocation, Run, RunCause, RunState, RunWait, Step, StepState, TaskState, WorkItem,
};
use berth_types::reason::{EndReason, SkipReason};
use berth_types::time::{Millis, Timestamp};

use super::Change;
use crate::State;
use crate::admission::WAITING_MAX;
use crate::outcomes::Timezone;

pub(super) use admit::ALL_DATES;
pub(super) use stop::Termination;

/// A request for a run. Every cause submits one to [`Change::request_run`].
pub(super) struct RunRequest {
    pub(super) cause: RunCause,
    /// The user who requested the run directly.
    pub(super) started_by: Option<String>,
    pub(super) logical_date: Timestamp,
    /// See [`Run::ad_hoc`].
    pub(super) ad_hoc: bool,
    pub(super) timezone: Timezone,
    pub(super) params: Values,
    /// The upstream run that triggered this one.
    pub(super) upstream: Option<RunHandle>,
    /// True if the run must not trigger downstream jobs.
    pub(super) no_downstream: bool,
    /// See [`Run::forced`].
    pub(super) forced: bool,
    /// See [`Run::pinned`].
    pub(super) pinned: bool,
    /// See [`Run::moved_to`].
    pub(super) moved_to: Option<Timestamp>,
    /// When the run may start, if jitter or a business calendar delays it.
    pub(super) not_before: Option<Timestamp>,
}

impl RunRequest {
    /// Returns a request with default parameter values and no options.
    pub(super) fn new(cause: RunCause, logical_date: Timestamp) -> RunRequest {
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

impl Change<'_> {
    /// Checks that a job may have another run: it can run at all, it is below its limit of waiting runs, and its
    /// tenant is within its share.
    pub(super) fn check_run_capacity(&self, job: JobHandle) -> Result<(), Rejection> {
        self.state.check_runnable(job)?;
        self.check_waiting_runs(job)?;
        self.state.check_room_for_run_of(job)
    }

    pub(super) fn check_waiting_runs(&self, job: JobHandle) -> Result<(), Rejection> {
        if self.state.has_too_many_waiting(job) {
            return Err(Rejection::Full { what: "waiting runs per job".into(), limit: WAITING_MAX as u64 });
        }
        Ok(())
    }

    /// Returns a request for `logical_date`, or an ad hoc request for the present if that is `None`.
    pub(super) fn dated_request(
        &mut self,
        job: JobHandle,
        cause: RunCause,
        logical_date: Option<Timestamp>,
    ) -> RunRequest {
        let mut date = logical_date.unwrap_or(self.now);
        // Downstream jobs run once per logical date, so an ad hoc date must differ from every other one, and from
        // scheduled times, which are whole seconds.
        if logical_date.is_none() && self.state.downstream_of(job).next().is_some() {
            let last = &mut self.state.tables.header.ad_hoc_date;
            date = date.max(*last + Millis(1));
            *last = date + Millis(date.0.is_multiple_of(1000).into());
            date = *last;
        }
        RunRequest { ad_hoc: logical_date.is_none(), ..RunRequest::new(cause, date) }
    }

    /// Creates a run of a job's current version, submits it to admission, and returns its ID. Does nothing if a
    /// run or summary with that ID already exists.
    pub(super) fn request_run(&mut self, job: JobHandle, request: RunRequest) -> RunId {
        let id = run_id(self.state, job, request.cause, request.logical_date);
        self.request_run_with_id(id, job, request);
        id
    }

    /// Like [`Change::request_run`], for a run whose ID is already known.
    pub(super) fn request_run_with_id(&mut self, id: RunId, job: JobHandle, request: RunRequest) {
        let record = self.state.job(job);
        if let Some(handle) = self.create_run(id, job, record.spec, record.version, request) {
            self.admit(handle);
            if let RunState::Waiting(_) = self.state.run(handle).state {
                self.record_waiting_run(handle);
            }
        }
    }

    /// Creates a waiting run, which the caller must admit or start. Returns `None` if the ID is taken.
    pub(super) fn create_run(
        &mut self,
        id: RunId,
        job: JobHandle,
        spec: SpecHandle,
        version: u64,
        request: RunRequest,
    ) -> Option<RunHandle> {
        if self.state.has_run(id) {
            return None;
        }
        let RunRequest { cause, logical_date, params, upstream, no_downstream, forced, pinned, .. } = request;
        self.state.retain_spec(spec);
        let tasks = Arc::clone(self.state.spec(spec));
        let target = self.target_window_for(job, &tasks, logical_date);
        let user = self.allocate_user_id();
        let handle = RunHandle(self.state.tables.header.next.run);
        self.state.tables.header.next.run += 1;
        let (first_step, steps) = self.create_steps(handle, &tasks);
        let batch_owner = || Some(self.state.tables.batches.get(&cause.batch()?)?.by.clone());
        let run = Run {
            id,
            job,
            spec,
            version,
            cause,
            started_by: request.started_by.or_else(batch_owner).map(Arc::new),
            logical_date,
            moved_to: request.moved_to.map(Arc::new),
            timezone: self.timezone_for(job, request.timezone),
            created: self.now,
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
        self.state.index.add_run(handle, &run);
        self.state.index.active_runs.insert((job, handle));
        self.state.index.links.runs.extend(target.map(|target| (target.window, handle)));
        self.state.tables.runs.insert(handle, run);
        self.state.index.charge_run(&self.state.tables, handle);
        self.emit(StateEvent::RunCreated { run: handle, id });
        self.arm_queue_timeout(handle);
        self.arm_deadline(handle);
        Some(handle)
    }

    /// Makes a change that affects what a run is charged: whether it has finished, its spec or its steps.
    fn recharge_run(&mut self, handle: RunHandle, change: impl FnOnce(&mut Self)) {
        self.state.index.refund_run(&self.state.tables, handle);
        change(self);
        self.state.index.charge_run(&self.state.tables, handle);
    }

    /// Creates a step for each task of a spec. Returns the first handle and the number of steps.
    fn create_steps(&mut self, run: RunHandle, spec: &JobSpec) -> (StepHandle, u16) {
        let count = |tasks: usize| u16::try_from(tasks).expect("a spec has at most 5,000 tasks");
        let first = self.state.tables.header.next.step;
        self.state.tables.header.next.step += spec.tasks.len() as u64;
        self.spend_saturating(spec.tasks.len());
        for (position, task) in (0u16..).zip(&spec.tasks) {
            let step = Step::new(run, position, count(task.after.len()));
            self.state.tables.steps.insert(StepHandle(first + u64::from(position)), step);
        }
        (StepHandle(first), count(spec.tasks.len()))
    }

    fn timezone_for(&mut self, job: JobHandle, fallback: Timezone) -> Option<Arc<String>> {
        let mut reads = 0;
        let timezone = self.state.timezone_of(job, fallback, &mut reads);
        self.spend_on_reads(reads);
        timezone
    }

    /// Charges for a scan of a run's steps.
    pub(super) fn spend_on_steps(&mut self, run: RunHandle) {
        self.spend_on_reads(self.state.tables.runs.get(run).map_or(0, |run| run.steps.into()));
    }

    pub(super) fn cancel_run_with_id(&mut self, id: RunId, skip_finally: bool) -> Result<Reply, Rejection> {
        match self.state.run_with_id(id) {
            Some(run) => {
                self.check_cancellable(self.state.run(run))?;
                self.terminate_run(run, &self.actor.clone(), Termination::Cancel { skip_finally });
            }
            None if self.state.tables.summaries.get(&id).is_some() => {}
            None => return Err(Rejection::UnknownRun(id)),
        }
        Ok(Reply::Done)
    }

    /// Cancels a run on behalf of `by`: ends its waiting tasks, stops its live ones, and then runs its
    /// `finally` tasks if it had started. Does nothing if the run is already cancelled or finished.
    pub(super) fn cancel_run(&mut self, handle: RunHandle, by: &str) {
        self.terminate_run(handle, by, Termination::Cancel { skip_finally: false });
    }

    /// Ends the waiting tasks of a step and stops the live ones. Returns false if the Raft log entry's budget
    /// ran out first.
    pub(super) fn sweep_step(&mut self, handle: StepHandle, reason: &EndReason) -> bool {
        // Ending the last step may delete the run's record, so check that the step still exists.
        let Some(step) = self.state.tables.steps.get(handle).cloned() else { return true };
        match step.state {
            StepState::Succeeded | StepState::Failed | StepState::Skipped => return true,
            StepState::Waiting => {
                self.fail_waiting_step(handle, reason.clone());
                return self.try_spend();
            }
            StepState::Open => {}
        }
        // Iterate lazily, to avoid visiting tasks that are beyond this Raft log entry's work budget.
        let mut from = step.task(0);
        while let Some(task) = self.state.index.next_open_task(&step, from) {
            from = TaskHandle(task.0 + 1);
            match self.state.task(task).state {
                TaskState::Blocked(_) | TaskState::Ready | TaskState::Backoff { .. } => {
                    if !self.try_spend() {
                        return false;
                    }
                    self.end_task(task, reason.clone());
                }
                TaskState::Live if self.state.task(task).latest_attempt().is_none() => {
                    let skips_finally = matches!(
                        self.state.run(step.run).state,
                        RunState::Cancelling { runs_finally: false, .. }
                    );
                    let how = if skips_finally { ChildStop::SkipFinally } else { ChildStop::Cancel };
                    if self.may_stop_control_task(task, how) {
                        if !self.try_spend() {
                            return false;
                        }
                        self.stop_control_task(task, reason.clone(), how);
                    }
                }
                TaskState::Live => {
                    let attempt = self.state.task(task).latest;
                    if self.may_stop(attempt) {
                        if !self.try_spend() {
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

    /// Finishes a run after all of its steps have finished.
    pub(super) fn end_run(&mut self, handle: RunHandle) {
        // The outcome, the timeouts, the window and the history each scan the steps.
        self.spend_on_reads(4 * usize::from(self.state.run(handle).steps));
        let run = self.state.run(handle);
        let (job, id, logical_date, files) = (run.job, run.id, run.logical_date, run.files.clone());
        let reason = self.state.outcome_of(run, run.step_handles(), self.now);
        let at = self.now;
        self.recharge_run(handle, |change| {
            change.set_run_state(handle, RunState::Ended { reason: reason.clone(), at });
        });
        self.state.index.active_runs.remove(&(job, handle));
        self.disarm_timeouts(handle);
        if let Some(FileLocation::Node(node)) = files {
            self.state.index.runs_on_node.remove(&(node, handle));
        }
        self.emit(StateEvent::RunEnded { run: handle, id });
        self.disarm_deadline(handle);
        // An instance has no result that anything could depend on.
        if self.state.run(handle).cause.instance_index().is_some() {
            return self.end_instance(handle);
        }
        self.notify_run_ended(handle);
        self.end_window(handle, reason.is_success());
        match reason {
            EndReason::Succeeded => self.record_run(handle, true),
            EndReason::Skipped(SkipReason::AlreadySucceeded) if self.is_outcome(handle) => {
                self.record_run(handle, true)
            }
            EndReason::Skipped(SkipReason::AlreadySucceeded) => {}
            EndReason::Skipped(reason)
                if self.is_outcome(handle)
                    || self.state.tables.outcomes.get(&(job, logical_date)).is_none() =>
            {
                self.record_skip(job, logical_date, reason, 1);
            }
            _ if self.is_outcome(handle) => self.record_run(handle, false),
            _ => {}
        }
        self.wake_siblings(handle);
        self.wake_successors(job, logical_date);
        if let Some(&task) = self.state.index.parent_tasks.get(&id) {
            self.enqueue_work(WorkItem::SyncChild(task));
        }
        let released = self.state.spec(self.state.run(handle).spec).semaphores.clone();
        self.offer_permits_later(self.state.job(job).tenant, released.into_keys());
        self.enqueue_polled_events(handle);
        self.fill_free_slots(job);
        self.trigger_downstream(handle, &reason);
        self.track_backfill_run(handle);
        self.schedule_array_compaction(handle);
        if self.state.tables.runs.get(handle).is_some_and(|run| run.retry_pending) {
            self.enqueue_work(WorkItem::Retry(handle));
        }
    }
}

/// Derives a run ID from the tenant, the job, and the idempotency key or logical date.
pub(super) fn run_id(state: &State, job: JobHandle, cause: RunCause, logical_date: Timestamp) -> RunId {
    let record = state.job(job);
    let mut hash = blake3::Hasher::new();
    for text in [&state.tenant(record.tenant).name, &record.name] {
        hash.update(&(text.len() as u64).to_le_bytes());
        hash.update(text.as_bytes());
    }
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
