//! Who holds a tenant's semaphores, and who waits for them (`docs/design/jobs.md#semaphores`).
//!
//! Holdings are part of the index. They are derived from the live attempts and the runs in progress, so no way of
//! ending either can leak a permit.
//!
//! A semaphore is a named number of permits, which limits concurrency across a tenant's jobs. A run holds the
//! permits that its job asks for while it is in progress, and an attempt (one execution of a task) holds
//! those of its task. There is no separate acquire or release: run admission and task placement check
//! `shortages` first, and the `track_` methods then mirror each change of state.

pub(super) mod commands;

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_types::id::{AttemptHandle, RunHandle, TenantHandle};
use berth_types::job_spec::{Count, JobSpec, Permits};
use berth_types::model::{Attempt, Run, RunState, RunWait, Semaphore, Step};
use berth_types::reason::WaitReason;
use imbl::{OrdMap, OrdSet};

use crate::{State, Tables};

/// Maximum number of holders named in a wait reason.
const LISTED_HOLDERS_MAX: usize = 5;
/// Maximum number of queued steps examined to find the one for which free permits are kept.
const EXAMINED_STEPS_MAX: usize = 256;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Holder {
    Run(RunHandle),
    Attempt(AttemptHandle),
}

/// A run's position among those that are queued for a semaphore: its [`Run::queue_rank`], and then its age.
pub(crate) type RunPosition = (u8, RunHandle);

/// The users of each semaphore that has any.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct SemaphoreIndex(OrdMap<(TenantHandle, String), Arc<Users>>);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Users {
    holders: OrdMap<Holder, u32>,
    /// The sum of the permits in `holders`.
    held: u64,
    queued_runs: OrdSet<RunPosition>,
}

impl Users {
    fn set_holding(&mut self, holder: Holder, permits: Option<u32>) {
        if let Some(before) = self.holders.remove(&holder) {
            self.held -= u64::from(before);
        }
        if let Some(permits) = permits {
            self.held += u64::from(permits);
            self.holders.insert(holder, permits);
        }
    }
}

impl SemaphoreIndex {
    /// Records whether an attempt holds the permits of its task.
    pub(crate) fn track_attempt(
        &mut self,
        tables: &Tables,
        handle: AttemptHandle,
        attempt: &Attempt,
        is_live: bool,
    ) {
        let task = tables.tasks().get(attempt.task).expect("an attempt's task exists");
        let step = tables.steps().get(task.step).expect("a task's step exists");
        let (run, spec) = run_and_spec(tables, step.run);
        let permits = &spec.tasks[usize::from(step.position)].placement.semaphores;

        self.update(tables, run, permits, |users, count| {
            users.set_holding(Holder::Attempt(handle), is_live.then_some(count))
        });
    }

    /// Records what a run holds or is queued for, after its state has changed.
    pub(crate) fn track_run(&mut self, tables: &Tables, handle: RunHandle) {
        let (run, spec) = run_and_spec(tables, handle);
        let position = (run.queue_rank(spec.priority), handle);
        let is_holder = match run.state {
            RunState::Active => true,
            RunState::Cancelling { .. } => run.started.is_some(),
            RunState::Waiting(_) | RunState::Ended { .. } => false,
        };

        self.update(tables, run, &spec.semaphores, |users, count| {
            users.set_holding(Holder::Run(handle), is_holder.then_some(count));
            users.queued_runs.remove(&position);
            if run.state == RunState::Waiting(RunWait::Queued) {
                users.queued_runs.insert(position);
            }
        });
    }

    /// Removes a waiting run from the queues. Call this before its spec changes.
    pub(crate) fn dequeue_run(&mut self, tables: &Tables, handle: RunHandle) {
        let (run, spec) = run_and_spec(tables, handle);
        self.update(tables, run, &spec.semaphores, |users, _| {
            users.queued_runs.remove(&(run.queue_rank(spec.priority), handle));
        });
    }

    /// Returns the first run that is queued for a semaphore at or after `from`.
    pub(crate) fn next_queued_run(
        &self,
        tenant: TenantHandle,
        name: &str,
        from: RunPosition,
    ) -> Option<RunPosition> {
        self.users(tenant, name)?.queued_runs.get_next(&from).copied()
    }

