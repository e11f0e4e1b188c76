//! Disconnected nodes and their attempts: lease expiry, disconnect timeouts and maintenance windows.
//!
//! A node is lost when its heartbeats stop for longer than its lease. Its attempts (executions of tasks) may
//! well be running still. Abandoning an attempt records it as lost and lets its task start elsewhere, so
//! doing that too early runs the task twice at once. The task's `on_disconnect` policy decides when it is
//! safe:
//!
//! ```text
//!   lease expires ──> Lost ──┬─ `replace`: abandoned immediately or, where it is the default, after a grace period
//!                            ├─ `stop_after`: abandoned once the agent must have stopped them (`GiveUp`)
//!                            └─ `keep_running`: live until the node reconnects or is declared dead
//! ```
//! Attempts stay live until they are abandoned: they keep their resources, count against their tenant's
//! quota, and their results are accepted if the node reconnects. Without an explicit policy, nothing is
//! abandoned during an *outage*, in which no other node could take over (`docs/design/agent.md#outages`).

use std::sync::Arc;

use berth_types::command::event::StateEvent;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::id::{NodeEpoch, NodeHandle, RunHandle};
use berth_types::injected_bugs::{Bug, is_injected};
use berth_types::job_spec::STOP_AFTER_MIN;
use berth_types::model::{MaintenanceWindow, NodeState, Timer};
use berth_types::reason::EndReason;
use berth_types::time::Millis;

use super::grace;
use crate::cluster::resources::release_resources;
use crate::cluster::tables;
use crate::cluster::tenants::deletion::forget_confirmations;
use crate::hooks;
use crate::store::Change;

/// Marks a node as lost because its lease has expired.
pub(crate) fn lose_node(
    cx: &mut Change<'_>,
    handle: NodeHandle,
    epoch: NodeEpoch,
) -> Result<Reply, Rejection> {
    let unknown = || Rejection::UnknownNode(handle.to_string());
    let node = cx.state.tables.nodes().get(handle).ok_or_else(unknown)?;
    if node.epoch != epoch {
        return Err(Rejection::StaleEpoch);
    }

    if node.state == NodeState::Ready {
        set_node_state(cx, handle, NodeState::Lost { at: cx.now });
        evacuate(cx, handle);
    }
    Ok(Reply::Done)
}

/// Abandons the attempts that a disconnected node must have stopped by now, as far as the Raft log
/// entry's work budget allows.
pub(crate) fn abandon_expired_attempts(
    cx: &mut Change<'_>,
    handle: NodeHandle,
    epoch: NodeEpoch,
    disconnected_for: Millis,
    outage: Millis,
) -> Result<Reply, Rejection> {
    let unknown = || Rejection::UnknownNode(handle.to_string());
    let node = cx.state.tables.nodes().get(handle).ok_or_else(unknown)?;
    if node.epoch != epoch || node.disconnected_since().is_none() {
        return Err(Rejection::StaleEpoch);
    }

    hooks::abandon_attempts(cx, handle, Some(disconnected_for), outage);
    retire(cx, handle);
    Ok(Reply::Done)
}

/// Abandons the attempts on an out-of-service node, except those that must wait for a disconnect timeout.
/// A timer resumes any work that exceeds the Raft log entry's budget.
pub(crate) fn evacuate(cx: &mut Change<'_>, handle: NodeHandle) {
    let Some(node) = cx.state.tables.nodes().get(handle) else { return };

    // `None` abandons every attempt. `Some(Millis(0))` abandons only those that need no waiting time, and
    // leaves the others to `abandon_expired_attempts`.
    let disconnected_for = match node.state {
        NodeState::Ready => return,
        // Wait until the restored cluster is resumed. The attempts that the node reported may not have
        // been added to the state yet, and their results must not be lost.
        _ if cx.state.is_frozen() => return cx.arm(cx.now, Timer::Evacuate(handle)),
        NodeState::Dead => None,
        NodeState::Lost { .. } if is_injected(Bug::PrematureAbandon) => None,
        // Do not abandon attempts during a maintenance window. The leader abandons them after the window
        // ends.
        NodeState::Lost { .. } | NodeState::Replaced { .. } if in_maintenance(cx) => {
            return retire(cx, handle);
        }
        NodeState::Lost { .. } | NodeState::Replaced { .. } => Some(Millis(0)),
    };

    let done = hooks::abandon_attempts(cx, handle, disconnected_for, Millis(0));
    if !done {
        return cx.arm(cx.now, Timer::Evacuate(handle));
    }
    retire(cx, handle);
}

fn in_maintenance(cx: &Change<'_>) -> bool {
    cx.state.tables.header.maintenance.is_some_and(|window| window.until > cx.now)
}

