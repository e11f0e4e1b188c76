//! Handles attempts that may have failed because of their node: requeues the task a few times, then tries
//! other nodes. A failed attempt never affects its node's health (`docs/design/agent.md#blame-for-failures`).
//!
//! Such failures should not use up the task's retries, but the task may be the real cause, so each kind has a
//! limit of its own. `next_task_state` calls one function for each kind:
//!
//! - `record_interrupted_start`: the agent restarted or was lost while it was starting the task.
//! - `record_node_failure`: the node reports that the failure was its own.
//! - `record_missing_dependency`: the node lacks the binary or image, or the previous kind has reached its
//!   limit. All tasks of the array then avoid that node.

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_types::id::{AttemptHandle, NodeHandle, StepHandle, TaskHandle};
use berth_types::model::{MISSING_ON_MAX, Node, NodeState};
use berth_types::reason::{EndReason, FailureSource};
use berth_types::time::Millis;

use crate::runs::tables;
use crate::store::Change;

/// The delay before a task is requeued after each failure that its node reports as its own. The delays give
/// the node's self-test time to take a broken node out of service. After more failures than these, the task
/// itself is the likely cause.
const NODE_FAILURE_DELAYS: [Millis; 6] =
    [Millis(0), Millis(1_000), Millis(2_000), Millis(4_000), Millis(8_000), Millis(16_000)];
/// Maximum number of nodes to try when a task's binary or image is missing.
const NODES_TRIED_MAX: u16 = 3;
/// After interrupted starts on this many nodes, the task itself is the likely cause. It must not go on to crash every agent.
const INTERRUPTED_NODES_MAX: usize = 3;
/// The limit on fewer nodes is higher, because an agent that keeps restarting also interrupts harmless tasks.
const INTERRUPTED_STARTS_MAX: u8 = 8;

/// Records a task's latest attempt if its agent exited or was lost before it had started. Returns the reason for
/// which the task fails if that has happened too often.
pub(super) fn record_interrupted_start(
    cx: &mut Change<'_>,
    task: TaskHandle,
    reason: &EndReason,
    source: FailureSource,
) -> Option<EndReason> {
    let latest = cx.state.task(task).latest_attempt()?;
    let has_started = cx.state.attempt(latest).started.is_some();
    if has_started && cx.state.task(task).interrupted_starts > 0 {
        tables::tasks::update(cx.state, task, |task| task.interrupted_starts = 0);
    }

    let was_interrupted = source == FailureSource::Restart || *reason == EndReason::NodeLost;
    if has_started || !was_interrupted {
        return None;
    }

    let interruptions = tables::tasks::update(cx.state, task, |task| {
        task.interrupted_starts += 1;
        task.interrupted_starts
    });

    let attempts = cx.state.tables.attempts();
    let newest_first = std::iter::successors(attempts.get(cx.state.task(task).latest), |attempt| {
        attempts.get(attempt.previous.get()?)
    });
    let nodes = BTreeSet::from_iter(newest_first.take(interruptions.into()).map(|attempt| attempt.node));
    if nodes.len() < INTERRUPTED_NODES_MAX && interruptions < INTERRUPTED_STARTS_MAX {
        return None;
    }

    tables::tasks::update(cx.state, task, |task| task.interrupted_starts = 0);
    let text = format!(
        "an agent or container engine stopped {interruptions} times while it was starting this task; ask an \
         operator to check their logs"
    );
    Some(EndReason::StartFailed(text.into()))
}

/// Records a failure that the node reports as its own. Returns the delay before the task is requeued, or
/// `None` if the task has had too many such failures.
pub(super) fn record_node_failure(cx: &mut Change<'_>, task: TaskHandle) -> Option<Millis> {
    tables::tasks::update(cx.state, task, |task| {
        let delay = *NODE_FAILURE_DELAYS.get(usize::from(task.node_failures))?;
        task.node_failures += 1;
        Some(delay)
    })
}

