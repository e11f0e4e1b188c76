//! `RegisterNode`: an agent came up, or says that its machine has changed.

use std::sync::Arc;

use berth_types::command::Registration;
use berth_types::command::event::Event;
use berth_types::command::reply::{Refusal, Reply};
use berth_types::id::{NodeEpoch, NodeHandle};
use berth_types::model::{Node, NodeState, NodeTraces, Trouble};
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
}
