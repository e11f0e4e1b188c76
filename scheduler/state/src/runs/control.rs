//! Queries over control tasks: which ones the leader should start, and what the live ones wait for.
//!
//! A control task is one that the servers carry out without a node: an approval, a delay, a wait for another
//! job's run, or a `job` task, which starts a child run. The leader calls `starts` to render the templates of
//! the ready ones, and proposes the result as one command.
//!
//! That command has a limited size, which is divided fairly. If two top-level tenants have ready tasks, one
//! in a single tenant and the other in four descendants, the first gets a half and each descendant an eighth.

pub(super) mod approval;
pub(super) mod awaited;
pub(super) mod child;
pub(super) mod lifecycle;

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};

use berth_types::command::{ControlInput, ControlStart};
use berth_types::encoding::stored::footprint;
use berth_types::id::{StepHandle, TaskHandle, TenantHandle};
use berth_types::job_spec::{Calendar, Count};
use berth_types::model::{ControlAttempt, ControlSubject, Run, RunState, Step};
use berth_types::reason::WaitReason;

use super::assignment;
use super::assignment::DateFormatter;
use super::charges::check_finished_runs;
use super::index::QueueKey;
use crate::State;
use crate::store::SharedResource;

/// The cost after which a command takes no more tasks, in bytes. It keeps the command within one log entry.
const COMMAND_COST_MAX: u64 = 256 << 10;
/// The least that a task costs, which limits a command to 256 tasks.
const TASK_COST: u64 = 1 << 10;
/// This much rendering work costs as much as one byte.
const WORK_PER_BYTE: u64 = 32;

/// The control tasks for one command.
#[derive(Debug, Default)]
pub struct Starts {
    pub starts: Vec<ControlStart>,
    /// The number of queues that each tenant has. Examining them takes time even if none has a task that can start.
    pub examined: Vec<(TenantHandle, u64)>,
}

/// Renders the ready control tasks of the tenants for which `is_served` holds, as many as fit in one command. Top-level
/// tenants get equal shares, which their descendants divide.
pub fn starts(
    state: &State,
    format_date: DateFormatter,
    calendar: &mut dyn Calendar,
    is_served: impl Fn(TenantHandle) -> bool,
) -> Starts {
    let mut tenants: Vec<TenantHandle> =
        tenants_with_queues(state).filter(|tenant| is_served(*tenant)).collect();
    if tenants.is_empty() {
        return Starts::default();
    }

    // One task can exceed a share, so no tenant may always go first.
    let first =
        usize::try_from(state.hash() % tenants.len() as u128).expect("the remainder is less than a length");
    tenants.rotate_left(first);

    // Serve one tenant of each tree before the second of any.
    let top_of = |tenant| state.index.quotas.top(tenant);
    let mut tree_sizes: BTreeMap<TenantHandle, u64> = BTreeMap::new();
    let mut turns = Vec::with_capacity(tenants.len());
    for tenant in tenants {
        let tree_size = tree_sizes.entry(top_of(tenant)).or_default();
        *tree_size += 1;
        turns.push((*tree_size, tenant));
    }
    turns.sort_by_key(|(turn, _)| *turn);

    let mut starts = Vec::new();
    let mut examined = Vec::new();
    let mut cost = 0;
    for (_, tenant) in turns {
        let share = COMMAND_COST_MAX / tree_sizes.len() as u64 / tree_sizes[&top_of(tenant)];
        let limit = COMMAND_COST_MAX.min(cost + share.max(1));
        let (queues, steps) = startable_steps(state, tenant);
        examined.push((tenant, queues as u64));

        let tasks = steps.flat_map(|step| ready_indexes(state, step).map(move |index| (step, index)));
        for (step, index) in tasks {
            if cost >= limit {
                break;
            }

            let (input, work) = assignment::control_input(state, step, index, format_date);
            let input = input.unwrap_or_else(|error| ControlInput::Failed(error.end_reason()));
            cost += TASK_COST + footprint(&input) + work as u64 / WORK_PER_BYTE;
            let Some(input) = awaited::resolve(state, step, input, calendar) else { continue };
            if let ControlInput::Times(awaited) = &input {
                cost += footprint(&awaited.times);
            }
            starts.push(ControlStart {
                task: step.task(index),
                retried: state.run(step.run).times_retried(),
                input,
            });
        }
    }

    Starts { starts, examined }
}

/// Returns the tenants that have ready control tasks, with one lookup for each.
fn tenants_with_queues(state: &State) -> impl Iterator<Item = TenantHandle> {
    let first_from = move |tenant: TenantHandle| {
        let first = (tenant, String::new(), QueueKey { tenant, rank: 0, step: StepHandle(0) });
        state.index.control_queue().range(first..).next().map(|(tenant, ..)| *tenant)
    };

    std::iter::successors(first_from(TenantHandle(0)), move |tenant| first_from(TenantHandle(tenant.0 + 1)))
}

