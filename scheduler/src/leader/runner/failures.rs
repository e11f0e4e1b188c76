//! Logs and counts lost nodes and failed runs.
//!
//! Only the leader does this, so a sum over all servers counts nothing twice, and a server that replays its log after a
//! restart repeats nothing.

use berth_daemon::metrics::{Counter, Registry};
use berth_state::State;
use berth_types::command::event::{Event, EventId};
use berth_types::id::{NodeHandle, RunHandle};
use berth_types::model::RunState;
use berth_types::reason::EndReason;

use crate::raft_log::views::View;

#[derive(Debug)]
pub(super) struct FailureCounters {
    /// The last event that was looked at.
    seen: EventId,
    node_losses: Counter,
    ended_runs: Counter,
    failed_runs: Counter,
}

impl FailureCounters {
    pub(super) fn new(registry: &Registry) -> FailureCounters {
        let metrics = registry.component("scheduler");
        FailureCounters {
            seen: EventId::default(),
            node_losses: metrics.counter("node_losses", "Times that a node was lost while this server led"),
            ended_runs: metrics.counter("ended_runs", "Runs that ended while this server led"),
            failed_runs: metrics.counter("failed_runs", "Runs that failed while this server led"),
        }
    }

    /// Passes over all that has happened up to this view.
    pub(super) fn skip_to(&mut self, view: &View) {
        self.seen = view.last_event();
    }

    /// Logs and counts what has happened since the last view.
    pub(super) fn observe(&mut self, view: &View) {
        for past in view.events_after(self.seen).into_iter().flatten() {
            if let Event::NodeLost(node) = past.event {
                self.node_lost(&view.state, node);
            } else if let Event::RunEnded { run, .. } = past.event {
                self.run_ended(&view.state, run);
            }
        }
        self.skip_to(view);
    }

    fn node_lost(&self, state: &State, handle: NodeHandle) {
        self.node_losses.inc();
        let node = state.tables().nodes.get(handle).map(|node| node.name.as_str());
        let attempts = state.index().attempts_on(handle).count();
        tracing::warn!(node.id = handle.0, node, attempts, "a node is lost");
    }

    fn run_ended(&self, state: &State, handle: RunHandle) {
        self.ended_runs.inc();
        // The state is later than the event, so the run may have begun again.
        let Some(run) = state.tables().runs.get(handle) else { return };
        let RunState::Ended { reason, .. } = &run.state else { return };
        if matches!(reason, EndReason::Succeeded | EndReason::Cancelled(_) | EndReason::Skipped(_)) {
            return;
        }
        self.failed_runs.inc();
        let job = state.job(run.job);
        let tenant = &state.tenant(job.tenant).name;
        tracing::warn!(tenant, job = job.name, run.id = %run.id, reason = reason.word(), "a run has failed");
    }
}
