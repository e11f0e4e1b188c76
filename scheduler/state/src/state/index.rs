use std::sync::Arc;

use berth_types::id::{
    AttemptHandle, ClassHandle, JobHandle, NodeHandle, NoticeHandle, RequestId, ResourceHandle, RunHandle,
    RunId, SpecHandle, StepHandle, TaskHandle, TenantHandle,
};
use berth_types::job_spec::After;
use berth_types::model::{
    Attempt, AttemptState, Files, Node, NodeState, NoticeState, RequestClass, Run, RunState, RunWait, Step,
    StepState, TaskState,
};
use berth_types::resources::Resources;
use berth_types::time::Timestamp;
use imbl::{OrdMap, OrdSet};

use crate::state::{End, Links};
use crate::table::HandleSet;
use crate::{Details, History, Ledger, Tables};

/// What a node without an entry uses.
static NOTHING: Resources = Resources::NONE;

/// Everything that is derived from the tables, so that nothing has to be searched for. It is never
/// replicated, hashed or stored.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Index {
    pub tenants: OrdMap<String, TenantHandle>,
    pub jobs: OrdMap<(TenantHandle, String), JobHandle>,
    /// Jobs by the name of a job that they follow.
    pub followers: OrdSet<(TenantHandle, String, JobHandle)>,
    /// Nodes that have not lost their name.
    pub nodes: OrdMap<String, NodeHandle>,
    /// Lost nodes whose name another machine has now.
    pub replaced: OrdSet<(String, NodeHandle)>,
    /// Nodes that are lost and may still run something.
    pub silent: OrdSet<NodeHandle>,
    /// Specs by the hash of their content. Two specs may have the same hash.
    pub specs: OrdSet<(u128, SpecHandle)>,
    pub resources: OrdMap<String, ResourceHandle>,
    pub classes: OrdMap<RequestClass, ClassHandle>,
    /// Runs that have their steps and tasks.
    pub runs: OrdMap<RunId, RunHandle>,
    /// The same runs by job and by their creation. A run that a restored cluster adopts has a higher handle than newer ones.
    pub runs_of_job: OrdSet<(JobHandle, Timestamp, RunHandle)>,
    /// Runs that are over and have their steps and tasks.
    pub history: History,
    /// Runs whose steps and tasks are being removed, by job.
    pub collapsing_runs: OrdSet<(JobHandle, RunHandle)>,
    /// Runs that are not over, by job.
    pub active_runs: OrdSet<(JobHandle, RunHandle)>,
    /// Runs that wait for earlier runs of their job.
    pub runs_in_line: OrdSet<(JobHandle, RunHandle)>,
    /// Active runs by the node that alone has their files.
    pub runs_on_node: OrdSet<(NodeHandle, RunHandle)>,
    /// How many outcomes of due instants each job has.
    pub outcomes_of_job: OrdMap<JobHandle, usize>,
    /// Summaries by job and by the creation of the run.
    pub summaries_of_job: OrdSet<(JobHandle, Timestamp, RunId)>,
    /// Steps with tasks that wait for a node, in the order in which each tenant wants them placed.
    pub queue: OrdSet<QueueKey>,
    /// All summaries by the creation of the run.
    pub summaries_by_age: OrdSet<(Timestamp, RunId)>,
    pub requests_by_age: OrdSet<(Timestamp, RequestId)>,
    /// The user ids of runs that have their details.
    pub user_ids: OrdSet<u32>,
    /// Notices in the order in which they are forgotten. Those that wait come last, by the instant of their next
    /// try.
    pub notices: OrdSet<(NoticeState, NoticeHandle)>,
    /// Tasks with a record that are not over.
    pub open_tasks: HandleSet<TaskHandle>,
    /// Tasks with a record that wait for a node again.
    pub ready_tasks: HandleSet<TaskHandle>,
    /// Open steps by the handle of their first task.
    pub open_steps: OrdMap<TaskHandle, StepHandle>,
    /// What live attempts use, by tenant.
    pub ledger: Ledger,
    pub(crate) links: Links,
    /// Live attempts that were told to stop.
    pub stopping: OrdSet<AttemptHandle>,
    /// Live attempts and what they use, by node. The attempts of one node often change together, so they
    /// share what a change has to copy.
    pub on_node: OrdMap<NodeHandle, Arc<OnNode>>,
}

