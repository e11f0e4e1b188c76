//! Child runs. Results travel up and cancellations travel down through [`WorkItem::SyncChild`], so neither recurses.

use std::collections::BTreeSet;

use berth_types::id::{JobHandle, RunId, TaskHandle};
use berth_types::job_spec::{self, ChildJob, JoinPolicy, UpstreamResult, Values};
use berth_types::model::{ChildStop, ControlSubject, OUTPUT_BYTES_MAX, Outputs, Run, RunCause, WorkItem};
use berth_types::reason::EndReason;

use crate::State;
use crate::apply::Change;
use crate::apply::run::{RunRequest, Termination, run_id};
use crate::outcomes::Timezone;

/// The maximum number of ancestors of a run.
const DEPTH_MAX: usize = 8;
/// The maximum number of job dependencies that are followed in search of a deadlock.
const DEPENDENCIES_SEARCHED_MAX: usize = 10_000;

impl Change<'_> {
    /// Requests the child run for a new attempt of a task, unless that run already exists.
    pub(super) fn start_child(
        &mut self,
        task: TaskHandle,
        spec: &ChildJob,
        params: Values,
    ) -> Result<ControlSubject, String> {
        let parent = self.state.run_of_task(task).clone();
        let job = self.state.job_named(self.state.job(parent.job).tenant, &spec.name);
        let job = job.ok_or("it does not exist; register it with `berth job apply`")?;
        let cause = RunCause::Parent { run: parent.id, root: parent.root_cause() };
        let run = self
            .state
            .retried_child(task, job, &params)
            .unwrap_or_else(|| self.state.child_id(task, job, cause));
        if !self.state.has_run(run) {
            let child = self.state.spec(self.state.job(job).spec);
            // Checking a parameter reads all of its options.
            let options: usize = child.params.iter().map(|param| param.options.len()).sum();
            self.spend_on_reads(child.tasks.len() + options);
            self.state.check_child(&parent, job, spec, &params)?;
            if !spec.detached {
                let mut reads = 0;
                let checked = self.state.check_no_deadlock(&parent, job, &mut reads);
                self.spend_on_reads(reads);
                checked?;
            }
            self.check_waiting_runs(job).map_err(|rejection| rejection.to_string())?;
            let request = RunRequest {
                params,
                ad_hoc: parent.ad_hoc,
                timezone: Timezone::Inherited(parent.timezone),
                // The parent decides what follows. This also rules out cycles through `after`.
                no_downstream: true,
                ..RunRequest::new(cause, parent.logical_date)
            };
            self.request_run_with_id(run, job, request);
        }
        if !spec.detached && self.state.run_result(run).is_some() {
            self.enqueue_work(WorkItem::SyncChild(task));
        }
        Ok(ControlSubject::Child { run, stop: None })
    }

    /// Ends a task whose child run has finished, or stops the child run of a task that must stop.
    pub(in crate::apply) fn sync_child(&mut self, task: TaskHandle) {
        let subject = self.state.live_control_attempt(task).map(|attempt| attempt.subject.clone());
        let Some(ControlSubject::Child { run, stop }) = subject else { return };
        let result = self.state.run_result(run);
        match (self.state.run_with_id(run).filter(|_| result.is_none()), stop) {
            (Some(_), None) => {}
            (Some(child), Some((_, how))) => {
                let by = format!("parent run {}", self.state.run_of_task(task).id);
                self.terminate_run(
                    child,
                    &by,
                    Termination::Cancel { skip_finally: how >= ChildStop::SkipFinally },
                );
                if how == ChildStop::Kill {
                    self.kill_attempts_of(child);
                }
            }
            (None, _) if result.is_some_and(EndReason::is_success) => {
                let outputs = self.child_outputs(task, run);
                self.complete_control_task(task, outputs);
            }
            (None, Some((reason, _))) => self.end_control_task(task, reason),
            (None, None) => {
                let result = result.map_or_else(|| "its result has expired".to_owned(), EndReason::to_string);
                self.end_control_task(task, EndReason::ChildFailed(format!("run {run}: {result}").into()));
            }
        }
    }

    /// Collects the outputs that a task takes from its successful child run.
    fn child_outputs(&mut self, task: TaskHandle, child: RunId) -> Result<Outputs, String> {
        let state = &*self.state;
        let spec = state.task_spec(state.step(state.task(task).step)).child_job();
        let Some(source) = spec.and_then(|spec| spec.outputs_from.clone()) else {
            return Ok(Outputs::default());
        };
        let error =
            |cause: &str| format!("cannot take the outputs of task `{source}` from run {child}: {cause}");
        let run = state.run(state.run_with_id(child).ok_or_else(|| error("they have expired"))?);
        let (position, _) = state.spec(run.spec).task(&source).ok_or_else(|| error("it has no such task"))?;
        let (mut merged, mut bytes) = (Outputs::default(), 0);
        for outputs in state.outputs_of(state.step(run.step(position))) {
            bytes += outputs.bytes() as usize;
            if bytes > OUTPUT_BYTES_MAX {
                break;
            }
            merged.append(outputs).map_err(|cause| error(&cause))?;
        }
        self.spend_on_reads(usize::from(position) + bytes / 16);
        if bytes > OUTPUT_BYTES_MAX {
            Err(error(&format!("they exceed {OUTPUT_BYTES_MAX} bytes")))
        } else {
            Ok(merged)
        }
    }
}

