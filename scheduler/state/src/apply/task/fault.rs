//! What follows when an attempt ends through the fault of its node: the node is set aside, or the task is
//! tried on another node.

use std::sync::Arc;

use berth_types::command::event::Event;
use berth_types::id::{AttemptHandle, NodeHandle, StepHandle, TaskHandle};
use berth_types::model::{LACKING_MAX, Node, NodeState, Timer, Trouble};
use berth_types::reason::EndReason;
use berth_types::time::Millis;

use crate::apply::Change;

/// After this time a node that was set aside takes work again, unless its agent reports trouble. A task that starts on no
/// node is tried again as late.
pub(super) const TRIED_AGAIN_AFTER: Millis = Millis::from_secs(60);
/// The most nodes on which a task is tried if they lack its program or image.
const TRIED_ON_MAX: u32 = 3;

impl Change<'_> {
    /// Sets a node aside after an attempt ended because the node was short of something.
    pub(in crate::apply) fn set_aside(&mut self, handle: NodeHandle, reason: &EndReason) {
        if self.state.node(handle).trouble.is_some() {
            return;
        }
        let text = if reason.text().is_empty() { reason.to_string() } else { reason.text().to_owned() };
        let trouble = Some(Trouble { text, since: self.now });
        self.state.tables.nodes.update(handle, |node| Arc::make_mut(node).trouble = trouble);
        self.arm(self.now + TRIED_AGAIN_AFTER, Timer::Trouble(handle));
        self.emit(Event::NodeTrouble(handle));
    }

    /// Lets a node take work again, unless its agent reports trouble.
    pub(in crate::apply) fn try_node_again(&mut self, handle: NodeHandle) {
        let Some(node) = self.state.tables.nodes.get(handle) else { return };
        let Some(trouble) = &node.trouble else { return };
        if node.facts.trouble.is_none() && trouble.since + TRIED_AGAIN_AFTER <= self.now {
            self.state.tables.nodes.update(handle, |node| Arc::make_mut(node).trouble = None);
            self.emit(Event::NodeTrouble(handle));
        }
    }

    /// Notes that a node lacks the program or image of a task. Returns `None` if the task should be tried on
    /// another node. Otherwise returns the reason with the nodes on which the task was tried.
    pub(in crate::apply) fn lacks(
        &mut self,
        task: TaskHandle,
        node: NodeHandle,
        reason: &EndReason,
    ) -> Option<EndReason> {
        let lacked = self.state.tables.tasks.update(task, |task| {
            task.lacked += 1;
            task.lacked
        });
        let step = self.state.task(task).step;
        let mut lacking = self.state.step(step).lacking.as_deref().cloned().unwrap_or_default();
        if !lacking.contains(&node) && lacking.len() < LACKING_MAX {
            lacking.push(node);
            let lacking = Some(Arc::new(lacking.clone()));
            self.state.tables.steps.update(step, |step| step.lacking = lacking);
        }
        let everywhere = !self.another_may_have_it(step);
        self.state.tables.steps.update(step, |step| step.lacking_everywhere = everywhere);
        if lacked < TRIED_ON_MAX && !everywhere {
            return None;
        }
        // When no node is left, the step's other tasks were tried on those where this one was not.
        let tried = if everywhere { lacking } else { self.tried_on(task, lacked) };
        let nodes = tried.iter().filter_map(|node| self.state.tables.nodes.get(*node));
        let names: Vec<&str> = nodes.map(|node| node.name.as_str()).collect();
        let text = if reason.text().is_empty() { reason.to_string() } else { reason.text().to_owned() };
        Some(EndReason::StartFailed(
            format!("{text}; tried on {}{}", names.join(", "), self.not_tried(step)).into(),
        ))
    }

    /// Forgets which nodes lack the program or image of a step. A later retry may use every node again.
    pub(super) fn forget_lacking(&mut self, step: StepHandle) {
        self.state.tables.steps.update(step, |step| (step.lacking, step.lacking_everywhere) = (None, false));
    }

    /// Returns the nodes of the task's latest attempts, each once, the earliest first.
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

    /// True if another node takes work or is only set aside, and may have the program or image.
    fn another_may_have_it(&self, step: StepHandle) -> bool {
        self.may_have_it(step).any(|(_, node)| node.state == NodeState::Ready && node.drain.is_none())
    }

    /// Names the nodes that were not tried because they take no work now; empty if there are none.
    fn not_tried(&self, step: StepHandle) -> String {
        let closed = self.may_have_it(step).filter(|(_, node)| node.has_its_name());
        let closed = closed.filter_map(|(_, node)| Some(format!("{} ({})", node.name, node.closed()?)));
        let names: Vec<String> = closed.take(TRIED_ON_MAX as usize).collect();
        if names.is_empty() { String::new() } else { format!("; not tried: {}", names.join(", ")) }
    }

    /// The nodes that are not known to lack the program or image of a step, and would have room for its tasks
    /// if they were empty.
    fn may_have_it(&self, handle: StepHandle) -> impl Iterator<Item = (NodeHandle, &Arc<Node>)> {
        let step = self.state.step(handle);
        let class = self.state.class(self.state.step_class(step));
        let ties = self.state.ties(step);
        self.state.tables.nodes.iter().filter(move |(handle, node)| {
            !step.is_lacking_on(*handle)
                && node.facts.executors.contains_key(&class.executor)
                && class.unmet_by(node).is_none()
                && ties.iter().all(|tie| tie.reaches(*handle, node))
                && class.resources.iter().all(|(resource, asked)| asked <= node.capacity.get(resource))
        })
    }
}
