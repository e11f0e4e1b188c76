//! The whole state: the tables, which are replicated, and the index, which is derived from them.

mod history;
mod index;
mod intern;
mod ledger;
mod links;
mod ceilings;
mod pools;
mod restored;
mod shares;
mod tables;
mod ties;

pub mod snapshot;

use std::sync::Arc;

use berth_types::command::reply::Refusal;
use berth_types::id::{
    AttemptHandle, ClassHandle, JobHandle, NodeHandle, ResourceHandle, RunHandle, RunId, SpecHandle,
    StepHandle, TaskHandle, TenantHandle, TokenHash,
};
use berth_types::job_spec::{JobSpec, OnDisconnect, ProgramSpec, TaskSpec};
use berth_types::model::{
    Attempt, DEFAULT_TENANT, DoneTask, Job, Keep, Node, Outputs, RequestClass, Run, RunCause, RunState,
    RunWait, SpecRecord, Step, Task, TaskState, Tenant, Token, UserIds,
};
use berth_types::reason::EndReason;
use berth_types::time::{Millis, Timestamp};

pub(crate) use ceilings::Ceilings;
pub use ceilings::OUTCOMES_OF_JOB_MAX;
pub(crate) use history::End;
pub use history::{Details, History};
pub(crate) use index::tenant_of;
pub use index::{Index, OnNode, QueueKey};
pub use ledger::{Account, Balance, Ledger, Party};
pub(crate) use links::Links;
pub use tables::Tables;
pub use ties::Tie;

/// How long every run keeps its details, also when there is no room for them.
pub(crate) const DETAILS_KEPT_ALWAYS: Millis = Millis::from_secs(60);

/// The state of a cluster after an entry of the log. A clone is cheap and never changes. Readers and
/// snapshots work on clones.
#[derive(Debug, Clone)]
pub struct State {
    pub(crate) tables: Tables,
    pub(crate) index: Index,
    pub(crate) ceilings: Ceilings,
}

impl State {
    /// The state of a cluster before its first entry. It has one tenant, so that a first job needs no new
    /// one.
    pub fn new() -> State {
        let mut tables = Tables::new();
        tables.tenants.insert(TenantHandle(0), Tenant::new(DEFAULT_TENANT.to_owned()));
        tables.header.next.tenant = 1;
        State::from_tables(tables)
    }

    /// Makes a state from these tables, and derives the index.
    pub fn from_tables(tables: Tables) -> State {
        let index = Index::of(&tables);
        State { tables, index, ceilings: Ceilings::PRODUCT }
    }

    pub fn tables(&self) -> &Tables {
        &self.tables
    }

    pub fn index(&self) -> &Index {
        &self.index
    }

    /// The latest time of all applied commands.
    pub fn time(&self) -> Timestamp {
        self.tables.header.time
    }

    /// The number of steps, tasks and attempts of runs that are not over.
    pub(crate) fn records_at_work(&self) -> u64 {
        let all = self.tables.steps.len() + self.tables.tasks.len() + self.tables.attempts.len();
        (all as u64).saturating_sub(self.index.history.total().records)
    }

    /// How much is kept of runs that are over.
    pub fn keep(&self) -> Keep {
        self.tables.header.keep.unwrap_or(Keep::DEFAULT)
    }

    /// The range of user ids for new runs.
    pub fn user_ids(&self) -> UserIds {
        self.tables.header.user_ids.unwrap_or(UserIds::DEFAULT)
    }

    /// Returns the run that loses its details next, and when. Those that succeeded and ended first make room for
    /// the others.
    pub(crate) fn next_to_collapse(&self) -> Option<(Timestamp, RunHandle)> {
        let (keep, history) = (self.keep(), &self.index.history);
        let by_age = [(false, keep.succeeded), (true, keep.failed)];
        let by_age = by_age
            .into_iter()
            .filter_map(|(failed, kept)| history.first(failed).map(|(ended, run)| (ended + kept, run)));
        let crowded = history.total().bytes > keep.bytes;
        let for_room = crowded.then(|| history.first(false).or_else(|| history.first(true))).flatten();
        by_age.chain(for_room.map(|(ended, run)| (ended + DETAILS_KEPT_ALWAYS, run))).min()
    }

