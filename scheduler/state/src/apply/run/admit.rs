//! Acts on admission decisions: starts, skips or parks waiting runs, and wakes them when the state changes.
//!
//! A parked run records the kind of change that it waits for ([`RunWait`]). Each such change enqueues work items,
//! which evaluate [`crate::State::admission`] again:
//!
//! ```text
//!   Queued     a run of the job finished          Dispatch: the head of the queue
//!              permits were released              OfferPermits: the heads of the queues that need them
//!   Runs       a run or scheduled time finished   Admit: the runs that depend on its logical date
//!   Inputs     a time window changed              Check: the runs of that window
//!   Paused     the job or batch was resumed       Admit: all waiting runs of the job
//!   Until      its timer fired
//!   Interval   the leader proposed `SetIntervals`
//! ```

use std::ops::RangeInclusive;
use std::sync::Arc;

use berth_types::command::RunInterval;
use berth_types::command::event::StateEvent;
use berth_types::command::reply::Reply;
use berth_types::id::{JobHandle, RunHandle, StepHandle};
use berth_types::job_spec::{self, Overlap};
use berth_types::model::transition::Phased;
use berth_types::model::{
    CancelCause, Interval, Job, PostponedWork, Run, RunState, RunWait, StepState, Timer, WorkItem,
};
use berth_types::reason::{EndReason, SkipReason};
use berth_types::time::{Millis, Timestamp};

use crate::admission::{Admission, Hold, is_regular};
use crate::apply::Change;
use crate::outcomes::Timezone;
use crate::shares::Memory;

pub(in crate::apply) const ALL_DATES: RangeInclusive<Timestamp> = Timestamp(0)..=Timestamp::MAX;

