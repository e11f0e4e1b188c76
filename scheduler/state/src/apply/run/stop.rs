//! Stopping a run because it was cancelled or has timed out. See `docs/adr/0062`.
//!
//! [`Change::stop_reason`] is the only place that decides whether a step may continue. Opening a step, placing a
//! task, retrying a task and sweeping a run all ask it. A step that outlasts a cancellation or the run's
//! `timeout` gets a time limit of its own, so the run always finishes.

use std::ops::Range;

use berth_types::command::event::StateEvent;
use berth_types::id::{JobHandle, RunHandle, StepHandle};
use berth_types::job_spec::{CLEANUP_TIMEOUT, TaskRole};
use berth_types::model::{
    CancelCause, RootCause, Run, RunCause, RunState, RunWait, Step, StepState, Timer, WorkItem,
};
use berth_types::reason::EndReason;
use berth_types::time::Timestamp;

use crate::State;
use crate::apply::Change;

/// The length of the longest chain of triggered runs that is followed to its cause.
const UPSTREAM_RUNS_MAX: usize = 16;

/// Why a run is terminated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::apply) enum Termination {
    Cancel {
        skip_finally: bool,
    },
    /// No task was placed in time, so the run counts as failed.
    QueueTimeout,
}

impl Change<'_> {
    /// Returns the handles of all runs created so far.
    pub(in crate::apply) fn existing_runs(&self) -> Range<RunHandle> {
        RunHandle(0)..RunHandle(self.state.tables.header.next.run)
    }

    /// Cancels those of a job's `runs` to which `cause` applies, on behalf of the user `by` if there is one. A work
    /// item cancels the runs that exceed the budget, on behalf of the cause.
    pub(in crate::apply) fn cancel_runs(
        &mut self,
        job: JobHandle,
        mut runs: Range<RunHandle>,
        cause: CancelCause,
        by: Option<&str>,
    ) {
        let by = match (by, cause) {
            (Some(user), _) => user.to_owned(),
            (None, CancelCause::NewerRun(_)) => "a newer run (overlap: cancel_other)".to_owned(),
            (None, CancelCause::Backfill(id) | CancelCause::Repair(id)) => format!("batch {id}"),
        };
        while let Some(handle) =
            self.state.index.next_active_run(job, runs.start).filter(|run| *run < runs.end)
        {
            if !self.has_budget() {
                return self.enqueue_work(WorkItem::CancelRuns { job, from: handle, until: runs.end, cause });
            }
            self.spend_on_reads(1);
            if applies_to(self.state, cause, handle) {
                self.spend_saturating(1);
                self.cancel_run(handle, &by);
            }
            runs.start = RunHandle(handle.0 + 1);
        }
    }

    /// Terminates a run on behalf of `by`. For a run that is already being cancelled, this can only cancel
    /// the `finally` tasks as well.
    pub(in crate::apply) fn terminate_run(&mut self, handle: RunHandle, by: &str, termination: Termination) {
        let skip_finally = termination == Termination::Cancel { skip_finally: true };
        let run = self.state.run(handle);
        let runs_finally = match run.state {
            RunState::Active => {
                !skip_finally && run.step_handles().any(|step| self.state.step(step).attempts > 0)
            }
            RunState::Waiting(_) => false,
            RunState::Cancelling { runs_finally: true, .. } if skip_finally => false,
            RunState::Cancelling { .. } | RunState::Ended { .. } => return,
        };
        let timed_out = termination == Termination::QueueTimeout;
        self.set_run_state(handle, RunState::Cancelling { by: by.to_owned(), timed_out, runs_finally });
        self.emit(StateEvent::RunCancelling(handle));
        // The run may have been at the head of its job's queue, waiting for a semaphore that the next one does not need.
        self.dispatch_later(self.state.run(handle).job);
        for step in self.state.run(handle).step_handles() {
            self.state.index.requeue(&self.state.tables, step);
        }
        self.sweep_run(handle, Timer::Cancel(handle));
    }

    /// Returns the reason why an unfinished step must stop or must not open, or `None` if it may run.
    pub(in crate::apply) fn stop_reason(&self, step: &Step) -> Option<EndReason> {
        if step.released {
            return Some(EndReason::Succeeded);
        }
        let (run, role) = (self.state.run(step.run), self.state.task_spec(step).role);
        if !run.state.allows(role) {
            return run.state.cancel_reason();
        }
        if role == TaskRole::Main && run.retries.as_ref().is_some_and(|retries| retries.setup_failed) {
            return Some(EndReason::UpstreamFailed);
        }
        let is_overdue = match step.cleanup_until {
            Some(until) => until <= self.now,
            None if role != TaskRole::Main || !self.state.is_timed_out(run, self.now) => false,
            // After the timeout, a regular step runs only if it, or its group, opens in response to a failure.
            None if self.state.entry_of(step).is_some_and(|entry| entry.cleanup_until.is_some()) => false,
            None => {
                step.state == StepState::Open
                    || self.state.task_spec(step).trigger.forbids_failure()
                    || self.state.upstream_steps(step).all(|upstream| upstream.first_failure.is_none())
            }
        };
        if is_overdue { Some(EndReason::TimedOut) } else { self.state.service_failure(run, step) }
    }

    /// Starts the `cleanup_timeout` of a step that may run, if its run was cancelled or has timed out.
    pub(super) fn arm_cleanup_timeout(&mut self, handle: StepHandle) {
        let step = self.state.step(handle);
        let run = self.state.run(step.run);
        let is_stopping =
            matches!(run.state, RunState::Cancelling { .. }) || self.state.is_timed_out(run, self.now);
        if is_stopping && step.cleanup_until.is_none() && self.state.may_run(step) {
            let until = self.now + self.state.spec(run.spec).cleanup_timeout.unwrap_or(CLEANUP_TIMEOUT);
            self.arm(until, Timer::Timeout(step.run));
            self.state.tables.steps.update(handle, |step| step.cleanup_until = Some(until));
        }
    }

    /// Ends the steps of a run that must stop, and limits the open ones that may continue. If the Raft log
    /// entry's work budget runs out, arms `resume` to continue.
    pub(in crate::apply) fn sweep_run(&mut self, handle: RunHandle, resume: Timer) {
        if !self.sweep_steps(handle) {
            self.arm(self.now, resume);
        }
        // Charge afterwards, so that a large run cannot use up the budget without making progress.
        self.spend_on_steps(handle);
    }

    /// Returns false if the budget ran out.
    fn sweep_steps(&mut self, handle: RunHandle) -> bool {
        let Some(run) = self.state.tables.runs.get(handle) else { return true };
        // Go in reverse, so that a step that never started is marked as cancelled instead of as an upstream
        // failure.
        for handle in run.step_handles().rev() {
            // Ending the last step may delete the run's records.
            let Some(step) = self.state.tables.steps.get(handle) else { return true };
            // A waiting step that the run still allows is decided by its trigger rule first.
            // An exit waits for its members to stop, so that the `finally` tasks after it do too.
            let awaits_members = self.state.task_spec(step).is_exit() && step.waits_for > 0;
            if step.is_ended()
                || (step.state == StepState::Waiting && (awaits_members || self.state.may_run(step)))
            {
                continue;
            }
            let Some(reason) = self.stop_reason(step) else {
                self.arm_cleanup_timeout(handle);
                continue;
            };
            if !self.sweep_step(handle, &reason) {
                return false;
            }
        }
        true
    }
}

