//! Adopts one recovered attempt: finds or creates its run and step, then replays its placement and reports.
//!
//! Its result is processed by the usual rules. An attempt that matches no step is dropped, and the agent then stops it.

use std::sync::Arc;

use berth_types::command::{AttemptReport, AttemptUpdate, MarkTask, RetryRun, Trace};
use berth_types::id::{AttemptHandle, NodeHandle, RunHandle, StepHandle, TaskHandle};
use berth_types::job_spec::{Count, Trigger};
use berth_types::model::{
    Job, Mark, Outcome, OutcomeKind, Restore, RunCause, RunOrigin, RunState, StepState, TaskState,
};
use berth_types::reason::EndReason;

use super::{cancel_key, run_key, task_key};
use crate::apply::Change;
use crate::apply::run::NewRun;
use crate::apply::task::End;

impl Change<'_> {
    /// Takes one step towards the adoption of a trace. Tasks get their records in the order of their indexes, so the step
    /// may be about a lower index.
    pub(in crate::apply) fn adopt(&mut self, restore: &Restore, attempt: AttemptHandle) {
        let Some((node, trace)) = self.state.tables.traces.remove(&attempt) else { return };
        if self.state.tables.nodes.get(node).is_none() {
            return;
        }
        // It counts at the time when it happened. By the present time, its run may have reached its `timeout`.
        let present = self.state.time();
        self.now = trace.began().map_or(present, |began| began.min(present));
        self.is_old_news = trace.acknowledged;
        if self.state.tables.attempts.get(attempt).is_some() {
            self.replay(node, &trace);
        } else if let Some(step) = self.step_for(restore, &trace) {
            self.adopt_in_step(restore, step, node, Arc::clone(&trace));
        }
        // The cancel comes after the last trace of the run, so that what had succeeded counts.
        if self.state.tables.latest_traces.get(&cancel_key(&trace)).is_some()
            && self.waiting_trace(run_key(&trace)).is_none()
            && let Some(run) = self.state.run_with_id(trace.labels.run)
            && self.state.run(run).times_retried() == trace.retries()
        {
            self.cancel_run(run, Trace::CANCELLED_BY);
        }
        self.open_steps();
        (self.now, self.is_old_news) = (present, false);
    }

    fn adopt_in_step(&mut self, restore: &Restore, handle: StepHandle, node: NodeHandle, trace: Arc<Trace>) {
        let (step, index) = (self.state.step(handle), trace.labels.index);
        if index >= step.size || (index >= step.opened && step.ready() == 0) {
            return;
        }
        if index > step.opened {
            let lower = task_key(&trace, &trace.labels.task, Some(step.opened));
            match self.waiting_trace(lower) {
                Some(lower) => self.adopt(restore, lower),
                None => self.lose_next_index(handle, node),
            }
            self.state.tables.traces.insert(trace.attempt, (node, trace));
            return;
        }
        let task = step.task(index);
        if index < step.opened && !self.make_ready_for(handle, &trace) {
            return;
        }
        self.make_attempt(trace.attempt, handle, task, node);
        // The node knows attempts by their numbers, so the next one must have a higher one.
        let number = self.state.task(task).attempts.max(trace.labels.number.min(u32::MAX / 2));
        self.state.tables.tasks.update(task, |task| task.attempts = number);
        self.state.tables.attempts.update(trace.attempt, |attempt| attempt.number = number);
        self.replay(node, &trace);
    }

    /// The former servers have placed the next index of a step, but no node knows of it. It counts as lost, and runs again.
    fn lose_next_index(&mut self, handle: StepHandle, node: NodeHandle) {
        let (attempt, step) = (self.take_attempt_handle(), self.state.step(handle));
        self.make_attempt(attempt, handle, step.task(step.opened), node);
        self.lose_attempt(attempt);
    }

    /// Lets a task with a record wait for the attempt of this trace. Returns false if the task has come further.
    fn make_ready_for(&mut self, step: StepHandle, trace: &Trace) -> bool {
        let handle = self.state.step(step).task(trace.labels.index);
        let task = self.state.tables.tasks.get(handle);
        let Some(task) = task.filter(|task| task.attempts <= trace.labels.number) else { return false };
        match task.state {
            TaskState::Live if task.latest < trace.attempt => self.lose_attempt(task.latest),
            TaskState::Backoff { .. } => self.ready_task(handle),
            TaskState::Ready | TaskState::Live | TaskState::Ended(_) => {}
        }
        self.state.task(handle).state == TaskState::Ready
    }

    fn replay(&mut self, node: NodeHandle, trace: &Trace) {
        let begins = AttemptUpdate::Started { at: self.now, ports: Vec::new() };
        let update = trace.update.clone().unwrap_or(begins);
        if let AttemptUpdate::Ended { at, .. } = update {
            self.now = at.min(self.state.time());
        }
        self.take_attempt_report(node, AttemptReport { sequence: 0, attempt: trace.attempt, update });
    }

    /// The open step of a trace; `None` if its job or task is not known, or if that is over.
    fn step_for(&mut self, restore: &Restore, trace: &Trace) -> Option<StepHandle> {
        let run = match self.state.run_with_id(trace.labels.run) {
            Some(run) => run,
            None if restore.stands_still() => self.make_run_for(trace)?,
            // The cluster may have made this run since it resumed, and forgotten it again.
            None => return None,
        };
        let record = self.state.run(run);
        if Some(record.nominal.min(record.created)) > restore.resumed && !restore.stands_still() {
            // The former servers cannot have had this run, whatever the node says.
            return None;
        }
        let step = record.step(self.state.spec(record.spec).task(&trace.labels.task)?.0);
        match record.state {
            RunState::Waiting(_) => self.begin_run(run),
            RunState::Ended { at, .. }
                if restore.stands_still()
                    && trace.retries() > record.times_retried()
                    && at <= self.now.max(restore.as_of) =>
            {
                self.retry_for(step, trace)
            }
            RunState::Active | RunState::Cancelling { .. } | RunState::Ended { .. } => {}
        }
        self.open_steps();
        if self.state.run(run).state != RunState::Active {
            return None;
        }
        if restore.stands_still() {
            self.give_back_user_id(run, trace.user);
            self.open_for(step, trace);
        }
        (self.state.step(step).state == StepState::Open).then_some(step)
    }

    fn make_run_for(&mut self, trace: &Trace) -> Option<RunHandle> {
        let (labels, id) = (&trace.labels, trace.labels.run);
        let RunOrigin { cause, nominal, params, alone, follows, version, .. } = trace.origin.clone()?;
        let job = self.state.job_named(self.state.tenant_named(&labels.tenant)?, &labels.job)?;
        let follows = follows.and_then(|id| self.state.run_with_id(id));
        let new = NewRun { cause, nominal, params, follows, alone };
        match self.state.tables.earlier_specs.get(&(job, version)).cloned() {
            Some(earlier) => {
                let spec = self.state.use_spec(&earlier);
                self.make_run_with_id(id, job, (spec, version), new, RunState::Active);
                self.state.release_spec(spec);
            }
            None => {
                let Job { spec, version, .. } = *self.state.job(job);
                self.make_run_with_id(id, job, (spec, version), new, RunState::Active);
            }
        }
        let run = self.state.run_with_id(id)?;
        if matches!(cause, RunCause::Schedule { .. } | RunCause::After | RunCause::Backfill { .. }) {
            self.keep_outcome(job, nominal, Outcome::new(OutcomeKind::Run(id)));
        }
        if let RunCause::Backfill { id } = cause {
            self.state.tables.backfills.update(&id, |backfill| backfill.active += 1);
        }
        Some(run)
    }

    /// Begins a run again, as a person must have done. This trace is the first one after that.
    fn retry_for(&mut self, handle: StepHandle, trace: &Trace) {
        let (step, run) = (self.state.step(handle).clone(), trace.labels.run);
        // No timer would continue before the next trace.
        let budget = std::mem::replace(&mut self.budget, usize::MAX);
        // After a refusal the run stays over, and the trace is dropped.
        if step.first_failure == Some(EndReason::UpstreamFailed) {
            let spec = Arc::clone(self.state.spec(self.state.run(step.run).spec));
            for before in &spec.tasks[usize::from(step.position)].after {
                let (task, note) = (
                    spec.tasks[usize::from(*before)].name.clone(),
                    format!("`{}` began after it", trace.labels.task),
                );
                let _ = self.mark_task(&MarkTask { run, task, succeeded: true, note });
            }
        } else {
            // Each task that had succeeded and has a trace was asked for, or comes after one that was.
            let record = self.state.run(step.run);
            let steps = record.step_handles().map(|step| self.state.step(step));
            let names = steps
                .filter(|step| step.state == StepState::Succeeded)
                .map(|step| self.state.task_spec(step).name.clone());
            let has_trace = |name: &String| {
                *name == trace.labels.task || self.waiting_trace(task_key(trace, name, None)).is_some()
            };
            let from = names.filter(has_trace).collect();
            let _ = self.retry_run(&RetryRun { run, from, current: false, downstream: false, repair: None });
        }
        self.budget = budget;
        self.state.tables.runs.update(step.run, |run| {
            if let Some(retries) = run.retries.as_mut().map(Arc::make_mut) {
                retries.count = retries.count.max(trace.retries());
            }
        });
    }

    /// Opens a step that still waits, because the traces of the steps before it are missing.
    fn open_for(&mut self, handle: StepHandle, trace: &Trace) {
        let step = self.state.step(handle);
        if step.state != StepState::Waiting {
            return;
        }
        match (&self.state.task_spec(step).count, &trace.origin) {
            (Count::LengthOf { .. }, Some(origin)) => {
                self.open_with_size(handle, origin.step_size.min(self.state.ceilings.array));
            }
            _ => self.open_step(handle),
        }
        let mut begun = vec![handle];
        while let Some(step) = begun.pop() {
            for before in self.must_have_succeeded_before(step, trace) {
                self.count_as_succeeded(before, &trace.labels.task);
                begun.push(before);
            }
        }
    }

    /// The steps that are not over and have no traces left, although this one could begin only after their success.
    fn must_have_succeeded_before(&self, handle: StepHandle, trace: &Trace) -> Vec<StepHandle> {
        let step = self.state.step(handle);
        let (run, spec) = (self.state.run(step.run), self.state.task_spec(step));
        let is_unknown = |before: &StepHandle| {
            let before = self.state.step(*before);
            let key = task_key(trace, &self.state.task_spec(before).name, None);
            spec.trigger == Trigger::AllSuccess && !before.is_ended() && self.waiting_trace(key).is_none()
        };
        spec.after.iter().map(|place| run.step(*place)).filter(is_unknown).collect()
    }

    /// Ends a step without its outputs. If it ran again after the steps that stand on it, it could destroy their work.
    fn count_as_succeeded(&mut self, handle: StepHandle, later: &str) {
        let note = format!("no node knows its end, but `{later}` began after it");
        let mark = Arc::new(Mark { by: "the restore".to_owned(), note, at: self.now });
        let open: Vec<TaskHandle> = self.state.index.open_tasks_of(self.state.step(handle)).collect();
        self.spend_all(open.len());
        for handle in open {
            let task = self.state.task(handle);
            match task.state == TaskState::Live {
                true => {
                    self.attempt_ended(task.latest, End { at: self.now, ..End::of(EndReason::Succeeded) })
                }
                false => self.end_task(handle, EndReason::Succeeded),
            }
        }
        if !self.state.step(handle).is_ended() {
            self.state.tables.steps.update(handle, |step| {
                (step.failed, step.first_failure) = (step.size - step.succeeded, None);
                step.set_to_retry(0, 0);
            });
            self.close_step(handle, StepState::Succeeded);
        }
        self.state.tables.steps.update(handle, |step| step.mark = Some(mark));
    }
}