    /// A hash over all tables. It is equal on all members after the same entry.
    pub fn hash(&self) -> u128 {
        self.tables.hash()
    }

    /// Returns the tenant with this handle.
    ///
    /// # Panics
    /// When the handle is not of this state. This is true for all look-ups by handle. Handles inside the
    /// state are always valid. Use [`State::tables`] to check a handle from outside.
    pub fn tenant(&self, handle: TenantHandle) -> &Tenant {
        self.tables.tenants.get(&handle).expect("a tenant that is referred to exists")
    }

    pub fn job(&self, handle: JobHandle) -> &Job {
        self.tables.jobs.get(handle).expect("a job that is referred to exists")
    }

    pub fn run(&self, handle: RunHandle) -> &Run {
        self.tables.runs.get(handle).expect("a run that is referred to exists")
    }

    pub fn step(&self, handle: StepHandle) -> &Step {
        self.tables.steps.get(handle).expect("a step that is referred to exists")
    }

    pub fn task(&self, handle: TaskHandle) -> &Task {
        self.tables.tasks.get(handle).expect("a task that is referred to exists")
    }

    pub fn attempt(&self, handle: AttemptHandle) -> &Attempt {
        self.tables.attempts.get(handle).expect("an attempt that is referred to exists")
    }

    pub fn node(&self, handle: NodeHandle) -> &Node {
        self.tables.nodes.get(handle).expect("a node that is referred to exists")
    }

    pub fn class(&self, handle: ClassHandle) -> &RequestClass {
        self.tables.classes.get(&handle).expect("a class that is referred to exists")
    }

    /// Returns a spec, without the names of its tenant and job. [`State::spec_of`] adds them.
    pub fn spec(&self, handle: SpecHandle) -> &Arc<JobSpec> {
        &self.spec_record(handle).spec
    }

    /// Returns the present spec of a job as it was submitted.
    pub fn spec_of(&self, job: JobHandle) -> JobSpec {
        self.named_spec(self.job(job), self.job(job).spec)
    }

    /// The spec from which a run was made, with the names of job and tenant.
    pub fn spec_of_run(&self, run: RunHandle) -> JobSpec {
        let run = self.run(run);
        self.named_spec(self.job(run.job), run.spec)
    }

    fn named_spec(&self, job: &Job, spec: SpecHandle) -> JobSpec {
        let (tenant, name) = (self.tenant(job.tenant).name.clone(), job.name.clone());
        JobSpec { tenant, name, ..JobSpec::clone(self.spec(spec)) }
    }

    /// Returns the spec, with what is derived from it.
    pub(crate) fn spec_record(&self, handle: SpecHandle) -> &SpecRecord {
        self.tables.specs.get(handle).expect("a spec that is referred to exists")
    }

    /// What happens to an attempt while its node has no contact to the servers. The spec decides. If it does
    /// not say, the rule holds that the cluster had when the attempt was placed.
    pub fn on_disconnect(&self, attempt: &Attempt) -> OnDisconnect {
        let spec = self.task_spec(self.step(self.task(attempt.task).step));
        let rule = match &spec.program {
            ProgramSpec::Transfer(transfer) if transfer.is_fenced() => OnDisconnect::Replace,
            // Two that look do no harm.
            ProgramSpec::Wait(_) => OnDisconnect::Replace,
            _ => OnDisconnect::StopAfter(Millis::from_secs(attempt.stop_after_s.into())),
        };
        spec.on_disconnect.unwrap_or(rule)
    }

