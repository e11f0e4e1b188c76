//! Disconnected nodes and their attempts: `LoseNode`, `GiveUp`, `Hold` and `SetStopAfter`.
//!
//! ```text
//!   lease over ──> Lost ──┬─ `replace`: given up at once
//!                         ├─ `stop_after`: given up when the node must have stopped them: `GiveUp`
//!                         └─ `keep_running`: until the node is back, or an operator says that it is dead
//! ```
//! Until they are given up, attempts are live: they hold their resources and their tenant's share, and their
//! ends count if the node comes back.

use std::sync::Arc;

use berth_types::command::event::Event;
use berth_types::command::reply::{Refusal, Reply};
use berth_types::id::{AttemptHandle, NodeEpoch, NodeHandle, RunHandle};
use berth_types::job_spec::STOP_AFTER_MIN;
use berth_types::model::{Hold, NodeState, RunState, StepState, Timer};
use berth_types::reason::EndReason;
use berth_types::time::Millis;

use crate::apply::Change;
use crate::injected_bugs::{Bug, planted};

/// The longest outage that one command can announce.
const HOLD_MAX: Millis = Millis::from_secs(30 * 86_400);

impl Change<'_> {
    /// Declares a node lost, because its lease ran out.
    pub(in crate::apply) fn lose_node(
        &mut self,
        handle: NodeHandle,
        epoch: NodeEpoch,
    ) -> Result<Reply, Refusal> {
        let unknown = || Refusal::UnknownNode(handle.to_string());
        let node = self.state.tables.nodes.get(handle).ok_or_else(unknown)?;
        if node.epoch != epoch {
            return Err(Refusal::StaleEpoch);
        }
        if node.state == NodeState::Ready {
            self.move_node(handle, NodeState::Lost { at: self.now });
            self.evacuate(handle);
        }
        Ok(Reply::Done)
    }

    /// Gives up the attempts that a silent node must have stopped by now, until this entry has no more room.
    pub(in crate::apply) fn give_up(
        &mut self,
        handle: NodeHandle,
        epoch: NodeEpoch,
        silent_for: Millis,
    ) -> Result<Reply, Refusal> {
        let unknown = || Refusal::UnknownNode(handle.to_string());
        let node = self.state.tables.nodes.get(handle).ok_or_else(unknown)?;
        if node.epoch != epoch || node.silent_since().is_none() {
            return Err(Refusal::StaleEpoch);
        }
        self.give_up_attempts(handle, Some(silent_for));
        self.retire(handle);
        Ok(Reply::Done)
    }

    /// Gives up the attempts of a node that is out of service if there is no need to wait for them. A timer
    /// continues with those for which this entry has no room.
    pub(in crate::apply) fn evacuate(&mut self, handle: NodeHandle) {
        let Some(node) = self.state.tables.nodes.get(handle) else { return };
        let silent_for = match node.state {
            NodeState::Ready => return,
            // Its traces may still wait, and what it has finished must count.
            _ if self.state.stands_still() => return self.arm(self.now, Timer::Evacuate(handle)),
            NodeState::Dead => None,
            NodeState::Lost { .. } if planted(Bug::ImpatientGiveUp) => None,
            // While an outage is announced, nothing is given up here. The leader does that after the outage.
            NodeState::Lost { .. } | NodeState::Replaced { .. } if self.is_held() => {
                return self.retire(handle);
            }
            NodeState::Lost { .. } | NodeState::Replaced { .. } => Some(Millis(0)),
        };
        let done = self.give_up_attempts(handle, silent_for);
        if !done {
            return self.arm(self.now, Timer::Evacuate(handle));
        }
        self.retire(handle);
    }

    /// Gives up the attempts of a node that must be gone after this silence, or all attempts if it is `None`.
    /// Returns false if this entry has no room for all of them.
    fn give_up_attempts(&mut self, handle: NodeHandle, silent_for: Option<Millis>) -> bool {
        let (state, room) = (&*self.state, self.budget);
        let is_gone = |attempt: &AttemptHandle| {
            let span = || state.give_up_after(state.attempt(*attempt));
            silent_for.is_none_or(|silent_for| span().is_some_and(|span| span <= silent_for))
        };
        let mut attempts: Vec<AttemptHandle> =
            state.index.attempts_on(handle).filter(is_gone).take(room.saturating_add(1)).collect();
        let done = attempts.len() <= room;
        attempts.truncate(room);
        self.spend_all(attempts.len());
        for attempt in attempts {
            self.lose_attempt(attempt);
        }
        done
    }

    fn is_held(&self) -> bool {
        self.state.tables.header.hold.is_some_and(|hold| hold.until > self.now)
    }

    /// Forgets a node that has lost its name, once it has no live attempt. Ends the tasks that need files
    /// which only this node had.
    fn retire(&mut self, handle: NodeHandle) {
        let node = self.state.node(handle);
        if node.has_its_name() || self.state.index.attempts_on(handle).next().is_some() {
            return;
        }
        let lost = format!("the run's files were on node {} alone, and that machine is gone", node.name);
        let reason = EndReason::StartFailed(lost.into());
        let runs: Vec<RunHandle> = self.state.index.runs_on(handle).collect();
        for run in runs {
            if !self.end_what_needs_files(run, &reason) {
                return self.arm(self.now, Timer::Evacuate(handle));
            }
        }
        self.forget_node(handle);
    }

    /// Ends the steps of a run that need its files. Returns false if this entry has no more room.
    fn end_what_needs_files(&mut self, run: RunHandle, reason: &EndReason) -> bool {
        if self.state.run(run).state != RunState::Active {
            return true;
        }
        for handle in self.state.run(run).step_handles().rev() {
            let step = self.state.step(handle);
            let open = matches!(step.state, StepState::Waiting | StepState::Open);
            let needs = open && self.state.class(self.state.step_class(step)).uses_run_dir;
            if needs && !self.sweep_step(handle, reason) {
                return false;
            }
        }
        true
    }

    /// Changes a node's state, and its entries in the index.
    pub(super) fn move_node(&mut self, handle: NodeHandle, next: NodeState) {
        let node = Arc::clone(self.state.tables.nodes.get(handle).expect("a node that moves exists"));
        self.state.index.leave_node(handle, &node);
        self.state.tables.nodes.update(handle, |node| Arc::make_mut(node).state = next);
        self.state.index.enter_node(handle, self.state.tables.nodes.get(handle).expect("it was there"));
        if node.state == NodeState::Ready && next != NodeState::Ready {
            self.emit(Event::NodeLost(handle));
        }
    }

    /// Forgets a node that has no attempts and no files.
    pub(super) fn forget_node(&mut self, handle: NodeHandle) {
        let node = Arc::clone(self.state.tables.nodes.get(handle).expect("a node that goes exists"));
        if let Some(instant) = node.drain.as_ref().and_then(|drain| drain.deadline) {
            self.disarm(instant, Timer::DrainDeadline(handle));
        }
        self.state.index.leave_node(handle, &node);
        self.state.tables.nodes.remove(handle);
        self.state.tables.unknown_volumes.remove(&handle);
        self.emit(Event::NodeRemoved(handle));
    }

    /// Announces a planned outage of this length from now on, or ends it if `span` is `None`.
    pub(in crate::apply) fn hold(&mut self, span: Option<Millis>) -> Result<Reply, Refusal> {
        if span.is_some_and(|span| span > HOLD_MAX) {
            return Err(Refusal::Invalid(format!("an outage of more than {HOLD_MAX} cannot be announced")));
        }
        let until = self.now + span.unwrap_or_default();
        let before = self.state.tables.header.hold.filter(|hold| hold.announced > self.now);
        let announced = before.map_or(until, |hold| hold.announced.max(until));
        let begun = before.map_or(self.now, |hold| hold.begun);
        self.state.tables.header.hold = Some(Hold { until, announced, begun });
        Ok(Reply::Done)
    }

    /// Sets how long an attempt goes on without contact if its spec does not say. This applies to attempts
    /// that are placed from now on.
    pub(in crate::apply) fn set_stop_after(&mut self, seconds: u32) -> Result<Reply, Refusal> {
        if Millis::from_secs(seconds.into()) < STOP_AFTER_MIN {
            return Err(Refusal::Invalid(format!("{STOP_AFTER_MIN} is the least")));
        }
        self.state.tables.header.stop_after_s = seconds;
        Ok(Reply::Done)
    }
}
