//! The node lifecycle: `RegisterNode`, `DrainNode`, `RemoveNode` and `AdmitNode`. The submodules handle disconnected
//! nodes, identities and pools.

mod disconnect;
mod identity;
mod pool;

use std::sync::Arc;

use berth_types::command::event::StateEvent;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::command::{DrainRequest, Registration};
use berth_types::id::{AttemptHandle, JobHandle, JournalId, NodeEpoch, NodeHandle};
use berth_types::model::{Drain, Node, NodeState, RecoveryState, RemovedNode, Timer, Unhealthy};
use berth_types::reason::EndReason;
use berth_types::resources::Resources;

use super::Change;
use crate::shares::Memory;

const NODES_MAX: u64 = 50_000;

impl Change<'_> {
    /// Adds a node, or records that a new agent process is running on it.
    ///
    /// If the agent's journal ID is unchanged, the node's attempts continue, even if the node was lost. An
    /// agent with a different journal has no record of those attempts and may not have the run directories.
    /// In that case, the attempts stay with the old node record and the agent gets a new record. If the
    /// original host reconnects, it reclaims its record and the node name.
    pub(super) fn register_node(&mut self, mut registration: Registration) -> Result<Reply, Rejection> {
        if self.state.tables.removed.get(&registration.journal).is_some() {
            return Err(Rejection::NodeRemoved(registration.name));
        }
        registration.facts = self.state.bound_facts(&registration.name, registration.facts);
        let state = &*self.state;
        let holder = state.node_named(&registration.name);
        let same_journal = |handle: &NodeHandle| state.node(*handle).journal == registration.journal;
        let is_empty = |handle: &NodeHandle| {
            state.index.attempts_on(*handle).next().is_none() && state.index.runs_on(*handle).next().is_none()
        };
        let returning = state.index.replaced_under(&registration.name).find(same_journal);
        let reused = returning.or_else(|| holder.filter(|node| same_journal(node) || is_empty(node)));
        let replaced = holder.filter(|holder| reused != Some(*holder));
        if reused.is_none() && state.tables.nodes.len() as u64 >= NODES_MAX {
            return Err(Rejection::Full { what: "nodes per cluster".into(), limit: NODES_MAX });
        }
        let charged = reused.map_or(0, |node| state.node(node).facts.memory());
        state.check_room_for_nodes(registration.facts.memory().saturating_sub(charged))?;
        let capacity = self.state.intern_resources(&registration.facts.capacity);
        let epoch = NodeEpoch(self.entry.index);
        if let Some(before) = replaced {
            let at = self.state.node(before).disconnected_since().unwrap_or(self.now);
            self.set_node_state(before, NodeState::Replaced { at });
            self.evacuate(before);
        }
        let node = match reused {
            Some(handle) => {
                self.renew_node(handle, registration, capacity);
                handle
            }
            None => self.add_node(registration, capacity),
        };
        self.emit(StateEvent::NodeRegistered { node, epoch });
        self.on_instance_registered(node);
        if reused.is_none() {
            // Do not wait for the timer, or the queue would fill the node before its `per_node` instances exist.
            self.wake_per_node_services(JobHandle(0));
        }
        Ok(Reply::Registered { node, epoch })
    }

    fn renew_node(&mut self, handle: NodeHandle, registration: Registration, capacity: Resources) {
        let (epoch, now) = (NodeEpoch(self.entry.index), self.now);
        let unhealthy = registration.facts.unhealthy.clone();
        let recovery = self.initial_recovery_state();
        let previous = self.state.node(handle).capacity.clone();
        self.state.release_resources(&previous);
        let others = self.state.index.ledger.nodes.saturating_sub(self.state.node(handle).facts.memory());
        self.state.index.ledger.nodes = others + registration.facts.memory();
        let changed = self.state.tables.nodes.update(handle, |node| {
            let node = Arc::make_mut(node);
            if node.journal != registration.journal {
                (node.reported, node.recovery) = (0, recovery);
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
        self.set_node_state(handle, NodeState::Ready);
        if changed {
            self.emit(StateEvent::NodeHealthChanged(handle));
        }
    }

    /// Returns the recovery state of a new node. After a restore, an unknown agent may have run attempts that
    /// are missing from the backup.
    fn initial_recovery_state(&self) -> RecoveryState {
        if self.state.restore().is_some() { RecoveryState::Missing } else { RecoveryState::Adopted }
    }

    fn add_node(&mut self, registration: Registration, capacity: Resources) -> NodeHandle {
        let handle = NodeHandle(self.state.tables.header.next.node);
        self.state.tables.header.next.node += 1;
        let unhealthy = registration.facts.unhealthy.clone().map(|text| Unhealthy { text, since: self.now });
        let is_unhealthy = unhealthy.is_some();
        let node = Node {
            name: registration.name,
            epoch: NodeEpoch(self.entry.index),
            journal: registration.journal,
            facts: registration.facts.into(),
            capacity,
            state: NodeState::Ready,
            drain: None,
            reported: 0,
            unhealthy,
            recovery: self.initial_recovery_state(),
        };
        self.state.index.insert_node(handle, &node);
        self.state.tables.nodes.insert(handle, Arc::new(node));
        if is_unhealthy {
            self.emit(StateEvent::NodeHealthChanged(handle));
        }
        handle
    }

    /// Cordons a node, unless it is draining or cordoned already.
    pub(super) fn cordon_node(&mut self, name: &str) -> Result<Reply, Rejection> {
        let handle = self.state.node_named(name).ok_or_else(|| Rejection::UnknownNode(name.to_owned()))?;
        if self.state.node(handle).drain.is_none() {
            let cordon =
                Drain { by: self.actor.clone(), since: self.now, deadline: None, force: false, cordon: true };
            self.state.tables.nodes.update(handle, |node| Arc::make_mut(node).drain = Some(cordon));
            self.emit(StateEvent::NodeDrainChanged(handle));
        }
        Ok(Reply::Done)
    }

    /// Begins or ends a drain for an operator. Unlike the drain of a revoked node, it must be able to finish.
    pub(super) fn request_drain(
        &mut self,
        name: &str,
        request: Option<DrainRequest>,
    ) -> Result<Reply, Rejection> {
        if request.as_ref().is_some_and(|request| request.stop_after.is_none())
            && let Some(node) = self.state.node_named(name)
        {
            self.state.check_drain_can_finish(node)?;
        }
        self.drain_node(name, request)
    }

    pub(super) fn drain_node(
        &mut self,
        name: &str,
        request: Option<DrainRequest>,
    ) -> Result<Reply, Rejection> {
        let handle = self.state.node_named(name).ok_or_else(|| Rejection::UnknownNode(name.to_owned()))?;
        if request.is_none() {
            self.check_instance_not_leaving(name)?;
        }
        let drain = request.map(|request| Drain {
            by: self.actor.clone(),
            since: self.now,
            deadline: request.stop_after.map(|duration| self.now + duration),
            force: request.force,
            cordon: false,
        });
        let deadline = drain.as_ref().and_then(|drain| drain.deadline);
        let before = self
            .state
            .tables
            .nodes
            .update(handle, |node| std::mem::replace(&mut Arc::make_mut(node).drain, drain));
        if let Some(at) = before.and_then(|drain| drain.deadline) {
            self.disarm(at, Timer::DrainDeadline(handle));
        }
        self.emit(StateEvent::NodeDrainChanged(handle));
        if let Some(at) = deadline {
            if at <= self.now {
                self.stop_attempts_on(handle);
            } else {
                self.arm(at, Timer::DrainDeadline(handle));
            }
        }
        Ok(Reply::Done)
    }

    /// Stops the attempts on a draining node until the Raft log entry's work budget is exhausted. A timer
    /// handles the remaining attempts.
    pub(super) fn stop_attempts_on(&mut self, handle: NodeHandle) {
        let attempts: Vec<AttemptHandle> = self.state.index.attempts_on(handle).collect();
        let force = self.state.node(handle).drain.as_ref().is_some_and(|drain| drain.force);
        for attempt in attempts {
            let is_pending = if force { !self.state.is_killed(attempt) } else { self.may_stop(attempt) };
            if !is_pending {
                continue;
            }
            if !self.try_spend() {
                return self.arm(self.now, Timer::DrainDeadline(handle));
            }
            if force {
                self.kill_attempt(attempt, EndReason::Preempted);
            } else {
                self.stop_attempt(attempt, EndReason::Preempted);
            }
        }
    }

    /// Removes a node that is out of service and has no attempts or files, and revokes its certificate.
    pub(super) fn remove_node(&mut self, name: &str) -> Result<Reply, Rejection> {
        let Some(handle) = self.state.node_named(name) else {
            // A host may have joined without ever registering.
            let revoked = self.revoke_certificate(name).then_some(Reply::Done);
            return revoked.ok_or_else(|| Rejection::UnknownNode(name.to_owned()));
        };
        let node = self.state.node(handle);
        if node.state == NodeState::Ready && node.drain.is_none() {
            return Err(Rejection::NodeInService(name.to_owned()));
        }
        let attempts = self.state.index.attempts_on(handle).count() as u64;
        if attempts > 0 {
            return Err(Rejection::NodeBusy { node: name.to_owned(), attempts });
        }
        let runs = self.state.index.runs_on(handle).count() as u64;
        if runs > 0 {
            return Err(Rejection::NodeHasFiles { node: name.to_owned(), runs });
        }
        self.check_volumes_on(handle, name)?;
        self.revoke_certificate(name);
        self.deny_node(handle);
        self.delete_node(handle);
        Ok(Reply::Done)
    }

    /// Abandons all attempts and files on a host that an operator has declared dead. If another host has
    /// taken over the node name, this applies to the replaced host.
    pub(super) fn declare_dead(&mut self, name: &str) -> Result<Reply, Rejection> {
        let mut dead: Vec<NodeHandle> = self.state.index.replaced_under(name).collect();
        if dead.is_empty() {
            let handle =
                self.state.node_named(name).ok_or_else(|| Rejection::UnknownNode(name.to_owned()))?;
            if self.state.node(handle).state == NodeState::Ready {
                return Err(Rejection::NodeInService(name.to_owned()));
            }
            self.revoke_certificate(name);
            dead.push(handle);
        }
        for handle in dead {
            self.deny_node(handle);
            self.set_node_state(handle, NodeState::Dead);
            self.discard_instance_volumes(handle);
            self.evacuate(handle);
        }
        Ok(Reply::Done)
    }

    /// Allows agents of removed nodes with this name to register again, and reinstates the name's certificate.
    pub(super) fn admit_node(&mut self, name: &str) -> Result<Reply, Rejection> {
        let has_identity = self
            .state
            .tables
            .identities
            .update(&name.to_owned(), |identity| identity.revoked = false)
            .is_some();
        // Succeed if the node was already admitted, so that the request is idempotent.
        if self.allow_journals(name) || has_identity || self.state.node_named(name).is_some() {
            Ok(Reply::Done)
        } else {
            Err(Rejection::UnknownNode(name.to_owned()))
        }
    }

    /// Takes the agents with this name off the deny list. Returns false if there were none.
    fn allow_journals(&mut self, name: &str) -> bool {
        let removed = self.state.tables.removed.iter().filter(|(_, removed)| removed.name == name);
        let journals: Vec<JournalId> = removed.map(|(journal, _)| *journal).collect();
        for journal in &journals {
            self.state.tables.removed.remove(journal);
        }
        !journals.is_empty()
    }

    /// Adds the node's agent to the deny list. If the list is full, the oldest entry is evicted and that
    /// agent can register again.
    fn deny_node(&mut self, handle: NodeHandle) {
        let node = self.state.node(handle);
        let (journal, removed) = (node.journal, RemovedNode { name: node.name.clone(), at: self.now });
        let table = &mut self.state.tables.removed;
        table.insert(journal, removed);
        if table.len() > self.state.limits.removed {
            let oldest = table.iter().min_by_key(|(journal, removed)| (removed.at, **journal));
            let oldest = oldest.map(|(journal, _)| *journal).expect("the table is not empty");
            table.remove(&oldest);
        }
    }
}
