//! Lookups of jobs, specs, runs, steps, tasks and attempts.
//!
//! A run is one execution of a job. It has a step for each entry of the spec's `tasks`, a step has a task for
//! each array index, and an attempt is one execution of a task on a node. The accessors that return a plain
//! reference panic if the record is missing, so they are for handles that come from the same state.
//!
//! Not every task has a record. Records are created in index order as they are needed, and `Step::opened`
//! counts them. After a run has finished, successful array tasks may be compacted to a `DoneTask`. Retrying a
//! whole step gives it new task handles, and `previous_tasks` leads to the old ones.

use std::sync::Arc;

use berth_types::id::{
    AttemptHandle, ClassHandle, JobHandle, NodeHandle, RunHandle, RunId, SpecHandle, StepHandle, TaskHandle,
    TenantHandle,
};
use berth_types::job_spec::{JobSpec, OnDisconnect, ProgramSpec, TaskSpec};
use berth_types::model::{
    Attempt, AttemptState, DoneTask, Job, Outputs, RequestClass, Run, RunState, SpecRecord, Step, Task,
    TaskState, UserIds,
};
use berth_types::reason::EndReason;
use berth_types::time::Millis;

use crate::{State, hooks};

/// How long a node that has lost contact with the servers may keep an attempt frozen (suspended) instead of
/// stopping it. The attempt keeps its memory and its locks in other systems meanwhile.
const FREEZE_LIMIT: Millis = Millis(3_600_000);

impl State {
    /// Returns the range of Unix user IDs that are allocated to new runs.
    pub fn user_ids(&self) -> UserIds {
        self.tables.header.user_ids.unwrap_or(UserIds::DEFAULT)
    }

    pub fn job(&self, handle: JobHandle) -> &Job {
        self.tables.jobs().get(handle).expect("a referenced job exists")
    }

    pub fn run(&self, handle: RunHandle) -> &Run {
        self.tables.runs().get(handle).expect("a referenced run exists")
    }

    pub fn step(&self, handle: StepHandle) -> &Step {
        self.tables.steps().get(handle).expect("a referenced step exists")
    }

    pub fn task(&self, handle: TaskHandle) -> &Task {
        self.tables.tasks().get(handle).expect("a referenced task exists")
    }

    pub fn attempt(&self, handle: AttemptHandle) -> &Attempt {
        self.tables.attempts().get(handle).expect("a referenced attempt exists")
    }

    pub fn class(&self, handle: ClassHandle) -> &RequestClass {
        self.tables.classes().get(&handle).expect("a referenced class exists")
    }

    /// Returns a spec without its tenant and job name. [`State::spec_of`] includes them.
    pub fn spec(&self, handle: SpecHandle) -> &Arc<JobSpec> {
        &self.spec_record(handle).spec
    }

    /// Returns a job's current spec as it was submitted.
    pub fn spec_of(&self, job: JobHandle) -> JobSpec {
        self.named_spec(self.job(job), self.job(job).spec)
    }

    /// Returns the spec that a run was created from, including the tenant and job name.
    pub fn spec_of_run(&self, run: RunHandle) -> JobSpec {
        let run = self.run(run);
        self.named_spec(self.job(run.job), run.spec)
    }

    fn named_spec(&self, job: &Job, spec: SpecHandle) -> JobSpec {
        let tenant = self.tenant(job.tenant).name.clone();
        let name = job.name.clone();
        JobSpec { tenant, name, ..JobSpec::clone(self.spec(spec)) }
    }

    /// Returns a spec along with its derived data.
    pub fn spec_record(&self, handle: SpecHandle) -> &SpecRecord {
        self.tables.specs().get(handle).expect("a referenced spec exists")
    }

    /// Returns an attempt's disconnect policy: the one in its spec, or else the cluster default at the time
    /// it was placed.
    pub fn on_disconnect(&self, attempt: &Attempt) -> OnDisconnect {
        let step = self.step(self.task(attempt.task).step);
        let job = self.spec(self.run(step.run).spec);
        let spec = &job.tasks[usize::from(step.position)];
        let rule = match &spec.program {
            // A service's instance keeps serving, and the service's reconciler decides when to replace it.
            _ if job.service.is_some() && !hooks::is_singleton(job) => OnDisconnect::KeepRunning,
            // The destination has conditional writes, so an old attempt cannot overwrite its replacement's
            // data.
            ProgramSpec::Transfer(transfer) if transfer.is_fenced() => OnDisconnect::Replace,
            // A wait task only polls for a condition, so running it twice is harmless.
            ProgramSpec::Wait(_) => OnDisconnect::Replace,
            _ => OnDisconnect::StopAfter(Millis::from_secs(attempt.stop_after_s.into())),
        };
        spec.on_disconnect.unwrap_or(rule)
    }