impl Change<'_> {
    /// Starts, skips or parks a waiting run.
    pub(in crate::apply) fn admit(&mut self, handle: RunHandle) {
        let job = self.state.run(handle).job;
        // Queued runs start in order, so this run must not overtake them.
        self.act_on_admission(handle, !self.state.index.has_queued_runs(job));
        self.dispatch_later(job);
    }

    /// Like [`Change::admit`], for a run that was woken and may no longer be waiting. It starts through its job's
    /// queue, so that runs that are woken together start in order.
    pub(in crate::apply) fn readmit(&mut self, handle: RunHandle) {
        let Some(run) = self.state.tables.runs.get(handle) else { return };
        let (RunState::Waiting(_), job) = (&run.state, run.job) else { return };
        self.act_on_admission(handle, false);
        self.dispatch_later(job);
    }

    /// Considers the head of a job's queue. Runs of backfills and repairs go only when no other run can. Returns
    /// true if a run left the queue.
    pub(in crate::apply) fn dispatch_queue(&mut self, job: JobHandle) -> bool {
        for is_batch in [false, true] {
            let Some(head) = self.state.index.queued_runs_of(job, is_batch).next() else { continue };
            self.act_on_admission(head, true);
            if self.state.run(head).state != RunState::Waiting(RunWait::Queued) {
                self.fill_free_slots(job);
                return true;
            }
        }
        false
    }

    fn act_on_admission(&mut self, handle: RunHandle, is_next: bool) {
        self.switch_to_latest_version(handle);
        self.adopt_latest_semaphores(handle);
        let run = self.state.run(handle);
        let (job, was_queued) = (run.job, self.state.index.is_queued(handle, run));
        // A run that `job stop` is about to cancel must not start first.
        let is_stopping =
            self.state.job(job).stopping.as_ref().is_some_and(|stopping| handle < stopping.until);
        let may_start = (is_next || run.is_forced_start()) && !is_stopping;
        let admission = self.state.admission(run);
        self.spend_on_reads(self.state.admission_cost(run));
        match admission {
            Admission::Skip(reason) => self.skip_run(handle, reason),
            Admission::Wait(hold) => {
                self.park(handle, hold.wait());
                if let Hold::Services(_) = hold {
                    // Too many changes can make room for each of them to wake the run.
                    self.postpone(PostponedWork::Dispatch(job));
                }
                if was_queued && hold.wait() != RunWait::Queued {
                    self.fill_free_slots(job);
                }
            }
            Admission::Start if !may_start => self.park(handle, RunWait::Queued),
            Admission::Start => match self.superseding_repair(self.state.run(handle)) {
                Some(id) => {
                    self.cancel_run(handle, &format!("repair {id}, which uses the latest job version"))
                }
                None => self.start_run(handle),
            },
        }
    }

    /// Lets queued runs, events and changed inputs use the slots that may have become free in a job.
    pub(in crate::apply) fn fill_free_slots(&mut self, job: JobHandle) {
        self.dispatch_later(job);
        self.recheck_event_queue(job);
        if self.state.spec(self.state.job(job).spec).data.is_some()
            && let Some(dataset) = self.state.dataset_of(job)
        {
            self.recheck_queued(dataset);
        }
    }

    pub(super) fn dispatch_later(&mut self, job: JobHandle) {
        if self.state.index.has_queued_runs(job) {
            self.enqueue_work(WorkItem::Dispatch(job));
        }
    }

    /// Wakes the runs of the same job that may have waited for a finished run: those for its logical date, and
    /// those of its batch.
    pub(super) fn wake_siblings(&mut self, finished: RunHandle) {
        let Run { job, logical_date, cause, .. } = *self.state.run(finished);
        let dates = if cause.batch().is_some() { ALL_DATES } else { logical_date..=logical_date };
        self.wake_runs(job, dates, |run| {
            run.logical_date == logical_date
                || (run.state == RunState::Waiting(RunWait::Runs) && run.cause.batch() == cause.batch())
        });
    }

    /// Wakes the next runs after a logical date, if the job has `depends_on_past`. Later ones wait for those.
    pub(super) fn wake_successors(&mut self, job: JobHandle, date: Timestamp) {
        if !self.state.depends_on_past(job) {
            return;
        }
        let mut reads = 0;
        let later = self.state.index.waiting_runs_of(job, date + Millis(1)..=Timestamp::MAX);
        let next = later.map(|run| self.state.run(run).logical_date).inspect(|_| reads += 1).find(is_regular);
        self.spend_on_reads(reads);
        if let Some(next) = next {
            // Each set of inherited parameters has its own next date.
            let spec = self.state.spec(self.state.job(job).spec);
            let last = if spec.after.is_some() && !spec.params.is_empty() { Timestamp::MAX } else { next };
            self.wake_runs(job, next..=last, |run| run.state == RunState::Waiting(RunWait::Runs));
        }
    }

    /// Enqueues some of a job's waiting runs for readmission.
    pub(in crate::apply) fn wake_runs(
        &mut self,
        job: JobHandle,
        dates: RangeInclusive<Timestamp>,
        is_affected: impl Fn(&Run) -> bool,
    ) {
        self.wake_runs_from(job, dates, RunHandle(0), is_affected);
    }

    /// Like [`Change::wake_runs`], but skips the runs of the first date that come before `from`. If the budget runs
    /// out, a work item wakes all remaining runs in `dates`, which is harmless for those that are not affected.
    pub(in crate::apply) fn wake_runs_from(
        &mut self,
        job: JobHandle,
        dates: RangeInclusive<Timestamp>,
        from: RunHandle,
        is_affected: impl Fn(&Run) -> bool,
    ) {
        let (first, until) = dates.into_inner();
        let mut next = self.state.index.next_waiting_run(job, first, from);
        while let Some((date, run)) = next.filter(|(date, _)| *date <= until) {
            if !self.has_budget() {
                return self.enqueue_work(WorkItem::WakeRuns { job, date, from: run, until });
            }
            self.spend_on_reads(1);
            if is_affected(self.state.run(run)) {
                self.enqueue_work(WorkItem::Admit(run));
            }
            next = self.state.index.next_waiting_run(job, date, RunHandle(run.0 + 1));
        }
    }

    /// Reconsiders everything that waits for a job, after the job was changed or resumed.
    pub(in crate::apply) fn wake_job(&mut self, job: JobHandle) {
        self.wake_runs(job, ALL_DATES, |_| true);
        self.wake_downstream(job, ALL_DATES);
        self.fill_free_slots(job);
    }

    /// Applies a job's overlap policy to a scheduled run that is due, and returns the reason if it must be
    /// skipped. Cancels earlier runs if the policy requires it. `run` is the handle that the run has or will get.
    pub(in crate::apply) fn apply_overlap_policy(
        &mut self,
        job: JobHandle,
        run: RunHandle,
    ) -> Result<(), SkipReason> {
        let spec = self.state.spec(self.state.job(job).spec);
        let Some((schedule, limit)) = spec.schedule.as_ref().zip(spec.run_limit()) else { return Ok(()) };
        let overlap = schedule.overlap;
        let allowed = match overlap {
            Overlap::AllowAll | Overlap::BufferAll => return Ok(()),
            Overlap::Skip | Overlap::CancelOther => limit.runs as usize,
            Overlap::BufferOne => limit.runs as usize + 1,
        };
        self.spend_on_reads(self.state.busy_cost(job));
        let earlier =
            || self.state.running_outside_batches(job).chain(self.state.index.queued_runs_of(job, false));
        if earlier().nth(allowed - 1).is_none() {
            return Ok(());
        }
        if overlap != Overlap::CancelOther {
            return Err(SkipReason::Overlap);
        }
        self.cancel_runs(job, self.existing_runs(), CancelCause::NewerRun(run), None);
        Ok(())
    }

    /// Ends the jitter delay of a scheduled run. The overlap policy applies only now.
    pub(in crate::apply) fn end_jitter(&mut self, handle: RunHandle) {
        let Some(run) = self.state.tables.runs.get(handle) else { return };
        let (RunState::Waiting(RunWait::Until(_)), job) = (&run.state, run.job) else { return };
        match self.apply_overlap_policy(job, handle) {
            Ok(()) => {
                self.park(handle, RunWait::Queued);
                self.enqueue_work(WorkItem::Admit(handle));
            }
            Err(reason) => self.skip_run(handle, reason),
        }
    }

    pub(in crate::apply) fn set_intervals(&mut self, intervals: Vec<RunInterval>) -> Reply {
        for RunInterval { run, version, interval } in intervals {
            let record = self.state.tables.runs.get(run);
            if record.is_some_and(|run| {
                run.state == RunState::Waiting(RunWait::Interval) && run.version == version
            }) {
                self.set_interval(run, Some(interval));
                self.park(run, RunWait::Runs);
                self.enqueue_work(WorkItem::Admit(run));
            }
        }
        Reply::Done
    }

    fn set_interval(&mut self, handle: RunHandle, interval: Option<Interval>) {
        let memory = |interval: Option<&Interval>| interval.map_or(0, Interval::memory);
        let run = self.state.run(handle);
        let (tenant, before) = (self.state.job(run.job).tenant, memory(run.interval.as_deref()));
        self.state.index.refund(tenant, before);
        self.state.index.charge(tenant, memory(interval.as_ref()));
        self.state.tables.runs.update(handle, |run| run.interval = interval.map(Arc::new));
    }

    /// Records what a waiting run waits for.
    fn park(&mut self, handle: RunHandle, wait: RunWait) {
        if self.state.run(handle).state != RunState::Waiting(wait) {
            self.set_run_state(handle, RunState::Waiting(wait));
        } else {
            // A run that was just created or retried is not indexed yet.
            self.state.index.track_run(handle, self.state.tables.runs.get(handle).expect("the run exists"));
            self.state.index.track_run_spec(&self.state.tables, handle);
        }
        if let RunWait::Until(at) = wait {
            self.arm(at, Timer::Start(handle));
        }
    }

    /// Changes a run's state, and updates the indexes and the timer that depend on it.
    pub(in crate::apply) fn set_run_state(&mut self, handle: RunHandle, state: RunState) {
        let index = &mut self.state.index;
        let before = self.state.tables.runs.update(handle, |run| {
            index.untrack_run(handle, run);
            let before = run.state.transition_to(state);
            index.track_run(handle, run);
            before
        });
        self.state.index.track_run_spec(&self.state.tables, handle);
        if let RunState::Waiting(RunWait::Until(at)) = before {
            self.disarm(at, Timer::Start(handle));
        }
    }

    /// Ends a run that has not started, without running any of its steps.
    fn skip_run(&mut self, handle: RunHandle, reason: SkipReason) {
        let steps = self.state.run(handle).step_handles();
        // Go in reverse, so that no step is marked as an upstream failure.
        for step in steps.rev() {
            self.try_spend();
            self.fail_waiting_step(step, EndReason::Skipped(reason));
        }
    }

    /// Starts a waiting run. Only admission may call this, unless the run has no work left or is known to have
    /// started before a restore.
    pub(in crate::apply) fn start_run(&mut self, handle: RunHandle) {
        self.set_run_state(handle, RunState::Active);
        if let Some(&Interval { from, .. }) = self.state.run(handle).interval.as_deref() {
            let interval = Interval { from, ..Interval::default() };
            self.set_interval(handle, Some(interval));
        }
        self.spend_on_steps(handle);
        self.arm_run_timeout(handle);
        self.begin_window(handle);
        // A run whose result was only marked executes nothing, so it does not displace another run's success.
        if self.state.run(handle).steps_open > 0 {
            self.record_run(handle, false);
        }
        // The tasks that a retry keeps may be all that a downstream run needs.
        if let Run { job, logical_date, retries: Some(_), .. } = *self.state.run(handle) {
            self.wake_downstream(job, logical_date..=logical_date);
        }
        self.start_steps(handle);
    }

    /// Has the steps of a run evaluated that wait for no other step, and resumes those that a retry has reopened.
    pub(super) fn start_steps(&mut self, handle: RunHandle) {
        // `to_open` is a stack, so push in reverse to open the first steps first.
        self.state.run(handle).step_handles().rev().for_each(|step| self.start_step(step));
    }

    fn start_step(&mut self, handle: StepHandle) {
        let step = self.state.step(handle);
        match step.state {
            _ if !self.state.may_run(step) || step.was_ready => {}
            StepState::Waiting
                if step.waits_for == 0 || !self.state.task_spec(step).flow.after_each.is_empty() =>
            {
                self.to_open.push(handle)
            }
            StepState::Open => self.resume_step(handle),
            StepState::Waiting | StepState::Succeeded | StepState::Failed | StepState::Skipped => {}
        }
    }

    /// Gives a run that keeps an earlier version the semaphores of the latest one, because other jobs rely on those.
    fn adopt_latest_semaphores(&mut self, handle: RunHandle) {
        let own = self.state.run(handle).spec;
        let latest = self.state.job(self.state.run(handle).job).spec;
        if own == latest {
            return;
        }
        self.spend_on_reads(self.state.spec(own).tasks.len() + self.state.spec(latest).tasks.len());
        let Some(spec) = self.state.spec(own).with_semaphores_of(self.state.spec(latest)) else { return };
        self.spend_saturating(spec.tasks.len());
        self.state.index.semaphores.dequeue_run(&self.state.tables, handle);
        self.recharge_run(handle, |change| {
            let spec = change.state.intern_spec(&Arc::new(spec));
            change.state.release_spec(own);
            change.state.tables.runs.update(handle, |run| run.spec = spec);
        });
        self.state.index.track_run_spec(&self.state.tables, handle);
    }

    /// Moves a run that has never started to its job's latest version. The run keeps its version if the new one
    /// rejects its parameters, would materialize a different time window, or has more tasks while the tenant has used
    /// up its share of memory.
    fn switch_to_latest_version(&mut self, handle: RunHandle) {
        let run = self.state.run(handle);
        let Job { spec, version, .. } = *self.state.job(run.job);
        if run.version == version || run.pinned || run.retries.is_some() {
            return;
        }
        let (run, latest) = (run.clone(), Arc::clone(self.state.spec(spec)));
        let target = self.target_window_for(run.job, &latest, run.logical_date);
        let params = run.params.as_deref().cloned().unwrap_or_default();
        if target.map(|target| target.window) != run.target.as_ref().map(|target| target.window)
            || job_spec::params_error(&latest.params, &params).is_some()
            || (latest.tasks.len() > usize::from(run.steps)
                && !self.state.has_memory(self.state.job(run.job).tenant))
        {
            return;
        }
        // An unchanged deadline keeps its timer, so that it does not notify a second time.
        let moves_deadline = self.state.spec(run.spec).deadline != latest.deadline;
        self.disarm_timeouts(handle);
        if moves_deadline {
            self.disarm_deadline(handle);
        }
        self.spend_saturating(run.steps.into());
        self.state.index.semaphores.dequeue_run(&self.state.tables, handle);
        self.recharge_run(handle, |change| {
            run.step_handles().for_each(|step| drop(change.state.tables.steps.remove(step)));
            let (first_step, steps) = change.create_steps(handle, &latest);
            change.state.retain_spec(spec);
            change.state.release_spec(run.spec);
            let timezone = change.timezone_for(run.job, Timezone::Inherited(run.timezone));
            change.state.tables.runs.update(handle, |run| {
                (run.spec, run.version, run.timezone) = (spec, version, timezone);
                (run.first_step, run.steps, run.steps_open) = (first_step, steps, steps);
                run.target = target.map(Arc::new);
            });
        });
        self.state.index.track_run_spec(&self.state.tables, handle);
        self.set_interval(handle, None);
        self.arm_queue_timeout(handle);
        if moves_deadline {
            self.arm_deadline(handle);
        }
        self.emit(StateEvent::RunUpdated(handle));
    }
}
