//! The node lifecycle: `RegisterNode`, `DrainNode`, `RemoveNode` and `AdmitNode`. The submodules handle disconnected
//! nodes and identities.
//!
//! A node is a host whose agent runs attempts, which are single executions of tasks. Three things identify
//! it:
//!
//! - Its name, which another host can take over. The old record then stays as `Replaced` while it has
//!   attempts.
//! - The ID of its journal, the agent's on-disk record of its attempts. An agent that returns with the same
//!   ID knows what it was running.
//! - Its epoch, the Raft log index of its latest registration. Messages with an older epoch are rejected.
//!
//! Cordoning a node only closes it to new tasks. Draining also empties it: runs whose files are on the node
//! may finish there, and at the drain's deadline, if it has one, the remaining attempts are stopped.

pub(super) mod disconnect;
pub(super) mod grace;
pub(super) mod identity;

use std::sync::Arc;

use berth_types::command::event::StateEvent;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::command::{DrainRequest, Registration};
use berth_types::id::{JobHandle, JournalId, NodeEpoch, NodeHandle};
use berth_types::model::{Drain, Node, NodeState, RecoveryState, RemovedNode, Timer, Unhealthy};
use berth_types::resources::Resources;

use self::disconnect::{delete_node, evacuate, set_node_state};
use self::identity::revoke_certificate;
use super::pools::commands::{check_instance_not_leaving, on_instance_registered};
use super::resources::{intern_resources, release_resources};
use super::tables;
use super::tenants::deletion::forget_confirmations;
use crate::store::{Change, Memory};
use crate::{State, hooks, store};

const NODES_MAX: u64 = 50_000;

/// Adds a node, or records that a new agent process is running on it.
///
/// If the agent's journal ID is unchanged, the node's attempts continue, even if the node was lost. An
/// agent with a different journal has no record of those attempts and may not have the run directories.
/// In that case, the attempts stay with the old node record and the agent gets a new record. If the
/// original host reconnects, it reclaims its record and the node name.
pub(crate) fn register_node(cx: &mut Change<'_>, mut registration: Registration) -> Result<Reply, Rejection> {
    if cx.state.tables.removed().get(&registration.journal).is_some() {
        return Err(Rejection::NodeRemoved(registration.name));
    }

    // The pool, attributes and tenants that an operator has set for this name override the agent's claims.
    registration.facts = cx.state.bound_facts(&registration.name, registration.facts);

    // Choose the record to reuse. A host that was replaced and has returned gets its old record back.
    // Otherwise, the current holder of the name is reused if it is the same agent, or has no attempts or
    // files to lose. A holder that is not reused is marked as replaced below.
    let state = &*cx.state;
    let holder = state.node_named(&registration.name);
    let same_journal = |handle: &NodeHandle| state.node(*handle).journal == registration.journal;
    let is_empty = |handle: &NodeHandle| {
        state.index.attempts_on(*handle).next().is_none() && state.index.runs_on(*handle).next().is_none()
    };
    let returning = state.index.replaced_under(&registration.name).find(same_journal);
    let reused = returning.or_else(|| holder.filter(|node| same_journal(node) || is_empty(node)));
    let replaced = holder.filter(|holder| reused != Some(*holder));

    if reused.is_none() && state.tables.nodes().len() as u64 >= NODES_MAX {
        return Err(Rejection::Full { what: "nodes per cluster".into(), limit: NODES_MAX });
    }
    let charged = reused.map_or(0, |node| state.node(node).facts.memory());
    store::check_room_for_nodes(state, registration.facts.memory().saturating_sub(charged))?;

    let capacity = intern_resources(cx.state, &registration.facts.capacity);
    let epoch = NodeEpoch(cx.entry.index);
    if let Some(before) = replaced {
        let at = cx.state.node(before).disconnected_since().unwrap_or(cx.now);
        set_node_state(cx, before, NodeState::Replaced { at });
        evacuate(cx, before);
    }
    let node = match reused {
        Some(handle) => {
            renew_node(cx, handle, registration, capacity);
            handle
        }
        None => add_node(cx, registration, capacity),
    };

    cx.emit(StateEvent::NodeRegistered { node, epoch });
    on_instance_registered(cx, node);
    stop_attempts_if_shutting_down(cx, node);
    if reused.is_none() {
        // Services with `per_node` need an instance on the new node. Create those now rather than on the
        // services' timer, or queued tasks would fill the node first. Handle 0 starts at the first service.
        hooks::wake_node_dependent_services(cx, JobHandle(0));
    }
    Ok(Reply::Registered { node, epoch })
}

/// Stops a node's attempts, as at the deadline of a drain, if its agent reports that the host is shutting
/// down.
///
/// The agent stops them in any case. But an attempt may belong to a gang (tasks that must all run at once),
/// whose members on other nodes must be stopped too, before they fail because a peer has disappeared.
fn stop_attempts_if_shutting_down(cx: &mut Change<'_>, handle: NodeHandle) {
    let node = cx.state.node(handle);
    if node.facts.shutting_down && node.accepts_assignments() {
        hooks::stop_attempts_on(cx, handle);
    }
}

