use std::fmt;

use berth_state::State;
use berth_state::quota::Quota;
use berth_types::job_spec::{Constraint, Count, ExecutorKind, JobSpec, TaskSpec, Test};
use berth_types::model::POOL_ATTRIBUTE;
use berth_types::resources;

use super::size;

/// A task of a spec that could not be placed even if nothing else ran.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Misfit {
    /// The task's position in [`JobSpec::tasks`].
    pub task: u16,
    pub name: String,
    pub obstacle: Obstacle,
}

/// Why a task can never be placed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Obstacle {
    /// The task alone asks for more than its tenant may ever use. The spec is refused.
    Limit { tenant: String, resource: String, asked: u64, limit: u64 },
    /// No node of the cluster is large enough. The spec is refused. The text names what is missing.
    Nodes(String),
    /// No node of the cluster offers the executor. This is a warning only.
    Executor(ExecutorKind),
    /// All nodes together hold only a part of the gang. This is a warning only.
    Gang { tasks: u64, room: u64 },
}

/// Finds the tasks of a spec that are larger than their tenant's limit or than every node, or whose executor
/// no node offers. While the cluster has no nodes, only limits count.
pub fn misfits(state: &State, spec: &JobSpec) -> Vec<Misfit> {
    let mut misfits = Vec::new();
    for (place, task) in (0u16..).zip(&spec.tasks) {
        let over = over_limit(state, &spec.tenant, task);
        if let Some(obstacle) = over.or_else(|| no_node(state, task)) {
            misfits.push(Misfit { task: place, name: task.name.clone(), obstacle });
        }
    }
    misfits
}

fn over_limit(state: &State, tenant: &str, task: &TaskSpec) -> Option<Obstacle> {
    let excess = Quota::of(state, state.tenant_named(tenant)?).never_fits(&task.resources)?;
    Some(Obstacle::Limit {
        tenant: tenant.to_owned(),
        resource: excess.resource.to_owned(),
        asked: excess.asked,
        limit: excess.limit,
    })
}

fn no_node(state: &State, task: &TaskSpec) -> Option<Obstacle> {
    if state.tables().nodes.is_empty() {
        return None;
    }
    let executor = task.executor();
    if !size::any_node(state, |facts| facts.executors.contains_key(&executor)) {
        return Some(Obstacle::Executor(executor));
    }
    // A node that meets the constraints may come later, so they count only as long as a task waits.
    size::never(state, task).map(Obstacle::Nodes).or_else(|| large_gang(state, task))
}

fn large_gang(state: &State, task: &TaskSpec) -> Option<Obstacle> {
    task.placing.gang?;
    let tasks = match &task.count {
        Count::Fixed(count) => u64::from(*count),
        Count::Each(values) => values.len() as u64,
        Count::Single | Count::LengthOf { .. } => return None,
    };
    let room = size::cluster_holds(state, task);
    (room < tasks).then_some(Obstacle::Gang { tasks, room })
}

/// Finds names of pools and attributes that look like slips. Returns the field of the task and a sentence for each.
pub fn unknown_names(state: &State, task: &TaskSpec) -> Vec<(&'static str, String)> {
    if state.tables().nodes.is_empty() {
        return Vec::new();
    }
    let pools = task
        .constraints
        .iter()
        .filter(|one| one.attribute == POOL_ATTRIBUTE && matches!(one.test, Test::Equal | Test::In))
        .flat_map(|one| &one.values)
        .filter(|pool| state.pool(pool).is_none() && !size::any_node(state, |facts| facts.pool() == *pool))
        .map(|pool| ("constraints", format!("there is no pool `{pool}`")));
    let attribute = task
        .placing
        .spread
        .iter()
        .map(|spread| &spread.over)
        .filter(|over| {
            !size::any_node(state, |facts| Constraint::value_of(over, "", &facts.attributes).is_some())
        })
        .map(|over| ("spread", format!("no node has the attribute `{over}`, so nothing is spread")));
    pools.chain(attribute).collect()
}

impl fmt::Display for Misfit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "task {} never fits: ", self.name)?;
        match &self.obstacle {
            Obstacle::Limit { tenant, resource, asked, limit } => {
                let (asked, limit) =
                    (resources::display(resource, *asked), resources::display(resource, *limit));
                write!(f, "it asks for {asked} {resource} and the limit of tenant {tenant} is {limit}")
            }
            Obstacle::Gang { tasks, room } => {
                write!(f, "the gang has {tasks} tasks, and all nodes together hold {room}")
            }
            Obstacle::Nodes(text) => f.write_str(text),
            Obstacle::Executor(kind) => write!(f, "no node offers {}", kind.word()),
        }
    }
}
