//! Queued runs, which wait for earlier runs of their job or for a start time.

use berth_types::id::{JobHandle, RunHandle, StepHandle};
use berth_types::job_spec::{BUFFERED_MAX, Overlap, Schedule};
use berth_types::model::transition::Phased;
use berth_types::model::{Chore, RunState, RunWait, Timer};
use berth_types::reason::SkipReason;
use berth_types::time::Timestamp;

use crate::apply::Change;

/// Shown as the one who cancelled a run.
const NEWER_RUN: &str = "a newer run (overlap: cancel_other)";

impl Change<'_> {
    /// Decides in which state a due instant of a schedule starts its run, or why it is skipped. Cancels earlier
    /// runs if the schedule says so.
    pub(in crate::apply) fn state_of_new_run(
        &mut self,
        job: JobHandle,
        schedule: &Schedule,
        begins: Timestamp,
    ) -> Result<RunState, SkipReason> {
        let free = match begins > self.now {
            true => RunState::Waiting(RunWait::Until(begins)),
            false => RunState::Active,
        };
        if self.has_room(job, schedule) {
            return Ok(free);
        }
        let in_line = self.state.index.runs_in_line_of(job).count();
        match schedule.overlap {
            Overlap::AllowAll => return Ok(free),
            Overlap::BufferOne if in_line < 1 => {}
            Overlap::BufferAll if in_line < BUFFERED_MAX => {}
            Overlap::Skip | Overlap::BufferOne | Overlap::BufferAll => return Err(SkipReason::Overlap),
            Overlap::CancelOther => {
                let (at_work, in_line) =
                    (self.state.runs_at_work(job), self.state.index.runs_in_line_of(job));
                let earlier: Vec<RunHandle> = at_work.chain(in_line).collect();
                for run in earlier {
                    self.spend();
                    self.cancel_run(run, NEWER_RUN);
                }
                if self.has_room(job, schedule) {
                    return Ok(free);
                }
            }
        }
        Ok(RunState::Waiting(RunWait::Turn))
    }

    /// True if another run of the job may begin.
    fn has_room(&self, job: JobHandle, schedule: &Schedule) -> bool {
        if schedule.overlap == Overlap::AllowAll {
            return true;
        }
        let most = schedule.max_parallel as usize;
        self.state.runs_at_work(job).take(most).count() < most
    }

    /// Notes what a new run waits for.
    pub(super) fn wait_with_run(&mut self, job: JobHandle, run: RunHandle, wait: RunWait) {
        match wait {
            RunWait::Turn => drop(self.state.index.runs_in_line.insert((job, run))),
            RunWait::Until(instant) => self.arm(instant, Timer::Begin(run)),
            RunWait::Period { .. } | RunWait::Inputs => {}
        }
    }

    pub(super) fn forget_wait(&mut self, run: RunHandle, wait: RunWait) {
        let job = self.state.run(run).job;
        match wait {
            RunWait::Turn => drop(self.state.index.runs_in_line.remove(&(job, run))),
            RunWait::Until(instant) => self.disarm(instant, Timer::Begin(run)),
            RunWait::Period { .. } | RunWait::Inputs => {}
        }
    }

    /// Lets runs begin that waited for an earlier one, as many as have room.
    pub(in crate::apply) fn begin_runs_in_line(&mut self, job: JobHandle) {
        loop {
            let next = self.state.index.runs_in_line_of(job).next();
            let Some(run) = next else { return };
            // If the job has no schedule any more, nothing says that its runs should wait.
            let spec = std::sync::Arc::clone(self.state.spec(self.state.job(job).spec));
            if spec.schedule.as_ref().is_some_and(|schedule| !self.has_room(job, schedule)) {
                return;
            }
            self.begin_run(run);
        }
    }

    /// Begins a run that has what it waited for, or lets it wait for earlier runs if they leave no room.
    pub(in crate::apply) fn begin_in_turn(&mut self, job: JobHandle, handle: RunHandle) {
        let spec = std::sync::Arc::clone(self.state.spec(self.state.job(job).spec));
        let RunState::Waiting(wait) = self.state.run(handle).state else { return };
        if spec.schedule.as_ref().is_none_or(|schedule| self.has_room(job, schedule)) {
            return self.begin_run(handle);
        }
        self.forget_wait(handle, wait);
        let turn = RunState::Waiting(RunWait::Turn);
        self.state.tables.runs.update(handle, |run| run.state.become_(turn));
        self.wait_with_run(job, handle, RunWait::Turn);
    }

    /// Begins a run that waits. Does nothing if it does not wait any more.
    pub(in crate::apply) fn begin_run(&mut self, handle: RunHandle) {
        let RunState::Waiting(wait) = self.state.run(handle).state else { return };
        self.forget_wait(handle, wait);
        let making = self.state.run(handle).making.as_deref().copied();
        let replaced =
            making.filter(|_| !self.adopts && self.repair_that_replaces(self.state.run(handle)).is_some());
        if let Some(making) = replaced {
            self.add_chore(Chore::Check(making.window));
        }
        if replaced.is_some() || making.is_some_and(|making| self.blocker(making).is_some()) {
            self.state
                .tables
                .runs
                .update(handle, |run| run.state.become_(RunState::Waiting(RunWait::Inputs)));
            if let RunWait::Until(_) = wait {
                // It no longer counts as being at work.
                self.begin_runs_in_line(self.state.run(handle).job);
            }
            return;
        }
        self.state.tables.runs.update(handle, |run| run.state.become_(RunState::Active));
        self.limit_run(handle);
        self.begin_window(handle);
        self.open_first_steps(handle);
    }

    /// Opens the steps that wait for no other step.
    pub(super) fn open_first_steps(&mut self, handle: RunHandle) {
        let steps: Vec<StepHandle> = self.state.run(handle).step_handles().collect();
        let first = steps.into_iter().rev().filter(|step| self.state.step(*step).waits_for == 0);
        self.to_open.extend(first);
    }
}