/// The live attempts of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OnNode {
    pub attempts: OrdSet<AttemptHandle>,
    /// What the attempts use.
    pub used: Resources,
}

/// The position of a step in its tenant's queue. A higher priority goes first, and then the older step.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct QueueKey {
    pub tenant: TenantHandle,
    /// See [`Run::behind`].
    pub behind: u8,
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
            index.follow(job.tenant, handle, spec.spec.after.as_ref());
        }
        for (handle, node) in tables.nodes.iter() {
            index.enter_node(handle, node);
        }
        for (handle, spec) in tables.specs.iter() {
            index.specs.insert((spec.key, handle));
        }
        for (handle, name) in tables.resources.iter() {
            index.resources.insert(name.clone(), *handle);
        }
        index.ledger = Ledger::unused(tables, &index.resources);
        for (handle, class) in tables.classes.iter() {
            index.classes.insert(class.clone(), *handle);
        }
        for (handle, run) in tables.runs.iter() {
            index.user_ids.extend(run.user);
            if run.collapsing {
                index.collapsing_runs.insert((run.job, handle));
                continue;
            }
            index.add_run(handle, run);
            if let Some(end) = End::of(run) {
                index.history.insert(end, handle, Details::of(tables, run));
            } else {
                index.active_runs.insert((run.job, handle));
                index.bind_run(handle, run);
            }
            if run.state == RunState::Waiting(RunWait::Turn) {
                index.runs_in_line.insert((run.job, handle));
            }
        }
        for ((job, _), _) in tables.outcomes.iter() {
            *index.outcomes_of_job.entry(*job).or_default() += 1;
        }
        for (id, summary) in tables.summaries.iter() {
            index.summaries_of_job.insert((summary.job, summary.created, *id));
            index.summaries_by_age.insert((summary.created, *id));
        }
        for (handle, step) in tables.steps.iter() {
            if step.state == StepState::Open && step.size > 0 {
                index.open_steps.insert(step.first_task, handle);
            }
            if index.wants_places(tables, step) {
                index.queue.insert(queue_key(tables, handle, step));
            }
        }
        for (handle, task) in tables.tasks.iter() {
            if !matches!(task.state, TaskState::Ended(_)) {
                index.open_tasks.insert(handle);
            }
            if task.state == TaskState::Ready {
                index.ready_tasks.insert(handle);
            }
        }
        for (key, request) in tables.requests.iter() {
            index.requests_by_age.insert((request.at, *key));
        }
        for (handle, notice) in tables.notices.iter() {
            index.notices.insert((notice.state, *handle));
        }
        for (handle, attempt) in tables.attempts.iter() {
            if attempt.is_live() {
                let tenant = tenant_of(tables, attempt.task);
                index.reserve(tables, handle, attempt, tenant);
            }
        }
        index
    }

    /// Adds a node to the look-ups by name and state.
    pub(crate) fn enter_node(&mut self, handle: NodeHandle, node: &Node) {
        if node.has_its_name() {
            self.nodes.insert(node.name.clone(), handle);
        }
        if let NodeState::Replaced { .. } = node.state {
            self.replaced.insert((node.name.clone(), handle));
        }
        if node.silent_since().is_some() {
            self.silent.insert(handle);
        }
    }

    /// Removes a node from the look-ups. Call this before the node changes or is removed.
    pub(crate) fn leave_node(&mut self, handle: NodeHandle, node: &Node) {
        if node.has_its_name() {
            self.nodes.remove(&node.name);
        }
        self.replaced.remove(&(node.name.clone(), handle));
        self.silent.remove(&handle);
    }

    pub(crate) fn add_run(&mut self, handle: RunHandle, run: &Run) {
        self.runs.insert(run.id, handle);
        self.runs_of_job.insert((run.job, run.created, handle));
        self.user_ids.extend(run.user);
    }

    /// Gives the user id of a run back, when the run is gone.
    pub(crate) fn free_user(&mut self, run: &Run) {
        if let Some(user) = &run.user {
            self.user_ids.remove(user);
        }
    }

    /// Notes where the files of an active run are.
    pub(crate) fn bind_run(&mut self, handle: RunHandle, run: &Run) {
        if let Some(Files::Node(node)) = run.files {
            self.runs_on_node.insert((node, handle));
        }
    }

    /// Counts what a live attempt uses.
    pub(crate) fn reserve(
        &mut self,
        tables: &Tables,
        handle: AttemptHandle,
        attempt: &Attempt,
        tenant: TenantHandle,
    ) {
        let class = tables.classes.get(&attempt.class).expect("an attempt's class exists");
        self.ledger.take(tenant, &class.resources, 1);
        if let AttemptState::Stopping(_) = attempt.state {
            self.stopping.insert(handle);
        }
        let on_node = Arc::make_mut(self.on_node.entry(attempt.node).or_default());
        on_node.attempts.insert(handle);
        on_node.used.add(&class.resources);
    }

    /// Stops counting what an attempt uses.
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
        self.ledger.give_back(tenant, &class.resources, 1);
        if let AttemptState::Stopping(_) = attempt.state {
            self.stopping.remove(&handle);
        }
    }

    /// Derives the ledger again, because parents or terms have changed.
    pub(crate) fn rebuild_ledger(&mut self, tables: &Tables) {
        let before = std::mem::replace(&mut self.ledger, Ledger::unused(tables, &self.resources));
        for (tenant, account) in before.accounts().filter(|(_, account)| account.own.running > 0) {
            self.ledger.take(tenant, &account.own.used, account.own.running);
        }
    }

    /// Adds a step to its tenant's queue or removes it, as the counts of the step require.
    pub(crate) fn requeue(&mut self, tables: &Tables, handle: StepHandle) {
        let step = tables.steps.get(handle).expect("a step that is requeued exists");
        let key = queue_key(tables, handle, step);
        if self.wants_places(tables, step) {
            // The step is most often in the queue already, and another insertion would copy a path of the
            // tree.
            if !self.queue.contains(&key) {
                self.queue.insert(key);
            }
        } else {
            self.queue.remove(&key);
        }
    }

    /// Returns the step that an index without a record belongs to.
    pub fn step_of_unopened(&self, task: TaskHandle) -> Option<StepHandle> {
        self.open_steps.range(..=task).next_back().map(|(_, step)| *step)
    }

    /// Returns the tasks of a step that have a record and are not over, by index.
    pub fn open_tasks_of(&self, step: &Step) -> impl Iterator<Item = TaskHandle> + '_ {
        self.open_tasks.range(step.task(0)..step.task(step.size))
    }

    /// Returns the first of these tasks, beginning with `from`.
    pub(crate) fn next_open_task(&self, step: &Step, from: TaskHandle) -> Option<TaskHandle> {
        self.open_tasks.range(from..step.task(step.size)).next()
    }

    /// Returns the tasks of a step that wait for a node again, by index.
    pub fn ready_tasks_of(&self, step: &Step) -> impl Iterator<Item = TaskHandle> + '_ {
        self.ready_tasks.range(step.task(0)..step.task(step.size))
    }

    /// Returns the live attempts on a node, in the order of their handles.
    pub fn attempts_on(&self, node: NodeHandle) -> impl Iterator<Item = AttemptHandle> + '_ {
        self.on_node.get(&node).into_iter().flat_map(|on_node| on_node.attempts.iter().copied())
    }

    /// Returns the lost nodes that had this name before another machine took it over.
    pub fn replaced_under<'a>(&'a self, name: &str) -> impl Iterator<Item = NodeHandle> + use<'a> {
        let (first, last) = ((name.to_owned(), NodeHandle(0)), (name.to_owned(), NodeHandle(u32::MAX)));
        self.replaced.range(first..=last).map(|(_, node)| *node)
    }

    /// All live attempts, by node.
    pub fn live_attempts(&self) -> impl Iterator<Item = AttemptHandle> + '_ {
        self.on_node.values().flat_map(|on_node| on_node.attempts.iter().copied())
    }

    /// How many live attempts there are.
    pub fn live(&self) -> usize {
        self.on_node.values().map(|on_node| on_node.attempts.len()).sum()
    }

    /// Returns the active runs whose files are only on this node.
    pub fn runs_on(&self, node: NodeHandle) -> impl Iterator<Item = RunHandle> + '_ {
        self.runs_on_node.range((node, RunHandle(0))..=(node, RunHandle(u64::MAX))).map(|(_, run)| *run)
    }

    /// Returns the runs of a job whose steps and tasks are being removed.
    pub fn collapsing_runs_of(&self, job: JobHandle) -> impl Iterator<Item = RunHandle> + '_ {
        self.collapsing_runs.range((job, RunHandle(0))..=(job, RunHandle(u64::MAX))).map(|(_, run)| *run)
    }

    /// Returns the runs of a job that have their steps and tasks, oldest first.
    pub fn runs_of(&self, job: JobHandle) -> impl DoubleEndedIterator<Item = RunHandle> + '_ {
        let all = (job, Timestamp(0), RunHandle(0))..=(job, Timestamp::FAR, RunHandle(u64::MAX));
        self.runs_of_job.range(all).map(|(_, _, run)| *run)
    }

    /// Notes which jobs a job follows.
    pub(crate) fn follow(&mut self, tenant: TenantHandle, job: JobHandle, after: Option<&After>) {
        for name in after.into_iter().flat_map(|after| &after.jobs) {
            self.followers.insert((tenant, name.clone(), job));
        }
    }

    pub(crate) fn unfollow(&mut self, tenant: TenantHandle, job: JobHandle, after: Option<&After>) {
        for name in after.into_iter().flat_map(|after| &after.jobs) {
            self.followers.remove(&(tenant, name.clone(), job));
        }
    }

    /// Returns the runs that wait for other runs of the job, oldest first.
    pub fn runs_in_line_of(&self, job: JobHandle) -> impl DoubleEndedIterator<Item = RunHandle> + '_ {
        self.runs_in_line.range((job, RunHandle(0))..=(job, RunHandle(u64::MAX))).map(|(_, run)| *run)
    }

    /// Returns the runs of a job that are not over, oldest first.
    pub fn active_runs_of(&self, job: JobHandle) -> impl Iterator<Item = RunHandle> + '_ {
        self.active_runs.range((job, RunHandle(0))..=(job, RunHandle(u64::MAX))).map(|(_, run)| *run)
    }

    /// Returns the oldest run of a job that is not over, beginning with `from`.
    pub(crate) fn next_active_run(&self, job: JobHandle, from: RunHandle) -> Option<RunHandle> {
        self.active_runs.range((job, from)..=(job, RunHandle(u64::MAX))).next().map(|(_, run)| *run)
    }

    /// Returns the summaries of a job, the oldest run first.
    pub fn summaries_of(&self, job: JobHandle) -> impl DoubleEndedIterator<Item = RunId> + '_ {
        let first = (job, Timestamp(0), RunId(0));
        let last = (job, Timestamp::FAR, RunId(u128::MAX));
        self.summaries_of_job.range(first..=last).map(|(_, _, id)| *id)
    }

    /// Returns the notices whose next try is due, the one that waits for longest first.
    pub fn notices_due(&self, now: Timestamp) -> impl Iterator<Item = NoticeHandle> + '_ {
        let first = (NoticeState::Waiting { at: Timestamp(0) }, NoticeHandle(0));
        let last = (NoticeState::Waiting { at: now }, NoticeHandle(u64::MAX));
        self.notices.range(first..=last).map(|(_, notice)| *notice)
    }

    /// What the live attempts of a tenant and of those below it use.
    pub fn used_by(&self, tenant: TenantHandle) -> &Resources {
        &self.ledger.account(tenant).tree.used
    }

    /// What the live attempts on a node use.
    pub fn used_on(&self, node: NodeHandle) -> &Resources {
        self.on_node.get(&node).map_or(&NOTHING, |on_node| &on_node.used)
    }

    fn wants_places(&self, tables: &Tables, step: &Step) -> bool {
        let run = tables.runs.get(step.run).expect("a step's run exists");
        step.ready() > 0 && run.state == RunState::Active
    }
}

pub(super) fn queue_key(tables: &Tables, handle: StepHandle, step: &Step) -> QueueKey {
    let run = tables.runs.get(step.run).expect("a step's run exists");
    let tenant = tables.jobs.get(run.job).expect("a run's job exists").tenant;
    let priority = tables.specs.get(run.spec).expect("a run's spec exists").spec.priority;
    QueueKey { tenant, behind: run.behind(priority), step: handle }
}

pub(crate) fn tenant_of(tables: &Tables, task: TaskHandle) -> TenantHandle {
    let step = tables.tasks.get(task).expect("an attempt's task exists").step;
    let run = tables.steps.get(step).expect("a task's step exists").run;
    let job = tables.runs.get(run).expect("a step's run exists").job;
    tables.jobs.get(job).expect("a run's job exists").tenant
}