/// Updates an existing node record from a new registration, and marks the node as ready.
fn renew_node(cx: &mut Change<'_>, handle: NodeHandle, registration: Registration, capacity: Resources) {
    let epoch = NodeEpoch(cx.entry.index);
    let now = cx.now;
    let unhealthy = registration.facts.unhealthy.clone();
    let recovery = initial_recovery_state(cx);

    let previous = cx.state.node(handle).capacity.clone();
    release_resources(cx.state, &previous);
    if cx.state.node(handle).journal != registration.journal {
        forget_confirmations(cx.state, handle);
    }

    let changed = tables::nodes::update(cx.state, handle, |node| {
        let node = Arc::make_mut(node);
        if node.journal != registration.journal {
            node.reported = 0;
            node.recovery = recovery;
        }
        node.epoch = epoch;
        node.journal = registration.journal;
        node.facts = registration.facts.into();
        node.capacity = capacity;

        let since = node.unhealthy.as_ref().map_or(now, |unhealthy| unhealthy.since);
        let unhealthy = unhealthy.map(|text| Unhealthy { text, since });
        let before = std::mem::replace(&mut node.unhealthy, unhealthy);
        before.map(|unhealthy| unhealthy.text)
            != node.unhealthy.as_ref().map(|unhealthy| unhealthy.text.clone())
    });

    set_node_state(cx, handle, NodeState::Ready);
    if changed {
        cx.emit(StateEvent::NodeHealthChanged(handle));
    }
}

/// Returns the recovery state of a new node. After a restore, an unknown agent may have run attempts that
/// are missing from the backup.
fn initial_recovery_state(cx: &Change<'_>) -> RecoveryState {
    if cx.state.restore().is_some() { RecoveryState::Missing } else { RecoveryState::Adopted }
}

fn add_node(cx: &mut Change<'_>, registration: Registration, capacity: Resources) -> NodeHandle {
    let handle = NodeHandle(cx.state.tables.header.next.node);
    cx.state.tables.header.next.node += 1;

    let unhealthy = registration.facts.unhealthy.clone().map(|text| Unhealthy { text, since: cx.now });
    let is_unhealthy = unhealthy.is_some();
    let node = Node {
        name: registration.name,
        epoch: NodeEpoch(cx.entry.index),
        journal: registration.journal,
        facts: registration.facts.into(),
        capacity,
        state: NodeState::Ready,
        drain: None,
        reported: 0,
        unhealthy,
        recovery: initial_recovery_state(cx),
    };

    tables::nodes::insert(cx.state, handle, Arc::new(node));
    grace::on_node_connected(cx);
    if is_unhealthy {
        cx.emit(StateEvent::NodeHealthChanged(handle));
    }
    handle
}

/// Cordons a node, unless it is draining or cordoned already.
pub(crate) fn cordon_node(cx: &mut Change<'_>, name: &str) -> Result<Reply, Rejection> {
    let handle = cx.state.node_named(name).ok_or_else(|| Rejection::UnknownNode(name.to_owned()))?;
    if cx.state.node(handle).drain.is_none() {
        let cordon =
            Drain { by: cx.actor.clone(), since: cx.now, deadline: None, force: false, cordon: true };
        tables::nodes::update(cx.state, handle, |node| Arc::make_mut(node).drain = Some(cordon));
        cx.emit(StateEvent::NodeDrainChanged(handle));
    }
    Ok(Reply::Done)
}

/// Begins or ends a drain for an operator. Unlike the drain of a revoked node, it must be able to finish.
pub(crate) fn request_drain(
    cx: &mut Change<'_>,
    name: &str,
    request: Option<DrainRequest>,
) -> Result<Reply, Rejection> {
    if request.as_ref().is_some_and(|request| request.stop_after.is_none())
        && let Some(node) = cx.state.node_named(name)
    {
        hooks::check_drain_can_finish(cx.state, node)?;
    }

    drain_node(cx, name, request)
}

pub(super) fn drain_node(
    cx: &mut Change<'_>,
    name: &str,
    request: Option<DrainRequest>,
) -> Result<Reply, Rejection> {
    let handle = cx.state.node_named(name).ok_or_else(|| Rejection::UnknownNode(name.to_owned()))?;
    if request.is_none() {
        check_instance_not_leaving(cx, name)?;
    }

    // The start of a drain decides which runs may still finish on the node, so repeating the request must not move it.
    let since = match &cx.state.node(handle).drain {
        Some(drain) if !drain.cordon => drain.since,
        Some(_) | None => cx.now,
    };
    let drain = request.map(|request| Drain {
        by: cx.actor.clone(),
        since,
        deadline: request.stop_after.map(|duration| cx.now + duration),
        force: request.force,
        cordon: false,
    });
    let deadline = drain.as_ref().and_then(|drain| drain.deadline);

    let before = tables::nodes::update(cx.state, handle, |node| {
        std::mem::replace(&mut Arc::make_mut(node).drain, drain)
    });
    if let Some(at) = before.and_then(|drain| drain.deadline) {
        cx.disarm(at, Timer::DrainDeadline(handle));
    }
    cx.emit(StateEvent::NodeDrainChanged(handle));

    if let Some(at) = deadline {
        if at <= cx.now {
            hooks::stop_attempts_on(cx, handle);
        } else {
            cx.arm(at, Timer::DrainDeadline(handle));
        }
    }
    Ok(Reply::Done)
}