/// Removes a replaced or dead node once it has no live attempts, and fails the tasks that need files
/// stored only on that node.
fn retire(cx: &mut Change<'_>, handle: NodeHandle) {
    let node = cx.state.node(handle);
    if node.owns_name() || cx.state.index.attempts_on(handle).next().is_some() {
        return;
    }

    let lost = format!("the run's files were stored only on node {}, which is gone", node.name);
    let reason = EndReason::StartFailed(lost.into());
    let runs: Vec<RunHandle> = cx.state.index.runs_on(handle).collect();
    for run in runs {
        if !hooks::end_steps_needing_files(cx, run, &reason) {
            return cx.arm(cx.now, Timer::Evacuate(handle));
        }
    }

    delete_node(cx, handle);
}

/// Sets a node's state, and emits `NodeLost` if it stops being ready.
pub(in crate::cluster) fn set_node_state(cx: &mut Change<'_>, handle: NodeHandle, next: NodeState) {
    let node = Arc::clone(cx.state.tables.nodes().get(handle).expect("the node exists"));
    tables::nodes::update(cx.state, handle, |node| Arc::make_mut(node).state = next);
    if node.state == NodeState::Ready && next != NodeState::Ready {
        cx.emit(StateEvent::NodeLost(handle));
    }

    if matches!(next, NodeState::Lost { .. }) {
        grace::on_node_lost(cx);
    } else if next == NodeState::Ready && node.state != NodeState::Ready {
        grace::on_node_connected(cx);
    }
}

/// Removes a node whose host will not return, and gives up its attempts and files.
pub(in crate::cluster) fn discard_node(cx: &mut Change<'_>, handle: NodeHandle) {
    if cx.state.index.attempts_on(handle).next().is_none() && !cx.state.has_files(handle) {
        return delete_node(cx, handle);
    }

    set_node_state(cx, handle, NodeState::Dead);
    evacuate(cx, handle);
}

/// Deletes the record of a node that has no attempts or files.
pub(in crate::cluster) fn delete_node(cx: &mut Change<'_>, handle: NodeHandle) {
    let node = Arc::clone(cx.state.tables.nodes().get(handle).expect("the node exists"));
    if let Some(at) = node.drain.as_ref().and_then(|drain| drain.deadline) {
        cx.disarm(at, Timer::DrainDeadline(handle));
    }

    tables::nodes::remove(cx.state, handle);
    keep_name(cx, handle, node.name.clone());
    forget_confirmations(cx.state, handle);
    release_resources(cx.state, &node.capacity);
    hooks::take_unknown_volumes(cx.state, handle);
    cx.emit(StateEvent::NodeRemoved(handle));
}

/// Keeps the name of a deleted node, in place of that of the oldest one if there are too many.
fn keep_name(cx: &mut Change<'_>, handle: NodeHandle, name: String) {
    const NAMES_MAX: usize = 20_000;

    let names = cx.state.tables.past_node_names();
    let oldest = names.iter().next().map(|(oldest, _)| *oldest);
    if names.len() >= NAMES_MAX
        && let Some(oldest) = oldest
    {
        tables::past_node_names::remove(cx.state, &oldest);
    }
    tables::past_node_names::insert(cx.state, handle, name);
}

/// Starts a maintenance window of the given duration, or ends the current one if `duration` is `None`.
pub(crate) fn set_maintenance(cx: &mut Change<'_>, duration: Option<Millis>) -> Result<Reply, Rejection> {
    if duration.is_some_and(|duration| duration > MaintenanceWindow::LENGTH_MAX) {
        return Err(Rejection::Invalid(format!(
            "a maintenance window cannot be longer than {}",
            MaintenanceWindow::LENGTH_MAX
        )));
    }

    let until = cx.now + duration.unwrap_or_default();
    let mut window = MaintenanceWindow { until, announced: until, started: cx.now };

    // `announced` is the latest end that agents have been told. A disconnected agent cannot learn that the
    // window was shortened, so that time never moves earlier. A change before then continues the same window.
    if let Some(current) = cx.state.tables.header.maintenance
        && current.announced > cx.now
    {
        window.announced = current.announced.max(until);
        window.started = current.started;
    }

    cx.state.tables.header.maintenance = Some(window);
    Ok(Reply::Done)
}

/// Sets the default disconnect timeout for specs that have none. Applies only to attempts placed from now
/// on.
pub(crate) fn set_stop_after(cx: &mut Change<'_>, seconds: u32) -> Result<Reply, Rejection> {
    if Millis::from_secs(seconds.into()) < STOP_AFTER_MIN {
        return Err(Rejection::Invalid(format!("the disconnect timeout must be at least {STOP_AFTER_MIN}")));
    }

    cx.state.tables.header.stop_after_s = seconds;
    Ok(Reply::Done)
}
