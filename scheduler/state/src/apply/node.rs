//! The node lifecycle: `RegisterNode`, `DrainNode`, `RemoveNode` and `AdmitNode`. The submodules handle disconnected
//! nodes and pools.

mod disconnect;
mod pool;

use std::sync::Arc;

use berth_types::command::event::Event;
use berth_types::command::reply::{Refusal, Reply};
use berth_types::command::{DrainRequest, Registration};
use berth_types::id::{AttemptHandle, JournalId, NodeEpoch, NodeHandle};
use berth_types::model::{Drain, Node, NodeState, NodeTraces, Removed, Timer, Trouble};
use berth_types::reason::EndReason;
use berth_types::resources::Resources;

use super::Change;

const NODES_MAX: u64 = 50_000;

impl Change<'_> {
    /// Adds a node, or notes that a new agent process runs on it. If the journal is the same, the node's
    /// attempts go on, even if the node was lost. An agent with another journal does not know these attempts,
    /// and its disk may lack the files of runs. Both stay with the node's earlier record, and the agent gets a
    /// new one. If the earlier machine returns, it takes its record and the name back.
    pub(super) fn register_node(&mut self, registration: Registration) -> Result<Reply, Refusal> {
        if self.state.tables.removed.get(&registration.journal).is_some() {
            return Err(Refusal::NodeRemoved(registration.name));
        }
        let state = &*self.state;
        let holder = state.node_named(&registration.name);
        let same_journal = |handle: &NodeHandle| state.node(*handle).journal == registration.journal;
        let has_nothing = |handle: &NodeHandle| {
            state.index.attempts_on(*handle).next().is_none() && state.index.runs_on(*handle).next().is_none()
        };
        let returns = state.index.replaced_under(&registration.name).find(same_journal);
        let goes_on = returns.or_else(|| holder.filter(|node| same_journal(node) || has_nothing(node)));
        let loses_name = holder.filter(|holder| goes_on != Some(*holder));
        if goes_on.is_none() && state.tables.nodes.len() as u64 >= NODES_MAX {
            return Err(Refusal::Full { what: "nodes of a cluster".into(), limit: NODES_MAX });
        }
        self.check_room_for_resources(registration.facts.capacity.keys())?;
        let capacity = self.state.intern_resources(&registration.facts.capacity);
        let epoch = NodeEpoch(self.entry.index);
        if let Some(before) = loses_name {
            let at = self.state.node(before).silent_since().unwrap_or(self.now);
            self.move_node(before, NodeState::Replaced { at });
            self.evacuate(before);
        }
        let node = match goes_on {
            Some(handle) => {
                self.renew_node(handle, registration, capacity);
                handle
            }
            None => self.add_node(registration, capacity),
        };
        self.emit(Event::NodeRegistered { node, epoch });
        self.machine_came(node);
        Ok(Reply::Registered { node, epoch })
    }

    fn renew_node(&mut self, handle: NodeHandle, registration: Registration, capacity: Resources) {
        let (epoch, now) = (NodeEpoch(self.entry.index), self.now);
        let trouble = registration.facts.trouble.clone();
        let traces = self.traces_of_new_journal();
        let changed = self.state.tables.nodes.update(handle, |node| {
            let node = Arc::make_mut(node);
            if node.journal != registration.journal {
                (node.reported, node.traces) = (0, traces);
            }
            node.epoch = epoch;
            node.journal = registration.journal;
            node.facts = registration.facts.into();
            node.capacity = capacity;
            let since = node.trouble.as_ref().map_or(now, |trouble| trouble.since);
            let trouble = trouble.map(|text| Trouble { text, since });
            let before = std::mem::replace(&mut node.trouble, trouble);
            before.map(|trouble| trouble.text) != node.trouble.as_ref().map(|trouble| trouble.text.clone())
        });
        self.move_node(handle, NodeState::Ready);
        if changed {
            self.emit(Event::NodeTrouble(handle));
        }
    }

    /// An agent that a restored cluster does not know may have worked for the former servers.
    fn traces_of_new_journal(&self) -> NodeTraces {
        if self.state.restore().is_some() { NodeTraces::Missing } else { NodeTraces::Adopted }
    }

    fn add_node(&mut self, registration: Registration, capacity: Resources) -> NodeHandle {
        let handle = NodeHandle(self.state.tables.header.next.node);
        self.state.tables.header.next.node += 1;
        let trouble = registration.facts.trouble.clone().map(|text| Trouble { text, since: self.now });
        let set_aside = trouble.is_some();
        let node = Node {
            name: registration.name,
            epoch: NodeEpoch(self.entry.index),
            journal: registration.journal,
            facts: registration.facts.into(),
            capacity,
            state: NodeState::Ready,
            drain: None,
            reported: 0,
            trouble,
            traces: self.traces_of_new_journal(),
        };
        self.state.index.enter_node(handle, &node);
        self.state.tables.nodes.insert(handle, Arc::new(node));
        if set_aside {
            self.emit(Event::NodeTrouble(handle));
        }
        handle
    }

    pub(super) fn drain_node(&mut self, name: &str, order: Option<DrainRequest>) -> Result<Reply, Refusal> {
        let handle = self.state.node_named(name).ok_or_else(|| Refusal::UnknownNode(name.to_owned()))?;
        if order.is_none() {
            self.check_machine_stays(name)?;
        }
        let drain = order.map(|order| Drain {
            by: self.actor.clone(),
            since: self.now,
            deadline: order.stop_after.map(|span| self.now + span),
        });
        let deadline = drain.as_ref().and_then(|drain| drain.deadline);
        let before = self
            .state
            .tables
            .nodes
            .update(handle, |node| std::mem::replace(&mut Arc::make_mut(node).drain, drain));
        if let Some(instant) = before.and_then(|drain| drain.deadline) {
            self.disarm(instant, Timer::DrainDeadline(handle));
        }
        self.emit(Event::NodeDrain(handle));
        if let Some(instant) = deadline {
            if instant <= self.now {
                self.stop_attempts_on(handle);
            } else {
                self.arm(instant, Timer::DrainDeadline(handle));
            }
        }
        Ok(Reply::Done)
    }

    /// Asks a draining node to stop its attempts until this entry has no more room. A timer continues with
    /// the rest.
    pub(super) fn stop_attempts_on(&mut self, handle: NodeHandle) {
        let attempts: Vec<AttemptHandle> = self.state.index.attempts_on(handle).collect();
        for attempt in attempts {
            if self.may_stop(attempt) {
                if !self.spend() {
                    self.arm(self.now, Timer::DrainDeadline(handle));
                    return;
                }
                self.stop_attempt(attempt, EndReason::Preempted);
            }
        }
    }

    /// Forgets a node that is out of service and has no attempts and no files.
    pub(super) fn remove_node(&mut self, name: &str) -> Result<Reply, Refusal> {
        let handle = self.state.node_named(name).ok_or_else(|| Refusal::UnknownNode(name.to_owned()))?;
        let node = self.state.node(handle);
        if node.state == NodeState::Ready && node.drain.is_none() {
            return Err(Refusal::NodeInService(name.to_owned()));
        }
        let attempts = self.state.index.attempts_on(handle).count() as u64;
        if attempts > 0 {
            return Err(Refusal::NodeBusy { node: name.to_owned(), attempts });
        }
        let runs = self.state.index.runs_on(handle).count() as u64;
        if runs > 0 {
            return Err(Refusal::NodeHasFiles { node: name.to_owned(), runs });
        }
        self.check_volumes_on(handle, name)?;
        self.keep_out(handle);
        self.forget_node(handle);
        Ok(Reply::Done)
    }

    /// Gives up everything on a machine that an operator declares dead. If another machine has taken over the
    /// name, the earlier machine is meant.
    pub(super) fn declare_dead(&mut self, name: &str) -> Result<Reply, Refusal> {
        let mut dead: Vec<NodeHandle> = self.state.index.replaced_under(name).collect();
        if dead.is_empty() {
            let handle = self.state.node_named(name).ok_or_else(|| Refusal::UnknownNode(name.to_owned()))?;
            if self.state.node(handle).state == NodeState::Ready {
                return Err(Refusal::NodeInService(name.to_owned()));
            }
            dead.push(handle);
        }
        for handle in dead {
            self.keep_out(handle);
            self.move_node(handle, NodeState::Dead);
            self.evacuate(handle);
        }
        Ok(Reply::Done)
    }

    /// Lets the agents of removed nodes with this name register again.
    pub(super) fn admit_node(&mut self, name: &str) -> Result<Reply, Refusal> {
        let removed = self.state.tables.removed.iter().filter(|(_, removed)| removed.name == name);
        let journals: Vec<JournalId> = removed.map(|(journal, _)| *journal).collect();
        // A repeated request finds the node admitted already.
        if journals.is_empty() && self.state.node_named(name).is_none() {
            return Err(Refusal::UnknownNode(name.to_owned()));
        }
        for journal in journals {
            self.state.tables.removed.remove(&journal);
        }
        Ok(Reply::Done)
    }

    /// Refuses the node's agent from now on. If too many nodes are kept out, the one that was removed first
    /// may register again.
    fn keep_out(&mut self, handle: NodeHandle) {
        let node = self.state.node(handle);
        let (journal, removed) = (node.journal, Removed { name: node.name.clone(), at: self.now });
        let table = &mut self.state.tables.removed;
        table.insert(journal, removed);
        if table.len() > self.state.ceilings.removed {
            let oldest = table.iter().min_by_key(|(journal, removed)| (removed.at, **journal));
            let oldest = oldest.map(|(journal, _)| *journal).expect("there are some");
            table.remove(&oldest);
        }
    }
}
