//! Turns the agents' reports on services into commands and load samples (`docs/adr/0122`).
//!
//! Only statuses that differ from the state are proposed. A failed proposal needs no retry, because agents repeat
//! their reports.

use std::collections::{BTreeMap, VecDeque};

use berth_planner::replicas::{InstanceLoad, LoadReport, Traffic};
use berth_proto::agent;
use berth_proto::convert::health;
use berth_state::State;
use berth_types::command::HealthReport;
use berth_types::id::{AttemptHandle, NodeEpoch, NodeHandle};
use berth_types::job_spec::ScaleTarget;
use berth_types::model::HealthStatus;
use berth_types::time::Millis;

/// The minimum time between two log entries for one node, whatever its agent sends.
const ENTRY_INTERVAL: Millis = Millis(100);
/// The maximum number of statuses in a log entry.
const BATCH_MAX: usize = 256;

/// The reported statuses that have not been compared with the state yet: at most one per live attempt.
#[derive(Debug, Default)]
pub(super) struct HealthReports {
    /// Each of these nodes is in one of the two queues.
    nodes: BTreeMap<NodeHandle, Pending>,
    waiting: VecDeque<NodeHandle>,
    /// The nodes that have just had an entry, with the monotonic time at which they may have another.
    resting: VecDeque<(Millis, NodeHandle)>,
}

#[derive(Debug, Default)]
struct Pending {
    epoch: NodeEpoch,
    statuses: BTreeMap<AttemptHandle, HealthStatus>,
}

impl HealthReports {
    pub(super) fn record(
        &mut self,
        state: &State,
        node: NodeHandle,
        epoch: NodeEpoch,
        report: agent::HealthReport,
    ) {
        let pending = self.nodes.entry(node).or_insert_with(|| {
            self.waiting.push_back(node);
            Pending::default()
        });
        pending.epoch = epoch;
        let statuses = report.attempts.into_iter().map(health::from_proto);
        pending.statuses.extend(statuses.filter(|(attempt, _)| is_service_on(state, *attempt, node)));
    }

    /// Returns the changes on the next node that has any. `state` must include all earlier proposals.
    pub(super) fn due(&mut self, state: &State, now: Millis) -> Option<HealthReport> {
        let rested = self.resting.partition_point(|(until, _)| *until <= now);
        self.waiting.extend(self.resting.drain(..rested).map(|(_, node)| node));
        loop {
            let node = self.waiting.pop_front()?;
            let mut pending = self.nodes.remove(&node)?;
            let changed = std::iter::from_fn(|| pending.statuses.pop_first()).filter(|(attempt, status)| {
                state.tables().health.get(attempt).is_some_and(|health| health.status != *status)
            });
            let report =
                HealthReport { node, epoch: pending.epoch, attempts: changed.take(BATCH_MAX).collect() };
            if !report.attempts.is_empty() {
                self.nodes.insert(node, pending);
                self.resting.push_back((now + ENTRY_INTERVAL, node));
                return Some(report);
            }
        }
    }
}

fn is_service_on(state: &State, attempt: AttemptHandle, node: NodeHandle) -> bool {
    state.tables().health.get(&attempt).is_some() && state.attempt(attempt).node == node
}

/// Resolves the names in a load report, and selects the metric by which each service scales.
pub(super) fn resolve_load(state: &State, report: agent::LoadReport) -> LoadReport {
    let instances = report.instances.into_iter().map(|load| {
        let attempt = AttemptHandle(load.attempt);
        let metric = target_metric(state, attempt).and_then(|name| load.metrics.get(name).copied());
        InstanceLoad { attempt, cpu_millis: load.cpu_milli, metric }
    });
    let traffic = report.traffic.into_iter().filter_map(|traffic| {
        let job = state.job_named(state.tenant_named(&traffic.tenant)?, &traffic.service)?;
        Some(Traffic { job, active: traffic.active, waiting: traffic.waiting, new: traffic.started })
    });
    LoadReport { instances: instances.collect(), traffic: traffic.collect() }
}

fn target_metric(state: &State, attempt: AttemptHandle) -> Option<&str> {
    state.tables().health.get(&attempt)?;
    let job = state.job(state.run(state.step_of_attempt(attempt).run).job);
    let service = state.tables().specs.get(job.spec)?.spec.service.as_ref()?;
    match service.replicas.autoscaling()?.target.as_ref()? {
        ScaleTarget::Metric { name, .. } => Some(name),
        ScaleTarget::Cpu(_) | ScaleTarget::Connections(_) => None,
    }
}