    /// Returns how long an attempt may stay frozen after its disconnect timeout, or `None` if it is never frozen.
    pub(crate) fn freeze_limit(&self, attempt: &Attempt) -> Option<Millis> {
        let step = self.step(self.task(attempt.task).step);
        let spec = self.task_spec(step);
        if spec.on_disconnect.is_some() || self.on_disconnect(attempt).disconnect_timeout().is_none() {
            return None;
        }

        // A frozen client keeps its transaction open, and its locks would block the next attempt.
        let tenant = self.job(self.run(step.run).job).tenant;
        let mut secrets = spec.secrets().filter_map(|name| self.secret_for(tenant, &name));
        if secrets.any(|(_, secret)| secret.is_database) {
            return None;
        }
        Some(FREEZE_LIMIT)
    }

    /// Returns how long the servers wait for an attempt after its node's lease expires, or `None` if they
    /// wait until an operator declares the host dead or the current outage ends.
    ///
    /// `outage` is how long the cluster [has been in an outage](State::is_in_outage) since the node was lost.
    pub fn abandon_after(&self, attempt: &Attempt, outage: Millis) -> Option<Millis> {
        if self.is_irreplaceable(attempt) {
            return None;
        }

        let delay = match self.on_disconnect(attempt) {
            OnDisconnect::Replace => self.replacement_delay(attempt).unwrap_or_default().0,
            OnDisconnect::StopAfter(disconnect_timeout) => {
                let spec = self.task_spec(self.step(self.task(attempt.task).step));
                // Allow for 0.1% clock drift between hosts.
                let drift = disconnect_timeout.0 / 1000;
                // An instance of a service is drained before its grace period begins.
                let drain = spec.service.as_ref().map_or(0, |service| service.drain_limit(true).0);
                let stopping = drain.saturating_add(spec.runtime.stop_grace.0);
                disconnect_timeout.0.saturating_add(drift).saturating_add(stopping)
            }
            OnDisconnect::KeepRunning => return None,
        };

        let paused = if self.outlasts_outages(attempt) { outage.0 } else { 0 };
        Some(Millis(delay.saturating_add(paused)))
    }

    /// Returns `true` if an attempt on a lost node is kept because no other node could take it over.
    pub fn is_irreplaceable(&self, attempt: &Attempt) -> bool {
        self.is_in_outage() && self.outlasts_outages(attempt)
    }

    /// Returns `true` unless the task has chosen its own timing, or somebody is waiting for the attempt to end.
    fn outlasts_outages(&self, attempt: &Attempt) -> bool {
        let spec = self.task_spec(self.step(self.task(attempt.task).step));
        let is_stopping = matches!(attempt.state, AttemptState::Stopping(_));
        let is_draining = self.tables.nodes().get(attempt.node).is_some_and(|node| node.is_draining());

        spec.on_disconnect.is_none() && !is_stopping && !is_draining
    }

    /// Returns the length of the grace period of an attempt's node, unless the task has asked to be replaced at once.
    fn replacement_delay(&self, attempt: &Attempt) -> Option<Millis> {
        let spec = self.task_spec(self.step(self.task(attempt.task).step));
        if spec.on_disconnect.is_some() {
            return None;
        }

        let node = self.tables.nodes().get(attempt.node)?;
        self.grace_in_this_term(node)
    }

    /// Returns a job's tenant, or `None` if the job no longer exists.
    pub fn owner_of_job(&self, job: JobHandle) -> Option<TenantHandle> {
        self.tables.jobs().get(job).map(|job| job.tenant)
    }

    /// Returns a run's tenant, or `None` if the run no longer exists.
    pub fn owner_of_run(&self, run: RunHandle) -> Option<TenantHandle> {
        self.owner_of_job(self.tables.runs().get(run)?.job)
    }

    pub fn task_spec(&self, step: &Step) -> &TaskSpec {
        &self.spec(self.run(step.run).spec).tasks[usize::from(step.position)]
    }

    /// Returns the nodes on which a step's tasks cannot be placed right now, either because the node lacks
    /// the binary or image, or because of `one_per_node`.
    pub fn excluded_nodes(&self, step: &Step) -> Option<Arc<Vec<NodeHandle>>> {
        let missing_on = step.excluded_nodes();
        if !self.task_spec(step).one_per_node {
            return missing_on.cloned();
        }

        let mut nodes: Vec<NodeHandle> = self.nodes_of(step).collect();
        nodes.extend(missing_on.iter().flat_map(|nodes| nodes.iter()));
        nodes.sort_unstable();
        nodes.dedup();
        (!nodes.is_empty()).then(|| Arc::new(nodes))
    }

