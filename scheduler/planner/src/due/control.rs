//! Finds the control tasks that are ready, and renders their templates for one command.
//!
//! That command has a limited size, which is divided fairly. If two top-level tenants have ready tasks, one
//! in a single tenant and the other in four descendants, the first gets a half and each descendant an eighth.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};

use berth_state::runs::DateFormatter;
use berth_state::{QueueKey, State, assignment};
use berth_types::command::{ControlInput, ControlStart};
use berth_types::encoding::stored::footprint;
use berth_types::id::{StepHandle, TenantHandle};
use berth_types::job_spec::Calendar;
use berth_types::model::Step;

use super::awaited;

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
    let top_of = |tenant| state.index().quotas.top(tenant);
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
        state.index().control_queue().range(first..).next().map(|(tenant, ..)| *tenant)
    };

    std::iter::successors(first_from(TenantHandle(0)), move |tenant| first_from(TenantHandle(tenant.0 + 1)))
}

/// Returns the number of a tenant's queues, and the steps in them that need not wait for memory. The steps that run the
/// same job wait in one queue, so the cost does not depend on how many are waiting.
fn startable_steps(state: &State, tenant: TenantHandle) -> (usize, impl Iterator<Item = &Step>) {
    let queue = state.index().control_queue();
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
    let requeued = state.index().ready_tasks_of(step).map(|task| state.task(task).index);
    requeued.chain(step.opened..step.size).take(state.placeable(step) as usize)
}