    fn users(&self, tenant: TenantHandle, name: &str) -> Option<&Users> {
        self.0.get(&(tenant, name.to_owned())).map(|users| &**users)
    }

    fn update(&mut self, tables: &Tables, run: &Run, permits: &Permits, change: impl Fn(&mut Users, u32)) {
        for (name, count) in permits {
            let key = (tables.jobs().get(run.job).expect("a run's job exists").tenant, name.clone());
            let users = Arc::make_mut(self.0.entry(key.clone()).or_default());
            change(users, *count);

            if users.holders.is_empty() && users.queued_runs.is_empty() {
                self.0.remove(&key);
            }
        }
    }
}

fn run_and_spec(tables: &Tables, handle: RunHandle) -> (&Run, &JobSpec) {
    let run = tables.runs().get(handle).expect("a referenced run exists");
    (run, &tables.specs().get(run.spec).expect("a run's spec exists").spec)
}

/// A semaphore that has too few free permits for a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Shortage<'a> {
    pub name: &'a str,
    pub needed: u64,
}

impl State {
    pub fn semaphore(&self, tenant: TenantHandle, name: &str) -> Option<&Semaphore> {
        self.tables.semaphores().get(&(tenant, name.to_owned()))
    }

    /// Returns the size of a semaphore. One that does not exist has no permits.
    pub fn total_permits(&self, tenant: TenantHandle, name: &str) -> u64 {
        self.semaphore(tenant, name).map_or(0, |semaphore| semaphore.permits.into())
    }

    /// Returns the permits in use. They can exceed the total after it was lowered.
    pub fn held_permits(&self, tenant: TenantHandle, name: &str) -> u64 {
        self.index.semaphores().users(tenant, name).map_or(0, |users| users.held)
    }

    pub fn free_permits(&self, tenant: TenantHandle, name: &str) -> u64 {
        self.total_permits(tenant, name).saturating_sub(self.held_permits(tenant, name))
    }

    /// Returns the holders of a semaphore with their permits: first runs and then attempts, each oldest first.
    pub fn semaphore_holders(&self, tenant: TenantHandle, name: &str) -> impl Iterator<Item = (Holder, u32)> {
        let users = self.index.semaphores().users(tenant, name);
        users.into_iter().flat_map(|users| &users.holders).map(|(holder, permits)| (*holder, *permits))
    }

    /// Counts the queued tasks and runs that need each of a tenant's semaphores.
    pub fn semaphore_waiters(&self, tenant: TenantHandle) -> BTreeMap<&str, u64> {
        let users =
            self.index.semaphores().0.range((tenant, String::new())..).take_while(|(key, _)| key.0 == tenant);
        let mut waiters: BTreeMap<&str, u64> =
            users.map(|((_, name), users)| (name.as_str(), users.queued_runs.len() as u64)).collect();

        for step in self.queue_of(tenant).map(|key| self.step(key.step)) {
            for name in self.task_spec(step).placement.semaphores.keys() {
                *waiters.entry(name).or_default() += u64::from(self.placeable(step));
            }
        }
        waiters
    }

    /// Returns a holder's run and, for an attempt, its task as `load` or `load[3]`.
    pub fn identify_holder(&self, holder: Holder) -> (&Run, Option<String>) {
        match holder {
            Holder::Run(run) => (self.run(run), None),
            Holder::Attempt(attempt) => {
                let step = self.step_of_attempt(attempt);
                let index = self.task(self.attempt(attempt).task).index;
                let spec = self.task_spec(step);
                let task = if spec.count == Count::Single {
                    spec.name.clone()
                } else {
                    format!("{}[{index}]", spec.name)
                };
                (self.run(step.run), Some(task))
            }
        }
    }

    /// Explains why the next task or gang of a queued step cannot get its permits. Returns `None` if it can.
    pub fn permit_wait_reason(&self, step: &Step) -> Option<WaitReason> {
        if self.task_spec(step).placement.semaphores.is_empty() {
            return None;
        }

        let tenant = self.tenant_of_step(step);
        if let Some(shortage) = self.shortages_of(step).next() {
            return Some(describe_shortage(self, tenant, shortage));
        }

        let (other, Shortage { name, needed }) = self.keeper_of_permits(step)?;
        let task = &self.task_spec(other).name;
        let run = self.run(other.run).id;
        let holders = list_holders(self, tenant, name);
        let what = format!(
            "the free permits of `{name}` are kept for task {task} of run {run}, which needs {needed}; \
             the others are held by {holders}"
        );
        Some(WaitReason::Semaphore { what })
    }

