//! Retention: `SetKeep`, deletion of expired records, and compaction of finished array tasks.
//!
//! The constants say how long each kind of record is kept. Only logged commands remove records, so all members agree.

use berth_types::command::KeepChange;
use berth_types::command::event::Event;
use berth_types::command::reply::{Refusal, Reply};
use berth_types::id::{JobHandle, RequestId, RunHandle, RunId, StepHandle, TaskHandle};
use berth_types::model::{DoneTask, Keep, Outcome, OutcomeKind, RunState, RunSummary, Step, Timer};
use berth_types::time::{Millis, Timestamp};

use super::Change;
use crate::state::{DETAILS_KEPT_ALWAYS, End};
use crate::{Details, State};

/// How long a summary is kept after the end of its run.
pub(crate) const SUMMARY_KEPT: Millis = Millis::from_secs(90 * 24 * 3600);
/// How long the reply to a request with a key is kept.
pub(crate) const REQUEST_KEPT: Millis = Millis::from_secs(24 * 3600);

impl Change<'_> {
    /// Changes how much is kept of runs that are over. What is `None` stays as it is.
    pub(super) fn set_keep(&mut self, change: KeepChange) -> Result<Reply, Refusal> {
        let now = self.state.keep();
        let keep = Keep {
            succeeded: change.succeeded.unwrap_or(now.succeeded),
            failed: change.failed.unwrap_or(now.failed),
            bytes: change.bytes.unwrap_or(now.bytes),
        };
        if keep.succeeded.min(keep.failed) < DETAILS_KEPT_ALWAYS {
            return Err(Refusal::Invalid(format!(
                "every run keeps its details for {DETAILS_KEPT_ALWAYS} at least"
            )));
        }
        self.change_history(|state| state.tables.header.keep = Some(keep));
        Ok(Reply::Done)
    }

    /// Notes that a run is over. It keeps its details for some time.
    pub(super) fn retain_run(&mut self, handle: RunHandle) {
        let run = self.state.run(handle);
        let Some(end) = End::of(run) else { return };
        let details = Details::of(&self.state.tables, run);
        self.change_history(|state| state.index.history.insert(end, handle, details));
        self.compact_later(handle, end);
    }

    /// Takes back [`Change::retain_run`], because the run begins again or loses its details.
    pub(super) fn forget_collapse(&mut self, handle: RunHandle) {
        let Some(end) = End::of(self.state.run(handle)) else { return };
        self.change_history(|state| state.index.history.remove(end, handle));
    }

    /// Makes a change after which another run may lose its details next, and sets the timer anew.
    pub(super) fn change_history(&mut self, change: impl FnOnce(&mut State)) {
        let next = |state: &State| state.next_to_collapse().map(|(at, _)| at);
        let before = next(self.state);
        change(self.state);
        let after = next(self.state);
        if before != after {
            before.into_iter().for_each(|at| self.disarm(at, Timer::ForgetDetails));
            after.into_iter().for_each(|at| self.arm(at, Timer::ForgetDetails));
        }
    }

    /// Removes the details of runs that have kept them for long enough, or have to make room.
    pub(super) fn forget_details(&mut self) {
        while let Some((at, run)) = self.state.next_to_collapse() {
            if at > self.now || !self.spend() {
                // The timer was removed when it was due.
                self.arm(at, Timer::ForgetDetails);
                return;
            }
            self.collapse_run(run);
        }
    }

    /// Replaces a run's steps and tasks by a summary. The summary is written first. The removal of a long
    /// run's records takes several entries.
    pub(super) fn collapse_run(&mut self, handle: RunHandle) {
        let Some(run) = self.state.tables.runs.get(handle).cloned() else { return };
        let RunState::Ended { reason, at } = run.state.clone() else { return };
        if !run.collapsing {
            self.forget_collapse(handle);
            self.state.tables.runs.update(handle, |run| run.collapsing = true);
            self.state.index.runs.remove(&run.id);
            self.state.index.runs_of_job.remove(&(run.job, run.created, handle));
            self.state.index.collapsing_runs.insert((run.job, handle));
            let (mut tasks, mut succeeded) = (0u64, 0u64);
            for step in run.step_handles() {
                let step = self.state.step(step);
                tasks += u64::from(step.size);
                succeeded += u64::from(step.succeeded);
            }
            let summary = RunSummary {
                job: run.job,
                version: run.version,
                cause: run.cause,
                nominal: run.nominal,
                created: run.created,
                ended: at,
                reason,
                tasks,
                succeeded,
            };
            self.keep_summary(run.id, summary);
            self.emit(Event::RunCollapsed { run: handle, id: run.id });
        }
        for step in run.step_handles().collect::<Vec<_>>().into_iter().rev() {
            if !self.remove_step(handle, step) {
                self.arm(self.now, Timer::Collapse(handle));
                return;
            }
        }
        self.state.tables.runs.remove(handle);
        self.state.index.collapsing_runs.remove(&(run.job, handle));
        self.state.index.free_user(&run);
        self.state.release_spec(run.spec);
        self.forget_deleted_job(run.job);
    }

    /// Removes a step's tasks, attempts and outputs, the highest index first, and then the step. Returns
    /// false if this entry has no more room.
    fn remove_step(&mut self, run: RunHandle, handle: StepHandle) -> bool {
        while let Some(last) = self.last_task(handle) {
            if !self.spend() {
                return false;
            }
            let task = self.state.step(handle).task(last);
            let record = self.state.tables.tasks.remove(task);
            if record.is_none() {
                self.state.tables.done_tasks.remove(task).expect("an opened index has a record");
            }
            let mut attempt = record.map(|task| task.latest);
            while let Some(handle) = attempt {
                self.state.tables.usages.remove(&handle);
                self.state.tables.progress.remove(&handle);
                self.state.tables.preemptions.remove(&handle);
                attempt =
                    self.state.tables.attempts.remove(handle).and_then(|attempt| attempt.previous.get());
            }
            self.state.tables.outputs.remove(&task);
            self.state.tables.steps.update(handle, |step| step.opened = last);
        }
        self.state.tables.steps.remove(handle);
        self.state.tables.runs.update(run, |run| run.steps -= 1);
        true
    }

    /// Returns the highest index of a step that still has a record. When none is left, the step gets back the
    /// tasks that it had before it was retried.
    fn last_task(&mut self, handle: StepHandle) -> Option<u32> {
        let step = self.state.step(handle);
        if step.opened == 0 && !step.earlier_tasks().is_empty() {
            self.state.tables.steps.update(handle, Step::take_earlier_tasks);
        }
        self.state.step(handle).opened.checked_sub(1)
    }

    fn keep_summary(&mut self, id: RunId, summary: RunSummary) {
        let (job, created, ended) = (summary.job, summary.created, summary.ended);
        self.state.tables.summaries.insert(id, summary);
        self.state.index.summaries_of_job.insert((job, created, id));
        self.state.index.summaries_by_age.insert((created, id));
        self.arm(ended + SUMMARY_KEPT, Timer::ForgetRun(id));
        let surplus =
            self.state.index.summaries_of(job).count().saturating_sub(self.state.ceilings.summaries_of_job);
        let oldest: Vec<RunId> = self.state.index.summaries_of(job).take(surplus).collect();
        for id in oldest {
            self.forget_run(id);
        }
        if self.state.tables.summaries.len() > self.state.ceilings.summaries {
            let oldest = self.state.index.summaries_by_age.get_min().map(|(_, id)| *id);
            self.forget_run(oldest.expect("there are summaries"));
        }
    }

    /// Forgets the summary of a run.
    pub(super) fn forget_run(&mut self, id: RunId) {
        if let Some(summary) = self.state.tables.summaries.remove(&id) {
            self.state.index.summaries_of_job.remove(&(summary.job, summary.created, id));
            self.state.index.summaries_by_age.remove(&(summary.created, id));
            self.disarm(summary.ended + SUMMARY_KEPT, Timer::ForgetRun(id));
            self.forget_deleted_job(summary.job);
        }
    }

    /// Records the decision about a due instant. Removes the job's oldest one if there are too many.
    pub(super) fn keep_outcome(&mut self, job: JobHandle, nominal: Timestamp, outcome: Outcome) {
        let outcomes = &mut self.state.tables.outcomes;
        let count = self.state.index.outcomes_of_job.entry(job).or_default();
        *count += usize::from(outcomes.insert((job, nominal), outcome).is_none());
        if *count > self.state.ceilings.outcomes_of_job {
            let of_job = (job, Timestamp(0))..=(job, Timestamp::FAR);
            let oldest = outcomes.range(of_job).next().map(|(key, _)| *key);
            outcomes.remove(&oldest.expect("there are outcomes"));
            *count -= 1;
        }
    }

    /// Notes how the run of a due instant has ended.
    pub(super) fn note_end_in_outcome(&mut self, job: JobHandle, at: Timestamp, id: RunId, succeeded: bool) {
        let known = self.state.tables.outcomes.get(&(job, at)).copied();
        if let Some(outcome) = known.filter(|outcome| outcome.kind == OutcomeKind::Run(id)) {
            self.state.tables.outcomes.insert((job, at), Outcome { succeeded, ..outcome });
        }
    }

    /// Sets the timer that forgets the reply to a request. Forgets the oldest reply if there are too many.
    pub(super) fn retain_request(&mut self, key: RequestId) {
        self.state.index.requests_by_age.insert((self.now, key));
        self.arm(self.now + REQUEST_KEPT, Timer::ForgetRequest(key));
        if self.state.tables.requests.len() > self.state.ceilings.requests {
            let oldest = self.state.index.requests_by_age.get_min().map(|(_, key)| *key);
            self.forget_request(oldest.expect("there are requests"));
        }
    }

    /// Forgets the reply to a request.
    pub(super) fn forget_request(&mut self, key: RequestId) {
        if let Some(record) = self.state.tables.requests.remove(&key) {
            self.state.index.requests_by_age.remove(&(record.at, key));
            self.disarm(record.at + REQUEST_KEPT, Timer::ForgetRequest(key));
        }
    }

    /// Sets a timer for each array of a run that is over. Until then, watchers may still ask for its tasks.
    pub(super) fn compact_later(&mut self, run: RunHandle, end: End) {
        for step in self.state.run(run).step_handles() {
            let record = self.state.step(step);
            if record.size > 1 && record.succeeded > 0 {
                self.arm(end.at + DETAILS_KEPT_ALWAYS, Timer::Compact { step, from: 0 });
            }
        }
    }

    /// Gives the tasks of a step small records, beginning with index `from`. A timer continues if this entry has no
    /// more room. Does nothing if the run has begun again.
    pub(super) fn compact_step(&mut self, handle: StepHandle, from: u32) {
        let Some(step) = self.state.tables.steps.get(handle) else { return };
        let (run, opened) = (step.run, step.opened);
        let record = self.state.run(run);
        let is_due = End::of(record).is_some_and(|end| end.at + DETAILS_KEPT_ALWAYS <= self.now);
        if !is_due || record.collapsing {
            return;
        }
        let mut done = 0;
        for index in from..opened {
            if !self.spend() {
                self.arm(self.now, Timer::Compact { step: handle, from: index });
                break;
            }
            let task = self.state.step(handle).task(index);
            done += u32::from(self.compact_task(run, task));
        }
        self.state.tables.steps.update(handle, |step| step.done += done);
        self.count_details_again(run);
    }

    /// Counts the details of a run again, if it is over and still has them.
    pub(super) fn count_details_again(&mut self, handle: RunHandle) {
        let run = self.state.run(handle);
        let Some(end) = End::of(run).filter(|_| !run.collapsing) else { return };
        let details = Details::of(&self.state.tables, run);
        self.change_history(|state| {
            state.index.history.remove(end, handle);
            state.index.history.insert(end, handle, details);
        });
    }

    /// Returns false if the task keeps its records.
    fn compact_task(&mut self, run: RunHandle, handle: TaskHandle) -> bool {
        let tables = &mut self.state.tables;
        let Some(task) = tables.tasks.get(handle) else { return false };
        let attempt = task.latest;
        let usage = tables.usages.get(&attempt).copied().unwrap_or_default();
        let run = tables.runs.get(run).expect("a step's run exists");
        let record = tables.attempts.get(attempt).expect("a task's latest attempt exists");
        let Some(done) = DoneTask::of(run, task, record, usage) else { return false };
        tables.tasks.remove(handle);
        tables.attempts.remove(attempt);
        tables.usages.remove(&attempt);
        tables.progress.remove(&attempt);
        tables.preemptions.remove(&attempt);
        tables.done_tasks.insert(handle, done);
        true
    }
}
