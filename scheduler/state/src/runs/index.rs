//! Lookups in the indexes of runs, and the upkeep of those that join several tables.
//!
//! Indexes are derived data, which snapshots omit. Those that follow from a single record are declared with
//! its table and updated automatically. The others, called `joins`, are updated by explicit calls to this
//! module, such as `track_run`, `requeue` and `reserve`. `derive_run_joins` rebuilds them when a snapshot is
//! loaded, and must arrive at the same contents.
//!
//! Most indexes are ordered sets of tuples. A lookup fixes the leading fields and scans the rest from their
//! lowest to their highest value, which is what bounds such as `RunHandle(0)` and `Timestamp::MAX` are for.

use std::ops::RangeInclusive;
use std::sync::Arc;

use berth_types::id::{
    AttemptHandle, JobHandle, NodeHandle, RunHandle, RunId, StepHandle, TaskHandle, TenantHandle,
};
use berth_types::job_spec::JobSpec;
use berth_types::model::{Attempt, Run, RunState, RunWait, Step, StepState};
use berth_types::resources::Resources;
use berth_types::time::Timestamp;
use imbl::OrdSet;

use crate::store::table;
use crate::{Index, Tables};

/// The usage of a node with no live attempts.
static NO_USAGE: Resources = Resources::NONE;

/// The live attempts of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeAllocation {
    pub attempts: OrdSet<AttemptHandle>,
    /// Resources allocated to the attempts.
    pub used: Resources,
}

/// A step's position in its tenant's queue: higher priority first, then older steps first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct QueueKey {
    pub tenant: TenantHandle,
    /// The step's priority, where lower ranks are placed first. See [`Run::queue_rank`].
    pub rank: u8,
    pub step: StepHandle,
}

impl Index {
    /// Fills the empty `joins` of this subsystem from the tables.
    pub(crate) fn derive_run_joins(&mut self, tables: &Tables) {
        for (handle, job) in tables.jobs().iter().filter(|(_, job)| !job.deleted) {
            let spec = &tables.specs().get(job.spec).expect("a job's spec exists").spec;
            self.add_dependencies(job.tenant, handle, &job.name, spec);
            self.charge_job(tables, handle);
            self.track_ledger(tables, handle);
        }
        for class in tables.specs().iter().flat_map(|(_, spec)| spec.classes.iter()) {
            table::retain(&mut self.runs.class_users, *class);
        }

        for (handle, _) in tables.runs().iter().filter(|(_, run)| !run.compacting) {
            self.track_run(tables, handle);
            self.charge_run(tables, handle);
        }

        for (&(job, date), _) in tables.outcomes().iter() {
            let evicted_until = tables.jobs().get(job).and_then(|job| job.evicted_until);
            let is_old = evicted_until.is_some_and(|until| date <= until);
            *self.runs.outcomes_of_job.entry((job, is_old)).or_default() += 1;
        }
        for (&((job, _), _), _) in tables.other_outcomes().iter() {
            *self.runs.other_outcomes_of_job.entry(job).or_default() += 1;
        }

        for (handle, step) in tables.steps().iter() {
            if self.needs_placement(tables, step) {
                self.requeue(tables, handle);
            }
        }
        for (handle, attempt) in tables.attempts().iter().filter(|(_, attempt)| attempt.is_live()) {
            self.reserve(tables, handle, attempt, tenant_of(tables, attempt.task));
        }
    }

    /// Updates the queues of a run's job after the run has changed its state.
    ///
    /// A new run is normally inserted in the state `Queued`. If the table maintained the queues
    /// automatically, the run's first admission check would find a queued run, itself, and would wait behind
    /// it.
    pub(in crate::runs) fn track_run(&mut self, tables: &Tables, handle: RunHandle) {
        let run = tables.runs().get(handle).expect("a tracked run exists");
        let key = (run.job, run.logical_date, handle);
        let is_waiting = matches!(run.state, RunState::Waiting(_));
        let was_waiting = self.waiting_runs().contains(&key);

        if is_waiting || was_waiting {
            set_membership(&mut self.runs.waiting_runs, key, is_waiting);
            let is_queued = run.state == RunState::Waiting(RunWait::Queued);
            set_membership(&mut self.runs.queued_runs, queued_key(handle, run), is_queued);

            let count_before = self.runs.waiting_counts.remove(&run.job).unwrap_or(0);
            let count = count_before + usize::from(is_waiting) - usize::from(was_waiting);
            if count > 0 {
                self.runs.waiting_counts.insert(run.job, count);
            }
        }

        self.track_run_spec(tables, handle);
    }