    /// Returns the semaphores that have too few free permits for the next task or gang of a step.
    pub fn shortages_of<'a>(&'a self, step: &'a Step) -> impl Iterator<Item = Shortage<'a>> {
        let permits = &self.task_spec(step).placement.semaphores;
        shortages(self, self.tenant_of_step(step), permits, self.placed_together(step))
    }

    /// Returns a step ahead in the queue that waits to collect more permits of a semaphore that `step` needs too.
    pub fn keeper_of_permits(&self, step: &Step) -> Option<(&Step, Shortage<'_>)> {
        let own = &self.task_spec(step).placement.semaphores;
        let tenant = self.tenant_of_step(step);
        let keeps_permits = |short: &Shortage<'_>| {
            own.contains_key(short.name) && short.needed <= self.total_permits(tenant, short.name)
        };

        let key = self.queue_key(self.run(step.run).step(step.position))?;
        let ahead = self.queue_of(tenant).take_while(|other| **other < key).take(EXAMINED_STEPS_MAX);
        ahead
            .map(|other| self.step(other.step))
            .find_map(|other| Some((other, self.shortages_of(other).find(keeps_permits)?)))
    }
}

/// Returns the semaphores that keep `holders` new holders from each acquiring `permits` now.
pub fn shortages<'a>(
    state: &'a State,
    tenant: TenantHandle,
    permits: &'a Permits,
    holders: u32,
) -> impl Iterator<Item = Shortage<'a>> {
    let requests = permits
        .iter()
        .map(move |(name, count)| Shortage { name, needed: u64::from(*count) * u64::from(holders) });
    requests.filter(move |request| request.needed > state.free_permits(tenant, request.name))
}

/// Describes a semaphore that could not grant these permits even if nothing held any. One without any permits only
/// pauses its users.
pub fn lasting_shortage(
    state: &State,
    tenant: TenantHandle,
    permits: &Permits,
    holders: u32,
) -> Option<WaitReason> {
    let is_lasting = |shortage: &Shortage<'_>| {
        let total = state.semaphore(tenant, shortage.name).map(|semaphore| u64::from(semaphore.permits));
        total.is_none_or(|total| (1..shortage.needed).contains(&total))
    };
    shortages(state, tenant, permits, holders)
        .find(is_lasting)
        .map(|shortage| describe_shortage(state, tenant, shortage))
}

/// Names the holders of a semaphore, or the command that makes it large enough.
pub fn describe_shortage(state: &State, tenant: TenantHandle, shortage: Shortage<'_>) -> WaitReason {
    let Shortage { name, needed } = shortage;
    let remedy = format!("run `berth semaphore set {name} {needed}`");
    let what = match state.semaphore(tenant, name).map(|semaphore| u64::from(semaphore.permits)) {
        None => format!("semaphore `{name}` does not exist; {remedy}"),
        Some(total) if total < needed => {
            format!("semaphore `{name}` is too small (permits: {total}, needed: {needed}); {remedy}")
        }
        Some(total) => format!(
            "semaphore `{name}` is held by {} (permits: {total}, free: {}, needed: {needed})",
            list_holders(state, tenant, name),
            state.free_permits(tenant, name)
        ),
    };
    WaitReason::Semaphore { what }
}

fn list_holders(state: &State, tenant: TenantHandle, name: &str) -> String {
    let describe = |(holder, _)| {
        let (run, task) = state.identify_holder(holder);
        let task = task.map(|task| format!("task {task} of ")).unwrap_or_default();
        format!("{task}{} run {}", state.job(run.job).name, run.id)
    };
    let mut listed: Vec<String> =
        state.semaphore_holders(tenant, name).take(LISTED_HOLDERS_MAX).map(describe).collect();

    let total = state.index.semaphores().users(tenant, name).map_or(0, |users| users.holders.len());
    let others = total - listed.len();
    if others > 0 {
        listed.push(format!("and {others} more"));
    }
    listed.join(", ")
}
