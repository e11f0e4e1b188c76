//! Checks a submitted spec for tasks that could never be placed, and for names that match no node.
//!
//! The server runs these checks when a job is submitted, so that the user gets an error or a warning instead
//! of a task that waits forever. They compare requests with total capacity and limits, and ignore current
//! usage.

use std::fmt;

use berth_state::State;
use berth_state::quota::Quota;
use berth_types::id::TenantHandle;
use berth_types::job_spec::{Constraint, ConstraintOp, Count, ExecutorKind, JobSpec, TaskSpec};
use berth_types::model::{NodeFacts, POOL_ATTRIBUTE, Step};
use berth_types::resources;
use berth_types::time::Timestamp;

use super::reserved::ReservedCapacity;
use super::{nodes, size};
use crate::scaling;

/// A task that could not be placed even in an empty cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnschedulableTask {
    /// The task's position in [`JobSpec::tasks`].
    pub task: u16,
    pub name: String,
    pub obstacle: Obstacle,
}

/// The reason a task can never be placed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Obstacle {
    /// The task alone exceeds its tenant's limit. The spec is rejected.
    Limit { tenant: String, resource: String, requested: u64, limit: u64 },
    /// No node is large enough, as the text explains. The spec is rejected.
    Nodes(String),
    /// No node has the executor. This is only a warning.
    Executor(ExecutorKind),
    /// Even the whole cluster has capacity for only some of the gang's tasks. This is only a warning.
    Gang { tasks: u64, capacity: u64 },
}

/// Finds the tasks that exceed their tenant's limit, are too large for every node, or need an executor that
/// no node has. In a cluster without nodes, only limits are checked.
pub fn unschedulable_tasks(state: &State, spec: &JobSpec) -> Vec<UnschedulableTask> {
    let mut found = Vec::new();
    for (position, task) in (0u16..).zip(&spec.tasks) {
        let over = over_limit(state, &spec.tenant, task);
        if let Some(obstacle) = over.or_else(|| no_node(state, task)) {
            found.push(UnschedulableTask { task: position, name: task.name.clone(), obstacle });
        }
    }
    found
}

/// Explains why a step's ready tasks would not start even if nothing else were running, with the remedy.
pub fn lasting_obstacle(state: &State, step: &Step, now: Timestamp) -> Option<String> {
    let task = state.task_spec(step);
    if let Some(text) = describe_over_limit(state, state.tenant_of_step(step), task) {
        return Some(text);
    }
    if scaling::offers_for(state, step).any(|offer| offer.headroom > 0) {
        return None;
    }

    if nodes::has_eligible_node(state, step, now) {
        let Obstacle::Gang { tasks, capacity } = large_gang(state, task)? else { return None };
        return Some(format!(
            "the gang has {tasks} tasks, but the cluster has capacity for only {capacity}; add nodes"
        ));
    }

    let run = state.run(step.run);
    let cause = nodes::explain(state, step, &ReservedCapacity::for_step(state, run.step(step.position)));
    Some(format!("{cause}; see `berth why {}` for what would help", run.id))
}

/// Explains that a task alone exceeds a limit of its tenant or an ancestor, with the command that raises it.
fn describe_over_limit(state: &State, tenant: TenantHandle, task: &TaskSpec) -> Option<String> {
    let excess = Quota::of(state, tenant).never_fits(task)?;
    let (tenant, resource) = (excess.tenant, excess.resource);
    let requested = resources::display(resource, excess.requested);
    let limit = resources::display(resource, excess.limit);
    Some(format!(
        "it requests {requested} {resource}, but tenant {tenant} is limited to {limit}; request less, or run \
         `berth tenant apply {tenant} --limit {resource}={requested}`"
    ))
}

/// Describes the jobs of a tenant that have a task which its limits can never admit, in the job or in an unfinished run.
pub fn tasks_over_limit(state: &State, tenant: TenantHandle) -> impl Iterator<Item = String> {
    let jobs = state.index().jobs().range((tenant, String::new())..);
    jobs.take_while(move |((owner, _), _)| *owner == tenant).filter_map(move |((_, name), &job)| {
        let oldest_run = state.index().active_runs_of(job).next().map(|run| state.run(run).spec);
        let specs = oldest_run.into_iter().chain([state.job(job).spec]).map(|spec| state.spec(spec));
        let mut tasks = specs.filter(|spec| !spec.is_template()).flat_map(|spec| &spec.tasks);

        let (task, cause) = tasks.find_map(|task| Some((task, describe_over_limit(state, tenant, task)?)))?;
        Some(format!("task {} of {}/{name} can never start: {cause}", task.name, state.tenant(tenant).name))
    })
}