    /// Updates the indexes that depend on both the state and the spec of a run, after either has changed.
    pub(in crate::runs) fn track_run_spec(&mut self, tables: &Tables, handle: RunHandle) {
        self.runs.semaphores.track_run(tables, handle);

        let run = tables.runs().get(handle).expect("a tracked run exists");
        let has_services = matches!(run.state, RunState::Active | RunState::Cancelling { .. })
            && tables.specs().get(run.spec).is_some_and(|record| record.services.is_some());
        set_membership(&mut self.runs.runs_with_services, handle, has_services);
    }

    /// Adds a live attempt's resources to the usage of its node and tenant.
    pub(in crate::runs) fn reserve(
        &mut self,
        tables: &Tables,
        handle: AttemptHandle,
        attempt: &Attempt,
        tenant: TenantHandle,
    ) {
        let class = tables.classes().get(&attempt.class).expect("an attempt's class exists");
        self.quotas.allocate(tenant, class.claim(), 1);
        self.runs.semaphores.track_attempt(tables, handle, attempt, true);

        let on_node = Arc::make_mut(self.runs.on_node.entry(attempt.node).or_default());
        on_node.attempts.insert(handle);
        on_node.used.add(&class.resources);
    }

    /// Releases the resources of an attempt.
    pub(in crate::runs) fn release(
        &mut self,
        tables: &Tables,
        handle: AttemptHandle,
        attempt: &Attempt,
        tenant: TenantHandle,
    ) {
        let class = tables.classes().get(&attempt.class).expect("an attempt's class exists");
        let on_node =
            self.runs.on_node.get_mut(&attempt.node).expect("a node with a live attempt has an entry");
        let on_node = Arc::make_mut(on_node);
        on_node.attempts.remove(&handle);
        on_node.used.sub(&class.resources);
        if on_node.attempts.is_empty() {
            self.runs.on_node.remove(&attempt.node);
        }

        self.quotas.release(tenant, class.claim());
        self.runs.semaphores.track_attempt(tables, handle, attempt, false);
    }

    /// Adds a step to its tenant's queue or removes it, depending on whether it has ready tasks.
    pub(in crate::runs) fn requeue(&mut self, tables: &Tables, handle: StepHandle) {
        let step = tables.steps().get(handle).expect("a step that is requeued exists");
        let key = queue_key(tables, handle, step);
        let is_ready = self.needs_placement(tables, step);

        let run = tables.runs().get(step.run).expect("a step's run exists");
        let spec = &tables.specs().get(run.spec).expect("a run's spec exists").spec;
        let task = &spec.tasks[usize::from(step.position)];
        if task.control().is_some() {
            let job = task.child_job().map(|job| job.name.clone()).unwrap_or_default();
            set_membership(&mut self.runs.control_queue, (key.tenant, job, key), is_ready);
        } else {
            set_membership(&mut self.runs.queue, key, is_ready);
        }
    }

    /// Returns the step of a task that has never been placed, and therefore has no record yet.
    pub fn step_of_unopened(&self, task: TaskHandle) -> Option<StepHandle> {
        // A step's tasks have consecutive handles, so take the last step that begins at or before this one.
        self.open_steps().range(..=task).next_back().map(|(_, step)| *step)
    }

