//! Steps with `count: per_node`, which have one task on each node (`docs/design/placement.md#a-task-on-every-node`).
//!
//! The nodes are chosen when the step opens, and each index keeps its node through all retries. No other node can take its
//! place, so a task whose node cannot run it fails instead of waiting. Many kinds of change have that effect, and an open
//! step therefore polls for them.

use std::sync::Arc;

use berth_types::encoding::level;
use berth_types::id::{NodeHandle, StepHandle, TaskHandle};
use berth_types::job_spec::Count;
use berth_types::model::{Node, PostponedWork, Step, StepNodes, StepState, TaskState};
use berth_types::reason::EndReason;

use super::charges::recharge_records;
use super::{end_task, tables};
use crate::State;
use crate::store::{Change, Memory};

impl State {
    /// Returns the nodes of a step with `count: per_node`. It has none before it opens, or if a restore has lost them.
    pub fn step_nodes(&self, step: &Step) -> Option<&StepNodes> {
        static NONE: StepNodes = StepNodes { nodes: Vec::new(), unreached: Vec::new() };
        if self.task_spec(step).count != Count::PerNode {
            return None;
        }
        Some(self.tables.step_nodes().get(&self.run(step.run).step(step.position)).map_or(&NONE, Arc::as_ref))
    }

    /// Returns the nodes that have a task of a step with `count: per_node` to run now, or `None` for any other step.
    pub fn nodes_with_ready_tasks(&self, step: &Step) -> Option<Vec<NodeHandle>> {
        let nodes = &self.step_nodes(step)?.nodes;
        Some(ready_indexes(self, step).filter_map(|index| nodes.get(index as usize).copied()).collect())
    }

    /// Returns the task that a step with `count: per_node` has for a node.
    pub fn task_for_node(&self, step: &Step, node: NodeHandle) -> Option<TaskHandle> {
        let index = self.step_nodes(step)?.nodes.binary_search(&node).ok()?;
        Some(step.task(u32::try_from(index).ok()?))
    }
}

fn ready_indexes<'a>(state: &'a State, step: &Step) -> impl Iterator<Item = u32> + 'a {
    let tasks = state.index.open_tasks_of(step).filter_map(|task| state.tables.tasks().get(task));
    tasks.filter(|task| task.state == TaskState::Ready).map(|task| task.index)
}

/// Returns true if a step is meant to run on a node, whether or not the node can run it now.
fn matches(state: &State, step: &Step, node: &Node) -> bool {
    let class = state.class(state.step_class(step));
    let mut own = class.constraints.iter().filter(|constraint| constraint.attribute != level::ATTRIBUTE);
    node.owns_name()
        && state.may_run_on(state.tenant_of_step(step), node)
        && own.all(|constraint| constraint.matches(&node.name, &node.facts.attributes))
}

/// Returns why a node takes none of a step's tasks.
fn not_ready_reason(state: &State, step: &Step, node: &Node) -> Option<String> {
    if let Some(reason) = node.unschedulable_reason() {
        return Some(reason.to_owned());
    }

    let class = state.class(state.step_class(step));
    if class.unmet_by(node).is_some_and(|constraint| constraint.attribute == level::ATTRIBUTE) {
        return Some("running an agent that is too old".to_owned());
    }

    let executor = class.executor;
    let has_executor = node.facts.executors.get(&executor).is_some_and(|status| status.ready);
    (!has_executor).then(|| format!("without the {} executor", executor.as_str()))
}

/// Chooses the nodes of a step that opens, and returns their number.
pub(super) fn choose_nodes(cx: &mut Change<'_>, handle: StepHandle) -> Result<u32, EndReason> {
    let step = cx.state.step(handle);
    let run = step.run;
    let mut chosen = StepNodes::default();
    for (handle, node) in cx.state.tables.nodes().iter().filter(|(_, node)| matches(cx.state, step, node)) {
        match not_ready_reason(cx.state, step, node) {
            Some(reason) => chosen.unreached.push((node.name.clone(), reason)),
            None => chosen.nodes.push(handle),
        }
    }

    let size = u32::try_from(chosen.nodes.len()).unwrap_or(u32::MAX);
    let cause =
        if chosen.unreached.is_empty() { "no node matches the task" } else { "no matching node is ready" };
    let added = chosen.memory();
    let removed =
        tables::step_nodes::insert(cx.state, handle, Arc::new(chosen)).map_or(0, |old| old.memory());
    recharge_records(cx, run, removed, added);
    cx.spend_on_reads(cx.state.tables.nodes().len());

    if size == 0 {
        Err(EndReason::StartFailed(format!("cannot run on every node: {cause}").into()))
    } else {
        Ok(size)
    }
}

/// Starts to poll the nodes of a step that has opened, if it has `count: per_node`.
pub(super) fn watch_nodes(cx: &mut Change<'_>, handle: StepHandle) {
    if cx.state.task_spec(cx.state.step(handle)).count == Count::PerNode {
        cx.postpone(PostponedWork::CheckNodes(handle));
    }
}

/// Fails the ready tasks of a step that their nodes cannot run.
pub(crate) fn check_nodes(cx: &mut Change<'_>, handle: StepHandle) {
    let Some(step) = cx.state.tables.steps().get(handle).filter(|step| step.state == StepState::Open) else {
        return;
    };

    let failure = |index| Some((step.task(index), obstacle(cx.state, step, index)?));
    let failures = Vec::from_iter(ready_indexes(cx.state, step).filter_map(failure));
    cx.spend_on_reads(step.size as usize);
    watch_nodes(cx, handle);

    for (task, message) in failures {
        let is_ready = cx.state.tables.tasks().get(task).is_some_and(|task| task.state == TaskState::Ready);
        if is_ready && cx.try_spend() {
            end_task(cx, task, EndReason::StartFailed(message.into()));
        }
    }
}

/// Returns why a task would wait for its node in vain.
fn obstacle(state: &State, step: &Step, index: u32) -> Option<String> {
    let Some(&handle) = state.step_nodes(step)?.nodes.get(index as usize) else {
        return Some(
            "its node is unknown since the cluster was restored; retry the run with `--from`".to_owned(),
        );
    };

    let cause = match state.tables.nodes().get(handle) {
        None => "it was removed".to_owned(),
        Some(node) if let Some(reason) = not_ready_reason(state, step, node) => format!("it is {reason}"),
        Some(node) if !matches(state, step, node) => "it no longer matches the task".to_owned(),
        Some(node) => {
            let mut requests = state.class(state.step_class(step)).resources.iter();
            let (resource, _) = requests.find(|(resource, amount)| *amount > node.capacity.get(*resource))?;
            format!("the task requests more {} than it has", state.resource_name(resource))
        }
    };
    let again = if state.latest_attempt(step, index).is_some() {
        " again, where it may have run in part"
    } else {
        ""
    };
    Some(format!("cannot run on node {}{again}: {cause}", state.node_name(handle)))
}