    /// Returns the node of each live task of a step.
    pub fn nodes_of(&self, step: &Step) -> impl Iterator<Item = NodeHandle> + '_ {
        let latest = self.index.open_tasks_of(step).filter_map(|task| self.tables.tasks().get(task));
        latest
            .filter(|task| task.state == TaskState::Live)
            .filter_map(|task| Some(self.attempt(task.latest_attempt()?)))
            .filter(|attempt| attempt.is_live())
            .map(|attempt| attempt.node)
    }

    pub fn step_class(&self, step: &Step) -> ClassHandle {
        self.spec_record(self.run(step.run).spec).classes[usize::from(step.position)]
    }

    /// Returns the step that a task belongs to, whether or not the task has a record. Returns `None` if there
    /// is no such step, or if the task was compacted to a [`DoneTask`].
    pub fn step_of(&self, task: TaskHandle) -> Option<StepHandle> {
        match self.tables.tasks().get(task) {
            Some(task) => Some(task.step),
            None if self.tables.done_tasks().get(task).is_some() => None,
            None => self.index.step_of_unopened(task),
        }
    }

    /// Returns the latest attempt of the task at `index`, or `None` if that task was never placed. The
    /// attempt may predate a retry of the step. If the task's first attempt was compacted, use
    /// [`State::done_task`] to get it.
    pub fn latest_attempt(&self, step: &Step, index: u32) -> Option<AttemptHandle> {
        // A step that never opened has no task handles of its own.
        let own = if index < step.opened { self.tables.tasks().get(step.task(index)) } else { None };
        own.and_then(Task::latest_attempt).or_else(|| self.previous_task(step, index)?.latest_attempt())
    }

    /// Returns the compacted record of the first attempt of the task at `index`, if there is one.
    pub fn done_task(&self, step: &Step, index: u32) -> Option<&DoneTask> {
        let earlier = step.previous_tasks().iter().filter_map(|earlier| earlier.task(index));
        let current = if index < step.opened { Some(step.task(index)) } else { None };
        current.into_iter().chain(earlier).find_map(|task| self.tables.done_tasks().get(task))
    }

    /// Looks up a task's attempt by `number`, or its latest attempt if `number` is `None`. Returns the
    /// attempt's handle, number and node.
    pub fn attempt_numbered(
        &self,
        step: &Step,
        index: u32,
        number: Option<u32>,
    ) -> Option<(AttemptHandle, u32, NodeHandle)> {
        let record = |handle| Some((handle, self.tables.attempts().get(handle)?));
        let latest = self.latest_attempt(step, index).and_then(record);
        let all = std::iter::successors(latest, |(_, attempt)| record(attempt.previous.get()?));

        // A compacted record always stands for attempt number 1.
        let done = self.done_task(step, index).map(|done| (done.attempt, 1, done.node));
        let mut all = all.map(|(handle, attempt)| (handle, attempt.number, attempt.node)).chain(done);
        all.find(|(_, found, _)| number.is_none_or(|number| number == *found))
    }

    /// Returns the task with this index from before the step was retried, if it has a record and was placed.
    pub(crate) fn previous_task(&self, step: &Step, index: u32) -> Option<&Task> {
        let mut newest_first = step.previous_tasks().iter().rev();
        newest_first.find_map(|earlier| {
            self.tables.tasks().get(earlier.task(index)?).filter(|task| task.attempts > 0)
        })
    }

    /// Returns the outputs of a step's tasks in index order, skipping tasks without outputs.
    pub fn outputs_of(&self, step: &Step) -> impl Iterator<Item = &Outputs> {
        self.tables.outputs().range(step.task(0)..step.task(step.size)).map(|(_, outputs)| &**outputs)
    }

    /// Returns the last progress message of a single-task step, if the task has finished.
    pub fn last_note(&self, step: &Step) -> Option<&str> {
        if step.size != 1 {
            return None;
        }

        let attempt = self.latest_attempt(step, 0)?;
        let progress = self.tables.progress().get(&attempt)?;
        Some(&*progress.note).filter(|note| !note.is_empty())
    }

    pub fn job_named(&self, tenant: TenantHandle, name: &str) -> Option<JobHandle> {
        self.index.jobs().get(&(tenant, name.to_owned())).copied()
    }

    /// Returns the first semaphore that a spec uses but its tenant lacks. A template needs none itself.
    pub fn missing_semaphore<'a>(&self, tenant: TenantHandle, spec: &'a JobSpec) -> Option<&'a str> {
        let mut names = spec.all_semaphores().map(|(name, _)| name.as_str());
        names.find(|name| !spec.is_template() && self.semaphore(tenant, name).is_none())
    }

    /// Returns a run's result, even if only its summary remains, or `None` if the run is unfinished or
    /// unknown.
    pub fn run_result(&self, id: RunId) -> Option<&EndReason> {
        match self.run_with_id(id).map(|run| &self.run(run).state) {
            Some(RunState::Ended { reason, .. }) => Some(reason),
            Some(_) => None,
            None => self.tables.summaries().get(&id).map(|summary| &summary.reason),
        }
    }

    /// Returns true if a run or summary with this ID exists.
    pub fn has_run(&self, id: RunId) -> bool {
        self.run_with_id(id).is_some() || self.tables.summaries().get(&id).is_some()
    }

    /// Returns the run with this ID, or `None` once it has been compacted to a summary.
    pub fn run_with_id(&self, id: RunId) -> Option<RunHandle> {
        self.index.run_ids().get(&id).copied()
    }
}