    /// Returns a step's unfinished tasks that have a record, in index order.
    pub fn open_tasks_of(&self, step: &Step) -> impl Iterator<Item = TaskHandle> + '_ {
        self.open_tasks().range(step.task(0)..step.task(step.size))
    }

    /// Returns the step's first unfinished task at or after `from`.
    pub(crate) fn next_open_task(&self, step: &Step, from: TaskHandle) -> Option<TaskHandle> {
        self.open_tasks().range(from..step.task(step.size)).next()
    }

    /// Returns a step's requeued tasks, in index order.
    pub fn ready_tasks_of(&self, step: &Step) -> impl Iterator<Item = TaskHandle> + '_ {
        self.ready_tasks().range(step.task(0)..step.task(step.size))
    }

    /// Returns the live attempts on a node, in handle order.
    pub fn attempts_on(&self, node: NodeHandle) -> impl Iterator<Item = AttemptHandle> + '_ {
        self.on_node().get(&node).into_iter().flat_map(|on_node| on_node.attempts.iter().copied())
    }

    /// Returns all live attempts, grouped by node.
    pub fn live_attempts(&self) -> impl Iterator<Item = AttemptHandle> + '_ {
        self.on_node().values().flat_map(|on_node| on_node.attempts.iter().copied())
    }

    /// Returns the number of live attempts.
    pub fn live(&self) -> usize {
        self.on_node().values().map(|on_node| on_node.attempts.len()).sum()
    }

    /// Returns the active runs whose files are only on this node.
    pub fn runs_on(&self, node: NodeHandle) -> impl Iterator<Item = RunHandle> + '_ {
        self.runs_on_node().range((node, RunHandle(0))..=(node, RunHandle(u64::MAX))).map(|(_, run)| *run)
    }

    /// Returns the job's runs that are being compacted.
    pub fn compacting_runs_of(&self, job: JobHandle) -> impl Iterator<Item = RunHandle> + '_ {
        self.compacting_runs().range((job, RunHandle(0))..=(job, RunHandle(u64::MAX))).map(|(_, run)| *run)
    }

    /// Returns the job's runs that have not been compacted, oldest first.
    pub fn runs_of(&self, job: JobHandle) -> impl DoubleEndedIterator<Item = RunHandle> + '_ {
        let all = (job, Timestamp(0), RunHandle(0))..=(job, Timestamp::MAX, RunHandle(u64::MAX));
        self.runs_of_job().range(all).map(|(_, _, run)| *run)
    }

    /// Registers the jobs that a job runs after, and the others that its tasks call. A stored spec lacks its job's name.
    pub(in crate::runs) fn add_dependencies(
        &mut self,
        tenant: TenantHandle,
        job: JobHandle,
        own_name: &str,
        spec: &JobSpec,
    ) {
        for name in spec.after.iter().flat_map(|after| &after.jobs) {
            self.runs.downstream.insert((tenant, name.clone(), job));
        }
        for name in spec.called_jobs().filter(|name| *name != own_name) {
            self.runs.callers.insert((tenant, name.clone(), job));
        }
    }

    /// Updates `jobs_without_ledger` after a job's spec or its ledger has changed.
    pub(in crate::runs) fn track_ledger(&mut self, tables: &Tables, handle: JobHandle) {
        let job = tables.jobs().get(handle).expect("a tracked job exists");
        let follows =
            !job.deleted && tables.specs().get(job.spec).is_some_and(|record| record.spec.after.is_some());
        let lacks_ledger = follows && tables.ledgers().get(&handle).is_none();
        if lacks_ledger || self.jobs_without_ledger().contains(&handle) {
            set_membership(&mut self.runs.jobs_without_ledger, handle, lacks_ledger);
        }
    }

    pub(in crate::runs) fn remove_dependencies(
        &mut self,
        tenant: TenantHandle,
        job: JobHandle,
        spec: &JobSpec,
    ) {
        for name in spec.after.iter().flat_map(|after| &after.jobs) {
            self.runs.downstream.remove(&(tenant, name.clone(), job));
        }
        for name in spec.called_jobs() {
            self.runs.callers.remove(&(tenant, name.clone(), job));
        }
    }

    /// Returns one of a job's two queues, oldest logical date first: the runs that batches caused, or the others.
    pub fn queued_runs_of(&self, job: JobHandle, is_batch: bool) -> impl Iterator<Item = RunHandle> + '_ {
        let all = (job, is_batch, Timestamp(0), RunHandle(0))
            ..=(job, is_batch, Timestamp::MAX, RunHandle(u64::MAX));
        self.queued_runs().range(all).map(|(.., run)| *run)
    }

    pub(crate) fn has_queued_runs(&self, job: JobHandle) -> bool {
        self.queued_runs().get_next(&(job, false, Timestamp(0), RunHandle(0))).is_some_and(|key| key.0 == job)
    }

    pub fn count_waiting(&self, job: JobHandle) -> usize {
        self.waiting_counts().get(&job).copied().unwrap_or(0)
    }

    pub(crate) fn is_queued(&self, handle: RunHandle, run: &Run) -> bool {
        self.queued_runs().contains(&queued_key(handle, run))
    }

    /// Returns the job's waiting runs with these logical dates, oldest first.
    pub fn waiting_runs_of(
        &self,
        job: JobHandle,
        dates: RangeInclusive<Timestamp>,
    ) -> impl Iterator<Item = RunHandle> + '_ {
        runs_between(self.waiting_runs(), job, dates)
    }

    /// Returns the logical date and handle of the job's first waiting run at or after this position.
    pub(crate) fn next_waiting_run(
        &self,
        job: JobHandle,
        date: Timestamp,
        from: RunHandle,
    ) -> Option<(Timestamp, RunHandle)> {
        let &(owner, date, run) = self.waiting_runs().get_next(&(job, date, from))?;
        (owner == job).then_some((date, run))
    }

    /// Returns the job's runs in progress, oldest logical date first.
    pub fn running_runs_of(&self, job: JobHandle) -> impl Iterator<Item = RunHandle> + '_ {
        runs_between(self.running_runs(), job, Timestamp(0)..=Timestamp::MAX)
    }

    /// Returns the job's runs in progress for one logical date.
    pub(crate) fn running_runs_on(
        &self,
        job: JobHandle,
        date: Timestamp,
    ) -> impl Iterator<Item = RunHandle> + '_ {
        runs_between(self.running_runs(), job, date..=date)
    }

    /// Returns the job's unfinished runs, oldest first.
    pub fn active_runs_of(&self, job: JobHandle) -> impl DoubleEndedIterator<Item = RunHandle> + '_ {
        self.active_runs().range((job, RunHandle(0))..=(job, RunHandle(u64::MAX))).map(|(_, run)| *run)
    }

    /// Returns the job's first unfinished run at or after `from`.
    pub(crate) fn next_active_run(&self, job: JobHandle, from: RunHandle) -> Option<RunHandle> {
        self.active_runs().range((job, from)..=(job, RunHandle(u64::MAX))).next().map(|(_, run)| *run)
    }

    /// Returns the job's summaries, oldest first.
    pub fn summaries_of(&self, job: JobHandle) -> impl DoubleEndedIterator<Item = RunId> + '_ {
        let first = (job, Timestamp(0), RunId(0));
        let last = (job, Timestamp::MAX, RunId(u128::MAX));
        self.summaries_of_job().range(first..=last).map(|(_, _, id)| *id)
    }

    /// Returns the resources allocated to live attempts of a tenant and its descendants.
    pub fn used_by(&self, tenant: TenantHandle) -> &Resources {
        &self.quotas.account(tenant).tree.used
    }

    /// Returns the resources allocated to live attempts on a node.
    pub fn used_on(&self, node: NodeHandle) -> &Resources {
        self.on_node().get(&node).map_or(&NO_USAGE, |on_node| &on_node.used)
    }

    fn needs_placement(&self, tables: &Tables, step: &Step) -> bool {
        let run = tables.runs().get(step.run).expect("a step's run exists");
        if step.state != StepState::Open {
            return false;
        }

        let spec = &tables.specs().get(run.spec).expect("a run's spec exists").spec;
        let task = &spec.tasks[usize::from(step.position)];
        (run.allows(step, task.role) || super::remote_job::cancel_deadline(tables, step).is_some())
            && step.placeable(task) > 0
    }
}

