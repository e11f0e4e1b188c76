//! Handles attempts that fail because of their node: marks the node as unhealthy, or retries the task on
//! another node.

use std::sync::Arc;

use berth_types::command::event::StateEvent;
use berth_types::id::{AttemptHandle, NodeHandle, StepHandle, TaskHandle};
use berth_types::model::{MISSING_ON_MAX, Node, NodeState, Timer, Unhealthy};
use berth_types::reason::EndReason;
use berth_types::time::Millis;

use crate::apply::Change;

/// Cooldown after which an unhealthy node accepts work again, unless its agent still reports a problem. Also
/// the backoff for a task that cannot start on any node.
pub(super) const UNHEALTHY_COOLDOWN: Millis = Millis::from_secs(60);
/// Maximum number of nodes to try when a task's binary or image is missing.
const NODES_TRIED_MAX: u32 = 3;

impl Change<'_> {
    /// Marks a node as unhealthy after an attempt failed because the node ran out of a resource.
    pub(in crate::apply) fn mark_unhealthy(&mut self, handle: NodeHandle, reason: &EndReason) {
        if self.state.node(handle).unhealthy.is_some() {
            return;
        }
        let text = if reason.text().is_empty() { reason.to_string() } else { reason.text().to_owned() };
        let unhealthy = Some(Unhealthy { text, since: self.now });
        self.state.tables.nodes.update(handle, |node| Arc::make_mut(node).unhealthy = unhealthy);
        self.arm(self.now + UNHEALTHY_COOLDOWN, Timer::ClearUnhealthy(handle));
        self.emit(StateEvent::NodeHealthChanged(handle));
    }

    /// Marks a node as healthy after the cooldown, unless its agent still reports a problem.
    pub(in crate::apply) fn end_cooldown(&mut self, handle: NodeHandle) {
        let Some(node) = self.state.tables.nodes.get(handle) else { return };
        let Some(unhealthy) = &node.unhealthy else { return };
        if node.facts.unhealthy.is_none() && unhealthy.since + UNHEALTHY_COOLDOWN <= self.now {
            self.state.tables.nodes.update(handle, |node| Arc::make_mut(node).unhealthy = None);
            self.emit(StateEvent::NodeHealthChanged(handle));
        }
    }

    /// Records that a task's binary or image is missing on a node. Returns `None` if the task should be
    /// retried on another node, or else a failure reason that lists the nodes tried.
    pub(in crate::apply) fn record_missing_dependency(
        &mut self,
        task: TaskHandle,
        node: NodeHandle,
        reason: &EndReason,
    ) -> Option<EndReason> {
        let misses = self.state.tables.tasks.update(task, |task| {
            task.missing_program_failures += 1;
            task.missing_program_failures
        });
        let step = self.state.task(task).step;
        let mut missing_on = self.state.step(step).missing_on.as_deref().cloned().unwrap_or_default();
        if !missing_on.contains(&node) && missing_on.len() < MISSING_ON_MAX {
            missing_on.push(node);
            let missing_on = Some(Arc::new(missing_on.clone()));
            self.state.tables.steps.update(step, |step| step.missing_on = missing_on);
        }
        self.spend_on_reads(self.state.tables.nodes.len());
        let everywhere = !self.has_other_candidate(step);
        self.state.tables.steps.update(step, |step| step.missing_everywhere = everywhere);
        if misses < NODES_TRIED_MAX && !everywhere {
            return None;
        }
        // If no candidate nodes remain, list every node that lacks the binary or image, including nodes that
        // were tried only by other tasks of the step.
        let tried = if everywhere { missing_on } else { self.tried_on(task, misses) };
        let nodes = tried.iter().filter_map(|node| self.state.tables.nodes.get(*node));
        let names: Vec<&str> = nodes.map(|node| node.name.as_str()).collect();
        let text = if reason.text().is_empty() { reason.to_string() } else { reason.text().to_owned() };
        Some(EndReason::StartFailed(
            format!("{text}; tried on {}{}", names.join(", "), self.describe_untried(step)).into(),
        ))
    }

    /// Forgets which nodes lack a step's binary or image, so that a later retry can use any node.
    pub(super) fn clear_missing_dependency(&mut self, step: StepHandle) {
        self.state
            .tables
            .steps
            .update(step, |step| (step.missing_on, step.missing_everywhere) = (None, false));
    }

    /// Returns the distinct nodes of the task's most recent attempts, oldest first.
    fn tried_on(&self, task: TaskHandle, attempts: u32) -> Vec<NodeHandle> {
        let mut tried = Vec::new();
        let mut next: Option<AttemptHandle> = Some(self.state.task(task).latest);
        for _ in 0..attempts {
            let Some(attempt) = next.and_then(|handle| self.state.tables.attempts.get(handle)) else { break };
            if !tried.contains(&attempt.node) {
                tried.insert(0, attempt.node);
            }
            next = attempt.previous.get();
        }
        tried
    }

    /// Returns true if another connected, non-draining node (even an unhealthy one) may have the binary or
    /// image.
    fn has_other_candidate(&self, step: StepHandle) -> bool {
        self.candidate_nodes(step).any(|(_, node)| node.state == NodeState::Ready && node.drain.is_none())
    }

    /// Lists the candidate nodes that were not tried because they are unschedulable. Empty if there are none.
    fn describe_untried(&self, step: StepHandle) -> String {
        let unschedulable = self.candidate_nodes(step).filter(|(_, node)| node.owns_name());
        let unschedulable = unschedulable
            .filter_map(|(_, node)| Some(format!("{} ({})", node.name, node.unschedulable_reason()?)));
        let names: Vec<String> = unschedulable.take(NODES_TRIED_MAX as usize).collect();
        if names.is_empty() { String::new() } else { format!("; not tried: {}", names.join(", ")) }
    }

    /// Returns the nodes that are not known to lack the step's binary or image, and that would have room for
    /// its tasks if they were idle.
    fn candidate_nodes(&self, handle: StepHandle) -> impl Iterator<Item = (NodeHandle, &Arc<Node>)> {
        let step = self.state.step(handle);
        let class = self.state.class(self.state.step_class(step));
        let affinities = self.state.affinities(step);
        self.state.tables.nodes.iter().filter(move |(handle, node)| {
            !step.is_missing_on(*handle)
                && node.facts.executors.contains_key(&class.executor)
                && class.unmet_by(node).is_none()
                && affinities.iter().all(|affinity| affinity.is_accessible_from(*handle, node))
                && class
                    .resources
                    .iter()
                    .all(|(resource, requested)| requested <= node.capacity.get(resource))
        })
    }
}