fn applies_to(state: &State, cause: CancelCause, handle: RunHandle) -> bool {
    let run = state.run(handle);
    match cause {
        CancelCause::NewerRun(newer) => {
            let overlaps = matches!(run.state, RunState::Active | RunState::Waiting(RunWait::Queued));
            overlaps && handle != newer && !run.cause.root().is_batch()
        }
        CancelCause::Backfill(id) => state.is_caused_by_backfill(run, id),
        // A repair lists its runs one by one, because a retry that it includes has a different cause.
        CancelCause::Repair(_) => true,
    }
}

impl State {
    /// Returns true if a run of a backfill's job, or of a job downstream of it, was caused by that backfill. If the runs in
    /// between have been compacted, a downstream run is recognized by its date.
    pub(in crate::apply) fn is_caused_by_backfill(&self, run: &Run, id: u64) -> bool {
        let is_downstream_run = || {
            let batch = self.tables.batches.get(&id)?;
            let backfill =
                batch.backfill().filter(|backfill| backfill.job != run.job && !backfill.no_downstream)?;
            let ends = [backfill.dates.first()?.0, backfill.dates.last()?.0];
            let dates = ends[0].min(ends[1])..=ends[0].max(ends[1]);
            Some(run.created >= batch.created && dates.contains(&run.logical_date))
        };
        let is_triggered = |run: &&Run| run.cause == RunCause::After(RootCause::Backfill);
        let upstream_of = |run: &&Run| self.tables.runs.get(Some(*run).filter(is_triggered)?.upstream?);
        let first =
            std::iter::successors(Some(run), upstream_of).take(UPSTREAM_RUNS_MAX).last().unwrap_or(run);
        first.cause.batch() == Some(id) || (is_triggered(&first) && is_downstream_run() == Some(true))
    }

    /// Returns whether the state of a step's run allows the step to run.
    pub fn may_run(&self, step: &Step) -> bool {
        self.run(step.run).allows(step, self.task_spec(step).role)
    }

    /// Returns the result that a run has at the time `now`, judging only by `steps`.
    pub(crate) fn outcome_of(
        &self,
        run: &Run,
        steps: impl Iterator<Item = StepHandle>,
        now: Timestamp,
    ) -> EndReason {
        let steps = steps.map(|step| self.step(step)).filter(|step| !self.is_tolerated(step));
        let failures = Vec::from_iter(steps.filter_map(|step| step.first_failure.as_ref()));
        // With `fail_fast`, an earlier step can have items that a later step's failure has stopped.
        let cause = failures.iter().find(|failure| ***failure != EndReason::UpstreamFailed);
        let Some(&first) = cause.or(failures.first()) else { return EndReason::Succeeded };
        run.state.cancel_reason().unwrap_or_else(|| {
            if self.is_timed_out(run, now) && failures.contains(&&EndReason::TimedOut) {
                EndReason::TimedOut
            } else {
                first.clone()
            }
        })
    }
}