    /// How long the servers wait for an attempt after its node's lease has run out. `None` if they wait until
    /// an operator declares the machine dead.
    pub fn give_up_after(&self, attempt: &Attempt) -> Option<Millis> {
        match self.on_disconnect(attempt) {
            OnDisconnect::Replace => Some(Millis(0)),
            OnDisconnect::StopAfter(leash) => {
                let spec = self.task_spec(self.step(self.task(attempt.task).step));
                // The clocks of two machines may differ by a thousandth.
                let drift = leash.0 / 1000;
                Some(Millis(leash.0.saturating_add(drift).saturating_add(spec.handling.stop_grace.0)))
            }
            OnDisconnect::KeepRunning => None,
        }
    }

    pub fn task_spec(&self, step: &Step) -> &TaskSpec {
        &self.spec(self.run(step.run).spec).tasks[usize::from(step.position)]
    }

    /// The nodes that take no task of a step now: those that lack its program or image, and those that run another task of
    /// an array that has one on each node.
    pub fn avoided_by(&self, step: &Step) -> Option<Arc<Vec<NodeHandle>>> {
        let lacking = step.avoids();
        if !self.task_spec(step).one_per_node {
            return lacking.cloned();
        }
        let mut nodes: Vec<NodeHandle> = self.nodes_of(step).collect();
        nodes.extend(lacking.iter().flat_map(|nodes| nodes.iter()));
        nodes.sort_unstable();
        nodes.dedup();
        (!nodes.is_empty()).then(|| Arc::new(nodes))
    }

