//! Adopts one attempt that an agent reported after a restore: finds or creates its run and step, then replays
//! its placement and reports.
//!
//! The attempt's result is processed like any other. An attempt that matches no step is dropped, and the
//! agent then stops it.

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_types::command::{AttemptReport, AttemptUpdate, MarkTask, RecoveredAttempt, RetryRun};
use berth_types::id::{AttemptHandle, NodeHandle, RunHandle, StepHandle, TaskHandle};
use berth_types::job_spec::{Count, Trigger};
use berth_types::model::{Job, Mark, ReplayedRun, Restore, RunOrigin, RunState, Step, StepState, TaskState};
use berth_types::reason::EndReason;

use super::{cancel_key, run_key, task_key};
use crate::apply::Change;
use crate::apply::run::RunRequest;
use crate::apply::task::AttemptResult;
use crate::outcomes::Timezone;

impl Change<'_> {
    /// Takes one step toward adopting a recovered attempt. Task records must be created in index order, so
    /// this call may handle a lower index of the same array instead.
    /// Returns the attempt's run if it has no more attempts to adopt before its next retry.
    pub(in crate::apply) fn adopt(
        &mut self,
        restore: &Restore,
        attempt: AttemptHandle,
    ) -> Option<ReplayedRun> {
        let (node, recovered) = self.state.remove_recovered(attempt)?;
        if !self.may_have_run(node, &recovered) {
            return None;
        }
        // Replay the attempt at its original time, because by now the run may be past its `timeout`.
        let now = self.state.time();
        self.now = recovered.earliest_time().map_or(now, |began| began.min(now));
        self.suppress_notifications = recovered.acknowledged;
        if self.state.tables.attempts.get(attempt).is_some() {
            self.replay(node, &recovered);
        } else if let Some(step) = self.step_for(restore, node, &recovered) {
            self.adopt_in_step(restore, step, node, Arc::clone(&recovered));
        }
        // Cancel the run only after adopting its last recovered attempt, so that its successful tasks are
        // recorded.
        if self.state.tables.latest_recovered.get(&cancel_key(&recovered)).is_some()
            && self.pending_recovered(run_key(&recovered)).is_none()
            && let Some(run) = self.state.run_with_id(recovered.labels.run)
            && self.state.run(run).times_retried() == recovered.retries()
        {
            self.cancel_run(run, RecoveredAttempt::CANCELLED_BY);
        }
        self.open_steps();
        // The work item for this waits until the cluster resumes, but later attempts may depend on the end of the run.
        if let Some(run) = self.state.run_with_id(recovered.labels.run) {
            self.sync_services(run);
            self.open_steps();
        }
        self.propagate_results();
        let at = self.now;
        (self.now, self.suppress_notifications) = (now, false);
        let run = self.state.run_with_id(recovered.labels.run)?;
        let is_last = self.pending_recovered(run_key(&recovered)).is_none();
        is_last.then_some(ReplayedRun { run, at, acknowledged: recovered.acknowledged, rounds: 0 })
    }

    fn adopt_in_step(
        &mut self,
        restore: &Restore,
        handle: StepHandle,
        node: NodeHandle,
        recovered: Arc<RecoveredAttempt>,
    ) {
        // The records of blocked tasks must exist first.
        let step = self.state.step(handle);
        self.release_items(handle, step.opened..step.size.min(recovered.labels.index.saturating_add(1)));
        let (step, index) = (self.state.step(handle), recovered.labels.index);
        if index >= step.size || (index >= step.opened && (step.ready() == 0 || step.blocked > 0)) {
            return;
        }
        if index > step.opened {
            let lower = task_key(&recovered, &recovered.labels.task, Some(step.opened));
            match self.pending_recovered(lower) {
                Some(lower) => {
                    self.adopt(restore, lower);
                }
                None => self.lose_next_index(handle, node),
            }
            self.state.insert_recovered(node, recovered);
            return;
        }
        let task = step.task(index);
        if index < step.opened && !self.prepare_task_for(handle, &recovered) {
            return;
        }
        self.create_attempt(recovered.attempt, handle, task, node);
        // The agent identifies attempts by number, so the next attempt must get a higher one.
        let number = self.state.task(task).attempts.max(recovered.labels.number.min(u32::MAX / 2));
        let is_service = self.state.task_spec(self.state.step(handle)).service.is_some();
        self.state.tables.tasks.update(task, |task| {
            task.attempts = number;
            // Nothing shows that a service's earlier attempts were consecutive crashes.
            if is_service {
                task.uncounted = number - 1;
            }
        });
        self.state.tables.attempts.update(recovered.attempt, |attempt| attempt.number = number);
        self.replay(node, &recovered);
    }

    /// Marks the step's next array index as lost, so that it runs again. The task was placed before the
    /// restore, but no node has a record of it.
    fn lose_next_index(&mut self, handle: StepHandle, node: NodeHandle) {
        let (attempt, step) = (self.allocate_attempt_handle(), self.state.step(handle));
        self.create_attempt(attempt, handle, step.task(step.opened), node);
        self.lose_attempt(attempt);
    }

    /// Moves an existing task to the ready state so that the recovered attempt can be placed. Returns false
    /// if the task has already progressed past that attempt.
    fn prepare_task_for(&mut self, step: StepHandle, recovered: &RecoveredAttempt) -> bool {
        let handle = self.state.step(step).task(recovered.labels.index);
        let task = self.state.tables.tasks.get(handle);
        let Some(task) = task.filter(|task| task.attempts <= recovered.labels.number) else { return false };
        match task.state {
            TaskState::Live if task.latest < recovered.attempt => self.lose_attempt(task.latest),
            TaskState::Blocked(_) | TaskState::Backoff { .. } => self.ready_task(handle),
            TaskState::Ready | TaskState::Live | TaskState::Ended(_) => {}
        }
        self.state.task(handle).state == TaskState::Ready
    }

    fn replay(&mut self, node: NodeHandle, recovered: &RecoveredAttempt) {
        let started = AttemptUpdate::Started { at: self.now, ports: Vec::new() };
        let update = recovered.update.clone().unwrap_or(started);
        if let AttemptUpdate::Ended { at, .. } = update {
            self.now = at.min(self.state.time());
        }
        self.apply_attempt_report(node, AttemptReport { sequence: 0, attempt: recovered.attempt, update });
    }

    /// Returns the open step for a recovered attempt, or `None` if its job or task is unknown or has
    /// finished.
    fn step_for(
        &mut self,
        restore: &Restore,
        node: NodeHandle,
        recovered: &RecoveredAttempt,
    ) -> Option<StepHandle> {
        let run = match self.state.run_with_id(recovered.labels.run) {
            Some(run) => run,
            None if restore.is_frozen() => self.create_run_for(node, recovered)?,
            // Do not recreate the run. The cluster may have created it after resuming, and deleted it since.
            None => return None,
        };
        let record = self.state.run(run);
        if Some(record.logical_date.min(record.created)) > restore.resumed && !restore.is_frozen() {
            // The run was created after the cluster resumed, so it cannot have attempts from before the
            // restore.
            return None;
        }
        let task = self.state.spec(record.spec).task(&recovered.labels.task);
        let step = record.step(task.filter(|(_, spec)| spec.control().is_none())?.0);
        match record.state {
            RunState::Ended { at, .. }
                if restore.is_frozen()
                    && recovered.retries() > record.times_retried()
                    && at <= self.now.max(restore.as_of) =>
            {
                // The retry must be complete before the next recovered attempt is processed, and no timer can run
                // in between.
                self.with_separate_budget(usize::MAX, |change| change.retry_for(step, recovered));
            }
            RunState::Active
                if restore.is_frozen()
                    && recovered.retries() > record.times_retried()
                    && self.state.step(step).first_failure.is_some() =>
            {
                self.with_separate_budget(usize::MAX, |change| change.retry_for(step, recovered));
            }
            RunState::Waiting(_)
            | RunState::Active
            | RunState::Cancelling { .. }
            | RunState::Ended { .. } => {}
        }
        // The attempt shows that the run was admitted before the restore.
        if let RunState::Waiting(_) = self.state.run(run).state {
            self.start_run(run);
        }
        self.open_steps();
        if restore.is_frozen() {
            self.assume_services_ready(step, recovered);
        }
        if !self.state.may_run(self.state.step(step)) {
            return None;
        }
        if restore.is_frozen() {
            self.restore_user_id(run, recovered.user);
            self.open_for(step, recovered);
        }
        (self.state.step(step).state == StepState::Open).then_some(step)
    }

    fn create_run_for(&mut self, node: NodeHandle, recovered: &RecoveredAttempt) -> Option<RunHandle> {
        let (labels, id) = (&recovered.labels, recovered.labels.run);
        let RunOrigin {
            cause, logical_date, params, no_downstream, upstream, version, timezone, ad_hoc, ..
        } = recovered.origin.clone()?;
        let job = self.state.job_named(self.state.tenant_named(&labels.tenant)?, &labels.job)?;
        // An ordinary job may have replaced the template after the backup.
        if self.state.is_template(job) || !self.may_adopt_run(job, cause, recovered.is_live()) {
            return None;
        }
        let upstream = upstream.and_then(|id| self.state.run_with_id(id));
        let request = RunRequest {
            params,
            upstream,
            no_downstream,
            ad_hoc,
            timezone: Timezone::Inherited(timezone),
            ..RunRequest::new(cause, logical_date)
        };
        let run = match self.state.tables.job_versions.get(&(job, version)).cloned() {
            Some(earlier) => {
                let spec = self.state.intern_spec(&earlier.spec);
                let run = self.create_run(id, job, spec, version, request);
                self.state.release_spec(spec);
                run?
            }
            None => {
                let Job { spec, version, .. } = *self.state.job(job);
                self.create_run(id, job, spec, version, request)?
            }
        };
        self.start_run(run);
        self.adopt_instance(run, node, version);
        self.track_backfill_run(run);
        Some(run)
    }

    /// Replays a user's retry of the run. `recovered` is the first attempt after that retry.
    fn retry_for(&mut self, handle: StepHandle, recovered: &RecoveredAttempt) {
        let (step, run) = (self.state.step(handle).clone(), recovered.labels.run);
        // If the retry is rejected, the run stays finished and the recovered attempt is dropped.
        if step.first_failure == Some(EndReason::UpstreamFailed) {
            let spec = Arc::clone(self.state.spec(self.state.run(step.run).spec));
            let own = &spec.tasks[usize::from(step.position)];
            for upstream in self.blocking_tasks(&step) {
                let upstream = &spec.tasks[usize::from(upstream)];
                let mut task = upstream.name.clone();
                let outermost = |task| {
                    spec.groups_of(task)
                        .filter(|group| spec.tasks[usize::from(group.entry)].count != Count::Single)
                        .last()
                };
                if outermost(own).is_some() && outermost(own) == outermost(upstream) {
                    task = format!("{task}[{}]", recovered.labels.index);
                }
                let note = format!("downstream task `{}` had already started", recovered.labels.task);
                let _ = self.mark_task(&MarkTask { run, task, succeeded: true, note });
            }
        } else {
            // If a task that had already succeeded has a recovered attempt, it was either selected for the
            // retry or is downstream of a task that was.
            let record = self.state.run(step.run);
            let steps = self.state.task_steps(record);
            // A plain retry also repeats single items in the successful arrays that follow a failure.
            let is_plain = step.state == StepState::Failed;
            let names = steps
                .filter(|step| {
                    !is_plain || self.state.item_upstream_steps(step).all(|upstream| upstream.size == 0)
                })
                .filter(|step| step.state == StepState::Succeeded && !step.released)
                .map(|step| self.state.task_spec(step).name.clone());
            let is_recovered = |name: &String| {
                *name == recovered.labels.task
                    || self.pending_recovered(task_key(recovered, name, None)).is_some()
            };
            let from = names.filter(is_recovered).collect();
            let _ = self.retry_run(&RetryRun { run, from, current: false, downstream: false, repair: None });
        }
        self.state.tables.runs.update(step.run, |run| {
            if let Some(retries) = run.retries.as_mut().map(Arc::make_mut) {
                retries.count = retries.count.max(recovered.retries());
            }
        });
    }

    /// Returns the positions of the tasks directly upstream of a step. A group stands for its failed tasks, and its entry for
    /// the tasks upstream of that.
    fn blocking_tasks(&self, step: &Step) -> BTreeSet<u16> {
        let mut pending = Vec::from_iter(self.state.upstream_steps(step));
        let mut found = BTreeSet::new();
        while let Some(upstream) = pending.pop() {
            if found.insert(upstream.position) && self.state.task_spec(upstream).boundary().is_some() {
                pending.extend(
                    self.state.upstream_steps(upstream).filter(|step| step.state == StepState::Failed),
                );
            }
        }
        let tasks = &self.state.spec(self.state.run(step.run).spec).tasks;
        found.retain(|at| tasks[usize::from(*at)].boundary().is_none());
        found
    }

    /// Marks the run-scoped services as ready that must have been for this step to start. Nodes do not record that.
    fn assume_services_ready(&mut self, handle: StepHandle, recovered: &RecoveredAttempt) {
        let (run, position) = (self.state.step(handle).run, self.state.step(handle).position);
        let Some(services) = self.state.spec_record(self.state.run(run).spec).services.clone() else {
            return;
        };
        for &at in services.positions() {
            let service = self.state.run(run).step(at);
            let holds_step = self.state.run(run).current_setup() == Some(at)
                && !self.state.may_run(self.state.step(handle));
            if (holds_step || services.contains(services.required_by(position), at))
                && self.state.may_run(self.state.step(service))
            {
                self.open_for(service, recovered);
                let step = self.state.step(service);
                if step.state == StepState::Open && !step.was_ready {
                    self.mark_service_ready(service);
                }
            }
        }
    }

    /// Opens a step that is still waiting because the attempts of its upstream steps were not recovered.
    fn open_for(&mut self, handle: StepHandle, recovered: &RecoveredAttempt) {
        let step = self.state.step(handle);
        if step.state != StepState::Waiting {
            return;
        }
        if let Some(entry) = self.state.entry_of(step) {
            self.open_for(self.state.run(step.run).step(entry.position), recovered);
        }
        let step = self.state.step(handle);
        match (&self.state.task_spec(step).count, &recovered.origin) {
            (Count::LengthOf { .. } | Count::Param(_), Some(origin)) => {
                self.open_with_size(handle, origin.step_size.min(self.state.limits.array));
            }
            _ => self.open_step(handle),
        }
        let mut pending = vec![handle];
        while let Some(step) = pending.pop() {
            for upstream in self.implied_successes(step, recovered) {
                self.assume_succeeded(upstream, &recovered.labels.task);
                pending.push(upstream);
            }
        }
    }

    /// Returns the unfinished upstream steps that have no pending recovered attempts, but must have succeeded
    /// for this step to start.
    fn implied_successes(&self, handle: StepHandle, recovered: &RecoveredAttempt) -> Vec<StepHandle> {
        let step = self.state.step(handle);
        let (run, spec) = (self.state.run(step.run), self.state.task_spec(step));
        let is_unknown = |upstream: &StepHandle| {
            let upstream = self.state.step(*upstream);
            let key = task_key(recovered, &self.state.task_spec(upstream).name, None);
            let needs_success =
                spec.trigger == Trigger::AllSuccess && !spec.flow.follows_items_of(upstream.position);
            // The tasks of a group that has succeeded may also have been skipped. Either way, they must not run again.
            (needs_success || spec.is_exit())
                && !upstream.is_ended()
                && self.state.task_spec(upstream).service.is_none()
                && self.pending_recovered(key).is_none()
        };
        spec.after.iter().map(|position| run.step(*position)).filter(is_unknown).collect()
    }

    /// Marks a step whose result was not recovered as succeeded, without outputs. Its downstream steps have
    /// already started, so rerunning it could destroy their results.
    fn assume_succeeded(&mut self, handle: StepHandle, downstream: &str) {
        let note = format!("result not recovered, but downstream task `{downstream}` had already started");
        let mark = Arc::new(Mark { by: "the restore".to_owned(), note, at: self.now });
        let open: Vec<TaskHandle> = self.state.index.open_tasks_of(self.state.step(handle)).collect();
        self.spend_saturating(open.len());
        for handle in open {
            let task = self.state.task(handle);
            if self.state.live_control_attempt(handle).is_some() {
                self.end_control_task(handle, EndReason::Succeeded)
            } else if task.state == TaskState::Live {
                self.attempt_ended(
                    task.latest,
                    AttemptResult { at: self.now, ..AttemptResult::from_reason(EndReason::Succeeded) },
                )
            } else {
                self.end_task(handle, EndReason::Succeeded)
            }
        }
        if !self.state.step(handle).is_ended() {
            self.state.tables.steps.update(handle, |step| {
                (step.failed, step.first_failure) = (step.size - step.succeeded - step.skipped, None);
                step.blocked = 0;
                step.set_to_retry(0, 0);
            });
            self.close_step(handle, StepState::Succeeded);
        }
        self.state.tables.steps.update(handle, |step| step.mark = Some(mark));
    }
}
