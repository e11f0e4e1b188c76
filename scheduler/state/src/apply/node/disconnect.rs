//! Disconnected nodes and their attempts: lease expiry, disconnect timeouts and maintenance windows.
//!
//! ```text
//!   lease expires ──> Lost ──┬─ `replace`: abandoned immediately
//!                            ├─ `stop_after`: abandoned once the agent must have stopped them (`GiveUp`)
//!                            └─ `keep_running`: live until the node reconnects or is declared dead
//! ```
//! Attempts stay live until they are abandoned: they keep their resources, count against their tenant's
//! quota, and their results are accepted if the node reconnects.

use std::sync::Arc;

use berth_types::command::event::StateEvent;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::id::{AttemptHandle, NodeEpoch, NodeHandle, RunHandle};
use berth_types::job_spec::STOP_AFTER_MIN;
use berth_types::model::{MaintenanceWindow, NodeState, RunState, Timer};
use berth_types::reason::EndReason;
use berth_types::time::Millis;

use crate::apply::Change;
use crate::injected_bugs::{Bug, is_injected};

impl Change<'_> {
    /// Marks a node as lost because its lease has expired.
    pub(in crate::apply) fn lose_node(
        &mut self,
        handle: NodeHandle,
        epoch: NodeEpoch,
    ) -> Result<Reply, Rejection> {
        let unknown = || Rejection::UnknownNode(handle.to_string());
        let node = self.state.tables.nodes.get(handle).ok_or_else(unknown)?;
        if node.epoch != epoch {
            return Err(Rejection::StaleEpoch);
        }
        if node.state == NodeState::Ready {
            self.set_node_state(handle, NodeState::Lost { at: self.now });
            self.evacuate(handle);
        }
        Ok(Reply::Done)
    }

    /// Abandons the attempts that a disconnected node must have stopped by now, as far as the Raft log
    /// entry's work budget allows.
    pub(in crate::apply) fn abandon_expired_attempts(
        &mut self,
        handle: NodeHandle,
        epoch: NodeEpoch,
        disconnected_for: Millis,
    ) -> Result<Reply, Rejection> {
        let unknown = || Rejection::UnknownNode(handle.to_string());
        let node = self.state.tables.nodes.get(handle).ok_or_else(unknown)?;
        if node.epoch != epoch || node.disconnected_since().is_none() {
            return Err(Rejection::StaleEpoch);
        }
        self.abandon_attempts(handle, Some(disconnected_for));
        self.retire(handle);
        Ok(Reply::Done)
    }

    /// Abandons the attempts on an out-of-service node, except those that must wait for a disconnect timeout.
    /// A timer resumes any work that exceeds the Raft log entry's budget.
    pub(in crate::apply) fn evacuate(&mut self, handle: NodeHandle) {
        let Some(node) = self.state.tables.nodes.get(handle) else { return };
        let disconnected_for = match node.state {
            NodeState::Ready => return,
            // Wait until the restored cluster is resumed. The attempts that the node reported may not have
            // been added to the state yet, and their results must not be lost.
            _ if self.state.is_frozen() => return self.arm(self.now, Timer::Evacuate(handle)),
            NodeState::Dead => None,
            NodeState::Lost { .. } if is_injected(Bug::PrematureAbandon) => None,
            // Do not abandon attempts during a maintenance window. The leader abandons them after the window
            // ends.
            NodeState::Lost { .. } | NodeState::Replaced { .. } if self.in_maintenance() => {
                return self.retire(handle);
            }
            NodeState::Lost { .. } | NodeState::Replaced { .. } => Some(Millis(0)),
        };
        let done = self.abandon_attempts(handle, disconnected_for);
        if !done {
            return self.arm(self.now, Timer::Evacuate(handle));
        }
        self.retire(handle);
    }

    /// Abandons the attempts whose disconnect timeout has elapsed, given that the node has been disconnected
    /// for `disconnected_for`. If that is `None`, abandons all attempts. Returns false if the Raft log
    /// entry's budget ran out first.
    fn abandon_attempts(&mut self, handle: NodeHandle, disconnected_for: Option<Millis>) -> bool {
        let state = &*self.state;
        let is_gone = |attempt: &AttemptHandle| {
            let duration = || state.abandon_after(state.attempt(*attempt));
            disconnected_for.is_none_or(|disconnected_for| {
                duration().is_some_and(|duration| duration <= disconnected_for)
            })
        };
        let attempts: Vec<AttemptHandle> = state.index.attempts_on(handle).filter(is_gone).collect();
        for attempt in attempts {
            if !self.try_spend() {
                return false;
            }
            self.lose_attempt(attempt);
        }
        true
    }

    fn in_maintenance(&self) -> bool {
        self.state.tables.header.maintenance.is_some_and(|window| window.until > self.now)
    }

    /// Removes a replaced or dead node once it has no live attempts, and fails the tasks that need files
    /// stored only on that node.
    fn retire(&mut self, handle: NodeHandle) {
        let node = self.state.node(handle);
        if node.owns_name() || self.state.index.attempts_on(handle).next().is_some() {
            return;
        }
        let lost = format!("the run's files were stored only on node {}, which is gone", node.name);
        let reason = EndReason::StartFailed(lost.into());
        let runs: Vec<RunHandle> = self.state.index.runs_on(handle).collect();
        for run in runs {
            if !self.end_steps_needing_files(run, &reason) {
                return self.arm(self.now, Timer::Evacuate(handle));
            }
        }
        self.delete_node(handle);
    }

    /// Ends the steps of a run that need its run directory. Returns false if the Raft log entry's budget ran
    /// out first.
    fn end_steps_needing_files(&mut self, run: RunHandle, reason: &EndReason) -> bool {
        for handle in self.state.run(run).step_handles().rev() {
            let step = self.state.step(handle);
            // A waiting run has files only if it was retried.
            let is_waiting = matches!(self.state.run(run).state, RunState::Waiting(_));
            let is_allowed = self.state.run(step.run).state.allows(self.state.task_spec(step).role);
            let open = !step.is_ended() && (is_waiting || is_allowed);
            let needs = open && self.state.class(self.state.step_class(step)).uses_run_dir;
            if needs && !self.sweep_step(handle, reason) {
                return false;
            }
        }
        true
    }

    /// Sets a node's state and updates the index.
    pub(super) fn set_node_state(&mut self, handle: NodeHandle, next: NodeState) {
        let node = Arc::clone(self.state.tables.nodes.get(handle).expect("the node exists"));
        self.state.index.remove_node(handle, &node);
        self.state.tables.nodes.update(handle, |node| Arc::make_mut(node).state = next);
        self.state.index.insert_node(handle, self.state.tables.nodes.get(handle).expect("the node exists"));
        if node.state == NodeState::Ready && next != NodeState::Ready {
            self.emit(StateEvent::NodeLost(handle));
        }
    }

    /// Deletes the record of a node that has no attempts or files.
    pub(super) fn delete_node(&mut self, handle: NodeHandle) {
        let node = Arc::clone(self.state.tables.nodes.get(handle).expect("the node exists"));
        if let Some(at) = node.drain.as_ref().and_then(|drain| drain.deadline) {
            self.disarm(at, Timer::DrainDeadline(handle));
        }
        self.state.index.remove_node(handle, &node);
        self.state.tables.nodes.remove(handle);
        self.state.release_resources(&node.capacity);
        self.state.take_unknown_volumes(handle);
        self.emit(StateEvent::NodeRemoved(handle));
    }

    /// Starts a maintenance window of the given duration, or ends the current one if `duration` is `None`.
    pub(in crate::apply) fn set_maintenance(&mut self, duration: Option<Millis>) -> Result<Reply, Rejection> {
        if duration.is_some_and(|duration| duration > MaintenanceWindow::LENGTH_MAX) {
            return Err(Rejection::Invalid(format!(
                "a maintenance window cannot be longer than {}",
                MaintenanceWindow::LENGTH_MAX
            )));
        }
        let until = self.now + duration.unwrap_or_default();
        let before = self.state.tables.header.maintenance.filter(|window| window.announced > self.now);
        let announced = before.map_or(until, |window| window.announced.max(until));
        let begun = before.map_or(self.now, |window| window.started);
        self.state.tables.header.maintenance = Some(MaintenanceWindow { until, announced, started: begun });
        Ok(Reply::Done)
    }

    /// Sets the default disconnect timeout for specs that have none. Applies only to attempts placed from now
    /// on.
    pub(in crate::apply) fn set_stop_after(&mut self, seconds: u32) -> Result<Reply, Rejection> {
        if Millis::from_secs(seconds.into()) < STOP_AFTER_MIN {
            return Err(Rejection::Invalid(format!(
                "the disconnect timeout must be at least {STOP_AFTER_MIN}"
            )));
        }
        self.state.tables.header.stop_after_s = seconds;
        Ok(Reply::Done)
    }
}
