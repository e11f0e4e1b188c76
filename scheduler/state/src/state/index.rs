use std::ops::RangeInclusive;
use std::sync::Arc;

use berth_types::id::{
    AttemptHandle, ClassHandle, JobHandle, NodeHandle, NotificationHandle, ResourceHandle, RunHandle, RunId,
    SpecHandle, StepHandle, TaskHandle, TenantHandle,
};
use berth_types::job_spec::JobSpec;
use berth_types::model::ControlSubject;
use berth_types::model::{
    Attempt, AttemptState, BlockedOn, ControlAttempt, FileLocation, Node, NodeState, Notification,
    NotificationState, RequestClass, Run, RunState, RunWait, Step, StepState, TaskState,
};
use berth_types::resources::Resources;
use berth_types::time::Timestamp;
use imbl::{OrdMap, OrdSet};

use super::tokens::TokenIndex;
use crate::conditions::Pending;
use crate::semaphores::SemaphoreIndex;
use crate::shares::{Ledger, Memory};
use crate::state::{Links, RunEnd};
use crate::table::HandleSet;
use crate::{History, QuotaTree, Tables};

/// The usage of a node with no live attempts.
static NO_USAGE: Resources = Resources::NONE;

/// Secondary indexes derived from the tables. They are never replicated, hashed or stored.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Index {
    pub tenants: OrdMap<String, TenantHandle>,
    pub jobs: OrdMap<(TenantHandle, String), JobHandle>,
    /// Downstream jobs, keyed by upstream job name.
    pub downstream: OrdSet<(TenantHandle, String, JobHandle)>,
    /// The jobs whose tasks run or wait for another job, keyed by that job's name.
    pub callers: OrdSet<(TenantHandle, String, JobHandle)>,
    /// The live `wait_for_run` tasks, keyed by the job and the logical date that they wait for.
    pub awaited_dates: OrdSet<(JobHandle, Timestamp, TaskHandle)>,
    /// Nodes by name, excluding those whose name was taken over by another host.
    pub nodes: OrdMap<String, NodeHandle>,
    /// Lost nodes whose name was taken over by another host.
    pub replaced: OrdSet<(String, NodeHandle)>,
    /// Disconnected nodes that may still have running attempts.
    pub disconnected: OrdSet<NodeHandle>,
    /// Specs by content hash. Hashes may collide.
    pub specs: OrdSet<(u128, SpecHandle)>,
    pub resources: OrdMap<String, ResourceHandle>,
    pub classes: OrdMap<RequestClass, ClassHandle>,
    /// The number of classes, nodes, guarantees and daily usage records that refer to each resource name.
    pub(crate) resource_users: OrdMap<ResourceHandle, u64>,
    /// The number of tasks in stored specs that have each class.
    pub(crate) class_users: OrdMap<ClassHandle, u64>,
    /// What each tenant holds of the state.
    pub(crate) ledger: Ledger,
    pub(crate) tokens: TokenIndex,
    /// Runs that have not been compacted.
    pub runs: OrdMap<RunId, RunHandle>,
    /// The same runs as in `runs`, ordered by job and creation time. Handle order is not creation order,
    /// because a run that was recovered from the nodes after a restore has a higher handle than newer runs.
    pub runs_of_job: OrdSet<(JobHandle, Timestamp, RunHandle)>,
    /// Finished runs that have not been compacted.
    pub history: History,
    /// Runs that are being compacted, by job.
    pub compacting_runs: OrdSet<(JobHandle, RunHandle)>,
    /// Unfinished runs, by job.
    pub active_runs: OrdSet<(JobHandle, RunHandle)>,
    /// Runs in progress that have run-scoped services.
    pub(crate) runs_with_services: OrdSet<RunHandle>,
    /// Unfinished runs that have been admitted, by job and logical date.
    running_runs: OrdSet<(JobHandle, Timestamp, RunHandle)>,
    /// Unfinished runs that have not been admitted, by job and logical date.
    waiting_runs: OrdSet<(JobHandle, Timestamp, RunHandle)>,
    /// The number of `waiting_runs` of each job that has any.
    waiting_counts: OrdMap<JobHandle, usize>,
    /// Runs that wait only for a concurrency limit, by job, whether a batch caused them, and logical date.
    queued_runs: OrdSet<(JobHandle, bool, Timestamp, RunHandle)>,
    /// Waiting runs whose interval the leader has yet to compute.
    pub(crate) runs_without_interval: OrdSet<RunHandle>,
    /// The number of work items that create records, for each tenant that has any.
    pub(crate) queued_requests: OrdMap<TenantHandle, usize>,
    /// Active runs with a node-local run directory, by node.
    pub runs_on_node: OrdSet<(NodeHandle, RunHandle)>,
    /// Number of recorded outcomes, by job and whether their date precedes the job's retained history.
    pub(crate) outcomes_of_job: OrdMap<(JobHandle, bool), usize>,
    /// Summaries of compacted runs, by job and run creation time.
    pub summaries_of_job: OrdSet<(JobHandle, Timestamp, RunId)>,
    /// Steps with tasks awaiting placement, in each tenant's priority order.
    pub queue: OrdSet<QueueKey>,
    /// Like `queue`, for the steps whose control tasks the leader has yet to start. They are grouped by
    /// the name of the job that they run, which is empty for approvals and delays.
    pub(crate) control_queue: OrdSet<(TenantHandle, String, QueueKey)>,
    /// The live `job` task that waits for each child run.
    pub(crate) parent_tasks: OrdMap<RunId, TaskHandle>,
    pub(crate) semaphores: SemaphoreIndex,
    /// Summaries of all compacted runs, by run creation time.
    pub summaries_by_age: OrdSet<(Timestamp, RunId)>,
    /// UIDs allocated to runs that have not been compacted.
    pub user_ids: OrdSet<u32>,
    /// Notifications by state. Pending ones sort last, by the time of
    /// their next delivery attempt.
    pub notifications: OrdSet<(NotificationState, NotificationHandle)>,
    /// Unfinished tasks that have a record.
    pub open_tasks: HandleSet<TaskHandle>,
    /// Queued tasks that have a record.
    pub ready_tasks: HandleSet<TaskHandle>,
    /// The conditions that the leader has yet to evaluate.
    pub(crate) conditions: OrdSet<Pending>,
    /// Steps in the `Open` state, keyed by the handle of their first task.
    pub open_steps: OrdMap<TaskHandle, StepHandle>,
    /// Resources allocated to live attempts, by tenant.
    pub quotas: QuotaTree,
    pub(crate) links: Links,
    /// The steps in [`Tables::kept_capacity`], by node.
    pub(crate) keepers: OrdSet<(NodeHandle, StepHandle)>,
    /// Live attempts that are being stopped.
    pub stopping: OrdSet<AttemptHandle>,
    /// Live attempts and their resources, by node. A node's attempts often change together, so grouping them
    /// reduces copy-on-write overhead.
    pub on_node: OrdMap<NodeHandle, Arc<NodeAllocation>>,
}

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
    pub(super) fn of(tables: &Tables) -> Index {
        let mut index = Index { links: Links::of(tables), ..Index::default() };
        for (handle, tenant) in tables.tenants.iter().filter(|(_, tenant)| !tenant.deleted) {
            index.tenants.insert(tenant.name.clone(), *handle);
        }
        for (handle, job) in tables.jobs.iter().filter(|(_, job)| !job.deleted) {
            index.jobs.insert((job.tenant, job.name.clone()), handle);
            let spec = tables.specs.get(job.spec).expect("a job's spec exists");
            index.add_dependencies(job.tenant, handle, &spec.spec);
        }
        for (handle, node) in tables.nodes.iter() {
            index.insert_node(handle, node);
        }
        for (handle, spec) in tables.specs.iter() {
            index.specs.insert((spec.key, handle));
        }
        for (handle, name) in tables.resources.iter() {
            index.resources.insert(name.clone(), *handle);
        }
        index.quotas = QuotaTree::from_tables(tables, &index.resources);
        for (handle, class) in tables.classes.iter() {
            index.classes.insert(class.clone(), *handle);
        }
        for (handle, run) in tables.runs.iter() {
            index.user_ids.extend(run.user);
            if run.compacting {
                index.compacting_runs.insert((run.job, handle));
                continue;
            }
            index.add_run(handle, run);
            if RunEnd::of(run).is_none() {
                index.active_runs.insert((run.job, handle));
                index.bind_run(handle, run);
            }
            index.track_run(handle, run);
            index.track_run_spec(tables, handle);
        }
        for (&(job, date), _) in tables.outcomes.iter() {
            let is_old = Some(date) <= tables.jobs.get(job).and_then(|job| job.evicted_until);
            *index.outcomes_of_job.entry((job, is_old)).or_default() += 1;
        }
        for ((tenant, _), ()) in tables.work_items.iter().filter(|((_, item), ())| item.creates_records()) {
            *index.queued_requests.entry(*tenant).or_default() += 1;
        }
        for (id, summary) in tables.summaries.iter() {
            index.summaries_of_job.insert((summary.job, summary.created, *id));
            index.summaries_by_age.insert((summary.created, *id));
        }
        for (handle, step) in tables.steps.iter() {
            if step.state == StepState::Open && step.size > 0 {
                index.open_steps.insert(step.first_task, handle);
            }
            if step.awaits_condition {
                index.conditions.insert(Pending::new(tables, handle, None));
            }
            if index.needs_placement(tables, step) {
                index.requeue(tables, handle);
            }
        }
        for (handle, task) in tables.tasks.iter() {
            if !matches!(task.state, TaskState::Ended(_)) {
                index.open_tasks.insert(handle);
            }
            if task.state == TaskState::Blocked(BlockedOn::Condition) {
                index.conditions.insert(Pending::new(tables, task.step, Some(task.index)));
            }
            if task.state == TaskState::Ready {
                index.ready_tasks.insert(handle);
            }
        }
        for (handle, attempt) in tables.attempts.iter() {
            if attempt.is_live() {
                let tenant = tenant_of(tables, attempt.task);
                index.reserve(tables, handle, attempt, tenant);
            }
        }
        for (task, attempt) in tables.control_attempts.iter().filter(|(_, attempt)| attempt.ended.is_none()) {
            index.track_control_attempt(*task, attempt);
        }
        for (step, nodes) in tables.kept_capacity.iter() {
            index.keepers.extend(nodes.iter().map(|node| (*node, *step)));
        }
        index.count_interned_users(tables);
        index.charge_all(tables);
        for (hash, token) in tables.tokens.iter() {
            index.add_token(*hash, token);
        }
        for (handle, notification) in tables.notifications.iter() {
            index.add_notification(*handle, notification);
        }
        index
    }

    /// Adds a node to the indexes by name and state.
    pub(crate) fn insert_node(&mut self, handle: NodeHandle, node: &Node) {
        self.ledger.nodes += node.facts.memory();
        if node.owns_name() {
            self.nodes.insert(node.name.clone(), handle);
        }
        if let NodeState::Replaced { .. } = node.state {
            self.replaced.insert((node.name.clone(), handle));
        }
        if node.disconnected_since().is_some() {
            self.disconnected.insert(handle);
        }
    }

    /// Removes a node from the indexes. Call this before the node is modified or deleted.
    pub(crate) fn remove_node(&mut self, handle: NodeHandle, node: &Node) {
        self.ledger.nodes = self.ledger.nodes.saturating_sub(node.facts.memory());
        if node.owns_name() {
            self.nodes.remove(&node.name);
        }
        self.replaced.remove(&(node.name.clone(), handle));
        self.disconnected.remove(&handle);
    }

    pub(crate) fn add_run(&mut self, handle: RunHandle, run: &Run) {
        self.runs.insert(run.id, handle);
        self.runs_of_job.insert((run.job, run.created, handle));
        self.user_ids.extend(run.user);
    }

    /// Adds a run to the indexes that depend on its state.
    pub(crate) fn track_run(&mut self, handle: RunHandle, run: &Run) {
        let key = (run.job, run.logical_date, handle);
        match run.state {
            RunState::Active | RunState::Cancelling { .. } => drop(self.running_runs.insert(key)),
            RunState::Waiting(wait) => {
                if self.waiting_runs.insert(key).is_none() {
                    *self.waiting_counts.entry(run.job).or_default() += 1;
                }
                self.queued_runs.extend((wait == RunWait::Queued).then(|| queued_key(handle, run)));
                self.runs_without_interval.extend((wait == RunWait::Interval).then_some(handle));
            }
            RunState::Ended { .. } => {}
        }
    }

    /// Updates the indexes that depend on both the state and the spec of a run, after either has changed.
    pub(crate) fn track_run_spec(&mut self, tables: &Tables, handle: RunHandle) {
        self.semaphores.track_run(tables, handle);
        let run = tables.runs.get(handle).expect("a tracked run exists");
        let has_services = matches!(run.state, RunState::Active | RunState::Cancelling { .. })
            && tables.specs.get(run.spec).is_some_and(|record| record.services.is_some());
        set_membership(&mut self.runs_with_services, handle, has_services);
    }

    /// Reverses [`Index::track_run`]. Call this before the run's state changes.
    pub(crate) fn untrack_run(&mut self, handle: RunHandle, run: &Run) {
        let key = (run.job, run.logical_date, handle);
        match run.state {
            RunState::Active | RunState::Cancelling { .. } => drop(self.running_runs.remove(&key)),
            RunState::Waiting(_) => {
                if self.waiting_runs.remove(&key).is_some() {
                    let others = self.waiting_counts.remove(&run.job).unwrap_or(1) - 1;
                    self.waiting_counts.extend((others > 0).then_some((run.job, others)));
                }
                self.queued_runs.remove(&queued_key(handle, run));
                self.runs_without_interval.remove(&handle);
            }
            RunState::Ended { .. } => {}
        }
    }

    pub(crate) fn add_notification(&mut self, handle: NotificationHandle, notification: &Notification) {
        let (key, holder) = ((notification.state, handle), self.ledger.holder(&notification.tenant));
        self.notifications.insert(key);
        self.ledger.notifications.insert(&self.quotas, holder, key, 1);
    }

    /// Reverses [`Index::add_notification`]. Call this before the notification's state changes.
    pub(crate) fn remove_notification(&mut self, handle: NotificationHandle, notification: &Notification) {
        let (key, holder) = ((notification.state, handle), self.ledger.holder(&notification.tenant));
        self.notifications.remove(&key);
        self.ledger.notifications.remove(&self.quotas, holder, &key);
    }

    /// Releases the UID of a deleted run.
    pub(crate) fn free_user(&mut self, run: &Run) {
        if let Some(user) = &run.user {
            self.user_ids.remove(user);
        }
    }

    /// Indexes an active run by the node that has its files.
    pub(crate) fn bind_run(&mut self, handle: RunHandle, run: &Run) {
        if let Some(FileLocation::Node(node)) = run.files {
            self.runs_on_node.insert((node, handle));
        }
    }

    /// Adds a live attempt's resources to the usage of its node and tenant.
    pub(crate) fn reserve(
        &mut self,
        tables: &Tables,
        handle: AttemptHandle,
        attempt: &Attempt,
        tenant: TenantHandle,
    ) {
        let class = tables.classes.get(&attempt.class).expect("an attempt's class exists");
        self.quotas.allocate(tenant, class.claim(), 1);
        self.semaphores.track_attempt(tables, handle, attempt, true);
        if let AttemptState::Stopping(_) = attempt.state {
            self.stopping.insert(handle);
        }
        let on_node = Arc::make_mut(self.on_node.entry(attempt.node).or_default());
        on_node.attempts.insert(handle);
        on_node.used.add(&class.resources);
    }

    /// Releases the resources of an attempt.
    pub(crate) fn release(
        &mut self,
        tables: &Tables,
        handle: AttemptHandle,
        attempt: &Attempt,
        tenant: TenantHandle,
    ) {
        let class = tables.classes.get(&attempt.class).expect("an attempt's class exists");
        let on_node = self.on_node.get_mut(&attempt.node).expect("a node with a live attempt has an entry");
        let on_node = Arc::make_mut(on_node);
        on_node.attempts.remove(&handle);
        on_node.used.sub(&class.resources);
        if on_node.attempts.is_empty() {
            self.on_node.remove(&attempt.node);
        }
        self.quotas.release(tenant, class.claim());
        self.semaphores.track_attempt(tables, handle, attempt, false);
        if let AttemptState::Stopping(_) = attempt.state {
            self.stopping.remove(&handle);
        }
    }

    /// Rebuilds the quota tree after a tenant's parent or policy has changed.
    pub(crate) fn rebuild_quotas(&mut self, tables: &Tables) {
        let before = std::mem::replace(&mut self.quotas, QuotaTree::from_tables(tables, &self.resources));
        for (tenant, account) in before.accounts().filter(|(_, account)| account.own.running > 0) {
            self.quotas.add_usage(tenant, &account.own);
        }
        self.ledger.regroup(&self.quotas);
    }

    /// Adds a step to its tenant's queue or removes it, depending on whether it has ready tasks.
    pub(crate) fn requeue(&mut self, tables: &Tables, handle: StepHandle) {
        let step = tables.steps.get(handle).expect("a step that is requeued exists");
        let key = queue_key(tables, handle, step);
        let is_ready = self.needs_placement(tables, step);
        let run = tables.runs.get(step.run).expect("a step's run exists");
        let spec = &tables.specs.get(run.spec).expect("a run's spec exists").spec;
        let task = &spec.tasks[usize::from(step.position)];
        if task.control().is_some() {
            let job = task.child_job().map(|job| job.name.clone()).unwrap_or_default();
            set_membership(&mut self.control_queue, (key.tenant, job, key), is_ready);
        } else {
            set_membership(&mut self.queue, key, is_ready);
        }
    }

    /// Links a child run to its task for as long as the task's attempt is live.
    pub(crate) fn track_control_attempt(&mut self, task: TaskHandle, attempt: &ControlAttempt) {
        if let ControlSubject::Date { job, date } = attempt.subject {
            if attempt.ended.is_none() {
                self.awaited_dates.insert((job, date, task));
            } else {
                self.awaited_dates.remove(&(job, date, task));
            }
        }
        let Some(child) = attempt.child() else { return };
        if attempt.ended.is_none() {
            self.parent_tasks.insert(child, task);
        } else {
            self.parent_tasks.remove(&child);
        }
    }

    /// Returns the step of a task that has never been placed, and therefore has no record yet.
    pub fn step_of_unopened(&self, task: TaskHandle) -> Option<StepHandle> {
        self.open_steps.range(..=task).next_back().map(|(_, step)| *step)
    }

    /// Returns a step's unfinished tasks that have a record, in index order.
    pub fn open_tasks_of(&self, step: &Step) -> impl Iterator<Item = TaskHandle> + '_ {
        self.open_tasks.range(step.task(0)..step.task(step.size))
    }

    /// Returns the step's first unfinished task at or after `from`.
    pub(crate) fn next_open_task(&self, step: &Step, from: TaskHandle) -> Option<TaskHandle> {
        self.open_tasks.range(from..step.task(step.size)).next()
    }

    /// Returns a step's requeued tasks, in index order.
    pub fn ready_tasks_of(&self, step: &Step) -> impl Iterator<Item = TaskHandle> + '_ {
        self.ready_tasks.range(step.task(0)..step.task(step.size))
    }

    /// Returns the live attempts on a node, in handle order.
    pub fn attempts_on(&self, node: NodeHandle) -> impl Iterator<Item = AttemptHandle> + '_ {
        self.on_node.get(&node).into_iter().flat_map(|on_node| on_node.attempts.iter().copied())
    }

    /// Returns the lost nodes that had this name before another host took it over.
    pub fn replaced_under<'a>(&'a self, name: &str) -> impl Iterator<Item = NodeHandle> + use<'a> {
        let (first, last) = ((name.to_owned(), NodeHandle(0)), (name.to_owned(), NodeHandle(u32::MAX)));
        self.replaced.range(first..=last).map(|(_, node)| *node)
    }

    /// Returns all live attempts, grouped by node.
    pub fn live_attempts(&self) -> impl Iterator<Item = AttemptHandle> + '_ {
        self.on_node.values().flat_map(|on_node| on_node.attempts.iter().copied())
    }

    /// Returns the number of live attempts.
    pub fn live(&self) -> usize {
        self.on_node.values().map(|on_node| on_node.attempts.len()).sum()
    }

    /// Returns the active runs whose files are only on this node.
    pub fn runs_on(&self, node: NodeHandle) -> impl Iterator<Item = RunHandle> + '_ {
        self.runs_on_node.range((node, RunHandle(0))..=(node, RunHandle(u64::MAX))).map(|(_, run)| *run)
    }

    /// Returns the job's runs that are being compacted.
    pub fn compacting_runs_of(&self, job: JobHandle) -> impl Iterator<Item = RunHandle> + '_ {
        self.compacting_runs.range((job, RunHandle(0))..=(job, RunHandle(u64::MAX))).map(|(_, run)| *run)
    }

    /// Returns the job's runs that have not been compacted, oldest first.
    pub fn runs_of(&self, job: JobHandle) -> impl DoubleEndedIterator<Item = RunHandle> + '_ {
        let all = (job, Timestamp(0), RunHandle(0))..=(job, Timestamp::MAX, RunHandle(u64::MAX));
        self.runs_of_job.range(all).map(|(_, _, run)| *run)
    }

    /// Registers the jobs that a job runs after, and those that its tasks call.
    pub(crate) fn add_dependencies(&mut self, tenant: TenantHandle, job: JobHandle, spec: &JobSpec) {
        for name in spec.after.iter().flat_map(|after| &after.jobs) {
            self.downstream.insert((tenant, name.clone(), job));
        }
        for name in spec.called_jobs() {
            self.callers.insert((tenant, name.clone(), job));
        }
    }

    pub(crate) fn remove_dependencies(&mut self, tenant: TenantHandle, job: JobHandle, spec: &JobSpec) {
        for name in spec.after.iter().flat_map(|after| &after.jobs) {
            self.downstream.remove(&(tenant, name.clone(), job));
        }
        for name in spec.called_jobs() {
            self.callers.remove(&(tenant, name.clone(), job));
        }
    }

    /// Returns one of a job's two queues, oldest logical date first: the runs that batches caused, or the others.
    pub(crate) fn queued_runs_of(
        &self,
        job: JobHandle,
        is_batch: bool,
    ) -> impl Iterator<Item = RunHandle> + '_ {
        let all = (job, is_batch, Timestamp(0), RunHandle(0))
            ..=(job, is_batch, Timestamp::MAX, RunHandle(u64::MAX));
        self.queued_runs.range(all).map(|(.., run)| *run)
    }

    pub(crate) fn has_queued_runs(&self, job: JobHandle) -> bool {
        self.queued_runs.get_next(&(job, false, Timestamp(0), RunHandle(0))).is_some_and(|key| key.0 == job)
    }

    pub(crate) fn count_waiting(&self, job: JobHandle) -> usize {
        self.waiting_counts.get(&job).copied().unwrap_or(0)
    }

    pub(crate) fn is_queued(&self, handle: RunHandle, run: &Run) -> bool {
        self.queued_runs.contains(&queued_key(handle, run))
    }

    /// Returns the job's waiting runs with these logical dates, oldest first.
    pub(crate) fn waiting_runs_of(
        &self,
        job: JobHandle,
        dates: RangeInclusive<Timestamp>,
    ) -> impl Iterator<Item = RunHandle> + '_ {
        runs_between(&self.waiting_runs, job, dates)
    }

    /// Returns the logical date and handle of the job's first waiting run at or after this position.
    pub(crate) fn next_waiting_run(
        &self,
        job: JobHandle,
        date: Timestamp,
        from: RunHandle,
    ) -> Option<(Timestamp, RunHandle)> {
        let next = self.waiting_runs.get_next(&(job, date, from));
        next.filter(|key| key.0 == job).map(|&(_, date, run)| (date, run))
    }

    /// Returns the job's runs in progress, oldest logical date first.
    pub fn running_runs_of(&self, job: JobHandle) -> impl Iterator<Item = RunHandle> + '_ {
        runs_between(&self.running_runs, job, Timestamp(0)..=Timestamp::MAX)
    }

    /// Returns the job's runs in progress for one logical date.
    pub(crate) fn running_runs_on(
        &self,
        job: JobHandle,
        date: Timestamp,
    ) -> impl Iterator<Item = RunHandle> + '_ {
        runs_between(&self.running_runs, job, date..=date)
    }

    /// Returns the job's unfinished runs, oldest first.
    pub fn active_runs_of(&self, job: JobHandle) -> impl Iterator<Item = RunHandle> + '_ {
        self.active_runs.range((job, RunHandle(0))..=(job, RunHandle(u64::MAX))).map(|(_, run)| *run)
    }

    /// Returns the job's first unfinished run at or after `from`.
    pub(crate) fn next_active_run(&self, job: JobHandle, from: RunHandle) -> Option<RunHandle> {
        self.active_runs.range((job, from)..=(job, RunHandle(u64::MAX))).next().map(|(_, run)| *run)
    }

    /// Returns the job's summaries, oldest first.
    pub fn summaries_of(&self, job: JobHandle) -> impl DoubleEndedIterator<Item = RunId> + '_ {
        let first = (job, Timestamp(0), RunId(0));
        let last = (job, Timestamp::MAX, RunId(u128::MAX));
        self.summaries_of_job.range(first..=last).map(|(_, _, id)| *id)
    }

    /// Returns the notifications that are due for delivery, most overdue first.
    pub fn notifications_due(&self, now: Timestamp) -> impl Iterator<Item = NotificationHandle> + '_ {
        let first = (NotificationState::Waiting { at: Timestamp(0) }, NotificationHandle(0));
        let last = (NotificationState::Waiting { at: now }, NotificationHandle(u64::MAX));
        self.notifications.range(first..=last).map(|(_, notification)| *notification)
    }

    /// Returns the resources allocated to live attempts of a tenant and its descendants.
    pub fn used_by(&self, tenant: TenantHandle) -> &Resources {
        &self.quotas.account(tenant).tree.used
    }

    /// Returns the resources allocated to live attempts on a node.
    pub fn used_on(&self, node: NodeHandle) -> &Resources {
        self.on_node.get(&node).map_or(&NO_USAGE, |on_node| &on_node.used)
    }

    fn needs_placement(&self, tables: &Tables, step: &Step) -> bool {
        let run = tables.runs.get(step.run).expect("a step's run exists");
        let task = || {
            &tables.specs.get(run.spec).expect("a run's spec exists").spec.tasks[usize::from(step.position)]
        };
        step.state == StepState::Open && run.allows(step, task().role) && step.placeable(task()) > 0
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
    let run = tables.runs.get(step.run).expect("a step's run exists");
    let tenant = tables.jobs.get(run.job).expect("a run's job exists").tenant;
    let priority = tables.specs.get(run.spec).expect("a run's spec exists").spec.priority;
    QueueKey { tenant, rank: run.queue_rank(priority), step: handle }
}

pub(crate) fn tenant_of(tables: &Tables, task: TaskHandle) -> TenantHandle {
    let step = tables.tasks.get(task).expect("an attempt's task exists").step;
    let run = tables.steps.get(step).expect("a task's step exists").run;
    let job = tables.runs.get(run).expect("a step's run exists").job;
    tables.jobs.get(job).expect("a run's job exists").tenant
}

fn set_membership<K: Ord + Clone>(set: &mut OrdSet<K>, key: K, is_member: bool) {
    if !is_member {
        set.remove(&key);
    } else if !set.contains(&key) {
        // Reinserting a key would needlessly copy nodes of the copy-on-write tree.
        set.insert(key);
    }
}
