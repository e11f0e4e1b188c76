//! Logs and counts lost nodes and failed runs.
//!
//! Only the leader does this, so a sum over all servers counts nothing twice, and a server that replays its log after a
//! restart repeats nothing.

use berth_daemon::metrics::{Counter, Registry};
use berth_state::State;
use berth_types::command::event::{EventId, StateEvent};
use berth_types::id::{NodeHandle, RunHandle};
use berth_types::model::RunState;
use berth_types::reason::EndReason;

use crate::raft_log::views::View;

#[derive(Debug)]
pub(super) struct FailureCounters {
    /// The last event processed.
    seen: EventId,
    node_losses: Counter,
    finished_runs: Counter,
    failed_runs: Counter,
}

impl FailureCounters {
    pub(super) fn new(registry: &Registry) -> FailureCounters {
        let metrics = registry.component("scheduler");
        FailureCounters {
            seen: EventId::default(),
            node_losses: metrics.counter("node_losses", "Nodes lost while this server was the leader"),
            finished_runs: metrics
                .counter("finished_runs", "Runs that finished while this server was the leader"),
            failed_runs: metrics.counter("failed_runs", "Runs that failed while this server was the leader"),
        }
    }

    /// Skips all events up to this view.
    pub(super) fn skip_to(&mut self, view: &View) {
        self.seen = view.last_event();
    }

    /// Logs and counts the events since the last view.
    pub(super) fn observe(&mut self, view: &View) {
        for recorded in view.events_after(self.seen).into_iter().flatten() {
            if let StateEvent::NodeLost(node) = recorded.event {
                self.node_lost(&view.state, node);
            } else if let StateEvent::RunEnded { run, .. } = recorded.event {
                self.run_finished(&view.state, run);
            }
        }
        self.skip_to(view);
    }

    fn node_lost(&self, state: &State, handle: NodeHandle) {
        self.node_losses.inc();
        let node = state.tables().nodes().get(handle).map(|node| node.name.as_str());
        let attempts = state.index().attempts_on(handle).count();
        tracing::warn!(node.id = handle.0, node, attempts, "node lost");
    }

    fn run_finished(&self, state: &State, handle: RunHandle) {
        let run = state.tables().runs().get(handle);
        // Replaced service instances would dilute the failure rate.
        if run.is_some_and(|run| run.cause.instance_index().is_some()) {
            return;
        }

        self.finished_runs.inc();

        // The state is newer than the event, so the run may have been retried since.
        let Some(run) = run else { return };
        let RunState::Ended { reason, .. } = &run.state else { return };
        if matches!(reason, EndReason::Succeeded | EndReason::Cancelled(_) | EndReason::Skipped(_)) {
            return;
        }

        self.failed_runs.inc();
        let job = state.job(run.job);
        let tenant = &state.tenant(job.tenant).name;
        tracing::warn!(tenant, job = job.name, run = %run.id, reason = reason.as_str(), "run failed");
    }
}
