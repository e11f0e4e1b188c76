//! `DrainNode`, `RemoveNode` and `AdmitNode`: what operators do with nodes.

use std::sync::Arc;

use berth_types::command::DrainRequest;
use berth_types::command::event::Event;
use berth_types::command::reply::{Refusal, Reply};
use berth_types::id::{AttemptHandle, JournalId, NodeHandle};
use berth_types::model::{Drain, NodeState, Removed, Timer};
use berth_types::reason::EndReason;

use super::Change;

impl Change<'_> {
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