    /// The nodes on which tasks of a step run, once for each task.
    pub fn nodes_of(&self, step: &Step) -> impl Iterator<Item = NodeHandle> + '_ {
        let latest = self.index.open_tasks_of(step).filter_map(|task| self.tables.tasks.get(task));
        latest
            .filter(|task| task.state == TaskState::Live)
            .map(|task| self.attempt(task.latest))
            .filter(|attempt| attempt.is_live())
            .map(|attempt| attempt.node)
    }

    pub fn step_class(&self, step: &Step) -> ClassHandle {
        self.spec_record(self.run(step.run).spec).classes[usize::from(step.position)]
    }

    /// Returns the step that a task belongs to, whether or not the task has a record. `None` if there is no
    /// such step, or if only a [`DoneTask`] is left of the task.
    pub fn step_of(&self, task: TaskHandle) -> Option<StepHandle> {
        match self.tables.tasks.get(task) {
            Some(task) => Some(task.step),
            None if self.tables.done_tasks.get(task).is_some() => None,
            None => self.index.step_of_unopened(task),
        }
    }

    /// Returns the latest attempt of an index, or `None` if the index was never placed. It may be from before
    /// the step was retried. The first attempt may be only in [`State::done_task`].
    pub fn latest_attempt(&self, step: &Step, index: u32) -> Option<AttemptHandle> {
        let task = self.tables.tasks.get(step.task(index)).or_else(|| self.earlier_task(step, index));
        task.map(|task| task.latest)
    }

    /// Returns the first attempt of an index, if only a small record is left of it.
    pub fn done_task(&self, step: &Step, index: u32) -> Option<&DoneTask> {
        let earlier = step.earlier_tasks().iter().filter_map(|earlier| earlier.task(index));
        std::iter::once(step.task(index)).chain(earlier).find_map(|task| self.tables.done_tasks.get(task))
    }

    /// The attempt of a task with this number, or the latest one, with its number and its node.
    pub fn attempt_numbered(
        &self,
        step: &Step,
        index: u32,
        number: Option<u32>,
    ) -> Option<(AttemptHandle, u32, NodeHandle)> {
        let record = |handle| Some((handle, self.tables.attempts.get(handle)?));
        let latest = self.latest_attempt(step, index).and_then(record);
        let all = std::iter::successors(latest, |(_, attempt)| record(attempt.previous.get()?));
        let done = self.done_task(step, index).map(|done| (done.attempt, 1, done.node));
        let mut all = all.map(|(handle, attempt)| (handle, attempt.number, attempt.node)).chain(done);
        all.find(|(_, found, _)| number.is_none_or(|number| number == *found))
    }

    /// Returns the task with this index from before the step was retried, if it has a record.
    pub(crate) fn earlier_task(&self, step: &Step, index: u32) -> Option<&Task> {
        let mut newest_first = step.earlier_tasks().iter().rev();
        newest_first.find_map(|earlier| self.tables.tasks.get(earlier.task(index)?))
    }

    /// What the tasks of a step left for later tasks, in the order of their indexes. Tasks that left nothing
    /// are skipped.
    pub fn outputs_of(&self, step: &Step) -> impl Iterator<Item = &Outputs> {
        self.tables.outputs.range(step.task(0)..step.task(step.size)).map(|(_, outputs)| &**outputs)
    }

    /// What the only task of a step has said last in words, if it is over.
    pub fn last_note(&self, step: &Step) -> Option<&str> {
        let attempt = self.latest_attempt(step, 0).filter(|_| step.size == 1)?;
        let said = self.tables.progress.get(&attempt)?;
        Some(&*said.note).filter(|note| !note.is_empty())
    }

    pub fn resource_name(&self, handle: ResourceHandle) -> &str {
        self.tables.resources.get(&handle).expect("a resource that is referred to exists")
    }

    pub fn tenant_named(&self, name: &str) -> Option<TenantHandle> {
        self.index.tenants.get(name).copied()
    }

    pub(crate) fn known_tenant(&self, name: &str) -> Result<TenantHandle, Refusal> {
        self.tenant_named(name).ok_or_else(|| Refusal::UnknownTenant(name.to_owned()))
    }

    /// The token of this name, of a tenant or of none.
    pub fn token_named(&self, tenant: Option<TenantHandle>, name: &str) -> Option<(TokenHash, &Token)> {
        let mut tokens = self.tables.tokens.iter();
        let found = tokens.find(|(_, token)| token.tenant == tenant && token.name == name);
        found.map(|(hash, token)| (*hash, token))
    }

    /// The whole name of a token, under which its bearer is known: `acme/nightly`, or `ann` if it has no tenant.
    pub fn token_name(&self, tenant: Option<TenantHandle>, name: &str) -> String {
        match tenant {
            Some(tenant) => format!("{}/{name}", self.tenant(tenant).name),
            None => name.to_owned(),
        }
    }

    pub fn job_named(&self, tenant: TenantHandle, name: &str) -> Option<JobHandle> {
        self.index.jobs.get(&(tenant, name.to_owned())).copied()
    }

    pub fn node_named(&self, name: &str) -> Option<NodeHandle> {
        self.index.nodes.get(name).copied()
    }

    /// The runs of a job that are at work and that later ones may have to wait for, oldest first. Runs of a
    /// backfill hold up nobody.
    pub fn runs_at_work(&self, job: JobHandle) -> impl Iterator<Item = RunHandle> + '_ {
        self.index.active_runs_of(job).filter(|run| {
            let run = self.run(*run);
            let waits = matches!(
                run.state,
                RunState::Waiting(RunWait::Turn | RunWait::Period { .. } | RunWait::Inputs)
            );
            !waits && !matches!(run.cause, RunCause::Backfill { .. } | RunCause::Repair { .. })
        })
    }

    /// How a run has ended, also if only its summary is left. `None` if it has not ended or is not known.
    pub fn end_of_run(&self, id: RunId) -> Option<&EndReason> {
        match self.run_with_id(id).map(|run| &self.run(run).state) {
            Some(RunState::Ended { reason, .. }) => Some(reason),
            Some(_) => None,
            None => self.tables.summaries.get(&id).map(|summary| &summary.reason),
        }
    }

    /// True if a run or a summary has this id.
    pub fn knows_run(&self, id: RunId) -> bool {
        self.run_with_id(id).is_some() || self.tables.summaries.get(&id).is_some()
    }

    /// Returns the run with this id. `None` once a summary has replaced the run.
    pub fn run_with_id(&self, id: RunId) -> Option<RunHandle> {
        self.index.runs.get(&id).copied()
    }
}

impl Default for State {
    fn default() -> Self {
        State::new()
    }
}