/// Records that a task's binary or image is missing on a node. Returns `None` if the task should be
/// retried on another node, or else a failure reason that lists the nodes tried.
pub(super) fn record_missing_dependency(
    cx: &mut Change<'_>,
    task: TaskHandle,
    node: NodeHandle,
    reason: &EndReason,
) -> Option<EndReason> {
    let misses = tables::tasks::update(cx.state, task, |task| {
        task.missing_program_failures += 1;
        task.missing_program_failures
    });

    let step = cx.state.task(task).step;
    let mut missing_on = cx.state.step(step).missing_on.as_deref().cloned().unwrap_or_default();
    if !missing_on.contains(&node) && missing_on.len() < MISSING_ON_MAX {
        missing_on.push(node);
        let missing_on = Some(Arc::new(missing_on.clone()));
        tables::steps::update(cx.state, step, |step| step.missing_on = missing_on);
    }

    cx.spend_on_reads(cx.state.tables.nodes().len());
    let everywhere = !has_other_candidate(cx, step);
    tables::steps::update(cx.state, step, |step| step.missing_everywhere = everywhere);
    if misses < NODES_TRIED_MAX && !everywhere {
        return None;
    }

    // If no candidate nodes remain, list every node that lacks the binary or image, including nodes that
    // were tried only by other tasks of the step.
    let tried = if everywhere { missing_on } else { tried_on(cx, task, misses) };
    let nodes = tried.iter().filter_map(|node| cx.state.tables.nodes().get(*node));
    let names: Vec<&str> = nodes.map(|node| node.name.as_str()).collect();
    let text = if reason.text().is_empty() { reason.to_string() } else { reason.text().to_owned() };
    let message = format!("{text}; tried on {}{}", names.join(", "), describe_untried(cx, step));
    Some(EndReason::StartFailed(message.into()))
}

/// Forgets which nodes lack a step's binary or image, so that a later retry can use any node.
pub(super) fn clear_missing_dependency(cx: &mut Change<'_>, step: StepHandle) {
    tables::steps::update(cx.state, step, |step| {
        step.missing_on = None;
        step.missing_everywhere = false;
    });
}

/// Returns the distinct nodes of the task's most recent attempts, oldest first.
fn tried_on(cx: &Change<'_>, task: TaskHandle, attempts: u16) -> Vec<NodeHandle> {
    let mut tried = Vec::new();
    let mut next: Option<AttemptHandle> = Some(cx.state.task(task).latest);
    for _ in 0..attempts {
        let Some(attempt) = next.and_then(|handle| cx.state.tables.attempts().get(handle)) else { break };
        if !tried.contains(&attempt.node) {
            tried.insert(0, attempt.node);
        }
        next = attempt.previous.get();
    }
    tried
}

/// Returns true if another connected, non-draining node (even an unhealthy one) may have the binary or
/// image.
fn has_other_candidate(cx: &Change<'_>, step: StepHandle) -> bool {
    candidate_nodes(cx, step).any(|(_, node)| node.state == NodeState::Ready && node.drain.is_none())
}

/// Lists the candidate nodes that were not tried because they are unschedulable. Empty if there are none.
fn describe_untried(cx: &Change<'_>, step: StepHandle) -> String {
    let unschedulable = candidate_nodes(cx, step).filter(|(_, node)| node.owns_name());
    let unschedulable = unschedulable
        .filter_map(|(_, node)| Some(format!("{} ({})", node.name, node.unschedulable_reason()?)));
    let names: Vec<String> = unschedulable.take(NODES_TRIED_MAX.into()).collect();
    if names.is_empty() { String::new() } else { format!("; not tried: {}", names.join(", ")) }
}

/// Returns the nodes that are not known to lack the step's binary or image, and that would have room for
/// its tasks if they were idle. The instances of a service never finish, so `distinct` rules out their nodes.
fn candidate_nodes<'a>(
    cx: &'a Change<'_>,
    handle: StepHandle,
) -> impl Iterator<Item = (NodeHandle, &'a Arc<Node>)> {
    let step = cx.state.step(handle);
    let class = cx.state.class(cx.state.step_class(step));
    let affinities = cx.state.affinities(step);
    let is_service = cx.state.task_spec(step).service.is_some();

    cx.state.tables.nodes().iter().filter(move |(handle, node)| {
        let is_taken = is_service && cx.state.violates_distinct(step, *handle);
        !is_taken
            && !step.is_missing_on(*handle)
            && node.facts.executors.contains_key(&class.executor)
            && class.unmet_by(node).is_none()
            && affinities.iter().all(|affinity| affinity.is_accessible_from(*handle, node))
            && class.resources.iter().all(|(resource, requested)| requested <= node.capacity.get(resource))
    })
}