fn over_limit(state: &State, tenant: &str, task: &TaskSpec) -> Option<Obstacle> {
    let excess = Quota::of(state, state.tenant_named(tenant)?).never_fits(task)?;
    Some(Obstacle::Limit {
        tenant: excess.tenant.to_owned(),
        resource: excess.resource.to_owned(),
        requested: excess.requested,
        limit: excess.limit,
    })
}

fn no_node(state: &State, task: &TaskSpec) -> Option<Obstacle> {
    if state.tables().nodes().is_empty() {
        return None;
    }

    let executor = task.executor()?;
    if !size::any_node(state, |facts| facts.executors.contains_key(&executor)) {
        return Some(Obstacle::Executor(executor));
    }

    // Constraints are not checked here, because a matching node may join later.
    size::too_large(state, task).map(Obstacle::Nodes).or_else(|| large_gang(state, task))
}

/// Checks that the cluster can hold all tasks of a gang, which must run at the same time. A gang whose size
/// is known only at run time is not checked.
fn large_gang(state: &State, task: &TaskSpec) -> Option<Obstacle> {
    if !task.placement.gang {
        return None;
    }

    let tasks = match &task.count {
        Count::Fixed(count) => u64::from(*count),
        Count::Each(values) => values.len() as u64,
        Count::Single | Count::LengthOf { .. } | Count::Param(_) | Count::PerNode => return None,
    };
    let capacity = size::cluster_fits(state, task);
    (capacity < tasks).then_some(Obstacle::Gang { tasks, capacity })
}

/// Finds pools, attributes and constraints that are probably typos. Returns the spec field and a message for each.
pub fn unknown_names(state: &State, task: &TaskSpec) -> Vec<(&'static str, String)> {
    if state.tables().nodes().is_empty() {
        return Vec::new();
    }

    let mut found = Vec::new();
    for constraint in task.constraints.iter() {
        let selects_pools = constraint.attribute == POOL_ATTRIBUTE
            && matches!(constraint.op, ConstraintOp::Equal | ConstraintOp::In);
        if !selects_pools {
            continue;
        }

        for pool in &constraint.values {
            if state.pool(pool).is_none() && !size::any_node(state, |facts| facts.pool() == pool) {
                found.push(("constraints", format!("pool `{pool}` does not exist")));
            }
        }
    }

    // An unknown pool already explains why no node matches.
    if found.is_empty()
        && let Some(message) = unmatched_constraints(state, task)
    {
        found.push(("constraints", message));
    }

    if let Some(spread) = &task.placement.spread {
        let over = &spread.over;
        if !size::any_node(state, |facts| Constraint::value_of(over, "", &facts.attributes).is_some()) {
            found.push(("spread", format!("no node has the attribute `{over}`, so `spread` has no effect")));
        }
    }
    found
}

/// Returns a message if the cluster has nodes, but neither they nor those that pools could add meet a task's constraints.
pub fn unmatched_constraints(state: &State, task: &TaskSpec) -> Option<String> {
    let nodes = state.tables().nodes();
    if nodes.is_empty() || task.constraints.is_empty() {
        return None;
    }

    let matches = |name: &str, facts: &NodeFacts| {
        task.constraints.iter().all(|constraint| match constraint.attribute.as_str() {
            POOL_ATTRIBUTE => constraint.accepts(Some(facts.pool())),
            _ => constraint.matches(name, &facts.attributes),
        })
    };
    if nodes.iter().any(|(_, node)| matches(&node.name, &node.facts))
        || scaling::offers(state).any(|offer| matches("", &offer.facts))
    {
        return None;
    }

    let constraints: Vec<String> =
        task.constraints.iter().map(|constraint| format!("`{constraint}`")).collect();
    Some(format!("no node matches {}", constraints.join(" and ")))
}

impl fmt::Display for UnschedulableTask {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "task {} never fits: ", self.name)?;
        match &self.obstacle {
            Obstacle::Limit { tenant, resource, requested, limit } => {
                let requested = resources::display(resource, *requested);
                let limit = resources::display(resource, *limit);
                write!(f, "it requests {requested} {resource}, but tenant {tenant} is limited to {limit}")
            }
            Obstacle::Gang { tasks, capacity } => {
                write!(f, "the gang has {tasks} tasks, but the cluster has capacity for only {capacity}")
            }
            Obstacle::Nodes(text) => f.write_str(text),
            Obstacle::Executor(kind) => write!(f, "no node has the {} executor", kind.as_str()),
        }
    }
}