/// Returns the number of a tenant's queues, and the steps in them that need not wait for memory. The steps that run the
/// same job wait in one queue, so the cost does not depend on how many are waiting.
fn startable_steps(state: &State, tenant: TenantHandle) -> (usize, impl Iterator<Item = &Step>) {
    let queue = state.index.control_queue();
    let first = QueueKey { tenant, rank: 0, step: StepHandle(0) };
    let last = QueueKey { tenant, rank: u8::MAX, step: StepHandle(u64::MAX) };

    // Find the first step of each queue, by skipping from one job name to the next.
    let heads = std::iter::successors(queue.range((tenant, String::new(), first)..).next(), |(_, job, _)| {
        queue.range((Excluded((tenant, job.clone(), last)), Unbounded)).next()
    });
    let mut heads: Vec<_> = heads.take_while(|(owner, ..)| *owner == tenant).collect();
    heads.sort_by_key(|(.., key)| *key);

    let queues = heads.len();
    let steps = heads.into_iter().flat_map(move |(_, job, head)| {
        queue
            .range((tenant, job.clone(), *head)..=(tenant, job.clone(), last))
            .map(|(.., key)| state.step(key.step))
            .take_while(|step| state.control_start_wait_reason(step).is_none())
    });
    (queues, steps)
}

/// Returns the indexes of the tasks that may start now. Requeued tasks come first.
fn ready_indexes(state: &State, step: &Step) -> impl Iterator<Item = u32> {
    let requeued = state.index.ready_tasks_of(step).map(|task| state.task(task).index);
    requeued.chain(step.opened..step.size).take(state.placeable(step) as usize)
}

impl State {
    /// Returns the latest attempt of a control task.
    pub fn control_attempt(&self, task: TaskHandle) -> Option<&ControlAttempt> {
        self.tables.control_attempts().get(&task).map(|attempt| &**attempt)
    }

    pub fn live_control_attempt(&self, task: TaskHandle) -> Option<&ControlAttempt> {
        self.control_attempt(task).filter(|attempt| attempt.ended.is_none())
    }

    /// Explains why a control task that is ready has not started. Returns `None` if it is about to.
    pub fn control_start_wait_reason(&self, step: &Step) -> Option<WaitReason> {
        child_hold(self, self.tenant_of_step(step), step).map(|what| WaitReason::Quota { what })
    }

    /// Explains what a live control task waits for. Returns `None` for any other task.
    pub fn control_wait_reason(&self, handle: TaskHandle) -> Option<WaitReason> {
        let attempt = self.live_control_attempt(handle)?;
        match &attempt.subject {
            ControlSubject::None => attempt.expires.map(|until| WaitReason::Delay { until }),
            ControlSubject::Approval { .. } => {
                let task = self.task(handle);
                let step = self.step(task.step);
                let run = self.run(step.run).id;
                let spec = self.task_spec(step);

                let index = if spec.count == Count::Single {
                    String::new()
                } else {
                    format!(" --index {}", task.index)
                };
                let role = spec.approval()?.role;
                let name = &spec.name;

                Some(WaitReason::Approval {
                    what: format!(
                        "a user with the {role} role must approve or reject it: `berth run approve {run} {name}{index}`"
                    ),
                })
            }
            ControlSubject::Date { job, date, .. } => {
                Some(WaitReason::Window { what: awaited::describe(self, handle, *job, *date) })
            }
            ControlSubject::Child { run, .. } => {
                let child = self.run(self.run_with_id(*run)?);
                let is_waiting = matches!(child.state, RunState::Waiting(_));
                let hold = if is_waiting { self.run_wait_reason(child) } else { None };
                let status = match hold {
                    Some(hold) => format!("has not started: {hold}"),
                    None => "must finish".to_owned(),
                };

                Some(WaitReason::ChildRun {
                    what: format!("run {run} of job {} {status}", self.job(child.job).name),
                })
            }
        }
    }
}

/// Explains why a step cannot start another child run yet, or returns `None` if it can (`docs/design/jobs.md#child-runs`).
///
/// This throttles an array of `job` tasks, whose child runs could otherwise fill the tenant's share of
/// memory.
fn child_hold(state: &State, tenant: TenantHandle, step: &Step) -> Option<String> {
    let name = &state.task_spec(step).child_job()?.name;
    let job = state.job_named(tenant, name)?;
    if let Err(rejection) = check_finished_runs(state, tenant) {
        return Some(rejection.to_string());
    }

    // Waiting for memory must not deadlock, so wait only if the child job has a run that will finish and free
    // some. That is not assured if this run or an ancestor belongs to that job, or holds a semaphore that it
    // needs.
    state.index.active_runs_of(job).next()?;
    let chain = || with_waiting_ancestors(state, state.run(step.run));
    let holds_semaphore = |run: &Run| {
        let held = &state.spec(run.spec).semaphores;
        !held.is_empty()
            && state.spec(state.job(job).spec).all_semaphores().any(|(name, _)| held.contains_key(name))
    };
    if chain().any(|run| run.job == job || holds_semaphore(run)) {
        return None;
    }

    // Children leave a quarter of the share for their outputs and descendants, grandchildren an eighth, and so on.
    let share = state.share(tenant, SharedResource::Memory);
    let reserve = chain().fold(share.limit() / 2, |reserve, _| reserve / 2);
    if share.room > reserve {
        return None;
    }

    Some(format!("the tenant is low on state memory, so other runs of job `{name}` must finish first"))
}

/// Returns a run, followed by the ancestors that cannot finish before it.
fn with_waiting_ancestors<'a>(state: &'a State, run: &'a Run) -> impl Iterator<Item = &'a Run> {
    std::iter::successors(Some(run), |run| {
        Some(run_of_task(state, *state.index.parent_tasks().get(&run.id)?))
    })
}

fn run_of_task(state: &State, task: TaskHandle) -> &Run {
    state.run(state.step(state.task(task).step).run)
}