impl State {
    /// Derives a child run's ID from names and numbers that survive a restore, so that a restored parent finds the
    /// child runs that were recovered from the nodes.
    fn child_id(&self, handle: TaskHandle, job: JobHandle, cause: RunCause) -> RunId {
        let task = self.task(handle);
        let mut hash = blake3::Hasher::new();
        hash.update(&run_id(self, job, cause, self.run_of_task(handle).logical_date).0.to_le_bytes());
        hash.update(&task.index.to_le_bytes()).update(&task.attempts.to_le_bytes());
        hash.update(self.task_spec(self.step(task.step)).name.as_bytes());
        RunId(u128::from_le_bytes(hash.finalize().as_bytes()[..16].try_into().expect("16 of 32 bytes")))
    }

    /// Returns the child run of the task's previous attempt if a user has retried it, and it has not failed again.
    fn retried_child(&self, task: TaskHandle, job: JobHandle, params: &Values) -> Option<RunId> {
        let previous = self.control_attempt(task)?;
        let child = self.run(self.run_with_id(previous.child()?)?);
        let is_retried = child.retries.as_ref()?.at >= previous.ended.as_ref()?.1;
        let is_same_work = child.job == job && child.params.as_deref().unwrap_or(&Values::new()) == params;
        (is_retried && is_same_work && self.run_result(child.id).is_none_or(EndReason::is_success))
            .then_some(child.id)
    }

    /// Checks that a new run of `job` is valid and not recursive.
    fn check_child(
        &self,
        parent: &Run,
        job: JobHandle,
        request: &ChildJob,
        params: &Values,
    ) -> Result<(), String> {
        let spec = self.spec(self.job(job).spec);
        if !self.job(job).enabled {
            return Err("it is stopped; run `berth job apply` to start it again".to_owned());
        }
        self.check_runnable(job).map_err(|rejection| rejection.to_string())?;
        if let Some(error) = request.mismatch(spec).or_else(|| job_spec::params_error(&spec.params, params)) {
            return Err(error);
        }
        // An ancestor that does not wait for its child may have been compacted.
        let find = |id: RunId| match self.run_with_id(id).map(|run| self.run(run)) {
            Some(run) => Some((id, run.job, run.cause)),
            None => self.tables.summaries.get(&id).map(|summary| (id, summary.job, summary.cause)),
        };
        let ancestors = std::iter::successors(find(parent.id), |(.., cause)| find(cause.parent()?));
        for (depth, (id, ancestor, _)) in ancestors.enumerate() {
            if ancestor == job {
                return Err(format!("its run {id} is an ancestor of this one, and jobs cannot be recursive"));
            }
            if depth >= DEPTH_MAX {
                return Err(format!("child runs can be nested at most {DEPTH_MAX} levels deep"));
            }
        }
        Ok(())
    }

    /// Checks that neither a new run of `child`, nor an upstream run that it needs, would wait for a run that waits for
    /// it. Adds the cost to `reads`.
    fn check_no_deadlock(&self, parent: &Run, child: JobHandle, reads: &mut usize) -> Result<(), String> {
        let waiting: Vec<&Run> = self.with_waiting_ancestors(parent).collect();
        let (mut pending, mut seen, mut followed) = (vec![child], BTreeSet::new(), 0);
        while let Some(job) = pending.pop() {
            let record = self.job(job);
            let spec = self.spec(record.spec);
            let subject =
                if job == child { "it".to_owned() } else { format!("its upstream job `{}`", record.name) };
            for run in &waiting {
                let (id, held) = (run.id, &self.spec(run.spec).semaphores);
                if held.is_empty() {
                    continue;
                }
                *reads += spec.tasks.len();
                if let Some((name, _)) = spec.all_semaphores().find(|(name, _)| held.contains_key(*name)) {
                    return Err(format!(
                        "{subject} needs semaphore `{name}`, which run {id} holds while it waits; remove it from one of the jobs"
                    ));
                }
            }
            let Some(after) = &spec.after else { continue };
            let needs_dates =
                after.join == JoinPolicy::Window || (after.join == JoinPolicy::SameRun && !parent.ad_hoc);
            if job == child && !(needs_dates && after.on == UpstreamResult::Succeeded) {
                continue;
            }
            followed += after.jobs.len();
            if followed > DEPENDENCIES_SEARCHED_MAX {
                return Err(format!(
                    "it has over {DEPENDENCIES_SEARCHED_MAX} unmet dependencies; run its upstream jobs first"
                ));
            }
            for name in &after.jobs {
                *reads += 1 + after.tasks_of(name).len();
                let upstream = self.job_named(record.tenant, name);
                let Some(upstream) = upstream.filter(|job| !self.provides(*job, parent.logical_date, after))
                else {
                    continue;
                };
                if waiting.iter().any(|run| run.job == upstream) {
                    return Err(format!(
                        "{subject} runs after job `{name}`, which would wait for it; change `after`, or set `wait: false`"
                    ));
                }
                if seen.insert(upstream) {
                    pending.push(upstream);
                }
            }
        }
        Ok(())
    }
}