fn runs_between(
    runs: &OrdSet<(JobHandle, Timestamp, RunHandle)>,
    job: JobHandle,
    dates: RangeInclusive<Timestamp>,
) -> impl Iterator<Item = RunHandle> + '_ {
    let (first, last) = dates.into_inner();
    runs.range((job, first, RunHandle(0))..=(job, last, RunHandle(u64::MAX))).map(|(.., run)| *run)
}

fn queued_key(handle: RunHandle, run: &Run) -> (JobHandle, bool, Timestamp, RunHandle) {
    (run.job, run.cause.root().is_batch(), run.logical_date, handle)
}

pub(super) fn queue_key(tables: &Tables, handle: StepHandle, step: &Step) -> QueueKey {
    let run = tables.runs().get(step.run).expect("a step's run exists");
    let tenant = tables.jobs().get(run.job).expect("a run's job exists").tenant;
    let priority = tables.specs().get(run.spec).expect("a run's spec exists").spec.priority;
    QueueKey { tenant, rank: run.queue_rank(priority), step: handle }
}

pub(super) fn tenant_of(tables: &Tables, task: TaskHandle) -> TenantHandle {
    let step = tables.tasks().get(task).expect("an attempt's task exists").step;
    let run = tables.steps().get(step).expect("a task's step exists").run;
    let job = tables.runs().get(run).expect("a step's run exists").job;
    tables.jobs().get(job).expect("a run's job exists").tenant
}

fn set_membership<K: Ord + Clone>(set: &mut OrdSet<K>, key: K, is_member: bool) {
    if !is_member {
        set.remove(&key);
    } else if !set.contains(&key) {
        // Reinserting a key would needlessly copy nodes of the copy-on-write tree.
        set.insert(key);
    }
}