/// Removes a node that is out of service and has no attempts or files, and revokes its certificate.
pub(crate) fn remove_node(cx: &mut Change<'_>, name: &str) -> Result<Reply, Rejection> {
    let Some(handle) = cx.state.node_named(name) else {
        // A host may have joined without ever registering.
        if revoke_certificate(cx, name) {
            return Ok(Reply::Done);
        }
        return Err(Rejection::UnknownNode(name.to_owned()));
    };

    let node = cx.state.node(handle);
    if node.state == NodeState::Ready && node.drain.is_none() {
        return Err(Rejection::NodeInService(name.to_owned()));
    }

    let attempts = cx.state.index.attempts_on(handle).count() as u64;
    if attempts > 0 {
        return Err(Rejection::NodeBusy { node: name.to_owned(), attempts });
    }
    let runs = cx.state.index.runs_on(handle).count() as u64;
    if runs > 0 {
        return Err(Rejection::NodeHasFiles { node: name.to_owned(), runs });
    }
    hooks::check_volumes_on(cx, handle, name)?;

    revoke_certificate(cx, name);
    deny_node(cx, handle);
    delete_node(cx, handle);
    Ok(Reply::Done)
}

/// Abandons all attempts and files on a host that an operator has declared dead. If another host has
/// taken over the node name, this applies to the replaced host.
pub(crate) fn declare_dead(cx: &mut Change<'_>, name: &str) -> Result<Reply, Rejection> {
    let mut dead: Vec<NodeHandle> = cx.state.index.replaced_under(name).collect();
    if dead.is_empty() {
        let handle = cx.state.node_named(name).ok_or_else(|| Rejection::UnknownNode(name.to_owned()))?;
        if cx.state.node(handle).state == NodeState::Ready {
            return Err(Rejection::NodeInService(name.to_owned()));
        }
        revoke_certificate(cx, name);
        dead.push(handle);
    }

    for handle in dead {
        deny_node(cx, handle);
        set_node_state(cx, handle, NodeState::Dead);
        hooks::discard_instance_volumes(cx, handle);
        evacuate(cx, handle);
    }
    Ok(Reply::Done)
}

/// Allows agents of removed nodes with this name to register again, and reinstates the name's certificate.
pub(crate) fn admit_node(cx: &mut Change<'_>, name: &str) -> Result<Reply, Rejection> {
    let has_identity = tables::identities::update(cx.state, &name.to_owned(), |identity| {
        identity.revoked = false;
        identity.has_left = false;
    })
    .is_some();

    // Succeed if the node was already admitted, so that the request is idempotent.
    if allow_journals(cx, name) || has_identity || cx.state.node_named(name).is_some() {
        Ok(Reply::Done)
    } else {
        Err(Rejection::UnknownNode(name.to_owned()))
    }
}

/// Takes the agents with this name off the deny list. Returns false if there were none.
fn allow_journals(cx: &mut Change<'_>, name: &str) -> bool {
    let removed = cx.state.tables.removed().iter().filter(|(_, removed)| removed.name == name);
    let journals: Vec<JournalId> = removed.map(|(journal, _)| *journal).collect();
    for journal in &journals {
        tables::removed::remove(cx.state, journal);
    }
    !journals.is_empty()
}

/// Adds the node's agent to the deny list. If the list is full, the oldest entry is evicted and that
/// agent can register again.
fn deny_node(cx: &mut Change<'_>, handle: NodeHandle) {
    let node = cx.state.node(handle);
    let journal = node.journal;
    let removed = RemovedNode { name: node.name.clone(), at: cx.now };
    tables::removed::insert(cx.state, journal, removed);

    let table = cx.state.tables.removed();
    if table.len() > cx.state.limits.removed {
        let oldest = table.iter().min_by_key(|(journal, removed)| (removed.at, **journal));
        let oldest = oldest.map(|(journal, _)| *journal).expect("the table is not empty");
        tables::removed::remove(cx.state, &oldest);
    }
}

/// Records the sequence number of a node's latest applied report.
pub(crate) fn record_reports(state: &mut State, node: NodeHandle, up_to: u64) {
    tables::nodes::update_unindexed(state, node, |node| Arc::make_mut(node).reported = up_to);
}

/// Records how far a node's attempts have been recovered after a restore.
pub(crate) fn set_recovery_state(state: &mut State, node: NodeHandle, recovery: RecoveryState) {
    tables::nodes::update(state, node, |node| Arc::make_mut(node).recovery = recovery);
}
